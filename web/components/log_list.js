// The lines of a search, the newest at the bottom, with events between them.
//
// More lines are loaded when the user scrolls near either end. At the bottom, the list follows new
// lines. It asks for them at an interval, because a browser has too few connections to hold one for
// each tab.

import { plainText } from '../lib/ansi.js';
import { createElement, el, render } from '../lib/dom.js';
import { pluralize } from '../lib/format.js';
import { LogWindow } from '../lib/log_window.js';
import { sourceName } from '../lib/logs.js';
import { retain } from '../lib/view_state.js';
import { icon } from './icon.js';
import { badge, errorMessage, muted, warningNotice } from './layout.js';
import { formatLineTime, lineContent, sourceLabel } from './log_line.js';
import { stoppedNotice } from './search_bar.js';
import { boundsOf, isOngoing, widerRangeButton } from './time_range.js';

// With the delay of the agent, a new line must appear within a second.
const FOLLOW_INTERVAL_MS = 300;
const RETRY_DELAY_MS = 2000;
// More lines are loaded when an end is nearer than this, in pixels.
const LOAD_DISTANCE_PX = 400;
// The list follows new lines if its end is nearer than this.
const FOLLOW_DISTANCE_PX = 8;

/**
 * Something that happened to a source, such as a restart.
 *
 * @typedef {{key: string, time: number, source: string, level: string, content: any}} LogEvent
 */

/**
 * @typedef {object} ListOptions
 * @property {Record<string, any>} query The topics and the filter, as parameters of `api/records`.
 * @property {any} range The result of `selectedRange`.
 * @property {import('../lib/logs.js').Anchor} [anchor] Where the list begins, if not at its end.
 * @property {RegExp | null} pattern What to highlight.
 * @property {boolean} showsSource
 * @property {LogEvent[]} events
 */

/** @param {ListOptions} options */
export function logList(options) {
  const { query, range, anchor, pattern, showsSource, events } = options;
  const identity = JSON.stringify([query, range, anchor, String(pattern), showsSource]);
  const list = retain(`lines ${identity}`, () => new LogList(options));
  list.setEvents(events);
  return list.root;
}

const byTime = (a, b) => a.time - b.time || (a.printedNs ?? 0) - (b.printedNs ?? 0);

/** Saves lines as a file. It has no escape sequences, because it may be printed in a terminal. */
function downloadLines(lines) {
  const rows = [...lines].sort(byTime).map(({ time, source, text }) => {
    return `${new Date(time).toISOString()} ${sourceName(source)} ${plainText(text)}\n`;
  });
  const href = URL.createObjectURL(new Blob(rows, { type: 'text/plain' }));
  createElement(el('a', { href, download: 'logs.txt' })).click();
  setTimeout(() => URL.revokeObjectURL(href));
}

class LogList {
  /** @type {LogEvent[]} */
  events = [];
  /** The elements of lines and events. Creating one takes much longer than keeping it. */
  rows = new WeakMap();
  isLoaded = false;
  isBusy = false;
  /** Whether the list stays at its end when lines are added. */
  isFollowing = false;
  /** @type {any} */
  error = null;
  retryAt = 0;
  /** Where the list was scrolled to when it was last drawn. Any other position is the user's. */
  drawnTop = 0;

  /** @param {ListOptions} options */
  constructor(options) {
    const { query, range } = options;
    this.options = options;
    this.window = new LogWindow({ ...query, from: boundsOf(range).from, to: range.to });

    this.top = createElement(el('div', { class: 'log-end' }));
    this.list = createElement(el('ol', {}));
    this.bottom = createElement(el('div', { class: 'log-end' }));
    const attributes = { class: 'log-scroll', tabindex: 0, role: 'group', 'aria-label': 'Lines' };
    this.scroller = createElement(
      el(
        'div',
        { ...attributes, onscroll: () => this.onScroll() },
        this.top,
        this.list,
        this.bottom,
      ),
    );
    this.status = createElement(el('div', { class: 'log-status' }));
    this.root = createElement(el('div', { class: 'log-list' }, this.scroller, this.status));

    this.observer = new ResizeObserver(() => this.keepFollowing());
    this.observer.observe(this.scroller);
    this.timer = setInterval(() => this.loadIfDue(), FOLLOW_INTERVAL_MS);
    this.loadFirst();
  }

  dispose() {
    clearInterval(this.timer);
    this.observer.disconnect();
  }

