// The data that the page knows: hosts, containers, alerts, deliveries of messages, and actions of users. Records are
// added here, and views read the result.
//
// All times are by the broker's clock, because the clock of a machine or of this browser may be wrong. A record's own
// time is used only if it agrees with the time at which the record arrived. A record replaces an older one or one of
// the same time, because the loaded state and the live stream may arrive in either order.

import { get } from './api.js';
import { Past } from './past.js';
import { behind, read } from './records.js';
import { FOLLOWED, PASSING, about, matches, plain } from './topics.js';

// The number of points of a sparkline, one per second.
const SPARK = 90;
const SPARKED = ['cpu', 'memory', 'network'];
// A machine or container is marked after STALE milliseconds of silence, and hidden after GONE milliseconds. If it is
// measured rarely, it is marked only after MISSED samples are missing.
const STALE = 6000;
const MISSED = 3;
const GONE = 3600000;
// The interval in milliseconds that is assumed for samples that do not name theirs.
const INTERVAL = 1000;
// Several producers may send under one name. INSTANCES is the maximum number of them that are distinguished. SHARED is
// how long in milliseconds the name counts as shared after the last sign that two producers use it: the time of six
// `cost` samples, which identify the producer.
const INSTANCES = 16;
const SHARED = 60000;
// The maximum number of machines with wrong clocks whose sparklines are loaded separately.
const CLOCKS = 8;
// How long in milliseconds a consumer may be silent before it counts as stopped. A consumer writes every four seconds.
const WATCHES = 20000;
// The maximum number of deliveries of messages, and of user actions, that are kept.
const KEPT = 200;
// The maximum number of alerts that are kept: those that fire, and those that changed last. A typical installation has
// a few dozen.
const ALERTS = 2000;
// The maximum number of changes of alerts that are loaded for the last day.
const FIRED = 1000;

class Thing {
  constructor(producer, container) {
    // A metric may have any name, even that of a built-in property, so these objects have no prototype.
    const [metrics, times, spark] = [0, 0, 0].map(() => Object.create(null));
    Object.assign(this, { producer, container, metrics, times, spark, info: null, seen: 0, pace: null, interval: INTERVAL });
    // The producer processes that sent under this name, the newest last, and the time at which an earlier one of them
    // sent again.
    Object.assign(this, { instances: [], shared: 0 });
    this.name = plain(container ?? producer);
    this.host = plain(producer);
  }

  take(metric, { at, came, payload }) {
    if (at < (this.times[metric] ?? 0)) return;
    this.times[metric] = at;
    this.metrics[metric] = payload;
    this.seen = Math.max(this.seen, payload.late ? at : came);
    this.keepPace(metric, at, payload.interval_ms ?? INTERVAL);
    if (SPARKED.includes(metric)) this.point(metric, at, payload.value);
    if (payload.instance && !payload.late) this.meet(payload.instance, came);
  }

  /** The metric that is measured most often determines when the next sample is due, as long as it arrives. */
  keepPace(metric, at, interval) {
    const later = at - (this.times[this.pace] ?? 0);
    const isOld = later < -MISSED * interval;
    const isNeedless = interval >= this.interval && later <= MISSED * this.interval;
    if (metric !== this.pace && (isOld || isNeedless)) return;
    Object.assign(this, { pace: metric, interval });
  }

  /** Notes which process sent a sample. If a process sends again after another one did, both use this name. */
  meet(instance, ts) {
    if (this.instances.at(-1) === instance) return;
    if (this.instances.includes(instance)) this.shared = ts;
    this.instances = [...this.instances.filter((known) => known !== instance), instance].slice(-INSTANCES);
  }

  /** Whether several producers send under this name. */
  isShared() { return this.shared > this.seen - SHARED; }

  /** Returns how full each disk is, the fullest first. */
  disks() {
    const disks = Object.keys(this.metrics).filter((metric) => metric === 'disk' || metric.startsWith('disk/'));
    const filled = disks.map((metric) => ({ mount: plain(metric.slice('disk/fs/'.length)) || '/', used: this.number(metric, 'fs_used_percent') }));
    return filled.filter(({ used }) => used !== undefined).sort((a, b) => b.used - a.used);
  }

