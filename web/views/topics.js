// The tree of topics, and their messages: by time, by offset, and live.

import { formButton } from '../components/dialog.js';
import { field, form } from '../components/form.js';
import {
  badge,
  buttons,
  card,
  choices,
  heading,
  link,
  muted,
  searchInput,
  small,
  whenLoaded,
} from '../components/layout.js';
import { countCell, table } from '../components/table.js';
import { fieldError, get, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { EventStream } from '../lib/event_stream.js';
import { COUNT, formatCount, formatTime } from '../lib/format.js';
import { may } from '../lib/session.js';
import {
  currentParameters,
  linkTo,
  linkWith,
  poll,
  redraw,
  retain,
  setParameters,
} from '../lib/view_state.js';

const TREE_INTERVAL_MS = 5000;
const PAGE_RECORDS = 50;
const MAX_LIVE_RECORDS = 100;
const MAX_PREVIEW_CHARS = 300;
// The topics that AKLight writes itself. They would hide those of applications.
const INTERNAL =
  /^(\$|(alerts|actions|brokers|consumers|deliveries|jobs|workers)(\/|$)|(metrics\/series|(metrics|info|events)\/docker)(\/|$))/;

export const messagesLink = (match) => linkTo(['topics', 'messages'], { match });

/** Shows the beginning of a message, and all of it on demand. */
export function messageBody(text, isBase64 = false) {
  const note = isBase64 && small('binary, shown as Base64');
  if (text.length <= MAX_PREVIEW_CHARS) return [el('code', { class: 'payload' }, text), note];
  return [
    el(
      'details',
      {},
      el('summary', {}, el('code', {}, `${text.slice(0, MAX_PREVIEW_CHARS)}…`)),
      el('pre', { class: 'output', tabindex: 0 }, text),
    ),
    note,
  ];
}

function publishButton(topic = '') {
  const fields = [
    field('topic', 'Topic', { required: true, placeholder: 'shop/orders' }),
    field('key', 'Key', { help: 'Messages with the same key keep their order' }),
    field('data', 'Message', { rows: 5 }),
    field('headers', 'Headers', { rows: 2, help: 'One NAME=VALUE on each line' }),
  ];
  async function submit({ topic: name, key, data, headers }) {
    // A browser removes such levels from the path of a URL.
    if (/[+#]|(^|\/)\.{1,2}(\/|$)/.test(name))
      throw fieldError('topic', 'write a topic without + and #, and without the levels . and ..');
    const pairs = headers
      .split('\n')
      .filter(Boolean)
      .map((line) => line.match(/^([^=]+)=(.*)$/)?.slice(1));
    if (pairs.includes(undefined)) throw fieldError('headers', 'write NAME=VALUE on each line');
    const {
      records: [{ partition, offset }],
    } = await send(
      'POST',
      `messages/messages/topic/${name.split('/').map(encodeURIComponent).join('/')}`,
      { data, key: key || undefined, headers: pairs },
    );
    if (name !== topic) location.hash = messagesLink(name);
    return `The message is stored in partition ${partition} at offset ${offset}.`;
  }
  return (
    may('write', topic || '#') &&
    formButton('Publish', () => ({ fields, values: { topic }, button: 'Publish', submit }), {
      class: 'primary',
    })
  );
}

function treeView() {
  const { parent = '', search = '', internal } = currentParameters();
  const tree = poll(
    'tree',
    [parent, search],
    () => get('messages/tree', { parent, search }),
    TREE_INTERVAL_MS,
  );
  const levels = parent ? parent.split('/') : [];
  const childrenLink = (name) => linkWith({ parent: name, search: '', 'topics-rows': '' });
  const path = el(
    'nav',
    { class: 'breadcrumbs', 'aria-label': 'Levels' },
    link(childrenLink(''), 'All topics'),
    levels.map((level, index) => [
      ' / ',
      link(childrenLink(levels.slice(0, index + 1).join('/')), level),
    ]),
  );
  const showsInternal = Boolean(internal) || INTERNAL.test(parent);
  const toggle = el(
    'label',
    { class: 'checkbox' },
    el('input', {
      type: 'checkbox',
      key: String(Boolean(internal)),
      checked: Boolean(internal),
      onchange: () => setParameters({ internal: !internal }, true),
    }),
    'Show AKLight’s own topics',
  );
  return [
    heading('Topics', searchInput('Search topics'), publishButton()),
    card(
      ['Topic tree', toggle],
      path,
      whenLoaded(tree, ({ nodes, omitted }) => [
        table({
          name: 'topics',
          rows: nodes.filter(
            ({ name }) => showsInternal || !(INTERNAL.test(name) || /^(info|events)$/.test(name)),
          ),
          key: ({ name }) => name,
          empty: search
            ? 'No matching topics.'
            : 'No topics of applications here yet. The first message creates its topic.',
          columns: [
            [
              'Topic',
              ({ name, descendants }) =>
                link(
                  descendants ? childrenLink(name) : messagesLink(name),
                  search || !parent ? name : name.slice(parent.length + 1),
                  descendants > 0 && '/',
                ),
              'name',
            ],
            ['Topics below', ({ descendants }) => countCell(descendants), 'num'],
            ['Messages', ({ records }) => countCell(records), 'num'],
            [
              '',
              ({ name, descendants }) =>
                el(
                  'a',
                  { class: 'button', href: messagesLink(descendants ? `${name}/#` : name) },
                  'Messages',
                ),
            ],
          ],
        }),
        omitted > 0 && muted(`${formatCount(omitted)} more. Use the search to find them.`),
      ]),
    ),
  ];
}

function recordTable(records, match, empty) {
  return table({
    name: 'records',
    rows: records,
    key: ({ partition, offset }) => `${partition} ${offset}`,
    empty,
    columns: [
      [
        'Time',
        ({ time, partition, offset }) => [
          formatTime(time),
          small(`partition ${partition}, offset ${offset}`),
        ],
        'num',
      ],
      /[+#]/.test(match) && ['Topic', ({ topic }) => link(messagesLink(topic), topic), 'text'],
      [
        'Key',
        ({ key, headers = [] }) => [
          key,
          headers.map(([name, value]) => small(`${name}: ${value}`)),
        ],
        'text',
      ],
      [
        'Message',
        ({ payload, payload_base64: base64 }) =>
          payload === null
            ? small('no payload (null)')
            : messageBody(base64 ?? payload, Boolean(base64)),
        'text',
      ],
    ],
  });
}

function liveMessages(match) {
  const live = retain(`live ${match}`, () => {
    const state = { records: [], error: '', gap: '', isOpen: false, dispose: () => stream.close() };
    const stream = new EventStream(match, (name, data) => {
      [state.isOpen, state.error] = [name !== 'down', name === 'down' ? data : ''];
      if (name === 'down' || name === 'gap')
        state.gap = 'Messages may be missing here, because the stream was interrupted.';
      if (name === 'records')
        state.records = [...data.slice(-MAX_LIVE_RECORDS).reverse(), ...state.records].slice(
          0,
          MAX_LIVE_RECORDS,
        );
      redraw();
    });
    return state;
  });
  return [
    el(
      'p',
      { role: 'status' },
      live.isOpen
        ? badge('ok', `Live: the newest ${MAX_LIVE_RECORDS} messages. `, live.gap)
        : badge('warning', live.error ? `Disconnected: ${live.error}` : 'Connecting …'),
    ),
    recordTable(live.records, match, 'Waiting for messages.'),
  ];
}

/** Loads a page. The search for the newest records begins at the last one, however old that is. */
async function loadRecords({ mode, match, to, before, partition, offset }) {
  if (mode === 'offset')
    return get('api/records', {
      match,
      partition: partition || 0,
      offset: offset || 0,
      limit: PAGE_RECORDS,
      payload: 'text',
    });
  const end = to || (await get('api/last', { match, limit: 1 })).records[0]?.time + 1;
  return end
    ? get('api/records', { match, from: 0, to: end, before, limit: PAGE_RECORDS, payload: 'text' })
    : { records: [] };
}

function positionForm({ mode, match, to, partition = '0', offset = '0' }) {
  const localTime = (ms) =>
    new Date(ms - new Date(ms).getTimezoneOffset() * 60000).toJSON()?.slice(0, 19);
  const fields = [
    field('match', 'Topic or pattern', { required: true }),
    mode === 'time' && field('to', 'Up to', { type: 'datetime-local', step: 1 }),
    mode === 'offset' && [
      field('partition', 'Partition', { quantity: COUNT, required: true }),
      field('offset', 'From offset', { quantity: COUNT, required: true }),
    ],
  ];
  const submit = (values) =>
    setParameters({ ...values, to: values.to && new Date(values.to).getTime() + 999, before: '' });
  const values = {
    match,
    to: to && localTime(Number(to)),
    partition: Number(partition),
    offset: Number(offset),
  };
  return retain(`form ${JSON.stringify([mode, values])}`, () =>
    form({ id: 'position', fields, values, button: 'Show', submit }),
  );
}

function messagesView() {
  const { mode = 'time', match = '#', to, before, partition, offset } = currentParameters();
  const position = { mode, match, to, before, partition, offset };
  const modes = choices(
    'Position',
    mode,
    [
      ['time', 'By time'],
      ['offset', 'By offset'],
      ['live', 'Live'],
    ],
    (value) => setParameters({ mode: value, before: '' }),
  );
  const page = () =>
    whenLoaded(
      poll('records', position, () => loadRecords(position), Infinity),
      ({ records, next, whole }) => [
        recordTable(
          records,
          match,
          next ? 'No messages in the part that was read.' : 'No messages.',
        ),
        whole === false &&
          muted(
            'The broker has read as much as one request may. Some messages may be missing on this page; reading by offset shows all.',
          ),
        buttons(
          before && link(linkWith({ before: '' }), 'Newest'),
          next &&
            (mode === 'offset'
              ? link(linkWith({ offset: next }), 'Next')
              : link(linkWith({ before: next }), 'Older')),
        ),
      ],
    );
  return [
    heading(match, link('#/topics', 'All topics'), publishButton(/[+#]/.test(match) ? '' : match)),
    card(
      ['Messages', modes],
      positionForm(position),
      mode === 'live' ? liveMessages(match) : page(),
    ),
  ];
}

export const topicsView = (part) => (part === 'messages' ? messagesView() : treeView());
