// The chart of how many lines a search finds in each step of time.

import { get } from '../lib/api.js';
import { formatCount, formatDuration, formatTime } from '../lib/format.js';
import { ERROR_LINE } from '../lib/logs.js';
import { poll, retain } from '../lib/view_state.js';
import { chart } from './chart.js';
import { muted } from './layout.js';
import { boundsOf, isOngoing } from './time_range.js';

const MAX_BARS = 120;
const STEP_SECONDS = [1, 5, 10, 30, 60, 300, 900, 1800, 3600, 10800, 21600, 43200, 86400];
const DAY_MS = 86400000;
const HEIGHT = 96;
const INTERVAL_MS = 2000;
// The broker counts for a second in each request. The chart shows the progress after this many.
const MAX_REQUESTS = 3;

/** Returns the shortest round step with which a range has few enough bars. */
export function histogramStep(range) {
  const { from, to } = boundsOf(range);
  const shortest = (to - from) / MAX_BARS;
  const step = STEP_SECONDS.map((seconds) => 1000 * seconds).find((ms) => ms >= shortest);
  return step ?? Math.ceil(shortest / DAY_MS) * DAY_MS;
}

/** Counts each line once: a request continues at the cursor of the previous one. */
class LineCounter {
  /** By the start of their step. */
  counts = new Map();
  cursor = '';
  /** How far the lines are counted, unless all are. */
  reached = null;

  constructor(query, range, step) {
    this.query = query;
    this.range = range;
    this.step = step;
  }

  async update() {
    const { query, range, step } = this;
    const bounds = boundsOf(range);
    const from = range.last ? Math.floor(bounds.from / step) * step : bounds.from;
    // The cursor would pass a line that arrives after the end of the requested range.
    const to = range.last ? bounds.to + MAX_BARS * step : bounds.to;

    for (let count = 0; count < MAX_REQUESTS; count += 1) {
      const { cursor } = this;
      const page = await get('api/records/counts', { ...query, from, to, step, cursor });
      const totals = page.counts.map((added, index) => {
        const time = from + index * step;
        return [time, added + (this.counts.get(time) ?? 0)];
      });
      this.counts = new Map(totals);
      this.cursor = page.tail;
      this.reached = page.reached;
      if (page.next === null) {
        break;
      }
    }

    const steps = [...this.counts].filter(([time]) => time <= bounds.to);
    const points = steps.map(([time, value]) => ({ time, value, min: value, max: value }));
    return { points, reached: this.reached };
  }
}

function pollCounts(query, range, step) {
  const identity = JSON.stringify([query, range, step]);
  const counter = retain(`counter ${identity}`, () => new LineCounter(query, range, step));
  const isFinal = counter.reached === null && !isOngoing(range);
  return poll(`counts ${identity}`, null, () => counter.update(), isFinal ? Infinity : INTERVAL_MS);
}

/**
 * Returns the chart. Without a regular expression, it also shows how many of the lines are errors.
 *
 * @param {Record<string, any>} query The topics and the filter, as parameters of `api/records`.
 * @param {any} range
 * @param {Record<string, any>} [options] Those of `chart`.
 */
export function logHistogram(query, range, options = {}) {
  const { step = histogramStep(range) } = options;
  const all = pollCounts(query, range, step);
  const errors = query.regex ? null : pollCounts({ ...query, regex: ERROR_LINE }, range, step);

  const lines = [
    { name: 'lines', points: all.value?.points ?? [] },
    errors && { name: 'errors', points: errors.value?.points ?? [], color: 'error' },
  ];
  const reached = all.value?.reached ?? errors?.value?.reached;
  // The list of lines reports a search that is not valid.
  const failure = [all.error, errors?.error].find((error) => error && error.status !== 400);
  const footer = [
    failure && muted(`The lines cannot be counted: ${failure.message}`),
    reached && muted(`The lines after ${formatTime(reached)} are not counted yet.`),
  ];
  return chart({
    title: `${query.contains || query.regex ? 'Matches' : 'Lines'} per ${formatDuration(step)}`,
    ...boundsOf(range),
    step,
    lines: lines.filter(Boolean),
    format: formatCount,
    height: HEIGHT,
    minScale: 4,
    isHistogram: true,
    footer,
    ...options,
  });
}
