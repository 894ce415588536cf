// Charts of values over time. Each line has a band from the lowest to the highest value of each
// step. All charts of a view share one cursor, which the pointer or the arrow keys move, and their
// legends show the values at its time.
//
// If no points arrived for several steps, the line has a gap.

import { createElement, el, render } from '../lib/dom.js';
import { formatCompact, formatTime, joinPresent, NO_VALUE } from '../lib/format.js';
import { loadQuery } from '../lib/history.js';
import { gapThreshold, splitAtGaps, timeTicks, valueTicks } from '../lib/scale.js';
import { retain } from '../lib/view_state.js';
import { muted, whenLoaded } from './layout.js';
import { pollRange, selectRange } from './time_range.js';

// A line is never interrupted between points that are closer than this.
const MIN_GAP_MS = 5000;

const HEIGHT = 170;
// The minimum distance in pixels that the pressed pointer must move to select a time range. A
// shorter movement is a click.
const MIN_DRAG_PX = 8;
const MARGIN = { left: 64, right: 10, top: 10, bottom: 22 };
const BASELINE = HEIGHT - MARGIN.bottom;
// The width of a character in the labels of the scale, in pixels.
const TICK_CHAR_PX = 7;
// From this step on, in milliseconds, the last point cannot be taken for the current value.
const COARSE_STEP_MS = 60_000;
// A limit, such as the memory limit of a container, is drawn if it is at most this many times the
// highest value, or if it fits on the smallest scale.
const MAX_LIMIT_RATIO = 2.5;
// The cursor names the marks that are at most this many pixels away.
const MARK_DISTANCE_PX = 6;
const QUERY_INTERVAL_MS = 5000;
export const COLOR_COUNT = 8;

/** @typedef {import('../lib/history.js').Point} Point */

const charts = new Set();
let cursorTime = null;

function setCursor(time) {
  cursorTime = time;
  for (const instance of charts) {
    instance.drawCursor();
  }
}

/**
 * Returns a chart.
 *
 * @param {object} options
 * @param {string} options.title It must be unique in the view.
 * @param {number} options.from
 * @param {number} options.to
 * @param {number} options.step
 * @param {{name: string, points: Point[], isRest?: boolean}[]} options.lines
 * @param {(value: number) => string} [options.format]
 * @param {number} [options.minScale] The minimum for the top of the scale.
 * @param {boolean} [options.binary] Whether the steps of the scale are powers of two.
 * @param {{value: number, name: string}[]} [options.limits]
 * @param {{time: number, text: string, kind: string}[]} [options.marks] The kind is `start` or
 *   `alert`.
 * @param {boolean} [options.isStacked] Whether each line is an area from `min` to `max`.
 * @param {(value: number) => string} [options.detail] Returns a text that follows the value of a
 *   single line.
 * @param {any} [options.footer] It is shown below the legend.
 */
export function chart(options) {
  const instance = retain(`chart ${options.title}`, () => new Chart());
  instance.options = { format: formatCompact, minScale: 1, limits: [], marks: [], ...options };
  instance.draw();
  return instance.root;
}

/** Polls a PromQL expression in a time range. */
export function pollQuery(name, expr, range) {
  return pollRange(
    `query ${name}`,
    expr,
    range,
    (bounds) => loadQuery(expr, bounds),
    QUERY_INTERVAL_MS,
  );
}

/** Returns the chart of `pollQuery`, or why there is none. */
export function queryChart(title, poller, options = {}) {
  if (poller.value === undefined) {
    return el(
      'section',
      { class: 'card padded', key: title },
      el('h2', {}, title),
      whenLoaded(poller, () => null),
      options.footer,
    );
  }

  const notes = [...poller.value.notes, poller.error && `Error: ${poller.error.message}`];
  const footer = [notes.filter(Boolean).map((note) => muted(note)), options.footer];
  return chart({ title, ...poller.value, minScale: 1e-3, ...options, footer });
}

class Chart {
  /** @type {any} */
  options = null;
  width = 0;
  dragStart = null;

  /**
   * Converts a time to a coordinate. It is null until the plot has been drawn.
   *
   * @type {(time: number) => number}
   */
  x = null;
  /**
   * Converts a value to a coordinate.
   *
   * @type {(value: number) => number}
   */
  y = null;

