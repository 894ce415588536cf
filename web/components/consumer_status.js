// The status of alerting: the consumers with their rules and channels, the active mutes, and a summary of recent
// alerts.

import { isNotified } from '../lib/alert_history.js';
import { forget, sendAlertAction } from '../lib/api.js';
import { el, setAttribute, setText, syncChildren } from '../lib/dom.js';
import { formatTime, pluralize } from '../lib/format.js';

export const ALERTING_DOWN_TEXT = 'Alerting inactive: no consumer is running or making progress. Check the consumer’s log, or start one with: aklight consumer';

/** Describes what a consumer does. */
function describeConsumer({ id, isActive, state, receivedAt, containers, machines: hosts, rules, channels = [] }) {
  if (!isActive) return `Alerting inactive: ${id} ${state === 'ended' ? 'stopped at' : 'last reported at'} ${formatTime(receivedAt)}`;
  return `Alerting active: ${id}, ${pluralize(containers ?? 0, 'container')} on ${pluralize(hosts ?? 0, 'host')}, ${pluralize(rules ?? 0, 'rule')}; channels: ${channels.join(', ')}`;
}

/** Describes the alerts that fire, or that fired within the last day. */
export function summarizeAlerts(store) {
  if (store.forbidden.has('alerts/#')) return '';
  const headline = ({ text = '', rule }) => text.split(';')[0] || rule;
  const firing = store.alertsInState('firing').filter((alert) => !store.handlingOf(alert).muted);
  if (firing.length) return `Firing: ${headline(firing[0])}${firing.length > 1 ? `, and ${pluralize(firing.length - 1, 'more alert')}` : ''}.`;
  const [newest, ...others] = store.recentlyFired();
  if (newest) {
    return `${pluralize(others.length + 1, 'alert')} in the last 24 hours, most recently at ${formatTime(newest.firing.since)}: ${headline(newest.firing)}.`;
  }
  const last = Math.max(0, ...store.alertsInState('ok').filter(isNotified).map(({ since }) => since ?? 0));
  return last ? `No alerts since ${formatTime(last)}.` : 'No alerts have fired.';
}

export class ConsumerStatus {
  /** `runAction` runs the action of a button, and reports an error if it fails. */
  constructor(store, runAction) {
    this.store = store;
    this.runAction = runAction;
    this.consumers = new Map();
    this.mutes = new Map();
    this.list = el('ul', { class: 'status-list' });
    this.summary = el('p', { class: 'muted' });
    this.muteList = el('ul', { class: 'status-list' });
    this.warnings = el('ul', { class: 'status-list', 'aria-label': 'Rules that cannot fire' });
    this.testButton = el('button', { type: 'button', onclick: () => runAction(() => sendAlertAction({ action: 'test', rule: '+', match: '#' }), 'Test notification requested for all channels. See Notifications below.') }, 'Send test notification');
    this.root = el('section', { class: 'card padded', 'aria-label': 'Consumers' },
      el('div', { class: 'consumers' }, el('div', {}, this.list, this.summary), this.testButton), this.warnings, this.muteList);
  }

  update() {
    const { store } = this;
    const consumers = store.consumerStatuses();
    syncChildren(this.list, consumers.map((consumer) => this.consumerRow(consumer)));
    setText(this.summary, summarizeAlerts(store));
    this.testButton.hidden = !consumers.some(({ isActive }) => isActive);
    syncChildren(this.muteList, store.mutes().map((mute) => this.muteRow(mute)));
    this.muteList.hidden = this.muteList.children.length === 0;
    this.showWarnings(consumers.flatMap(({ id, isActive, rule_warnings: warnings = [] }) => (isActive ? warnings.map((warning) => ({ ...warning, id })) : [])));
  }

  /** Lists the rules that cannot fire. The list is rewritten only if it changed, so that users can copy its text. */
  showWarnings(warnings) {
    const json = JSON.stringify(warnings);
    if (json === this.renderedWarnings) return;
    this.renderedWarnings = json;
    this.warnings.hidden = warnings.length === 0;
    this.warnings.replaceChildren(...warnings.map(({ id, text, error }) => el('li', {},
      el('i', { class: 'dot', 'data-kind': error ? 'bad' : 'warn', 'aria-hidden': 'true' }), el('span', {}, `${id}: ${text}`))));
  }

  consumerRow(consumer) {
    const { id, isActive } = consumer;
    if (!this.consumers.has(id)) {
      const dot = el('i', { class: 'dot', 'aria-hidden': 'true' });
      const text = el('span');
      const forgetButton = el('button', { type: 'button', onclick: () => this.runAction(() => forget({ consumer: id })) }, 'Remove');
      this.consumers.set(id, { root: el('li', {}, dot, text, forgetButton), dot, text, forgetButton });
    }
    const row = this.consumers.get(id);
    setAttribute(row.dot, 'data-kind', isActive ? 'good' : 'bad');
    setText(row.text, describeConsumer(consumer));
    row.forgetButton.hidden = isActive;
    return row.root;
  }

  muteRow({ rule, match, by, until, reason }) {
    const key = `${rule} ${match}`;
    if (!this.mutes.has(key)) {
      const text = el('span');
      const unmuteButton = el('button', { type: 'button', onclick: () => this.runAction(() => sendAlertAction({ action: 'unmute', rule, match })) }, 'Unmute');
      this.mutes.set(key, { root: el('li', {}, el('i', { class: 'dot', 'data-kind': 'off', 'aria-hidden': 'true' }), text, unmuteButton), text });
    }
    const { root, text } = this.mutes.get(key);
    const scope = rule === '+' ? 'all rules' : rule;
    setText(text, `Muted until ${formatTime(until)} by ${by || 'unknown user'}: ${scope} for ${match}${reason ? ` (${reason})` : ''}`);
    return root;
  }
}
