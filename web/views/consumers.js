// Native consumers, Kafka groups and MQTT sessions: their lag, their offsets, and the transactions that they wait for.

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
import { selectedRange, timeRangePicker } from '../components/time_range.js';
import { currentUser, get, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { COUNT, formatCount, formatDuration } from '../lib/format.js';
import { may } from '../lib/session.js';
import { currentParameters, linkTo, poll } from '../lib/view_state.js';
import { messagesLink } from './topics.js';

const KIND_NAMES = {
  native: 'Native',
  kafka: 'Kafka group',
  mqtt: 'MQTT session',
  'mqtt-shared': 'MQTT shared subscription',
};
// Counting the lag reads the log.
const LAG_INTERVAL_MS = 4000;

const stateOf = ({ connected, lag }) =>
  connected === null
    ? badge('off', 'unknown')
    : connected
      ? badge('ok', 'connected')
      : badge(lag > 0 ? 'warning' : 'off', 'not connected');
const lagOf = ({ lag, lag_unknown_reason: reason }) =>
  lag === null ? ['unknown', small(reason)] : countCell(lag);

function consumerButtons({ id, kind, subscriptions }, pathOf) {
  const targets = [
    ['earliest', 'The oldest message'],
    ['latest', 'The end: skip all messages'],
    ['time', 'A time'],
    ['offset', 'An offset'],
  ];
  const partitions = [
    ...new Set(
      subscriptions.flatMap((item) => item.partitions ?? []).map((item) => String(item.id)),
    ),
  ];
  const fields = ({ target }) => [
    field('target', 'Continue at', { options: targets }),
    target === 'time' &&
      field('to', 'Time', {
        required: true,
        help: 'How long ago, as in 2h, or 2026-12-24T18:00:00Z',
      }),
    target === 'offset' && [
      field('partition', 'Partition', { options: partitions.map((item) => [item, item]) }),
      field('offset', 'Offset', { quantity: COUNT, required: true }),
    ],
    kind === 'kafka' &&
      field('pattern', 'Topic', {
        options: [['', 'All topics'], ...subscriptions.map(({ pattern }) => [pattern, pattern])],
      }),
    el(
      'p',
      { class: 'muted wide' },
      'The consumer must be stopped. It then receives messages again, or never receives those that are skipped.',
    ),
  ];
  async function submit({ target, to = target, partition, offset, pattern }) {
    const { lag } = await send('POST', pathOf('/reset'), {
      ...(target === 'offset' ? { offsets: { [partition]: offset } } : { to }),
      pattern: pattern || undefined,
    });
    return `The offsets are reset. The lag is now ${formatCount(lag)}.`;
  }
  return [
    formButton('Reset offsets', () => ({ fields, button: 'Reset', isDestructive: true, submit })),
    confirmButton('Delete', `Delete the consumer ${id} with its offsets?`, async () => {
      await send('DELETE', pathOf(''));
      location.hash = '#/consumers';
    }),
  ];
}

function consumerView(kind, id) {
  const [{ account }, range] = [currentParameters(), selectedRange(60)];
  const pathOf = (action) =>
    `messages/consumers/${encodeURIComponent(id)}${action}?${new URLSearchParams({ kind, ...(account && { account }) })}`;
  const labels = Object.entries({ kind, consumer: id, ...(account && { account }) }).map(
    ([name, value]) => `${name}=${JSON.stringify(value)}`,
  );
  const poller = poll('consumer', account, () => get(pathOf('')), LAG_INTERVAL_MS);
  return [
    heading(id, link('#/consumers', 'All consumers'), timeRangePicker(range)),
    whenLoaded(poller, (consumer) => [
      card(
        [
          'Consumer',
          (may('admin') || consumer.account === currentUser.name) &&
            consumerButtons(consumer, pathOf),
        ],
        properties([
          ['Kind', KIND_NAMES[kind]],
          ['State', stateOf(consumer)],
          ['Lag', lagOf(consumer)],
          ['In flight', consumer.in_flight > 0 && consumer.in_flight],
          ['Account', consumer.account],
        ]),
      ),
      queryChart(
        'Lag in messages',
        pollQuery('lag', `max(aklight_consumer_lag{${labels}})`, range),
        { minScale: 4 },
      ),
      card(
        'Offsets',
        table({
          name: 'offsets',
          rows: consumer.subscriptions.flatMap(({ pattern, partitions = [] }) =>
            partitions.map((item) => ({ ...item, pattern })),
          ),
          empty: 'The topics of this consumer are not known.',
          columns: [
            ['Topic', ({ pattern }) => link(messagesLink(pattern), pattern), 'name'],
            ['Partition', (row) => row.id, 'num'],
            [
              'Offset',
              (row) =>
                link(
                  linkTo(['topics', 'messages'], {
                    mode: 'offset',
                    match: row.pattern,
                    partition: row.id,
                    offset: row.offset,
                  }),
                  formatCount(row.offset),
                ),
              'num',
            ],
            ['Lag', lagOf, 'num'],
          ],
        }),
      ),
    ]),
  ];
}

/** A card with the transactions that are not complete, if there are any. */
function transactionsCard() {
  const poller = poll('transactions', null, () => get('messages/transactions'), LAG_INTERVAL_MS);
  const abortButton = ({ id, account }) =>
    confirmButton(
      'Abort',
      `Abort the open transaction of ${id}, and fence its producer?`,
      async () => {
        await send('POST', 'messages/transactions/abort', { id, account });
        return `The transaction of ${id} is aborted.`;
      },
    );
  return (
    (poller.error || poller.value?.transactions.length > 0) &&
    card(
      'Open transactions',
      whenLoaded(poller, ({ transactions }) =>
        table({
          name: 'transactions',
          rows: filterBySearch(
            transactions,
            (item) => `${item.id} ${item.topics} ${item.groups}`,
          ).sort((a, b) => b.age_ms - a.age_ms),
          key: ({ id, account }) => `${account}/${id}`,
          empty: 'No matching transactions.',
          columns: [
            ['Transactional id', (item) => [item.id, small(item.account)], 'name'],
            ['State', ({ status }) => badge(status === 'open' ? 'ok' : 'warning', status)],
            ['Age', (item) => formatDuration(item.age_ms), 'num'],
            ['Timeout', (item) => formatDuration(item.timeout_ms), 'num'],
            ['Topics', ({ topics }) => topics.join(', '), 'text'],
            ['Groups', ({ groups }) => groups.join(', '), 'text'],
            may('admin') && ['Actions', (item) => item.status === 'open' && abortButton(item)],
          ],
        }),
      ),
    )
  );
}

export function consumersView(kind, id) {
  if (id) return consumerView(kind, id);
  const linkOf = (consumer) =>
    linkTo(['consumers', consumer.kind, consumer.id], {
      account: consumer.kind.startsWith('mqtt') && consumer.account,
    });
  const patternsOf = ({ subscriptions }) => subscriptions.map(({ pattern }) => pattern);
  return [
    heading('Consumers', searchInput('Filter consumers')),
    card(
      'By lag',
      whenLoaded(
        poll('consumers', null, () => get('messages/consumers'), LAG_INTERVAL_MS),
        ({ consumers }) =>
          table({
            name: 'consumer-list',
            rows: filterBySearch(
              consumers,
              (item) => `${item.id} ${item.kind} ${patternsOf(item)}`,
            ).sort((a, b) => b.lag - a.lag),
            key: linkOf,
            empty: consumers.length
              ? 'No matching consumers.'
              : 'No consumers that you may see. Kafka groups, persistent MQTT sessions and persistent native consumers appear here.',
            columns: [
              [
                'Consumer',
                (item) => [link(linkOf(item), item.id), small(KIND_NAMES[item.kind])],
                'name',
              ],
              ['Lag', lagOf, 'num'],
              ['State', stateOf],
              [
                'Topics',
                (item) =>
                  patternsOf(item).slice(0, 3).join(', ') +
                  (item.subscriptions.length > 3
                    ? ` and ${item.subscriptions.length - 3} more`
                    : ''),
                'text',
              ],
              ['Account', ({ account }) => account],
            ],
          }),
      ),
    ),
    transactionsCard(),
  ];
}