  point(metric, ts, value) {
    const points = (this.spark[metric] ??= []);
    if (typeof value !== 'number' || (points.length && points.at(-1)[0] >= ts)) return;
    points.push([ts, value]);
    if (points.length > SPARK) points.shift();
  }

  /** Returns a number from the newest sample of a metric, unless that is much older than the newest sample of all. */
  number(metric, field = 'value') {
    const value = this.metrics[metric]?.[field];
    const most = Math.max(15000, MISSED * (this.metrics[metric]?.interval_ms ?? INTERVAL));
    return typeof value === 'number' && this.times[metric] > this.seen - most ? value : undefined;
  }
}

export class Store {
  constructor() {
    Object.assign(this, { hosts: new Map(), containers: new Map(), removed: new Map(), alerts: new Map() });
    this.consumers = new Map();
    // The times at which users hid machines that are gone, by producer.
    this.forgotten = new Map();
    Object.assign(this, { deliveries: [], actions: [], past: new Past(), listeners: new Set(), clocks: new Map(), ready: false });
    this.setNow(Date.now());
    // A promise that is resolved when the broker's time and the clocks of the machines are known.
    this.clocked = new Promise((resolve) => { this.hasClocks = resolve; });
    // The numbers of alerts, and of topics of hosts and containers, that are left out because there are too many.
    this.leftOut = { alerts: 0, topics: 0 };
    // The broker's reasons by pattern, for the patterns of which the account may read no topic.
    this.forbidden = new Map();
  }

  /** Returns the broker's time. It is advanced by a monotonic clock, which cannot be changed. */
  now() { return this.began + performance.now(); }

  setNow(now) { this.began = now - performance.now(); }

  isStale(thing) { return this.now() - thing.seen > Math.max(STALE, MISSED * thing.interval); }

  /** Returns how many milliseconds the clock of a producer's machine is behind. The number is negative if the clock is
   * ahead. */
  behind(producer) { return this.clocks.get(producer)?.off ?? 0; }

  /** Returns the machines or containers that sent a sample within the last hour. */
  shown(things) { return [...things.values()].filter((thing) => this.now() - thing.seen < GONE); }

  /** Whether the account may read none of the topics that the page follows. */
  isAllForbidden() { return FOLLOWED.every((match) => this.forbidden.has(match)); }

  /** Asks for records. The answer is empty if the account may read none of them. */
  async ask(path, parameters) {
    try {
      const answer = await get(path, parameters);
      this.forbidden.delete(parameters.match);
      return answer;
    } catch (error) {
      if (!error.isForbidden) throw error;
      this.forbidden.set(parameters.match, error.message);
      return { records: [], left_out: 0 };
    }
  }

  /** Loads the current state: the alerts that changed last, those that fire, and all hosts and containers of the last
   * hour. */
  async load() {
    const alerts = await this.ask('api/last', { match: 'alerts/#', limit: ALERTS });
    const machines = await this.ask('api/last', { match: 'info/docker/+' });
    // The browser's clock is used only if the account may read neither.
    const now = machines.now ?? alerts.now ?? Date.now();
    this.setNow(now);
    const ringing = alerts.left_out ? await this.ask('api/last', { match: 'alerts/#', where: 'state=firing' }) : { records: [] };
    machines.records.forEach((record) => this.take(record));
    const consumers = await this.ask('api/last', { match: 'consumers/+' });
    consumers.records.forEach((record) => this.take(record));
    const lately = await this.ask('api/last', { match: PASSING, from: now - GONE });
    const known = new Set(alerts.records.map(({ topic }) => topic));
    const added = ringing.records.filter(({ topic }) => !known.has(topic));
    this.leftOut = { alerts: alerts.left_out - added.length, topics: lately.left_out };
    [...alerts.records, ...added, ...lately.records].forEach((record) => this.take(record));
    this.hasClocks();
    const day = now - 86400000;
    const [sparks, actions, deliveries, fired] = await Promise.all([
      this.loadSparks(now),
      this.ask('api/records', { match: 'actions/alerts', from: day, limit: KEPT }),
      this.ask('api/records', { match: 'deliveries/#', from: day, limit: KEPT }),
      this.ask('api/records', { match: 'alerts/#', from: day, limit: FIRED }),
    ]);
    sparks.forEach((line) => this.spark(line));
    [...actions.records, ...deliveries.records].reverse().forEach((record) => this.take(record));
    [...fired.records].reverse().map(read).filter(Boolean).forEach(({ topic, time, payload }) => this.past.take({ ...payload, topicOf: topic, time }));
    this.ready = true;
  }

