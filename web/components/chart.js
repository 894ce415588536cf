// Charts of values over time. Each line has a band from the lowest to the highest value of each
// step. All charts of a view share one cursor, which the pointer or the arrow keys move, and their
// legends show the values at its time. A click on a line or on its entry in the legend hides the
// other lines.
//
// If no points arrived for several steps, the line has a gap.

import { createElement, el, render } from '../lib/dom.js';
import { formatCompact, formatTime, joinPresent, NO_VALUE } from '../lib/format.js';
import { loadQuery } from '../lib/history.js';
import { gapThreshold, splitAtGaps, timeTicks, valueTicks } from '../lib/scale.js';
import { retain } from '../lib/view_state.js';
import { COLOR_COUNT, colored, legendEntry, swatch, tooltipRows } from './chart_legend.js';
import { muted, whenLoaded } from './layout.js';
import { pollRange, selectRange } from './time_range.js';

// A line is never interrupted between points that are closer than this.
const MIN_GAP_MS = 5000;

const DEFAULT_HEIGHT = 190;
// The minimum distance in pixels that the pressed pointer must move to select a time range. A
// shorter movement is a click.
const MIN_DRAG_PX = 8;
const MARGIN = { left: 64, right: 10, top: 10, bottom: 22 };
// The width of a character in the labels of the scale, in pixels.
const TICK_CHAR_PX = 7;
// From this step on, in milliseconds, the last point cannot be taken for the current value.
const COARSE_STEP_MS = 60_000;
// A limit, such as the memory limit of a container, is drawn if it is at most this many times the
// highest value, or if it fits on the smallest scale.
const MAX_LIMIT_RATIO = 2.5;
// The cursor names the marks that are at most this many pixels away.
const MARK_DISTANCE_PX = 6;
// A finger is less exact.
const MARK_TOUCH_DISTANCE_PX = 16;
const MARK_KINDS = ['start', 'exit', 'update', 'alert'];
const QUERY_INTERVAL_MS = 5000;
// The distance between the pointer and the tooltip, in pixels.
const TOOLTIP_OFFSET_PX = 14;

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
 * @param {{name: string, points: Point[], color?: number | string}[]} options.lines See `LineValue`
 *   for the colors. Without one, a line gets the next free color.
 * @param {(value: number) => string} [options.format]
 * @param {number} [options.height] That of the plot, in pixels.
 * @param {number} [options.minScale] The minimum for the top of the scale.
 * @param {boolean} [options.binary] Whether the steps of the scale are powers of two.
 * @param {{value: number, name?: string, isThreshold?: boolean}[]} [options.limits] A threshold is
 *   drawn however far it is from the lines.
 * @param {{time: number, text: string, kind: string, open?: () => void}[]} [options.marks] The kind
 *   is one of `MARK_KINDS`. A click on the mark calls `open`.
 * @param {boolean} [options.isHistogram] Whether each point is a bar that counts its step.
 * @param {boolean} [options.isStacked] Whether each line is an area from `min` to `max`.
 * @param {(value: number) => string} [options.detail] Returns a text that follows the value of a
 *   single line.
 * @param {any} [options.action] A button beside the title.
 * @param {any} [options.footer] It is shown below the legend.
 */
export function chart(options) {
  const instance = retain(`chart ${options.title}`, () => new Chart());
  instance.options = {
    format: formatCompact,
    minScale: 1,
    height: DEFAULT_HEIGHT,
    limits: [],
    marks: [],
    ...options,
  };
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
  return chart({ title, minScale: 1e-3, ...poller.value, ...options, footer });
}

