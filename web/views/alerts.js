// The view of alerts: those that are active, their history, the silences, and the delivery of
// notifications.

import {
  alertList,
  endSilenceButton,
  sendAlertAction,
  subjectOf,
} from '../components/alert_list.js';
import { confirmButton } from '../components/dialog.js';
import {
  badge,
  card,
  filterBySearch,
  heading,
  muted,
  pageLinks,
  searchInput,
  small,
  tabs,
  whenLoaded,
} from '../components/layout.js';
import { silenceFormButton } from '../components/silence_form.js';
import { actionButton } from '../components/status_message.js';
import { showMore, table } from '../components/table.js';
import {
  boundsOf,
  LAST_DAY,
  pollRange,
  selectedRange,
  timeRangePicker,
} from '../components/time_range.js';
import { get, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatCount, formatTime, joinPresent, pluralize } from '../lib/format.js';
import { loadAlertHistory } from '../lib/history.js';
import { parseRecords } from '../lib/records.js';
import {
  may,
  mayChangeAlerts,
  pollAlerts,
  pollConsumers,
  silenceIdentity,
  silences,
} from '../lib/session.js';
import { decodeLevel } from '../lib/topics.js';
import { currentParameters, poll } from '../lib/view_state.js';
import { incidentView } from './incident.js';
import { ruleEditorView, rulesView } from './rules.js';

const PAGE_ALERTS = 50;
const MAX_DELIVERY_RECORDS = 500;
const DELIVERY_LEVELS = new Map([
  ['delivered', 'ok'],
  ['sent', 'ok'],
  ['queued', 'info'],
  ['delayed', 'warning'],
  ['failed', 'critical'],
]);

/** A list of the alerts that match the search, a page at a time. */
function pagedAlerts(name, all, empty) {
  const alerts = filterBySearch(
    all,
    ({ rule, topic, text, severity }) => `${rule} ${decodeLevel(topic)} ${text} ${severity}`,
  );
  if (alerts.length === 0) {
    return muted(all.length ? 'No matching alerts.' : empty);
  }
  const limit = Number(currentParameters()[name]) || PAGE_ALERTS;
  return [
    alertList(alerts.slice(0, limit)),
    showMore(name, limit, alerts.length - limit, PAGE_ALERTS),
  ];
}

function removeConsumerButton(id) {
  const prompt = `Remove the consumer ${id}, and hide its alerts? It is shown again if it starts again.`;
  return confirmButton('Remove', prompt, () => send('POST', 'api/forget', { consumer: id }));
}

function inactiveConsumerStatus({ id, state, time }) {
  const event = state === 'ended' ? 'stopped' : 'last reported';
  return el(
    'li',
    { key: id },
    badge('critical', `Alerting inactive: ${id} ${event} at ${formatTime(time)}`),
    may('write', `consumers/${id}`) && removeConsumerButton(id),
  );
}

function consumerStatus(consumer) {
  if (!consumer.isActive) {
    return inactiveConsumerStatus(consumer);
  }

  const {
    id,
    containers = 0,
    hosts = 0,
    rules = 0,
    channels = [],
    rule_warnings: warnings = [],
  } = consumer;
  const scope = `${pluralize(containers, 'container')} on ${pluralize(hosts, 'host')}`;
  const summary = `${id}, ${scope}, ${pluralize(rules, 'rule')}; channels: ${channels.join(', ')}`;
  return [
    el('li', { key: id }, badge('ok', `Alerting active: ${summary}`)),
    warnings.map(({ text, is_error: isError }) =>
      el('li', {}, badge(isError ? 'critical' : 'warning', `${id}: ${text}`)),
    ),
  ];
}

function activeAlertCards({ firing, pending, omitted }) {
  return [
    card(
      ['Firing', muted(formatCount(firing.length))],
      pagedAlerts('firing', firing, 'No firing alerts.'),
    ),
    pending.length > 0 &&
      card(['Pending', muted(formatCount(pending.length))], pagedAlerts('pending', pending, '')),
    omitted > 0 &&
      muted(
        `${formatCount(omitted)} older alerts are not shown. “aklight alerts list” prints all.`,
      ),
  ];
}

function activeView() {
  const consumers = (pollConsumers().value ?? []).filter(({ state }) => state !== 'forgotten');
  const statusList = el('ul', { class: 'status-list consumers' }, consumers.map(consumerStatus));
  return [
    whenLoaded(pollAlerts(), activeAlertCards),
    consumers.length > 0 && card('Evaluation', statusList),
  ];
}

/**
 * Marks a period as resolved unless its alert still fires. The state at the end of an earlier range
 * is not the present one.
 */
function withPresentState(period) {
  const isFiring = pollAlerts().value?.firing.some(
    ({ rule, topic, since }) =>
      rule === period.rule && topic === period.topic && since === period.since,
  );
  return isFiring ? period : { ...period, state: 'ok' };
}

function historyView() {
  const range = selectedRange(LAST_DAY);
  const { cursor } = currentParameters();
  const history = pollRange('history', cursor, range, (bounds) =>
    loadAlertHistory({ match: 'history/alerts/#', ...bounds, cursor }),
  );
  return card(
    ['Alerts that have fired', timeRangePicker(range)],
    whenLoaded(history, ({ periods, next }) => [
      pagedAlerts('periods', periods.map(withPresentState), 'No alert has fired in this time.'),
      pageLinks(next),
    ]),
  );
}

