// The table of containers. Those with problems come first, and the others are grouped by their
// Compose project.

import { el } from '../lib/dom.js';
import {
  formatBytes,
  formatCount,
  formatDuration,
  formatPercent,
  formatRate,
  joinPresent,
} from '../lib/format.js';
import { loadHistory } from '../lib/history.js';
import { entityLink, PROJECT_LABEL } from '../lib/overview.js';
import { now } from '../lib/session.js';
import { decodeLevel } from '../lib/topics.js';
import { currentParameters, poll } from '../lib/view_state.js';
import { icon } from './icon.js';
import { badge, link, muted, oneLine, small, usageLevel } from './layout.js';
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
export function limitOf(text, pageRows) {
  const requested = Math.floor(Number(text));
  return Math.min(MAX_ROWS, requested > 0 ? requested : pageRows);
}

/** The button for further rows of a list of `api/overview`. */
export function moreEntities(parameter, { items, matching }) {
  if (items.length === MAX_ROWS && matching > MAX_ROWS) {
    return el(
      'p',
      { class: 'more muted' },
      `${formatCount(matching - MAX_ROWS)} more. Use the filter to find them.`,
    );
  }
  return showMore(parameter, items.length, matching - items.length, 2 * PAGE_ROWS);
}

/**
 * The state of a host or a container, in the color of its worst problem, with its firing alerts.
 */
export function stateOf({ level, state, alerts, detail }) {
  const rules = [...new Set(alerts.map(({ rule }) => rule))];
  const firing = el(
    'small',
    { class: 'firing', 'data-level': level },
    icon('alerts'),
    alerts.length,
    el('span', { class: 'visually-hidden' }, ` firing: ${rules.join(', ')}`),
  );
  return oneLine(
    joinPresent([state, detail, ...rules], ' · '),
    badge(level, state),
    detail && small(detail),
    alerts.length > 0 && firing,
  );
}

/** Returns for how long a container has been running, in milliseconds. */
export function uptimeOf({ isRunning, info, clockOffset }) {
  return isRunning && info.started ? now() - info.started - clockOffset : undefined;
}

async function loadSparklines(host) {
  const match = `metrics/docker/${host}/+/cpu|metrics/docker/${host}/+/memory`;
  const { series, to } = await loadHistory({
    match,
    from: now() - SPARKLINE_MS,
    to: now(),
    points: 45,
  });
  return { to, points: new Map(series.map(({ topic, points }) => [topic, points])) };
}

function pollSparklines(host) {
  return poll('sparklines', host, () => loadSparklines(host), SPARKLINE_INTERVAL_MS).value;
}

function groupOf({ level, info }) {
  if (['critical', 'warning', 'info'].includes(level)) {
    return 'Need attention';
  }
  return info[PROJECT_LABEL] ?? 'Without a project';
}

function nameCell(entity, showsHost) {
  const image = entity.info.image?.replace(/^(sha256:.{12}).*/, '$1');
  const details = joinPresent([image, showsHost && decodeLevel(entity.host)], ' · ');
  return oneLine(
    `${entity.name} · ${details}`,
    link(entityLink(entity), entity.name),
    small(details),
  );
}

function sparklineOf(entity, metric, history) {
  if (!history) {
    return null;
  }
  const points = history.points.get(`metrics/docker/${entity.key}/${metric}`) ?? [];
  return sparkline(metric, points, history.to, 5);
}

function usageCell({ trend, value, limit, percent }) {
  const text = el('b', { 'data-level': usageLevel(percent) }, value);
  return el('div', { class: 'pair' }, text, trend, small(limit));
}

function cpuCell(entity, history) {
  const cpus = entity.info.limit_cpus;
  return usageCell({
    trend: sparklineOf(entity, 'cpu', history),
    value: formatPercent(entity.current('cpu')),
    limit: entity.isRunning && cpus > 0 && `of ${cpus} CPU`,
    percent: cpus > 0 ? entity.current('cpu', 'limit_percent') : undefined,
  });
}

