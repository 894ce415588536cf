// A chart of values over time. Each line has a band from the lowest to the highest value of each step. Limits are drawn
// as lines. The values at the pointer are shown as text. The arrow keys select a time, too.
//
// Points are [time, mean, min, max]. If no points arrived for several steps, the line has a gap.

import { el, setText, svg } from '../lib/dom.js';
import { formatTime } from '../lib/format.js';
import { gapThreshold, timeTicks, valueTicks } from '../lib/scale.js';

const HEIGHT = 170;
// The minimum distance in pixels that the pressed pointer must move to select a time range. A shorter movement is a
// click.
const MIN_DRAG_PX = 8;
const MARGIN = { left: 64, right: 10, top: 8, bottom: 22 };
// The width of a character in the labels of the scale, in pixels.
const TICK_CHAR_PX = 7;
// From this step on, in milliseconds, the last point cannot be taken for the current value.
const COARSE_STEP_MS = 60_000;

// A limit, such as the memory limit of a container, is drawn if it is at most this many times the highest value, or if
// it fits on the smallest scale.
const MAX_LIMIT_RATIO = 2.5;

export class Chart {
  /** `lines` are the names of the lines. `format` formats a value. `minScale` is the minimum for the top of the scale.
   * With `latest`, the newest value is shown regardless of its age. `onHover` is called with the time at the pointer,
   * or with null. `onSelect` is called with both ends of a time range that was selected with the pointer. */
  constructor({ title, lines, format, minScale = 1, binary = false, latest = false, detail = null, onHover, onSelect }) {
    this.title = title;
    this.names = lines;
    this.format = format;
    this.minScale = minScale;
    this.binary = binary;
    this.latest = latest;
    this.detail = detail;
    this.onHover = onHover;
    this.onSelect = onSelect;
    this.width = 0;
    this.left = MARGIN.left;
    this.data = null;
    this.cursorTime = null;
    this.dragStart = null;
    this.legend = el('output', { class: 'legend' });
    this.plot = svg('svg', { class: 'plot', height: HEIGHT, tabindex: '0', role: 'img' });
    this.root = el('figure', { class: 'card chart' }, el('figcaption', {}, el('h3', {}, title), this.legend), this.plot);
    // Browsers also report a pointer movement when the chart below the pointer is redrawn. Such an event must not undo
    // a selection by the arrow keys.
    this.plot.addEventListener('pointermove', (event) => {
      if (event.movementX || event.movementY || this.cursorTime === null) this.onHover(this.timeAt(event.offsetX));
    });
    this.plot.addEventListener('pointerleave', () => { this.dragStart = null; this.onHover(null); });
    this.plot.addEventListener('pointerdown', (event) => { this.dragStart = onSelect ? event.offsetX : null; });
    this.plot.addEventListener('pointerup', (event) => this.endDrag(event.offsetX));
    this.plot.addEventListener('blur', () => this.onHover(null));
    this.plot.addEventListener('keydown', (event) => this.onKeyDown(event));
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
    const plotWidth = this.width - this.left - MARGIN.right;
    return from + Math.min(1, Math.max(0, (x - this.left) / plotWidth)) * (to - from);
  }

  endDrag(x) {
    const dragStart = this.dragStart;
    this.dragStart = null;
    if (dragStart === null || Math.abs(x - dragStart) < MIN_DRAG_PX) return this.drawCursor();
    this.onSelect(...[dragStart, x].map((end) => this.timeAt(end)).sort((a, b) => a - b));
  }

  onKeyDown(event) {
    if (!this.data || !['ArrowLeft', 'ArrowRight', 'Escape'].includes(event.key)) return;
    event.preventDefault();
    const { from, to, step } = this.data;
    if (event.key === 'Escape') return this.onHover(null);
    const delta = (event.key === 'ArrowLeft' ? -1 : 1) * Math.max(step, (to - from) / 100);
    this.onHover(Math.min(to, Math.max(from, (this.cursorTime ?? to) + delta)));
  }

