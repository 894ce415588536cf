// The view of one container: its charts, limits, labels and events.

import { get } from './api.js';
import { Chart } from './chart.js';
import { el, setAttribute, setText } from './dom.js';
import { eventList } from './events.js';
import { bytes, duration, inUnit, moment, percent, rate } from './format.js';
import { FIELDS, history, memoryHistory } from './history.js';
import { METRICS } from './metrics.js';
import { Span } from './span.js';
import { clockOf, stateOf } from './state.js';
import { about, plain } from './topics.js';

const EVENTS = 100;
const SAMPLED = 'There are no rollups for this time, and too many samples to read them all: short changes may be missing.';
// The metrics that have a special chart or none. Every other metric has a plain chart, if it is measured.
const OWN = new Set(['cpu', 'memory', 'network', 'disk', 'throttling', 'pressure', 'restarts', 'state']);
const PLAIN = METRICS.filter(({ name }) => !OWN.has(name));
// The minimum for the top of a scale, by unit.
const LEAST = { count: 4, bytes: 1 << 20, percent: 10 };
const LABELS = { 'com.docker.compose.project': 'Project', 'com.docker.compose.service': 'Service' };

/** Returns the points at whose times `others` has none. The line for both directions together is drawn only for times
 * at which the producer did not report them separately. */
function without(points, others) {
  const times = new Set(others.map(([at]) => at));
  return points.filter(([at]) => !times.has(at));
}

export class ContainerView {
  constructor(store, [producer, container]) {
    Object.assign(this, { store, producer, container, lines: new Map(), loaded: null });
    this.title = plain(container);
    this.state = el('span', { class: 'badge large' });
    this.facts = el('dl', { class: 'facts' });
    this.span = new Span(store, () => this.choose());
    this.trouble = el('p', { class: 'none', role: 'status', hidden: true });
    this.happened = el('div');
    this.makeCharts();
    this.plots = el('section', { class: 'charts', 'aria-label': 'Charts' }, Object.values(this.charts).map(({ chart }) => chart.root));
    this.root = el('div', { class: 'stack-large' },
      el('div', { class: 'heading' },
        el('a', { class: 'back', href: '#/' }, '‹ Overview'), el('h1', {}, this.title), this.state,
        this.span.root),
      this.facts, this.trouble,
      this.plots,
      el('section', { class: 'card padded', 'aria-label': 'Events' }, el('h2', {}, 'Events of the last day'), this.happened));
    this.load();
    this.loadEvents();
    this.timer = setInterval(() => this.load(), 30000);
  }

  makeCharts() {
    const aim = (at) => Object.values(this.charts).forEach(({ chart }) => chart.point(at));
    const memory = (value) => {
      const limit = this.thing()?.info?.limit_bytes;
      return limit > 0 ? ` · ${percent(100 * value / limit)} of ${bytes(limit)}` : '';
    };
    const pick = (from, to) => this.span.pick(from, to);
    const make = (wanted, options) => ({ wanted, chart: new Chart({ aim, pick, ...options }) });
    this.charts = {
      cpu: make(['cpu/value'], { title: 'CPU', lines: ['CPU'], show: percent, least: 2 }),
      memory: make(['memory/bytes'], { title: 'Memory', lines: ['Memory'], show: bytes, least: 4096, binary: true, detail: memory }),
      network: make(['network/rx_bytes_s', 'network/tx_bytes_s', 'network/value'], { title: 'Network', lines: ['↓', '↑', 'both ways'], show: rate, least: 1000 }),
      disk: make(['disk/read_bytes_s', 'disk/written_bytes_s', 'disk/value'], { title: 'Disk', lines: ['read', 'written', 'both ways'], show: rate, least: 1000 }),
      throttling: make(['throttling/value', 'pressure/value'], { title: 'Throttled, and pressure', lines: ['throttled', 'pressure'], show: percent, least: 10 }),
      ...Object.fromEntries(PLAIN.map(({ name, title, short, unit }) => [name, make([`${name}/value`], { title, lines: [short], show: (value) => inUnit(value, unit), least: LEAST[unit], binary: unit === 'bytes' })])),
    };
  }

  thing() { return this.store.containers.get(`${this.producer}/${this.container}`); }

  choose() {
    setAttribute(this.plots, 'aria-busy', 'true');
    this.load();
  }

  async load() {
    await this.store.clocked;
    const { chosen, minutes } = this.span;
    const [from, to] = this.span.ends().map(Math.floor);
    try {
      const prefix = `metrics/docker/${this.producer}/${this.container}`;
      const behind = this.store.behind(this.producer);
      const [{ lines, step, isSampled }, memory] = await Promise.all([
        history({ match: `${prefix}/+`, from, to, behind }),
        memoryHistory({ topic: `${prefix}/memory`, from, to, behind }),
      ]);
      if (chosen !== this.span.chosen) return;
      this.lines = lines.set('memory/bytes', memory);
      this.loaded = { step };
      setAttribute(this.plots, 'data-minutes', minutes);
      this.tell(isSampled ? SAMPLED : '');
    } catch (error) {
      this.tell(`No history: ${error.message}`);
    }
    setAttribute(this.plots, 'aria-busy', null);
    this.draw();
  }

