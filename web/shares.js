// Shows how much each container of a machine used in a span of time, in a stacked chart and in a list. The container
// that used most comes first.

import { get } from './api.js';
import { Chart } from './chart.js';
import { el, setAttribute } from './dom.js';
import { bytes, percent, rate } from './format.js';
import { isNumber } from './records.js';
import { about, plain } from './topics.js';

// Memory is shown in bytes, because percentages of each container's own limit cannot be added.
const KINDS = {
  cpu: { name: 'CPU', title: 'CPU, in percent of the host', show: percent, least: 2 },
  memory: { name: 'Memory', show: bytes, least: 1 << 20, binary: true },
  network: { name: 'Network', show: rate, least: 1000 },
  disk: { name: 'Disk', show: rate, least: 1000 },
};
// The number of containers that have a colour of their own. The others are drawn as one.
const COLOURS = 8;
const POINTS = 289;

const colour = (place) => `share-${place < COLOURS ? place : 'rest'}`;

/** Draws lines as areas on top of each other. The first line is the sum of all. */
class Stack extends Chart {
  line(points, n) {
    return super.line(points, n).filter((path) => path.classList.contains('band')).map((path) => {
      path.setAttribute('class', `share ${colour(this.places[n])}`);
      return path;
    });
  }

  said(near) {
    const [sum] = near;
    const largest = near.map((point, n) => point && [point[4], this.names[n]]).filter(Boolean).sort(([a], [b]) => b - a);
    return [sum && `all ${this.show(sum[3])}`, ...largest.slice(0, 3).map(([value, name]) => `${name} ${this.show(value)}`)].filter(Boolean);
  }
}

// The selected resource: CPU, memory, network or disk. It is kept until the page is closed.
let kind = 'cpu';

export class Shares {
  /** `aim` is called with the time at the pointer, as for every chart. `changed` is called when the user selects a
   * kind. */
  constructor(store, producer, { span, aim, changed }) {
    Object.assign(this, { store, producer, span });
    const choose = (name) => { this.choose(name); changed(); };
    this.buttons = Object.entries(KINDS).map(([name, one]) => el('button', { type: 'button', onclick: () => choose(name) }, one.name));
    this.list = el('tbody');
    this.place = el('div');
    this.aim = aim;
    this.root = el('section', { class: 'card shares', 'aria-label': 'What containers used' },
      el('div', { class: 'tools' }, el('h2', {}, 'Which containers used most'), el('div', { class: 'ranges', role: 'group' }, this.buttons)),
      this.place,
      el('div', { class: 'scroll' }, el('table', {}, el('thead', {}, el('tr', {}, ['Container', 'Mean', 'Highest'].map((name) => el('th', {}, name)))), this.list)));
    this.choose(kind);
  }

  choose(name) {
    kind = name;
    Object.keys(KINDS).forEach((one, place) => setAttribute(this.buttons[place], 'aria-pressed', String(one === name)));
    const { title = KINDS[name].name, show, least, binary } = KINDS[name];
    this.chart = new Stack({ title, lines: [], show, least, binary, aim: this.aim, pick: (from, to) => this.span.pick(from, to) });
    this.place.replaceChildren(this.chart.root);
  }