class Chart {
  /** @type {any} */
  options = null;
  width = 0;
  dragStart = null;
  /** Whether the pointer was last released at the end of a selection. */
  hasDragged = false;
  /**
   * Where the pointer is, if it is over this chart.
   *
   * @type {{x: number, y: number} | null}
   */
  pointer = null;
  /** The names of the lines that the user has chosen. Without any, all are shown. */
  selection = new Set();
  /** A line keeps its color when the order of the lines changes. */
  colors = new Map();
  /** The marks that are drawn. */
  marks = [];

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
        tabindex: 0,
        role: 'img',
        onpointermove: (event) => this.onPointerMove(event),
        onpointerleave: () => {
          this.dragStart = null;
          this.pointer = null;
          setCursor(null);
        },
        onpointerdown: (event) => {
          this.dragStart = event.offsetX;
        },
        onpointerup: (event) => this.onPointerUp(event),
        onclick: (event) => !this.hasDragged && this.linkedMarkAt(event)?.open(),
        onblur: () => setCursor(null),
        onkeydown: (event) => this.onKeyDown(event),
      }),
    );
    this.tooltip = createElement(el('ul', { class: 'tooltip', 'aria-hidden': 'true' }));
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
      this.pointer = { x: event.offsetX, y: event.offsetY };
      setCursor(this.timeAt(event.offsetX));
    }
    this.plot.classList.toggle('at-link', Boolean(this.linkedMarkAt(event)));
  }

  /** Returns the mark below the pointer, if a click opens it. */
  linkedMarkAt({ offsetX, pointerType }) {
    const distance = pointerType === 'touch' ? MARK_TOUCH_DISTANCE_PX : MARK_DISTANCE_PX;
    return this.marks.find(
      ({ time, open }) => open && Math.abs(this.x(time) - offsetX) <= distance,
    );
  }

  timeAt(x) {
    const { from, to } = this.options;
    const fraction = (x - this.left) / (this.width - this.left - MARGIN.right);
    return from + Math.min(1, Math.max(0, fraction)) * (to - from);
  }

  onPointerUp(event) {
    const { dragStart } = this;
    const x = event.offsetX;
    this.dragStart = null;
    this.hasDragged = dragStart !== null && Math.abs(x - dragStart) >= MIN_DRAG_PX;
    if (this.hasDragged) {
      selectRange(this.timeAt(Math.min(dragStart, x)), this.timeAt(Math.max(dragStart, x)));
      return;
    }

    // A finger touches a chart to read it.
    const isClick = dragStart !== null && event.button === 0 && event.pointerType === 'mouse';
    if (isClick && this.isSelectable && this.nearestValue && !this.linkedMarkAt(event)) {
      this.select(this.nearestValue.name, event);
    } else {
      this.drawCursor();
    }
  }

  /** Shows only one line, or all again. With Shift, Ctrl or Cmd, adds or removes the line. */
  select(name, { shiftKey, ctrlKey, metaKey }) {
    if (shiftKey || ctrlKey || metaKey) {
      const shown = new Set(this.shownLines.map((line) => line.name));
      if (!shown.delete(name)) {
        shown.add(name);
      }
      this.selection = shown;
    } else {
      const isAlone = this.selection.size === 1 && this.selection.has(name);
      this.selection = new Set(isAlone ? [] : [name]);
    }
    this.draw();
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

  get baseline() {
    return this.options.height - MARGIN.bottom;
  }

  /** Stacked areas and bars depend on each other, so none can be hidden. */
  get isSelectable() {
    const { lines, isStacked, isHistogram } = this.options;
    return lines.length > 1 && !isStacked && !isHistogram;
  }

  get shownLines() {
    const selected = this.options.lines.filter(({ name }) => this.selection.has(name));
    return selected.length > 0 ? selected : this.options.lines;
  }

  /** Gives each new line the first color that no other has. */
  assignColors() {
    const { lines } = this.options;
    const kept = lines.filter(({ name }) => this.colors.has(name));
    this.colors = new Map(kept.map(({ name }) => [name, this.colors.get(name)]));

    const used = new Set(this.colors.values());
    let next = 0;
    for (const { name, color = null } of lines.filter((line) => !this.colors.has(line.name))) {
      while (used.has(next)) {
        next += 1;
      }
      used.add(color ?? next);
      this.colors.set(name, color ?? next);
    }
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
    const { title, action, footer, height, lines, isHistogram } = this.options;
    this.assignColors();
    this.root.classList.toggle('histogram', Boolean(isHistogram));
    this.legend.classList.toggle('long', lines.length > COLOR_COUNT + 1);
    render(
      this.root,
      el('figcaption', {}, el('h2', {}, title), action, this.summary),
      el('div', { class: 'plot-area' }, this.plot, this.tooltip),
      this.legend,
      el('div', { class: 'chart-footer' }, footer),
    );
    this.plot.setAttribute('aria-label', title);
    this.plot.setAttribute('height', height);
    if (this.width) {
      this.drawPlot();
      this.drawCursor();
    }
  }

  drawPlot() {
    const lines = this.shownLines;
    const points = lines.flatMap((line) => line.points);
    const { ticks, limits } = valueScale(points, this.options);
    this.setScales(ticks);
    this.marks = this.visibleMarks();

    const noData = svgText(
      'no-data',
      (this.left + this.right) / 2,
      (MARGIN.top + this.baseline) / 2,
      'middle',
      'No data',
    );
    this.plot.setAttribute('width', this.width);
    render(
      this.plot,
      ticks.map((value) => this.drawValueTick(value)),
      this.drawTimeTicks(),
      this.drawHorizontal('axis', ticks[0]),
      points.length === 0 && !this.options.isHistogram && noData,
      lines.map((line) => this.drawLine(line)),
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
    this.y = (value) =>
      this.baseline - ((this.baseline - MARGIN.top) * (value - bottom)) / (top - bottom);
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
      .map(({ time, label }) =>
        svgText('tick', this.x(time), this.options.height - 5, 'middle', label),
      );
  }

  drawLimit({ value, name = `threshold ${this.tickLabel(value)}` }) {
    const y = this.y(value);
    // The name of a limit is below its line if there is no space above it.
    const labelY = y < 24 ? y + 13 : y - 5;
    return [
      this.drawHorizontal('limit', value),
      svgText('limit-label', this.left + 4, labelY, 'start', name),
    ];
  }

  drawMark({ time, kind }) {
    const path = `M${this.x(time).toFixed(1)} ${this.baseline}V${MARGIN.top - 2}l-3.5-6h7l-3.5 6`;
    return el('path', { class: `mark ${kind}`, d: path });
  }

  drawLine(line) {
    const color = this.colors.get(line.name);
    if (this.options.isHistogram) {
      return this.drawBars(line.points, color);
    }
    return splitAtGaps(line.points, this.minGap).map((segment) => this.drawSegment(segment, color));
  }

  /** @param {Point[]} points */
  drawBars(points, color) {
    const { step, to } = this.options;
    const bars = points
      .filter(({ value }) => value > 0)
      .map(({ time, value }) => {
        const left = this.x(time);
        // A bar has a gap after it, and stays visible however small it is.
        const right = Math.max(left + 1, this.x(Math.min(time + step, to)) - 1);
        const top = Math.min(this.y(value), this.baseline - 2);
        return `M${left.toFixed(1)} ${this.baseline}V${top.toFixed(1)}H${right.toFixed(1)}V${this.baseline}Z`;
      });
    return el('path', { ...colored('bars', color), d: bars.join('') });
  }

  /**
   * Returns the point of a line at a time. Without a cursor, that of a histogram is its total.
   *
   * @param {Point[]} points
   */
  pointAt(points, time) {
    const { isHistogram, step } = this.options;
    if (!isHistogram) {
      return nearest(points, time, gapThreshold(points, this.minGap));
    }
    if (this.hasCursor || points.length === 0) {
      return nearest(points, time - step / 2, step);
    }
    const total = points.reduce((sum, { value }) => sum + value, 0);
    return { time, value: total, min: total, max: total };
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
      ...colored('point', color),
      cx: this.x(time),
      cy: this.y(value),
      r: radius,
    });
  }

  drawSegment(points, color) {
    const band = () =>
      `M${this.pathThrough(points, 'max')}L${this.pathThrough([...points].reverse(), 'min')}Z`;
    if (this.options.isStacked) {
      return el('path', { ...colored('stacked-area', color), d: band() });
    }
    if (points.length === 1) {
      return this.drawPoint(points[0], color, 2.5);
    }

    const mean = this.pathThrough(points, 'value');
    const startX = this.x(points[0].time).toFixed(1);
    const endX = this.x(points.at(-1).time).toFixed(1);
    const area = `M${startX} ${this.y(0)}L${mean}L${endX} ${this.y(0)}Z`;
    return [
      this.shownLines.length === 1 && el('path', { ...colored('area', color), d: area }),
      points.some(({ min, max }) => min < max) &&
        el('path', { ...colored('band', color), d: band() }),
      el('path', { ...colored('line', color), d: `M${mean}` }),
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
    const nearestPoints = lines.map(({ points }) => this.pointAt(points, time));

    const shownLines = new Set(this.shownLines);
    const values = lines.map((line, index) => ({
      name: line.name,
      color: this.colors.get(line.name),
      point: nearestPoints[index],
      text: this.describePoint(nearestPoints[index]),
      isShown: shownLines.has(line),
    }));
    const visibleValues = values.filter(({ point, isShown }) => point && isShown);
    this.nearestValue = this.findNearest(visibleValues);

    const select = this.isSelectable ? (name, event) => this.select(name, event) : undefined;
    render(this.summary, this.summaryText(time, nearestPoints));
    render(
      this.legend,
      !this.isSingleLine && values.map((value) => legendEntry(value, select)),
      MARK_KINDS.map((kind) => this.markEntry(kind, time)),
    );
    this.plot.setAttribute('aria-label', joinPresent([title, this.summary.textContent], ': '));
    render(this.cursorLayer, this.hasCursor && this.cursorShapes(time, visibleValues));
    this.drawTooltip(visibleValues);
  }

  /** Returns the value of the line that is nearest to the pointer. */
  findNearest(values) {
    if (!this.pointer) {
      return undefined;
    }
    const middleOf = (point) =>
      this.options.isStacked ? (point.min + point.max) / 2 : point.value;
    const distanceOf = ({ point }) => Math.abs(this.y(middleOf(point)) - this.pointer.y);
    return [...values].sort((a, b) => distanceOf(a) - distanceOf(b))[0];
  }

  drawTooltip(values) {
    const isShown = this.pointer && this.hasCursor && !this.isSingleLine && values.length > 0;
    render(
      this.tooltip,
      isShown && [
        el('li', { class: 'muted' }, formatTime(values[0].point.time)),
        tooltipRows(values, this.nearestValue),
      ],
    );
    if (!isShown) {
      return;
    }

    const { x } = this.pointer;
    const left =
      x < this.width / 2 ? x + TOOLTIP_OFFSET_PX : x - TOOLTIP_OFFSET_PX - this.tooltip.offsetWidth;
    this.tooltip.style.left = `${Math.max(0, Math.min(left, this.width - this.tooltip.offsetWidth))}px`;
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

    if (this.options.isHistogram && !this.hasCursor && this.isSingleLine) {
      parts.push('total');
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
      swatch({ class: `swatch mark ${kind}` }),
      kind,
      texts.length > 0 && el('b', {}, texts.join(', ')),
    );
  }

  cursorShapes(time, values) {
    const x = this.x(time);
    const start = Math.min(this.dragStart ?? x, x);
    const end = Math.max(this.dragStart ?? x, x);
    const marked = values.length > COLOR_COUNT ? [this.nearestValue].filter(Boolean) : values;
    return [
      el('rect', {
        class: 'selection',
        x: start,
        width: end - start,
        y: MARGIN.top,
        height: this.baseline - MARGIN.top,
      }),
      el('line', { class: 'cursor', x1: x, x2: x, y1: MARGIN.top, y2: this.baseline }),
      !this.options.isStacked &&
        !this.options.isHistogram &&
        marked.map(({ point, color }) => this.drawPoint(point, color, 3.5)),
    ];
  }
}

/** Returns the ticks of the vertical axis, and the limits that are drawn. */
function valueScale(points, { limits, minScale, binary, height, isHistogram }) {
  const lowest = points.reduce((min, point) => Math.min(min, point.min), 0);
  const highest = points.reduce((max, point) => Math.max(max, point.max), 0);
  const maxLimit = Math.max(highest * MAX_LIMIT_RATIO, minScale);
  const visibleLimits = limits.filter(
    ({ value, isThreshold }) => value > 0 && (isThreshold || value <= maxLimit),
  );
  const top = Math.max(highest || 1, minScale, ...visibleLimits.map(({ value }) => value));
  return {
    ticks: valueTicks(lowest, top, Math.max(isHistogram ? 2 : 4, height / 60), binary),
    limits: visibleLimits,
  };
}

function svgText(className, x, y, anchor, content) {
  return el('text', { class: className, x, y, 'text-anchor': anchor }, content);
}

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
