// The view of alerts: those that fire, those that are pending, and those that ended within the last day. Users can
// acknowledge and mute alerts, and see whether messages were delivered.

import { act } from './api.js';
import { arrange, badge, el, setAttribute, setText } from './dom.js';
import { duration, inUnit, moment } from './format.js';
import { about, plain } from './topics.js';
import { Watching } from './watching.js';

const HOUR = 3600000;
const MUTES = [[1, '1 h'], [8, '8 h'], [24, '24 h']];
// The maximum number of alerts that each list shows.
const SHOWN = { firing: 200, pending: 200, ok: 30 };
const DELIVERIES = 50;
const DELIVERED = { delivered: 'good', sent: 'good', queued: 'busy', delayed: 'warn', failed: 'bad' };

export class Alerts {
  constructor(store) {
    Object.assign(this, { store, title: 'Alerts', items: new Map() });
    this.trouble = el('p', { class: 'none', role: 'alert', hidden: true });
    this.watching = new Watching(store, (deed, done) => this.attempt(deed, done));
    this.leftOut = el('p', { class: 'none', role: 'status', hidden: true });
    this.lists = {
      firing: this.section('Firing', 'No alert is firing.'),
      pending: this.section('Pending', 'No alert is about to fire.'),
      ok: this.section('Resolved in the last day', 'No alert has ended in the last day.'),
    };
    this.sent = el('tbody');
    this.unsent = el('p', { class: 'quiet' });
    const titles = ['When', 'What', 'Channel', 'Status'].map((title) => el('th', { scope: 'col' }, title));
    this.deliveries = el('div', { class: 'scroll' }, el('table', {}, el('thead', {}, el('tr', {}, titles)), this.sent));
    this.forbidden = el('p', { class: 'none', role: 'status', hidden: true });
    this.body = el('div', { class: 'stack-large' },
      el('h1', { class: 'hidden' }, 'Alerts'), this.trouble, this.watching.root,
      Object.values(this.lists).map(({ root }) => root), this.leftOut,
      el('section', { class: 'card padded' }, el('h2', {}, 'Messages'), this.unsent, this.deliveries));
    this.root = el('div', {}, this.forbidden, this.body);
  }

  section(title, nothing) {
    const list = el('ul', { class: 'alerts' });
    const empty = el('p', { class: 'quiet' }, nothing);
    const number = el('span', { class: 'count calm' });
    return { list, empty, number, root: el('section', { class: 'card padded' }, el('h2', {}, title, ' ', number), empty, list) };
  }

  update() {
    const refusal = this.store.forbidden.get('alerts/#');
    setText(this.forbidden, refusal ? `No alerts are shown: ${refusal}` : '');
    this.forbidden.hidden = !refusal;
    this.body.hidden = Boolean(refusal);
    this.watching.update();
    const kept = new Set();
    for (const [state, { list, empty, number }] of Object.entries(this.lists)) {
      const all = state === 'ok' ? this.ended() : this.store.inState(state);
      const alerts = all.slice(0, SHOWN[state]);
      arrange(list, alerts.map((alert) => {
        const key = alert.key ?? alert.topicOf;
        kept.add(key);
        if (!this.items.has(key)) this.items.set(key, new Item((action) => this.act(action)));
        const item = this.items.get(key);
        item.update(alert, this.store);
        return item.root;
      }));
      empty.hidden = alerts.length > 0;
      setText(number, all.length > alerts.length ? `${alerts.length} of ${all.length}` : String(alerts.length));
      number.hidden = alerts.length === 0;
    }
    for (const key of this.items.keys()) if (!kept.has(key)) this.items.delete(key);
    const { alerts } = this.store.leftOut;
    setText(this.leftOut, `${alerts} more alerts are not shown: they are not firing, and changed longer ago than these.`);
    this.leftOut.hidden = alerts === 0;
    this.showDeliveries();
  }

  /** Returns the alerts that ended, each with the reason for which it fired. */
  ended() {
    return this.store.fired().filter(({ over }) => over).map(({ key, reason, over }) => ({ ...over, key, text: reason.text, last_output: reason.last_output }));
  }

  act(action) { return this.attempt(() => act(action)); }

  /** Runs `deed`, then shows the text `done`, or the error if it failed. */
  async attempt(deed, done = '') {
    try {
      await deed();
      setText(this.trouble, done);
    } catch (error) {
      setText(this.trouble, `This failed: ${error.message}`);
    }
    this.trouble.hidden = !this.trouble.textContent;
  }

