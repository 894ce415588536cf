// Alerts with the buttons that acknowledge and silence them.

import { send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatDuration, formatTime, formatValue } from '../lib/format.js';
import { loadAlertHistory } from '../lib/history.js';
import { logsLink, sourceName, sourceOf } from '../lib/logs.js';
import { entityLink } from '../lib/overview.js';
import {
  activeConsumers,
  isSilenced,
  mayChangeAlerts,
  now,
  pollConsumers,
  severityOf,
  silenceIdentity,
  silences,
} from '../lib/session.js';
import { decodeLevel, parseTopic } from '../lib/topics.js';
import { linkTo } from '../lib/view_state.js';
import { badge, buttons, card, link } from './layout.js';
import { actionButton } from './status_message.js';
import { pollRange } from './time_range.js';

const HOUR_MS = 3600000;
const SILENCE_HOURS = [1, 8, 24];
const MARKS_INTERVAL_MS = 10000;

/** Returns the link that notifications have too. */
export const alertLink = ({ rule, topic }) => linkTo(['alerts', 'of', rule, ...topic.split('/')]);

/** Sends an action to the consumers, and returns the text that confirms it. */
export async function sendAlertAction(action, confirmation) {
  const isDelayed = pollConsumers().value && activeConsumers().length === 0;
  await send('POST', 'api/alerts/actions', action);
  return isDelayed
    ? 'The request is stored. It takes effect when a consumer is running.'
    : confirmation;
}

export function endSilenceButton(silence) {
  return actionButton('End silence', () =>
    sendAlertAction({ action: 'unsilence', ...silenceIdentity(silence) }, 'The silence is ended.'),
  );
}

/** Names what an alert is about, with a link if that has a view. */
export function subjectOf(topic = '') {
  // The topic of a PromQL rule's alert is `promql/{rule}/{job}/{instance}/{hash}`. That of a series
  // has both at these levels too.
  if (/^(promql|metrics\/series)\//.test(topic)) {
    const jobAndInstance = topic.split('/').slice(2, 4);
    return jobAndInstance
      .filter((level) => level !== '-')
      .map(decodeLevel)
      .join(' · ');
  }

  if (topic.startsWith('cluster/checks/')) {
    const name = topic.split('/').at(-1);
    return link(linkTo(['checks', name]), name);
  }

  if (/^cluster\/(channels|processes)\//.test(topic)) {
    return topic.split('/').at(-1);
  }

  const source = sourceOf(topic);
  if (source) {
    return link(logsLink(source), `${sourceName(source)} · logs`);
  }

  const { producer: host, container, metric } = parseTopic(topic);
  if (!host) {
    return topic;
  }
  const levels = [container ?? host, metric?.replace('disk/fs/', '')].filter(Boolean);
  return link(entityLink({ host, container }), levels.map(decodeLevel).join(' · '));
}

function acknowledgeButton({ rule, topic }) {
  const action = { action: 'acknowledge', rule, match: topic };
  return actionButton('Acknowledge', () =>
    sendAlertAction(action, 'Acknowledged. No more reminders are sent.'),
  );
}

function silenceButton({ rule, topic }, hours) {
  function silence() {
    const action = { action: 'silence', until: now() + hours * HOUR_MS, rule, match: topic };
    return sendAlertAction(action, `Silenced for ${hours} h.`);
  }

  return actionButton(`${hours} h`, silence, { 'aria-label': `Silence for ${hours} h` });
}

function silenceControls(alert) {
  const ownSilence = silences().find(
    ({ rule, match }) => rule === alert.rule && match === alert.topic,
  );
  if (ownSilence) {
    return endSilenceButton(ownSilence);
  }
  // A silence with a wider scope cannot be ended for one alert.
  if (isSilenced(alert)) {
    return link(linkTo(['alerts', 'silences']), 'Silences');
  }
  return el(
    'span',
    { class: 'choices', role: 'group', 'aria-label': 'Silence' },
    el('span', { 'aria-hidden': 'true' }, 'Silence'),
    SILENCE_HOURS.map((hours) => silenceButton(alert, hours)),
  );
}

