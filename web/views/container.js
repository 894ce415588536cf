// The view of one container: its alerts, charts, limits, labels, events and logs.

import { alertMarks, entityAlerts } from '../components/alert_list.js';
import { chart } from '../components/chart.js';
import { MEMORY_COLOR } from '../components/chart_legend.js';
import { uptimeOf } from '../components/container_table.js';
import { describeEvent, eventList } from '../components/event_list.js';
import {
  badge,
  card,
  heading,
  keyFigures,
  link,
  muted,
  properties,
  tabs,
  whenLoaded,
} from '../components/layout.js';
import { logPanel, logsPermissionHelp, sourceLines } from '../components/log_panel.js';
import { silenceEntityButton } from '../components/silence_form.js';
import { alertMeButton, withThresholds } from '../components/threshold_form.js';
import {
  boundsOf,
  LAST_HOUR,
  pollRange,
  selectedRange,
  timeRangePicker,
} from '../components/time_range.js';
import { pollUpdates, updateMarks, updatesCard } from '../components/update_list.js';
import { METRICS } from '../generated/metrics.js';
import { get } from '../lib/api.js';
import { el } from '../lib/dom.js';
import {
  formatBytes,
  formatCount,
  formatDuration,
  formatPercent,
  formatRate,
  formatTime,
  formatValue,
} from '../lib/format.js';
import { loadHistory } from '../lib/history.js';
import { containerSource } from '../lib/logs.js';
import { entityLink, loadOverview } from '../lib/overview.js';
import { parseRecords } from '../lib/records.js';
import { mayReadLogs, now } from '../lib/session.js';
import { decodeLevel } from '../lib/topics.js';
import { currentParameters, linkTo, poll } from '../lib/view_state.js';
import { chartGrid, diskChart, formatSkew, networkChart, stateBadge } from './host.js';

const DAY_MS = 86400000;
const MAX_EVENTS = 100;
const EVENTS_INTERVAL_MS = 4000;
const FIELDS = ['value', 'bytes', ...METRICS.flatMap(({ directions }) => directions)];
// The metrics that have a special chart or none. Every other metric has a generic chart, if it is
// measured.
const SPECIAL_METRICS = new Set([
  'cpu',
  'memory',
  'network',
  'disk',
  'throttling',
  'pressure',
  'restarts',
  'state',
]);
const GENERIC_METRICS = METRICS.filter(({ name }) => !SPECIAL_METRICS.has(name));
// The minimum for the top of a scale, by unit.
const MIN_SCALE = { count: 4, bytes: 1 << 20, percent: 10 };
const MARK_KINDS = new Map([
  ['start', 'start'],
  ['restart', 'start'],
  ['die', 'exit'],
  ['oom', 'exit'],
]);
const LABEL_TITLES = {
  'com.docker.compose.project': 'Project',
  'com.docker.compose.service': 'Service',
};

/**
 * Returns the events of the range and of the last day. `timestamp` is the time of each by the
 * broker's clock.
 */
async function loadEvents(key, range, clockOffset) {
  const bounds = range.last ? { from: Math.min(boundsOf(range).from, now() - DAY_MS) } : range;
  const { records, next } = await get('api/records', {
    match: `history/events/docker/${key}`,
    ...bounds,
    limit: MAX_EVENTS,
  });

  const events = parseRecords(records).map((record) => {
    const { ts } = record.payload;
    const corrected = ts === undefined ? record.time : ts + clockOffset;
    return { ...record, timestamp: Math.max(0, Math.min(record.time, corrected)) };
  });
  return { events, hasMore: Boolean(next) };
}

/** Returns the options of `chart` for a metric that has no special chart. */
function genericChart({ name, title, short, unit }, line, entity) {
  const limit = entity?.number(name, 'limit');
  return {
    title,
    lines: [{ name: short, points: line(name) }],
    format: (value) => formatValue(value, unit),
    minScale: MIN_SCALE[unit],
    binary: unit === 'bytes',
    limits: [{ value: limit, name: `limit ${limit}` }],
  };
}

