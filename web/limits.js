// Alerts for your own metrics. A limit that is set on the page becomes a rule, which the consumers apply.

import { act } from './api.js';
import { arrange, el, setText } from './dom.js';
import { NOBODY } from './watching.js';

const WORDS = { '>': 'above', '<': 'below' };
// The ratio of the suggested limit to the highest value in the chart. Such a limit does not fire immediately.
const GUESS = 1.5;

/** Returns the limit of a rule as a line for a chart, or an empty list if the rule compares in another way. */
export function drawn({ fire, rule }) {
  const [, value] = fire.match(/^[<>]=?\s*(\S+)$/) ?? [];
  return value === undefined || Number.isNaN(Number(value)) ? [] : [[Number(value), rule]];
}

/** Rounds a number to two significant digits. */
const rounded = (value) => Number(value.toPrecision(2));

export class Limits {
  /** `name` is the beginning of the names of the rules. */
  constructor(store, topic, name) {
    Object.assign(this, { store, topic, name, highest: 0, known: new Map() });
    this.list = el('ul', { class: 'watching' });
    this.side = el('select', { 'aria-label': 'Side' }, Object.entries(WORDS).map(([value, word]) => el('option', { value }, word)));
    this.value = el('input', { type: 'number', step: 'any', required: true, 'aria-label': 'Limit' });
    this.form = el('form', { hidden: true, onsubmit: (event) => this.add(event) },
      'Alert me when it is ', this.side, this.value, el('button', { type: 'submit' }, 'Save'));
    this.open = el('button', { type: 'button', onclick: () => this.ask() }, 'Alert me …');
    this.said = el('p', { class: 'quiet', role: 'status', hidden: true });
    this.root = el('div', { class: 'limits' }, this.list, this.form, this.open, this.said);
  }

  /** Returns the rules that users added for this topic. */
  rules() { return this.store.addedRules().filter(({ match }) => match === this.topic); }

  update() {
    const rules = this.rules();
    arrange(this.list, rules.map((rule) => this.item(rule)));
    this.list.hidden = rules.length === 0;
    if (this.awaited && rules.some(({ rule, fire }) => `${rule} ${fire}` === this.awaited)) this.say('');
  }

  item({ rule, match, fire }) {
    const key = `${rule} ${fire}`;
    if (!this.known.has(key)) {
      const [sign, value] = fire.split(' ');
      const text = `Alerts when ${WORDS[sign] ?? sign} ${value}`;
      const remove = el('button', { type: 'button', onclick: () => this.send({ action: 'remove_rule', rule, match }) }, 'Remove');
      this.known.set(key, el('li', {}, el('i', { class: 'dot', 'data-kind': 'good', 'aria-hidden': 'true' }), el('span', {}, text), remove));
    }
    return this.known.get(key);
  }

  ask() {
    this.form.hidden = false;
    this.open.hidden = true;
    this.value.value = rounded(this.highest * GUESS) || 1;
    this.value.select();
  }

  async add(event) {
    event.preventDefault();
    const sign = this.side.value;
    const rule = `${this.name}-${WORDS[sign]}`;
    const fire = `${sign} ${this.value.value}`;
    const sent = await this.send({ action: 'add_rule', rule, match: this.topic, fire });
    if (!sent) return;
    this.form.hidden = true;
    this.open.hidden = false;
    this.awaited = `${rule} ${fire}`;
    this.say(this.store.watchers().some(({ works }) => works) ? 'Saved: the consumer applies this rule in a moment.' : `Saved. ${NOBODY}`);
  }

  async send(action) {
    try {
      await act(action);
      this.say('');
      return true;
    } catch (error) {
      this.say(`This failed: ${error.message}`);
      return false;
    }
  }

  say(text) {
    setText(this.said, text);
    this.said.hidden = !text;
  }
}
