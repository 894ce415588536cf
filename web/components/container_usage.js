// Shows how much each container of a host used in a time range, in a stacked chart and in a list. The container that
// used most comes first.

import { get } from '../lib/api.js';
import { el, setAttribute } from '../lib/dom.js';
import { formatBytes, formatPercent, formatRate } from '../lib/format.js';
import { isNumber } from '../lib/records.js';
import { decodeLevel, parseTopic } from '../lib/topics.js';
import { Chart } from './chart.js';

// Memory is shown in bytes, because percentages of each container's own limit cannot be added.
const RESOURCES = {
  cpu: { name: 'CPU', title: 'CPU (% of host)', format: formatPercent, minScale: 2 },
  memory: { name: 'Memory', format: formatBytes, minScale: 1 << 20, binary: true },
  network: { name: 'Network', format: formatRate, minScale: 1000 },
  disk: { name: 'Disk', format: formatRate, minScale: 1000 },
};
// The number of containers that have a color of their own. The others are drawn as one.
const MAX_COLORS = 8;
const MAX_POINTS = 289;

const colorClass = (rank) => `series-${rank < MAX_COLORS ? rank : 'other'}`;

/** Draws a stacked area chart. The first line is the sum of all. */
class StackedChart extends Chart {
  ranks = [];

  drawLine(points, n) {
    return super.drawLine(points, n).filter((path) => path.classList.contains('band')).map((path) => {
      path.setAttribute('class', `stacked-area ${colorClass(this.ranks[n])}`);
      return path;
    });
  }

  legendParts(nearestPoints) {
    const [sum] = nearestPoints;
    const largest = nearestPoints.map((point, n) => point && [point[4], this.names[n]]).filter(Boolean).sort(([a], [b]) => b - a);
    return [sum && `total ${this.format(sum[3])}`, ...largest.slice(0, 3).map(([value, name]) => `${name} ${this.format(value)}`)].filter(Boolean);
  }
}

// The selected resource: CPU, memory, network or disk. It is kept until the page is closed.
let resource = 'cpu';

export class ContainerUsage {
  /** `onHover` is called with the time at the pointer, as for every chart. `onChange` is called when the user selects a
   * resource. */
  constructor(store, producer, { timeRange, onHover, onChange }) {
    this.store = store;
    this.producer = producer;
    this.timeRange = timeRange;
    const select = (name) => { this.select(name); onChange(); };
    this.buttons = Object.entries(RESOURCES).map(([name, item]) => el('button', { type: 'button', onclick: () => select(name) }, item.name));
    this.list = el('tbody');
    this.chartSlot = el('div');
    this.onHover = onHover;
    this.root = el('section', { class: 'card container-usage', 'aria-label': 'Usage by container' },
      el('div', { class: 'toolbar' }, el('h2', {}, 'Usage by container'), el('div', { class: 'ranges', role: 'group' }, this.buttons)),
      this.chartSlot,
      el('div', { class: 'scroll' }, el('table', {}, el('thead', {}, el('tr', {}, ['Container', 'Mean', 'Max'].map((name) => el('th', {}, name)))), this.list)));
    this.select(resource);
  }

  select(name) {
    resource = name;
    Object.keys(RESOURCES).forEach((item, index) => setAttribute(this.buttons[index], 'aria-pressed', String(item === name)));
    const { title = RESOURCES[name].name, format, minScale, binary } = RESOURCES[name];
    this.chart = new StackedChart({ title, lines: [], format, minScale, binary, onHover: this.onHover, onSelect: (from, to) => this.timeRange.selectRange(from, to) });
    this.chartSlot.replaceChildren(this.chart.root);
  }

