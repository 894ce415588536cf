// The state of the web UI: hosts, containers, alerts, notification deliveries and user actions. Records are added here,
// and views read the result.
//
// All times are by the broker's clock, because the clock of a host or of this browser may be wrong. A record's own time
// is used only if it agrees with the time at which the record arrived. A record replaces an older one or one of the
// same time, because the loaded state and the live stream may arrive in either order.

import { AlertHistory } from './alert_history.js';
import { get } from './api.js';
import { clockOffsetOf, parseRecord } from './records.js';
import { DOCKER_TOPICS, SUBSCRIBED_TOPICS, decodeLevel, matchesTopic, parseTopic } from './topics.js';

// The number of points of a sparkline, one per second.
const SPARKLINE_POINTS = 90;
const SPARKLINE_METRICS = ['cpu', 'memory', 'network'];
// A host or container that sends no samples is first marked as stale, and later hidden. If its interval is long, it is
// stale only after MAX_MISSED_SAMPLES.
const STALE_AFTER_MS = 6000;
const MAX_MISSED_SAMPLES = 3;
const HIDE_AFTER_MS = 3600000;
// For samples without `interval_ms`.
const DEFAULT_INTERVAL_MS = 1000;
// Several producers may send with the same id by mistake. The id counts as duplicate for the time of six `cost`
// samples, which identify the producer.
const MAX_INSTANCES = 16;
const DUPLICATE_ID_WINDOW_MS = 60000;
// The maximum number of hosts with clock skew whose sparklines are loaded separately.
const MAX_SKEWED_HOSTS = 8;
// A consumer sends a heartbeat every four seconds.
const CONSUMER_TIMEOUT_MS = 20000;
// The maximum number of deliveries, and of user actions, that are kept.
const MAX_RECENT_RECORDS = 200;
// The maximum number of alerts that are kept: those that fire, and those that changed last. A typical installation has
// a few dozen.
const MAX_ALERTS = 2000;
// The maximum number of alert transitions that are loaded for the last day.
const MAX_ALERT_TRANSITIONS = 1000;

/** A host or a container, with its latest samples. */
class Entity {
  constructor(producer, container) {
    // A metric may have any name, even that of a built-in property, so these objects have no prototype.
    const [metrics, timestamps, sparklines] = [0, 0, 0].map(() => Object.create(null));
    this.producer = producer;
    this.container = container;
    this.metrics = metrics;
    this.timestamps = timestamps;
    this.sparklines = sparklines;
    this.info = null;
    this.lastSeen = 0;
    this.fastestMetric = null;
    this.interval = DEFAULT_INTERVAL_MS;
    // The producer processes that sent with this id, the newest last.
    this.instances = [];
    // When an earlier instance last sent a sample.
    this.duplicateSeenAt = 0;
    this.name = decodeLevel(container ?? producer);
    this.host = decodeLevel(producer);
  }

  addSample(metric, { timestamp, receivedAt, payload }) {
    if (timestamp < (this.timestamps[metric] ?? 0)) return;
    this.timestamps[metric] = timestamp;
    this.metrics[metric] = payload;
    this.lastSeen = Math.max(this.lastSeen, payload.late ? timestamp : receivedAt);
    this.updateInterval(metric, timestamp, payload.interval_ms ?? DEFAULT_INTERVAL_MS);
    if (SPARKLINE_METRICS.includes(metric)) this.addSparklinePoint(metric, timestamp, payload.value);
    if (payload.instance && !payload.late) this.trackInstance(payload.instance, receivedAt);
  }

  /** The metric that is measured most often determines the staleness timeout, as long as its samples arrive. */
  updateInterval(metric, timestamp, interval) {
    const elapsed = timestamp - (this.timestamps[this.fastestMetric] ?? 0);
    const isOld = elapsed < -MAX_MISSED_SAMPLES * interval;
    const isSlower = interval >= this.interval && elapsed <= MAX_MISSED_SAMPLES * this.interval;
    if (metric !== this.fastestMetric && (isOld || isSlower)) return;
    this.fastestMetric = metric;
    this.interval = interval;
  }

