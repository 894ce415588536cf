// The view of one container: its alerts, charts, limits, labels and events.

import { alertMarks, entityAlerts } from '../components/alert_list.js';
import { chart } from '../components/chart.js';
import { uptimeOf } from '../components/container_table.js';
import { describeEvent, eventList } from '../components/event_list.js';
import { badge, card, heading, link, muted, properties, whenLoaded } from '../components/layout.js';
import { boundsOf, pollRange, selectedRange, timeRangePicker } from '../components/time_range.js';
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
import { entityLink, loadOverview } from '../lib/overview.js';
import { parseRecord } from '../lib/records.js';
import { now } from '../lib/session.js';
import { decodeLevel } from '../lib/topics.js';
import { poll } from '../lib/view_state.js';
import { formatSkew } from './host.js';

const DAY_MS = 86400000;
const MAX_EVENTS = 100;
const EVENTS_INTERVAL_MS = 4000;
const FIELDS = ['value', 'bytes', ...METRICS.flatMap(({ directions }) => directions)];
// The metrics that have a special chart or none. Every other metric has a generic chart, if it is measured.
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
const LABEL_TITLES = {
  'com.docker.compose.project': 'Project',
  'com.docker.compose.service': 'Service',
};

/** Returns the events of the range and of the last day. `timestamp` is the time of each by the broker's clock. */
async function loadEvents(key, range, clockOffset) {
  const bounds = range.last ? { from: Math.min(boundsOf(range).from, now() - DAY_MS) } : range;
  const { records, next } = await get('api/records', {
    match: `events/docker/${key}`,
    ...bounds,
    limit: MAX_EVENTS,
  });
  const timestampOf = ({ time, payload: { ts = time - clockOffset } }) =>
    Math.max(0, Math.min(time, ts + clockOffset));
  return {
    events: records
      .map(parseRecord)
      .filter(Boolean)
      .map((record) => ({ ...record, timestamp: timestampOf(record) })),
    hasMore: Boolean(next),
  };
}

function containerCharts({ from, to, step, line }, entity, marks) {
  const { limit_cpus: cpus, limit_bytes: bytes } = entity?.info ?? {};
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
  const rates = (metric, ...directions) =>
    directions.map(([name, field]) => [name, line(metric, field)]);
  return [
    draw('CPU', [['CPU', line('cpu')]], {
      format: formatPercent,
      minScale: 2,
      limits: [[cpus * 100, `limit ${cpus} CPU`]],
    }),
    draw('Memory', [['Memory', line('memory', 'bytes')]], {
      format: formatBytes,
      minScale: 4096,
      binary: true,
      limits: [[bytes, `limit ${formatBytes(bytes)}`]],
      detail: (value) =>
        bytes > 0 ? ` · ${formatPercent((100 * value) / bytes)} of ${formatBytes(bytes)}` : '',
    }),
    draw('Network', rates('network', ['received', 'rx_bytes_s'], ['sent', 'tx_bytes_s']), {
      format: formatRate,
      minScale: 1000,
    }),
    draw('Disk I/O', rates('disk', ['read', 'read_bytes_s'], ['written', 'written_bytes_s']), {
      format: formatRate,
      minScale: 1000,
    }),
    draw(
      'CPU throttling and pressure',
      [
        ['throttled', line('throttling')],
        ['pressure', line('pressure')],
      ],
      { format: formatPercent, minScale: 10 },
    ),
    GENERIC_METRICS.filter(({ name }) => line(name).length > 0).map(
      ({ name, title, short, unit }) =>
        draw(title, [[short, line(name)]], {
          format: (value) => formatValue(value, unit),
          minScale: MIN_SCALE[unit],
          binary: unit === 'bytes',
          limits: [[entity?.number(name, 'limit'), `limit ${entity?.number(name, 'limit')}`]],
        }),
    ),
  ];
}

function containerProperties(entity) {
  const { info, host } = entity;
  const uptime = uptimeOf(entity);
  return properties([
    ['Image', info.image],
    ['Host', link(entityLink({ host }), decodeLevel(host))],
    ['ID', info.id],
    ['CPU limit', info.limit_cpus > 0 ? `${info.limit_cpus} CPU` : 'none'],
    ['Memory limit', info.limit_bytes > 0 ? formatBytes(info.limit_bytes) : 'none'],
    [
      'Uptime',
      uptime !== undefined &&
        `${formatDuration(uptime)}, since ${formatTime(info.started + entity.clockOffset)}`,
    ],
    ['Failed health check', entity.metrics.get('state')?.health_output],
    ['Clock skew', formatSkew(entity.clockOffset)],
    ['Restarts', formatCount(entity.number('restarts'))],
    ['Network', info.network],
    ['Source', info.source],
    // The values that were measured under the old name of a renamed container stay there.
    [
      'Previous name',
      info.formerly &&
        link(entityLink({ host, container: info.formerly }), decodeLevel(info.formerly)),
    ],
    ...Object.entries(info)
      .filter(([name]) => name.includes('.'))
      .map(([name, value]) => [LABEL_TITLES[name] ?? name, value]),
  ]);
}

export function containerView(host = '', container = '') {
  const [key, range] = [`${host}/${container}`, selectedRange()];
  const overview = poll('overview', null, () => loadOverview({ host, container }));
  const [entity] = overview.value?.containers.items ?? [];
  return [
    heading(
      decodeLevel(container),
      overview.value &&
        badge(
          entity?.level ?? 'off',
          entity ? [entity.state, entity.detail].filter(Boolean).join(' · ') : 'removed or unknown',
        ),
      timeRangePicker(range),
    ),
    whenLoaded(overview, ({ hosts }) => {
      const clockOffset = (entity ?? hosts.items[0])?.clockOffset ?? 0;
      const history = pollRange('history', clockOffset, range, (bounds) =>
        loadHistory({ match: `metrics/docker/${key}/+`, ...bounds, fields: FIELDS, clockOffset }),
      );
      const events = poll(
        'events',
        [range, clockOffset],
        () => loadEvents(key, range, clockOffset),
        EVENTS_INTERVAL_MS,
      );
      const starts = (events.value?.events ?? []).filter(({ payload }) =>
        ['start', 'restart'].includes(payload.event),
      );
      const marks = [
        ...alertMarks([`metrics/docker/${key}/+`], range),
        ...starts.map(({ timestamp, payload }) => ({
          time: timestamp,
          kind: 'start',
          text: describeEvent(payload),
        })),
      ];
      const eventCard = card(
        'Events',
        whenLoaded(events, (value) => [
          eventList(value.events),
          value.hasMore &&
            muted('There may be older events. Select an earlier time in a chart to see them.'),
        ]),
      );
      // The events say why a container does not run.
      const isDown = !entity?.isRunning;
      return [
        entity && [containerProperties(entity), entityAlerts(entity)],
        isDown && eventCard,
        whenLoaded(history, (value) =>
          el(
            'div',
            {
              class: 'charts',
              'data-minutes': range.last,
              'aria-busy': history.isOutdated && 'true',
            },
            containerCharts(value, entity, marks),
          ),
        ),
        !isDown && eventCard,
      ];
    }),
  ];
}
