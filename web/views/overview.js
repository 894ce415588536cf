// The default view: what needs attention, the hosts, the pinned charts, and the containers.

import { alertList } from '../components/alert_list.js';
import { pollQuery, queryChart } from '../components/chart.js';
import {
  containerParameters,
  containerTable,
  limitOf,
  moreEntities,
  stateOf,
} from '../components/container_table.js';
import { confirmButton } from '../components/dialog.js';
import {
  badge,
  buttons,
  card,
  code,
  emptyState,
  heading,
  link,
  meter,
  muted,
  searchInput,
  small,
  usageLevel,
  whenLoaded,
} from '../components/layout.js';
import { table } from '../components/table.js';
import { changeSetting, isAuthRequired, loadSettings } from '../lib/api.js';
import { el } from '../lib/dom.js';
import {
  formatBytes,
  formatCompact,
  formatCount,
  formatPercent,
  formatRate,
  pluralize,
} from '../lib/format.js';
import { entityLink, loadOverview } from '../lib/overview.js';
import {
  activeConsumers,
  isSilenced,
  may,
  mayChangeRules,
  pollAlerts,
  pollServer,
} from '../lib/session.js';
import { currentParameters, linkTo, poll } from '../lib/view_state.js';
import { addHostButton } from './add_host.js';
import { formatSkew, removeHostButton } from './host.js';

// The producers' default interval is one or two seconds.
const OVERVIEW_INTERVAL_MS = 1000;
const CHARTS_INTERVAL_MS = 30000;
const HOST_ROWS = 10;
const MAX_ALERTS = 3;
const LEVEL_NAMES = [
  ['critical', 'critical'],
  ['warning', 'with warnings'],
  ['info', 'starting or with notices'],
  ['ok', 'running'],
  ['off', 'not running'],
];

function alertsSummary() {
  const [alerts, consumers] = [pollAlerts().value, activeConsumers()];
  const firing = alerts?.firing.filter((alert) => !isSilenced(alert)) ?? [];
  if (firing.length > 0) {
    return card(
      [
        pluralize(firing.length, 'firing alert'),
        firing.length > MAX_ALERTS && link('#/alerts', 'Show all'),
      ],
      alertList(firing.slice(0, MAX_ALERTS)),
    );
  }
  const maxOf = (name) => Math.max(0, ...consumers.map((consumer) => consumer[name] ?? 0));
  const hasChannel = consumers.some(({ channels = [] }) =>
    channels.some((channel) => channel !== 'console'),
  );
  return (
    alerts &&
    consumers.length > 0 &&
    el(
      'p',
      { class: 'summary', key: 'summary' },
      badge(
        'ok',
        `No firing alerts. Alerting active: ${pluralize(maxOf('rules'), 'rule')}, ${pluralize(maxOf('containers'), 'container')}.`,
      ),
      !hasChannel && [
        ' Nobody is notified yet. ',
        may('admin') && link('#/settings/channels', 'Add a notification channel'),
      ],
    )
  );
}

function hostTable(hosts) {
  const usageCell = (percent, detail) => [
    el('b', { 'data-level': usageLevel(percent) }, formatPercent(percent)),
    ' ',
    el('span', { class: 'muted' }, detail),
    meter(percent),
  ];
  return [
    table({
      name: 'hosts',
      rows: hosts.items,
      pageRows: Infinity,
      key: ({ key }) => key,
      level: ({ level }) => level,
      empty: 'No matching hosts.',
      columns: [
        [
          'Host',
          (host) => [
            link(entityLink(host), host.name),
            small(host.metrics.get('system')?.os),
            el('small', { 'data-level': 'warning' }, formatSkew(host.clockOffset)),
          ],
          'name',
        ],
        ['State', (host) => [stateOf(host), host.isStale && removeHostButton(host)], 'state'],
        [
          'CPU',
          (host) => usageCell(host.current('cpu') / host.cpus, `of ${host.cpus} CPU`),
          'num usage cpu',
        ],
        [
          'Memory',
          (host) =>
            usageCell(
              host.current('memory'),
              `of ${formatBytes(host.number('memory', 'limit_bytes'))}`,
            ),
          'num usage',
        ],
        [
          'Fullest disk',
          ({ fileSystems: [fullest] }) => usageCell(fullest?.usedPercent, fullest?.mount),
          'usage',
        ],
        ['Load', (host) => formatCompact(host.current('system')), 'num optional'],
        ['Network', (host) => formatRate(host.current('network')), 'num optional'],
        [
          'Containers',
          ({ running, problems }) => [
            `${formatCount(running)} running`,
            problems > 0 &&
              el('small', { 'data-level': 'warning' }, `${formatCount(problems)} with problems`),
          ],
          'num',
        ],
      ],
    }),
    moreEntities('hosts', hosts),
  ];
}

function pinnedCharts() {
  const { value: charts = [] } = may('read')
    ? poll('charts', null, () => loadSettings('charts'), CHARTS_INTERVAL_MS)
    : { value: [] };
  const isUnique = (title) => charts.filter(({ value }) => value.title === title).length === 1;
  return (
    charts.length > 0 &&
    el(
      'div',
      { class: 'charts', key: 'charts' },
      charts.map((setting) => {
        const { title, expr } = setting.value;
        const footer = buttons(
          link(linkTo(['explore'], { expr }), 'Explore'),
          mayChangeRules() &&
            confirmButton('Unpin', `Remove “${title}” from the overview of all users?`, () =>
              changeSetting('charts', setting),
            ),
        );
        return queryChart(
          isUnique(title) ? title : `${title} (${setting.name})`,
          pollQuery(setting.name, expr, { last: 60 }),
          { footer },
        );
      }),
    )
  );
}

function noHosts() {
  return emptyState(
    'No hosts yet',
    isAuthRequired()
      ? muted('No producer has sent samples. An administrator can add a host.')
      : [
          muted('No producer has sent samples. Start one on the host that you want to monitor:'),
          code(`aklight producer --brokers ${pollServer().value.line}`),
        ],
  );
}

export function overviewView() {
  const { search, hosts: hostRows } = currentParameters();
  const parameters = { ...containerParameters(), search, hosts: limitOf(hostRows, HOST_ROWS) };
  const overview = poll(
    'overview',
    parameters,
    () => loadOverview(parameters),
    OVERVIEW_INTERVAL_MS,
  );
  const totals = ({ total, matching, levels }) =>
    [
      matching === total
        ? pluralize(total, 'container')
        : `${formatCount(matching)} of ${pluralize(total, 'container')}`,
      ...LEVEL_NAMES.filter(([level]) => levels[level]).map(
        ([level, name]) => `${formatCount(levels[level])} ${name}`,
      ),
    ].join(' · ');
  return [
    heading(
      'Overview',
      searchInput('Filter hosts and containers', 'Filter by name, image or state'),
      addHostButton(),
    ),
    !search && alertsSummary(),
    whenLoaded(overview, ({ hosts, containers }) =>
      hosts.total + containers.total === 0
        ? [noHosts(), pinnedCharts()]
        : [
            hosts.matching > 0 && card('Hosts', hostTable(hosts)),
            !search && pinnedCharts(),
            card(
              ['Containers', el('p', { class: 'muted totals' }, totals(containers))],
              containerTable(containers, { showsHost: hosts.total > 1 }),
            ),
          ],
    ),
  ];
}