  /** Loads the sparklines of all machines, and separately those of machines whose clocks are wrong. If there are more
   * lines than a reply can hold, the others start empty. */
  async loadSparks(now) {
    const of = (producer) => SPARKED.flatMap((metric) => [`metrics/docker/${producer}/${metric}`, `metrics/docker/${producer}/+/${metric}`]).join('|');
    const ask = (producer, off) => get('api/history', { match: of(producer), from: now - SPARK * 1000, to: now, points: SPARK, behind: off })
      .then(({ series }) => series, () => []);
    const wrong = [...this.clocks].filter(([, { off }]) => off !== 0).slice(0, CLOCKS);
    return (await Promise.all([ask('+'), ...wrong.map(([producer, { off }]) => ask(producer, off))])).flat();
  }

  spark({ topic, points }) {
    const { producer, container, metric } = about(topic);
    const thing = container ? this.containers.get(`${producer}/${container}`) : this.hosts.get(producer);
    if (!thing) return;
    const known = (thing.spark[metric] ?? []).filter(([ts]) => ts > (points.at(-1)?.[0] ?? 0) + 1000);
    thing.spark[metric] = [...points.map(([ts, mean]) => [ts, mean]), ...known].slice(-SPARK);
  }

  /** Adds records that arrived. */
  takeAll(records) {
    records.forEach((record) => this.take(record));
  }

  take(sent) {
    const record = this.read(sent);
    if (!record) return;
    const { topic, time, payload } = record;
    if (topic.startsWith('alerts/')) this.alert({ ...payload, topicOf: topic, time });
    else if (topic.startsWith('deliveries/')) this.keep(this.deliveries, { ...payload, topicOf: topic, time });
    else if (topic.startsWith('consumers/')) this.consumers.set(plain(topic.slice('consumers/'.length)), { ...payload, came: record.came });
    else if (topic === 'actions/alerts') this.keep(this.actions, { ...payload, time });
    else this.thing(record);
    this.listeners.forEach((listen) => listen(record));
  }

  /** Returns a record with the fields that can be shown. `came` is the time at which it arrived, and `at` the time at
   * which it was measured. */
  read(sent) {
    const record = read(sent);
    if (!record) return null;
    const { topic, payload } = record;
    const { kind, producer } = about(topic);
    // The clock of the broker that received the record may be ahead.
    const came = Math.min(record.time, this.now());
    const off = behind(payload, came);
    if (kind === 'metrics' && !payload.late && came >= (this.clocks.get(producer)?.came ?? 0)) this.clocks.set(producer, { came, off });
    const at = payload.ts === undefined ? came : payload.late ? Math.min(came, payload.ts + this.behind(producer)) : payload.ts + off;
    return { ...record, came, at };
  }

  thing(record) {
    const { topic, payload, at } = record;
    const { kind, producer, container, metric } = about(topic);
    if (record.came <= (this.forgotten.get(producer) ?? 0)) return;
    if (kind === 'info' && !container && payload.value === 0) this.forget(producer, record.came);
    if (kind === 'metrics' && !container) this.of(this.hosts, producer, producer).take(metric, record);
    if (!container) return;
    const key = `${producer}/${container}`;
    // The name of a removed container may be used again. Records from before the removal do not bring the container
    // back.
    if (at <= (this.removed.get(key) ?? 0)) return;
    if (kind === 'info' && payload.value === 0) {
      this.removed.set(key, at);
      this.containers.delete(key);
    } else if (kind === 'info') {
      this.of(this.containers, key, producer, container).info = payload;
    } else if (kind === 'metrics') {
      this.of(this.containers, key, producer, container).take(metric, record);
    }
  }

  /** Removes a machine. It is shown again if it sends a later record. */
  forget(producer, time) {
    this.forgotten.set(producer, time);
    this.hosts.delete(producer);
    for (const [key, one] of this.containers) if (one.producer === producer) this.containers.delete(key);
  }