  constructor() {
    this.summary = createElement(el('span', { class: 'current-value' }));
    this.legend = createElement(el('ul', { class: 'legend' }));
    this.plot = createElement(
      el('svg', {
        class: 'plot',
        height: HEIGHT,
        tabindex: 0,
        role: 'img',
        onpointermove: (event) => this.onPointerMove(event),
        onpointerleave: () => {
          this.dragStart = null;
          setCursor(null);
        },
        onpointerdown: (event) => {
          this.dragStart = event.offsetX;
        },
        onpointerup: (event) => this.endDrag(event.offsetX),
        onblur: () => setCursor(null),
        onkeydown: (event) => this.onKeyDown(event),
      }),
    );
    this.cursorLayer = createElement(el('g', {}), this.plot);
    this.root = createElement(el('figure', { class: 'card chart' }));

    this.observer = new ResizeObserver(() => this.onResize());
    this.observer.observe(this.root);
    charts.add(this);
  }

  dispose() {
    this.observer.disconnect();
    charts.delete(this);
    if (charts.size === 0) {
      cursorTime = null;
    }
  }

  onResize() {
    const width = Math.floor(this.root.clientWidth - 2);
    if (width <= 0 || width === this.width) {
      return;
    }
    this.width = width;
    // Drawing may change the height, which the observer must not see in the same frame.
    requestAnimationFrame(() => this.draw());
  }

  onPointerMove(event) {
    // Browsers also report a pointer movement when the chart below the pointer is redrawn. Such an
    // event must not undo a selection by the arrow keys.
    if (event.movementX || event.movementY || cursorTime === null) {
      setCursor(this.timeAt(event.offsetX));
    }
  }

  timeAt(x) {
    const { from, to } = this.options;
    const fraction = (x - this.left) / (this.width - this.left - MARGIN.right);
    return from + Math.min(1, Math.max(0, fraction)) * (to - from);
  }

  endDrag(x) {
    const { dragStart } = this;
    this.dragStart = null;
    if (dragStart === null || Math.abs(x - dragStart) < MIN_DRAG_PX) {
      this.drawCursor();
    } else {
      selectRange(this.timeAt(Math.min(dragStart, x)), this.timeAt(Math.max(dragStart, x)));
    }
  }

  onKeyDown(event) {
    if (event.key === 'Escape') {
      event.preventDefault();
      setCursor(null);
    } else if (event.key === 'ArrowLeft' || event.key === 'ArrowRight') {
      event.preventDefault();
      const { from, to, step } = this.options;
      const direction = event.key === 'ArrowLeft' ? -1 : 1;
      const time = (cursorTime ?? to) + direction * Math.max(step, (to - from) / 100);
      setCursor(Math.min(to, Math.max(from, time)));
    }
  }

  get minGap() {
    return Math.max(3 * this.options.step, MIN_GAP_MS);
  }

  get right() {
    return this.width - MARGIN.right;
  }

  /**
   * Whether the chart has one line, whose value is shown beside the title instead of in the legend.
   */
  get isSingleLine() {
    return this.options.lines.length === 1 && !this.options.isStacked;
  }

  get hasCursor() {
    return cursorTime !== null && cursorTime >= this.options.from && cursorTime <= this.options.to;
  }

  draw() {
    const { title, footer } = this.options;
    render(
      this.root,
      el('figcaption', {}, el('h2', {}, title), this.summary),
      this.plot,
      this.legend,
      el('div', { class: 'chart-footer' }, footer),
    );
    this.plot.setAttribute('aria-label', title);
    if (this.width) {
      this.drawPlot();
      this.drawCursor();
    }
  }

  drawPlot() {
    const { lines } = this.options;
    const points = lines.flatMap((line) => line.points);
    const { ticks, limits } = valueScale(points, this.options);
    this.setScales(ticks);
    this.marks = this.visibleMarks();

    const noData = svgText(
      'no-data',
      (this.left + this.right) / 2,
      (MARGIN.top + BASELINE) / 2,
      'middle',
      'No data',
    );
    this.plot.setAttribute('width', this.width);
    render(
      this.plot,
      ticks.map((value) => this.drawValueTick(value)),
      this.drawTimeTicks(),
      this.drawHorizontal('axis', ticks[0]),
      points.length === 0 && noData,
      lines.map((line, index) => this.drawLine(line, index)),
      limits.map((limit) => this.drawLimit(limit)),
      this.marks.map((mark) => this.drawMark(mark)),
      this.cursorLayer,
    );
  }

  /** Makes room for the labels of the ticks, and sets `x` and `y`. */
  setScales(ticks) {
    const labelWidth = (value) => TICK_CHAR_PX * this.tickLabel(value).length + 10;
    const labelWidths = ticks.map((value) => Math.min(this.width / 3, labelWidth(value)));
    this.left = Math.max(MARGIN.left, ...labelWidths);

    const { from, to } = this.options;
    const { left, right } = this;
    const bottom = ticks[0];
    const top = ticks.at(-1);
    this.x = (time) => left + ((right - left) * (Math.max(time, from) - from)) / (to - from);
    this.y = (value) => BASELINE - ((BASELINE - MARGIN.top) * (value - bottom)) / (top - bottom);
  }