function actionsOf(alert) {
  const isUnacknowledged = alert.state === 'firing' && !alert.acknowledged_by;
  return buttons(isUnacknowledged && acknowledgeButton(alert), silenceControls(alert));
}

function levelOf(alert) {
  if (alert.state === 'ok') {
    return 'ok';
  }
  if (isSilenced(alert) || alert.severity === 'none') {
    return 'off';
  }
  return alert.state === 'pending' || alert.recovering ? 'info' : severityOf(alert);
}

function describeValue({ value, unit, limit }) {
  if (value === undefined) {
    return null;
  }
  if (limit === undefined) {
    return formatValue(value, unit);
  }
  const threshold = typeof limit === 'number' ? formatValue(limit, unit) : limit;
  return `${formatValue(value, unit)}, threshold ${threshold}`;
}

/** @returns {string[]} */
function notesOf(alert) {
  const { state, since, until, consumer } = alert;
  if (state === 'ok') {
    const end = until ? ` to ${formatTime(until)}` : '';
    return [severityOf(alert), `from ${formatTime(since)}${end}`];
  }

  const notes = [
    severityOf(alert),
    `${state} for ${formatDuration(now() - since)}, since ${formatTime(since)}`,
  ];
  if (alert.late) {
    notes.push('reported late');
  }
  if (pollConsumers().value?.some(({ id, isActive }) => id === consumer && !isActive)) {
    notes.push(`may be stale: consumer ${consumer} has stopped`);
  }
  if (alert.recovering) {
    notes.push('recovering');
  }
  if (alert.no_data) {
    notes.push('no data');
  }
  if (alert.inhibited_by) {
    notes.push(`not sent while ${alert.inhibited_by} fires`);
  }
  if (alert.acknowledged_by) {
    notes.push(`acknowledged by ${alert.acknowledged_by}`);
  }
  if (isSilenced(alert)) {
    notes.push(`silenced until ${formatTime(alert.silenced_until)}`);
  }
  return notes;
}

const LABEL_RULE_TITLES = new Map([
  ['health', 'unhealthy'],
  ['absent', 'without data'],
  ['cpu', 'CPU'],
]);

/** Describes the rule of a container's label, like `rule_title` in crates/rules. */
export function ruleTitle(rule) {
  const aspect = /^label-([^-]*)/.exec(rule)?.[1];
  return aspect ? `Container ${LABEL_RULE_TITLES.get(aspect) ?? aspect}` : rule;
}

function alertItem(alert) {
  const { rule, topic } = alert;
  const level = levelOf(alert);
  const title = link(alertLink(alert), ruleTitle(rule));
  const body = el(
    'div',
    { class: 'alert-body' },
    el('p', {}, badge(level, el('b', {}, title)), ' ', subjectOf(topic)),
    el('p', { class: 'alert-text' }, alert.text || describeValue(alert)),
    el('p', { class: 'note' }, notesOf(alert).join(' · ')),
  );
  // Silences and acknowledgements do not hold back the alert that a channel fails.
  const hasActions =
    alert.state !== 'ok' && mayChangeAlerts() && !topic.startsWith('cluster/channels/');
  return el(
    'li',
    { key: alert.key ?? `${rule} ${topic}`, 'data-level': level },
    body,
    hasActions && actionsOf(alert),
  );
}

export const alertList = (alerts) => el('ul', { class: 'alerts' }, alerts.map(alertItem));

/** The firing alerts of a host or a container, if it has any. */
export function entityAlerts({ alerts }) {
  return alerts.length > 0 && card('Firing alerts', alertList(alerts));
}

/** Returns the marks for the times in a range at which an alert about one of these topics began. */
export function alertMarks(patterns, range) {
  const match = patterns.map((pattern) => `history/alerts/+/${pattern}`).join('|');
  const load = ({ from }) => loadAlertHistory({ match, from, to: now() });
  const history = pollRange('alert marks', match, range, load, MARKS_INTERVAL_MS);
  const periods = history.value?.periods ?? [];
  return periods.map(({ since, rule }) => ({ time: since, kind: 'alert', text: rule }));
}
