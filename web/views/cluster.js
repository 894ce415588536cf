// The view of the cluster: brokers, leaders, replica lag, disk use, and records per second.

import { sparkline } from '../components/sparkline.js';
import { get } from '../lib/api.js';
import { badge, el, setText, table } from '../lib/dom.js';
import { formatBytes, formatCompact, formatCount, formatTime } from '../lib/format.js';

const POLL_INTERVAL_MS = 2000;
const MAX_EVENTS = 12;
// The maximum number of log entries that a replica may lag without being marked. Some entries are always in flight.
const MAX_HEALTHY_LAG = 100;
const BROKER_KINDS = { alive: 'good', dead: 'bad', expected: 'busy' };
const LEVEL_KINDS = { ERROR: 'bad', WARN: 'warn', INFO: 'good' };

export class ClusterView {
  constructor(store) {
    this.store = store;
    this.title = 'Cluster';
    this.endOffsets = new Map();
    this.rates = new Map();
    this.totals = el('p', { class: 'totals' });
    this.statusLine = el('p', { class: 'message', role: 'status', hidden: true });
    this.brokers = table(['Broker', 'State', 'Leader of', 'Address', 'HTTP address', 'Disk']);
    this.partitions = table(['Partition', 'Leader', 'Records/s', 'Offsets', 'Replica lag']);
    this.events = el('ol', { class: 'events' });
    this.noEvents = el('p', { class: 'muted' });
    this.root = el('div', { class: 'stack-large' }, el('h1', { class: 'visually-hidden' }, 'Cluster'), this.totals, this.statusLine,
      el('section', { class: 'card padded' }, el('h2', {}, 'Brokers'), this.brokers.root),
      el('section', { class: 'card padded' }, el('h2', {}, 'Partitions'), this.partitions.root),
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
    const ledBy = (id) => cluster.groups.filter((group) => group.leader === id).map(({ group }) => group);
    this.brokers.body.replaceChildren(...cluster.brokers.map((broker) => el('tr', {},
      el('th', { scope: 'row' }, String(broker.id), broker.id === reportedBy ? el('small', {}, 'this broker') : null),
      el('td', {}, badge(broker.fault ? 'warn' : BROKER_KINDS[broker.state], broker.state), broker.fault ? el('small', {}, broker.fault) : null),
      el('td', {}, ledBy(broker.id).join(', ') || '–'),
      el('td', {}, broker.address || '–'), el('td', {}, broker.http || '–'),
      el('td', { class: 'num' }, formatBytes(broker.disk_bytes ?? undefined)))));
    this.partitions.body.replaceChildren(...cluster.groups.map((group) => this.partitionRow(group, now)));
    const totalRate = [...this.rates.values()].map((points) => points.at(-1)?.[1] ?? 0).reduce((sum, rate) => sum + rate, 0);
    const parts = [`Cluster ${cluster.cluster}`, `version ${cluster.version}`, `reported by broker ${reportedBy}`, `${formatCompact(Math.round(totalRate))} records/s`];
    setText(this.totals, parts.join(' · '));
  }

  partitionRow({ group, leader, start, end, replicas }, now) {
    const isMetadata = group === 'metadata';
    const previous = this.endOffsets.get(group);
    const points = this.rates.get(group) ?? [];
    if (!isMetadata && previous && now > previous.now) points.push([now, Math.max(0, end - previous.end) * 1000 / (now - previous.now)]);
    this.endOffsets.set(group, { end, now });
    this.rates.set(group, points.slice(-60));
    const miniChart = sparkline('cpu');
    miniChart.draw(points, now, 10);
    const lagBadges = replicas.map(({ broker, behind, lag = behind }) => badge(lag > MAX_HEALTHY_LAG ? 'warn' : 'good', `${broker}: ${formatCount(lag)}`));
    return el('tr', {}, el('th', { scope: 'row' }, group),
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
