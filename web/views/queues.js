// Queues: their messages, dead letters, settings and workers.

import { pollQuery, queryChart } from '../components/chart.js';
import { confirmButton, formButton } from '../components/dialog.js';
import { field } from '../components/form.js';
import {
  badge,
  buttons,
  card,
  code,
  emptyState,
  filterBySearch,
  heading,
  link,
  muted,
  properties,
  searchInput,
  small,
  warningNotice,
  whenLoaded,
} from '../components/layout.js';
import { actionButton } from '../components/status_message.js';
import { countCell, table } from '../components/table.js';
import { LAST_HOUR, selectedRange, timeRangePicker } from '../components/time_range.js';
import { CLI } from '../generated/settings.js';
import { get, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import {
  COUNT,
  DURATION,
  formatBytes,
  formatCount,
  formatDuration,
  formatTime,
  NO_VALUE,
  pluralize,
} from '../lib/format.js';
import { parseRecords } from '../lib/records.js';
import { may, now } from '../lib/session.js';
import { currentParameters, linkTo, linkWith, poll } from '../lib/view_state.js';
import { messageBody } from './topics.js';

// How long a worker's report is shown. See `crates/protocol/src/worker_report.rs`.
const WORKER_TIMEOUT_MS = 20000;
const BREAKERS = new Map([
  ['closed', { level: 'ok', note: '' }],
  ['half-open', { level: 'warning', note: 'probing with one message at a time' }],
  ['open', { level: 'critical', note: 'paused after repeated failures' }],
]);
// `select` returns a number from the `counts` of a queue.
const COUNTS = [
  { title: 'Ready', select: (counts) => counts.ready },
  { title: 'In flight', select: (counts) => counts.in_flight + counts.moving },
  { title: 'Delayed', select: (counts) => counts.delayed },
  { title: 'Done', select: (counts) => counts.done - counts.dead_lettered },
  { title: 'Dead-lettered', select: (counts) => counts.dead_lettered },
  { title: 'Sent', select: (counts) => counts.sent },
];
const SETTING_FIELDS = [
  field('visibility_timeout_ms', 'Visibility timeout', { quantity: DURATION, required: true }),
  field('delay_ms', 'Delay', { quantity: DURATION, required: true }),
  field('ttl_ms', 'Time to live', { quantity: DURATION, help: 'Empty for no limit' }),
  field('max_attempts', 'Attempts', {
    quantity: COUNT,
    help: 'Before a message becomes a dead letter; empty for no limit',
  }),
  field('dead_letter_queue', 'Dead-letter queue', { help: 'By default the name with .dead' }),
];

const queueLink = (name) => linkTo(['queues', name]);
const sizeOf = ({ counts }) => counts.sent - counts.done;

/** Returns the name of the queue that receives the dead letters of a queue, or null. */
function deadLetterQueueOf({ name, settings }) {
  if (settings.max_attempts === null) {
    return null;
  }
  return settings.dead_letter_queue ?? (name.endsWith('.dead') ? null : `${name}.dead`);
}

function isDeadLetterQueue(name, queues) {
  return name.endsWith('.dead') || queues.some((queue) => deadLetterQueueOf(queue) === name);
}

const pollQueues = () => poll('queues', null, async () => (await get('messages/queues')).queues);
const toSettings = (values) => ({ ...values, dead_letter_queue: values.dead_letter_queue || null });

async function loadWorkers(queuePattern) {
  const { records } = await get('api/last', {
    match: `workers/${queuePattern}/+`,
    from: now() - WORKER_TIMEOUT_MS,
  });
  return parseRecords(records)
    .filter(({ payload }) => BREAKERS.has(payload.breaker) && !payload.ended)
    .map(({ topic, payload }) => {
      const [, queue, worker] = topic.split('/');
      return { ...payload, queue, worker };
    });
}

function breakerCell({ breaker }) {
  const { level, note } = BREAKERS.get(breaker);
  return [badge(level, breaker), small(note)];
}

function workerTable(workers) {
  return table({
    name: 'workers',
    rows: workers,
    empty:
      'No worker of “aklight work” is running. Other clients that receive messages are not listed.',
    columns: [
      { title: 'Worker', cell: ({ worker }) => worker },
      { title: 'Queue', cell: ({ queue }) => queue },
      { title: 'Circuit breaker', cell: breakerCell },
      {
        title: 'Running',
        cell: ({ running, jobs }) => `${formatCount(running)} of ${formatCount(jobs)}`,
        className: 'num',
      },
      { title: 'Done', cell: ({ done }) => countCell(done), className: 'num' },
      { title: 'Failed', cell: ({ failed }) => countCell(failed), className: 'num' },
      { title: 'Last failure', cell: ({ reason }) => reason ?? NO_VALUE, className: 'text' },
    ],
  });
}

function workersCard(queue = '+') {
  const workers = poll('workers', null, () => loadWorkers(queue));
  return card('Workers', whenLoaded(workers, workerTable));
}

async function redrive(path, request) {
  const { moved } = await send('POST', `${path}/redrive`, request);
  return `${pluralize(moved, 'message')} returned.`;
}

function redriveAllButton(queue, path) {
  const options = {
    fields: [
      el('p', { class: 'wide' }, `Return ${pluralize(sizeOf(queue), 'message')} for new attempts?`),
      field('to', 'To the queue', {
        help: 'By default, each returns to the queue that it came from',
      }),
    ],
    button: 'Redrive',
    submit: ({ to }) => redrive(path, { to: to || undefined }),
  };
  return formButton('Redrive all', () => options, { class: 'primary' });
}

/**
 * Formats a line of the attribute `$history`, which begins with the number and the time of an
 * attempt.
 */
function formatAttempt(line) {
  return line.replace(/^(\d+) (\d+)/, (_, number, ms) => `${number}. ${formatTime(Number(ms))}`);
}

function attemptList(history) {
  const attempts = history.split('\n').map((line) => small(formatAttempt(line)));
  return el('details', {}, el('summary', {}, 'Attempts'), attempts);
}

function reasonCell({ attributes }) {
  const { $reason: reason, $from: source, $attempts: attempts, $history: history } = attributes;
  return [
    reason,
    source && small(`from ${source}, attempts: ${attempts}`),
    history && attemptList(history),
  ];
}

function stateCell({ in_flight: isInFlight, attempts }) {
  return [isInFlight ? 'in flight' : 'queued', small(pluralize(attempts, 'attempt'))];
}

function messageCell({ data, encoding, group, attributes }) {
  const ownAttributes = Object.entries(attributes).filter(([key]) => !key.startsWith('$'));
  return [
    messageBody(data, { isBase64: encoding === 'base64' }),
    group && small(`group: ${group}`),
    ownAttributes.map(([key, value]) => small(`${key}: ${value}`)),
  ];
}

function messagesCard(queue, path, isDead) {
  const { from_id: from } = currentParameters();
  const page = poll('messages', from, () => get(`${path}/messages`, { from }));
  const mayRedrive = isDead && may('work', queue.name);

  const columns = [
    { title: 'ID', cell: ({ id, sent_ms: ms }) => [id, small(formatTime(ms))], className: 'num' },
    isDead
      ? { title: 'Reason', cell: reasonCell, className: 'text' }
      : { title: 'State', cell: stateCell },
    { title: 'Message', cell: messageCell, className: 'text' },
    mayRedrive && {
      title: '',
      cell: ({ id }) => actionButton('Redrive', () => redrive(path, { id })),
    },
  ];
  const drawPage = ({ messages, next }) => [
    table({
      name: 'messages',
      rows: messages,
      key: ({ id }) => id,
      empty: 'The queue is empty.',
      columns,
    }),
    buttons(
      from && link(linkWith({ from_id: '' }), 'Oldest'),
      next && link(linkWith({ from_id: next }), 'Next'),
    ),
  ];

  const redriveAll = mayRedrive && sizeOf(queue) > 0 && redriveAllButton(queue, path);
  return card([isDead ? 'Dead letters' : 'Messages', redriveAll], whenLoaded(page, drawPage));
}

function sendMessageButton(name) {
  async function submit({ data }) {
    await send('POST', `messages/messages/queue/${encodeURIComponent(name)}`, { data });
    return 'The message is sent.';
  }

  const fields = [field('data', 'Message', { rows: 5, required: true })];
  return formButton('Send message', () => ({ fields, button: 'Send', submit }));
}

function managementButtons(queue, path) {
  async function purge() {
    const { deleted } = await send('POST', `${path}/purge`, {});
    return `${pluralize(deleted, 'message')} deleted.`;
  }

  async function deleteQueue() {
    await send('DELETE', path);
    location.hash = '#/queues';
  }

  const { name, settings } = queue;
  const contents = pluralize(sizeOf(queue), 'message');
  return [
    formButton('Edit settings', () => ({
      fields: SETTING_FIELDS,
      values: settings,
      button: 'Save',
      submit: (values) => send('PATCH', path, toSettings(values)),
    })),
    confirmButton('Purge', `Delete all messages of ${name}? It has ${contents}.`, purge),
    confirmButton(
      'Delete',
      `Delete the queue ${name} with its settings and ${contents}?`,
      deleteQueue,
    ),
  ];
}

function queueButtons(queue, path) {
  return [
    may('write', `$queue/${queue.name}`) && sendMessageButton(queue.name),
    may('work', queue.name) && managementButtons(queue, path),
  ];
}

function queueProperties(queue, isDead) {
  const counts = COUNTS.filter(({ title }) => !isDead || title !== 'Dead-lettered');
  return properties([
    ...counts.map(({ title, select }) => [title, formatCount(select(queue.counts))]),
    ['Size', formatBytes(queue.bytes)],
    ['Visibility timeout', formatDuration(queue.settings.visibility_timeout_ms)],
    ['Attempts', deadLetterQueueOf(queue) ? queue.settings.max_attempts : 'unlimited'],
  ]);
}

function deadLettersNotice(queue, queues) {
  const deadLetters = queues.find(({ name }) => name === deadLetterQueueOf(queue));
  const count = deadLetters ? sizeOf(deadLetters) : 0;
  if (count <= 0) {
    return null;
  }
  const text = `${pluralize(count, 'dead letter')} in ${deadLetters.name}`;
  return warningNotice(link(queueLink(deadLetters.name), text));
}

function queueCards(name, queues, range) {
  const queue = queues.find((candidate) => candidate.name === name);
  if (!queue) {
    return emptyState(
      'There is no such queue',
      muted('It may have been deleted, or you may not see it.'),
    );
  }

  const path = `messages/queues/${encodeURIComponent(name)}`;
  const isDead = isDeadLetterQueue(name, queues);
  const expr = `max by (state) (aklight_queue_messages{queue=${JSON.stringify(name)}, state!="moving"})`;
  return [
    deadLettersNotice(queue, queues),
    card(['Queue', queueButtons(queue, path)], queueProperties(queue, isDead)),
    messagesCard(queue, path, isDead),
    queryChart('Depth', pollQuery('depth', expr, range), { minScale: 4 }),
    !isDead && workersCard(name),
  ];
}

function queueView(name) {
  const range = selectedRange(LAST_HOUR);
  return [
    heading(name, link('#/queues', 'All queues'), timeRangePicker(range)),
    whenLoaded(pollQueues(), (queues) => queueCards(name, queues, range)),
  ];
}

function newQueueButton() {
  async function submit(values) {
    await send('POST', 'messages/queues', toSettings(values));
    location.hash = queueLink(values.name);
  }

  const options = {
    fields: [field('name', 'Name', { required: true }), ...SETTING_FIELDS],
    values: { visibility_timeout_ms: 30000, delay_ms: 0, max_attempts: 5 },
    button: 'Create',
    submit,
  };
  return formButton('New queue', () => options, { class: 'primary' });
}

function oldestCell({ oldest_ms: time }) {
  return time === null ? NO_VALUE : formatDuration(now() - time);
}

function queueTable(queues) {
  const hasDeadLetters = (queue) => sizeOf(queue) > 0 && isDeadLetterQueue(queue.name, queues);
  const rows = filterBySearch(queues, ({ name }) => name);
  rows.sort((a, b) => Number(hasDeadLetters(b)) - Number(hasDeadLetters(a)));

  const nameCell = (queue) => [
    link(queueLink(queue.name), queue.name),
    hasDeadLetters(queue) &&
      el('small', { 'data-level': 'warning' }, pluralize(sizeOf(queue), 'dead letter')),
  ];
  const countColumns = COUNTS.map(({ title, select }) => ({
    title,
    cell: ({ counts }) => countCell(select(counts)),
    className: 'num',
  }));
  return table({
    name: 'queues',
    rows,
    key: ({ name }) => name,
    level: (queue) => hasDeadLetters(queue) && 'warning',
    empty: 'No matching queues.',
    columns: [
      { title: 'Queue', cell: nameCell, className: 'name' },
      ...countColumns,
      { title: 'Oldest', cell: oldestCell, className: 'num' },
      { title: 'Size', cell: ({ bytes }) => formatBytes(bytes), className: 'num' },
    ],
  });
}

function allQueues(queues) {
  if (queues.length === 0) {
    return emptyState(
      may('work') ? 'No queues yet' : 'No queues that you may see',
      muted(
        'A queue delivers each message to one worker, and keeps it until it is acknowledged. The first message creates the queue:',
      ),
      code(`${CLI} queue send jobs 'resize 17.png'`),
    );
  }
  return [card('All queues', queueTable(queues)), workersCard()];
}

export function queuesView(name) {
  if (name) {
    return queueView(name);
  }
  return [
    heading('Queues', searchInput('Filter queues'), may('work') && newQueueButton()),
    whenLoaded(pollQueues(), allQueues),
  ];
}
