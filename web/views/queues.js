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
  whenLoaded,
} from '../components/layout.js';
import { actionButton } from '../components/status_message.js';
import { countCell, table } from '../components/table.js';
import { selectedRange, timeRangePicker } from '../components/time_range.js';
import { CLI } from '../generated/settings.js';
import { get, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import {
  COUNT,
  DURATION,
  NO_VALUE,
  formatBytes,
  formatCount,
  formatDuration,
  formatTime,
  pluralize,
} from '../lib/format.js';
import { parseRecord } from '../lib/records.js';
import { may, now } from '../lib/session.js';
import { currentParameters, linkTo, linkWith, poll } from '../lib/view_state.js';
import { messageBody } from './topics.js';

// How long a worker's report is shown. See `crates/protocol/src/worker_report.rs`.
const WORKER_TIMEOUT_MS = 20000;
const BREAKERS = new Map([
  ['closed', ['ok', '']],
  ['half-open', ['warning', 'probing with one message at a time']],
  ['open', ['critical', 'paused after repeated failures']],
]);
/** @type {[string, Function][]} */
const COUNTS = [
  ['Ready', ({ ready }) => ready],
  ['In flight', (counts) => counts.in_flight + counts.moving],
  ['Delayed', ({ delayed }) => delayed],
  ['Done', (counts) => counts.done - counts.dead_lettered],
  ['Dead-lettered', (counts) => counts.dead_lettered],
  ['Sent', ({ sent }) => sent],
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
const deadLetterQueueOf = ({ name, settings }) =>
  settings.max_attempts !== null &&
  (settings.dead_letter_queue ?? (!name.endsWith('.dead') && `${name}.dead`));
const isDeadLetterQueue = (name, queues) =>
  name.endsWith('.dead') || queues.some((queue) => deadLetterQueueOf(queue) === name);
const pollQueues = () => poll('queues', null, async () => (await get('messages/queues')).queues);
const toSettings = (values) => ({ ...values, dead_letter_queue: values.dead_letter_queue || null });

function workersCard(queue = '+') {
  const reports = poll('workers', null, async () => {
    const { records } = await get('api/last', {
      match: `workers/${queue}/+`,
      from: now() - WORKER_TIMEOUT_MS,
    });
    return records
      .map(parseRecord)
      .filter((record) => BREAKERS.has(record?.payload.breaker) && !record.payload.ended)
      .map(({ topic, payload }) => ({ ...payload, levels: topic.split('/') }));
  });
  return card(
    'Workers',
    whenLoaded(reports, (rows) =>
      table({
        name: 'workers',
        rows,
        empty: `No worker of “aklight work” is running. Other clients that receive messages are not listed.`,
        columns: [
          ['Worker', ({ levels }) => levels[2]],
          ['Queue', ({ levels }) => levels[1]],
          [
            'Circuit breaker',
            ({ breaker }) => [
              badge(BREAKERS.get(breaker)[0], breaker),
              small(BREAKERS.get(breaker)[1]),
            ],
          ],
          [
            'Running',
            ({ running, jobs }) => `${formatCount(running)} of ${formatCount(jobs)}`,
            'num',
          ],
          ['Done', ({ done }) => countCell(done), 'num'],
          ['Failed', ({ failed }) => countCell(failed), 'num'],
          ['Last failure', ({ reason }) => reason ?? NO_VALUE, 'text'],
        ],
      }),
    ),
  );
}

function messagesCard(queue, path, isDead) {
  const [{ from_id: from }, { name }] = [currentParameters(), queue];
  const redrive = async (request) =>
    `${pluralize((await send('POST', `${path}/redrive`, request)).moved, 'message')} returned.`;
  const mayRedrive = isDead && may('work', name);
  const redriveAll =
    mayRedrive &&
    sizeOf(queue) > 0 &&
    formButton(
      'Redrive all',
      () => ({
        fields: [
          el(
            'p',
            { class: 'wide' },
            `Return ${pluralize(sizeOf(queue), 'message')} for new attempts?`,
          ),
          field('to', 'To the queue', {
            help: 'By default, each returns to the queue that it came from',
          }),
        ],
        button: 'Redrive',
        submit: ({ to }) => redrive({ to: to || undefined }),
      }),
      { class: 'primary' },
    );
  const attributesOf = ({ group, attributes }) => [
    group && small(`group: ${group}`),
    Object.entries(attributes)
      .filter(([key]) => !key.startsWith('$'))
      .map(([key, value]) => small(`${key}: ${value}`)),
  ];
  const reasonOf = ({
    attributes: { $reason: reason, $from: source, $attempts: attempts, $history: history },
  }) => [
    reason,
    source && small(`from ${source}, attempts: ${attempts}`),
    history &&
      el(
        'details',
        {},
        el('summary', {}, 'Attempts'),
        history
          .split('\n')
          .map((line) =>
            small(
              line.replace(
                /^(\d+) (\d+)/,
                (_, number, ms) => `${number}. ${formatTime(Number(ms))}`,
              ),
            ),
          ),
      ),
  ];
  return card(
    [isDead ? 'Dead letters' : 'Messages', redriveAll],
    whenLoaded(
      poll('messages', from, () => get(`${path}/messages`, { from })),
      ({ messages, next }) => [
        table({
          name: 'messages',
          rows: messages,
          key: ({ id }) => id,
          empty: 'The queue is empty.',
          columns: [
            ['ID', ({ id, sent_ms: ms }) => [id, small(formatTime(ms))], 'num'],
            isDead
              ? ['Reason', reasonOf, 'text']
              : [
                  'State',
                  (message) => [
                    message.in_flight ? 'in flight' : 'queued',
                    small(pluralize(message.attempts, 'attempt')),
                  ],
                ],
            [
              'Message',
              (message) => [
                messageBody(message.data, message.encoding === 'base64'),
                attributesOf(message),
              ],
              'text',
            ],
            mayRedrive && ['', ({ id }) => actionButton('Redrive', () => redrive({ id }))],
          ],
        }),
        buttons(
          from && link(linkWith({ from_id: '' }), 'Oldest'),
          next && link(linkWith({ from_id: next }), 'Next'),
        ),
      ],
    ),
  );
}

function queueButtons(queue, path) {
  const { name, settings } = queue;
  const contents = pluralize(sizeOf(queue), 'message');
  const sendMessage = ({ data }) =>
    send('POST', `messages/messages/queue/${encodeURIComponent(name)}`, { data }).then(
      () => 'The message is sent.',
    );
  return [
    may('write', `$queue/${name}`) &&
      formButton('Send message', () => ({
        fields: [field('data', 'Message', { rows: 5, required: true })],
        button: 'Send',
        submit: sendMessage,
      })),
    may('work', name) && [
      formButton('Edit settings', () => ({
        fields: SETTING_FIELDS,
        values: settings,
        button: 'Save',
        submit: (values) => send('PATCH', path, toSettings(values)),
      })),
      confirmButton(
        'Purge',
        `Delete all messages of ${name}? It has ${contents}.`,
        async () =>
          `${pluralize((await send('POST', `${path}/purge`, {})).deleted, 'message')} deleted.`,
      ),
      confirmButton(
        'Delete',
        `Delete the queue ${name} with its settings and ${contents}?`,
        async () => {
          await send('DELETE', path);
          location.hash = '#/queues';
        },
      ),
    ],
  ];
}

function queueView(name) {
  const [path, range] = [`messages/queues/${encodeURIComponent(name)}`, selectedRange(60)];
  return [
    heading(name, link('#/queues', 'All queues'), timeRangePicker(range)),
    whenLoaded(pollQueues(), (queues) => {
      const queue = queues.find((item) => item.name === name);
      if (!queue)
        return emptyState(
          'There is no such queue',
          muted('It may have been deleted, or you may not see it.'),
        );
      const [deadLetters, isDead] = [
        queues.find((item) => item.name === deadLetterQueueOf(queue)),
        isDeadLetterQueue(name, queues),
      ];
      const expr = `max by (state) (aklight_queue_messages{queue=${JSON.stringify(name)}, state!="moving"})`;
      return [
        deadLetters &&
          sizeOf(deadLetters) > 0 &&
          el(
            'p',
            { class: 'notice', 'data-level': 'warning' },
            link(
              queueLink(deadLetters.name),
              `${pluralize(sizeOf(deadLetters), 'dead letter')} in ${deadLetters.name}`,
            ),
          ),
        card(
          ['Queue', queueButtons(queue, path)],
          properties([
            ...COUNTS.filter(([title]) => !isDead || title !== 'Dead-lettered').map(
              ([title, of]) => [title, formatCount(of(queue.counts))],
            ),
            ['Size', formatBytes(queue.bytes)],
            ['Visibility timeout', formatDuration(queue.settings.visibility_timeout_ms)],
            ['Attempts', deadLetterQueueOf(queue) ? queue.settings.max_attempts : 'unlimited'],
          ]),
        ),
        messagesCard(queue, path, isDead),
        queryChart('Depth', pollQuery('depth', expr, range), { minScale: 4 }),
        !isDead && workersCard(name),
      ];
    }),
  ];
}

function newQueueButton() {
  const submit = async (values) => {
    await send('POST', 'messages/queues', toSettings(values));
    location.hash = queueLink(values.name);
  };
  return formButton(
    'New queue',
    () => ({
      fields: [field('name', 'Name', { required: true }), ...SETTING_FIELDS],
      values: { visibility_timeout_ms: 30000, delay_ms: 0, max_attempts: 5 },
      button: 'Create',
      submit,
    }),
    { class: 'primary' },
  );
}

export function queuesView(name) {
  if (name) return queueView(name);
  return [
    heading('Queues', searchInput('Filter queues'), may('work') && newQueueButton()),
    whenLoaded(pollQueues(), (queues) => {
      if (queues.length === 0) {
        return emptyState(
          may('work') ? 'No queues yet' : 'No queues that you may see',
          muted(
            'A queue delivers each message to one worker, and keeps it until it is acknowledged. The first message creates the queue:',
          ),
          code(`${CLI} queue send jobs 'resize 17.png'`),
        );
      }
      const hasDeadLetters = (queue) => sizeOf(queue) > 0 && isDeadLetterQueue(queue.name, queues);
      return [
        card(
          'All queues',
          table({
            name: 'queues',
            rows: filterBySearch(queues, (queue) => queue.name).sort(
              (a, b) => Number(hasDeadLetters(b)) - Number(hasDeadLetters(a)),
            ),
            key: (queue) => queue.name,
            level: (queue) => hasDeadLetters(queue) && 'warning',
            empty: 'No matching queues.',
            columns: [
              [
                'Queue',
                (queue) => [
                  link(queueLink(queue.name), queue.name),
                  hasDeadLetters(queue) &&
                    el(
                      'small',
                      { 'data-level': 'warning' },
                      pluralize(sizeOf(queue), 'dead letter'),
                    ),
                ],
                'name',
              ],
              ...COUNTS.map(([title, of]) => [title, ({ counts }) => countCell(of(counts)), 'num']),
              [
                'Oldest',
                ({ oldest_ms: ms }) => (ms === null ? NO_VALUE : formatDuration(now() - ms)),
                'num',
              ],
              ['Size', ({ bytes }) => formatBytes(bytes), 'num'],
            ],
          }),
        ),
        workersCard(),
      ];
    }),
  ];
}
