// The part of a search's lines that the browser holds. It grows at either end, and then drops lines
// at the other.
//
// Invariant: the lines are exactly the matches between the two cursors. Cursors are offsets, so a
// request that has failed is repeated without gaps or duplicates.

import { get } from './api.js';
import { parseLine } from './logs.js';
import { searchRecords } from './search.js';

const PAGE_LINES = 200;
// A browser lays out more lines than this too slowly. The second limit is for very long lines.
const MAX_LINES = 1000;
const MAX_CHARACTERS = 8_000_000;

/** Returns the offsets of a cursor by their partitions. */
function parseCursor(text) {
  const pairs = (text ?? '').split(',').filter(Boolean);
  return new Map(pairs.map((pair) => pair.split(':').map(Number)));
}

const formatCursor = (offsets) => [...offsets].map((pair) => pair.join(':')).join(',');

export class LogWindow {
  /**
   * In the order of their arrival.
   *
   * @type {import('./logs.js').Line[]}
   */
  lines = [];
  /** Where older lines end. It has only the partitions that may have some. */
  olderCursor = new Map();
  /** Where newer lines begin. */
  newerCursor = new Map();
  /** Whether there were no newer lines at the last request. */
  isAtEnd = false;
  /** The time that the search for older lines has reached, if it has stopped early. */
  olderStoppedAt = null;
  /** The same for newer lines. */
  newerStoppedAt = null;
  /** Whether the search has passed lines that are corrupt or were deleted. */
  hasGaps = false;

  /** `query` has the topics, the times and the filter, as parameters of `api/records`. */
  constructor(query) {
    this.query = query;
  }

  get hasOlder() {
    return this.olderCursor.size > 0;
  }

  async search(order, cursor) {
    const page = await searchRecords({
      ...this.query,
      order,
      cursor: formatCursor(cursor),
      limit: PAGE_LINES,
    });
    this.hasGaps ||= page.gaps;
    return {
      ...page,
      lines: page.records.map(parseLine),
      stoppedAt: page.whole ? null : page.reached,
    };
  }

  /** Replaces all lines by the newest ones. */
  async loadNewest() {
    const page = await this.search('newest', new Map());
    this.lines = page.lines.reverse();
    this.olderCursor = parseCursor(page.next);
    this.olderStoppedAt = page.stoppedAt;
    this.newerCursor = parseCursor(page.tail);
    this.newerStoppedAt = null;
    this.isAtEnd = true;
  }

  /**
   * Replaces all lines by those before and after a place.
   *
   * @param {import('./logs.js').Anchor} anchor
   */
  async loadAround({ time, partition, offset }) {
    // A cursor divides the log for both directions.
    const { match, from } = this.query;
    const { next } = await get('api/records', { match, from, to: time + 1, limit: 1 });
    const cursor = parseCursor(next);
    if (offset !== undefined) {
      cursor.set(partition, offset);
    }

    this.lines = [];
    this.olderCursor = cursor;
    this.newerCursor = new Map(cursor);
    if (this.hasOlder) {
      await this.loadOlder();
    }
    await this.loadNewer();
  }

  async loadOlder() {
    const page = await this.search('newest', this.olderCursor);
    this.lines.unshift(...page.lines.reverse());
    this.olderCursor = parseCursor(page.next);
    this.olderStoppedAt = page.stoppedAt;

    while (this.isTooLarge()) {
      const { partition, offset } = this.lines.pop();
      this.newerCursor.set(partition, offset);
      this.newerStoppedAt = null;
      this.isAtEnd = false;
    }
  }

  async loadNewer() {
    const page = await this.search('oldest', this.newerCursor);
    this.lines.push(...page.lines);
    this.newerCursor = new Map([...this.newerCursor, ...parseCursor(page.tail)]);
    this.newerStoppedAt = page.stoppedAt;
    this.isAtEnd = page.next === null;

    while (this.isTooLarge()) {
      const { partition, offset } = this.lines.shift();
      this.olderCursor.set(partition, offset + 1);
      this.olderStoppedAt = null;
    }
  }

  isTooLarge() {
    return (
      this.lines.length > MAX_LINES ||
      this.lines.reduce((sum, { text }) => sum + text.length, 0) > MAX_CHARACTERS
    );
  }
}