  showDeliveries() {
    // Only the newest state of each message is shown.
    const each = new Map();
    for (const delivery of this.store.deliveries) {
      const message = `${delivery.topicOf} ${delivery.id ?? delivery.time}`;
      each.delete(message);
      each.set(message, delivery);
    }
    const newest = [...each.values()].slice(-DELIVERIES).reverse();
    const refusal = this.store.forbidden.get('deliveries/#');
    setText(this.unsent, refusal ? `Not shown: ${refusal}` : 'No message was sent in the last day.');
    this.unsent.hidden = newest.length > 0;
    this.deliveries.hidden = newest.length === 0;
    const said = JSON.stringify(newest);
    if (said === this.said) return;
    this.said = said;
    this.sent.replaceChildren(...newest.map((delivery) => {
      const [, consumer, channel] = delivery.topicOf.split('/');
      return el('tr', {},
        el('td', {}, moment(delivery.ts ?? delivery.time)),
        el('td', {}, [delivery.rule, delivery.state].filter(Boolean).join(' '), el('small', {}, subject(delivery.topic).text)),
        el('td', {}, [plain(channel ?? ''), delivery.to].filter(Boolean).join(' '), el('small', {}, plain(consumer ?? ''))),
        el('td', {}, badge(DELIVERED[delivery.status] ?? 'off', delivery.status ?? ''), el('small', {}, delivery.reason ?? '')));
    }));
  }
}

/** Returns a text for the machine or container that a topic is about, with a link if it is a container. */
function subject(topic) {
  const { producer, container, metric } = about(topic ?? '');
  if (!producer) return { text: topic ?? '' };
  const text = [plain(container ?? producer), metric].filter(Boolean).join(' · ');
  return { text, href: container && `#/c/${encodeURIComponent(producer)}/${encodeURIComponent(container)}` };
}

const SEVERE = { critical: 'bad', warning: 'warn', info: 'busy' };

class Item {
  constructor(act) {
    this.dot = el('i', { class: 'dot' });
    this.rule = el('b');
    this.subject = el('a');
    this.text = el('p', { class: 'said' });
    this.note = el('p', { class: 'note', 'aria-live': 'polite' });
    const button = (text, label, action) => el('button', {
      type: 'button',
      'aria-label': label,
      onclick: () => act({ ...action(), rule: this.alert.rule, match: this.alert.topic }),
    }, text);
    const mute = ([hours, name]) => button(name, `Mute for ${name}`, () => ({ action: 'mute', until: Math.floor(this.store.now() + hours * HOUR) }));
    this.acknowledge = button('Acknowledge', null, () => ({ action: 'acknowledge' }));
    this.mutes = el('span', { class: 'mutes', role: 'group', 'aria-label': 'Mute' }, el('span', { 'aria-hidden': 'true' }, 'Mute'), MUTES.map(mute));
    this.unmute = button('Unmute', null, () => ({ action: 'unmute' }));
    this.root = el('li', {},
      el('div', { class: 'what' }, el('p', {}, this.dot, this.rule, ' ', this.subject), this.text, this.note),
      el('div', { class: 'buttons' }, this.acknowledge, this.mutes, this.unmute));
  }

  update(alert, store) {
    Object.assign(this, { alert, store });
    const { text, href } = subject(alert.topic);
    const { by, until, muted } = store.handling(alert);
    const isOver = alert.state === 'ok';
    setAttribute(this.dot, 'data-kind', isOver ? 'good' : alert.state === 'pending' ? 'busy' : (SEVERE[alert.severity] ?? 'bad'));
    setAttribute(this.dot, 'title', alert.severity);
    setText(this.rule, alert.rule ?? '');
    setText(this.subject, text);
    setAttribute(this.subject, 'href', href);
    setText(this.text, alert.text || this.value());
    const began = alert.since ?? alert.ts ?? alert.time;
    const notes = [
      isOver ? `from ${moment(began)} to ${moment(alert.ts ?? alert.time)}` : `for ${duration(store.now() - began)}, since ${moment(began)}`,
      alert.late && 'reported late',
      !isOver && store.isOutdated(alert) && `the consumer ${plain(alert.consumer)} has stopped: this may be out of date`,
      !isOver && by && `acknowledged by ${by}`,
      muted && `muted until ${moment(until)}`,
    ];
    setText(this.note, notes.filter(Boolean).join(' · '));
    this.acknowledge.hidden = Boolean(by) || alert.state !== 'firing';
    this.mutes.hidden = muted || isOver;
    this.unmute.hidden = !muted;
    setAttribute(this.root, 'data-quiet', by || muted || isOver ? '' : null);
  }

  value() {
    const { value, unit, limit } = this.alert;
    if (value === undefined) return '';
    return limit === undefined ? inUnit(value, unit) : `${inUnit(value, unit)}, limit ${typeof limit === 'number' ? inUnit(limit, unit) : limit}`;
  }
}
