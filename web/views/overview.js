// The default view: what needs attention, the hosts, the pinned charts, and the containers.

import { alertList, endSilenceButton } from '../components/alert_list.js';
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
  dimmed,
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
  formatTime,
  pluralize,
} from '../lib/format.js';
import { entityLink, loadOverview } from '../lib/overview.js';
import {
  activeConsumers,
  isSilenced,
  may,
  mayChangeAlerts,
  mayChangeRules,
  now,
  pollAlerts,
  pollServer,
  silences,
} from '../lib/session.js';
import { currentParameters, linkTo, poll } from '../lib/view_state.js';
import { addHostButton, otherVersionNote } from './add_host.js';
import { formatSkew, removeHostButton } from './host.js';

// The producers' default interval is one or two seconds.
const OVERVIEW_INTERVAL_MS = 1000;
const CHARTS_INTERVAL_MS = 30000;
const HOST_ROWS = 10;
const MAX_ALERTS = 3;
const LEVEL_NAMES = {
  critical: 'critical',
  warning: 'with warnings',
  info: 'starting or with notices',
  ok: 'without problems',
  off: 'not running',
};

function noAlertsSummary(consumers) {
  const maxOf = (name) => Math.max(0, ...consumers.map((consumer) => consumer[name] ?? 0));
  const rules = pluralize(maxOf('rules'), 'rule');
  const containers = pluralize(maxOf('containers'), 'container');
  const hasChannel = consumers.some(({ channels = [] }) =>
    channels.some((channel) => channel !== 'console'),
  );
  const addChannel = may('admin') && link('#/settings/channels', 'Add a notification channel');
  return el(
    'p',
    { class: 'summary', key: 'summary' },
    badge('ok', `No firing alerts. Alerting active: ${rules}, ${containers}.`),
    !hasChannel && [' Nobody is notified yet. ', addChannel],
  );
}

const silencesEverything = ({ rule, match, selector, from = 0, schedule }) =>
  rule === '+' && match === '#' && !selector && !schedule && from <= now();

/** Says that alerts are silenced, or that all would be. Returns false if neither is so. */
function silenceSummary(count) {
  const total = silences().filter(silencesEverything).at(-1);
  if (count === 0 && !total) {
    return false;
  }
  const sentences = [
    count > 0 && `${pluralize(count, 'alert')} silenced.`,
    total && `All notifications are off until ${formatTime(total.until)}.`,
  ];
  return el(
    'p',
    { class: 'summary', key: 'silenced' },
    badge('warning', sentences.filter(Boolean).join(' ')),
    ' ',
    total && mayChangeAlerts() ? endSilenceButton(total) : link('#/alerts/silences', 'Silences'),
  );
}

function alertsSummary() {
  const alerts = pollAlerts().value;
  const consumers = activeConsumers();
  if (!alerts) {
    return null;
  }

  const notifying = alerts.firing.filter(({ severity }) => severity !== 'none');
  const firing = notifying.filter((alert) => !isSilenced(alert));
  const silenced = silenceSummary(notifying.length - firing.length);
  if (firing.length === 0) {
    return silenced || (consumers.length > 0 && noAlertsSummary(consumers));
  }
  const showAll = firing.length > MAX_ALERTS && link('#/alerts', 'Show all');
  return [
    silenced,
    card(
      [pluralize(firing.length, 'firing alert'), showAll],
      alertList(firing.slice(0, MAX_ALERTS)),
    ),
  ];
}

function nameCell(host) {
  return [
    link(entityLink(host), host.name),
    small(host.metrics.get('system')?.os),
    el('small', { 'data-level': 'warning' }, formatSkew(host.clockOffset)),
    otherVersionNote(host),
  ];
}

function usageCell(percent, detail) {
  return [
    el('b', { 'data-level': usageLevel(percent) }, formatPercent(percent)),
    ' ',
    dimmed(detail),
    meter(percent),
  ];
}

function memoryCell(host) {
  const total = formatBytes(host.number('memory', 'limit_bytes'));
  return usageCell(host.current('memory'), `of ${total}`);
}

function containersCell({ running, problems }) {
  return [
    `${formatCount(running)} running`,
    problems > 0 &&
      el('small', { 'data-level': 'warning' }, `${formatCount(problems)} with problems`),
  ];
}

function hostTable(hosts) {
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

function unpinButton(setting) {
  const prompt = `Remove “${setting.value.title}” from the overview of all users?`;
  return confirmButton('Unpin', prompt, () => changeSetting('charts', setting));
}

function pinnedChart(setting, allSettings) {
  const { title, expr } = setting.value;
  const isUnique = allSettings.filter(({ value }) => value.title === title).length === 1;
  const footer = buttons(
    link(linkTo(['explore'], { expr }), 'Explore'),
    mayChangeRules() && unpinButton(setting),
  );
  const query = pollQuery(setting.name, expr, { last: 60 });
  return queryChart(isUnique ? title : `${title} (${setting.name})`, query, { footer });
}

function pinnedCharts() {
  if (!may('read')) {
    return null;
  }
  const settings =
    poll('charts', null, () => loadSettings('charts'), CHARTS_INTERVAL_MS).value ?? [];
  const charts = settings.map((setting) => pinnedChart(setting, settings));
  return charts.length > 0 && el('div', { class: 'charts', key: 'charts' }, charts);
}

function noHosts() {
  if (isAuthRequired()) {
    return emptyState(
      'No hosts yet',
      muted('No producer has sent samples. An administrator can add a host.'),
    );
  }
  return emptyState(
    'No hosts yet',
    muted('No producer has sent samples. Start one on the host that you want to monitor:'),
    code(`aklight producer --brokers ${pollServer().value.line}`),
  );
}

function describeTotals({ total, matching, levels }) {
  const all = pluralize(total, 'container');
  const parts = [matching === total ? all : `${formatCount(matching)} of ${all}`];
  for (const [level, name] of Object.entries(LEVEL_NAMES)) {
    if (levels[level]) {
      parts.push(`${formatCount(levels[level])} ${name}`);
    }
  }
  return parts.join(' · ');
}

function overviewCards({ hosts, containers }, search) {
  if (hosts.total + containers.total === 0) {
    return [noHosts(), pinnedCharts()];
  }
  const totals = el('p', { class: 'muted totals' }, describeTotals(containers));
  return [
    hosts.matching > 0 && card('Hosts', hostTable(hosts)),
    !search && pinnedCharts(),
    card(['Containers', totals], containerTable(containers, { showsHost: hosts.total > 1 })),
  ];
}

export function overviewView() {
  const { search, hosts: hostRows } = currentParameters();
  const parameters = { ...containerParameters(), search, hosts: limitOf(hostRows, HOST_ROWS) };
  const poller = poll('overview', parameters, () => loadOverview(parameters), OVERVIEW_INTERVAL_MS);
  return [
    heading(
      'Overview',
      searchInput('Filter hosts and containers', 'Filter by name, image or state'),
      addHostButton(),
    ),
    !search && alertsSummary(),
    whenLoaded(poller, (overview) => overviewCards(overview, search)),
  ];
}