  /** Records which process sent a sample. If a process sends again after another one did, both use this id. */
  trackInstance(instance, ts) {
    if (this.instances.at(-1) === instance) return;
    if (this.instances.includes(instance)) this.duplicateSeenAt = ts;
    this.instances = [...this.instances.filter((known) => known !== instance), instance].slice(-MAX_INSTANCES);
  }

  /** Whether several producers send with this id. */
  hasDuplicateId() { return this.duplicateSeenAt > this.lastSeen - DUPLICATE_ID_WINDOW_MS; }

  /** Returns the used percentage of each file system, the highest first. */
  disks() {
    const disks = Object.keys(this.metrics).filter((metric) => metric === 'disk' || metric.startsWith('disk/'));
    const usage = disks.map((metric) => ({ mount: decodeLevel(metric.slice('disk/fs/'.length)) || '/', used: this.number(metric, 'fs_used_percent') }));
    return usage.filter(({ used }) => used !== undefined).sort((a, b) => b.used - a.used);
  }

  addSparklinePoint(metric, ts, value) {
    const points = (this.sparklines[metric] ??= []);
    if (typeof value !== 'number' || (points.length && points.at(-1)[0] >= ts)) return;
    points.push([ts, value]);
    if (points.length > SPARKLINE_POINTS) points.shift();
  }

  /** Returns a number from the newest sample of a metric, unless that is much older than the newest sample of all. */
  number(metric, field = 'value') {
    const value = this.metrics[metric]?.[field];
    const maxAge = Math.max(15000, MAX_MISSED_SAMPLES * (this.metrics[metric]?.interval_ms ?? DEFAULT_INTERVAL_MS));
    return typeof value === 'number' && this.timestamps[metric] > this.lastSeen - maxAge ? value : undefined;
  }
}

export class Store {
  constructor() {
    this.hosts = new Map();
    this.containers = new Map();
    this.removed = new Map();
    this.alerts = new Map();
    this.consumers = new Map();
    // The times at which users removed decommissioned hosts, by producer.
    this.forgotten = new Map();
    this.deliveries = [];
    this.actions = [];
    this.alertHistory = new AlertHistory();
    this.listeners = new Set();
    this.clocks = new Map();
    this.ready = false;
    this.setNow(Date.now());
    // A promise that is resolved when the broker's time and the clocks of the hosts are known.
    this.clockReady = new Promise((resolve) => { this.resolveClockReady = resolve; });
    // The numbers of alerts, and of topics of hosts and containers, that are omitted because there are too many.
    this.omitted = { alerts: 0, topics: 0 };
    // The broker's error by pattern, for the patterns of which the account may read no topic.
    this.forbidden = new Map();
  }

  /** Returns the broker's time. It is advanced by a monotonic clock, which cannot be changed. */
  now() { return this.clockBase + performance.now(); }

  setNow(now) { this.clockBase = now - performance.now(); }

  isStale(entity) { return this.now() - entity.lastSeen > Math.max(STALE_AFTER_MS, MAX_MISSED_SAMPLES * entity.interval); }

  /** Returns how many milliseconds the clock of a producer's host is behind. The number is negative if the clock is
   * ahead. */
  clockOffset(producer) { return this.clocks.get(producer)?.offset ?? 0; }

  /** Returns the hosts or containers that sent a sample within the last hour. */
  visible(entities) { return [...entities.values()].filter((entity) => this.now() - entity.lastSeen < HIDE_AFTER_MS); }

  /** Whether the account may read none of the topics that the UI subscribes to. */
  isAllForbidden() { return SUBSCRIBED_TOPICS.every((match) => this.forbidden.has(match)); }

