// The view of the cluster: the findings of `aklight doctor`, brokers, leaders, replica lag, disk use, and throughput.

import {
  badge,
  card,
  filterBySearch,
  heading,
  muted,
  searchInput,
  small,
  whenLoaded,
} from '../components/layout.js';
import { SPARKLINE_MS, sparkline } from '../components/sparkline.js';
import { table } from '../components/table.js';
import { get } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { NO_VALUE, formatBytes, formatCount, formatTime } from '../lib/format.js';
import { poll, retain } from '../lib/view_state.js';

const DIAGNOSTICS_INTERVAL_MS = 10000;
const MAX_EVENTS = 12;
const PAGE_ROWS = 50;
// If a broker leads more groups than this, only their number is shown.
const MAX_LED_GROUPS = 6;
// The maximum number of log entries that a replica may lag without being marked. Some entries are always in flight.
const MAX_HEALTHY_LAG = 100;
const BROKER_LEVELS = { alive: 'ok', dead: 'critical', expected: 'info' };
const EVENT_LEVELS = { ERROR: 'critical', WARN: 'warning', INFO: 'ok' };
const FINDING_LEVELS = new Map([
  ['problem', 'critical'],
  ['note', 'info'],
  ['ok', 'ok'],
]);

/** Loads the cluster, and adds `rates` to each partition: points of its records per second, continued from `previous`. */
async function loadCluster(previous) {
  const [cluster, time] = [await get('cluster'), performance.now()];
  const groups = cluster.groups.map((group) => {
    const old = previous.groups.get(group.group);
    const rates =
      old && group.group !== 'metadata'
        ? [
            ...old.rates.filter(([at]) => at > time - SPARKLINE_MS),
            [time, (Math.max(0, group.end - old.end) * 1000) / (time - previous.time)],
          ]
        : [];
    return { ...group, rates };
  });
  Object.assign(previous, { time, groups: new Map(groups.map((group) => [group.group, group])) });
  return { ...cluster, groups, time };
}

function findingsCard() {
  const diagnostics = poll(
    'diagnostics',
    null,
    () => get('api/diagnostics'),
    DIAGNOSTICS_INTERVAL_MS,
  );
  const rank = ({ level }) => [...FINDING_LEVELS.keys()].indexOf(level);
  return card(
    ['Diagnostics', muted('The findings of “aklight doctor”')],
    whenLoaded(diagnostics, ({ findings }) =>
      table({
        name: 'findings',
        rows: findings.sort((a, b) => rank(a) - rank(b)),
        level: ({ level }) => FINDING_LEVELS.get(level),
        columns: [
          ['Check', ({ subject }) => subject],
          ['Result', ({ level }) => badge(FINDING_LEVELS.get(level), level), 'num'],
          ['Finding', ({ text }) => text, 'text'],
        ],
      }),
    ),
  );
}

function brokerTable({ brokers, groups, reported_by: reportedBy }) {
  const ledBy = ({ id }) => {
    const names = groups.filter(({ leader }) => leader === id).map(({ group }) => group);
    if (names.length <= MAX_LED_GROUPS) return names.join(', ') || NO_VALUE;
    return names[0] === 'metadata'
      ? `metadata, ${formatCount(names.length - 1)} partitions`
      : `${formatCount(names.length)} partitions`;
  };
  return table({
    name: 'brokers',
    rows: brokers,
    level: ({ state }) => BROKER_LEVELS[state],
    columns: [
      ['Broker', ({ id }) => [id, id === reportedBy && small('this broker')]],
      [
        'State',
        ({ state, fault, decommissioning }) => [
          badge(fault ? 'warning' : BROKER_LEVELS[state], state),
          small(fault ?? (decommissioning ? 'decommissioning' : null)),
        ],
      ],
      ...(brokers.some(({ rack }) => rack) ? [['Rack', ({ rack }) => rack || NO_VALUE]] : []),
      ['Leader of', ledBy, 'text'],
      ['Address', ({ address }) => address || NO_VALUE],
      ['HTTP address', ({ http }) => http || NO_VALUE],
      ['Disk', (broker) => formatBytes(broker.disk_bytes), 'num'],
    ],
  });
}

