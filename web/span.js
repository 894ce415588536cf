// The span of time that charts show: the last minutes or days, or a span that was selected in a chart. It is stored in
// the address, so that a link shows the same span.

import { el, setAttribute, setText } from './dom.js';
import { moment } from './format.js';

const MINUTE = 60000;
const RANGES = [[5, '5 min'], [15, '15 min'], [60, '1 h'], [360, '6 h'], [1440, '24 h'], [10080, '7 d'], [43200, '30 d']];
// The maximum length in minutes of a span whose history consists of samples, not of their summaries. Live samples are
// added to such a span.
const LIVE = 15;

// The selected span of time. It is kept while other views are shown.
let chosen = { last: 5 };

/** Returns the span that an address names, or null. */
function named(hash) {
  const query = new URLSearchParams(hash.split('?')[1]);
  const [last, from, to] = ['last', 'from', 'to'].map((name) => Number(query.get(name)));
  if (from > 0 && to > from) return { from, to };
  return RANGES.some(([length]) => length === last) ? { last } : null;
}

export class Span {
  /** `changed` is called when another span is selected. */
  constructor(store, changed) {
    Object.assign(this, { store, changed });
    chosen = named(location.hash) ?? chosen;
    this.buttons = RANGES.map(([last, name]) => el('button', { type: 'button', onclick: () => this.choose({ last }) }, name));
    this.stretch = el('span', { class: 'stretch' });
    this.root = el('div', { class: 'span', role: 'group', 'aria-label': 'Time shown' }, this.stretch, el('div', { class: 'ranges' }, this.buttons));
    this.show();
  }

  choose(next) {
    chosen = next;
    this.show();
    this.changed();
  }

  /** Shows a span that was selected in a chart, rounded to whole seconds. */
  pick(from, to) { this.choose({ from: Math.floor(from / 1000) * 1000, to: Math.ceil(to / 1000) * 1000 }); }

  show() {
    const { last, from, to } = chosen;
    RANGES.forEach(([length], place) => setAttribute(this.buttons[place], 'aria-pressed', String(length === last)));
    setText(this.stretch, last ? '' : `${moment(from)} to ${moment(to)}`);
    history.replaceState(null, '', `${location.hash.split('?')[0]}?${new URLSearchParams(chosen)}`);
  }

  /** The selected span. Each selection is a new object, so callers can compare it. */
  get chosen() { return chosen; }

  /** Returns the start and the end of the span, by the broker's clock. */
  ends() {
    const { last, from, to } = chosen;
    const now = this.store.now();
    return last ? [now - last * MINUTE, now] : [from, to];
  }

  get minutes() { return chosen.last ?? Math.round((chosen.to - chosen.from) / MINUTE); }

  /** Whether the start and the end are fixed, and do not move with the current time. */
  get isFixed() { return !chosen.last; }

  /** Whether new samples are added to the span. */
  get isLive() { return chosen.last <= LIVE; }
}
