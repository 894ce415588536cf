// The view of custom metrics and of selected series, with their charts and alert thresholds.

import { Chart } from '../components/chart.js';
import { SERIES_TOPICS, SeriesList } from '../components/series_list.js';
import { ThresholdEditor, thresholdLine } from '../components/threshold_editor.js';
import { TimeRangePicker } from '../components/time_range.js';
import { CLI } from '../generated/settings.js';
import { get, isAuthRequired } from '../lib/api.js';
import { el, setText, syncChildren } from '../lib/dom.js';
import { formatTime, formatValue } from '../lib/format.js';
import { loadHistory } from '../lib/history.js';
import { isNumber, parseRecord } from '../lib/records.js';

const POLL_INTERVAL_MS = 10000;
// The maximum number of charts. For further topics, only the newest value is shown.
const MAX_CHARTS = 24;
// The maximum number of patterns in one request.
const MAX_PATTERNS = 16;

/** Creates the card that says how to send metrics to this broker. */
function instructionsCard() {
  const baseUrl = `${location.origin}${location.pathname}`.replace(/\/$/, '');
  const instruction = (text, ...commands) => [el('p', { class: 'muted' }, text), el('pre', {}, el('code', {}, commands.filter(Boolean).join('\n')))];
  return el('section', { class: 'card padded' },
    el('h2', {}, 'Send metrics'),
    ...(isAuthRequired() ? instruction('Clients need a key. Create one on the broker’s host:', `KEY=$(${CLI} keys add sender --permission 'write metrics/#')`) : []),
    ...instruction('Any script can send a value. Its chart appears here within a few seconds.', `curl ${isAuthRequired() ? '--oauth2-bearer "$KEY" ' : ''}-d 42 ${baseUrl}/metrics/shop/orders`),
    ...instruction('An application that uses OpenTelemetry needs these variables:',
      `export OTEL_EXPORTER_OTLP_ENDPOINT=${baseUrl} OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf`,
      isAuthRequired() && 'export OTEL_EXPORTER_OTLP_HEADERS="Authorization=Bearer%20$KEY"'),
    ...instruction('To scrape a Prometheus exporter, add it to the producer’s environment and restart it. With Docker, add it to deploy/.env and run “up -d” again:', 'AKLIGHT_SCRAPE=NAME=URL'));
}

export class CustomMetricsView {
  constructor(store) {
    this.store = store;
    this.title = 'Metrics';
    this.charts = new Map();
    this.editors = new Map();
    this.timeRange = new TimeRangePicker(store, () => this.load());
    this.statusLine = el('p', { class: 'message', role: 'status', hidden: true });
    this.list = el('section', { class: 'charts', 'aria-label': 'Custom metrics' });
    this.overflowList = el('ul');
    // The history of a long range changes little with one sample.
    this.series = new SeriesList(store, (isByUser) => (isByUser || (this.timeRange.isLive && !this.activeLoad)) && this.load());
    this.root = el('div', { class: 'stack-large' },
      el('div', { class: 'heading' }, el('h1', {}, 'Metrics'), this.timeRange.root), this.statusLine, this.list, this.overflowList, this.series.root,
      instructionsCard());
    this.load();
    this.timer = setInterval(() => this.timeRange.isFixed || this.activeLoad || this.load(), POLL_INTERVAL_MS);
  }

  async load() {
    await this.store.clockReady;
    // Only the newest load is drawn. `activeLoad` is null while none is in progress.
    const load = this.activeLoad = {};
    const [from, to] = this.timeRange.bounds().map(Math.floor);
    try {
      const { records } = await get('api/last', { match: 'metrics/#', except: `metrics/docker/#|${SERIES_TOPICS}` });
      const numeric = records.map(parseRecord).filter((record) => isNumber(record?.payload.value));
      const charted = [...this.series.selected(), ...numeric.slice(0, MAX_CHARTS)];
      const match = charted.map(({ topic }) => topic);
      const responses = [];
      for (let index = 0; index < match.length; index += MAX_PATTERNS) {
        const patterns = match.slice(index, index + MAX_PATTERNS).join('|');
        responses.push(await loadHistory({ match: patterns, from, to, fields: 'value', name: (topic) => topic }));
      }
      if (load !== this.activeLoad) return;
      this.draw(charted, responses, { from, to });
      this.overflowList.replaceChildren(...numeric.slice(MAX_CHARTS).map(({ topic, time, payload }) => el('li', {}, `${topic} ${formatValue(payload.value, payload.unit)} at ${formatTime(time)}`)));
      setText(this.statusLine, '');
    } catch (error) {
      setText(this.statusLine, `Cannot load the history: ${error.message}`);
    }
    if (load === this.activeLoad) this.activeLoad = null;
    this.statusLine.hidden = !this.statusLine.textContent;
  }

  draw(records, responses, bounds) {
    const lines = new Map(responses.flatMap((response) => [...response.lines]));
    const step = Math.max(1000, ...responses.map((response) => response.step));
    syncChildren(this.list, records.map((record) => {
      const { topic, payload } = record;
      if (!this.charts.has(topic)) this.addChart(record);
      const points = lines.get(`${topic}/value`) ?? [];
      const editor = this.editors.get(topic);
      editor.highest = Math.max(payload.value, ...points.map((point) => point.at(-1)));
      const chart = this.charts.get(topic);
      chart.set({ ...bounds, step, lines: [points], limits: editor.rules().flatMap(thresholdLine) });
      return chart.root;
    }));
  }

  addChart({ topic, payload: { unit }, title = topic, labels, rule = topic.split('/').slice(1).join('-') }) {
    const onHover = (time) => this.charts.forEach((chart) => chart.setCursor(time));
    const onSelect = (from, to) => this.timeRange.selectRange(from, to);
    const chart = new Chart({ title, lines: [title], format: (value) => formatValue(value, unit), minScale: labels === undefined ? 1 : 0.001, latest: true, onHover, onSelect });
    const editor = new ThresholdEditor(this.store, topic, rule);
    if (labels !== undefined) {
      chart.root.append(el('p', { class: 'labels' }, labels));
      editor.root.append(el('button', { type: 'button', onclick: () => this.series.toggle(topic) }, 'Close'));
    }
    chart.root.append(editor.root);
    this.charts.set(topic, chart);
    this.editors.set(topic, editor);
  }

  update() { this.editors.forEach((editor) => editor.update()); }

  dispose() {
    clearInterval(this.timer);
    this.series.dispose();
  }
}
