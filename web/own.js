// The view of the other metrics, with their charts and limits: the user's own numbers, and the series that are selected
// in their list.

import { get, isClosed } from './api.js';
import { Chart } from './chart.js';
import { arrange, el, setText } from './dom.js';
import { inUnit, moment } from './format.js';
import { history } from './history.js';
import { Limits, drawn } from './limits.js';
import { isNumber, read } from './records.js';
import { SERIES, SeriesList } from './series.js';
import { CLI } from './settings.js';
import { Span } from './span.js';

// The interval in milliseconds at which topics and their history are loaded.
const EVERY = 10000;
// The maximum number of charts. For further topics, only the newest value is shown.
const CHARTS = 24;
// The maximum number of patterns in one request.
const PATTERNS = 16;

/** Creates the card that says how to send metrics to this broker. */
function instructions() {
  const home = `${location.origin}${location.pathname}`.replace(/\/$/, '');
  const step = (text, ...commands) => [el('p', { class: 'quiet' }, text), el('pre', {}, el('code', {}, commands.filter(Boolean).join('\n')))];
  return el('section', { class: 'card padded' },
    el('h2', {}, 'Send a number'),
    ...(isClosed() ? step('A sender needs a key. Create one on the broker’s host:', `KEY=$(${CLI} keys add sender --permission 'write metrics/#')`) : []),
    ...step('Any script can send a number. Its chart appears here a moment later.', `curl ${isClosed() ? '--oauth2-bearer "$KEY" ' : ''}-d 42 ${home}/metrics/shop/orders`),
    ...step('An application that uses OpenTelemetry needs these variables:',
      `export OTEL_EXPORTER_OTLP_ENDPOINT=${home} OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf`,
      isClosed() && 'export OTEL_EXPORTER_OTLP_HEADERS="Authorization=Bearer%20$KEY"'),
    ...step('To scrape a Prometheus exporter, add it to AKLight’s environment (deploy/.env with Docker), and restart AKLight:', 'AKLIGHT_SCRAPE=NAME=URL'));
}

export class Own {
  constructor(store) {
    Object.assign(this, { store, title: 'Metrics', charts: new Map(), limits: new Map() });
    this.span = new Span(store, () => this.load());
    this.trouble = el('p', { class: 'none', role: 'status', hidden: true });
    this.list = el('section', { class: 'charts', 'aria-label': 'Your metrics' });
    this.further = el('ul');
    // The history of a long span changes little with one sample.
    this.series = new SeriesList(store, (isByUser) => (isByUser || (this.span.isLive && !this.newest)) && this.load());
    this.root = el('div', { class: 'stack-large' },
      el('div', { class: 'heading' }, el('h1', {}, 'Metrics'), this.span.root), this.trouble, this.list, this.further, this.series.root,
      instructions());
    this.load();
    this.timer = setInterval(() => this.span.isFixed || this.newest || this.load(), EVERY);
  }

  async load() {
    await this.store.clocked;
    // Only the newest load is drawn. `newest` is null while none is under way.
    const load = this.newest = {};
    const [from, to] = this.span.ends().map(Math.floor);
    try {
      const { records } = await get('api/last', { match: 'metrics/#', except: `metrics/docker/#|${SERIES}` });
      const known = records.map(read).filter((record) => isNumber(record?.payload.value));
      const shown = [...this.series.selected(), ...known.slice(0, CHARTS)];
      const match = shown.map(({ topic }) => topic);
      const answers = [];
      for (let at = 0; at < match.length; at += PATTERNS) {
        const some = match.slice(at, at + PATTERNS).join('|');
        answers.push(await history({ match: some, from, to, fields: 'value', name: (topic) => topic }));
      }
      if (load !== this.newest) return;
      this.draw(shown, answers, { from, to });
      this.further.replaceChildren(...known.slice(CHARTS).map(({ topic, time, payload }) => el('li', {}, `${topic} ${inUnit(payload.value, payload.unit)} at ${moment(time)}`)));
      setText(this.trouble, '');
    } catch (error) {
      setText(this.trouble, `No history: ${error.message}`);
    }
    if (load === this.newest) this.newest = null;
    this.trouble.hidden = !this.trouble.textContent;
  }

  draw(records, answers, ends) {
    const lines = new Map(answers.flatMap((answer) => [...answer.lines]));
    const step = Math.max(1000, ...answers.map((answer) => answer.step));
    arrange(this.list, records.map((record) => {
      const { topic, payload } = record;
      if (!this.charts.has(topic)) this.add(record);
      const points = lines.get(`${topic}/value`) ?? [];
      const limits = this.limits.get(topic);
      limits.highest = Math.max(payload.value, ...points.map((point) => point.at(-1)));
      const chart = this.charts.get(topic);
      chart.set({ ...ends, step, lines: [points], limits: limits.rules().flatMap(drawn) });
      return chart.root;
    }));
  }

  add({ topic, payload: { unit }, title = topic, labels, rule = topic.split('/').slice(1).join('-') }) {
    const aim = (at) => this.charts.forEach((chart) => chart.point(at));
    const pick = (from, to) => this.span.pick(from, to);
    const chart = new Chart({ title, lines: [title], show: (value) => inUnit(value, unit), least: labels === undefined ? 1 : 0.001, latest: true, aim, pick });
    const limits = new Limits(this.store, topic, rule);
    if (labels !== undefined) {
      chart.root.append(el('p', { class: 'labels' }, labels));
      limits.root.append(el('button', { type: 'button', onclick: () => this.series.toggle(topic) }, 'Close'));
    }
    chart.root.append(limits.root);
    this.charts.set(topic, chart);
    this.limits.set(topic, limits);
  }

  update() { this.limits.forEach((limits) => limits.update()); }

  end() {
    clearInterval(this.timer);
    this.series.end();
  }
}