  /** Loads the data of the selected kind. CPU use is shown in percent of the host's `cpus`. */
  async load(cpus) {
    const asked = [kind, this.span.chosen];
    const [from, to] = this.span.ends().map(Math.floor);
    // The total of the machine is loaded only for CPU and memory. For network and disk, the values of the containers
    // are not parts of the machine's value.
    const whole = ['cpu', 'memory'].includes(kind) ? `|metrics/docker/${this.producer}/${kind}` : '';
    const match = `metrics/docker/${this.producer}/+/${kind}${whole}`;
    const behind = this.store.behind(this.producer) || undefined;
    const fields = kind === 'memory' ? 'value,bytes' : 'value';
    const { series, step } = await get('api/history', { match, from, to, points: POINTS, fields, behind });
    if (asked[0] !== kind || asked[1] !== this.span.chosen) return;
    // Memory in bytes is used where it is known. Summaries of samples (rollups) contain it only in percent.
    const exact = new Set(series.filter(({ field }) => field === 'bytes').map(({ topic }) => topic));
    const wanted = series.filter(({ topic, field }) => (field === 'bytes') === exact.has(topic));
    const used = wanted.map(({ topic, field, points }) => this.used(about(topic).container, field, points.filter((point) => point.every(isNumber)), cpus));
    used.sort((a, b) => b.mean - a.mean);
    this.draw(used.filter(({ container }) => container), { from, to, step });
    this.listAll(used);
  }

  used(container, field, points, cpus) {
    const thing = container ? this.store.containers.get(`${this.producer}/${container}`) : this.store.hosts.get(this.producer);
    const limit = thing?.metrics.memory?.limit_bytes;
    const factor = kind === 'memory' && field === 'value' ? (limit ?? 0) / 100 : 1 / (kind === 'cpu' ? cpus : 1);
    const values = points.map(([at, value, , highest]) => [at, value * factor, highest * factor]);
    const mean = values.reduce((sum, [, value]) => sum + value, 0) / Math.max(1, values.length);
    return { container, values, mean, highest: Math.max(0, ...values.map(([, , highest]) => highest)) };
  }

  draw(used, { from, to, step }) {
    const shown = used.slice(0, COLOURS).map((one) => ({ name: plain(one.container), of: [one] }));
    if (used.length > COLOURS) shown.push({ name: 'others', of: used.slice(COLOURS) });
    const begin = (at) => from + Math.floor((at - from) / step) * step;
    // Every line needs a point at every time, because each line is drawn on top of the one below it.
    const times = [...new Set(used.flatMap(({ values }) => values.map(([at]) => begin(at))))].sort((a, b) => a - b);
    const sums = new Map(times.map((at) => [at, 0]));
    const lines = shown.map(({ of }) => {
      const own = new Map();
      for (const [at, value] of of.flatMap(({ values }) => values)) own.set(begin(at), (own.get(begin(at)) ?? 0) + value);
      return times.map((at) => {
        const under = sums.get(at);
        const value = own.get(at) ?? 0;
        sums.set(at, under + value);
        return [at, under + value, under, under + value, value];
      });
    });
    this.chart.names = shown.map(({ name }) => name).reverse();
    this.chart.places = shown.map((_, place) => place).reverse();
    this.chart.set({ from, to, step, lines: lines.reverse() });
  }

  /** Lists the containers, and what the machine used outside of them. */
  listAll(used) {
    const { show } = KINDS[kind];
    const containers = used.filter(({ container }) => container);
    const rows = containers.map(({ container, mean, highest }, place) => [mean, highest,
      el('i', { class: `swatch ${colour(place)}`, 'aria-hidden': 'true' }),
      el('a', { class: 'name', href: `#/c/${encodeURIComponent(this.producer)}/${encodeURIComponent(container)}` }, plain(container))]);
    const whole = used.find(({ container }) => !container);
    if (whole) {
      // The mean of a container covers only the time in which it existed, so it is scaled to the whole span.
      const share = ({ mean, values }) => mean * Math.min(1, values.length / Math.max(1, whole.values.length));
      const rest = whole.mean - containers.reduce((sum, one) => sum + share(one), 0);
      rows.push([Math.max(0, rest), undefined, el('span', { class: 'quiet' }, 'Outside containers')]);
    }
    rows.sort(([a], [b]) => b - a);
    this.list.replaceChildren(...rows.map(([mean, highest, ...who]) => el('tr', {},
      el('td', {}, el('span', { class: 'who' }, who)),
      el('td', {}, show(mean)), el('td', {}, highest === undefined ? '' : show(highest)))));
  }
}