  /** Formats a value without zeros at the end of its decimal places. */
  tickLabel(value) {
    return this.options
      .format(value)
      .replace(/(\.\d*?)0+(?=[ %])/, '$1')
      .replace(/\.(?=[ %])/, '');
  }

  /**
   * Returns the marks in the range. A mark in the same pixel as the previous one would add nothing.
   */
  visibleMarks() {
    const { from, to, marks } = this.options;
    const byPixel = new Map();
    for (const mark of marks) {
      if (mark.time >= from && mark.time <= to) {
        byPixel.set(`${mark.kind} ${Math.round(this.x(mark.time))}`, mark);
      }
    }
    return [...byPixel.values()];
  }

  drawHorizontal(className, value) {
    const y = this.y(value);
    return el('line', { class: className, x1: this.left, x2: this.right, y1: y, y2: y });
  }

  drawValueTick(value) {
    return [
      this.drawHorizontal('grid', value),
      svgText('tick', this.left - 8, this.y(value) + 4, 'end', this.tickLabel(value)),
    ];
  }

  drawTimeTicks() {
    const maxTicks = Math.max(2, Math.floor((this.right - this.left) / 90));
    return timeTicks(this.options.from, this.options.to, maxTicks)
      .filter(({ time }) => this.x(time) < this.right - 14)
      .map(({ time, label }) => svgText('tick', this.x(time), HEIGHT - 5, 'middle', label));
  }

  drawLimit({ value, name }) {
    const y = this.y(value);
    // The name of a limit is below its line if there is no space above it.
    const labelY = y < 24 ? y + 13 : y - 5;
    return [
      this.drawHorizontal('limit', value),
      svgText('limit-label', this.left + 4, labelY, 'start', name),
    ];
  }

  drawMark({ time, kind }) {
    const path = `M${this.x(time).toFixed(1)} ${BASELINE}V${MARGIN.top - 2}l-3.5-6h7l-3.5 6`;
    return el('path', { class: `mark ${kind}`, d: path });
  }

  drawLine(line, index) {
    const color = colorOf(line, index);
    return splitAtGaps(line.points, this.minGap).map((segment) => this.drawSegment(segment, color));
  }

  /**
   * Returns the part of an SVG path that connects one field of the points.
   *
   * @param {Point[]} points
   * @param {'value' | 'min' | 'max'} field
   */
  pathThrough(points, field) {
    return points
      .map((point) => `${this.x(point.time).toFixed(1)} ${this.y(point[field]).toFixed(1)}`)
      .join('L');
  }

  drawPoint({ time, value }, color, radius) {
    return el('circle', {
      class: `point ${color}`,
      cx: this.x(time),
      cy: this.y(value),
      r: radius,
    });
  }

  drawSegment(points, color) {
    const band = `M${this.pathThrough(points, 'max')}L${this.pathThrough([...points].reverse(), 'min')}Z`;
    if (this.options.isStacked) {
      return el('path', { class: `stacked-area ${color}`, d: band });
    }
    if (points.length === 1) {
      return this.drawPoint(points[0], color, 2.5);
    }

    const mean = this.pathThrough(points, 'value');
    const startX = this.x(points[0].time).toFixed(1);
    const endX = this.x(points.at(-1).time).toFixed(1);
    const area = `M${startX} ${this.y(0)}L${mean}L${endX} ${this.y(0)}Z`;
    return [
      this.isSingleLine && el('path', { class: `area ${color}`, d: area }),
      el('path', { class: `band ${color}`, d: band }),
      el('path', { class: `line ${color}`, d: `M${mean}` }),
    ];
  }

  /**
   * Draws what depends on the cursor. Without one, the values are those at the end of the range.
   */
  drawCursor() {
    if (!this.x) {
      return;
    }
    const { title, lines, to } = this.options;
    const time = this.hasCursor ? cursorTime : to;
    const nearestPoints = lines.map(({ points }) =>
      nearest(points, time, gapThreshold(points, this.minGap)),
    );

    render(this.summary, this.summaryText(time, nearestPoints));
    render(
      this.legend,
      !this.isSingleLine && this.lineEntries(nearestPoints),
      this.markEntry('start', time),
      this.markEntry('alert', time),
    );
    this.plot.setAttribute('aria-label', joinPresent([title, this.summary.textContent], ': '));
    render(this.cursorLayer, this.hasCursor && this.cursorShapes(time, nearestPoints));
  }

