// The table of containers. Those with problems come first, and the others are grouped by their Compose project.

import { el } from '../lib/dom.js';
import {
  NO_VALUE,
  formatBytes,
  formatCount,
  formatDuration,
  formatPercent,
  formatRate,
  pluralize,
} from '../lib/format.js';
import { loadHistory } from '../lib/history.js';
import { entityLink } from '../lib/overview.js';
import { now } from '../lib/session.js';
import { decodeLevel } from '../lib/topics.js';
import { currentParameters, poll } from '../lib/view_state.js';
import { badge, link, meter, small, usageLevel } from './layout.js';
import { SPARKLINE_MS, sparkline } from './sparkline.js';
import { showMore, table } from './table.js';

const PAGE_ROWS = 50;
// The limit of `api/overview`.
const MAX_ROWS = 1000;
// The history of more containers than this is too large to load every few seconds.
const MAX_SPARKLINES = 200;
const SPARKLINE_INTERVAL_MS = 4000;
const SORT_ORDERS = ['name', 'cpu', 'memory', 'network', 'disk', 'restarts', 'uptime'];

/** Returns the parameters of `api/overview` that the table keeps in the URL. */
export function containerParameters() {
  const { sort, reverse, containers } = currentParameters();
  return {
    sort: SORT_ORDERS.includes(sort) ? sort : undefined,
    reverse: Boolean(reverse),
    containers: limitOf(containers, PAGE_ROWS),
  };
}

/** Returns the number of rows that a parameter asks for. */
export const limitOf = (text, pageRows) =>
  Math.min(MAX_ROWS, Math.max(0, Math.floor(Number(text))) || pageRows);

/** The button for further rows of a list of `api/overview`. */
export function moreEntities(parameter, { items, matching }) {
  if (items.length === MAX_ROWS && matching > MAX_ROWS)
    return el(
      'p',
      { class: 'more muted' },
      `${formatCount(matching - MAX_ROWS)} more. Use the filter to find them.`,
    );
  return showMore(parameter, items.length, matching - items.length, 2 * PAGE_ROWS);
}

/** The state of a host or a container, in the color of its worst problem, with its firing alerts. */
export function stateOf({ level, state, alerts, detail }) {
  const rules = [...new Set(alerts.map(({ rule }) => rule))];
  return [
    badge(level, state),
    detail && small(detail),
    rules.length > 0 &&
      el(
        'small',
        { class: 'firing', 'data-level': level },
        rules.length > 2 ? pluralize(alerts.length, 'alert') : rules.join(', '),
      ),
  ];
}

/** Returns for how long a container has been running, in milliseconds. */
export const uptimeOf = ({ isRunning, info, clockOffset }) =>
  isRunning && info.started ? now() - info.started - clockOffset : undefined;

function pollSparklines(host) {
  return poll(
    'sparklines',
    host,
    async () => {
      const match = `metrics/docker/${host}/+/cpu|metrics/docker/${host}/+/memory`;
      const { series, to } = await loadHistory({
        match,
        from: now() - SPARKLINE_MS,
        to: now(),
        points: 45,
      });
      return { to, points: new Map(series.map(({ topic, points }) => [topic, points])) };
    },
    SPARKLINE_INTERVAL_MS,
  ).value;
}

function groupOf({ level, info }) {
  return ['critical', 'warning', 'info'].includes(level)
    ? 'Need attention'
    : (info['com.docker.compose.project'] ?? 'Without a project');
}

/** `host` is the host of all containers, or + for several. */
export function containerTable(containers, { host = '+', showsHost = false }) {
  const history =
    containers.total <= MAX_SPARKLINES && containers.items.length > 0 && pollSparklines(host);
  const usageCell = (entity, metric, value, limit, percent) => [
    el(
      'div',
      { class: 'pair' },
      history &&
        sparkline(
          metric,
          history.points.get(`metrics/docker/${entity.key}/${metric}`) ?? [],
          history.to,
          5,
        ),
      el('span', {}, el('b', {}, value), small(limit)),
    ),
    meter(percent),
  ];
  const ratesCell =
    (metric, ...directions) =>
    (entity) =>
      directions.map(([label, field]) => {
        const rate = entity.current(metric, field);
        return el(
          'div',
          { class: rate ? null : 'muted' },
          rate === undefined ? NO_VALUE : `${label} ${formatRate(rate)}`,
        );
      });
  const levelText = (level, text) => el('span', { 'data-level': level }, text);
  const hasGroups =
    !containerParameters().sort &&
    containers.items.some((entity) => groupOf(entity) !== 'Without a project');
  return [
    table({
      name: 'containers',
      rows: containers.items,
      pageRows: MAX_ROWS,
      key: ({ key }) => key,
      level: ({ level }) => level,
      group: hasGroups ? groupOf : undefined,
      empty: containers.total ? 'No matching containers.' : 'No containers.',
      columns: [
        [
          'Container',
          (entity) => [
            link(entityLink(entity), entity.name),
            small(
              [
                entity.info.image?.replace(/^(sha256:.{12}).*/, '$1'),
                showsHost && decodeLevel(entity.host),
              ]
                .filter(Boolean)
                .join(' · '),
            ),
          ],
          'name',
          'name',
        ],
        ['State', stateOf, 'state'],
        [
          'CPU',
          (entity) => {
            const cpus = entity.info.limit_cpus;
            return usageCell(
              entity,
              'cpu',
              formatPercent(entity.current('cpu')),
              cpus > 0 && `of ${cpus} CPU`,
              cpus > 0 ? entity.current('cpu', 'limit_percent') : undefined,
            );
          },
          'num cpu',
          'cpu',
        ],
        [
          'Memory',
          (entity) =>
            usageCell(
              entity,
              'memory',
              formatBytes(entity.current('memory', 'bytes')),
              entity.isRunning &&
                (entity.info.limit_bytes > 0
                  ? `of ${formatBytes(entity.info.limit_bytes)}`
                  : formatPercent(entity.current('memory'))),
              entity.current('memory'),
            ),
          'num memory',
          'memory',
        ],
        [
          'Network',
          ratesCell('network', ['↓', 'rx_bytes_s'], ['↑', 'tx_bytes_s']),
          'num optional network',
          'network',
        ],
        [
          'Disk I/O',
          ratesCell('disk', ['r', 'read_bytes_s'], ['w', 'written_bytes_s']),
          'num optional disk',
          'disk',
        ],
        [
          'PIDs',
          (entity) =>
            levelText(
              usageLevel((100 * entity.current('pids')) / entity.current('pids', 'limit')),
              formatCount(entity.current('pids')),
            ),
          'num optional pids',
        ],
        [
          'Restarts',
          (entity) =>
            levelText(
              entity.number('restarts') > 0 && 'warning',
              formatCount(entity.number('restarts')),
            ),
          'num optional restarts',
          'restarts',
        ],
        ['Uptime', (entity) => formatDuration(uptimeOf(entity)), 'num optional uptime', 'uptime'],
      ],
    }),
    moreEntities('containers', containers),
  ];
}
