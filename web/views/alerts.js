// The view of alerts: those that fire, those that are pending, and those that were resolved within the last day. Users
// can acknowledge and mute alerts, and see whether notifications were delivered.

import { ConsumerStatus } from '../components/consumer_status.js';
import { sendAlertAction } from '../lib/api.js';
import { badge, el, setAttribute, setText, syncChildren } from '../lib/dom.js';
import { formatDuration, formatTime, formatValue } from '../lib/format.js';
import { decodeLevel, parseTopic } from '../lib/topics.js';

const HOUR_MS = 3600000;
const MUTE_DURATIONS = [[1, '1 h'], [8, '8 h'], [24, '24 h']];
// The maximum number of alerts that each list shows.
const MAX_ALERTS = { firing: 200, pending: 200, ok: 30 };
const MAX_DELIVERIES = 50;
const DELIVERY_KINDS = { delivered: 'good', sent: 'good', queued: 'busy', delayed: 'warn', failed: 'bad' };

export class AlertsView {
  constructor(store) {
    this.store = store;
    this.title = 'Alerts';
    this.items = new Map();
    this.statusLine = el('p', { class: 'message', role: 'alert', hidden: true });
    this.consumerStatus = new ConsumerStatus(store, (action, successText) => this.runAction(action, successText));
    this.omitted = el('p', { class: 'message', role: 'status', hidden: true });
    this.lists = {
      firing: this.section('Firing', 'No firing alerts.'),
      pending: this.section('Pending', 'No pending alerts.'),
      ok: this.section('Resolved (last 24 hours)', 'No resolved alerts.'),
    };
    this.deliveryRows = el('tbody');
    this.noDeliveries = el('p', { class: 'muted' });
    const headers = ['Time', 'Alert', 'Channel', 'Status'].map((title) => el('th', { scope: 'col' }, title));
    this.deliveries = el('div', { class: 'scroll' }, el('table', {}, el('thead', {}, el('tr', {}, headers)), this.deliveryRows));
    this.forbidden = el('p', { class: 'message', role: 'status', hidden: true });
    this.body = el('div', { class: 'stack-large' },
      el('h1', { class: 'visually-hidden' }, 'Alerts'), this.statusLine, this.consumerStatus.root,
      Object.values(this.lists).map(({ root }) => root), this.omitted,
      el('section', { class: 'card padded' }, el('h2', {}, 'Notifications'), this.noDeliveries, this.deliveries));
    this.root = el('div', {}, this.forbidden, this.body);
  }

  section(title, emptyText) {
    const list = el('ul', { class: 'alerts' });
    const empty = el('p', { class: 'muted' }, emptyText);
    const count = el('span', { class: 'count info' });
    return { list, empty, count, root: el('section', { class: 'card padded' }, el('h2', {}, title, ' ', count), empty, list) };
  }

  update() {
    const denial = this.store.forbidden.get('alerts/#');
    setText(this.forbidden, denial ? `Access denied: ${denial}` : '');
    this.forbidden.hidden = !denial;
    this.body.hidden = Boolean(denial);
    this.consumerStatus.update();
    const retained = new Set();
    for (const [state, { list, empty, count }] of Object.entries(this.lists)) {
      const all = state === 'ok' ? this.resolvedAlerts() : this.store.alertsInState(state);
      const alerts = all.slice(0, MAX_ALERTS[state]);
      syncChildren(list, alerts.map((alert) => {
        const key = alert.key ?? alert.recordTopic;
        retained.add(key);
        if (!this.items.has(key)) this.items.set(key, new AlertItem((action) => this.sendAction(action)));
        const item = this.items.get(key);
        item.update(alert, this.store);
        return item.root;
      }));
      empty.hidden = alerts.length > 0;
      setText(count, all.length > alerts.length ? `${alerts.length} of ${all.length}` : String(alerts.length));
      count.hidden = alerts.length === 0;
    }
    for (const key of this.items.keys()) if (!retained.has(key)) this.items.delete(key);
    const { alerts } = this.store.omitted;
    setText(this.omitted, `${alerts} older alerts that are not firing are omitted.`);
    this.omitted.hidden = alerts === 0;
    this.showDeliveries();
  }

  /** Returns the resolved alerts, each with the reason for which it fired. */
  resolvedAlerts() {
    return this.store.recentlyFired().filter(({ resolved }) => resolved).map(({ key, firing, resolved }) => ({ ...resolved, key, text: firing.text, last_output: firing.last_output }));
  }

  sendAction(action) { return this.runAction(() => sendAlertAction(action)); }

  /** Runs `action`, then shows `successText`, or the error if it failed. */
  async runAction(action, successText = '') {
    try {
      await action();
      setText(this.statusLine, successText);
    } catch (error) {
      setText(this.statusLine, `Error: ${error.message}`);
    }
    this.statusLine.hidden = !this.statusLine.textContent;
  }

