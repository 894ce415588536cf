// The editor for alert thresholds of custom metrics. A threshold becomes a rule, which the consumers apply.

import { sendAlertAction } from '../lib/api.js';
import { el, setText, syncChildren } from '../lib/dom.js';
import { ALERTING_DOWN_TEXT } from './consumer_status.js';

const OPERATOR_NAMES = { '>': 'above', '<': 'below' };
// The ratio of the suggested threshold to the highest value in the chart. Such a threshold does not fire immediately.
const SUGGESTED_RATIO = 1.5;

/** Returns the threshold of a rule as a line for a chart, or an empty list if the rule compares in another way. */
export function thresholdLine({ fire, rule }) {
  const [, value] = fire.match(/^[<>]=?\s*(\S+)$/) ?? [];
  return value === undefined || Number.isNaN(Number(value)) ? [] : [[Number(value), rule]];
}

const roundToTwoDigits = (value) => Number(value.toPrecision(2));

export class ThresholdEditor {
  /** `name` is the prefix of the rule names. */
  constructor(store, topic, name) {
    this.store = store;
    this.topic = topic;
    this.name = name;
    this.highest = 0;
    this.rows = new Map();
    this.list = el('ul', { class: 'status-list' });
    this.operator = el('select', { 'aria-label': 'Operator' }, Object.entries(OPERATOR_NAMES).map(([value, label]) => el('option', { value }, label)));
    this.value = el('input', { type: 'number', step: 'any', required: true, 'aria-label': 'Threshold' });
    this.form = el('form', { hidden: true, onsubmit: (event) => this.add(event) },
      'Alert when the value is ', this.operator, this.value, el('button', { type: 'submit' }, 'Save'));
    this.addButton = el('button', { type: 'button', onclick: () => this.openForm() }, 'Add alert rule');
    this.statusLine = el('p', { class: 'muted', role: 'status', hidden: true });
    this.root = el('div', { class: 'thresholds' }, this.list, this.form, this.addButton, this.statusLine);
  }

  /** Returns the rules that users added for this topic. */
  rules() { return this.store.addedRules().filter(({ match }) => match === this.topic); }

  update() {
    const rules = this.rules();
    syncChildren(this.list, rules.map((rule) => this.row(rule)));
    this.list.hidden = rules.length === 0;
    if (this.pendingRule && rules.some(({ rule, fire }) => `${rule} ${fire}` === this.pendingRule)) this.setStatus('');
  }

  row({ rule, match, fire }) {
    const key = `${rule} ${fire}`;
    if (!this.rows.has(key)) {
      const [operator, value] = fire.split(' ');
      const text = `Alert when ${OPERATOR_NAMES[operator] ?? operator} ${value}`;
      const remove = el('button', { type: 'button', onclick: () => this.send({ action: 'remove_rule', rule, match }) }, 'Remove');
      this.rows.set(key, el('li', {}, el('i', { class: 'dot', 'data-kind': 'good', 'aria-hidden': 'true' }), el('span', {}, text), remove));
    }
    return this.rows.get(key);
  }

  openForm() {
    this.form.hidden = false;
    this.addButton.hidden = true;
    this.value.value = roundToTwoDigits(this.highest * SUGGESTED_RATIO) || 1;
    this.value.select();
  }

  async add(event) {
    event.preventDefault();
    const operator = this.operator.value;
    const rule = `${this.name}-${OPERATOR_NAMES[operator]}`;
    const fire = `${operator} ${this.value.value}`;
    const isSaved = await this.send({ action: 'add_rule', rule, match: this.topic, fire });
    if (!isSaved) return;
    this.form.hidden = true;
    this.addButton.hidden = false;
    this.pendingRule = `${rule} ${fire}`;
    this.setStatus(this.store.consumerStatuses().some(({ isActive }) => isActive) ? 'Saved. The rule takes effect in a few seconds.' : `Saved. ${ALERTING_DOWN_TEXT}`);
  }

  async send(action) {
    try {
      await sendAlertAction(action);
      this.setStatus('');
      return true;
    } catch (error) {
      this.setStatus(`Error: ${error.message}`);
      return false;
    }
  }

  setStatus(text) {
    setText(this.statusLine, text);
    this.statusLine.hidden = !text;
  }
}
