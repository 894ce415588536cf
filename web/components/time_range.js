// The time range that charts show: the last minutes or days, or a range that was selected in a
// chart. It is stored in the URL, so that a link shows the same range, and the browser's Back
// button returns to the previous one.

import { el } from '../lib/dom.js';
import { formatTime } from '../lib/format.js';
import { now } from '../lib/session.js';
import { currentParameters, POLL_INTERVAL_MS, poll, setParameters } from '../lib/view_state.js';
import { choices } from './layout.js';

const MINUTE_MS = 60000;

// The default ranges of views, in minutes.
export const LAST_HOUR = 60;
export const LAST_DAY = 1440;
const RANGES = [
  [5, '5 min'],
  [15, '15 min'],
  [60, '1 h'],
  [360, '6 h'],
  [1440, '24 h'],
  [10080, '7 d'],
  [43200, '30 d'],
  [129600, '90 d'],
  [525600, '1 y'],
];
// A range of more minutes than this is loaded less often, because a new sample changes little.
const MAX_LIVE_MINUTES = 15;
const SLOW_INTERVAL_MS = 20000;
// The latest time that a date can represent.
const MAX_TIME = 8.64e15;

/** Returns the parameters of the URL's range: `last` in minutes, or `from` and `to`. */
export function selectedRange(defaultMinutes = 15) {
  const parameters = currentParameters();
  const from = Math.floor(Number(parameters.from));
  const to = Math.floor(Number(parameters.to));
  if (from > 0 && to > from && to < MAX_TIME) {
    return { from, to };
  }

  const last = Math.floor(Number(parameters.last));
  return { last: RANGES.some(([minutes]) => minutes === last) ? last : defaultMinutes };
}

/** Selects a range, rounded to whole seconds. */
export function selectRange(from, to) {
  setParameters({
    last: '',
    from: Math.floor(from / 1000) * 1000,
    to: Math.ceil(to / 1000) * 1000,
  });
}

/** Returns `from` and `to` of a range, by the broker's clock. */
export function boundsOf(range) {
  return range.last ? { from: now() - range.last * MINUTE_MS, to: now() } : range;
}

function pollIntervalOf(range, minIntervalMs) {
  if (!range.last) {
    return Infinity;
  }
  return range.last > MAX_LIVE_MINUTES ? Math.max(minIntervalMs, SLOW_INTERVAL_MS) : minIntervalMs;
}

/** Polls `load`, which is called with `from` and `to`. */
export function pollRange(name, parameters, range, load, minIntervalMs = POLL_INTERVAL_MS) {
  const intervalMs = pollIntervalOf(range, minIntervalMs);
  return poll(name, [parameters, range], () => load(boundsOf(range)), intervalMs);
}

export function timeRangePicker({ last = 0, from = 0, to = 0 }) {
  return el(
    'div',
    { class: 'time-range' },
    !last && el('span', { class: 'custom-range' }, `${formatTime(from)} to ${formatTime(to)}`),
    choices('Time range', last, RANGES, (minutes) =>
      setParameters({ last: minutes, from: '', to: '' }),
    ),
  );
}
