// Charts of values over time. Each line has a band from the lowest to the highest value of each step. All charts of a
// view share one cursor, which the pointer or the arrow keys move, and their legends show the values at its time.
//
// Points are [time, mean, min, max]. If no points arrived for several steps, the line has a gap.

import { createElement, el, render } from '../lib/dom.js';
import { NO_VALUE, formatCompact, formatTime } from '../lib/format.js';
import { loadQuery } from '../lib/history.js';
import { gapThreshold, splitAtGaps, timeTicks, valueTicks } from '../lib/scale.js';
import { retain } from '../lib/view_state.js';
import { whenLoaded } from './layout.js';
import { pollRange, selectRange } from './time_range.js';

const HEIGHT = 170;
// The minimum distance in pixels that the pressed pointer must move to select a time range. A shorter movement is a
// click.
const MIN_DRAG_PX = 8;
const MARGIN = { left: 64, right: 10, top: 10, bottom: 22 };
const BASELINE = HEIGHT - MARGIN.bottom;
// The width of a character in the labels of the scale, in pixels.
const TICK_CHAR_PX = 7;
// From this step on, in milliseconds, the last point cannot be taken for the current value.
const COARSE_STEP_MS = 60_000;
// A limit, such as the memory limit of a container, is drawn if it is at most this many times the highest value, or if
// it fits on the smallest scale.
const MAX_LIMIT_RATIO = 2.5;
// The cursor names the marks that are at most this many pixels away.
const MARK_DISTANCE_PX = 6;
const QUERY_INTERVAL_MS = 5000;
export const COLOR_COUNT = 8;

const charts = new Set();
let cursorTime = null;

function setCursor(time) {
  cursorTime = time;
  charts.forEach((item) => item.drawCursor());
}

/** Returns a chart. The title must be unique in the view.
 *
 * - `lines` has objects with `name` and `points`.
 * - `limits` has pairs of a value and a name.
 * - `marks` has objects with `time`, `text`, and the `kind` `start` or `alert`.
 * - `minScale` is the minimum for the top of the scale, and `binary` gives it powers of two.
 * - With `isStacked`, each point is [time, top, bottom, top, own value].
 * - `detail` returns a text that follows the value of a single line. `footer` is shown below the legend.
 *
 * @param {{title: string, from: number, to: number, step: number, lines: any[], format?: Function, minScale?: number,
 *   binary?: boolean, limits?: any[], marks?: any[], isStacked?: boolean, detail?: Function, footer?: any}} options */
export function chart(options) {
  const instance = retain(`chart ${options.title}`, () => new Chart());
  instance.options = { format: formatCompact, minScale: 1, limits: [], marks: [], ...options };
  instance.draw();
  return instance.root;
}

/** Polls a PromQL expression in a time range. */
export const pollQuery = (name, expr, range) =>
  pollRange(`query ${name}`, expr, range, (bounds) => loadQuery(expr, bounds), QUERY_INTERVAL_MS);

/** Returns the chart of `pollQuery`, or why there is none. */
export function queryChart(title, poller, options = {}) {
  if (poller.value === undefined)
    return el(
      'section',
      { class: 'card padded', key: title },
      el('h2', {}, title),
      whenLoaded(poller, () => null),
      options.footer,
    );
  const notes = [...poller.value.notes, poller.error && `Error: ${poller.error.message}`].filter(
    Boolean,
  );
  return chart({
    title,
    ...poller.value,
    minScale: 1e-3,
    ...options,
    footer: [notes.map((note) => el('p', { class: 'muted' }, note)), options.footer],
  });
}

class Chart {
  /** @type {any} */
  options = null;
  width = 0;
  dragStart = null;

