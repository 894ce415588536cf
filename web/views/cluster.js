// The view of the cluster: brokers, leaders, replica lag, disk use, and records per second.

import { sparkline } from '../components/sparkline.js';
import { get } from '../lib/api.js';
import { badge, el, setText, table } from '../lib/dom.js';
import { formatBytes, formatCompact, formatCount, formatTime } from '../lib/format.js';

const POLL_INTERVAL_MS = 2000;
const MAX_EVENTS = 12;
// A cluster may have thousands of partitions. The table shows this many, and a search finds the others.
const MAX_ROWS = 50;
// If a broker leads more groups than this, only their number is shown.
const MAX_LED_GROUPS = 6;
const MAX_RATE_POINTS = 60;
// The maximum number of log entries that a replica may lag without being marked. Some entries are always in flight.
const MAX_HEALTHY_LAG = 100;
const BROKER_KINDS = { alive: 'good', dead: 'bad', expected: 'busy' };
const LEVEL_KINDS = { ERROR: 'bad', WARN: 'warn', INFO: 'good' };

const lagOf = (replica) => replica.lag ?? replica.behind;
const isHealthy = ({ leader, replicas }) => leader !== null && replicas.every((replica) => lagOf(replica) <= MAX_HEALTHY_LAG);

export class ClusterView {
  constructor(store) {
    this.store = store;
    this.title = 'Cluster';
    this.groups = [];
    this.rates = new Map();
    this.totals = el('p', { class: 'totals' });
    this.statusLine = el('p', { class: 'message', role: 'status', hidden: true });
    this.brokers = table(['Broker', 'State', 'Leader of', 'Address', 'HTTP address', 'Disk']);
    this.partitions = table(['Partition', 'Stream', 'Leader', 'Records/s', 'Offsets', 'Replica lag']);
    this.search = el('input', { type: 'search', placeholder: 'Search partitions and streams', 'aria-label': 'Search partitions and streams', spellcheck: 'false', oninput: () => this.renderPartitions() });
    this.note = el('p', { class: 'muted', role: 'status' });
    this.events = el('ol', { class: 'events' });
    this.noEvents = el('p', { class: 'muted' });
    this.root = el('div', { class: 'stack-large' }, el('h1', { class: 'visually-hidden' }, 'Cluster'), this.totals, this.statusLine,
      el('section', { class: 'card padded' }, el('h2', {}, 'Brokers'), this.brokers.root),
      el('section', { class: 'card padded partitions' },
        el('div', { class: 'heading' }, el('h2', {}, 'Partitions'), el('div', { class: 'filter' }, this.search)), this.partitions.root, this.note),
      el('section', { class: 'card padded' }, el('h2', {}, 'Recent broker events'), this.noEvents, this.events));
    this.load();
    this.timer = setInterval(() => this.load(), POLL_INTERVAL_MS);
  }

  async load() {
    try {
      const [cluster, events] = await Promise.all([get('cluster'), this.loadEvents()]);
      this.statusLine.hidden = true;
      this.render(cluster, performance.now());
      this.showEvents(events);
    } catch (error) {
      setText(this.statusLine, `${error.isForbidden ? 'Access denied' : 'Update failed'}: ${error.message}`);
      this.statusLine.hidden = false;
    }
  }

  /** Returns the broker's events. An account may see the cluster without the permission to see these. */
  async loadEvents() {
    try {
      const events = await get('debug/events');
      setText(this.noEvents, '');
      return events;
    } catch (error) {
      if (!error.isForbidden) throw error;
      setText(this.noEvents, `Access denied: ${error.message}`);
      return [];
    }
  }