  /** Loads the data of the selected resource. CPU use is shown in percent of the host's `cpus`. */
  async load(cpus) {
    const requested = [resource, this.timeRange.selected];
    const [from, to] = this.timeRange.bounds().map(Math.floor);
    // The total of the host is loaded only for CPU and memory. For network and disk, the values of the containers are
    // not parts of the host's value.
    const hostTotal = ['cpu', 'memory'].includes(resource) ? `|metrics/docker/${this.producer}/${resource}` : '';
    const match = `metrics/docker/${this.producer}/+/${resource}${hostTotal}`;
    const clockOffset = this.store.clockOffset(this.producer) || undefined;
    const fields = resource === 'memory' ? 'value,bytes' : 'value';
    const { series, step } = await get('api/history', { match, from, to, points: MAX_POINTS, fields, behind: clockOffset });
    if (requested[0] !== resource || requested[1] !== this.timeRange.selected) return;
    // Memory in bytes is used where it is known. Rollups that an upgrade has imported have it only in percent.
    const topicsWithBytes = new Set(series.filter(({ field }) => field === 'bytes').map(({ topic }) => topic));
    const usable = series.filter(({ topic, field }) => (field === 'bytes') === topicsWithBytes.has(topic));
    const usages = usable.map(({ topic, field, points }) => this.summarize(parseTopic(topic).container, field, points.filter((point) => point.every(isNumber)), cpus));
    usages.sort((a, b) => b.mean - a.mean);
    this.draw(usages.filter(({ container }) => container), { from, to, step });
    this.renderTable(usages);
  }

  summarize(container, field, points, cpus) {
    const entity = container ? this.store.containers.get(`${this.producer}/${container}`) : this.store.hosts.get(this.producer);
    const limit = entity?.metrics.memory?.limit_bytes;
    const factor = resource === 'memory' && field === 'value' ? (limit ?? 0) / 100 : 1 / (resource === 'cpu' ? cpus : 1);
    const values = points.map(([time, value, , highest]) => [time, value * factor, highest * factor]);
    const mean = values.reduce((sum, [, value]) => sum + value, 0) / Math.max(1, values.length);
    return { container, values, mean, highest: Math.max(0, ...values.map(([, , highest]) => highest)) };
  }

  draw(usages, { from, to, step }) {
    const groups = usages.slice(0, MAX_COLORS).map((item) => ({ name: decodeLevel(item.container), members: [item] }));
    if (usages.length > MAX_COLORS) groups.push({ name: 'others', members: usages.slice(MAX_COLORS) });
    const stepStart = (time) => from + Math.floor((time - from) / step) * step;
    // Every line needs a point at every time, because each line is drawn on top of the one below it.
    const times = [...new Set(usages.flatMap(({ values }) => values.map(([time]) => stepStart(time))))].sort((a, b) => a - b);
    const sums = new Map(times.map((time) => [time, 0]));
    const lines = groups.map(({ members }) => {
      const groupSums = new Map();
      for (const [time, value] of members.flatMap(({ values }) => values)) groupSums.set(stepStart(time), (groupSums.get(stepStart(time)) ?? 0) + value);
      return times.map((time) => {
        const base = sums.get(time);
        const value = groupSums.get(time) ?? 0;
        sums.set(time, base + value);
        return [time, base + value, base, base + value, value];
      });
    });
    this.chart.names = groups.map(({ name }) => name).reverse();
    this.chart.ranks = groups.map((_, rank) => rank).reverse();
    this.chart.set({ from, to, step, lines: lines.reverse() });
  }

  /** Lists the containers, and what the host used outside of them. */
  renderTable(usages) {
    const { format } = RESOURCES[resource];
    const containers = usages.filter(({ container }) => container);
    const rows = containers.map(({ container, mean, highest }, rank) => [mean, highest,
      el('i', { class: `swatch ${colorClass(rank)}`, 'aria-hidden': 'true' }),
      el('a', { class: 'name', href: `#/c/${encodeURIComponent(this.producer)}/${encodeURIComponent(container)}` }, decodeLevel(container))]);
    const hostTotal = usages.find(({ container }) => !container);
    if (hostTotal) {
      // The mean of a container covers only the time in which it existed, so it is scaled to the whole range.
      const weightedMean = ({ mean, values }) => mean * Math.min(1, values.length / Math.max(1, hostTotal.values.length));
      const rest = hostTotal.mean - containers.reduce((sum, item) => sum + weightedMean(item), 0);
      rows.push([Math.max(0, rest), undefined, el('span', { class: 'muted' }, 'Outside containers')]);
    }
    rows.sort(([a], [b]) => b - a);
    this.list.replaceChildren(...rows.map(([mean, highest, ...label]) => el('tr', {},
      el('td', {}, el('span', { class: 'container-name' }, label)),
      el('td', {}, format(mean)), el('td', {}, highest === undefined ? '' : format(highest)))));
  }
}
