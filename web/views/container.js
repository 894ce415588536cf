// The view of one container: its charts, limits, labels and events.

import { Chart } from '../components/chart.js';
import { eventList } from '../components/event_list.js';
import { TimeRangePicker } from '../components/time_range.js';
import { METRICS } from '../generated/metrics.js';
import { get } from '../lib/api.js';
import { containerState, describeClockSkew } from '../lib/container_state.js';
import { el, setAttribute, setText } from '../lib/dom.js';
import { formatBytes, formatDuration, formatPercent, formatRate, formatTime, formatValue } from '../lib/format.js';
import { FIELDS, loadHistory, loadMemoryHistory } from '../lib/history.js';
import { decodeLevel, parseTopic } from '../lib/topics.js';

const MAX_EVENTS = 100;
// The metrics that have a special chart or none. Every other metric has a generic chart, if it is measured.
const SPECIAL_METRICS = new Set(['cpu', 'memory', 'network', 'disk', 'throttling', 'pressure', 'restarts', 'state']);
const GENERIC_METRICS = METRICS.filter(({ name }) => !SPECIAL_METRICS.has(name));
// The minimum for the top of a scale, by unit.
const MIN_SCALE = { count: 4, bytes: 1 << 20, percent: 10 };
const LABEL_TITLES = { 'com.docker.compose.project': 'Project', 'com.docker.compose.service': 'Service' };

/** Returns the points at whose times `others` has none. The line for both directions together is drawn only for times
 * at which the producer did not report them separately. */
function withoutTimesOf(points, others) {
  const times = new Set(others.map(([timestamp]) => timestamp));
  return points.filter(([timestamp]) => !times.has(timestamp));
}

export class ContainerView {
  constructor(store, producer, container) {
    this.store = store;
    this.producer = producer;
    this.container = container;
    this.lines = new Map();
    this.loaded = null;
    this.title = decodeLevel(container);
    this.state = el('span', { class: 'badge large' });
    this.properties = el('dl', { class: 'properties' });
    this.timeRange = new TimeRangePicker(store, () => this.onRangeChange());
    this.statusLine = el('p', { class: 'message', role: 'status', hidden: true });
    this.events = el('div');
    this.createCharts();
    this.chartGrid = el('section', { class: 'charts', 'aria-label': 'Charts' }, Object.values(this.charts).map(({ chart }) => chart.root));
    this.root = el('div', { class: 'stack-large' },
      el('div', { class: 'heading' },
        el('a', { class: 'back', href: '#/' }, '‹ Overview'), el('h1', {}, this.title), this.state,
        this.timeRange.root),
      this.properties, this.statusLine,
      this.chartGrid,
      el('section', { class: 'card padded', 'aria-label': 'Events' }, el('h2', {}, 'Events (last 24 hours)'), this.events));
    this.load();
    this.loadEvents();
    this.timer = setInterval(() => this.load(), 30000);
  }

  createCharts() {
    const onHover = (timestamp) => Object.values(this.charts).forEach(({ chart }) => chart.setCursor(timestamp));
    const memoryDetail = (value) => {
      const limit = this.entity()?.info?.limit_bytes;
      return limit > 0 ? ` · ${formatPercent(100 * value / limit)} of ${formatBytes(limit)}` : '';
    };
    const onSelect = (from, to) => this.timeRange.selectRange(from, to);
    const createChart = (keys, options) => ({ keys, chart: new Chart({ onHover, onSelect, ...options }) });
    this.charts = {
      cpu: createChart(['cpu/value'], { title: 'CPU', lines: ['CPU'], format: formatPercent, minScale: 2 }),
      memory: createChart(['memory/bytes'], { title: 'Memory', lines: ['Memory'], format: formatBytes, minScale: 4096, binary: true, detail: memoryDetail }),
      network: createChart(['network/rx_bytes_s', 'network/tx_bytes_s', 'network/value'], { title: 'Network', lines: ['↓', '↑', 'total'], format: formatRate, minScale: 1000 }),
      disk: createChart(['disk/read_bytes_s', 'disk/written_bytes_s', 'disk/value'], { title: 'Disk', lines: ['read', 'write', 'total'], format: formatRate, minScale: 1000 }),
      throttling: createChart(['throttling/value', 'pressure/value'], { title: 'CPU throttling and pressure', lines: ['throttled', 'pressure'], format: formatPercent, minScale: 10 }),
      ...Object.fromEntries(GENERIC_METRICS.map(({ name, title, short, unit }) => [name, createChart([`${name}/value`], { title, lines: [short], format: (value) => formatValue(value, unit), minScale: MIN_SCALE[unit], binary: unit === 'bytes' })])),
    };
  }

  entity() { return this.store.containers.get(`${this.producer}/${this.container}`); }

  onRangeChange() {
    setAttribute(this.chartGrid, 'aria-busy', 'true');
    this.load();
  }

  async load() {
    await this.store.clockReady;
    const { selected, minutes } = this.timeRange;
    const [from, to] = this.timeRange.bounds().map(Math.floor);
    try {
      const prefix = `metrics/docker/${this.producer}/${this.container}`;
      const clockOffset = this.store.clockOffset(this.producer);
      const [{ lines, step }, memory] = await Promise.all([
        loadHistory({ match: `${prefix}/+`, from, to, clockOffset }),
        loadMemoryHistory({ topic: `${prefix}/memory`, from, to, clockOffset }),
      ]);
      if (selected !== this.timeRange.selected) return;
      this.lines = lines.set('memory/bytes', memory);
      this.loaded = { step };
      setAttribute(this.chartGrid, 'data-minutes', minutes);
      this.setStatus('');
    } catch (error) {
      this.setStatus(`Cannot load the history: ${error.message}`);
    }
    setAttribute(this.chartGrid, 'aria-busy', null);
    this.draw();
  }

