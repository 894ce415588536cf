// The state of a container, as a text and as one of five kinds: good, busy (in transition), warn, bad, off.

import { duration } from './format.js';

// The minimum percentage of throttled CPU periods that is shown for a container.
const THROTTLED = 10;
const MINUTE = 60000;

/** Describes the error of the clock of a producer's machine. The text is empty if the clock is right. */
export function clockOf(producer, store) {
  const off = store.behind(producer);
  // Differences of a minute or more are rounded to minutes, because each sample has another delay and the text would
  // change all the time.
  const length = Math.abs(off) < MINUTE ? Math.abs(off) : Math.round(Math.abs(off) / MINUTE) * MINUTE;
  return off ? `clock is ${duration(length)} ${off > 0 ? 'slow' : 'fast'}` : '';
}

/** Returns the most important state of a container: its kind, a text and a detail. */
export function stateOf(thing, store) {
  const { state, health, exit_code: code, oom_killed: oom, failed } = thing.metrics.state ?? {};
  if (thing.seen > 0 && store.isStale(thing)) {
    return { kind: 'off', text: 'silent', detail: `no sample for ${duration(store.now() - thing.seen)}` };
  }
  if (state === undefined) return { kind: 'off', text: 'unknown', detail: '' };
  if (state === 'running') {
    if (health === 'unhealthy') return { kind: 'bad', text: 'unhealthy', detail: 'running' };
    if (health === 'starting') return { kind: 'busy', text: 'starting', detail: 'running' };
    const throttled = thing.number('throttling');
    const detail = throttled >= THROTTLED ? `throttled ${Math.round(throttled)} %` : '';
    return { kind: 'good', text: health === 'healthy' ? 'healthy' : 'running', detail };
  }
  if (state === 'restarting') return { kind: 'warn', text: 'restarting', detail: ended(code, oom) };
  if (state === 'paused' || state === 'created') return { kind: 'off', text: state, detail: '' };
  if (oom) return { kind: 'bad', text: 'OOM killed', detail: ended(code, oom) };
  return { kind: failed ? 'bad' : 'off', text: state, detail: ended(code, oom) };
}

function ended(code, oom) {
  if (typeof code !== 'number') return '';
  return oom ? `code ${code}, killed for memory` : `code ${code}`;
}

// The kinds of states, the worst first.
export const KINDS = ['bad', 'warn', 'busy', 'good', 'off'];
