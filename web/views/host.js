// The view of one host: its charts, and which of its containers used the most resources in the time range.

import { Chart } from '../components/chart.js';
import { ContainerUsage } from '../components/container_usage.js';
import { TimeRangePicker } from '../components/time_range.js';
import { el, setAttribute, setText } from '../lib/dom.js';
import { formatBytes, formatPercent, formatRate } from '../lib/format.js';
import { loadHistory, loadLatestPayload } from '../lib/history.js';
import { decodeLevel } from '../lib/topics.js';

// History is not reloaded if the time range is fixed.
const POLL_INTERVAL_MS = 10000;

export class HostView {
  constructor(store, producer) {
    this.store = store;
    this.producer = producer;
    this.cpus = 1;
    this.title = decodeLevel(producer);
    this.timeRange = new TimeRangePicker(store, () => this.load());
    this.statusLine = el('p', { class: 'message', role: 'status', hidden: true });
    const onHover = (time) => [...this.charts.map(({ chart }) => chart), this.usage.chart].forEach((chart) => chart.setCursor(time));
    const onSelect = (from, to) => this.timeRange.selectRange(from, to);
    const createChart = (keys, options) => ({ keys, chart: new Chart({ onHover, onSelect, ...options }) });
    const memoryDetail = (value) => {
      const limit = store.hosts.get(producer)?.metrics.memory?.limit_bytes;
      return limit ? ` · ${formatBytes(value / 100 * limit)} of ${formatBytes(limit)}` : '';
    };
    this.charts = [
      createChart(['cpu/value'], { title: 'CPU', lines: ['CPU'], format: formatPercent, minScale: 10, detail: () => ` of ${this.cpus} CPU` }),
      createChart(['memory/value'], { title: 'Memory', lines: ['Memory'], format: formatPercent, minScale: 10, detail: memoryDetail }),
      createChart(['network/rx_bytes_s', 'network/tx_bytes_s'], { title: 'Network', lines: ['↓', '↑'], format: formatRate, minScale: 1000 }),
      createChart(['disk/read_bytes_s', 'disk/written_bytes_s'], { title: 'Disk', lines: ['read', 'write'], format: formatRate, minScale: 1000 }),
    ];
    this.usage = new ContainerUsage(store, producer, { timeRange: this.timeRange, onHover, onChange: () => this.load() });
    this.chartGrid = el('section', { class: 'charts', 'aria-label': 'Charts' }, this.charts.map(({ chart }) => chart.root));
    this.root = el('div', { class: 'stack-large' },
      el('div', { class: 'heading' }, el('a', { class: 'back', href: '#/' }, '‹ Overview'), el('h1', {}, this.title), this.timeRange.root),
      this.statusLine, this.chartGrid, this.usage.root);
    this.load();
    this.timer = setInterval(() => this.timeRange.isFixed || this.load(), POLL_INTERVAL_MS);
  }

  async load() {
    await this.store.clockReady;
    const { selected, minutes } = this.timeRange;
    const [from, to] = this.timeRange.bounds().map(Math.floor);
    setAttribute(this.chartGrid, 'aria-busy', 'true');
    try {
      // The stored values are in percent of one CPU. A host is shown in percent of all its CPUs.
      const latest = await loadLatestPayload(`metrics/docker/${this.producer}/cpu`);
      const cpus = [latest.limit_cpus, latest.cpus, 1].find((count) => Number.isFinite(count) && count > 0);
      const request = loadHistory({ match: `metrics/docker/${this.producer}/+`, from, to, clockOffset: this.store.clockOffset(this.producer) });
      const [{ lines, step }] = await Promise.all([request, this.usage.load(cpus)]);
      if (selected !== this.timeRange.selected) return;
      this.cpus = cpus;
      lines.set('cpu/value', lines.get('cpu/value')?.map(([time, ...values]) => [time, ...values.map((value) => value / cpus)]));
      this.charts.forEach(({ keys, chart }) => chart.set({ from, to, step, lines: keys.map((key) => lines.get(key) ?? []) }));
      setAttribute(this.chartGrid, 'data-minutes', minutes);
      setText(this.statusLine, '');
    } catch (error) {
      setText(this.statusLine, `Cannot load the history: ${error.message}`);
    }
    this.statusLine.hidden = !this.statusLine.textContent;
    setAttribute(this.chartGrid, 'aria-busy', null);
  }

  update() {}

  dispose() { clearInterval(this.timer); }
}
