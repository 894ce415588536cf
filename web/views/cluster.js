// The view of the cluster: the findings of `aklight doctor`, brokers, leaders, replica lag, disk
// use, and throughput.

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
import { formatBytes, formatCount, formatTime, NO_VALUE } from '../lib/format.js';
import { poll, retain } from '../lib/view_state.js';

const DIAGNOSTICS_INTERVAL_MS = 10000;
const MAX_EVENTS = 12;
const PAGE_ROWS = 50;
// If a broker leads more groups than this, only their number is shown.
const MAX_LED_GROUPS = 6;
// The maximum number of log entries that a replica may lag without being marked. Some entries are
// always in flight.
const MAX_HEALTHY_LAG = 100;
const BROKER_LEVELS = { alive: 'ok', dead: 'critical', expected: 'info' };
const EVENT_LEVELS = { ERROR: 'critical', WARN: 'warning', INFO: 'ok' };
const FINDING_LEVELS = new Map([
  ['problem', 'critical'],
  ['note', 'info'],
  ['ok', 'ok'],
]);

/**
 * Returns the recent records per second of a partition, continued from the `previous` response.
 *
 * @returns {{time: number, value: number}[]}
 */
function ratesOf(group, time, previous) {
  const old = previous.groups.get(group.group);
  if (!old || group.group === 'metadata') {
    return [];
  }
  const recent = old.rates.filter((rate) => rate.time > time - SPARKLINE_MS);
  const value = (Math.max(0, group.end - old.end) * 1000) / (time - previous.time);
  return [...recent, { time, value }];
}

/** Loads the cluster, adds `rates` to each group, and updates `previous`. */
async function loadCluster(previous) {
  const cluster = await get('cluster');
  const time = performance.now();
  const groups = cluster.groups.map((group) => ({
    ...group,
    rates: ratesOf(group, time, previous),
  }));

  previous.time = time;
  previous.groups = new Map(groups.map((group) => [group.group, group]));
  return { ...cluster, groups, time };
}

function findingTable({ findings }) {
  const rank = ({ level }) => [...FINDING_LEVELS.keys()].indexOf(level);
  return table({
    name: 'findings',
    rows: findings.sort((a, b) => rank(a) - rank(b)),
    level: ({ level }) => FINDING_LEVELS.get(level),
    columns: [
      { title: 'Check', cell: ({ subject }) => subject },
      {
        title: 'Result',
        cell: ({ level }) => badge(FINDING_LEVELS.get(level), level),
        className: 'num',
      },
      { title: 'Finding', cell: ({ text }) => text, className: 'text' },
    ],
  });
}

function findingsCard() {
  const diagnostics = poll(
    'diagnostics',
    null,
    () => get('api/diagnostics'),
    DIAGNOSTICS_INTERVAL_MS,
  );
  return card(
    ['Diagnostics', muted('The findings of “aklight doctor”')],
    whenLoaded(diagnostics, findingTable),
  );
}

function describeLedGroups(brokerId, groups) {
  const names = groups.filter(({ leader }) => leader === brokerId).map(({ group }) => group);
  if (names.length <= MAX_LED_GROUPS) {
    return names.join(', ') || NO_VALUE;
  }
  if (names[0] === 'metadata') {
    return `metadata, ${formatCount(names.length - 1)} partitions`;
  }
  return `${formatCount(names.length)} partitions`;
}

function brokerStateCell({ state, fault, decommissioning }) {
  const level = fault ? 'warning' : BROKER_LEVELS[state];
  return [badge(level, state), small(fault ?? (decommissioning ? 'decommissioning' : null))];
}

function brokerTable({ brokers, groups, reported_by: reportedBy }) {
  const hasRacks = brokers.some(({ rack }) => rack);
  return table({
    name: 'brokers',
    rows: brokers,
    level: ({ state }) => BROKER_LEVELS[state],
    columns: [
      { title: 'Broker', cell: ({ id }) => [id, id === reportedBy && small('this broker')] },
      { title: 'State', cell: brokerStateCell },
      hasRacks && { title: 'Rack', cell: ({ rack }) => rack || NO_VALUE },
      { title: 'Leader of', cell: ({ id }) => describeLedGroups(id, groups), className: 'text' },
      { title: 'Address', cell: ({ address }) => address || NO_VALUE },
      { title: 'HTTP address', cell: ({ http }) => http || NO_VALUE },
      { title: 'Disk', cell: (broker) => formatBytes(broker.disk_bytes), className: 'num' },
    ],
  });
}

