// The view of alerts: those that are active, their history, the silences, and the delivery of notifications.

import {
  alertList,
  endSilenceButton,
  sendAlertAction,
  subjectOf,
} from '../components/alert_list.js';
import { confirmButton, formButton } from '../components/dialog.js';
import { field } from '../components/form.js';
import {
  badge,
  buttons,
  card,
  emptyState,
  filterBySearch,
  heading,
  link,
  muted,
  searchInput,
  small,
  tabs,
  whenLoaded,
} from '../components/layout.js';
import { actionButton } from '../components/status_message.js';
import { showMore, table } from '../components/table.js';
import { pollRange, selectedRange, timeRangePicker } from '../components/time_range.js';
import { fieldError, get, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { DURATION, formatCount, formatTime, pluralize } from '../lib/format.js';
import { loadAlertHistory } from '../lib/history.js';
import { parseRecord } from '../lib/records.js';
import {
  activeConsumers,
  may,
  mayChangeAlerts,
  now,
  pollAlerts,
  pollConsumers,
  silences,
} from '../lib/session.js';
import { decodeLevel } from '../lib/topics.js';
import { currentParameters, linkTo, linkWith, poll } from '../lib/view_state.js';
import { ruleEditorView, rulesView } from './rules.js';

const PAGE_ALERTS = 50;
const MAX_DELIVERY_RECORDS = 500;
const WEEK_MS = 7 * 86400000;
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
  const limit = Number(currentParameters()[name]) || PAGE_ALERTS;
  return alerts.length
    ? [alertList(alerts.slice(0, limit)), showMore(name, limit, alerts.length - limit, PAGE_ALERTS)]
    : muted(all.length ? 'No matching alerts.' : empty);
}

function consumerStatus({
  id,
  isActive,
  state,
  time,
  containers = 0,
  hosts = 0,
  rules = 0,
  channels = [],
  rule_warnings: warnings = [],
}) {
  if (!isActive) {
    const remove =
      may('write', `consumers/${id}`) &&
      confirmButton(
        'Remove',
        `Remove the consumer ${id}, and hide its alerts? It is shown again if it starts again.`,
        () => send('POST', 'api/forget', { consumer: id }),
      );
    return el(
      'li',
      { key: id },
      badge(
        'critical',
        `Alerting inactive: ${id} ${state === 'ended' ? 'stopped at' : 'last reported at'} ${formatTime(time)}`,
      ),
      remove,
    );
  }
  return [
    el(
      'li',
      { key: id },
      badge(
        'ok',
        `Alerting active: ${id}, ${pluralize(containers, 'container')} on ${pluralize(hosts, 'host')}, ${pluralize(rules, 'rule')}; channels: ${channels.join(', ')}`,
      ),
    ),
    warnings.map(({ text, is_error: isError }) =>
      el('li', {}, badge(isError ? 'critical' : 'warning', `${id}: ${text}`)),
    ),
  ];
}

function activeView() {
  const consumers = (pollConsumers().value ?? []).filter(({ state }) => state !== 'forgotten');
  return [
    whenLoaded(pollAlerts(), ({ firing, pending, omitted }) => [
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
    ]),
    consumers.length > 0 &&
      card(
        'Evaluation',
        el('ul', { class: 'status-list consumers' }, consumers.map(consumerStatus)),
      ),
  ];
}

const pageLinks = (next) =>
  buttons(
    currentParameters().before && link(linkWith({ before: '' }), 'Newest'),
    next && link(linkWith({ before: next }), 'Older'),
  );

function historyView() {
  const [range, { before }] = [selectedRange(1440), currentParameters()];
  const history = pollRange('history', before, range, (bounds) =>
    loadAlertHistory({ match: 'alerts/#', ...bounds, before }),
  );
  // The state of an alert at the end of an earlier range is not its present one.
  const isActive = ({ rule, topic, since }) =>
    pollAlerts().value?.firing.some(
      (alert) => alert.rule === rule && alert.topic === topic && alert.since === since,
    );
  return card(
    ['Alerts that have fired', timeRangePicker(range)],
    whenLoaded(history, ({ periods, next }) => [
      pagedAlerts(
        'periods',
        periods.map((alert) => (isActive(alert) ? alert : { ...alert, state: 'ok' })),
        'No alert has fired in this time.',
      ),
      pageLinks(next),
    ]),
  );
}

function newSilenceButton() {
  const rules = [...new Set(activeConsumers().flatMap(({ rule_names: names = [] }) => names))];
  const fields = [
    field('rule', 'Rule', { options: [['+', 'All rules'], ...rules.map((rule) => [rule, rule])] }),
    field('match', 'Topics', {
      required: true,
      help: '# for everything, metrics/docker/HOST/# for a host, metrics/docker/+/NAME/# for a container',
    }),
    field('duration', 'Duration', { required: true, quantity: DURATION }),
    field('reason', 'Reason'),
  ];
  const submit = ({ duration, ...action }) => {
    if (!duration) throw fieldError('duration', `write ${DURATION.example}`);
    return sendAlertAction(
      { ...action, action: 'mute', until: now() + duration },
      'The silence is stored.',
    );
  };
  return formButton(
    'New silence',
    () => ({ fields, values: { match: '#', duration: 7200000 }, button: 'Silence', submit }),
    { class: 'primary' },
  );
}