  /** Fetches records. The response is empty if the account may read none of them. */
  async query(path, parameters) {
    try {
      const response = await get(path, parameters);
      this.forbidden.delete(parameters.match);
      return { omitted: response.left_out, ...response };
    } catch (error) {
      if (!error.isForbidden) throw error;
      this.forbidden.set(parameters.match, error.message);
      return { records: [], omitted: 0 };
    }
  }

  /** Loads the current state: the alerts that changed last, those that fire, and all hosts and containers of the last
   * hour. */
  async load() {
    const alerts = await this.query('api/last', { match: 'alerts/#', limit: MAX_ALERTS });
    const hosts = await this.query('api/last', { match: 'info/docker/+' });
    // The browser's clock is used only if the account may read neither.
    const now = hosts.now ?? alerts.now ?? Date.now();
    this.setNow(now);
    const firing = alerts.omitted ? await this.query('api/last', { match: 'alerts/#', where: 'state=firing' }) : { records: [] };
    hosts.records.forEach((record) => this.ingest(record));
    const consumers = await this.query('api/last', { match: 'consumers/+' });
    consumers.records.forEach((record) => this.ingest(record));
    const recent = await this.query('api/last', { match: DOCKER_TOPICS, from: now - HIDE_AFTER_MS });
    const known = new Set(alerts.records.map(({ topic }) => topic));
    const extra = firing.records.filter(({ topic }) => !known.has(topic));
    this.omitted = { alerts: alerts.omitted - extra.length, topics: recent.omitted };
    [...alerts.records, ...extra, ...recent.records].forEach((record) => this.ingest(record));
    this.resolveClockReady();
    const dayAgo = now - 86400000;
    const [sparklines, actions, deliveries, transitions] = await Promise.all([
      this.loadSparklines(now),
      this.query('api/records', { match: 'actions/alerts', from: dayAgo, limit: MAX_RECENT_RECORDS }),
      this.query('api/records', { match: 'deliveries/#', from: dayAgo, limit: MAX_RECENT_RECORDS }),
      this.query('api/records', { match: 'alerts/#', from: dayAgo, limit: MAX_ALERT_TRANSITIONS }),
    ]);
    sparklines.forEach((line) => this.setSparkline(line));
    [...actions.records, ...deliveries.records].reverse().forEach((record) => this.ingest(record));
    [...transitions.records].reverse().map(parseRecord).filter(Boolean).forEach(({ topic, time, payload }) => this.alertHistory.add({ ...payload, recordTopic: topic, time }));
    this.ready = true;
  }

  /** Loads the sparklines of all hosts, and separately those of hosts with clock skew. If there are more lines than a
   * response can hold, the others start empty. */
  async loadSparklines(now) {
    const patternsOf = (producer) => SPARKLINE_METRICS.flatMap((metric) => [`metrics/docker/${producer}/${metric}`, `metrics/docker/${producer}/+/${metric}`]).join('|');
    const fetchSeries = (producer, offset) => get('api/history', { match: patternsOf(producer), from: now - SPARKLINE_POINTS * 1000, to: now, points: SPARKLINE_POINTS, behind: offset })
      .then(({ series }) => series, () => []);
    const skewed = [...this.clocks].filter(([, { offset }]) => offset !== 0).slice(0, MAX_SKEWED_HOSTS);
    return (await Promise.all([fetchSeries('+'), ...skewed.map(([producer, { offset }]) => fetchSeries(producer, offset))])).flat();
  }

  setSparkline({ topic, points }) {
    const { producer, container, metric } = parseTopic(topic);
    const entity = container ? this.containers.get(`${producer}/${container}`) : this.hosts.get(producer);
    if (!entity) return;
    const known = (entity.sparklines[metric] ?? []).filter(([ts]) => ts > (points.at(-1)?.[0] ?? 0) + 1000);
    entity.sparklines[metric] = [...points.map(([ts, mean]) => [ts, mean]), ...known].slice(-SPARKLINE_POINTS);
  }