function partitionTable({ brokers, groups, time }) {
  // The last known lag of a dead broker says nothing about its replica.
  const isDead = ({ broker }) => brokers.some(({ id, state }) => id === broker && state === 'dead');
  const levelOf = (replica) =>
    isDead(replica) ? 'critical' : replica.lag > MAX_HEALTHY_LAG ? 'warning' : 'ok';
  const placement = (group) =>
    [
      group.under_replicated && badge('critical', 'under-replicated'),
      group.target_replicas &&
        badge(
          'warning',
          `moving to ${group.target_replicas.join(', ')}: ${group.reassignment_percent}%`,
        ),
    ].filter(Boolean);
  const isHealthy = ({ leader, replicas, ...group }) =>
    leader !== null &&
    placement(group).length === 0 &&
    replicas.every((replica) => levelOf(replica) === 'ok');
  const ifPartition = (cell) => (group) => (group.group === 'metadata' ? NO_VALUE : cell(group));
  return table({
    name: 'partitions',
    rows: filterBySearch(groups, ({ group, stream = '' }) => `${group} ${stream}`).sort(
      (a, b) => Number(isHealthy(a)) - Number(isHealthy(b)),
    ),
    pageRows: PAGE_ROWS,
    key: ({ group }) => group,
    empty: 'No matching partitions.',
    columns: [
      ['Partition', ({ group }) => group],
      ['Stream', ({ stream }) => stream ?? NO_VALUE],
      [
        'Leader',
        ({ leader }) => (leader === null ? badge('critical', 'no leader') : `broker ${leader}`),
      ],
      [
        'Records/s',
        ifPartition(({ rates }) =>
          el(
            'div',
            { class: 'pair' },
            sparkline('cpu', rates, time, 10),
            formatCount(rates.at(-1)?.[1]),
          ),
        ),
        'num',
      ],
      [
        'Offsets',
        ifPartition(({ start, end }) => `${formatCount(start)} to ${formatCount(end)}`),
        'num',
      ],
      [
        'Replica lag',
        ({ replicas, ...group }) =>
          el(
            'span',
            { class: 'badges' },
            placement(group),
            replicas.map((replica) =>
              badge(
                levelOf(replica),
                `${replica.broker}: ${isDead(replica) ? 'dead' : formatCount(replica.lag)}`,
              ),
            ),
          ),
        'text',
      ],
    ],
  });
}

function eventsCard() {
  return card(
    'Recent broker events',
    whenLoaded(
      poll('events', null, () => get('debug/events')),
      (events) =>
        events.length === 0
          ? muted('No events.')
          : el(
              'ol',
              { class: 'events' },
              events
                .slice(-MAX_EVENTS)
                .reverse()
                .map(({ at, level, text }) =>
                  el(
                    'li',
                    {},
                    el('time', { datetime: at }, formatTime(Date.parse(at))),
                    badge(EVENT_LEVELS[String(level).toUpperCase()] ?? 'off', text),
                  ),
                ),
            ),
    ),
  );
}

export function clusterView() {
  const previous = retain('rates', () => ({ time: 0, groups: new Map() }));
  const poller = poll('cluster', null, () => loadCluster(previous));
  const summary = ({ cluster, version, groups }) =>
    `${cluster} · version ${version} · ${formatCount(groups.some(({ rates }) => rates.length) ? groups.reduce((sum, { rates }) => sum + (rates.at(-1)?.[1] ?? 0), 0) : NaN)} records/s`;
  return [
    heading('Cluster', poller.value && muted(summary(poller.value))),
    findingsCard(),
    whenLoaded(poller, (cluster) => [
      card('Brokers', brokerTable(cluster)),
      card(['Partitions', searchInput('Search partitions and streams')], partitionTable(cluster)),
    ]),
    eventsCard(),
  ];
}