  /** Marks a time, or removes the mark if `time` is null. */
  setCursor(time) {
    this.cursorTime = time;
    this.drawCursor();
  }

  draw() {
    if (!this.data || !this.width) return;
    const { from, to, lines, limits } = this.data;
    const highest = lines.flat().reduce((max, point) => Math.max(max, point[3]), 0);
    const visibleLimits = limits.filter(([value]) => value > 0 && value <= Math.max(highest * MAX_LIMIT_RATIO, this.minScale));
    const lowest = lines.flat().reduce((min, point) => Math.min(min, point[2]), 0);
    const ticks = valueTicks(lowest, Math.max(this.minScale, highest, ...visibleLimits.map(([value]) => value)), 4, this.binary);
    const [bottom, top] = [ticks[0], ticks.at(-1)];
    const tickLabel = (value) => this.format(value).replace(/(\.\d*?)0+(?=[ %])/, '$1').replace(/\.(?=[ %])/, '');
    this.left = Math.max(MARGIN.left, ...ticks.map((value) => Math.min(this.width / 3, TICK_CHAR_PX * tickLabel(value).length + 10)));
    this.x = (time) => this.left + (this.width - this.left - MARGIN.right) * (time - from) / (to - from);
    this.y = (value) => HEIGHT - MARGIN.bottom - (HEIGHT - MARGIN.top - MARGIN.bottom) * (value - bottom) / (top - bottom);
    const right = this.width - MARGIN.right;
    const baseline = HEIGHT - MARGIN.bottom;
    const grid = ticks.flatMap((value) => [
      svg('line', { class: 'grid', x1: this.left, x2: right, y1: this.y(value), y2: this.y(value) }),
      svg('text', { class: 'tick', x: this.left - 8, y: this.y(value) + 4, 'text-anchor': 'end' }, tickLabel(value)),
    ]);
    const times = timeTicks(from, to, Math.max(2, Math.floor((right - this.left) / 90)));
    const timeLabels = times.filter(([time]) => this.x(time) < right - 14)
      .map(([time, text]) => svg('text', { class: 'tick', x: this.x(time), y: HEIGHT - 5, 'text-anchor': 'middle' }, text));
    const limitLines = visibleLimits.flatMap(([value, name]) => [
      svg('line', { class: 'limit', x1: this.left, x2: right, y1: this.y(value), y2: this.y(value) }),
      // The name of a limit is below its line if there is no space above it.
      svg('text', { class: 'limit-label', x: right - 4, y: this.y(value) + (this.y(value) < 24 ? 13 : -5), 'text-anchor': 'end' }, name),
    ]);
    const isEmpty = lines.every((points) => points.length === 0);
    const noDataAttributes = { class: 'no-data', x: (this.left + right) / 2, y: (MARGIN.top + baseline) / 2, 'text-anchor': 'middle' };
    const paths = isEmpty ? [svg('text', noDataAttributes, 'No data')] : lines.flatMap((points, n) => this.drawLine(points, n));
    this.cursorLayer = svg('g', { class: 'cursor-layer' });
    this.plot.setAttribute('width', this.width);
    const axis = svg('line', { class: 'axis', x1: this.left, x2: right, y1: baseline, y2: baseline });
    this.plot.replaceChildren(...grid, ...timeLabels, axis, ...paths, ...limitLines, this.cursorLayer);
    this.drawCursor();
  }