  /** Adds records that arrived. */
  ingestAll(records) {
    records.forEach((record) => this.ingest(record));
  }

  ingest(raw) {
    const record = this.parse(raw);
    if (!record) return;
    const { topic, time, payload } = record;
    if (topic.startsWith('alerts/')) this.ingestAlert({ ...payload, recordTopic: topic, time });
    else if (topic.startsWith('deliveries/')) this.appendRecent(this.deliveries, { ...payload, recordTopic: topic, time });
    else if (topic.startsWith('consumers/')) this.consumers.set(decodeLevel(topic.slice('consumers/'.length)), { ...payload, receivedAt: record.receivedAt });
    else if (topic === 'actions/alerts') this.appendRecent(this.actions, { ...payload, time });
    else this.ingestEntityRecord(record);
    this.listeners.forEach((listener) => listener(record));
  }

  /** Returns a record with the fields that can be shown. `receivedAt` is the time at which it arrived, and `timestamp`
   * the time at which it was measured. */
  parse(raw) {
    const record = parseRecord(raw);
    if (!record) return null;
    const { topic, payload } = record;
    const { kind, producer } = parseTopic(topic);
    // The clock of the broker that received the record may be ahead.
    const receivedAt = Math.min(record.time, this.now());
    const offset = clockOffsetOf(payload, receivedAt);
    if (kind === 'metrics' && !payload.late && receivedAt >= (this.clocks.get(producer)?.receivedAt ?? 0)) this.clocks.set(producer, { receivedAt, offset });
    const timestamp = payload.ts === undefined ? receivedAt : payload.late ? Math.min(receivedAt, payload.ts + this.clockOffset(producer)) : payload.ts + offset;
    return { ...record, receivedAt, timestamp };
  }

  ingestEntityRecord(record) {
    const { topic, payload, timestamp } = record;
    const { kind, producer, container, metric } = parseTopic(topic);
    if (record.receivedAt <= (this.forgotten.get(producer) ?? 0)) return;
    if (kind === 'info' && !container && payload.value === 0) this.forget(producer, record.receivedAt);
    if (kind === 'metrics' && !container) this.getOrCreate(this.hosts, producer, producer).addSample(metric, record);
    if (!container) return;
    const key = `${producer}/${container}`;
    // The name of a removed container may be used again. Records from before the removal do not bring the container
    // back.
    if (timestamp <= (this.removed.get(key) ?? 0)) return;
    if (kind === 'info' && payload.value === 0) {
      this.removed.set(key, timestamp);
      this.containers.delete(key);
    } else if (kind === 'info') {
      this.getOrCreate(this.containers, key, producer, container).info = payload;
    } else if (kind === 'metrics') {
      this.getOrCreate(this.containers, key, producer, container).addSample(metric, record);
    }
  }

  /** Removes a host. It is shown again if it sends a later record. */
  forget(producer, time) {
    this.forgotten.set(producer, time);
    this.hosts.delete(producer);
    for (const [key, entity] of this.containers) if (entity.producer === producer) this.containers.delete(key);
  }

  /** Returns the consumers that were not forgotten, and whether each one is active. */
  consumerStatuses() {
    const known = [...this.consumers].filter(([, { state }]) => state !== 'forgotten');
    return known.map(([id, consumer]) => ({ ...consumer, id, isActive: consumer.state === 'working' && this.now() - consumer.receivedAt < CONSUMER_TIMEOUT_MS })).sort((a, b) => a.id.localeCompare(b.id));
  }

  /** Whether the consumer of an alert has stopped. Then the state of the alert may be out of date. */
  isOutdated({ consumer }) {
    const known = this.consumers.get(consumer);
    return known !== undefined && !this.consumerStatuses().some(({ id, isActive }) => id === consumer && isActive);
  }