  /** @param {Point | undefined} point */
  describePoint(point) {
    const { format, isStacked } = this.options;
    if (!point) {
      return NO_VALUE;
    }
    if (isStacked) {
      return format(point.own);
    }

    const { value, min, max } = point;
    const showsRange = this.hasCursor && max - min > Math.abs(value) * 0.02;
    return showsRange ? `${format(value)} (${format(min)} to ${format(max)})` : format(value);
  }

  summaryText(time, nearestPoints) {
    const { step, format, detail, isStacked } = this.options;
    const parts = [];
    if (this.hasCursor) {
      parts.push(formatTime(nearestPoints.find(Boolean)?.time ?? time));
    } else if (
      step >= COARSE_STEP_MS &&
      nearestPoints.some((point) => point && point.min !== point.max)
    ) {
      parts.push('latest mean');
    }

    const topPoint = nearestPoints.at(-1);
    if (this.isSingleLine) {
      const suffix = topPoint && detail ? detail(topPoint.value) : '';
      parts.push(this.describePoint(topPoint) + suffix);
    } else if (isStacked && topPoint) {
      parts.push(`total ${format(topPoint.max)}`);
    }
    return parts.join('  ');
  }

  lineEntries(nearestPoints) {
    return this.options.lines.map((line, index) => {
      const value = el('b', {}, this.describePoint(nearestPoints[index]));
      return el('li', {}, swatch(colorOf(line, index)), el('span', {}, line.name), ' ', value);
    });
  }

  /** The legend's entry for one kind of marks, with the texts of those near the cursor. */
  markEntry(kind, time) {
    const marks = this.marks.filter((mark) => mark.kind === kind);
    if (marks.length === 0) {
      return null;
    }

    const isNear = (mark) => Math.abs(this.x(mark.time) - this.x(time)) <= MARK_DISTANCE_PX;
    const near = this.hasCursor ? marks.filter(isNear) : [];
    const texts = [...new Set(near.map((mark) => mark.text))];
    return el(
      'li',
      {},
      swatch(`mark ${kind}`),
      kind,
      texts.length > 0 && el('b', {}, texts.join(', ')),
    );
  }

  cursorShapes(time, nearestPoints) {
    const { lines, isStacked } = this.options;
    const x = this.x(time);
    const start = Math.min(this.dragStart ?? x, x);
    const end = Math.max(this.dragStart ?? x, x);
    const drawNearest = (point, index) =>
      point && this.drawPoint(point, colorOf(lines[index], index), 3.5);
    return [
      el('rect', {
        class: 'selection',
        x: start,
        width: end - start,
        y: MARGIN.top,
        height: BASELINE - MARGIN.top,
      }),
      el('line', { class: 'cursor', x1: x, x2: x, y1: MARGIN.top, y2: BASELINE }),
      !isStacked && nearestPoints.map(drawNearest),
    ];
  }
}

/**
 * Returns the class of a line. A line with `isRest` sums up those that have no color of their own.
 */
const colorOf = ({ isRest }, index) => `series-${isRest ? 'rest' : index % COLOR_COUNT}`;

/** Returns the ticks of the vertical axis, and the limits that are drawn. */
function valueScale(points, { limits, minScale, binary }) {
  const lowest = points.reduce((min, point) => Math.min(min, point.min), 0);
  const highest = points.reduce((max, point) => Math.max(max, point.max), 0);
  const maxLimit = Math.max(highest * MAX_LIMIT_RATIO, minScale);
  const visibleLimits = limits.filter(({ value }) => value > 0 && value <= maxLimit);
  const top = Math.max(highest || 1, minScale, ...visibleLimits.map(({ value }) => value));
  return { ticks: valueTicks(lowest, top, 4, binary), limits: visibleLimits };
}

function svgText(className, x, y, anchor, content) {
  return el('text', { class: className, x, y, 'text-anchor': anchor }, content);
}

const swatch = (className) => el('i', { class: `swatch ${className}`, 'aria-hidden': 'true' });

/**
 * Returns the point that is nearest to `time`, if it is within `maxDistance`.
 *
 * @param {Point[]} points
 * @param {number} time
 * @param {number} maxDistance
 */
function nearest(points, time, maxDistance) {
  const distanceOf = (point) => Math.abs(point.time - time);
  let best;
  for (const point of points) {
    if (!best || distanceOf(point) < distanceOf(best)) {
      best = point;
    }
  }
  return best && distanceOf(best) <= maxDistance ? best : undefined;
}
