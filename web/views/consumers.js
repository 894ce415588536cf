// Native consumers, Kafka groups and MQTT sessions: their lag, their offsets, and the transactions
// that they wait for.

import { pollQuery, queryChart } from '../components/chart.js';
import { confirmButton, formButton } from '../components/dialog.js';
import { field } from '../components/form.js';
import {
  badge,
  card,
  filterBySearch,
  heading,
  link,
  properties,
  searchInput,
  small,
  whenLoaded,
} from '../components/layout.js';
import { countCell, table } from '../components/table.js';
import { LAST_HOUR, selectedRange, timeRangePicker } from '../components/time_range.js';
import { currentUser, get, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { COUNT, formatCount, formatDuration } from '../lib/format.js';
import { partitionNumber } from '../lib/partitions.js';
import { may } from '../lib/session.js';
import { currentParameters, linkTo, poll } from '../lib/view_state.js';
import { messagesLink, offsetLink } from './topics.js';

const KIND_NAMES = {
  native: 'Native',
  kafka: 'Kafka group',
  mqtt: 'MQTT session',
  'mqtt-shared': 'MQTT shared subscription',
};
// Counting the lag reads the log.
const LAG_INTERVAL_MS = 4000;

const RESET_TARGETS = [
  ['earliest', 'The oldest message'],
  ['latest', 'The end: skip all messages'],
  ['time', 'A time'],
  ['offset', 'An offset'],
];
const MAX_LISTED_TOPICS = 3;

function stateOf({ connected, lag }) {
  if (connected === null) {
    return badge('off', 'unknown');
  }
  if (connected) {
    return badge('ok', 'connected');
  }
  return badge(lag > 0 ? 'warning' : 'off', 'not connected');
}

function lagOf({ lag, lag_unknown_reason: reason }) {
  return lag === null ? ['unknown', small(reason)] : countCell(lag);
}

const patternsOf = ({ subscriptions }) => subscriptions.map(({ pattern }) => pattern);

/** Returns the partitions of all subscriptions, each with its `pattern`. */
function partitionsOf({ subscriptions }) {
  return subscriptions.flatMap(({ pattern, partitions = [] }) =>
    partitions.map((partition) => ({ ...partition, pattern })),
  );
}

function resetFields(consumer, target) {
  const partitions = new Map(
    partitionsOf(consumer).map(({ id, pattern }) => [
      String(id),
      `${partitionNumber(id)} of ${pattern}`,
    ]),
  );
  const topics = [['', 'All topics'], ...patternsOf(consumer).map((pattern) => [pattern, pattern])];
  return [
    field('target', 'Continue at', { options: RESET_TARGETS }),
    target === 'time' &&
      field('to', 'Time', {
        required: true,
        help: 'How long ago, as in 2h, or 2026-12-24T18:00:00Z',
      }),
    target === 'offset' && [
      field('partition', 'Partition', { options: [...partitions] }),
      field('offset', 'Offset', { quantity: COUNT, required: true }),
    ],
    consumer.kind === 'kafka' && field('pattern', 'Topic', { options: topics }),
    el(
      'p',
      { class: 'muted wide' },
      'The consumer must be stopped. It then receives messages again, or never receives those that are skipped.',
    ),
  ];
}

function consumerButtons(consumer, pathOf) {
  async function reset({ target, to = target, partition, offset, pattern }) {
    const position = target === 'offset' ? { offsets: { [partition]: offset } } : { to };
    const { lag } = await send('POST', pathOf('/reset'), {
      ...position,
      pattern: pattern || undefined,
    });
    return `The offsets are reset. The lag is now ${formatCount(lag)}.`;
  }

  async function deleteConsumer() {
    await send('DELETE', pathOf(''));
    location.hash = '#/consumers';
  }

  return [
    formButton('Reset offsets', () => ({
      fields: ({ target }) => resetFields(consumer, target),
      button: 'Reset',
      isDestructive: true,
      submit: reset,
    })),
    confirmButton('Delete', `Delete the consumer ${consumer.id} with its offsets?`, deleteConsumer),
  ];
}

function consumerCard(consumer, kind, pathOf) {
  const mayChange = may('admin') || consumer.account === currentUser.name;
  return card(
    ['Consumer', mayChange && consumerButtons(consumer, pathOf)],
    properties([
      ['Kind', KIND_NAMES[kind]],
      ['State', stateOf(consumer)],
      ['Lag', lagOf(consumer)],
      ['In flight', consumer.in_flight > 0 && consumer.in_flight],
      ['Account', consumer.account],
    ]),
  );
}

function lagChart(kind, id, account, range) {
  const matchers = [`kind=${JSON.stringify(kind)}`, `consumer=${JSON.stringify(id)}`];
  if (account) {
    matchers.push(`account=${JSON.stringify(account)}`);
  }
  const query = pollQuery('lag', `max(aklight_consumer_lag{${matchers.join(',')}})`, range);
  return queryChart('Lag in messages', query, { minScale: 4 });
}

function offsetTable(consumer) {
  const offsetCell = ({ pattern, id, offset }) =>
    link(offsetLink(pattern, id, offset), formatCount(offset));
  return table({
    name: 'offsets',
    rows: partitionsOf(consumer),
    empty: 'The topics of this consumer are not known.',
    columns: [
      {
        title: 'Topic',
        cell: ({ pattern }) => link(messagesLink(pattern), pattern),
        className: 'name',
      },
      { title: 'Partition', cell: ({ id }) => partitionNumber(id), className: 'num' },
      { title: 'Offset', cell: offsetCell, className: 'num' },
      { title: 'Lag', cell: lagOf, className: 'num' },
    ],
  });
}

function consumerView(kind, id) {
  const { account } = currentParameters();
  const range = selectedRange(LAST_HOUR);
  const query = new URLSearchParams(account ? { kind, account } : { kind });
  const pathOf = (action) => `messages/consumers/${encodeURIComponent(id)}${action}?${query}`;
  const poller = poll('consumer', account, () => get(pathOf('')), LAG_INTERVAL_MS);

  return [
    heading(id, link('#/consumers', 'All consumers'), timeRangePicker(range)),
    whenLoaded(poller, (consumer) => [
      consumerCard(consumer, kind, pathOf),
      lagChart(kind, id, account, range),
      card('Offsets', offsetTable(consumer)),
    ]),
  ];
}

function abortButton({ id, account, status }) {
  if (status !== 'open') {
    return null;
  }
  return confirmButton(
    'Abort',
    `Abort the open transaction of ${id}, and fence its producer?`,
    async () => {
      await send('POST', 'messages/transactions/abort', { id, account });
      return `The transaction of ${id} is aborted.`;
    },
  );
}

function transactionTable({ transactions }) {
  const rows = filterBySearch(
    transactions,
    ({ id, topics, groups }) => `${id} ${topics} ${groups}`,
  );
  rows.sort((a, b) => b.age_ms - a.age_ms);

  return table({
    name: 'transactions',
    rows,
    key: ({ id, account }) => `${account}/${id}`,
    empty: 'No matching transactions.',
    columns: [
      {
        title: 'Transactional id',
        cell: ({ id, account }) => [id, small(account)],
        className: 'name',
      },
      { title: 'State', cell: ({ status }) => badge(status === 'open' ? 'ok' : 'warning', status) },
      { title: 'Age', cell: ({ age_ms: ms }) => formatDuration(ms), className: 'num' },
      { title: 'Timeout', cell: ({ timeout_ms: ms }) => formatDuration(ms), className: 'num' },
      { title: 'Topics', cell: ({ topics }) => topics.join(', '), className: 'text' },
      { title: 'Groups', cell: ({ groups }) => groups.join(', '), className: 'text' },
      may('admin') && { title: 'Actions', cell: abortButton },
    ],
  });
}

/** A card with the transactions that are not complete, if there are any. */
function transactionsCard() {
  const poller = poll('transactions', null, () => get('messages/transactions'), LAG_INTERVAL_MS);
  const isShown = poller.error || poller.value?.transactions.length > 0;
  return isShown && card('Open transactions', whenLoaded(poller, transactionTable));
}

function consumerLink({ kind, id, account }) {
  return linkTo(['consumers', kind, id], kind.startsWith('mqtt') ? { account } : {});
}

function nameCell(consumer) {
  return [link(consumerLink(consumer), consumer.id), small(KIND_NAMES[consumer.kind])];
}

function topicsCell(consumer) {
  const patterns = patternsOf(consumer);
  const listed = patterns.slice(0, MAX_LISTED_TOPICS).join(', ');
  const omitted = patterns.length - MAX_LISTED_TOPICS;
  return omitted > 0 ? `${listed} and ${omitted} more` : listed;
}

function consumerTable({ consumers }) {
  const rows = filterBySearch(
    consumers,
    (consumer) => `${consumer.id} ${consumer.kind} ${patternsOf(consumer)}`,
  );
  rows.sort((a, b) => b.lag - a.lag);

  return table({
    name: 'consumer-list',
    rows,
    key: consumerLink,
    empty: consumers.length
      ? 'No matching consumers.'
      : 'No consumers that you may see. Kafka groups, persistent MQTT sessions and persistent native consumers appear here.',
    columns: [
      { title: 'Consumer', cell: nameCell, className: 'name' },
      { title: 'Lag', cell: lagOf, className: 'num' },
      { title: 'State', cell: stateOf },
      { title: 'Topics', cell: topicsCell, className: 'text' },
      { title: 'Account', cell: ({ account }) => account },
    ],
  });
}

export function consumersView(kind, id) {
  if (id) {
    return consumerView(kind, id);
  }
  const consumers = poll('consumers', null, () => get('messages/consumers'), LAG_INTERVAL_MS);
  return [
    heading('Consumers', searchInput('Filter consumers')),
    card('By lag', whenLoaded(consumers, consumerTable)),
    transactionsCard(),
  ];
}