  async loadEvents() {
    // Many events may arrive at once. Only one request runs at a time, and another one follows if events arrived
    // meanwhile.
    this.isNew = true;
    if (this.isAsking) return;
    this.isAsking = true;
    while (this.isNew) {
      this.isNew = false;
      await this.askForEvents();
    }
    this.isAsking = false;
  }

  async askForEvents() {
    try {
      const { records } = await get('api/records', { match: `events/docker/${this.producer}/${this.container}`, limit: EVENTS });
      this.happened.replaceChildren(eventList(records.map((record) => this.store.read(record)).filter(Boolean)));
    } catch (error) {
      this.happened.replaceChildren(el('p', { class: 'quiet' }, `No events: ${error.message}`));
    }
  }

  tell(text) {
    setText(this.trouble, text);
    this.trouble.hidden = !text;
  }

  /** Handles a new record. If it belongs to this container, its values are added to the charts. */
  take({ topic, at, payload }) {
    const { kind, producer, container, metric } = about(topic);
    if (producer !== this.producer || container !== this.container) return;
    if (kind === 'events') this.loadEvents();
    if (kind !== 'metrics' || !this.loaded || !this.span.isLive) return;
    for (const field of [...FIELDS.split(','), 'bytes']) {
      const value = payload[field];
      if (typeof value !== 'number') continue;
      const key = `${metric}/${field}`;
      const points = this.lines.get(key) ?? [];
      this.lines.set(key, points);
      if (!points.length || points.at(-1)[0] < at) points.push([at, value, value, value]);
    }
  }

  draw() {
    if (!this.loaded) return;
    const [from, to] = this.span.ends();
    const limits = this.limits();
    const step = Math.max(this.loaded.step, this.thing()?.interval ?? 0);
    for (const [name, { wanted, chart }] of Object.entries(this.charts)) {
      const lines = wanted.map((key) => (this.lines.get(key) ?? []).filter(([ts]) => ts >= from));
      if (name === 'network' || name === 'disk') lines[2] = without(lines[2], lines[0]);
      chart.root.hidden = PLAIN.some((one) => one.name === name) && lines.every((points) => points.length === 0);
      chart.set({ from, to, step, lines, limits: limits[name] });
    }
  }

  limits() {
    const { info, metrics } = this.thing() ?? {};
    return {
      cpu: info?.limit_cpus > 0 ? [[info.limit_cpus * 100, `limit ${info.limit_cpus} CPU`]] : [],
      memory: info?.limit_bytes > 0 ? [[info.limit_bytes, `limit ${bytes(info.limit_bytes)}`]] : [],
      ...Object.fromEntries(PLAIN.map(({ name }) => [name, metrics?.[name]?.limit > 0 ? [[metrics[name].limit, `limit ${metrics[name].limit}`]] : []])),
    };
  }

  update() {
    const thing = this.thing();
    if (!thing) {
      this.state.replaceChildren('removed');
      this.facts.replaceChildren();
    } else {
      this.describe(thing);
    }
    if (this.loaded && this.span.isLive) this.draw();
  }

  describe(thing) {
    const { kind, text, detail } = stateOf(thing, this.store);
    const info = thing.info ?? {};
    const started = info.started + this.store.behind(this.producer);
    this.state.replaceChildren(el('i', { class: 'dot', 'data-kind': kind, 'aria-hidden': 'true' }), [text, detail].filter(Boolean).join(' · '));
    const labels = Object.entries(info).filter(([name]) => name.includes('.')).map(([name, value]) => [LABELS[name] ?? name, value]);
    const facts = [
      ['Image', info.image], ['Host', thing.host], ['Id', info.id],
      ['CPU limit', info.limit_cpus > 0 ? `${info.limit_cpus} CPU` : 'none'],
      ['Memory limit', info.limit_bytes > 0 ? bytes(info.limit_bytes) : 'none'],
      ['Up', thing.metrics.state?.value === 1 && info.started ? `${duration(this.store.now() - started)}, since ${moment(started)}` : undefined],
      ['Failed health check', thing.metrics.state?.health_output],
      ['Its machine', clockOf(this.producer, this.store)],
      ['Restarts', inUnit(thing.number('restarts'))], ['Network', info.network], ['Read from', info.source],
      // A renamed container has a link to the values that were measured under its old name.
      ['Formerly', info.formerly && plain(info.formerly), `#/c/${encodeURIComponent(this.producer)}/${encodeURIComponent(info.formerly)}`],
      ...labels,
    ].filter(([, value]) => value !== undefined && value !== '');
    // The list is rewritten only if it changed, so that users can select and copy text.
    const said = JSON.stringify(facts);
    if (said === this.said) return;
    this.said = said;
    this.facts.replaceChildren(...facts.map(([name, value, href]) => el('div', {}, el('dt', {}, name), el('dd', {}, href ? el('a', { href }, value) : String(value)))));
  }

  end() { clearInterval(this.timer); }
}
