// The events of a container, some with the measurements of the preceding minute.

import { el } from '../lib/dom.js';
import { formatBytes, formatPercent, formatTime } from '../lib/format.js';
import { badge, muted } from './layout.js';

const EVENT_LEVELS = new Map([
  ['oom', 'critical'],
  ['restart', 'warning'],
  ['start', 'ok'],
]);

/** Describes an event in words. */
export function describeEvent(event) {
  const { event: type, exit_code: code, oom_killed: oom, restarts, health } = event;
  if (type === 'die') return `exited with code ${code ?? '?'}${oom ? ', OOM-killed' : ''}`;
  if (type === 'oom') return 'out of memory';
  if (type === 'restart') return `restarted${restarts ? ` (restart count ${restarts})` : ''}`;
  if (type === 'health') return `health: ${health ?? 'unknown'}`;
  if (type === 'destroy') return 'removed';
  return type === 'start' ? 'started' : type === 'stop' ? 'stopped' : type;
}

function levelOf(event) {
  if (event.event === 'health') return event.health === 'unhealthy' ? 'critical' : 'ok';
  if (event.event === 'die') return event.failed ? 'critical' : 'off';
  return EVENT_LEVELS.get(event.event) ?? 'off';
}

function barChart(name, values, format) {
  // The scale for percentages reaches at least 10 %, so that small values look small.
  const top = Math.max(format === formatPercent ? 10 : 1e-9, ...values);
  const bars = values.map((value, index) =>
    el('rect', {
      x: index * 4,
      width: 3,
      y: 40 - (40 * value) / top,
      height: Math.max(1, (40 * value) / top),
    }),
  );
  const caption = `${name}: max ${format(Math.max(...values))}, last ${format(values.at(-1))}`;
  const attributes = {
    viewBox: `0 0 ${values.length * 4} 40`,
    preserveAspectRatio: 'none',
    role: 'img',
    'aria-label': caption,
  };
  return el(
    'figure',
    { class: 'bar-chart' },
    el('figcaption', {}, caption),
    el('svg', attributes, bars),
  );
}

function lastMinute({ payload: event, timestamp }) {
  const lists = [
    ['CPU', event.last_cpu, formatPercent],
    ['Memory', event.last_memory, formatPercent],
    ['Memory', event.last_memory_bytes, formatBytes],
  ];
  const available = lists.filter(([, values]) => values);
  if (available.length === 0) return null;
  // The host's clock may be wrong. `timestamp` is the time of the event by the broker's clock, so the difference
  // between it and the event's own time corrects it.
  const until =
    event.last_ts && event.ts ? ` until ${formatTime(event.last_ts + timestamp - event.ts)}` : '';
  return el(
    'details',
    {},
    el('summary', {}, `Last minute${until}`),
    el(
      'div',
      { class: 'last-minute' },
      available.map((list) => barChart(...list)),
    ),
  );
}

/** The last log lines of a container, or the output of its failed health check. */
function lastOutput({ payload: { last_output: logLines, health_output: check } }) {
  const lines = logLines ?? check;
  return lines
    ? el(
        'details',
        { open: true },
        el('summary', {}, logLines ? 'Last log lines' : 'Health check output'),
        el('pre', { class: 'output', tabindex: 0 }, lines),
      )
    : null;
}

/** A list of event records, newest first. */
export function eventList(records) {
  if (records.length === 0)
    return muted(
      'No events in this time. Events from before AKLight monitored this host are not available.',
    );
  return el(
    'ol',
    { class: 'events' },
    records.map((record) =>
      el(
        'li',
        { key: `${record.time} ${record.payload.event}` },
        el(
          'time',
          { datetime: new Date(record.timestamp).toISOString() },
          formatTime(record.timestamp),
        ),
        badge(levelOf(record.payload), describeEvent(record.payload)),
        lastMinute(record),
        lastOutput(record),
      ),
    ),
  );
}