  constructor() {
    this.summary = createElement(el('span', { class: 'current-value' }));
    this.legend = createElement(el('ul', { class: 'legend' }));
    this.plot = createElement(
      el('svg', {
        class: 'plot',
        height: HEIGHT,
        tabindex: 0,
        role: 'img',
        // Browsers also report a pointer movement when the chart below the pointer is redrawn. Such an event must not undo
        // a selection by the arrow keys.
        onpointermove: (event) =>
          (event.movementX || event.movementY || cursorTime === null) &&
          setCursor(this.timeAt(event.offsetX)),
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
    this.observer = new ResizeObserver(() => {
      const width = Math.floor(this.root.clientWidth - 2);
      if (width <= 0 || width === this.width) return;
      this.width = width;
      // Drawing may change the height, which the observer must not see in the same frame.
      requestAnimationFrame(() => this.draw());
    });
    this.observer.observe(this.root);
    charts.add(this);
  }

  dispose() {
    this.observer.disconnect();
    charts.delete(this);
    if (charts.size === 0) cursorTime = null;
  }

  timeAt(x) {
    const { from, to } = this.options;
    return (
      from +
      Math.min(1, Math.max(0, (x - this.left) / (this.width - this.left - MARGIN.right))) *
        (to - from)
    );
  }

  endDrag(x) {
    const { dragStart } = this;
    this.dragStart = null;
    if (dragStart === null || Math.abs(x - dragStart) < MIN_DRAG_PX) this.drawCursor();
    else selectRange(this.timeAt(Math.min(dragStart, x)), this.timeAt(Math.max(dragStart, x)));
  }

  onKeyDown(event) {
    if (!['ArrowLeft', 'ArrowRight', 'Escape'].includes(event.key)) return;
    event.preventDefault();
    const { from, to, step } = this.options;
    const delta = (event.key === 'ArrowLeft' ? -1 : 1) * Math.max(step, (to - from) / 100);
    setCursor(
      event.key === 'Escape' ? null : Math.min(to, Math.max(from, (cursorTime ?? to) + delta)),
    );
  }

  get minGap() {
    return Math.max(3 * this.options.step, 5000);
  }

  draw() {
    const { title, from, to, lines, limits, format, minScale, binary, footer } = this.options;
    render(
      this.root,
      el('figcaption', {}, el('h2', {}, title), this.summary),
      this.plot,
      this.legend,
      el('div', { class: 'chart-footer' }, footer),
    );
    this.plot.setAttribute('aria-label', title);
    if (!this.width) return;
    const points = lines.flatMap((line) => line.points);
    const [lowest, highest] = [
      points.reduce((min, point) => Math.min(min, point[2]), 0),
      points.reduce((max, point) => Math.max(max, point[3]), 0),
    ];
    const visibleLimits = limits.filter(
      ([value]) => value > 0 && value <= Math.max(highest * MAX_LIMIT_RATIO, minScale),
    );
    const ticks = valueTicks(
      lowest,
      Math.max(
        highest || Math.max(1, minScale),
        minScale,
        ...visibleLimits.map(([value]) => value),
      ),
      4,
      binary,
    );
    const [bottom, top, right] = [ticks[0], ticks.at(-1), this.width - MARGIN.right];
    const tickLabel = (value) =>
      format(value)
        .replace(/(\.\d*?)0+(?=[ %])/, '$1')
        .replace(/\.(?=[ %])/, '');
    this.left = Math.max(
      MARGIN.left,
      ...ticks.map((value) =>
        Math.min(this.width / 3, TICK_CHAR_PX * tickLabel(value).length + 10),
      ),
    );
    const x = (this.x = (time) =>
      this.left + ((right - this.left) * (Math.max(time, from) - from)) / (to - from));
    const y = (this.y = (value) =>
      BASELINE - ((BASELINE - MARGIN.top) * (value - bottom)) / (top - bottom));
    const horizontal = (className, value) =>
      el('line', { class: className, x1: this.left, x2: right, y1: y(value), y2: y(value) });
    const text = (className, atX, atY, anchor, content) =>
      el('text', { class: className, x: atX, y: atY, 'text-anchor': anchor }, content);
    // A mark in the same pixel as the previous one would add nothing.
    this.marks = [
      ...new Map(
        this.options.marks
          .filter(({ time }) => time >= from && time <= to)
          .map((mark) => [`${mark.kind} ${Math.round(x(mark.time))}`, mark]),
      ).values(),
    ];
    this.plot.setAttribute('width', this.width);
    render(
      this.plot,
      ticks.map((value) => [
        horizontal('grid', value),
        text('tick', this.left - 8, y(value) + 4, 'end', tickLabel(value)),
      ]),
      timeTicks(from, to, Math.max(2, Math.floor((right - this.left) / 90)))
        .filter(([time]) => x(time) < right - 14)
        .map(([time, label]) => text('tick', x(time), HEIGHT - 5, 'middle', label)),
      horizontal('axis', bottom),
      points.length === 0 &&
        text('no-data', (this.left + right) / 2, (MARGIN.top + BASELINE) / 2, 'middle', 'No data'),
      lines.map((line, index) => this.drawLine(line, index)),
      // The name of a limit is below its line if there is no space above it.
      visibleLimits.map(([value, name]) => [
        horizontal('limit', value),
        text('limit-label', this.left + 4, y(value) + (y(value) < 24 ? 13 : -5), 'start', name),
      ]),
      this.marks.map(({ time, kind }) =>
        el('path', {
          class: `mark ${kind}`,
          d: `M${x(time).toFixed(1)} ${BASELINE}V${MARGIN.top - 2}l-3.5-6h7l-3.5 6`,
        }),
      ),
      this.cursorLayer,
    );
    this.drawCursor();
  }

  drawLine(line, index) {
    const coordinates = (points, column) =>
      points
        .map((point) => `${this.x(point[0]).toFixed(1)} ${this.y(point[column]).toFixed(1)}`)
        .join('L');
    const color = colorOf(line, index);
    return splitAtGaps(line.points, this.minGap).map((segment) => {
      const [[start, first], [end], mean] = [segment[0], segment.at(-1), coordinates(segment, 1)];
      const band = `M${coordinates(segment, 3)}L${coordinates([...segment].reverse(), 2)}Z`;
      if (this.options.isStacked) return el('path', { class: `stacked-area ${color}`, d: band });
      if (segment.length === 1)
        return el('circle', {
          class: `point ${color}`,
          cx: this.x(start),
          cy: this.y(first),
          r: 2.5,
        });
      return [
        this.options.lines.length === 1 &&
          el('path', {
            class: `area ${color}`,
            d: `M${this.x(start).toFixed(1)} ${this.y(0)}L${mean}L${this.x(end).toFixed(1)} ${this.y(0)}Z`,
          }),
        el('path', { class: `band ${color}`, d: band }),
        el('path', { class: `line ${color}`, d: `M${mean}` }),
      ];
    });
  }

  drawCursor() {
    if (!this.x) return;
    const { title, lines, from, to, step, format, detail, isStacked } = this.options;
    const hasCursor = cursorTime !== null && cursorTime >= from && cursorTime <= to;
    const time = hasCursor ? cursorTime : to;
    const nearestPoints = lines.map(({ points }) =>
      nearest(points, time, gapThreshold(points, this.minGap)),
    );
    const describe = (point) => {
      if (!point) return NO_VALUE;
      const [, mean, min, max, own] = point;
      return isStacked
        ? format(own)
        : format(mean) +
            (hasCursor && max - min > Math.abs(mean) * 0.02
              ? ` (${format(min)} to ${format(max)})`
              : '');
    };
    const isMean =
      step >= COARSE_STEP_MS && nearestPoints.some((point) => point && point[2] !== point[3]);
    const [only, total] = [lines.length === 1 && !isStacked, isStacked && nearestPoints.at(-1)];
    const summary = [
      hasCursor ? formatTime(nearestPoints.find(Boolean)?.[0] ?? time) : isMean && 'latest mean',
      only &&
        describe(nearestPoints[0]) + ((nearestPoints[0] && detail?.(nearestPoints[0][1])) ?? ''),
      total && `total ${format(total[3])}`,
    ];
    render(this.summary, summary.filter(Boolean).join('  '));
    const swatch = (className) => el('i', { class: `swatch ${className}`, 'aria-hidden': 'true' });
    const markEntry = (kind) => {
      const marks = this.marks.filter((mark) => mark.kind === kind);
      const near = marks.filter(
        (mark) => hasCursor && Math.abs(this.x(mark.time) - this.x(time)) <= MARK_DISTANCE_PX,
      );
      return (
        marks.length > 0 &&
        el(
          'li',
          {},
          swatch(`mark ${kind}`),
          kind,
          near.length > 0 && el('b', {}, [...new Set(near.map((mark) => mark.text))].join(', ')),
        )
      );
    };
    render(
      this.legend,
      !only &&
        lines.map((line, index) =>
          el(
            'li',
            {},
            swatch(colorOf(line, index)),
            el('span', {}, line.name),
            ' ',
            el('b', {}, describe(nearestPoints[index])),
          ),
        ),
      ['start', 'alert'].map(markEntry),
    );
    this.plot.setAttribute(
      'aria-label',
      [title, this.summary.textContent].filter(Boolean).join(': '),
    );
    const [start, end] = [this.dragStart ?? this.x(time), this.x(time)].sort((a, b) => a - b);
    render(
      this.cursorLayer,
      hasCursor && [
        el('rect', {
          class: 'selection',
          x: start,
          width: end - start,
          y: MARGIN.top,
          height: BASELINE - MARGIN.top,
        }),
        el('line', {
          class: 'cursor',
          x1: this.x(time),
          x2: this.x(time),
          y1: MARGIN.top,
          y2: BASELINE,
        }),
        !isStacked &&
          nearestPoints.map(
            (point, index) =>
              point &&
              el('circle', {
                class: `point ${colorOf(lines[index], index)}`,
                cx: this.x(point[0]),
                cy: this.y(point[1]),
                r: 3.5,
              }),
          ),
      ],
    );
  }
}

/** Returns the class of a line. A line with `isRest` sums up those that have no color of their own. */
const colorOf = ({ isRest }, index) => `series-${isRest ? 'rest' : index % COLOR_COUNT}`;

function nearest(points, time, maxDistance) {
  const found = points.reduce(
    (best, point) => (best && Math.abs(best[0] - time) <= Math.abs(point[0] - time) ? best : point),
    undefined,
  );
  return found && Math.abs(found[0] - time) <= maxDistance ? found : undefined;
}
