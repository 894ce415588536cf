// The events of a container, some with the measurements of the preceding minute.

import { el } from '../lib/dom.js';
import { formatBytes, formatPercent, formatTime } from '../lib/format.js';
import { contextLink } from '../lib/logs.js';
import { mayReadLogs } from '../lib/session.js';
import { badge, link, muted, output } from './layout.js';

const EVENT_LEVELS = new Map([
  ['oom', 'critical'],
  ['restart', 'warning'],
  ['start', 'ok'],
]);

const EVENT_TEXTS = new Map([
  ['oom', 'out of memory'],
  ['destroy', 'removed'],
  ['start', 'started'],
  ['stop', 'stopped'],
]);

/** Describes an event in words. */
export function describeEvent(event) {
  const { event: type, exit_code: code, oom_killed: isOomKilled, restarts, health } = event;
  switch (type) {
    case 'die':
      return `exited with code ${code ?? '?'}${isOomKilled ? ', OOM-killed' : ''}`;
    case 'restart':
      return restarts ? `restarted (restart count ${restarts})` : 'restarted';
    case 'health':
      return `health: ${health ?? 'unknown'}`;
    default:
      return EVENT_TEXTS.get(type) ?? type;
  }
}

export function eventLevel(event) {
  if (event.event === 'health') {
    return event.health === 'unhealthy' ? 'critical' : 'ok';
  }
  if (event.event === 'die') {
    return event.failed ? 'critical' : 'off';
  }
  return EVENT_LEVELS.get(event.event) ?? 'off';
}

function barChart({ name, values, format }) {
  // The scale for percentages reaches at least 10 %, so that small values look small.
  const top = Math.max(format === formatPercent ? 10 : 1e-9, ...values);
  const bars = values.map((value, index) => {
    const height = (40 * value) / top;
    return el('rect', { x: index * 4, width: 3, y: 40 - height, height: Math.max(1, height) });
  });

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
  const measurements = [
    { name: 'CPU', values: event.last_cpu, format: formatPercent },
    { name: 'Memory', values: event.last_memory, format: formatPercent },
    { name: 'Memory', values: event.last_memory_bytes, format: formatBytes },
  ];
  const available = measurements.filter(({ values }) => values);
  if (available.length === 0) {
    return null;
  }

  // The host's clock may be wrong. `timestamp` is the time of the event by the broker's clock, so
  // the difference between it and the event's own time corrects it.
  const until =
    event.last_ts && event.ts ? ` until ${formatTime(event.last_ts + timestamp - event.ts)}` : '';
  return el(
    'details',
    {},
    el('summary', {}, `Last minute${until}`),
    el('div', { class: 'last-minute' }, available.map(barChart)),
  );
}

function healthOutput({ health_output: text }) {
  if (!text) {
    return null;
  }
  return el('details', { open: true }, el('summary', {}, 'Health check output'), output(text));
}

/** A link to the lines that a container has printed before it exited with an error. */
function lastLinesLink({ payload: event, timestamp }, source) {
  if (event.event !== 'die' || event.exit_code === 0 || !mayReadLogs()) {
    return null;
  }
  // A line has the time of its host, unless that is later than its arrival.
  const time = Math.min(event.ts ?? timestamp, timestamp);
  return link(contextLink(source, { time }), 'Last log lines');
}

function eventItem(record, source) {
  const { time, timestamp, payload: event } = record;
  return el(
    'li',
    { key: `${time} ${event.event}` },
    el('time', { datetime: new Date(timestamp).toISOString() }, formatTime(timestamp)),
    badge(eventLevel(event), describeEvent(event)),
    lastLinesLink(record, source),
    lastMinute(record),
    healthOutput(event),
  );
}

/** A list of event records, newest first. `source` names the log of their container. */
export function eventList(records, source) {
  if (records.length === 0) {
    return muted(
      'No events in this time. Events from before AKLight monitored this host are not available.',
    );
  }
  return el(
    'ol',
    { class: 'events' },
    records.map((record) => eventItem(record, source)),
  );
}