function containerCharts({ from, to, step, line }, entity, marks) {
  const { limit_cpus: cpus, limit_bytes: bytes } = entity?.info ?? {};
  const shareOfLimit = (value) =>
    bytes > 0 ? ` · ${formatPercent((100 * value) / bytes)} of ${formatBytes(bytes)}` : '';

  const cpu = {
    title: 'CPU',
    lines: [{ name: 'CPU', points: line('cpu') }],
    format: formatPercent,
    minScale: 2,
    limits: [{ value: cpus * 100, name: `limit ${cpus} CPU` }],
  };
  const memory = {
    title: 'Memory',
    lines: [{ name: 'Memory', points: line('memory', 'bytes'), color: MEMORY_COLOR }],
    format: formatBytes,
    minScale: 4096,
    binary: true,
    limits: [{ value: bytes, name: `limit ${formatBytes(bytes)}` }],
    detail: shareOfLimit,
  };
  const special = [
    withThresholds(cpu, entity, 'cpu'),
    withThresholds(memory, entity, 'memory'),
    networkChart(line),
    diskChart(line),
    {
      title: 'CPU throttling and pressure',
      lines: [
        { name: 'throttled', points: line('throttling') },
        { name: 'pressure', points: line('pressure') },
      ],
      format: formatPercent,
      minScale: 10,
    },
  ];
  const measured = GENERIC_METRICS.filter(({ name }) => line(name).length > 0);
  const generic = measured.map((metric) => genericChart(metric, line, entity));
  return [...special, ...generic].map((options) => chart({ from, to, step, marks, ...options }));
}

function containerFigures(entity) {
  const { limit_cpus: cpus, limit_bytes: bytes } = entity.info;
  const restarts = entity.number('restarts');
  return keyFigures([
    {
      title: 'CPU',
      value: formatPercent(entity.current('cpu')),
      detail: cpus > 0 ? `limit ${cpus} CPU` : 'no limit',
      percent: cpus > 0 ? entity.current('cpu', 'limit_percent') : undefined,
    },
    {
      title: 'Memory',
      value: formatBytes(entity.current('memory', 'bytes')),
      detail: bytes > 0 ? `limit ${formatBytes(bytes)}` : 'no limit',
      percent: bytes > 0 ? entity.current('memory') : undefined,
    },
    { title: 'Network', value: formatRate(entity.current('network')) },
    { title: 'Restarts', value: formatCount(restarts), level: restarts > 0 && 'warning' },
  ]);
}

function containerProperties(entity) {
  const { info, host } = entity;
  const uptime = uptimeOf(entity);
  const labels = Object.entries(info).filter(([name]) => name.includes('.'));
  return properties([
    ['Image', info.image],
    ['Host', link(entityLink({ host }), decodeLevel(host))],
    ['ID', info.id],
    [
      'Uptime',
      uptime !== undefined &&
        `${formatDuration(uptime)}, since ${formatTime(info.started + entity.clockOffset)}`,
    ],
    ['Failed health check', entity.metrics.get('state')?.health_output],
    ['Clock skew', formatSkew(entity.clockOffset)],
    ['Network', info.network],
    ['Source', info.source],
    // The values that were measured under the old name of a renamed container stay there.
    [
      'Previous name',
      info.formerly &&
        link(entityLink({ host, container: info.formerly }), decodeLevel(info.formerly)),
    ],
    ...labels.map(([name, value]) => [LABEL_TITLES[name] ?? name, value]),
  ]);
}

function pollEvents({ host, container }, range, clockOffset) {
  const load = () => loadEvents(`${host}/${container}`, range, clockOffset);
  return poll('events', [range, clockOffset], load, EVENTS_INTERVAL_MS);
}

/** Returns the marks for the alerts, the starts, the exits and the updates of a container. */
export function containerMarks({ host, container }, range, clockOffset) {
  const events = pollEvents({ host, container }, range, clockOffset).value?.events ?? [];
  const eventMarks = events
    .filter(({ payload }) => MARK_KINDS.has(payload.event))
    .map(({ timestamp, payload }) => ({
      time: timestamp,
      kind: MARK_KINDS.get(payload.event),
      text: describeEvent(payload),
    }));
  return [
    // The first level is `metrics` or `$logs`.
    ...alertMarks([`+/docker/${host}/${container}/#`], range),
    ...eventMarks,
    ...updateMarks(pollUpdates(host, container, range, clockOffset)),
  ];
}

