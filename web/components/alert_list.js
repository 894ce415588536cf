// Alerts with the buttons that acknowledge and silence them.

import { send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatDuration, formatTime, formatValue } from '../lib/format.js';
import { loadAlertHistory } from '../lib/history.js';
import { entityLink } from '../lib/overview.js';
import {
  activeConsumers,
  isSilenced,
  mayChangeAlerts,
  now,
  pollConsumers,
  severityOf,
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

export const endSilenceButton = ({ rule, match }) =>
  actionButton('End silence', () =>
    sendAlertAction({ action: 'unmute', rule, match }, 'The silence is ended.'),
  );

/** Names what an alert is about, with a link if that has a view. */
export function subjectOf(topic = '') {
  const { producer: host, container, metric } = parseTopic(topic);
  // The topic of a PromQL rule's alert is `promql/{rule}/{job}/{instance}/{hash}`. That of a series has both at these levels too.
  if (/^(promql|metrics\/series)\//.test(topic))
    return topic
      .split('/')
      .slice(2, 4)
      .filter((level) => level !== '-')
      .map(decodeLevel)
      .join(' · ');
  if (!host) return topic;
  return link(
    entityLink({ host, container }),
    [container ?? host, metric?.replace('disk/fs/', '')]
      .filter(Boolean)
      .map(decodeLevel)
      .join(' · '),
  );
}

function actionsOf(alert) {
  const act = (action, confirmation) =>
    sendAlertAction({ ...action, rule: alert.rule, match: alert.topic }, confirmation);
  const silence = (hours) =>
    actionButton(
      `${hours} h`,
      () => act({ action: 'mute', until: now() + hours * HOUR_MS }, `Silenced for ${hours} h.`),
      { 'aria-label': `Silence for ${hours} h` },
    );
  // A silence with a wider scope cannot be ended for one alert.
  const ownSilence = silences().find(
    ({ rule, match }) => rule === alert.rule && match === alert.topic,
  );
  return buttons(
    alert.state === 'firing' &&
      !alert.acknowledged_by &&
      actionButton('Acknowledge', () =>
        act({ action: 'acknowledge' }, 'Acknowledged. No more reminders are sent.'),
      ),
    ownSilence
      ? endSilenceButton(ownSilence)
      : isSilenced(alert)
        ? link(linkTo(['alerts', 'silences']), 'Silences')
        : el(
            'span',
            { class: 'choices', role: 'group', 'aria-label': 'Silence' },
            el('span', { 'aria-hidden': 'true' }, 'Silence'),
            SILENCE_HOURS.map(silence),
          ),
  );
}

function alertItem(alert) {
  const {
    rule,
    topic,
    state,
    since,
    until,
    value,
    unit,
    limit,
    acknowledged_by: by,
    consumer,
  } = alert;
  const [isResolved, severity] = [state === 'ok', severityOf(alert)];
  const threshold =
    limit === undefined
      ? ''
      : `, threshold ${typeof limit === 'number' ? formatValue(limit, unit) : limit}`;
  const notes = isResolved
    ? [severity, `from ${formatTime(since)}${until ? ` to ${formatTime(until)}` : ''}`]
    : [
        severity,
        `${state} for ${formatDuration(now() - since)}, since ${formatTime(since)}`,
        alert.late && 'reported late',
        pollConsumers().value?.some(({ id, isActive }) => id === consumer && !isActive) &&
          `may be stale: consumer ${consumer} has stopped`,
        by && `acknowledged by ${by}`,
        isSilenced(alert) && `silenced until ${formatTime(alert.muted_until)}`,
      ];
  const level = isResolved
    ? 'ok'
    : isSilenced(alert)
      ? 'off'
      : state === 'pending'
        ? 'info'
        : severity;
  return el(
    'li',
    { key: alert.key ?? `${rule} ${topic}`, 'data-level': level },
    el(
      'div',
      { class: 'alert-body' },
      el('p', {}, badge(level, el('b', {}, link(alertLink(alert), rule))), ' ', subjectOf(topic)),
      el(
        'p',
        { class: 'alert-text' },
        alert.text || (value !== undefined && formatValue(value, unit) + threshold),
      ),
      el('p', { class: 'note' }, notes.filter(Boolean).join(' · ')),
    ),
    !isResolved && mayChangeAlerts() && actionsOf(alert),
  );
}

export const alertList = (alerts) => el('ul', { class: 'alerts' }, alerts.map(alertItem));

/** The firing alerts of a host or a container, if it has any. */
export const entityAlerts = ({ alerts }) =>
  alerts.length > 0 && card('Firing alerts', alertList(alerts));

/** Returns the marks for the times in a range at which an alert about one of these topics began. */
export function alertMarks(patterns, range) {
  const match = patterns.map((pattern) => `alerts/+/${pattern}`).join('|');
  const { value } = pollRange(
    'alert marks',
    match,
    range,
    ({ from }) => loadAlertHistory({ match, from, to: now() }),
    MARKS_INTERVAL_MS,
  );
  return (value?.periods ?? []).map(({ since, rule }) => ({
    time: since,
    kind: 'alert',
    text: rule,
  }));
}