  /** @param {LogEvent[]} events */
  setEvents(events) {
    const keysOf = (list) => list.map(({ key }) => key).join();
    if (keysOf(events) !== keysOf(this.events)) {
      this.events = events;
      this.draw();
    }
  }

  get distanceToEnd() {
    const { scrollHeight, scrollTop, clientHeight } = this.scroller;
    return scrollHeight - scrollTop - clientHeight;
  }

  onScroll() {
    this.noteUserScroll();
    this.drawStatus();
  }

  noteUserScroll() {
    if (this.scroller.scrollTop !== this.drawnTop) {
      this.drawnTop = this.scroller.scrollTop;
      this.isFollowing = this.window.isAtEnd && this.distanceToEnd < FOLLOW_DISTANCE_PX;
    }
  }

  scrollTo(top) {
    this.scroller.scrollTop = top;
    this.drawnTop = this.scroller.scrollTop;
  }

  keepFollowing() {
    if (this.isFollowing) {
      this.scrollTo(this.scroller.scrollHeight);
    }
  }

  /** Runs a request when the previous one has ended, because each moves the cursors. */
  load(request) {
    const run = async () => {
      this.isBusy = true;
      try {
        await request();
        this.error = null;
      } catch (error) {
        const isPermanent = error.status < 500 && error.status !== 429;
        this.error = error;
        this.retryAt = isPermanent ? Infinity : performance.now() + RETRY_DELAY_MS;
      }
      this.isBusy = false;
      this.draw();
    };
    this.lastRequest = this.lastRequest ? this.lastRequest.then(run) : run();
  }

  loadFirst() {
    const { anchor } = this.options;
    this.draw();
    if (!anchor) {
      this.showNewest();
      return;
    }

    this.load(async () => {
      await this.window.loadAround(anchor);
      this.isLoaded = true;
      this.draw();
      this.scrollToTime(anchor.time);
    });
  }

  showNewest() {
    this.load(async () => {
      await this.window.loadNewest();
      this.noteUserScroll();
      this.isLoaded = true;
      this.isFollowing = true;
    });
  }

  async loadNewer() {
    await this.window.loadNewer();
    // Otherwise the list would fall ever further behind a flood. Scrolling up loads what is between.
    this.noteUserScroll();
    if (this.isFollowing && !this.window.isAtEnd) {
      await this.window.loadNewest();
    }
  }

  loadIfDue() {
    if (this.isBusy || document.hidden || performance.now() < this.retryAt) {
      return;
    }

    const { hasOlder, isAtEnd, olderStoppedAt, newerStoppedAt } = this.window;
    const mayHaveNewer = isAtEnd ? isOngoing(this.options.range) : newerStoppedAt === null;
    if (!this.isLoaded) {
      this.loadFirst();
    } else if (hasOlder && olderStoppedAt === null && this.scroller.scrollTop < LOAD_DISTANCE_PX) {
      this.load(() => this.window.loadOlder());
    } else if (mayHaveNewer && this.distanceToEnd < LOAD_DISTANCE_PX) {
      this.load(() => this.loadNewer());
    }
  }

  /** Continues a search that has stopped early. */
  resume(request) {
    this.window.olderStoppedAt = null;
    this.window.newerStoppedAt = null;
    this.draw();
    this.load(request);
  }

  scrollToTime(time) {
    const items = this.visibleItems();
    const nearest = items.find((item) => item.time >= time) ?? items.at(-1);
    const row = this.list.querySelector('[aria-current]') ?? this.rows.get(nearest);
    this.scrollTo((row?.offsetTop ?? 0) - this.scroller.clientHeight / 2);
  }

  isAnchor({ time, partition, offset, level }) {
    const { anchor } = this.options;
    if (anchor?.offset === undefined) {
      return time === anchor?.time && level === 'critical';
    }
    return partition === anchor.partition && offset === anchor.offset;
  }

  /** @param {import('../lib/logs.js').Line} line */
  createLineRow(line) {
    let isOpen = false;
    const content = () => lineContent(line, { ...this.options, isOpen });

    const onclick = ({ target }) => {
      const isSelectingText = !target.closest('button') && !getSelection().isCollapsed;
      if (target.closest('.log-details') || isSelectingText) {
        return;
      }
      isOpen = !isOpen;
      this.isFollowing = false;
      render(row, content());
      row.scrollIntoView({ block: 'nearest' });
      this.scrollTo(this.scroller.scrollTop);
      this.drawStatus();
    };

    const attributes = {
      class: 'log-line',
      'data-level': line.headers.has('skipped') ? 'warning' : line.level,
      'aria-current': this.isAnchor(line) && 'true',
      onclick,
    };
    const row = createElement(el('li', attributes, content()));
    return row;
  }

