// The columns of the container table: what each cell shows, and the value to sort by.

import { STATE_KINDS, containerState } from '../lib/container_state.js';
import { el, setAttribute, setText } from '../lib/dom.js';
import { NO_VALUE, formatBytes, formatCount, formatDuration, formatPercent, formatRate } from '../lib/format.js';
import { sparkline } from './sparkline.js';

const isRunning = (entity) => entity.metrics.state?.value !== 0;
const currentValue = (entity, metric, field) => (isRunning(entity) ? entity.number(metric, field) : undefined);

/** Returns how close a value is to its limit: null, `warning` or `critical`. `usage` is the value in percent of the
 * limit. */
function usageLevel(usage) {
  if (typeof usage !== 'number') return null;
  return usage >= 90 ? 'critical' : usage >= 75 ? 'warning' : null;
}

function createMeter() {
  const inner = el('i');
  const root = el('span', { class: 'meter', 'aria-hidden': 'true' }, inner);
  root.setUsage = (usage) => {
    inner.style.width = `${Math.min(100, Math.max(0, usage ?? 0))}%`;
    setAttribute(root, 'data-level', usageLevel(usage));
  };
  return root;
}

function sparklineCell(metric, minScale, upper, lower, usage) {
  const miniChart = sparkline(metric);
  const primary = el('b');
  const secondary = el('small');
  const meter = createMeter();
  return {
    cell: el('td', { class: `num wide ${metric}` }, el('div', { class: 'pair' }, miniChart, el('span', { class: 'stack' }, primary, secondary)), meter),
    update(entity, store) {
      setText(primary, upper(entity));
      setText(secondary, lower(entity));
      meter.setUsage(usage(entity));
      meter.hidden = usage(entity) === undefined;
      miniChart.draw(entity.sparklines[metric], store.now(), minScale);
    },
  };
}

function twoLineCell(name, upper, lower) {
  const primary = el('b');
  const secondary = el('b');
  return {
    cell: el('td', { class: `num ${name}` }, el('span', { class: 'stack even' }, primary, secondary)),
    update(entity) {
      for (const [element, text] of [[primary, upper(entity)], [secondary, lower(entity)]]) {
        setText(element, text);
        setAttribute(element, 'data-zero', / 0 B/.test(text) ? '' : null);
      }
    },
  };
}

function numberCell(name, text, level = (_entity) => null) {
  const cell = el('td', { class: `num ${name}` });
  return {
    cell,
    update(entity, store) {
      setText(cell, text(entity, store));
      setAttribute(cell, 'data-level', level(entity));
    },
  };
}

const limitText = (text, limit) => (typeof limit === 'number' && limit > 0 ? `of ${text(limit)}` : '');
const labeledRate = (sign, number) => (number === undefined ? NO_VALUE : `${sign} ${formatRate(number)}`);

function nameCell() {
  const link = el('a', { class: 'name' });
  const firingCount = el('a', { class: 'firing-count', href: '#/alerts' });
  const image = el('small');
  // The container's state is shown with its name if there is no space for the state column.
  const state = stateBadge();
  return {
    cell: el('th', { scope: 'row', class: 'name' }, el('span', { class: 'stack' }, el('span', { class: 'name-row' }, link, firingCount), image, el('span', { class: 'inline-state' }, state.root))),
    update(entity, store, alerts) {
      state.show(containerState(entity, store));
      setText(firingCount, `▲ ${alerts}`);
      setAttribute(firingCount, 'aria-label', `${alerts} firing`);
      firingCount.hidden = alerts === 0;
      setText(link, entity.name);
      setAttribute(link, 'href', `#/c/${encodeURIComponent(entity.producer)}/${encodeURIComponent(entity.container)}`);
      const host = store.hosts.size > 1 ? entity.host : '';
      setText(image, [entity.info?.image, host].filter(Boolean).join(' · '));
    },
  };
}

function stateCell() {
  const state = stateBadge();
  const secondary = el('small');
  return {
    cell: el('td', { class: 'state' }, el('span', { class: 'stack' }, state.root, secondary)),
    update(entity, store) {
      const status = containerState(entity, store);
      state.show(status);
      setText(secondary, status.detail);
    },
  };
}

function stateBadge() {
  const dot = el('i', { class: 'dot', 'aria-hidden': 'true' });
  const text = el('span');
  const show = (status) => {
    setAttribute(dot, 'data-kind', status.kind);
    setText(text, status.text);
  };
  return { root: el('span', { class: 'badge' }, dot, text), show };
}

const uptime = (entity, store) => (isRunning(entity) && entity.info?.started ? store.now() - entity.info.started - store.clockOffset(entity.producer) : undefined);
const memoryLimit = (entity) => entity.metrics.memory?.limit_bytes;

/** The columns. Each has a title, a sort key and a function that makes its cell. A first click sorts texts in ascending
 * order and numbers in descending order. */
export const COLUMNS = [
  { id: 'name', title: 'Container', key: (entity) => entity.name.toLowerCase(), createCell: nameCell },
  { id: 'state', title: 'State', key: (entity, store) => String(STATE_KINDS.indexOf(containerState(entity, store).kind)), createCell: stateCell },
  {
    id: 'cpu', title: 'CPU', key: (entity) => currentValue(entity, 'cpu'),
    createCell: () => sparklineCell('cpu', 5, (entity) => formatPercent(currentValue(entity, 'cpu')),
      (entity) => (entity.info?.limit_cpus > 0 ? `of ${entity.info.limit_cpus} CPU` : ''),
      (entity) => (entity.info?.limit_cpus > 0 ? currentValue(entity, 'cpu', 'limit_percent') : undefined)),
  },
  {
    id: 'memory', title: 'Memory', key: (entity) => currentValue(entity, 'memory', 'bytes'),
    createCell: () => sparklineCell('memory', 5, (entity) => formatBytes(currentValue(entity, 'memory', 'bytes')),
      (entity) => (entity.info?.limit_bytes > 0 ? limitText(formatBytes, memoryLimit(entity)) : formatPercent(currentValue(entity, 'memory'))),
      (entity) => currentValue(entity, 'memory')),
  },
  {
    id: 'network', title: 'Network', key: (entity) => currentValue(entity, 'network'),
    createCell: () => twoLineCell('network',
      (entity) => labeledRate('↓', currentValue(entity, 'network', 'rx_bytes_s')),
      (entity) => labeledRate('↑', currentValue(entity, 'network', 'tx_bytes_s'))),
  },
  {
    id: 'disk', title: 'Disk', key: (entity) => currentValue(entity, 'disk'),
    createCell: () => twoLineCell('disk',
      (entity) => labeledRate('r', currentValue(entity, 'disk', 'read_bytes_s')),
      (entity) => labeledRate('w', currentValue(entity, 'disk', 'written_bytes_s'))),
  },
  {
    id: 'pids', title: 'PIDs', key: (entity) => currentValue(entity, 'pids'),
    createCell: () => numberCell('pids',
      (entity) => formatCount(currentValue(entity, 'pids')),
      (entity) => usageLevel(100 * currentValue(entity, 'pids') / currentValue(entity, 'pids', 'limit'))),
  },
  {
    id: 'restarts', title: 'Restarts', key: (entity) => entity.number('restarts'),
    createCell: () => numberCell('restarts',
      (entity) => formatCount(entity.number('restarts')),
      (entity) => (entity.number('restarts') > 0 ? 'warning' : null)),
  },
  { id: 'uptime', title: 'Uptime', key: uptime, createCell: () => numberCell('uptime', (entity, store) => formatDuration(uptime(entity, store))) },
];