  render(cluster, now) {
    const reportedBy = cluster.reported_by ?? cluster.answered_by;
    const ledBy = (id) => {
      const names = cluster.groups.filter((group) => group.leader === id).map(({ group }) => group);
      if (names.length <= MAX_LED_GROUPS) return names.join(', ');
      return names[0] === 'metadata' ? `metadata, ${formatCount(names.length - 1)} partitions` : `${formatCount(names.length)} partitions`;
    };
    this.brokers.body.replaceChildren(...cluster.brokers.map((broker) => el('tr', {},
      el('th', { scope: 'row' }, String(broker.id), broker.id === reportedBy ? el('small', {}, 'this broker') : null),
      el('td', {}, badge(broker.fault ? 'warn' : BROKER_KINDS[broker.state], broker.state), broker.fault ? el('small', {}, broker.fault) : null),
      el('td', {}, ledBy(broker.id) || '–'),
      el('td', {}, broker.address || '–'), el('td', {}, broker.http || '–'),
      el('td', { class: 'num' }, formatBytes(broker.disk_bytes ?? undefined)))));
    this.setGroups(cluster.groups, now);
    this.renderPartitions();
    const totalRate = [...this.rates.values()].map((points) => points.at(-1)?.[1] ?? 0).reduce((sum, rate) => sum + rate, 0);
    const parts = [`Cluster ${cluster.cluster}`, `version ${cluster.version}`, `reported by broker ${reportedBy}`, `${formatCompact(Math.round(totalRate))} records/s`];
    setText(this.totals, parts.join(' · '));
  }

  /** Stores the groups, and adds a point to the rate of each partition. The rates of deleted partitions are dropped. */
  setGroups(groups, now) {
    const previousEnds = new Map(this.groups.map(({ group, end }) => [group, end]));
    this.rates = new Map(groups.filter(({ group }) => group !== 'metadata').map(({ group, end }) => {
      const points = this.rates.get(group) ?? [];
      if (previousEnds.has(group) && now > this.loadedAt) points.push([now, Math.max(0, end - previousEnds.get(group)) * 1000 / (now - this.loadedAt)]);
      return [group, points.slice(-MAX_RATE_POINTS)];
    }));
    this.groups = groups;
    this.loadedAt = now;
  }

  renderPartitions() {
    const words = this.search.value.toLowerCase().split(/\s+/);
    const matching = this.groups.filter(({ group, stream = '' }) => words.every((word) => `${group} ${stream}`.toLowerCase().includes(word)));
    const omitted = matching.length - MAX_ROWS;
    // The limit must not hide a partition that has no leader or a lagging replica.
    if (omitted > 0) matching.sort((a, b) => Number(isHealthy(a)) - Number(isHealthy(b)));
    this.partitions.body.replaceChildren(...matching.slice(0, MAX_ROWS).map((group) => this.partitionRow(group)));
    setText(this.note, omitted > 0 ? `${formatCount(omitted)} more partitions match. Refine the search.` : matching.length ? '' : 'No matching partitions.');
  }

  partitionRow({ group, stream, leader, start, end, replicas }) {
    const isMetadata = group === 'metadata';
    const points = this.rates.get(group) ?? [];
    const miniChart = sparkline('cpu');
    miniChart.draw(points, this.loadedAt, 10);
    const lagBadges = replicas.map((replica) => badge(lagOf(replica) > MAX_HEALTHY_LAG ? 'warn' : 'good', `${replica.broker}: ${formatCount(lagOf(replica))}`));
    return el('tr', {}, el('th', { scope: 'row' }, group), el('td', {}, stream ?? '–'),
      el('td', {}, leader === null ? badge('bad', 'no leader') : `broker ${leader}`),
      el('td', { class: 'num' }, isMetadata ? '–' : el('div', { class: 'pair' }, miniChart, el('b', {}, points.length ? formatCount(points.at(-1)[1]) : '–'))),
      el('td', { class: 'num' }, isMetadata ? '–' : `${formatCount(start)} to ${formatCount(end)}`),
      el('td', {}, lagBadges.length ? el('span', { class: 'badges' }, lagBadges) : '–'));
  }

  showEvents(events) {
    const newest = events.slice(-MAX_EVENTS).reverse();
    const json = JSON.stringify(newest);
    if (json === this.renderedJson) return;
    this.renderedJson = json;
    this.events.replaceChildren(...newest.map(({ at, level, text }) => el('li', {},
      el('time', { datetime: at }, formatTime(Date.parse(at))), badge(LEVEL_KINDS[String(level).toUpperCase()] ?? 'off', text))));
  }

  update() {}

  dispose() { clearInterval(this.timer); }
}