function eventsCard(poller, source) {
  const drawEvents = ({ events, hasMore }) => [
    eventList(events, source),
    hasMore && muted('There may be older events. Select an earlier time in a chart to see them.'),
  ];
  return card('Events', whenLoaded(poller, drawEvents));
}

/**
 * Polls a container, or without one its host. The result has the `clockOffset` of the host, and the
 * container's `entity` unless it has been removed.
 */
export function pollContainer(host, container) {
  async function load() {
    const { hosts, containers } = await loadOverview({ host, container, containers: 1 });
    const entity = container && containers.items[0];
    return { entity, clockOffset: (entity ?? hosts.items[0])?.clockOffset ?? 0 };
  }

  return poll('container', null, load);
}

/** The charts and the events of a container. `inset` follows the charts of CPU and memory. */
export function containerHistory(host, container, range, inset = null) {
  return whenLoaded(pollContainer(host, container), ({ entity, clockOffset }) => {
    const match = `metrics/docker/${host}/${container}/+`;
    const history = pollRange('history', clockOffset, range, (bounds) =>
      loadHistory({ match, ...bounds, fields: FIELDS, clockOffset }),
    );
    const eventPoller = pollEvents({ host, container }, range, clockOffset);
    const events = eventsCard(eventPoller, containerSource(host, container));
    const marks = containerMarks({ host, container }, range, clockOffset);

    const charts = whenLoaded(history, (loaded) => {
      const [cpu, memory, ...others] = containerCharts(loaded, entity, marks);
      return chartGrid(range, history.isOutdated, [cpu, memory, inset, others]);
    });
    // The events say why a container does not run.
    return entity?.isRunning ? [charts, events] : [events, charts];
  });
}

/** Returns the link to a part of the view, with the time range that the user has selected. */
function partLink(...path) {
  const { last, from, to } = currentParameters();
  return linkTo(['c', ...path], { last, from, to });
}

/** The lines of a time that the user has selected in a chart. */
function selectedLines(host, container, range) {
  const title = 'Logs of this time';
  const searchLink = link(partLink(host, container, 'logs'), 'Search');
  return el(
    'section',
    { class: 'card log-panel short', key: 'logs', 'aria-label': title },
    el('div', { class: 'heading' }, el('h2', {}, title), searchLink),
    sourceLines([containerSource(host, container)], range),
  );
}

function chartsPart(host, container, range) {
  const { entity, clockOffset } = pollContainer(host, container).value ?? {};
  const lines = !range.last && mayReadLogs() && selectedLines(host, container, range);
  return [
    entity && [containerFigures(entity), containerProperties(entity), entityAlerts(entity)],
    clockOffset !== undefined && updatesCard(pollUpdates(host, container, range, clockOffset)),
    containerHistory(host, container, range, lines),
  ];
}

function logsPart(host, container, range) {
  if (!mayReadLogs()) {
    return card('You may not read logs', logsPermissionHelp());
  }
  const { clockOffset = 0 } = pollContainer(host, container).value ?? {};
  const marks = containerMarks({ host, container }, range, clockOffset);
  return logPanel([containerSource(host, container)], range, marks);
}

export function containerView(host = '', container = '', part = '') {
  const showsLogs = part === 'logs';
  const range = showsLogs ? selectedRange(LAST_HOUR) : selectedRange();
  const overview = pollContainer(host, container);
  const entity = overview.value?.entity;
  const state = entity ? stateBadge(entity) : badge('off', 'removed or unknown');
  const actions = entity && [
    !showsLogs && alertMeButton(entity, 'stopped'),
    silenceEntityButton(entity),
  ];

  return [
    heading(decodeLevel(container), overview.value && state, actions, timeRangePicker(range)),
    tabs('Parts of the container', showsLogs ? 'Logs' : 'Charts', [
      { title: 'Charts', href: partLink(host, container) },
      { title: 'Logs', href: partLink(host, container, 'logs') },
    ]),
    (showsLogs ? logsPart : chartsPart)(host, container, range),
  ];
}
