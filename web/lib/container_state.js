// The state of a container, as a text and as one of five kinds: good, busy (in transition), warn, bad, off.

import { formatDuration } from './format.js';

// The minimum percentage of throttled CPU periods that is shown for a container.
const MIN_THROTTLED_PERCENT = 10;
const MINUTE_MS = 60000;

/** Describes the clock skew of a producer's host. The text is empty if there is none. */
export function describeClockSkew(producer, store) {
  const offset = store.clockOffset(producer);
  // Differences of a minute or more are rounded to minutes, because each sample has another delay and the text would
  // change all the time.
  const skew = Math.abs(offset) < MINUTE_MS ? Math.abs(offset) : Math.round(Math.abs(offset) / MINUTE_MS) * MINUTE_MS;
  return offset ? `clock ${formatDuration(skew)} ${offset > 0 ? 'behind' : 'ahead'}` : '';
}

/** Returns the most important state of a container: its kind, a text and a detail. */
export function containerState(entity, store) {
  const { state, health, exit_code: code, oom_killed: oom, failed } = entity.metrics.state ?? {};
  if (entity.lastSeen > 0 && store.isStale(entity)) {
    return { kind: 'off', text: 'stale', detail: `no data for ${formatDuration(store.now() - entity.lastSeen)}` };
  }
  if (state === undefined) return { kind: 'off', text: 'unknown', detail: '' };
  if (state === 'running') {
    if (health === 'unhealthy') return { kind: 'bad', text: 'unhealthy', detail: 'running' };
    if (health === 'starting') return { kind: 'busy', text: 'starting', detail: 'running' };
    const throttled = entity.number('throttling');
    const detail = throttled >= MIN_THROTTLED_PERCENT ? `throttled ${Math.round(throttled)}%` : '';
    return { kind: 'good', text: health === 'healthy' ? 'healthy' : 'running', detail };
  }
  if (state === 'restarting') return { kind: 'warn', text: 'restarting', detail: describeExit(code, oom) };
  if (state === 'paused' || state === 'created') return { kind: 'off', text: state, detail: '' };
  if (oom) return { kind: 'bad', text: 'OOM-killed', detail: describeExit(code, false) };
  return { kind: failed ? 'bad' : 'off', text: state, detail: describeExit(code, oom) };
}

function describeExit(code, oom) {
  if (typeof code !== 'number') return '';
  return oom ? `exit code ${code}, OOM-killed` : `exit code ${code}`;
}

// The kinds of states, the worst first.
export const STATE_KINDS = ['bad', 'warn', 'busy', 'good', 'off'];
