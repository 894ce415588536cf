// The view of queues: the numbers of their messages, and their workers with the state of each circuit breaker.

import { get } from './api.js';
import { badge, el, setText, table } from './dom.js';
import { NONE, bytes, count, duration } from './format.js';
import { read } from './records.js';
import { CLI } from './settings.js';

const EVERY = 2000;
// How long in milliseconds a worker's report is shown. See `crates/protocol/src/worker.rs`.
const SHOWN = 20000;
// The maximum number of rows of a table. A browser draws more than this too slowly.
const ROWS = 500;
const COUNTS = { waiting: 'Waiting', delayed: 'Delayed', in_hand: 'In hand', moving: 'Moving', done: 'Done', sent: 'Sent' };
const BREAKERS = new Map([
  ['closed', ['good', '']],
  ['half-open', ['warn', 'tries one message at a time']],
  ['open', ['bad', 'takes no messages for a while']],
]);

export class Queues {
  constructor(store) {
    Object.assign(this, { store, title: 'Queues', isLoading: false });
    this.trouble = el('p', { class: 'none', role: 'status', hidden: true });
    this.empty = el('section', { class: 'empty card', hidden: true },
      el('h2', {}, 'No queues yet'),
      el('p', { class: 'quiet' }, 'A queue hands each message to one worker, and keeps it until the work is done. The first message creates the queue:'),
      el('pre', {}, el('code', {}, `${CLI} queue send jobs 'resize 17.png'`)),
      el('p', { class: 'quiet' }, 'A worker runs a command for each message, and repeats what fails:'),
      el('pre', {}, el('code', {}, `${CLI} work jobs -- cat`)));
    this.queues = table(['Queue', ...Object.values(COUNTS), 'Oldest', 'Size']);
    this.workers = table(['Worker', 'Queue', 'Breaker', 'Running', 'Done', 'Failed', 'Last failure']);
    [this.queuesNote, this.workersNote] = [el('p', { class: 'quiet' }), el('p', { class: 'quiet' })];
    this.body = el('div', { class: 'stack-large', hidden: true },
      el('section', { class: 'card padded queues' }, el('h2', {}, 'Queues'), this.queues.root, this.queuesNote),
      el('section', { class: 'card padded workers' }, el('h2', {}, 'Workers'), this.workers.root, this.workersNote));
    this.root = el('div', {}, el('h1', { class: 'hidden' }, 'Queues'), this.trouble, this.empty, this.body);
    this.load();
    this.timer = setInterval(() => this.isLoading || this.load(), EVERY);
  }

  async load() {
    this.isLoading = true;
    try {
      await this.store.clocked;
      const [{ queues }, workers] = await Promise.all([get('messages/queues'), this.loadWorkers()]);
      this.trouble.hidden = true;
      this.show(queues, workers);
    } catch (error) {
      setText(this.trouble, `${error.isForbidden ? 'Not shown' : 'Not up to date'}: ${error.message}`);
      this.trouble.hidden = false;
    }
    this.isLoading = false;
  }

  /** Returns the workers that have reported lately. An account may see queues without the right to read the reports. */
  async loadWorkers() {
    try {
      const { records } = await get('api/last', { match: 'workers/+/+', from: Math.floor(this.store.now() - SHOWN) });
      return { reports: records.map(read).filter((record) => BREAKERS.has(record?.payload.breaker) && !record.payload.ended) };
    } catch (error) {
      if (!error.isForbidden) throw error;
      return { reports: [], refusal: `Not shown: ${error.message}` };
    }
  }

  show(queues, { reports, refusal }) {
    this.body.hidden = queues.length + reports.length === 0;
    this.empty.hidden = !this.body.hidden;
    fill(this.queues, this.queuesNote, queues, (one) => queue(one, this.store.now()), 'No message has been sent yet.');
    fill(this.workers, this.workersNote, reports, worker, refusal ?? `No workers running. Start one with: ${CLI} work QUEUE -- COMMAND`);
  }

  update() {}

  end() { clearInterval(this.timer); }
}

/** Shows a row for each of the first things. The note counts the others, or says `none`. */
export function fill({ root, body }, note, things, row, none) {
  body.replaceChildren(...things.slice(0, ROWS).map(row));
  root.hidden = things.length === 0;
  setText(note, things.length > ROWS ? `${count(things.length - ROWS)} more are not shown.` : root.hidden ? none : '');
}

/** Creates a cell with a number, which is faint if it is 0. */
export const number = (value) => el('td', { class: value ? 'num' : 'num quiet' }, count(value));

function queue({ name, counts, bytes: size, oldest_ms: oldest }, now) {
  const hasDeadLetters = name.endsWith('.dead') && counts.waiting > 0;
  return el('tr', {},
    el('th', { scope: 'row' }, hasDeadLetters ? [badge('warn', name), el('small', {}, 'dead letters')] : name),
    Object.keys(COUNTS).map((state) => number(counts[state])),
    el('td', { class: 'num' }, typeof oldest === 'number' ? duration(now - oldest) : NONE),
    el('td', { class: 'num' }, bytes(size)));
}

function worker({ topic, payload: { breaker, running, jobs, done, failed, reason } }) {
  const [, ofQueue, name] = topic.split('/');
  const [kind, meaning] = BREAKERS.get(breaker);
  return el('tr', {}, el('th', { scope: 'row' }, name), el('td', {}, ofQueue),
    el('td', {}, badge(kind, breaker), meaning ? el('small', {}, meaning) : null),
    el('td', { class: 'num' }, `${count(running)} of ${count(jobs)}`), number(done), number(failed),
    el('td', { class: 'reason' }, reason ?? NONE));
}
