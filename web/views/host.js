// The view of one host: its alerts, file systems, charts, processes and containers.

import { alertMarks, entityAlerts } from '../components/alert_list.js';
import { chart } from '../components/chart.js';
import { containerParameters, containerTable } from '../components/container_table.js';
import { containerUsage } from '../components/container_usage.js';
import { confirmButton } from '../components/dialog.js';
import {
  badge,
  card,
  emptyState,
  heading,
  link,
  meter,
  muted,
  properties,
  small,
  usageLevel,
  whenLoaded,
} from '../components/layout.js';
import { table } from '../components/table.js';
import { pollRange, selectedRange, timeRangePicker } from '../components/time_range.js';
import { send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import {
  NO_VALUE,
  formatBytes,
  formatCompact,
  formatCount,
  formatDuration,
  formatPercent,
  formatRate,
} from '../lib/format.js';
import { loadHistory, scalePoints } from '../lib/history.js';
import { loadOverview } from '../lib/overview.js';
import { may, now } from '../lib/session.js';
import { decodeLevel, parseTopic } from '../lib/topics.js';
import { poll } from '../lib/view_state.js';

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
// The time until a file system is full follows from its growth in this time, as in the built-in rule.
const TREND_MS = 6 * 3600000;
const MIN_TREND_MS = 5 * 60000;
const TREND_INTERVAL_MS = 60000;
const MAX_FORECAST_MS = 365 * 86400000;
// The limit of `api/history`.
const MAX_SENSORS = 16;

export const formatSkew = (offset) =>
  offset !== 0 && `clock ${formatDuration(Math.abs(offset))} ${offset > 0 ? 'behind' : 'ahead'}`;

export function removeHostButton({ host, name }) {
  const prompt = `Remove ${name} from all views, and end its alerts? Its history is kept, and it is shown again if it reports again.`;
  return (
    may('write', `info/docker/${host}`) &&
    confirmButton('Remove', prompt, () => send('POST', 'api/forget', { producer: host }))
  );
}

/** Describes when a file system will be full, from the least-squares line through its points. */
function describeForecast(points, usedPercent) {
  if (usedPercent >= 100) return badge('critical', 'now');
  if (points.length < 3 || points.at(-1)[0] - points[0][0] < MIN_TREND_MS)
    return el('span', { class: 'muted' }, 'too little history');
  const mean = (of) => points.reduce((sum, point) => sum + of(point), 0) / points.length;
  const [meanTime, meanValue] = [mean(([time]) => time), mean(([, value]) => value)];
  const slope =
    mean(([time, value]) => (time - meanTime) * (value - meanValue)) /
    mean(([time]) => (time - meanTime) ** 2);
  const remainingMs = (100 - usedPercent) / slope;
  if (!(slope > 0 && remainingMs < MAX_FORECAST_MS))
    return el('span', { class: 'muted' }, 'not within a year');
  return el(
    'span',
    { 'data-level': remainingMs < 86400000 ? 'critical' : remainingMs < 7 * 86400000 && 'warning' },
    `in ${formatDuration(remainingMs)}`,
  );
}

function fileSystemTable({ host, fileSystems, clockOffset }) {
  const load = () =>
    loadHistory({
      match: `metrics/docker/${host}/disk/#`,
      from: now() - TREND_MS,
      to: now(),
      fields: ['fs_used_percent'],
      clockOffset,
      points: 180,
    });
  const trend = poll('trend', clockOffset, load, TREND_INTERVAL_MS).value;
  return table({
    name: 'file-systems',
    rows: fileSystems,
    key: ({ metric }) => metric,
    empty: 'No file system is measured.',
    columns: [
      [
        'Mount point',
        ({ mount, type, isReadOnly }) => [
          mount,
          small(type),
          isReadOnly && badge('critical', 'became read-only'),
        ],
        'name',
      ],
      [
        'Used',
        ({ usedPercent }) => [
          el('b', { 'data-level': usageLevel(usedPercent) }, formatPercent(usedPercent)),
          meter(usedPercent),
        ],
        'num usage',
      ],
      ['Free', ({ bytes, limitBytes }) => formatBytes(limitBytes - bytes), 'num'],
      ['Size', ({ limitBytes }) => formatBytes(limitBytes), 'num'],
      [
        'Inodes used',
        ({ inodesPercent }) =>
          el('span', { 'data-level': usageLevel(inodesPercent) }, formatPercent(inodesPercent)),
        'num',
      ],
      [
        'Full',
        ({ metric, usedPercent }) =>
          trend ? describeForecast(trend.line(metric, 'fs_used_percent'), usedPercent) : NO_VALUE,
        'num',
      ],
    ],
  });
}

/** Returns a mark for each start of the host. Its uptime is then lower than at the end of the step before. */
function bootMarks(uptimes) {
  let previous = 60;
  const boots = uptimes.filter(([, , lowest, highest]) => {
    const hasStarted = lowest < previous;
    // In a step with a start, the highest uptime is from before that start, unless it is lower than the previous one.
    previous = hasStarted && highest >= previous ? lowest : highest;
    return hasStarted;
  });
  return boots.map(([time]) => ({ time, kind: 'start', text: 'the host has started' }));
}

function hostCharts(host, range) {
  const { clockOffset, cpus } = host;
  const prefix = `metrics/docker/${host.host}`;
  const sensors = Object.keys(host.metrics.get('temperature') ?? {}).filter((name) =>
    name.startsWith('sensor_'),
  );
  const history = pollRange('history', clockOffset, range, (bounds) =>
    loadHistory({
      match: `${prefix}/+|${prefix}/disk/fs/+`,
      ...bounds,
      fields: FIELDS,
      clockOffset,
    }),
  );
  const fields = sensors.length > MAX_SENSORS ? ['value'] : sensors;
  const temperatures =
    sensors.length > 0 &&
    pollRange('temperatures', [clockOffset, fields], range, (bounds) =>
      loadHistory({ match: `${prefix}/temperature`, ...bounds, fields, clockOffset }),
    ).value;
  const alerts = alertMarks([`${prefix}/+`, `${prefix}/disk/fs/+`], range);
  return whenLoaded(history, ({ from, to, step, series, line }) => {
    const marks = [...alerts, ...bootMarks(line('system', 'uptime_s'))];
    const draw = (title, lines, options) =>
      chart({
        title,
        from,
        to,
        step,
        marks,
        lines: lines.map(([name, points]) => ({ name, points })),
        ...options,
      });
    const [memoryBytes, swapBytes] = [
      host.number('memory', 'limit_bytes'),
      host.number('system', 'swap_limit_bytes'),
    ];
    const mountOf = (metric) =>
      host.metrics.get(metric)?.mount ??
      (metric === 'disk' ? '/' : decodeLevel(metric.slice('disk/fs/'.length)));
    const fileSystems = series
      .filter(({ field }) => field === 'fs_used_percent')
      .map(({ topic, points }) => [mountOf(parseTopic(topic).metric), points]);
    return el(
      'div',
      { class: 'charts', 'data-minutes': range.last, 'aria-busy': history.isOutdated && 'true' },
      draw('CPU', [['CPU', scalePoints(line('cpu'), 1 / cpus)]], {
        format: formatPercent,
        minScale: 10,
        detail: () => ` of ${cpus} CPU`,
      }),
      draw('Memory', [['Memory', line('memory')]], {
        format: formatPercent,
        minScale: 10,
        detail: (value) =>
          memoryBytes
            ? ` · ${formatBytes((value / 100) * memoryBytes)} of ${formatBytes(memoryBytes)}`
            : '',
      }),
      draw('Disk space used', fileSystems, { format: formatPercent, minScale: 100 }),
      draw(
        'Disk I/O',
        [
          ['read', line('disk', 'read_bytes_s')],
          ['written', line('disk', 'written_bytes_s')],
        ],
        { format: formatRate, minScale: 1000 },
      ),
      draw(
        'Network',
        [
          ['received', line('network', 'rx_bytes_s')],
          ['sent', line('network', 'tx_bytes_s')],
        ],
        { format: formatRate, minScale: 1000 },
      ),
      host.metrics.has('system') &&
        draw(
          'Load',
          [
            ['1 min', line('system')],
            ['5 min', line('system', 'load5')],
            ['15 min', line('system', 'load15')],
          ],
          { limits: [[cpus, `${cpus} CPU`]] },
        ),
      swapBytes > 0 &&
        draw('Swap', [['Swap', line('system', 'swap_bytes')]], {
          format: formatBytes,
          binary: true,
          minScale: 1 << 20,
          detail: () => ` of ${formatBytes(swapBytes)}`,
        }),
      temperatures &&
        draw(
          'Temperatures',
          fields.map((name) => [
            name === 'value' ? 'highest' : name.slice('sensor_'.length).replaceAll('_', ' '),
            temperatures.line('temperature', name),
          ]),
          { format: (value) => `${formatCompact(value)} °C`, minScale: 40 },
        ),
    );
  });
}

function processTable({ metrics }) {
  const sample = metrics.get('processes');
  return card(
    [
      'Top processes',
      sample &&
        muted(
          `${formatCount(sample.value)} in all · measured ${formatDuration(now() - sample.time)} ago`,
        ),
    ],
    table({
      name: 'processes',
      rows: sample?.top ?? [],
      empty:
        'The producer does not see the host’s processes. In a container, it needs “pid: host” for that.',
      columns: [
        ['Process', ([, name]) => name],
        ['PID', ([pid]) => pid, 'num'],
        ['CPU', ([, , cpu]) => formatPercent(cpu), 'num'],
        ['Memory', ([, , , bytes]) => formatBytes(bytes), 'num'],
      ],
    }),
  );
}

function hostProperties(host) {
  const system = host.metrics.get('system') ?? {};
  return properties([
    ['System', system.os],
    ['Kernel', system.kernel],
    ['CPUs', host.cpus],
    ['Memory', formatBytes(host.number('memory', 'limit_bytes'))],
    [
      'Uptime',
      !host.isStale &&
        system.uptime_s >= 0 &&
        formatDuration(system.uptime_s * 1000 + now() - system.time),
    ],
    [
      'Load',
      system.value >= 0 &&
        [system.value, system.load5, system.load15].map(formatCompact).join(' · '),
    ],
    [
      'Swap',
      system.swap_limit_bytes >= 0 &&
        (system.swap_limit_bytes
          ? `${formatBytes(system.swap_bytes)} of ${formatBytes(system.swap_limit_bytes)}`
          : 'none'),
    ],
    [
      'Highest temperature',
      host.metrics.has('temperature') && `${formatCompact(host.number('temperature'))} °C`,
    ],
    [
      'Agent',
      [system.version, host.metrics.has('cost') && `CPU ${formatPercent(host.number('cost'))}`]
        .filter(Boolean)
        .join(' · '),
    ],
    ['Clock skew', formatSkew(host.clockOffset)],
  ]);
}

export function hostView(name = '') {
  const [range, parameters] = [selectedRange(), { host: name, ...containerParameters() }];
  const overview = poll('overview', parameters, () => loadOverview(parameters));
  const [host] = overview.value?.hosts.items ?? [];
  return [
    heading(
      decodeLevel(name),
      host && [
        badge(host.level, [host.state, host.detail].filter(Boolean).join(' · ')),
        host.isStale && removeHostButton(host),
      ],
      timeRangePicker(range),
    ),
    whenLoaded(overview, ({ containers }) =>
      !host
        ? emptyState('There is no such host', link('#/', 'Go to the overview'))
        : [
            hostProperties(host),
            entityAlerts(host),
            card('File systems', fileSystemTable(host)),
            hostCharts(host, range),
            el('div', { class: 'columns' }, containerUsage(host, range), processTable(host)),
            card('Containers', containerTable(containers, { host: name })),
          ],
    ),
  ];
}
