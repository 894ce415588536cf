// The events of a container, some with the measurements of its last minute.

import { badge, el, svg } from './dom.js';
import { bytes, moment, percent } from './format.js';

const KINDS = { die: 'warn', oom: 'bad', restart: 'warn', start: 'good', stop: 'off', destroy: 'off' };

/** Describes an event in words. */
function told(event) {
  const { event: what, exit_code: code, oom_killed: oom, restarts, health } = event;
  if (what === 'die') return `ended with code ${code ?? '?'}${oom ? ', killed for memory' : ''}`;
  if (what === 'oom') return 'out of memory';
  if (what === 'restart') return `restarted by the engine${restarts ? `, ${restarts} times so far` : ''}`;
  if (what === 'health') return `health: ${health ?? 'unknown'}`;
  if (what === 'destroy') return 'removed';
  return { start: 'started', stop: 'stopped' }[what] ?? String(what);
}

function kindOf(event) {
  if (event.event === 'health') return event.health === 'unhealthy' ? 'bad' : 'good';
  if (event.event === 'die') return event.failed ? 'bad' : 'off';
  return KINDS[event.event] ?? 'off';
}

function minute(name, values, show) {
  // The scale for percentages reaches at least 10 %, so that small values look small.
  const top = Math.max(show === percent ? 10 : 1e-9, ...values);
  const bars = values.map((value, at) => svg('rect', { x: at * 4, width: 3, y: 40 - 40 * value / top, height: Math.max(1, 40 * value / top) }));
  const span = `${name}: highest ${show(Math.max(...values))}, last ${show(values.at(-1))}`;
  const picture = { viewBox: `0 0 ${values.length * 4} 40`, preserveAspectRatio: 'none', role: 'img', 'aria-label': span };
  return el('figure', { class: 'minute' }, el('figcaption', {}, span), svg('svg', picture, bars));
}

function lastMinute({ payload: event, at }) {
  const lists = [['CPU', event.last_cpu, percent], ['Memory', event.last_memory, percent], ['Memory', event.last_memory_bytes, bytes]];
  const known = lists.filter(([, values]) => values);
  if (known.length === 0) return null;
  // The machine's clock may be wrong. `at` is the time of the event by the broker's clock, so the difference between
  // `at` and the event's own time corrects it.
  const until = event.last_ts && event.ts ? ` until ${moment(event.last_ts + at - event.ts)}` : '';
  return el('details', {}, el('summary', {}, `its last minute${until}`), el('div', { class: 'minutes' }, known.map((list) => minute(...list))));
}

/** The last lines that a container wrote, or the output of its failed health check. */
function lastOutput({ payload: { last_output: own, health_output: check } }) {
  const lines = own ?? check;
  return lines ? el('details', { open: true }, el('summary', {}, own ? 'its last output' : 'health check output'), el('pre', { class: 'output' }, lines)) : null;
}

/** A list of event records, newest first. */
export function eventList(records) {
  if (records.length === 0) return el('p', { class: 'quiet' }, 'No event was recorded in the last day. Events before AKLight watched this machine are not known.');
  return el('ol', { class: 'events' }, records.map((record) => el('li', {},
    el('time', { datetime: new Date(record.at).toISOString() }, moment(record.at)),
    badge(kindOf(record.payload), told(record.payload)),
    lastMinute(record), lastOutput(record))));
}
