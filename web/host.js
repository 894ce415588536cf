// The view of one machine: its charts, and which of its containers used most in the time shown.

import { Chart } from './chart.js';
import { el, setAttribute, setText } from './dom.js';
import { bytes, percent, rate } from './format.js';
import { history, newestPayload } from './history.js';
import { Shares } from './shares.js';
import { Span } from './span.js';
import { plain } from './topics.js';

// The interval in milliseconds at which history is loaded again, unless the time shown is fixed.
const EVERY = 10000;

export class HostView {
  constructor(store, [producer]) {
    Object.assign(this, { store, producer, cpus: 1, title: plain(producer) });
    this.span = new Span(store, () => this.load());
    this.trouble = el('p', { class: 'none', role: 'status', hidden: true });
    const aim = (at) => [...this.charts.map(({ chart }) => chart), this.shares.chart].forEach((chart) => chart.point(at));
    const pick = (from, to) => this.span.pick(from, to);
    const make = (wanted, options) => ({ wanted, chart: new Chart({ aim, pick, ...options }) });
    const memory = (value) => {
      const limit = store.hosts.get(producer)?.metrics.memory?.limit_bytes;
      return limit ? ` · ${bytes(value / 100 * limit)} of ${bytes(limit)}` : '';
    };
    this.charts = [
      make(['cpu/value'], { title: 'CPU', lines: ['CPU'], show: percent, least: 10, detail: () => ` of ${this.cpus} CPU` }),
      make(['memory/value'], { title: 'Memory', lines: ['Memory'], show: percent, least: 10, detail: memory }),
      make(['network/rx_bytes_s', 'network/tx_bytes_s'], { title: 'Network', lines: ['↓', '↑'], show: rate, least: 1000 }),
      make(['disk/read_bytes_s', 'disk/written_bytes_s'], { title: 'Disk', lines: ['read', 'written'], show: rate, least: 1000 }),
    ];
    this.shares = new Shares(store, producer, { span: this.span, aim, changed: () => this.load() });
    this.plots = el('section', { class: 'charts', 'aria-label': 'Charts' }, this.charts.map(({ chart }) => chart.root));
    this.root = el('div', { class: 'stack-large' },
      el('div', { class: 'heading' }, el('a', { class: 'back', href: '#/' }, '‹ Overview'), el('h1', {}, this.title), this.span.root),
      this.trouble, this.plots, this.shares.root);
    this.load();
    this.timer = setInterval(() => this.span.isFixed || this.load(), EVERY);
  }

  async load() {
    await this.store.clocked;
    const { chosen, minutes } = this.span;
    const [from, to] = this.span.ends().map(Math.floor);
    setAttribute(this.plots, 'aria-busy', 'true');
    try {
      // The stored values are in percent of one CPU. A host is shown in percent of all its CPUs.
      const newest = await newestPayload(`metrics/docker/${this.producer}/cpu`);
      const cpus = [newest.limit_cpus, newest.cpus, 1].find((count) => Number.isFinite(count) && count > 0);
      const asked = history({ match: `metrics/docker/${this.producer}/+`, from, to, behind: this.store.behind(this.producer) });
      const [{ lines, step }] = await Promise.all([asked, this.shares.load(cpus)]);
      if (chosen !== this.span.chosen) return;
      this.cpus = cpus;
      lines.set('cpu/value', lines.get('cpu/value')?.map(([at, ...values]) => [at, ...values.map((value) => value / cpus)]));
      this.charts.forEach(({ wanted, chart }) => chart.set({ from, to, step, lines: wanted.map((key) => lines.get(key) ?? []) }));
      setAttribute(this.plots, 'data-minutes', minutes);
      setText(this.trouble, '');
    } catch (error) {
      setText(this.trouble, `No history: ${error.message}`);
    }
    this.trouble.hidden = !this.trouble.textContent;
    setAttribute(this.plots, 'aria-busy', null);
  }

  update() {}

  end() { clearInterval(this.timer); }
}