function silencesView() {
  return card(
    ['Silences', mayChangeAlerts() && newSilenceButton()],
    whenLoaded(pollConsumers(), () =>
      table({
        name: 'silences',
        rows: silences(),
        key: ({ rule, match }) => `${rule} ${match}`,
        empty:
          'Nothing is silenced. A silence suppresses notifications for some time, for example during maintenance.',
        columns: [
          ['Rule', ({ rule }) => (rule === '+' ? 'All rules' : rule)],
          ['Topics', ({ match }) => match, 'text'],
          ['Until', ({ until }) => formatTime(until), 'num'],
          ['By', ({ by }) => by],
          ['Reason', ({ reason }) => reason, 'text'],
          mayChangeAlerts() && ['', endSilenceButton],
        ],
      }),
    ),
  );
}

function deliveriesView() {
  const [range, { before }] = [selectedRange(1440), currentParameters()];
  const deliveries = poll('deliveries', [range, before], async () => {
    const { records, next } = await get('api/records', {
      match: 'deliveries/#',
      ...(range.last ? { from: now() - range.last * 60000 } : range),
      before,
      limit: MAX_DELIVERY_RECORDS,
    });
    // Only the newest state of each notification is shown.
    const rows = records
      .map(parseRecord)
      .filter(Boolean)
      .reverse()
      .map(({ topic, time, payload }) => ({
        ts: time,
        ...payload,
        levels: topic.split('/'),
        key: `${topic} ${payload.id ?? time} ${payload.recipient}`,
      }));
    return { rows: [...new Map(rows.map((row) => [row.key, row])).values()].reverse(), next };
  });
  const test = () =>
    sendAlertAction(
      { action: 'test', rule: '+', match: '#' },
      'Test notification requested for all channels.',
    );
  return card(
    [
      'Notifications',
      mayChangeAlerts() && actionButton('Send test notification', test),
      timeRangePicker(range),
    ],
    whenLoaded(deliveries, ({ rows, next }) => [
      table({
        name: 'deliveries',
        rows,
        key: ({ key }) => key,
        empty: 'No notifications in this time.',
        columns: [
          [
            'Alert',
            ({ rule, state, topic, alerts }) => [
              [rule, state, alerts > 1 && `and ${alerts - 1} more`].filter(Boolean).join(' '),
              small(subjectOf(topic)),
            ],
            'name',
          ],
          ['Time', ({ ts }) => formatTime(ts), 'num'],
          [
            'Channel',
            ({ levels: [, consumer = '', channel = ''], to }) => [
              [decodeLevel(channel), to].filter(Boolean).join(' '),
              small(decodeLevel(consumer)),
            ],
          ],
          [
            'Status',
            ({ status, reason }) => [
              badge(DELIVERY_LEVELS.get(status) ?? 'off', status),
              small(reason),
            ],
            'text',
          ],
        ],
      }),
      pageLinks(next),
    ]),
  );
}

/** The view that a notification links to. Opening it changes nothing. */
function singleAlertView(rule, topic) {
  const match = `alerts/${rule}/${topic}`;
  const latest = poll('alert', null, async () => {
    const record = parseRecord((await get('api/last', { match })).records[0] ?? { payload: null });
    return record && { since: record.time, ...record.payload, until: record.payload.ts };
  });
  const history = poll(
    'history',
    latest.value?.state,
    () => loadAlertHistory({ match, from: now() - WEEK_MS, to: now() }),
    Infinity,
  );
  return [
    heading(
      rule,
      link('#/alerts', 'All alerts'),
      link(linkTo(['alerts', 'rules', 'edit', rule]), 'Rule'),
    ),
    whenLoaded(latest, (alert) =>
      !alert
        ? emptyState('This alert is not known', muted('Its records may have been deleted.'))
        : [
            card(
              alert.state === 'ok' ? 'Resolved' : alert.state === 'pending' ? 'Pending' : 'Firing',
              el('div', { class: 'single-alert' }, alertList([alert])),
              alert.last_output && el('pre', { class: 'output', tabindex: 0 }, alert.last_output),
            ),
            card(
              'Earlier in the last week',
              whenLoaded(history, ({ periods }) =>
                pagedAlerts(
                  'periods',
                  periods.filter(({ state, since }) => state === 'ok' && since !== alert.since),
                  'It has not fired before.',
                ),
              ),
            ),
          ],
    ),
  ];
}

/** @type {[string, string, Function][]} */
const PARTS = [
  ['', 'Active', activeView],
  ['history', 'History', historyView],
  ['silences', 'Silences', silencesView],
  ['deliveries', 'Deliveries', deliveriesView],
  ['rules', 'Rules', rulesView],
];

export function alertsView(part = '', ...segments) {
  if (part === 'of' && segments.length > 1)
    return singleAlertView(segments[0], segments.slice(1).join('/'));
  if (part === 'rules' && segments.length > 0) return ruleEditorView(segments[1]);
  const [name, selected, view] = PARTS.find(([candidate]) => candidate === part) ?? PARTS[0];
  return [
    heading(
      'Alerts',
      ['', 'history', 'rules'].includes(name) &&
        searchInput(name === 'rules' ? 'Filter rules' : 'Filter alerts'),
    ),
    tabs(
      'Parts of alerts',
      selected,
      PARTS.map(([path, title]) => [title, `#/alerts/${path}`]),
    ),
    view(),
  ];
}