  async loadEvents() {
    // Many events may arrive at once. Only one request runs at a time, and another one follows if events arrived
    // meanwhile.
    this.hasNewEvents = true;
    if (this.isLoadingEvents) return;
    this.isLoadingEvents = true;
    while (this.hasNewEvents) {
      this.hasNewEvents = false;
      await this.fetchEvents();
    }
    this.isLoadingEvents = false;
  }

  async fetchEvents() {
    try {
      const { records } = await get('api/records', { match: `events/docker/${this.producer}/${this.container}`, limit: MAX_EVENTS });
      this.events.replaceChildren(eventList(records.map((record) => this.store.parse(record)).filter(Boolean)));
    } catch (error) {
      this.events.replaceChildren(el('p', { class: 'muted' }, `Cannot load the events: ${error.message}`));
    }
  }

  setStatus(text) {
    setText(this.statusLine, text);
    this.statusLine.hidden = !text;
  }

  /** Handles a new record. If it belongs to this container, its values are added to the charts. */
  onRecord({ topic, timestamp, payload }) {
    const { kind, producer, container, metric } = parseTopic(topic);
    if (producer !== this.producer || container !== this.container) return;
    if (kind === 'events') this.loadEvents();
    if (kind !== 'metrics' || !this.loaded || !this.timeRange.isLive) return;
    for (const field of [...FIELDS.split(','), 'bytes']) {
      const value = payload[field];
      if (typeof value !== 'number') continue;
      const key = `${metric}/${field}`;
      const points = this.lines.get(key) ?? [];
      this.lines.set(key, points);
      if (!points.length || points.at(-1)[0] < timestamp) points.push([timestamp, value, value, value]);
    }
  }

  draw() {
    if (!this.loaded) return;
    const [from, to] = this.timeRange.bounds();
    const limits = this.limits();
    const step = Math.max(this.loaded.step, this.entity()?.interval ?? 0);
    for (const [name, { keys, chart }] of Object.entries(this.charts)) {
      const lines = keys.map((key) => (this.lines.get(key) ?? []).filter(([ts]) => ts >= from));
      if (name === 'network' || name === 'disk') lines[2] = withoutTimesOf(lines[2], lines[0]);
      chart.root.hidden = GENERIC_METRICS.some((metric) => metric.name === name) && lines.every((points) => points.length === 0);
      chart.set({ from, to, step, lines, limits: limits[name] });
    }
  }

  limits() {
    const { info, metrics } = this.entity() ?? {};
    return {
      cpu: info?.limit_cpus > 0 ? [[info.limit_cpus * 100, `limit ${info.limit_cpus} CPU`]] : [],
      memory: info?.limit_bytes > 0 ? [[info.limit_bytes, `limit ${formatBytes(info.limit_bytes)}`]] : [],
      ...Object.fromEntries(GENERIC_METRICS.map(({ name }) => [name, metrics?.[name]?.limit > 0 ? [[metrics[name].limit, `limit ${metrics[name].limit}`]] : []])),
    };
  }

  update() {
    const entity = this.entity();
    if (!entity) {
      this.state.replaceChildren('removed');
      this.properties.replaceChildren();
    } else {
      this.renderProperties(entity);
    }
    if (this.loaded && this.timeRange.isLive) this.draw();
  }

  renderProperties(entity) {
    const { kind, text, detail } = containerState(entity, this.store);
    const info = entity.info ?? {};
    const started = info.started + this.store.clockOffset(this.producer);
    this.state.replaceChildren(el('i', { class: 'dot', 'data-kind': kind, 'aria-hidden': 'true' }), [text, detail].filter(Boolean).join(' · '));
    const labels = Object.entries(info).filter(([name]) => name.includes('.')).map(([name, value]) => [LABEL_TITLES[name] ?? name, value]);
    const properties = [
      ['Image', info.image], ['Host', entity.host], ['ID', info.id],
      ['CPU limit', info.limit_cpus > 0 ? `${info.limit_cpus} CPU` : 'none'],
      ['Memory limit', info.limit_bytes > 0 ? formatBytes(info.limit_bytes) : 'none'],
      ['Uptime', entity.metrics.state?.value === 1 && info.started ? `${formatDuration(this.store.now() - started)}, since ${formatTime(started)}` : undefined],
      ['Failed health check', entity.metrics.state?.health_output],
      ['Clock skew', describeClockSkew(this.producer, this.store)],
      ['Restarts', formatValue(entity.number('restarts'))], ['Network', info.network], ['Source', info.source],
      // A renamed container has a link to the values that were measured under its old name.
      ['Previous name', info.formerly && decodeLevel(info.formerly), `#/c/${encodeURIComponent(this.producer)}/${encodeURIComponent(info.formerly)}`],
      ...labels,
    ].filter(([, value]) => value !== undefined && value !== '');
    // The list is rewritten only if it changed, so that users can select and copy text.
    const json = JSON.stringify(properties);
    if (json === this.renderedJson) return;
    this.renderedJson = json;
    this.properties.replaceChildren(...properties.map(([name, value, href]) => el('div', {}, el('dt', {}, name), el('dd', {}, href ? el('a', { href }, value) : String(value)))));
  }

  dispose() { clearInterval(this.timer); }
}
