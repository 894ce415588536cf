// The view of one host: its alerts, file systems, charts, processes and containers.

import { alertMarks, entityAlerts } from '../components/alert_list.js';
import { chart } from '../components/chart.js';
import { MEMORY_COLOR } from '../components/chart_legend.js';
import { containerParameters, containerTable } from '../components/container_table.js';
import { containerUsage } from '../components/container_usage.js';
import { confirmButton } from '../components/dialog.js';
import {
  badge,
  card,
  dimmed,
  emptyState,
  heading,
  keyFigures,
  link,
  meter,
  muted,
  properties,
  small,
  usageLevel,
  whenLoaded,
} from '../components/layout.js';
import { silenceEntityButton } from '../components/silence_form.js';
import { table } from '../components/table.js';
import { withThresholds } from '../components/threshold_form.js';
import { pollRange, selectedRange, timeRangePicker } from '../components/time_range.js';
import { send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import {
  formatBytes,
  formatCompact,
  formatCount,
  formatDuration,
  formatPercent,
  formatRate,
  joinPresent,
  NO_VALUE,
} from '../lib/format.js';
import { loadHistory, scalePoints } from '../lib/history.js';
import { containerSource, logsLink } from '../lib/logs.js';
import { loadOverview } from '../lib/overview.js';
import { may, mayReadLogs, now } from '../lib/session.js';
import { decodeLevel, parseTopic } from '../lib/topics.js';
import { poll } from '../lib/view_state.js';
import { otherVersionNote } from './add_host.js';

const FIELDS = [
  'value',
  'rx_bytes_s',
  'tx_bytes_s',
  'read_bytes_s',
  'written_bytes_s',
  'fs_used_percent',
  'load5',
  'load15',
  'swap_bytes',
  'uptime_s',
];
// The time until a file system is full follows from its growth in this time, as in the built-in
// rule.
const TREND_MS = 6 * 3600000;
// The growth must have continued in the last two periods of this length, so one large file is no trend.
const RECENT_MS = 30 * 60000;
const TREND_INTERVAL_MS = 60000;

const DAY_MS = 86400000;

const MAX_FORECAST_MS = 365 * DAY_MS;
// The limit of `api/history`.
const MAX_SENSORS = 16;

export function formatSkew(offset) {
  if (offset === 0) {
    return null;
  }
  return `clock ${formatDuration(Math.abs(offset))} ${offset > 0 ? 'behind' : 'ahead'}`;
}

/** The state of a host or a container, for the heading of its view. */
export function stateBadge({ level, state, detail }) {
  return badge(level, joinPresent([state, detail], ' · '));
}

export function removeHostButton({ host, name }) {
  if (!may('write', `info/docker/${host}`)) {
    return null;
  }
  const prompt = `Remove ${name} from all views, and end its alerts? Its history is kept, and it is shown again if it reports again.`;
  return confirmButton('Remove', prompt, () => send('POST', 'api/forget', { producer: host }));
}

/** Returns the slope of the least-squares line through points, per millisecond. */
function slopeOf(points) {
  const mean = (termOf) => points.reduce((sum, point) => sum + termOf(point), 0) / points.length;
  const meanTime = mean(({ time }) => time);
  const meanValue = mean(({ value }) => value);
  const covariance = mean(({ time, value }) => (time - meanTime) * (value - meanValue));
  const variance = mean(({ time }) => (time - meanTime) ** 2);
  return covariance / variance;
}

function forecastLevel(remainingMs) {
  if (remainingMs < DAY_MS) {
    return 'critical';
  }
  return remainingMs < 7 * DAY_MS ? 'warning' : null;
}

/** Describes when a file system will be full. */
function describeForecast(points, usedPercent) {
  if (usedPercent >= 100) {
    return badge('critical', 'now');
  }
  const pointsBefore = (end) => points.filter(({ time }) => time > end - RECENT_MS && time <= end);
  const end = points.at(-1)?.time;
  const periods = [pointsBefore(end - RECENT_MS), pointsBefore(end)];
  if (periods.some((period) => period.length < 3)) {
    return dimmed('too little history');
  }

  const recentSlope = Math.min(...periods.map(slopeOf));
  const overallSlope = slopeOf(points);
  // The longer time gives the better estimate, unless it has a jump.
  const slope = overallSlope > 2 * recentSlope ? recentSlope : overallSlope;
  const remainingMs = (100 - usedPercent) / slope;
  if (slope > 0 && remainingMs < MAX_FORECAST_MS) {
    return el(
      'span',
      { 'data-level': forecastLevel(remainingMs) },
      `in ${formatDuration(remainingMs)}`,
    );
  }
  return dimmed(slope > 0 ? 'not within a year' : 'not growing');
}

function loadTrend(host, clockOffset) {
  return loadHistory({
    match: `metrics/docker/${host}/disk/#`,
    from: now() - TREND_MS,
    to: now(),
    fields: ['fs_used_percent'],
    clockOffset,
    points: 180,
  });
}

function fileSystemTable({ host, fileSystems, clockOffset }) {
  const trend = poll(
    'trend',
    clockOffset,
    () => loadTrend(host, clockOffset),
    TREND_INTERVAL_MS,
  ).value;
  const percentText = (tag, percent) =>
    el(tag, { 'data-level': usageLevel(percent) }, formatPercent(percent));
  const mountCell = ({ mount, type, isReadOnly }) => [
    mount,
    small(type),
    isReadOnly && badge('critical', 'became read-only'),
  ];
  const forecastCell = ({ metric, usedPercent }) =>
    trend ? describeForecast(trend.line(metric, 'fs_used_percent'), usedPercent) : NO_VALUE;

  return table({
    name: 'file-systems',
    rows: fileSystems,
    key: ({ metric }) => metric,
    empty: 'No file system is measured.',
    columns: [
      { title: 'Mount point', cell: mountCell, className: 'name' },
      {
        title: 'Used',
        cell: ({ usedPercent }) => [percentText('b', usedPercent), meter(usedPercent)],
        className: 'num usage',
      },
      {
        title: 'Free',
        cell: ({ bytes, limitBytes }) => formatBytes(limitBytes - bytes),
        className: 'num',
      },
      { title: 'Size', cell: ({ limitBytes }) => formatBytes(limitBytes), className: 'num' },
      {
        title: 'Inodes used',
        cell: ({ inodesPercent }) => percentText('span', inodesPercent),
        className: 'num',
      },
      { title: 'Full', cell: forecastCell, className: 'num' },
    ],
  });
}

/**
 * Returns a mark for each start of the host. Its uptime is then lower than at the end of the step
 * before.
 */
function bootMarks(uptimes) {
  const marks = [];
  let previous = 60;
  for (const { time, min, max } of uptimes) {
    const hasStarted = min < previous;
    if (hasStarted) {
      marks.push({ time, kind: 'start', text: 'the host has started' });
    }
    // In a step with a start, the highest uptime is from before that start, unless it is lower than
    // the previous one.
    previous = hasStarted && max >= previous ? min : max;
  }
  return marks;
}

/** The element around the charts of a host or a container. */
export function chartGrid(range, isOutdated, charts) {
  return el(
    'div',
    { class: 'charts', 'data-minutes': range.last, 'aria-busy': isOutdated && 'true' },
    charts,
  );
}

// Each of the following functions returns the options of a chart. `line` is that of `loadHistory`.

export function networkChart(line) {
  return {
    title: 'Network',
    lines: [
      { name: 'received', points: line('network', 'rx_bytes_s') },
      { name: 'sent', points: line('network', 'tx_bytes_s') },
    ],
    format: formatRate,
    minScale: 1000,
  };
}

export function diskChart(line) {
  return {
    title: 'Disk I/O',
    lines: [
      { name: 'read', points: line('disk', 'read_bytes_s') },
      { name: 'written', points: line('disk', 'written_bytes_s') },
    ],
    format: formatRate,
    minScale: 1000,
  };
}

function cpuChart({ cpus }, line) {
  return {
    title: 'CPU',
    lines: [{ name: 'CPU', points: scalePoints(line('cpu'), 1 / cpus) }],
    format: formatPercent,
    minScale: 10,
    detail: () => ` of ${cpus} CPU`,
  };
}

function memoryChart(host, line) {
  const totalBytes = host.number('memory', 'limit_bytes');
  const detail = (percent) =>
    totalBytes
      ? ` · ${formatBytes((percent / 100) * totalBytes)} of ${formatBytes(totalBytes)}`
      : '';
  return {
    title: 'Memory',
    lines: [{ name: 'Memory', points: line('memory'), color: MEMORY_COLOR }],
    format: formatPercent,
    minScale: 10,
    detail,
  };
}

function diskSpaceChart(host, series) {
  function mountOf(topic) {
    const { metric } = parseTopic(topic);
    const mountInTopic = metric === 'disk' ? '/' : decodeLevel(metric.slice('disk/fs/'.length));
    return host.metrics.get(metric)?.mount ?? mountInTopic;
  }

  const lines = series
    .filter(({ field }) => field === 'fs_used_percent')
    .map(({ topic, points }) => ({ name: mountOf(topic), points }));
  return { title: 'Disk space used', lines, format: formatPercent, minScale: 100 };
}

function systemLoadChart({ metrics, cpus }, line) {
  if (!metrics.has('system')) {
    return null;
  }
  return {
    title: 'Load',
    lines: [
      { name: '1 min', points: line('system') },
      { name: '5 min', points: line('system', 'load5') },
      { name: '15 min', points: line('system', 'load15') },
    ],
    limits: [{ value: cpus, name: `${cpus} CPU` }],
  };
}

function swapChart(host, line) {
  const totalBytes = host.number('system', 'swap_limit_bytes') ?? 0;
  if (totalBytes <= 0) {
    return null;
  }
  return {
    title: 'Swap',
    lines: [{ name: 'Swap', points: line('system', 'swap_bytes') }],
    format: formatBytes,
    binary: true,
    minScale: 1 << 20,
    detail: () => ` of ${formatBytes(totalBytes)}`,
  };
}

/**
 * Polls the temperatures of a host, and returns the options of their chart once they are loaded.
 */
function pollTemperatureChart({ host, metrics, clockOffset }, range) {
  const sensors = Object.keys(metrics.get('temperature') ?? {}).filter((name) =>
    name.startsWith('sensor_'),
  );
  if (sensors.length === 0) {
    return null;
  }

  const match = `metrics/docker/${host}/temperature`;
  const fields = sensors.length > MAX_SENSORS ? ['value'] : sensors;
  const load = (bounds) => loadHistory({ match, ...bounds, fields, clockOffset });
  const history = pollRange('temperatures', [clockOffset, fields], range, load).value;
  if (!history) {
    return null;
  }

  const lines = fields.map((field) => ({
    name: field === 'value' ? 'highest' : field.slice('sensor_'.length).replaceAll('_', ' '),
    points: history.line('temperature', field),
  }));
  return {
    title: 'Temperatures',
    lines,
    format: (value) => `${formatCompact(value)} °C`,
    minScale: 40,
  };
}

function hostCharts(host, range) {
  const { clockOffset } = host;
  const patterns = [`metrics/docker/${host.host}/+`, `metrics/docker/${host.host}/disk/fs/+`];
  const history = pollRange('history', clockOffset, range, (bounds) =>
    loadHistory({ match: patterns.join('|'), ...bounds, fields: FIELDS, clockOffset }),
  );
  const temperatureChart = pollTemperatureChart(host, range);
  const alerts = alertMarks(patterns, range);

  return whenLoaded(history, ({ from, to, step, series, line }) => {
    const marks = [...alerts, ...bootMarks(line('system', 'uptime_s'))];
    const chartOptions = [
      withThresholds(cpuChart(host, line), host, 'cpu'),
      withThresholds(memoryChart(host, line), host, 'memory'),
      withThresholds(diskSpaceChart(host, series), host, 'disk'),
      diskChart(line),
      networkChart(line),
      withThresholds(systemLoadChart(host, line), host, 'load'),
      swapChart(host, line),
      temperatureChart,
    ];
    const charts = chartOptions
      .filter(Boolean)
      .map((options) => chart({ from, to, step, marks, ...options }));
    return chartGrid(range, history.isOutdated, charts);
  });
}

function processTable({ metrics }) {
  const sample = metrics.get('processes');
  const summary =
    sample &&
    muted(
      `${formatCount(sample.value)} in all · measured ${formatDuration(now() - sample.time)} ago`,
    );
  const rows = (sample?.top ?? []).map(([pid, name, cpu, bytes]) => ({ pid, name, cpu, bytes }));
  const columns = [
    { title: 'Process', cell: ({ name }) => name },
    { title: 'PID', cell: ({ pid }) => pid, className: 'num' },
    { title: 'CPU', cell: ({ cpu }) => formatPercent(cpu), className: 'num' },
    { title: 'Memory', cell: ({ bytes }) => formatBytes(bytes), className: 'num' },
  ];
  const empty =
    'The agent does not see the host’s processes. In a container, it needs “pid: host” for that.';
  return card(['Top processes', summary], table({ name: 'processes', rows, empty, columns }));
}

function describeSwap({ swap_bytes: usedBytes, swap_limit_bytes: totalBytes }) {
  return totalBytes ? `${formatBytes(usedBytes)} of ${formatBytes(totalBytes)}` : 'none';
}

function hostFigures(host) {
  const usage = (title, percent, detail) => ({
    title,
    value: formatPercent(percent),
    detail,
    percent,
  });
  const [fullest] = host.fileSystems;
  return keyFigures([
    usage('CPU', host.current('cpu') / host.cpus, `of ${host.cpus} CPU`),
    usage(
      'Memory',
      host.current('memory'),
      `of ${formatBytes(host.number('memory', 'limit_bytes'))}`,
    ),
    usage('Fullest disk', fullest?.usedPercent, fullest?.mount),
    { title: 'Network', value: formatRate(host.current('network')) },
  ]);
}

function hostProperties(host) {
  const system = host.metrics.get('system') ?? {};
  const hasUptime = !host.isStale && system.uptime_s >= 0;
  const loads = [system.value, system.load5, system.load15];
  const agentCpu = host.metrics.has('cost') && `CPU ${formatPercent(host.number('cost'))}`;
  const agent = joinPresent([system.version, agentCpu], ' · ');
  return properties([
    ['System', system.os],
    ['Kernel', system.kernel],
    ['Uptime', hasUptime && formatDuration(system.uptime_s * 1000 + now() - system.time)],
    ['Load', system.value >= 0 && loads.map(formatCompact).join(' · ')],
    ['Swap', system.swap_limit_bytes >= 0 && describeSwap(system)],
    [
      'Highest temperature',
      host.metrics.has('temperature') && `${formatCompact(host.number('temperature'))} °C`,
    ],
    ['Agent', agent && [agent, ' ', otherVersionNote(host)]],
    ['Clock skew', formatSkew(host.clockOffset)],
  ]);
}

/** The charts of a host, for the view of one of its alerts. */
export function hostHistory(name, range) {
  const overview = poll('overview', null, () => loadOverview({ host: name }));
  const host = overview.value?.hosts.items[0];
  return host && hostCharts(host, range);
}

export function hostView(name = '') {
  const range = selectedRange();
  const parameters = { host: name, ...containerParameters() };
  const overview = poll('overview', parameters, () => loadOverview(parameters));
  const host = overview.value?.hosts.items[0];

  function drawHost({ containers }) {
    if (!host) {
      return emptyState('There is no such host', link('#/', 'Go to the overview'));
    }
    return [
      hostFigures(host),
      hostProperties(host),
      entityAlerts(host),
      hostCharts(host, range),
      card('File systems', fileSystemTable(host)),
      el('div', { class: 'columns' }, containerUsage(host, range), processTable(host)),
      card('Containers', containerTable(containers, { host: name })),
    ];
  }

  const state = host && [
    stateBadge(host),
    host.isStale && removeHostButton(host),
    silenceEntityButton(host),
    mayReadLogs() &&
      el('a', { class: 'button', href: logsLink(containerSource(name), range) }, 'Logs'),
  ];
  return [
    heading(decodeLevel(name), state, timeRangePicker(range)),
    whenLoaded(overview, drawHost),
  ];
}