function memoryCell(entity, history) {
  const limitBytes = entity.info.limit_bytes;
  return usageCell({
    trend: sparklineOf(entity, 'memory', history),
    value: formatBytes(entity.current('memory', 'bytes')),
    limit: entity.isRunning && limitBytes > 0 && `of ${formatBytes(limitBytes)}`,
    percent: entity.current('memory'),
  });
}

/** Shows the sum of both directions. `fields` has the field of each by its name. */
function rateCell(entity, metric, fields) {
  const rate = entity.current(metric);
  const directions = Object.entries(fields).map(
    ([name, field]) => `${name} ${formatRate(entity.current(metric, field))}`,
  );
  const title = rate !== undefined && directions.join(', ');
  return el('span', { class: rate ? null : 'muted', title }, formatRate(rate));
}

/** Returns a function that formats the sum of a field in some containers. */
function totalOf(format, metric, field = 'value') {
  return (entities) =>
    format(entities.reduce((sum, entity) => sum + (entity.current(metric, field) ?? 0), 0));
}

function runningCount(entities) {
  const running = entities.filter(({ isRunning }) => isRunning).length;
  return `${formatCount(running)} of ${formatCount(entities.length)} running`;
}

function pidsCell(entity) {
  const pids = entity.current('pids');
  const level = usageLevel((100 * pids) / entity.current('pids', 'limit'));
  return el('span', { 'data-level': level }, formatCount(pids));
}

function restartsCell(entity) {
  const restarts = entity.number('restarts');
  return el('span', { 'data-level': restarts > 0 && 'warning' }, formatCount(restarts));
}

/** `host` is the host of all containers, or + for several. */
export function containerTable(containers, { host = '+', showsHost = false }) {
  const hasSparklines = containers.total <= MAX_SPARKLINES && containers.items.length > 0;
  const history = hasSparklines ? pollSparklines(host) : undefined;
  const hasGroups =
    !containerParameters().sort &&
    containers.items.some((entity) => groupOf(entity) !== 'Without a project');

  const columns = [
    {
      title: 'Container',
      cell: (entity) => nameCell(entity, showsHost),
      className: 'name',
      order: 'name',
    },
    { title: 'State', cell: stateOf, total: runningCount, className: 'state' },
    {
      title: 'CPU',
      cell: (entity) => cpuCell(entity, history),
      total: totalOf(formatPercent, 'cpu'),
      className: 'num cpu',
      order: 'cpu',
    },
    {
      title: 'Memory',
      cell: (entity) => memoryCell(entity, history),
      total: totalOf(formatBytes, 'memory', 'bytes'),
      className: 'num memory',
      order: 'memory',
    },
    {
      title: 'Network',
      cell: (entity) => rateCell(entity, 'network', { received: 'rx_bytes_s', sent: 'tx_bytes_s' }),
      total: totalOf(formatRate, 'network'),
      className: 'num optional network',
      order: 'network',
    },
    {
      title: 'Disk I/O',
      cell: (entity) =>
        rateCell(entity, 'disk', { read: 'read_bytes_s', written: 'written_bytes_s' }),
      total: totalOf(formatRate, 'disk'),
      className: 'num optional disk',
      order: 'disk',
    },
    { title: 'PIDs', cell: pidsCell, className: 'num optional pids' },
    {
      title: 'Restarts',
      cell: restartsCell,
      className: 'num optional restarts',
      order: 'restarts',
    },
    {
      title: 'Uptime',
      cell: (entity) => formatDuration(uptimeOf(entity)),
      className: 'num optional uptime',
      order: 'uptime',
    },
  ];
  const isPartial = hasGroups && containers.items.length < containers.matching;
  return [
    table({
      name: 'containers',
      rows: containers.items,
      pageRows: MAX_ROWS,
      key: ({ key }) => key,
      level: ({ level }) => level,
      group: hasGroups ? groupOf : undefined,
      empty: containers.total ? 'No matching containers.' : 'No containers.',
      columns,
    }),
    moreEntities('containers', containers),
    isPartial && muted('The totals cover only the containers that are listed.'),
  ];
}
