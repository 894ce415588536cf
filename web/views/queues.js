// The view of queues: the numbers of their messages, and their workers with the state of each circuit breaker.

import { CLI } from '../generated/settings.js';
import { get } from '../lib/api.js';
import { badge, el, setText, table } from '../lib/dom.js';
import { NO_VALUE, formatBytes, formatCount, formatDuration } from '../lib/format.js';
import { parseRecord } from '../lib/records.js';

const POLL_INTERVAL_MS = 2000;
// How long a worker's report is shown. See `crates/protocol/src/worker_report.rs`.
const WORKER_TIMEOUT_MS = 20000;
// The maximum number of rows of a table. A browser draws more than this too slowly.
const MAX_ROWS = 500;
const COUNT_TITLES = { waiting: 'Ready', delayed: 'Delayed', in_flight: 'In flight', moving: 'Moving', done: 'Done', sent: 'Sent' };
const BREAKERS = new Map([
  ['closed', ['good', '']],
  ['half-open', ['warn', 'probing with one message at a time']],
  ['open', ['bad', 'paused after repeated failures']],
]);

export class QueuesView {
  constructor(store) {
    this.store = store;
    this.title = 'Queues';
    this.isLoading = false;
    this.statusLine = el('p', { class: 'message', role: 'status', hidden: true });
    this.empty = el('section', { class: 'empty card', hidden: true },
      el('h2', {}, 'No queues yet'),
      el('p', { class: 'muted' }, 'A queue delivers each message to one worker, and keeps it until it is acknowledged. The first message creates the queue:'),
      el('pre', {}, el('code', {}, `${CLI} queue send jobs 'resize 17.png'`)),
      el('p', { class: 'muted' }, 'A worker runs a command for each message, and retries on failure:'),
      el('pre', {}, el('code', {}, `${CLI} work jobs -- cat`)));
    this.queues = table(['Queue', ...Object.values(COUNT_TITLES), 'Oldest', 'Size']);
    this.workers = table(['Worker', 'Queue', 'Circuit breaker', 'Running', 'Done', 'Failed', 'Last failure']);
    this.queuesNote = el('p', { class: 'muted' });
    this.workersNote = el('p', { class: 'muted' });
    this.body = el('div', { class: 'stack-large', hidden: true },
      el('section', { class: 'card padded queues' }, el('h2', {}, 'Queues'), this.queues.root, this.queuesNote),
      el('section', { class: 'card padded workers' }, el('h2', {}, 'Workers'), this.workers.root, this.workersNote));
    this.root = el('div', {}, el('h1', { class: 'visually-hidden' }, 'Queues'), this.statusLine, this.empty, this.body);
    this.load();
    this.timer = setInterval(() => this.isLoading || this.load(), POLL_INTERVAL_MS);
  }

  async load() {
    this.isLoading = true;
    try {
      await this.store.clockReady;
      const [{ queues }, workers] = await Promise.all([get('messages/queues'), this.loadWorkers()]);
      this.statusLine.hidden = true;
      this.render(queues, workers);
    } catch (error) {
      setText(this.statusLine, `${error.isForbidden ? 'Access denied' : 'Update failed'}: ${error.message}`);
      this.statusLine.hidden = false;
    }
    this.isLoading = false;
  }

  /** Returns the workers that have reported recently. An account may see queues without the permission to read the
   * reports. */
  async loadWorkers() {
    try {
      const { records } = await get('api/last', { match: 'workers/+/+', from: Math.floor(this.store.now() - WORKER_TIMEOUT_MS) });
      return { reports: records.map(parseRecord).filter((record) => BREAKERS.has(record?.payload.breaker) && !record.payload.ended) };
    } catch (error) {
      if (!error.isForbidden) throw error;
      return { reports: [], denial: `Access denied: ${error.message}` };
    }
  }

  render(queues, { reports, denial = null }) {
    this.body.hidden = queues.length + reports.length === 0;
    this.empty.hidden = !this.body.hidden;
    fillTable(this.queues, this.queuesNote, queues, (queue) => queueRow(queue, this.store.now()), 'No messages sent yet.');
    fillTable(this.workers, this.workersNote, reports, workerRow, denial ?? `No workers running. Start one with: ${CLI} work QUEUE -- COMMAND`);
  }

  update() {}

  dispose() { clearInterval(this.timer); }
}

/** Shows a row for each of the first items. The note counts the others, or shows `emptyText`. */
export function fillTable({ root, body }, note, items, row, emptyText) {
  body.replaceChildren(...items.slice(0, MAX_ROWS).map(row));
  root.hidden = items.length === 0;
  setText(note, items.length > MAX_ROWS ? `${formatCount(items.length - MAX_ROWS)} more not shown.` : root.hidden ? emptyText : '');
}

/** Creates a cell with a number, which is dimmed if it is 0. */
export const countCell = (value) => el('td', { class: value ? 'num' : 'num muted' }, formatCount(value));

function queueRow({ name, counts, bytes: size, oldest_ms: oldest }, now) {
  counts.in_flight ??= counts.in_hand;
  const hasDeadLetters = name.endsWith('.dead') && counts.waiting > 0;
  return el('tr', {},
    el('th', { scope: 'row' }, hasDeadLetters ? [badge('warn', name), el('small', {}, 'dead-letter queue')] : name),
    Object.keys(COUNT_TITLES).map((state) => countCell(counts[state])),
    el('td', { class: 'num' }, typeof oldest === 'number' ? formatDuration(now - oldest) : NO_VALUE),
    el('td', { class: 'num' }, formatBytes(size)));
}

function workerRow({ topic, payload: { breaker, running, jobs, done, failed, reason } }) {
  const [, queue, name] = topic.split('/');
  const [kind, meaning] = BREAKERS.get(breaker);
  return el('tr', {}, el('th', { scope: 'row' }, name), el('td', {}, queue),
    el('td', {}, badge(kind, breaker), meaning ? el('small', {}, meaning) : null),
    el('td', { class: 'num' }, `${formatCount(running)} of ${formatCount(jobs)}`), countCell(done), countCell(failed),
    el('td', { class: 'reason' }, reason ?? NO_VALUE));
}
