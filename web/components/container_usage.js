// Shows how much each container of a host used in a time range, in a stacked chart and in a table. The container that
// used most comes first.

import { el } from '../lib/dom.js';
import { formatBytes, formatPercent, formatRate } from '../lib/format.js';
import { loadHistory } from '../lib/history.js';
import { entityLink } from '../lib/overview.js';
import { decodeLevel, parseTopic } from '../lib/topics.js';
import { currentParameters, setParameters } from '../lib/view_state.js';
import { COLOR_COUNT, chart } from './chart.js';
import { card, choices, link, whenLoaded } from './layout.js';
import { table } from './table.js';
import { pollRange } from './time_range.js';

// Memory is shown in bytes, because percentages of each container's own limit cannot be added. The host's total is
// known only for CPU and memory: for the others, the values of the containers are not parts of the host's value.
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

async function loadUsage({ host, cpus, clockOffset }, resource, bounds) {
  const match = [
    `metrics/docker/${host}/+/${resource}`,
    RESOURCES.get(resource).hasTotal && `metrics/docker/${host}/${resource}`,
  ]
    .filter(Boolean)
    .join('|');
  const history = await loadHistory({
    match,
    ...bounds,
    clockOffset,
    fields: resource === 'memory' ? ['bytes'] : ['value'],
  });
  const usages = history.series.map(({ topic, points }) => {
    const { container } = parseTopic(topic);
    const factor = resource === 'cpu' ? 1 / cpus : 1;
    const values = points.map(([time, value, , highest]) => [
      time,
      value * factor,
      highest * factor,
    ]);
    const sum = values.reduce((total, [, value]) => total + value, 0);
    return {
      container,
      values,
      sum,
      mean: sum / Math.max(1, values.length),
      highest: Math.max(0, ...values.map(([, , highest]) => highest)),
    };
  });
  const rows = usages.filter(({ container }) => container).sort((a, b) => b.mean - a.mean);
  const lines = stack(rows, history);
  const total = usages.find(({ container }) => !container);
  // The mean of a container covers only the time in which it existed, so sums are compared.
  const outside = total && {
    mean:
      Math.max(0, total.sum - rows.reduce((sum, row) => sum + row.sum, 0)) /
      Math.max(1, total.values.length),
  };
  return {
    ...bounds,
    step: history.step,
    resource,
    lines,
    rows: [...rows, outside].filter(Boolean).sort((a, b) => b.mean - a.mean),
  };
}

/** Returns lines that lie on top of each other. Each needs a point at every time for that. */
function stack(usages, { from, step }) {
  const groups = usages
    .slice(0, COLOR_COUNT)
    .map((usage) => ({ name: decodeLevel(usage.container), members: [usage], isRest: false }));
  if (usages.length > COLOR_COUNT)
    groups.push({ name: 'others', members: usages.slice(COLOR_COUNT), isRest: true });
  const stepStart = (time) => from + Math.floor((time - from) / step) * step;
  const times = [
    ...new Set(usages.flatMap(({ values }) => values.map(([time]) => stepStart(time)))),
  ].sort((a, b) => a - b);
  const tops = times.map(() => 0);
  return groups.map(({ members, ...line }) => {
    const sums = new Map();
    for (const [time, value] of members.flatMap(({ values }) => values))
      sums.set(stepStart(time), (sums.get(stepStart(time)) ?? 0) + value);
    const points = times.map((time, index) => {
      const [bottom, value] = [tops[index], sums.get(time) ?? 0];
      tops[index] += value;
      return [time, tops[index], bottom, tops[index], value];
    });
    return { ...line, points };
  });
}

export function containerUsage(host, range) {
  const selected = RESOURCES.has(currentParameters().usage) ? currentParameters().usage : 'cpu';
  const usage = pollRange(
    'usage',
    [selected, host.clockOffset],
    range,
    (bounds) => loadUsage(host, selected, bounds),
    INTERVAL_MS,
  );
  const picker = choices(
    'Resource',
    selected,
    [...RESOURCES].map(([id, { name }]) => [id, name]),
    (id) => setParameters({ usage: id }, true),
  );
  return card(
    ['Usage by container', picker],
    whenLoaded(usage, ({ rows, resource, from, to, step, lines }) => {
      const { format, ...options } = RESOURCES.get(resource);
      return [
        chart({ from, to, step, lines, ...options, format, isStacked: true }),
        table({
          name: 'usage',
          rows,
          pageRows: 10,
          key: ({ container }) => container,
          empty: 'No container ran in this time.',
          columns: [
            [
              'Container',
              ({ container }) =>
                container
                  ? link(entityLink({ host: host.host, container }, range), decodeLevel(container))
                  : el('span', { class: 'muted' }, 'Outside containers'),
            ],
            ['Mean', ({ mean }) => format(mean), 'num'],
            ['Max', ({ highest }) => format(highest), 'num'],
          ],
        }),
      ];
    }),
  );
}