  /** Returns the active mutes. Those that end first come first. */
  mutes() {
    const mutes = this.consumerStatuses().flatMap(({ isActive, mutes: muted }) => (isActive && muted) || []);
    const unique = new Map(mutes.filter(({ until }) => until > this.now()).map((mute) => [`${mute.rule} ${mute.match}`, mute]));
    return [...unique.values()].sort((a, b) => a.until - b.until);
  }

  /** Returns the rules that users added in the UI. */
  addedRules() {
    const rules = this.consumerStatuses().flatMap(({ isActive, added }) => (isActive && added) || []);
    return [...new Map(rules.map((rule) => [rule.rule, rule])).values()];
  }

  isForgotten(producer) { return this.forgotten.has(producer) && !this.hosts.has(producer); }

  getOrCreate(map, key, ...names) {
    if (!map.has(key)) map.set(key, new Entity(...names));
    return map.get(key);
  }

  ingestAlert(alert) {
    this.alertHistory.add(alert);
    // The times of arrival are compared, because the clock of the consumer that wrote the records may have been
    // changed.
    if (alert.time >= (this.alerts.get(alert.recordTopic)?.time ?? 0)) this.alerts.set(alert.recordTopic, alert);
    if (this.alerts.size > MAX_ALERTS) this.evictAlert();
  }

  /** Deletes the oldest alert that is resolved, or the oldest of all if none is. */
  evictAlert() {
    const rank = ([, { state, time }]) => [state !== 'ok', time];
    const evicted = [...this.alerts].reduce((a, b) => {
      const [[isUnresolved, time], [isOtherUnresolved, otherTime]] = [rank(a), rank(b)];
      return isUnresolved === isOtherUnresolved ? (time <= otherTime ? a : b) : isUnresolved ? b : a;
    });
    this.alerts.delete(evicted[0]);
    this.omitted.alerts += 1;
  }

  appendRecent(list, record) {
    if (list.some((known) => known.time === record.time && known.ts === record.ts && known.id === record.id && known.status === record.status)) return;
    list.push(record);
    list.sort((a, b) => a.time - b.time);
    if (list.length > MAX_RECENT_RECORDS) list.shift();
  }

  /** Returns who acknowledged an alert, and until when it is muted. The consumer's record is combined with the actions
   * of users. */
  handlingOf(alert) {
    const appliesToAlert = ({ rule, match }) => (rule === '+' || rule === alert.rule) && matchesTopic(match, alert.topic);
    const handling = { by: alert.acknowledged_by, until: alert.muted_until ?? 0 };
    for (const { action, ts, by, until } of this.actions.filter(appliesToAlert)) {
      if (action === 'acknowledge' && ts >= (alert.since ?? 0)) handling.by ??= by ?? 'unknown user';
      if (action === 'mute') handling.until = until;
      if (action === 'unmute') handling.until = 0;
    }
    return { ...handling, muted: handling.until > this.now() };
  }

  /** Returns the number of firing alerts of each container, by {producer}/{container}. Muted alerts do not count. */
  firingCounts() {
    const counts = new Map();
    for (const alert of this.alertsInState('firing').filter((firing) => !this.handlingOf(firing).muted)) {
      const { producer, container } = parseTopic(alert.topic);
      const key = `${producer}/${container}`;
      if (container) counts.set(key, (counts.get(key) ?? 0) + 1);
    }
    return counts;
  }

  /** Whether the host or the consumer of an alert was forgotten. */
  isOrphaned(alert) {
    return this.isForgotten(parseTopic(alert.topic).producer) || this.consumers.get(alert.consumer)?.state === 'forgotten';
  }

  /** Returns the alerts that fired within the last day, the newest first. */
  recentlyFired() { return this.alertHistory.newest(this.now()).filter(({ firing }) => !this.isOrphaned(firing)); }

  /** Returns the alerts in a state. Those that began last come first. */
  alertsInState(state) {
    const found = [...this.alerts.values()].filter((alert) => alert.state === state && !this.isOrphaned(alert));
    return found.sort((a, b) => (b.since ?? b.time) - (a.since ?? a.time));
  }
}
