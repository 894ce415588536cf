// A chart of values over time. Each line has a band from the lowest to the highest value of each step. Limits are drawn
// as lines. The values at the pointer are shown as text. The arrow keys select a time, too.
//
// Points are [time, mean, least, greatest]. If no points arrived for several steps, the line has a gap.

import { el, setText, svg } from './dom.js';
import { moment } from './format.js';
import { heights, hole, moments } from './scale.js';

const HEIGHT = 170;
// The minimum distance in pixels that the pressed pointer must move to select a span of time. A shorter movement is a
// click.
const DRAGGED = 8;
const SIDE = { left: 64, right: 10, top: 8, bottom: 22 };

// A limit, such as the memory limit of a container, is drawn if it is at most this many times the highest value, or if
// it fits on the smallest scale.
const LIMIT_IN_SIGHT = 2.5;

export class Chart {
  /** `lines` are the names of the lines. `show` formats a value. `least` is the minimum for the top of the scale. With
   * `latest`, the newest value is shown regardless of its age. `aim` is called with the time at the pointer, or with
   * null. `pick` is called with both ends of a span of time that was selected with the pointer. */
  constructor({ title, lines, show, least = 1, binary = false, latest = false, detail, aim, pick }) {
    Object.assign(this, { title, names: lines, show, least, binary, latest, detail, aim, pick, width: 0, data: null, at: null, grabbed: null });
    this.reading = el('output', { class: 'reading' });
    this.plot = svg('svg', { class: 'plot', height: HEIGHT, tabindex: '0', role: 'img' });
    this.root = el('figure', { class: 'card chart' }, el('figcaption', {}, el('h3', {}, title), this.reading), this.plot);
    // Browsers also report a pointer movement when the chart below the pointer is redrawn. Such an event must not undo
    // a selection by the arrow keys.
    this.plot.addEventListener('pointermove', (event) => {
      if (event.movementX || event.movementY || this.at === null) this.aim(this.timeAt(event.offsetX));
    });
    this.plot.addEventListener('pointerleave', () => { this.grabbed = null; this.aim(null); });
    this.plot.addEventListener('pointerdown', (event) => { this.grabbed = pick ? event.offsetX : null; });
    this.plot.addEventListener('pointerup', (event) => this.drop(event.offsetX));
    this.plot.addEventListener('blur', () => this.aim(null));
    this.plot.addEventListener('keydown', (event) => this.key(event));
    new ResizeObserver(() => {
      const width = Math.floor(this.root.clientWidth - 2);
      if (width > 0 && width !== this.width) {
        this.width = width;
        this.draw();
      }
    }).observe(this.root);
  }

  /** Shows `lines` (the points of each line) between two times, with limits [value, name]. */
  set({ from, to, step, lines, limits = [] }) {
    this.data = { from, to, step, lines, limits };
    this.draw();
  }

  timeAt(x) {
    if (!this.data) return null;
    const { from, to } = this.data;
    const inner = this.width - SIDE.left - SIDE.right;
    return from + Math.min(1, Math.max(0, (x - SIDE.left) / inner)) * (to - from);
  }

  drop(x) {
    const grabbed = this.grabbed;
    this.grabbed = null;
    if (grabbed === null || Math.abs(x - grabbed) < DRAGGED) return this.drawPointer();
    this.pick(...[grabbed, x].map((end) => this.timeAt(end)).sort((a, b) => a - b));
  }

  key(event) {
    if (!this.data || !['ArrowLeft', 'ArrowRight', 'Escape'].includes(event.key)) return;
    event.preventDefault();
    const { from, to, step } = this.data;
    if (event.key === 'Escape') return this.aim(null);
    const move = (event.key === 'ArrowLeft' ? -1 : 1) * Math.max(step, (to - from) / 100);
    this.aim(Math.min(to, Math.max(from, (this.at ?? to) + move)));
  }

  /** Marks a time, or removes the mark if `at` is null. */
  point(at) {
    this.at = at;
    this.drawPointer();
  }

