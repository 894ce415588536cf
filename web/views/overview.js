// The default view: what needs attention, the hosts, the pinned charts, and the containers.

import { alertList, endSilenceButton } from '../components/alert_list.js';
import { pollQuery, queryChart } from '../components/chart.js';
import { containerParameters, containerTable, limitOf } from '../components/container_table.js';
import { confirmButton } from '../components/dialog.js';
import {
  badge,
  buttons,
  card,
  heading,
  keyFigures,
  link,
  searchInput,
  whenLoaded,
} from '../components/layout.js';
import { changeSetting, loadSettings } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatCount, formatTime, pluralize } from '../lib/format.js';
import {
  activeConsumers,
  isSilenced,
  may,
  mayChangeAlerts,
  mayChangeRules,
  now,
  pollAlerts,
  severityOf,
  silences,
} from '../lib/session.js';
import { currentParameters, linkTo, poll } from '../lib/view_state.js';
import { addHostButton } from './add_host.js';
import { containerTotals, hostTable, noHosts, pollFleet } from './fleet.js';

const CHARTS_INTERVAL_MS = 30000;
const HOST_ROWS = 10;
const MAX_ALERTS = 3;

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
      el('div', { class: 'overview-alerts' }, alertList(firing.slice(0, MAX_ALERTS))),
    ),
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

function problemFigure(title, { total, levels: { critical = 0, warning = 0 } }, href) {
  const count = critical + warning;
  return {
    title,
    value: formatCount(count),
    detail: `of ${formatCount(total)}`,
    level: count > 0 && (critical > 0 ? 'critical' : 'warning'),
    href,
  };
}

function overviewFigures({ hosts, containers, running }) {
  const firing = pollAlerts().value?.firing.filter((alert) => !isSilenced(alert));
  return keyFigures([
    {
      title: 'Firing alerts',
      value: formatCount(firing?.length),
      level: firing?.length > 0 && severityOf(firing[0]),
      href: '#/alerts',
    },
    problemFigure('Host problems', hosts, '#/hosts'),
    problemFigure('Container problems', containers, '#/containers'),
    { title: 'Running containers', value: formatCount(running), href: '#/containers' },
  ]);
}

function overviewCards({ hosts, containers }, search) {
  if (hosts.total + containers.total === 0) {
    return [noHosts(), pinnedCharts()];
  }
  const totals = containerTotals(containers);
  return [
    hosts.matching > 0 && card('Hosts', hostTable(hosts)),
    !search && pinnedCharts(),
    card(['Containers', totals], containerTable(containers, { showsHost: hosts.total > 1 })),
  ];
}

export function overviewView() {
  const { search, hosts: hostRows } = currentParameters();
  const poller = pollFleet({ ...containerParameters(), hosts: limitOf(hostRows, HOST_ROWS) });
  return [
    heading(
      'Overview',
      searchInput('Filter hosts and containers', 'Filter by name, image or state'),
      addHostButton(),
    ),
    !search && poller.value?.hosts.total > 0 && overviewFigures(poller.value),
    !search && alertsSummary(),
    whenLoaded(poller, (overview) => overviewCards(overview, search)),
  ];
}