  /** Returns the consumers that were not forgotten, and whether each one `works`. */
  watchers() {
    const known = [...this.consumers].filter(([, { state }]) => state !== 'forgotten');
    return known.map(([id, one]) => ({ ...one, id, works: one.state === 'working' && this.now() - one.came < WATCHES })).sort((a, b) => a.id.localeCompare(b.id));
  }

  /** Whether the consumer of an alert has stopped. Then the state of the alert may be out of date. */
  isOutdated({ consumer }) {
    const known = this.consumers.get(consumer);
    return known !== undefined && !this.watchers().some(({ id, works }) => id === consumer && works);
  }

  /** Returns the active mutes. Those that end first come first. */
  mutes() {
    const mutes = this.watchers().flatMap(({ works, mutes: muted }) => (works && muted) || []);
    const each = new Map(mutes.filter(({ until }) => until > this.now()).map((mute) => [`${mute.rule} ${mute.match}`, mute]));
    return [...each.values()].sort((a, b) => a.until - b.until);
  }

  /** Returns the rules that users added on the page. */
  addedRules() {
    const added = this.watchers().flatMap(({ works, added: rules }) => (works && rules) || []);
    return [...new Map(added.map((rule) => [rule.rule, rule])).values()];
  }

  isForgotten(producer) { return this.forgotten.has(producer) && !this.hosts.has(producer); }

  of(map, key, ...names) {
    if (!map.has(key)) map.set(key, new Thing(...names));
    return map.get(key);
  }

  alert(alert) {
    this.past.take(alert);
    // The times of arrival are compared, because the clock of the consumer that wrote the records may have been
    // changed.
    if (alert.time >= (this.alerts.get(alert.topicOf)?.time ?? 0)) this.alerts.set(alert.topicOf, alert);
    if (this.alerts.size > ALERTS) this.forgetAlert();
  }

  /** Deletes the oldest alert that has ended, or the oldest of all if none has ended. */
  forgetAlert() {
    const place = ([, { state, time }]) => [state !== 'ok', time];
    const least = [...this.alerts].reduce((a, b) => {
      const [[rings, time], [otherRings, otherTime]] = [place(a), place(b)];
      return rings === otherRings ? (time <= otherTime ? a : b) : rings ? b : a;
    });
    this.alerts.delete(least[0]);
    this.leftOut.alerts += 1;
  }

  keep(list, record) {
    if (list.some((known) => known.time === record.time && known.ts === record.ts && known.id === record.id && known.status === record.status)) return;
    list.push(record);
    list.sort((a, b) => a.time - b.time);
    if (list.length > KEPT) list.shift();
  }

  /** Returns who acknowledged an alert, and until when it is muted. The consumer's record is combined with the actions
   * of users. */
  handling(alert) {
    const concerns = ({ rule, match }) => (rule === '+' || rule === alert.rule) && matches(match, alert.topic);
    const handling = { by: alert.acknowledged_by, until: alert.muted_until ?? 0 };
    for (const { action, ts, by, until } of this.actions.filter(concerns)) {
      if (action === 'acknowledge' && ts >= (alert.since ?? 0)) handling.by ??= by ?? 'somebody';
      if (action === 'mute') handling.until = until;
      if (action === 'unmute') handling.until = 0;
    }
    return { ...handling, muted: handling.until > this.now() };
  }

  /** Returns the number of firing alerts of each container, by {producer}/{container}. Muted alerts do not count. */
  ringing() {
    const numbers = new Map();
    for (const alert of this.inState('firing').filter((one) => !this.handling(one).muted)) {
      const { producer, container } = about(alert.topic);
      const key = `${producer}/${container}`;
      if (container) numbers.set(key, (numbers.get(key) ?? 0) + 1);
    }
    return numbers;
  }

  /** Whether the machine or the consumer of an alert was forgotten. */
  isLeft(alert) {
    return this.isForgotten(about(alert.topic).producer) || this.consumers.get(alert.consumer)?.state === 'forgotten';
  }

  /** Returns the alerts that fired within the last day, the newest first. */
  fired() { return this.past.newest(this.now()).filter(({ reason }) => !this.isLeft(reason)); }

  /** Returns the alerts in a state. Those that began last come first. */
  inState(state) {
    const found = [...this.alerts.values()].filter((alert) => alert.state === state && !this.isLeft(alert));
    return found.sort((a, b) => (b.since ?? b.time) - (a.since ?? a.time));
  }
}