  draw() {
    if (!this.data || !this.width) return;
    const { from, to, lines, limits } = this.data;
    const highest = lines.flat().reduce((most, point) => Math.max(most, point[3]), 0);
    const inSight = limits.filter(([value]) => value > 0 && value <= Math.max(highest * LIMIT_IN_SIGHT, this.least));
    const lowest = lines.flat().reduce((least, point) => Math.min(least, point[2]), 0);
    const ticks = heights(lowest, Math.max(this.least, highest, ...inSight.map(([value]) => value)), 4, this.binary);
    const [bottom, top] = [ticks[0], ticks.at(-1)];
    this.x = (at) => SIDE.left + (this.width - SIDE.left - SIDE.right) * (at - from) / (to - from);
    this.y = (value) => HEIGHT - SIDE.bottom - (HEIGHT - SIDE.top - SIDE.bottom) * (value - bottom) / (top - bottom);
    const right = this.width - SIDE.right;
    const foot = HEIGHT - SIDE.bottom;
    const grid = ticks.flatMap((value) => [
      svg('line', { class: 'grid', x1: SIDE.left, x2: right, y1: this.y(value), y2: this.y(value) }),
      svg('text', { class: 'tick', x: SIDE.left - 8, y: this.y(value) + 4, 'text-anchor': 'end' }, this.show(value).replace(/(\.\d*?)0+(?= )/, '$1').replace(/\.(?= )/, '')),
    ]);
    const times = moments(from, to, Math.max(2, Math.floor((right - SIDE.left) / 90)));
    const along = times.filter(([at]) => this.x(at) < right - 14)
      .map(([at, text]) => svg('text', { class: 'tick', x: this.x(at), y: HEIGHT - 5, 'text-anchor': 'middle' }, text));
    const limited = inSight.flatMap(([value, name]) => [
      svg('line', { class: 'limit', x1: SIDE.left, x2: right, y1: this.y(value), y2: this.y(value) }),
      // The name of a limit is below its line if there is no room above it.
      svg('text', { class: 'limit-name', x: right - 4, y: this.y(value) + (this.y(value) < 24 ? 13 : -5), 'text-anchor': 'end' }, name),
    ]);
    const isEmpty = lines.every((points) => points.length === 0);
    const nothing = { class: 'nothing', x: (SIDE.left + right) / 2, y: (SIDE.top + foot) / 2, 'text-anchor': 'middle' };
    const drawn = isEmpty ? [svg('text', nothing, 'no samples in this time')] : lines.flatMap((points, n) => this.line(points, n));
    this.pointer = svg('g', { class: 'pointer' });
    this.plot.setAttribute('width', this.width);
    const ground = svg('line', { class: 'foot', x1: SIDE.left, x2: right, y1: foot, y2: foot });
    this.plot.replaceChildren(...grid, ...along, ground, ...drawn, ...limited, this.pointer);
    this.drawPointer();
  }

  line(points, n) {
    const runs = [];
    const longest = hole(points, Math.max(3 * this.data.step, 5000));
    points.forEach((point, at) => {
      if (at === 0 || point[0] - points[at - 1][0] > longest) runs.push([]);
      runs.at(-1).push(point);
    });
    const place = (at, value) => `${this.x(at).toFixed(1)} ${this.y(value).toFixed(1)}`;
    return runs.flatMap((run) => {
      const mean = run.map(([at, value]) => place(at, value)).join('L');
      const least = [...run].reverse().map(([at, , value]) => place(at, value)).join('L');
      const greatest = run.map(([at, , , value]) => place(at, value)).join('L');
      const foot = HEIGHT - SIDE.bottom;
      if (run.length === 1) return [svg('circle', { class: `dot line-${n}`, cx: this.x(run[0][0]), cy: this.y(run[0][1]), r: 2.5 })];
      return [
        n === 0 && svg('path', { class: `area line-${n}`, d: `M${this.x(run[0][0]).toFixed(1)} ${foot}L${mean}L${this.x(run.at(-1)[0]).toFixed(1)} ${foot}Z` }),
        svg('path', { class: `band line-${n}`, d: `M${greatest}L${least}Z` }),
        svg('path', { class: `line line-${n}`, d: `M${mean}` }),
      ].filter(Boolean);
    });
  }

  drawPointer() {
    if (!this.data || !this.pointer) return;
    const { lines, to } = this.data;
    const at = this.at ?? to;
    const reach = (points) => (this.latest && this.at === null ? Infinity : hole(points, Math.max(3 * this.data.step, 5000)));
    const near = lines.map((points) => nearest(points, at, reach(points)));
    const parts = this.said(near);
    const when = this.at === null ? '' : `${moment(near.find(Boolean)?.[0] ?? at)}  `;
    setText(this.reading, parts.length ? when + parts.join('  ') : '–');
    this.plot.setAttribute('aria-label', `${this.title}: ${this.reading.textContent}`);
    if (this.at === null) return this.pointer.replaceChildren();
    const dots = near.map((point, n) => point && svg('circle', { class: `dot line-${n}`, cx: this.x(point[0]), cy: this.y(point[1]), r: 3.5 }));
    const bar = svg('line', { class: 'cursor', x1: this.x(at), x2: this.x(at), y1: SIDE.top, y2: HEIGHT - SIDE.bottom });
    const [start, end] = [this.grabbed ?? this.x(at), this.x(at)].sort((a, b) => a - b);
    const stretch = svg('rect', { class: 'picked', x: start, width: end - start, y: SIDE.top, height: HEIGHT - SIDE.bottom - SIDE.top });
    this.pointer.replaceChildren(stretch, bar, ...dots.filter(Boolean));
  }

  /** Returns the text that is shown for the nearest point of each line. */
  said(near) { return near.map((point, n) => point && this.read(point, n)).filter(Boolean); }

  read([, mean, least, greatest], n) {
    const name = this.names.length > 1 ? `${this.names[n]} ` : '';
    const spread = greatest - least > Math.abs(mean) * 0.02 && this.at !== null ? ` (${this.show(least)} to ${this.show(greatest)})` : '';
    return `${name}${this.show(mean)}${spread}${this.detail && n === 0 ? this.detail(mean) : ''}`;
  }
}

function nearest(points, at, reach) {
  let low = 0;
  let high = points.length;
  while (low < high) {
    const middle = (low + high) >> 1;
    if (points[middle][0] < at) low = middle + 1;
    else high = middle;
  }
  const found = [points[low - 1], points[low]].filter(Boolean).sort((a, b) => Math.abs(a[0] - at) - Math.abs(b[0] - at))[0];
  return found && Math.abs(found[0] - at) <= reach ? found : undefined;
}