  showDeliveries() {
    // Only the newest state of each notification is shown.
    const latestById = new Map();
    for (const delivery of this.store.deliveries) {
      const key = `${delivery.recordTopic} ${delivery.id ?? delivery.time}`;
      latestById.delete(key);
      latestById.set(key, delivery);
    }
    const newest = [...latestById.values()].slice(-MAX_DELIVERIES).reverse();
    const denial = this.store.forbidden.get('deliveries/#');
    setText(this.noDeliveries, denial ? `Access denied: ${denial}` : 'No notifications in the last 24 hours.');
    this.noDeliveries.hidden = newest.length > 0;
    this.deliveries.hidden = newest.length === 0;
    const json = JSON.stringify(newest);
    if (json === this.renderedJson) return;
    this.renderedJson = json;
    this.deliveryRows.replaceChildren(...newest.map((delivery) => {
      const [, consumer, channel] = delivery.recordTopic.split('/');
      return el('tr', {},
        el('td', {}, formatTime(delivery.ts ?? delivery.time)),
        el('td', {}, [delivery.rule, delivery.state].filter(Boolean).join(' '), el('small', {}, describeSubject(delivery.topic).text)),
        el('td', {}, [decodeLevel(channel ?? ''), delivery.to].filter(Boolean).join(' '), el('small', {}, decodeLevel(consumer ?? ''))),
        el('td', {}, badge(DELIVERY_KINDS[delivery.status] ?? 'off', delivery.status ?? ''), el('small', {}, delivery.reason ?? '')));
    }));
  }
}

/** Returns a text for the host or container that a topic is about, with a link if it is a container. */
function describeSubject(topic) {
  const { producer, container, metric } = parseTopic(topic ?? '');
  // The topic of a PromQL rule's alert is `promql/{rule}/{job}/{instance}/{hash}`.
  if (topic?.startsWith('promql/')) return { text: topic.split('/').slice(2, 4).filter((level) => level !== '-').map(decodeLevel).join(' · ') };
  if (!producer) return { text: topic ?? '' };
  const text = [decodeLevel(container ?? producer), metric].filter(Boolean).join(' · ');
  return { text, href: container && `#/c/${encodeURIComponent(producer)}/${encodeURIComponent(container)}` };
}

const SEVERITY_KINDS = { critical: 'bad', warning: 'warn', info: 'busy' };

class AlertItem {
  constructor(sendAction) {
    this.dot = el('i', { class: 'dot' });
    this.rule = el('b');
    this.subject = el('a');
    this.text = el('p', { class: 'alert-text' });
    this.note = el('p', { class: 'note', 'aria-live': 'polite' });
    const button = (text, label, action) => el('button', {
      type: 'button',
      'aria-label': label,
      onclick: () => sendAction({ ...action(), rule: this.alert.rule, match: this.alert.topic }),
    }, text);
    const mute = ([hours, name]) => button(name, `Mute for ${name}`, () => ({ action: 'mute', until: Math.floor(this.store.now() + hours * HOUR_MS) }));
    this.acknowledge = button('Acknowledge', null, () => ({ action: 'acknowledge' }));
    this.mutes = el('span', { class: 'mutes', role: 'group', 'aria-label': 'Mute' }, el('span', { 'aria-hidden': 'true' }, 'Mute'), MUTE_DURATIONS.map(mute));
    this.unmute = button('Unmute', null, () => ({ action: 'unmute' }));
    this.root = el('li', {},
      el('div', { class: 'alert-body' }, el('p', {}, this.dot, this.rule, ' ', this.subject), this.text, this.note),
      el('div', { class: 'buttons' }, this.acknowledge, this.mutes, this.unmute));
  }

  update(alert, store) {
    this.alert = alert;
    this.store = store;
    const { text, href } = describeSubject(alert.topic);
    const { by, until, muted } = store.handlingOf(alert);
    const isResolved = alert.state === 'ok';
    setAttribute(this.dot, 'data-kind', isResolved ? 'good' : alert.state === 'pending' ? 'busy' : (SEVERITY_KINDS[alert.severity] ?? 'bad'));
    setAttribute(this.dot, 'title', alert.severity);
    setText(this.rule, alert.rule ?? '');
    setText(this.subject, text);
    setAttribute(this.subject, 'href', href);
    setText(this.text, alert.text || this.valueText());
    const start = alert.since ?? alert.ts ?? alert.time;
    const notes = [
      isResolved ? `from ${formatTime(start)} to ${formatTime(alert.ts ?? alert.time)}` : `for ${formatDuration(store.now() - start)}, since ${formatTime(start)}`,
      alert.late && 'reported late',
      !isResolved && store.isOutdated(alert) && `may be stale: consumer ${decodeLevel(alert.consumer)} has stopped`,
      !isResolved && by && `acknowledged by ${by}`,
      muted && `muted until ${formatTime(until)}`,
    ];
    setText(this.note, notes.filter(Boolean).join(' · '));
    this.acknowledge.hidden = Boolean(by) || alert.state !== 'firing';
    this.mutes.hidden = muted || isResolved;
    this.unmute.hidden = !muted;
    setAttribute(this.root, 'data-inactive', by || muted || isResolved ? '' : null);
  }

  valueText() {
    const { value, unit, limit } = this.alert;
    if (value === undefined) return '';
    return limit === undefined ? formatValue(value, unit) : `${formatValue(value, unit)}, threshold ${typeof limit === 'number' ? formatValue(limit, unit) : limit}`;
  }
}