  drawLine(points, n) {
    const segments = [];
    const maxGap = gapThreshold(points, Math.max(3 * this.data.step, 5000));
    points.forEach((point, index) => {
      if (index === 0 || point[0] - points[index - 1][0] > maxGap) segments.push([]);
      segments.at(-1).push(point);
    });
    const coordinates = (time, value) => `${this.x(time).toFixed(1)} ${this.y(value).toFixed(1)}`;
    return segments.flatMap((segment) => {
      const mean = segment.map(([time, value]) => coordinates(time, value)).join('L');
      const min = [...segment].reverse().map(([time, , value]) => coordinates(time, value)).join('L');
      const max = segment.map(([time, , , value]) => coordinates(time, value)).join('L');
      const baseline = HEIGHT - MARGIN.bottom;
      if (segment.length === 1) return [svg('circle', { class: `dot line-${n}`, cx: this.x(segment[0][0]), cy: this.y(segment[0][1]), r: 2.5 })];
      return [
        n === 0 && svg('path', { class: `area line-${n}`, d: `M${this.x(segment[0][0]).toFixed(1)} ${baseline}L${mean}L${this.x(segment.at(-1)[0]).toFixed(1)} ${baseline}Z` }),
        svg('path', { class: `band line-${n}`, d: `M${max}L${min}Z` }),
        svg('path', { class: `line line-${n}`, d: `M${mean}` }),
      ].filter(Boolean);
    });
  }

  drawCursor() {
    if (!this.data || !this.cursorLayer) return;
    const { lines, to } = this.data;
    const time = this.cursorTime ?? to;
    const maxDistance = (points) => (this.latest && this.cursorTime === null ? Infinity : gapThreshold(points, Math.max(3 * this.data.step, 5000)));
    const nearestPoints = lines.map((points) => nearest(points, time, maxDistance(points)));
    const parts = this.legendParts(nearestPoints);
    const isMean = this.data.step >= COARSE_STEP_MS && nearestPoints.some((point) => point && point[2] !== point[3]);
    const latestPrefix = isMean ? 'latest mean  ' : '';
    const timePrefix = this.cursorTime === null ? latestPrefix : `${formatTime(nearestPoints.find(Boolean)?.[0] ?? time)}  `;
    setText(this.legend, parts.length ? timePrefix + parts.join('  ') : '–');
    this.plot.setAttribute('aria-label', `${this.title}: ${this.legend.textContent}`);
    if (this.cursorTime === null) return this.cursorLayer.replaceChildren();
    const dots = nearestPoints.map((point, n) => point && svg('circle', { class: `dot line-${n}`, cx: this.x(point[0]), cy: this.y(point[1]), r: 3.5 }));
    const cursor = svg('line', { class: 'cursor', x1: this.x(time), x2: this.x(time), y1: MARGIN.top, y2: HEIGHT - MARGIN.bottom });
    const [start, end] = [this.dragStart ?? this.x(time), this.x(time)].sort((a, b) => a - b);
    const selection = svg('rect', { class: 'selection', x: start, width: end - start, y: MARGIN.top, height: HEIGHT - MARGIN.bottom - MARGIN.top });
    this.cursorLayer.replaceChildren(selection, cursor, ...dots.filter(Boolean));
  }

  /** Returns the text that is shown for the nearest point of each line. */
  legendParts(nearestPoints) { return nearestPoints.map((point, n) => point && this.legendEntry(point, n)).filter(Boolean); }

  legendEntry([, mean, min, max], n) {
    const name = this.names.length > 1 ? `${this.names[n]} ` : '';
    const range = max - min > Math.abs(mean) * 0.02 && this.cursorTime !== null ? ` (${this.format(min)} to ${this.format(max)})` : '';
    return `${name}${this.format(mean)}${range}${this.detail && n === 0 ? this.detail(mean) : ''}`;
  }
}

function nearest(points, time, maxDistance) {
  let low = 0;
  let high = points.length;
  while (low < high) {
    const middle = (low + high) >> 1;
    if (points[middle][0] < time) low = middle + 1;
    else high = middle;
  }
  const found = [points[low - 1], points[low]].filter(Boolean).sort((a, b) => Math.abs(a[0] - time) - Math.abs(b[0] - time))[0];
  return found && Math.abs(found[0] - time) <= maxDistance ? found : undefined;
}