function replicaLevel(replica, deadBrokers) {
  // The last known lag of a dead broker says nothing about its replica.
  if (deadBrokers.has(replica.broker)) {
    return 'critical';
  }
  return replica.lag > MAX_HEALTHY_LAG ? 'warning' : 'ok';
}

function isHealthy(group, deadBrokers) {
  return (
    group.leader !== null &&
    !group.under_replicated &&
    !group.target_replicas &&
    group.replicas.every((replica) => replicaLevel(replica, deadBrokers) === 'ok')
  );
}

function replicasCell(group, deadBrokers) {
  const badges = [];
  if (group.under_replicated) {
    badges.push(badge('critical', 'under-replicated'));
  }
  if (group.target_replicas) {
    const targets = group.target_replicas.join(', ');
    badges.push(badge('warning', `moving to ${targets}: ${group.reassignment_percent}%`));
  }
  for (const replica of group.replicas) {
    const lag = deadBrokers.has(replica.broker) ? 'dead' : formatCount(replica.lag);
    badges.push(badge(replicaLevel(replica, deadBrokers), `${replica.broker}: ${lag}`));
  }
  return el('span', { class: 'badges' }, badges);
}

export function leaderCell({ leader }) {
  return leader === null ? badge('critical', 'no leader') : `broker ${leader}`;
}

function rateCell({ group, rates }, time) {
  if (group === 'metadata') {
    return NO_VALUE;
  }
  return el(
    'div',
    { class: 'pair' },
    sparkline('cpu', rates, time, 10),
    formatCount(rates.at(-1)?.value),
  );
}

function offsetsCell({ group, start, end }) {
  return group === 'metadata' ? NO_VALUE : `${formatCount(start)} to ${formatCount(end)}`;
}

function partitionTable({ brokers, groups, time }) {
  const deadBrokers = new Set(brokers.filter(({ state }) => state === 'dead').map(({ id }) => id));
  const rows = filterBySearch(groups, ({ group, stream = '' }) => `${group} ${stream}`);
  rows.sort((a, b) => Number(isHealthy(a, deadBrokers)) - Number(isHealthy(b, deadBrokers)));

  return table({
    name: 'partitions',
    rows,
    pageRows: PAGE_ROWS,
    key: ({ group }) => group,
    empty: 'No matching partitions.',
    columns: [
      { title: 'Partition', cell: ({ group }) => group },
      { title: 'Stream', cell: ({ stream }) => stream ?? NO_VALUE },
      { title: 'Leader', cell: leaderCell },
      { title: 'Messages/s', cell: (group) => rateCell(group, time), className: 'num' },
      { title: 'Offsets', cell: offsetsCell, className: 'num' },
      {
        title: 'Replica lag',
        cell: (group) => replicasCell(group, deadBrokers),
        className: 'text',
      },
    ],
  });
}

function brokerEventItem({ at, level, text }) {
  const time = el('time', { datetime: at }, formatTime(Date.parse(at)));
  return el('li', {}, time, badge(EVENT_LEVELS[String(level).toUpperCase()] ?? 'off', text));
}

function brokerEventList(events) {
  if (events.length === 0) {
    return muted('No events.');
  }
  return el('ol', { class: 'events' }, events.slice(-MAX_EVENTS).reverse().map(brokerEventItem));
}

function eventsCard() {
  const events = poll('events', null, () => get('debug/events'));
  return card('Recent broker events', whenLoaded(events, brokerEventList));
}

function describeCluster({ cluster, version, groups }) {
  const latestRates = groups.flatMap(({ rates }) => rates.slice(-1));
  const total = latestRates.reduce((sum, { value }) => sum + value, 0);
  const throughput = latestRates.length > 0 ? formatCount(total) : NO_VALUE;
  return `${cluster} · version ${version} · ${throughput} messages/s`;
}

function clusterCards(cluster) {
  return [
    card('Brokers', brokerTable(cluster)),
    card(['Partitions', searchInput('Search partitions and streams')], partitionTable(cluster)),
  ];
}

export function clusterView() {
  const previous = retain('rates', () => ({ time: 0, groups: new Map() }));
  const cluster = poll('cluster', null, () => loadCluster(previous));
  return [
    heading('Cluster', cluster.value && muted(describeCluster(cluster.value))),
    findingsCard(),
    whenLoaded(cluster, clusterCards),
    eventsCard(),
  ];
}
