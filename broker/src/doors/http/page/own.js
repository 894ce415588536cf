// The view of the user's own metrics: every topic under metrics/ that no producer writes, with its chart and its
// limits.

import { get, isClosed } from './api.js';
import { Chart } from './chart.js';
import { arrange, el, setText } from './dom.js';
import { inUnit, moment } from './format.js';
import { history } from './history.js';
import { Limits, drawn } from './limits.js';
import { isNumber, read } from './records.js';
import { Span } from './span.js';

// The interval in milliseconds at which topics and their history are loaded.
const EVERY = 10000;
// The maximum number of charts. For further topics, only the newest value is shown.
const CHARTS = 24;
// The maximum number of patterns in one request.
const PATTERNS = 16;

export class Own {
  constructor(store) {
    Object.assign(this, { store, title: 'Metrics', charts: new Map(), limits: new Map() });
    this.span = new Span(store, () => this.load());
    this.trouble = el('p', { class: 'none', role: 'status', hidden: true });
    this.list = el('section', { class: 'charts', 'aria-label': 'Your metrics' });
    this.further = el('ul');
    const address = `${location.origin}${location.pathname}metrics/shop/orders`;
    this.root = el('div', { class: 'stack-large' },
      el('div', { class: 'heading' }, el('h1', {}, 'Your metrics'), this.span.root), this.trouble, this.list, this.further,
      el('section', { class: 'card padded' },
        el('h2', {}, 'Send a number'),
        el('p', { class: 'quiet' }, 'Any script can send a number. Its chart appears here a moment later.'),
        el('pre', {}, el('code', {}, `curl ${isClosed() ? '--oauth2-bearer KEY ' : ''}-d 42 ${address}`))));
    this.load();
    this.timer = setInterval(() => this.span.isFixed || this.load(), EVERY);
  }

  async load() {
    await this.store.clocked;
    const { chosen } = this.span;
    const [from, to] = this.span.ends().map(Math.floor);
    try {
      const { records } = await get('api/last', { match: 'metrics/#', except: 'metrics/docker/#' });
      const known = records.map(read).filter((record) => isNumber(record?.payload.value));
      const shown = known.slice(0, CHARTS);
      const match = shown.map(({ topic }) => topic);
      const answers = [];
      for (let at = 0; at < match.length; at += PATTERNS) {
        const some = match.slice(at, at + PATTERNS).join('|');
        answers.push(await history({ match: some, from, to, fields: 'value', name: (topic) => topic }));
      }
      if (chosen !== this.span.chosen) return;
      this.draw(shown, answers, { from, to });
      this.further.replaceChildren(...known.slice(CHARTS).map(({ topic, time, payload }) => el('li', {}, `${topic} ${inUnit(payload.value, payload.unit)} at ${moment(time)}`)));
      setText(this.trouble, known.length ? '' : 'You have not sent any numbers yet.');
    } catch (error) {
      setText(this.trouble, `No history: ${error.message}`);
    }
    this.trouble.hidden = !this.trouble.textContent;
  }

  draw(records, answers, ends) {
    const lines = new Map(answers.flatMap((answer) => [...answer.lines]));
    const step = Math.max(1000, ...answers.map((answer) => answer.step));
    arrange(this.list, records.map(({ topic, payload }) => {
      if (!this.charts.has(topic)) this.add(topic, payload.unit);
      const points = lines.get(`${topic}/value`) ?? [];
      const limits = this.limits.get(topic);
      limits.highest = Math.max(payload.value, ...points.map((point) => point.at(-1)));
      const chart = this.charts.get(topic);
      chart.set({ ...ends, step, lines: [points], limits: limits.rules().flatMap(drawn) });
      return chart.root;
    }));
  }

  add(topic, unit) {
    const aim = (at) => this.charts.forEach((chart) => chart.point(at));
    const pick = (from, to) => this.span.pick(from, to);
    const chart = new Chart({ title: topic, lines: [topic], show: (value) => inUnit(value, unit), least: 1, latest: true, aim, pick });
    const limits = new Limits(this.store, topic);
    chart.root.append(limits.root);
    this.charts.set(topic, chart);
    this.limits.set(topic, limits);
  }

  update() { this.limits.forEach((limits) => limits.update()); }

  end() { clearInterval(this.timer); }
}
