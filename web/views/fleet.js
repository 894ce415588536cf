// The views of all hosts and of all containers.

import {
  containerParameters,
  containerTable,
  limitOf,
  moreEntities,
  stateOf,
} from '../components/container_table.js';
import {
  code,
  emptyState,
  heading,
  link,
  meter,
  muted,
  oneLine,
  searchInput,
  small,
  usageLevel,
  whenLoaded,
} from '../components/layout.js';
import { table } from '../components/table.js';
import { isAuthRequired } from '../lib/api.js';
import { el } from '../lib/dom.js';
import {
  formatBytes,
  formatCompact,
  formatCount,
  formatPercent,
  formatRate,
  joinPresent,
  pluralize,
} from '../lib/format.js';
import { entityLink, loadOverview } from '../lib/overview.js';
import { pollServer } from '../lib/session.js';
import { currentParameters, poll } from '../lib/view_state.js';
import { addHostButton, otherVersionNote } from './add_host.js';
import { formatSkew, removeHostButton } from './host.js';

// The agents' default interval is one or two seconds.
const INTERVAL_MS = 1000;
const HOST_ROWS = 50;
const LEVEL_NAMES = {
  critical: 'critical',
  warning: 'with warnings',
  info: 'starting',
  ok: 'without problems',
  off: 'not running',
};

/** Polls `api/overview` with the search of the URL. */
export function pollFleet(options) {
  const parameters = { search: currentParameters().search, ...options };
  return poll('overview', parameters, () => loadOverview(parameters), INTERVAL_MS);
}

function nameCell(host) {
  const system = host.metrics.get('system')?.os;
  const skew = formatSkew(host.clockOffset);
  return [
    oneLine(
      joinPresent([host.name, system], ' · '),
      link(entityLink(host), host.name),
      small(system),
    ),
    skew && el('small', { 'data-level': 'warning' }, skew),
    otherVersionNote(host),
  ];
}

function usageCell(percent, detail) {
  const text = el('b', { 'data-level': usageLevel(percent) }, formatPercent(percent));
  return el('div', { class: 'pair' }, meter(percent), text, small(detail));
}

function memoryCell(host) {
  const total = formatBytes(host.number('memory', 'limit_bytes'));
  return usageCell(host.current('memory'), `of ${total}`);
}

function containersCell({ running, problems }) {
  return [
    `${formatCount(running)} running`,
    problems > 0 && el('span', { 'data-level': 'warning' }, `, ${pluralize(problems, 'problem')}`),
  ];
}

export function hostTable(hosts) {
  const columns = [
    { title: 'Host', cell: nameCell, className: 'name' },
    {
      title: 'State',
      cell: (host) => [stateOf(host), host.isStale && removeHostButton(host)],
      className: 'state',
    },
    {
      title: 'CPU',
      cell: (host) => usageCell(host.current('cpu') / host.cpus, `of ${host.cpus} CPU`),
      className: 'num usage cpu',
    },
    { title: 'Memory', cell: memoryCell, className: 'num usage' },
    {
      title: 'Fullest disk',
      cell: ({ fileSystems: [fullest] }) => usageCell(fullest?.usedPercent, fullest?.mount),
      className: 'usage',
    },
    {
      title: 'Load',
      cell: (host) => formatCompact(host.current('system')),
      className: 'num optional',
    },
    {
      title: 'Network',
      cell: (host) => formatRate(host.current('network')),
      className: 'num optional',
    },
    { title: 'Containers', cell: containersCell, className: 'num' },
  ];
  return [
    table({
      name: 'hosts',
      rows: hosts.items,
      pageRows: Infinity,
      key: ({ key }) => key,
      level: ({ level }) => level,
      empty: 'No matching hosts.',
      columns,
    }),
    moreEntities('hosts', hosts),
  ];
}

export function noHosts() {
  if (isAuthRequired()) {
    return emptyState(
      'No hosts yet',
      muted('No agent has sent samples. An administrator can add a host.'),
    );
  }
  return emptyState(
    'No hosts yet',
    muted('No agent has sent samples. Start one on the host that you want to monitor:'),
    code(`aklight producer --brokers ${pollServer().value.line}`),
  );
}

/** Counts the containers by their state. */
export function containerTotals({ total, matching, levels }) {
  const all = pluralize(total, 'container');
  const parts = [matching === total ? all : `${formatCount(matching)} of ${all}`];
  for (const [level, name] of Object.entries(LEVEL_NAMES)) {
    if (levels[level]) {
      parts.push(`${formatCount(levels[level])} ${name}`);
    }
  }
  return el('p', { class: 'muted totals' }, parts.join(' · '));
}

const section = (content) => el('section', { class: 'card padded' }, content);

export function hostsView() {
  const poller = pollFleet({ hosts: limitOf(currentParameters().hosts, HOST_ROWS), containers: 0 });
  return [
    heading('Hosts', searchInput('Filter hosts'), addHostButton()),
    whenLoaded(poller, ({ hosts }) => (hosts.total > 0 ? section(hostTable(hosts)) : noHosts())),
  ];
}

export function containersView() {
  const poller = pollFleet({ ...containerParameters(), hosts: 0 });
  return [
    heading(
      'Containers',
      poller.value && containerTotals(poller.value.containers),
      searchInput('Filter containers', 'Filter by name, image or state'),
    ),
    whenLoaded(poller, ({ hosts, containers }) =>
      section(containerTable(containers, { showsHost: hosts.total > 1 })),
    ),
  ];
}