  /** @param {LogEvent} event */
  createEventRow({ time, source, level, content }) {
    return createElement(
      el(
        'li',
        { class: 'log-event', 'data-level': level },
        el('span', { class: 'log-time' }, formatLineTime(time)),
        this.options.showsSource && sourceLabel(source),
        badge(level, content),
      ),
    );
  }

  rowOf(item) {
    if (!this.rows.has(item)) {
      this.rows.set(item, 'topic' in item ? this.createLineRow(item) : this.createEventRow(item));
    }
    return this.rows.get(item);
  }

  /** Returns the lines, and the events of the time that they cover, in the order of their times. */
  visibleItems() {
    const { hasOlder, isAtEnd } = this.window;
    const lines = [...this.window.lines].sort(byTime);
    const from = hasOlder ? lines[0]?.time : 0;
    const to = isAtEnd ? Infinity : lines.at(-1)?.time;
    const events = this.events.filter(({ time }) => time >= from && time <= to);
    return [...lines, ...events].sort(byTime);
  }

  topContent() {
    const { lines, hasOlder, olderStoppedAt, hasGaps } = this.window;
    const { query, range } = this.options;
    if (!this.isLoaded) {
      return !this.error && el('p', { class: 'loading', role: 'status' }, 'Loading …');
    }

    const gapsNotice = hasGaps && warningNotice('Some lines are missing: deleted, or corrupt.');
    if (olderStoppedAt !== null) {
      const resume = () => this.resume(() => this.window.loadOlder());
      return [gapsNotice, stoppedNotice(olderStoppedAt, 'older', resume)];
    }
    if (hasOlder) {
      return [gapsNotice, muted('Searching older lines …')];
    }

    const noun = query.contains || query.regex || query.exclude ? 'matching lines' : 'lines';
    const text = lines.length > 0 ? `No older ${noun} in this time.` : `No ${noun} in this time.`;
    return [gapsNotice, muted(text, ' ', widerRangeButton(range))];
  }

  bottomContent() {
    const { isAtEnd, newerStoppedAt } = this.window;
    if (newerStoppedAt !== null) {
      return stoppedNotice(newerStoppedAt, 'newer', () => this.resume(() => this.loadNewer()));
    }
    return this.isLoaded && !isAtEnd && muted('Searching newer lines …');
  }

  statusContent() {
    if (this.error) {
      return errorMessage(this.error);
    }
    if (!this.isLoaded) {
      return null;
    }

    const { lines, isAtEnd } = this.window;
    const isLive = isOngoing(this.options.range);
    const showsNewest = this.isFollowing || (!isLive && isAtEnd && this.distanceToEnd < 1);
    const newest = { type: 'button', key: 'newest', onclick: () => this.showNewest() };
    const download = {
      type: 'button',
      key: 'download',
      'data-action': 'download',
      onclick: () => downloadLines(lines),
    };
    return [
      isLive && (this.isFollowing ? badge('ok', 'Live') : badge('off', 'Paused')),
      !showsNewest && el('button', newest, icon('down'), ' Newest'),
      lines.length > 0 && el('button', download, `Download ${pluralize(lines.length, 'line')}`),
    ];
  }

  drawStatus() {
    render(this.status, this.statusContent());
  }

  draw() {
    this.noteUserScroll();
    // The first visible row keeps its place when rows above it are added or dropped.
    const { scrollTop } = this.scroller;
    const reference = [...this.list.children].find((row) => row.offsetTop >= scrollTop);
    const referenceTop = reference?.offsetTop;

    render(this.top, this.topContent());
    render(
      this.list,
      this.visibleItems().map((item) => this.rowOf(item)),
    );
    render(this.bottom, this.bottomContent());

    // Setting the position would end a scroll gesture, so it is set only if it must change.
    if (reference?.isConnected && reference.offsetTop !== referenceTop) {
      this.scrollTo(scrollTop + reference.offsetTop - referenceTop);
    }
    this.keepFollowing();
    this.drawStatus();
  }
}