function silenceScope({ match, selector }) {
  return joinPresent([match !== '#' && match, selector], ' ') || 'All';
}

function silenceTimes({ from, until, schedule }) {
  const window =
    schedule && `${schedule.duration} from ${schedule.cron} (${schedule.zone ?? 'UTC'})`;
  return joinPresent(
    [window, from && `from ${formatTime(from)}`, until && `until ${formatTime(until)}`],
    ' ',
  );
}

function silenceTable() {
  return table({
    name: 'silences',
    rows: silences(),
    key: (silence) => JSON.stringify(silenceIdentity(silence)),
    empty:
      'Nothing is silenced. A silence suppresses notifications for some time, for example during maintenance.',
    columns: [
      { title: 'Rule', cell: ({ rule }) => (rule === '+' ? 'All rules' : rule) },
      { title: 'Alerts', cell: silenceScope, className: 'text' },
      { title: 'When', cell: silenceTimes, className: 'text' },
      { title: 'By', cell: ({ by }) => by },
      { title: 'Reason', cell: ({ reason }) => reason, className: 'text' },
      mayChangeAlerts() && { title: '', cell: endSilenceButton },
    ],
  });
}

function silencesView() {
  return card(
    ['Silences', silenceFormButton('New silence', {}, { class: 'primary' })],
    whenLoaded(pollConsumers(), silenceTable),
  );
}

async function loadDeliveries(range, cursor) {
  const bounds = range.last ? { from: boundsOf(range).from } : range;
  const { records, next } = await get('api/records', {
    match: 'deliveries/#',
    ...bounds,
    cursor,
    limit: MAX_DELIVERY_RECORDS,
  });

  // Only the newest state of each notification is shown.
  const deliveries = new Map();
  for (const { topic, time, payload } of parseRecords(records).reverse()) {
    const [, consumer = '', type = ''] = topic.split('/');
    const key = `${topic} ${payload.id ?? time}`;
    deliveries.set(key, { ts: time, channel: type, ...payload, consumer, key });
  }
  return { rows: [...deliveries.values()].reverse(), next };
}

function alertCell({ rule, state, topic, alerts }) {
  const title = joinPresent([rule, state, alerts > 1 && `and ${alerts - 1} more`], ' ');
  return [title, small(subjectOf(topic))];
}

function channelCell({ consumer, channel, to }) {
  return [joinPresent([channel, to !== channel && to], ' '), small(decodeLevel(consumer))];
}

function deliveryStatusCell({ status, reason }) {
  return [badge(DELIVERY_LEVELS.get(status) ?? 'off', status), small(reason)];
}

function deliveryTable(rows) {
  return table({
    name: 'deliveries',
    rows,
    key: ({ key }) => key,
    empty: 'No notifications in this time.',
    columns: [
      { title: 'Alert', cell: alertCell, className: 'name' },
      { title: 'Time', cell: ({ ts }) => formatTime(ts), className: 'num' },
      { title: 'Channel', cell: channelCell },
      { title: 'Status', cell: deliveryStatusCell, className: 'text' },
    ],
  });
}

function testAllChannels() {
  const action = { action: 'test', rule: '+', match: '#' };
  return sendAlertAction(action, 'Test notification requested for all channels.');
}

function deliveriesView() {
  const range = selectedRange(LAST_DAY);
  const { cursor } = currentParameters();
  const deliveries = poll('deliveries', [range, cursor], () => loadDeliveries(range, cursor));
  const testButton = mayChangeAlerts() && actionButton('Send test notification', testAllChannels);
  return card(
    ['Notifications', testButton, timeRangePicker(range)],
    whenLoaded(deliveries, ({ rows, next }) => [deliveryTable(rows), pageLinks(next)]),
  );
}

// `filter` is the label of the search input, for a part that has one.
const PARTS = [
  { name: '', title: 'Active', view: activeView, filter: 'Filter alerts' },
  { name: 'history', title: 'History', view: historyView, filter: 'Filter alerts' },
  { name: 'silences', title: 'Silences', view: silencesView },
  { name: 'deliveries', title: 'Deliveries', view: deliveriesView },
  { name: 'rules', title: 'Rules', view: rulesView, filter: 'Filter rules' },
];

export function alertsView(part = '', ...segments) {
  if (part === 'of' && segments.length > 1) {
    const [rule, ...topicLevels] = segments;
    return incidentView(rule, topicLevels.join('/'));
  }
  if (part === 'rules' && segments.length > 0) {
    // The path ends with `new`, or with `edit` and a name.
    const [, ruleName] = segments;
    return ruleEditorView(ruleName);
  }

  const selected = PARTS.find(({ name }) => name === part) ?? PARTS[0];
  const links = PARTS.map(({ name, title }) => ({ title, href: `#/alerts/${name}` }));
  return [
    heading('Alerts', selected.filter && searchInput(selected.filter)),
    tabs('Parts of alerts', selected.title, links),
    selected.view(),
  ];
}
