// Shows how much each container of a host used in a time range, in a stacked chart and in a table.
// The container that used most comes first.

import { formatBytes, formatPercent, formatRate } from '../lib/format.js';
import { loadHistory, scalePoints } from '../lib/history.js';
import { entityLink } from '../lib/overview.js';
import { decodeLevel, parseTopic } from '../lib/topics.js';
import { currentParameters, replaceParameters } from '../lib/view_state.js';
import { chart } from './chart.js';
import { COLOR_COUNT } from './chart_legend.js';
import { card, choices, dimmed, link, whenLoaded } from './layout.js';
import { table } from './table.js';
import { pollRange } from './time_range.js';

// Memory is shown in bytes, because percentages of each container's own limit cannot be added. The
// host's total is known only for CPU and memory: for the others, the values of the containers are
// not parts of the host's value.
const RESOURCES = new Map([
  [
    'cpu',
    {
      name: 'CPU',
      title: 'CPU of containers (% of host)',
      format: formatPercent,
      minScale: 2,
      hasTotal: true,
    },
  ],
  [
    'memory',
    {
      name: 'Memory',
      title: 'Memory of containers',
      format: formatBytes,
      minScale: 1 << 20,
      binary: true,
      hasTotal: true,
    },
  ],
  [
    'network',
    { name: 'Network', title: 'Network of containers', format: formatRate, minScale: 1000 },
  ],
  [
    'disk',
    { name: 'Disk I/O', title: 'Disk I/O of containers', format: formatRate, minScale: 1000 },
  ],
]);
const INTERVAL_MS = 10000;

/** Summarizes the series of a container, or that of the host, which has no `container`. */
function summarize(series, factor) {
  const points = scalePoints(series.points, factor);
  const sum = points.reduce((total, { value }) => total + value, 0);
  return {
    container: parseTopic(series.topic).container,
    points,
    sum,
    mean: sum / Math.max(1, points.length),
    highest: Math.max(0, ...points.map(({ max }) => max)),
  };
}

/** Returns the mean of what the host used outside of its containers. */
function meanOutside(total, containers) {
  // The mean of a container covers only the time in which it existed, so sums are compared.
  const inside = containers.reduce((sum, usage) => sum + usage.sum, 0);
  return Math.max(0, total.sum - inside) / Math.max(1, total.points.length);
}

const byMeanDescending = (a, b) => b.mean - a.mean;

async function loadUsage({ host, cpus, clockOffset }, resource, bounds) {
  const patterns = [`metrics/docker/${host}/+/${resource}`];
  if (RESOURCES.get(resource).hasTotal) {
    patterns.push(`metrics/docker/${host}/${resource}`);
  }
  const fields = resource === 'memory' ? ['bytes'] : ['value'];
  const history = await loadHistory({ match: patterns.join('|'), ...bounds, clockOffset, fields });

  const factor = resource === 'cpu' ? 1 / cpus : 1;
  const usages = history.series.map((series) => summarize(series, factor));
  const containers = usages.filter(({ container }) => container).sort(byMeanDescending);
  const total = usages.find(({ container }) => !container);

  const rows = [...containers];
  if (total) {
    rows.push({ mean: meanOutside(total, containers) });
  }
  rows.sort(byMeanDescending);
  return { ...bounds, step: history.step, resource, lines: stack(containers, history), rows };
}

/** Returns lines that lie on top of each other. Each needs a point at every time for that. */
function stack(usages, { from, step }) {
  const groups = usages
    .slice(0, COLOR_COUNT)
    .map((usage) => ({ name: decodeLevel(usage.container), members: [usage] }));
  if (usages.length > COLOR_COUNT) {
    groups.push({ name: 'others', members: usages.slice(COLOR_COUNT), color: 'rest' });
  }

  const stepStart = (time) => from + Math.floor((time - from) / step) * step;
  const allTimes = usages.flatMap(({ points }) => points.map(({ time }) => stepStart(time)));
  const times = [...new Set(allTimes)].sort((a, b) => a - b);

  const lines = [];
  for (const { name, members, color } of groups) {
    const sums = new Map();
    for (const { time, value } of members.flatMap(({ points }) => points)) {
      sums.set(stepStart(time), (sums.get(stepStart(time)) ?? 0) + value);
    }

    const below = lines.at(-1)?.points;
    const points = times.map((time, index) => {
      const bottom = below ? below[index].max : 0;
      const own = sums.get(time) ?? 0;
      return { time, value: bottom + own, min: bottom, max: bottom + own, own };
    });
    lines.push({ name, color, points });
  }
  return lines;
}

function usageTable(host, range, rows, format) {
  function nameCell({ container }) {
    if (!container) {
      return dimmed('Outside containers');
    }
    return link(entityLink({ host: host.host, container }, range), decodeLevel(container));
  }

  return table({
    name: 'usage',
    rows,
    pageRows: 10,
    key: ({ container }) => container,
    empty: 'No container ran in this time.',
    columns: [
      { title: 'Container', cell: nameCell },
      { title: 'Mean', cell: ({ mean }) => format(mean), className: 'num' },
      { title: 'Max', cell: ({ highest }) => format(highest), className: 'num' },
    ],
  });
}

export function containerUsage(host, range) {
  const requested = currentParameters().usage;
  const selected = RESOURCES.has(requested) ? requested : 'cpu';
  const load = (bounds) => loadUsage(host, selected, bounds);
  const usage = pollRange('usage', [selected, host.clockOffset], range, load, INTERVAL_MS);

  function drawUsage({ rows, resource, from, to, step, lines }) {
    const options = RESOURCES.get(resource);
    return [
      chart({ from, to, step, lines, ...options, isStacked: true }),
      usageTable(host, range, rows, options.format),
    ];
  }

  const resources = [...RESOURCES].map(([id, { name }]) => [id, name]);
  const picker = choices('Resource', selected, resources, (id) => replaceParameters({ usage: id }));
  return card(['Usage by container', picker], whenLoaded(usage, drawUsage));
}
