// The tree of topics, and their messages: by time, by offset, by content, and live.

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
  output,
  pageLinks,
  searchInput,
  small,
  whenLoaded,
} from '../components/layout.js';
import { highlighted, searchBar, stoppedNotice } from '../components/search_bar.js';
import { countCell, table } from '../components/table.js';
import { fieldError, get, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { EventStream } from '../lib/event_stream.js';
import { COUNT, formatCount, formatTime, toLocalTime } from '../lib/format.js';
import { indentJson, isJson } from '../lib/json_text.js';
import { partitionNumber, partitionOptions } from '../lib/partitions.js';
import { filterOf, highlightPattern, searchRecords } from '../lib/search.js';
import { may } from '../lib/session.js';
import {
  currentParameters,
  linkTo,
  linkWith,
  poll,
  redraw,
  replaceParameters,
  retain,
  setParameters,
} from '../lib/view_state.js';

const TREE_INTERVAL_MS = 5000;
const PAGE_RECORDS = 50;
const MAX_LIVE_RECORDS = 100;
// Live records that arrive within this time are drawn together.
const LIVE_REDRAW_DELAY_MS = 250;
const MAX_PREVIEW_CHARS = 300;
// The topics that AKLight writes itself. They would hide those of applications.
const INTERNAL =
  /^(\$|(alerts|actions|brokers|consumers|deliveries|jobs|workers)(\/|$)|(metrics\/series|history\/(alerts|events)|(metrics|info|events)\/docker)(\/|$))/;

export const messagesLink = (match) => linkTo(['topics', 'messages'], { match });

/** Returns the link to the messages of a partition, from an offset on. */
export function offsetLink(match, partition, offset) {
  return linkTo(['topics', 'messages'], { mode: 'offset', match, partition, offset });
}

const isPattern = (match) => /[+#]/.test(match);

/**
 * Shows the beginning of a message, and all of it on demand. JSON is then indented. `pattern` finds
 * what to highlight.
 */
export function messageBody(text, { isBase64 = false, pattern = null } = {}) {
  const note = isBase64 && small('binary, shown as Base64');
  const isLong = text.length > MAX_PREVIEW_CHARS;
  const beginning = isLong ? `${text.slice(0, MAX_PREVIEW_CHARS)}…` : text;
  const preview = el('code', { class: 'payload' }, highlighted(beginning, pattern));
  if (!isLong && !isJson(text)) {
    return [preview, note];
  }

  // A page of large messages would take too long to indent at each redraw.
  const opened = retain('opened messages', () => new Set());
  function ontoggle() {
    opened.add(text);
    redraw();
  }

  const whole = opened.has(text) && output(isJson(text) ? indentJson(text) : text);
  return [el('details', { ontoggle }, el('summary', {}, preview), whole), note];
}

/** Returns pairs of a name and a value. */
function parseHeaders(text) {
  return text
    .split('\n')
    .filter(Boolean)
    .map((line) => {
      const [, name, value] = line.match(/^([^=]+)=(.*)$/) ?? [];
      if (!name) {
        throw fieldError('headers', 'write NAME=VALUE on each line');
      }
      return [name, value];
    });
}

/** Publishes a message, and returns its `partition` and `offset`. */
async function publish({ topic, key, data, headers }) {
  // A browser removes such levels from the path of a URL.
  if (/[+#]|(^|\/)\.{1,2}(\/|$)/.test(topic)) {
    throw fieldError('topic', 'write a topic without + and #, and without the levels . and ..');
  }

  const message = { data, key: key || undefined, headers: parseHeaders(headers) };
  const path = topic.split('/').map(encodeURIComponent).join('/');
  const { records } = await send('POST', `messages/messages/topic/${path}`, message);
  return records[0];
}

function publishButton(topic = '') {
  if (!may('write', topic || '#')) {
    return null;
  }

  async function submit(values) {
    const { offset } = await publish(values);
    if (values.topic !== topic) {
      location.hash = messagesLink(values.topic);
    }
    return `The message is stored at offset ${offset}.`;
  }

  const fields = [
    field('topic', 'Topic', { required: true, placeholder: 'shop/orders' }),
    field('key', 'Key', { help: 'Messages with the same key keep their order' }),
    field('data', 'Message', { rows: 5 }),
    field('headers', 'Headers', { rows: 2, help: 'One NAME=VALUE on each line' }),
  ];
  const options = { fields, values: { topic }, button: 'Publish', submit };
  return formButton('Publish', () => options, { class: 'primary' });
}

const childrenLink = (parent) => linkWith({ parent, search: '', 'topics-rows': '' });

function breadcrumbs(parent) {
  const levels = parent ? parent.split('/') : [];
  const links = levels.map((level, index) => {
    const ancestor = levels.slice(0, index + 1).join('/');
    return [' / ', link(childrenLink(ancestor), level)];
  });
  return el(
    'nav',
    { class: 'breadcrumbs', 'aria-label': 'Levels' },
    link(childrenLink(''), 'All topics'),
    links,
  );
}

function internalCheckbox(isChecked) {
  const checkbox = el('input', {
    type: 'checkbox',
    key: String(isChecked),
    checked: isChecked,
    onchange: () => replaceParameters({ internal: !isChecked }),
  });
  return el('label', { class: 'checkbox' }, checkbox, 'Show AKLight’s own topics');
}

function messagesButton({ name, descendants }) {
  const href = messagesLink(descendants ? `${name}/#` : name);
  return el('a', { class: 'button', href }, 'Messages');
}

function topicTable({ nodes, omitted }, { parent, search, showsInternal }) {
  function nameCell({ name, descendants }) {
    const href = descendants ? childrenLink(name) : messagesLink(name);
    const title = search || !parent ? name : name.slice(parent.length + 1);
    return link(href, title, descendants > 0 && '/');
  }

  const isInternal = ({ name }) =>
    INTERNAL.test(name) || ['events', 'history', 'info'].includes(name);
  return [
    table({
      name: 'topics',
      rows: nodes.filter((node) => showsInternal || !isInternal(node)),
      key: ({ name }) => name,
      empty: search
        ? 'No matching topics.'
        : 'No topics of applications here yet. The first message creates its topic.',
      columns: [
        { title: 'Topic', cell: nameCell, className: 'name' },
        {
          title: 'Topics below',
          cell: ({ descendants }) => countCell(descendants),
          className: 'num',
        },
        { title: 'Messages', cell: ({ records }) => countCell(records), className: 'num' },
        { title: '', cell: messagesButton },
      ],
    }),
    omitted > 0 && muted(`${formatCount(omitted)} more. Use the search to find them.`),
  ];
}

function treeView() {
  const { parent = '', search = '', internal } = currentParameters();
  const showsInternal = Boolean(internal) || INTERNAL.test(parent);
  const poller = poll(
    'tree',
    [parent, search],
    () => get('messages/tree', { parent, search }),
    TREE_INTERVAL_MS,
  );
  return [
    heading('Topics', searchInput('Search topics'), publishButton()),
    card(
      ['Topic tree', internalCheckbox(Boolean(internal))],
      breadcrumbs(parent),
      whenLoaded(poller, (tree) => topicTable(tree, { parent, search, showsInternal })),
    ),
  ];
}

function timeCell({ time, partition, offset }) {
  return [formatTime(time), small(`partition ${partitionNumber(partition)}, offset ${offset}`)];
}

function keyCell({ key, headers = [] }, pattern) {
  return [
    highlighted(key ?? '', pattern),
    headers.map(([name, value]) => small(`${name}: ${value}`)),
  ];
}

function payloadCell({ payload, payload_base64: base64 }, pattern) {
  if (payload === null) {
    return small('no payload (null)');
  }
  return base64 ? messageBody(base64, { isBase64: true }) : messageBody(payload, { pattern });
}

function recordTable(records, match, empty, pattern = null) {
  // The default key is the topic.
  const hasKeys = records.some(
    ({ topic, key, headers }) => (key && key !== topic) || headers?.length,
  );
  return table({
    name: 'records',
    rows: records,
    key: ({ partition, offset }) => `${partition} ${offset}`,
    empty,
    columns: [
      { title: 'Time', cell: timeCell, className: 'num' },
      isPattern(match) && {
        title: 'Topic',
        cell: ({ topic }) => link(messagesLink(topic), topic),
        className: 'text',
      },
      hasKeys && { title: 'Key', cell: (record) => keyCell(record, pattern), className: 'text' },
      { title: 'Message', cell: (record) => payloadCell(record, pattern), className: 'text' },
    ],
  });
}

/** The newest records of a live stream, and the state of its connection. */
class LiveRecords {
  records = [];
  error = '';
  isOpen = false;
  hasGap = false;
  isRedrawScheduled = false;

  constructor(match) {
    this.stream = new EventStream(match, (name, data) => this.onEvent(name, data));
  }

  onEvent(name, data) {
    this.isOpen = name !== 'down';
    this.error = name === 'down' ? data : '';
    if (name === 'down' || name === 'gap') {
      this.hasGap = true;
    }
    if (name === 'record') {
      this.records = [data, ...this.records.slice(0, MAX_LIVE_RECORDS - 1)];
      this.scheduleRedraw();
    } else {
      redraw();
    }
  }

  scheduleRedraw() {
    if (this.isRedrawScheduled) {
      return;
    }
    this.isRedrawScheduled = true;
    setTimeout(() => {
      this.isRedrawScheduled = false;
      redraw();
    }, LIVE_REDRAW_DELAY_MS);
  }

  dispose() {
    this.stream.close();
  }
}

function liveStatus({ isOpen, error, hasGap }) {
  if (!isOpen) {
    return badge('warning', error ? `Disconnected: ${error}` : 'Connecting …');
  }
  return badge(
    'ok',
    `Live: the newest ${MAX_LIVE_RECORDS} messages. `,
    hasGap && 'Messages may be missing here, because the stream was interrupted.',
  );
}

function liveMessages(match) {
  const live = retain(`live ${match}`, () => new LiveRecords(match));
  return [
    el('p', { role: 'status' }, liveStatus(live)),
    recordTable(live.records, match, 'Waiting for messages.'),
  ];
}

function loadRecords({ mode, match, to, cursor, partition, offset }, filter) {
  const position =
    mode === 'offset'
      ? { partition: partition || 0, offset: offset || 0 }
      : { from: 0, to, cursor };
  return searchRecords({ match, ...position, ...filter, limit: PAGE_RECORDS });
}

function positionForm({ mode, match, to, partition, offset = '0' }) {
  const partitions = mode === 'offset' ? partitionOptions(match) : [];
  const fields = [
    field('match', 'Topic or pattern', { required: true }),
    mode === 'time' && field('to', 'Up to', { type: 'datetime-local', step: 1 }),
    mode === 'offset' && [
      field('partition', 'Partition', { options: partitions }),
      field('offset', 'From offset', { quantity: COUNT, required: true }),
    ],
  ];
  const values = {
    match,
    to: to && toLocalTime(Number(to)),
    partition,
    offset: Number(offset),
  };

  function submit(position) {
    // The input has whole seconds, and the last one is included.
    const end = position.to && new Date(position.to).getTime() + 999;
    setParameters({ ...position, to: end, cursor: '' });
  }

  return retain(`form ${JSON.stringify([mode, values, partitions])}`, () =>
    form({ id: 'position', fields, values, button: 'Show', submit }),
  );
}

/** The links to other pages, and the reason if this one is not complete. */
function pageEnd(mode, { next, whole, reached }) {
  if (mode === 'offset') {
    return buttons(next && link(linkWith({ offset: next }), 'Next'));
  }
  if (whole) {
    return pageLinks(next);
  }
  return [stoppedNotice(reached, 'older', () => setParameters({ cursor: next })), pageLinks(null)];
}

function storedMessages(position) {
  const { mode, match } = position;
  const filter = filterOf(currentParameters());
  const poller = poll('records', [position, filter], () => loadRecords(position, filter), Infinity);
  const noun = filter.contains || filter.regex || filter.exclude ? 'matching messages' : 'messages';

  function drawPage(page) {
    const isPartial = page.next || position.cursor;
    const empty = isPartial ? `No ${noun} in the part that was read.` : `No ${noun}.`;
    return [recordTable(page.records, match, empty, highlightPattern(filter)), pageEnd(mode, page)];
  }

  // The previous page would look like the result of a search that is still running.
  const shown = poller.isOutdated ? { value: undefined, error: null } : poller;
  return [searchBar('Search keys and values'), whenLoaded(shown, drawPage)];
}

function messagesView() {
  const { mode = 'time', match = '#', to, cursor, partition, offset } = currentParameters();
  const position = { mode, match, to, cursor, partition, offset };
  if (mode === 'offset' && !partition) {
    position.partition = partitionOptions(match)[0]?.[0];
  }
  const modes = [
    ['time', 'By time'],
    ['offset', 'By offset'],
    ['live', 'Live'],
  ];
  const modePicker = choices('Position', mode, modes, (value) =>
    setParameters({ mode: value, cursor: '' }),
  );
  return [
    heading(match, link('#/topics', 'All topics'), publishButton(isPattern(match) ? '' : match)),
    card(
      ['Messages', modePicker],
      positionForm(position),
      mode === 'live' ? liveMessages(match) : storedMessages(position),
    ),
  ];
}

export const topicsView = (part) => (part === 'messages' ? messagesView() : treeView());
