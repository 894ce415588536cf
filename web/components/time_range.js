// The time range that charts show: the last minutes or days, or a range that was selected in a chart. It is stored in
// the URL, so that a link shows the same range.

import { el, setAttribute, setText } from '../lib/dom.js';
import { formatTime } from '../lib/format.js';

const MINUTE_MS = 60000;
const RANGES = [[5, '5 min'], [15, '15 min'], [60, '1 h'], [360, '6 h'], [1440, '24 h'], [10080, '7 d'], [43200, '30 d'], [129600, '90 d'], [525600, '1 y']];
// The maximum length in minutes of a range to which live samples are added.
const MAX_LIVE_MINUTES = 15;

// The selected time range. It is kept while other views are shown.
/** @type {Record<string, any>} */
let selected = { last: 5 };

/** Returns the range that a URL names, or null. */
function parseRange(hash) {
  const query = new URLSearchParams(hash.split('?')[1]);
  const [last, from, to] = ['last', 'from', 'to'].map((name) => Number(query.get(name)));
  if (from > 0 && to > from) return { from, to };
  return RANGES.some(([minutes]) => minutes === last) ? { last } : null;
}

export class TimeRangePicker {
  /** `onChange` is called when another range is selected. */
  constructor(store, onChange) {
    this.store = store;
    this.onChange = onChange;
    selected = parseRange(location.hash) ?? selected;
    this.buttons = RANGES.map(([last, name]) => el('button', { type: 'button', onclick: () => this.select({ last }) }, name));
    this.customRange = el('span', { class: 'custom-range' });
    this.root = el('div', { class: 'time-range', role: 'group', 'aria-label': 'Time range' }, this.customRange, el('div', { class: 'ranges' }, this.buttons));
    this.render();
  }

  select(next) {
    selected = next;
    this.render();
    this.onChange();
  }

  /** Shows a range that was selected in a chart, rounded to whole seconds. */
  selectRange(from, to) { this.select({ from: Math.floor(from / 1000) * 1000, to: Math.ceil(to / 1000) * 1000 }); }

  render() {
    const { last, from, to } = selected;
    RANGES.forEach(([minutes], index) => setAttribute(this.buttons[index], 'aria-pressed', String(minutes === last)));
    setText(this.customRange, last ? '' : `${formatTime(from)} to ${formatTime(to)}`);
    history.replaceState(null, '', `${location.hash.split('?')[0]}?${new URLSearchParams(selected)}`);
  }

  /** The selected range. Each selection is a new object, so callers can compare it. */
  get selected() { return selected; }

  /** Returns the start and the end of the range, by the broker's clock. */
  bounds() {
    const { last, from, to } = selected;
    const now = this.store.now();
    return last ? [now - last * MINUTE_MS, now] : [from, to];
  }

  get minutes() { return selected.last ?? Math.round((selected.to - selected.from) / MINUTE_MS); }

  /** Whether the start and the end are fixed, and do not move with the current time. */
  get isFixed() { return !selected.last; }

  /** Whether new samples are added to the range. */
  get isLive() { return selected.last <= MAX_LIVE_MINUTES; }
}
