// The time range that charts show: the last minutes or days, or a range that was selected in a
// chart. It is stored in the URL, so that a link shows the same range, and the browser's Back
// button returns to the previous one.

import { fieldError } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatTime, toLocalTime } from '../lib/format.js';
import { now } from '../lib/session.js';
import { currentParameters, POLL_INTERVAL_MS, poll, setParameters } from '../lib/view_state.js';
import { formDialog } from './dialog.js';
import { field } from './form.js';
import { icon } from './icon.js';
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
// A search that has found too little continues in a range that is more than this many times as long.
const WIDER_FACTOR = 6;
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
    cursor: '',
    from: Math.floor(from / 1000) * 1000,
    to: Math.ceil(to / 1000) * 1000,
  });
}

/** Returns `from` and `to` of a range, by the broker's clock. */
export function boundsOf(range) {
  return range.last ? { from: now() - range.last * MINUTE_MS, to: now() } : range;
}

/** Whether new records can still fall into a range. */
export const isOngoing = (range) => Boolean(range.last) || range.to > now();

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

function askForRange(range) {
  function submit(values) {
    const from = new Date(values.from).getTime();
    const to = new Date(values.to).getTime();
    if (!(from > 0)) {
      throw fieldError('from', 'it must be after 1970');
    }
    if (!(to > from)) {
      throw fieldError('to', 'it must be later than From');
    }
    selectRange(from, to);
  }

  const { from, to } = boundsOf(range);
  const options = { type: 'datetime-local', step: 1, required: true };
  formDialog('Time range', {
    fields: [field('from', 'From', options), field('to', 'To', options)],
    values: { from: toLocalTime(from), to: toLocalTime(to) },
    button: 'Show',
    submit,
  });
}

/** Moves the ends of a range by fractions of its length. It does not reach into the future. */
function moveRange(range, fromFraction, toFraction) {
  const bounds = boundsOf(range);
  const length = bounds.to - bounds.from;
  const to = bounds.to + toFraction * length;
  const excess = Math.max(0, to - now());
  selectRange(Math.max(1000, bounds.from + fromFraction * length - excess), to - excess);
}

/** Returns a button that selects a longer range, unless there is none. */
export function widerRangeButton(range) {
  if (!range.last) {
    return el('button', { type: 'button', onclick: () => moveRange(range, -2, 0) }, 'Look earlier');
  }
  const [last, title] = RANGES.find(([minutes]) => minutes > WIDER_FACTOR * range.last) ?? [];
  const onclick = () => setParameters({ last, cursor: '' });
  return last && el('button', { type: 'button', onclick }, `Show the last ${title}`);
}

function rangeButtons(range) {
  const button = (title, name, onclick, disabled = false) =>
    el('button', { type: 'button', title, 'aria-label': title, onclick, disabled }, icon(name));
  return el(
    'div',
    { class: 'choices', role: 'group', 'aria-label': 'Change the time range' },
    button('Earlier', 'left', () => moveRange(range, -0.5, -0.5)),
    button('From and to', 'calendar', () => askForRange(range)),
    button('Later', 'right', () => moveRange(range, 0.5, 0.5), Boolean(range.last)),
    button('Zoom out', 'zoom-out', () => moveRange(range, -0.5, 0.5)),
  );
}

function selectLast(minutes) {
  setParameters({ last: minutes, from: '', to: '', cursor: '', at: '' });
}

/** On a phone, this list takes the place of the buttons. */
function rangeList(last) {
  const options = RANGES.map(([minutes, title]) =>
    el('option', { value: minutes }, `Last ${title}`),
  );
  const attributes = {
    'aria-label': 'Length of the time range',
    currentValue: String(last),
    onchange: ({ target }) => selectLast(target.value),
  };
  return el(
    'select',
    attributes,
    el('option', { value: 0, hidden: true }, 'Selected time'),
    options,
  );
}

export function timeRangePicker(range) {
  const { last = 0, from, to } = range;
  return el(
    'div',
    { class: 'time-range' },
    !last && el('span', { class: 'custom-range' }, `${formatTime(from)} to ${formatTime(to)}`),
    choices('Time range', last, RANGES, selectLast),
    rangeList(last),
    rangeButtons(range),
  );
}
