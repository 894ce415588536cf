// The consumers, what they watch and which channels they notify; the active mutes; and whether any alert fired. The
// overview says that no alert fired only if a consumer is working.

import { act, forget } from './api.js';
import { arrange, el, setAttribute, setText } from './dom.js';
import { moment } from './format.js';

export const NOBODY = 'No consumer is running or making progress, so no alerts are sent. If one runs, check its log; otherwise start one with: aklight consumer';

const some = (number, what) => `${number} ${what}${number === 1 ? '' : 's'}`;

/** Describes what a consumer does. */
function described({ id, works, state, came, containers, machines, rules, channels = [] }) {
  if (!works) return `${id} ${state === 'ended' ? 'was stopped at' : 'has been silent since'} ${moment(came)} and watches nothing`;
  return `${id} watches ${some(containers ?? 0, 'container')} on ${some(machines ?? 0, 'machine')} by ${some(rules ?? 0, 'rule')}; alerts go to: ${channels.join(', ')}`;
}

/** Describes the alerts that fire, or that fired within the last day. */
export function happened(store) {
  if (store.forbidden.has('alerts/#')) return '';
  const first = ({ text = '', rule }) => text.split(';')[0] || rule;
  const firing = store.inState('firing').filter((alert) => !store.handling(alert).muted);
  if (firing.length) return `Firing now: ${first(firing[0])}${firing.length > 1 ? `, and ${some(firing.length - 1, 'more alert')}` : ''}.`;
  const [newest, ...others] = store.fired();
  if (newest) {
    return `${some(others.length + 1, 'alert')} in the last 24 hours, the newest at ${moment(newest.reason.since)}: ${first(newest.reason)}.`;
  }
  const last = Math.max(0, ...store.inState('ok').filter(({ told }) => told).map(({ since }) => since ?? 0));
  return last ? `No alert has fired since ${moment(last)}.` : 'No alert has fired so far.';
}

export class Watching {
  /** `attempt` runs the action of a button, and reports an error if it fails. */
  constructor(store, attempt) {
    Object.assign(this, { store, attempt, consumers: new Map(), mutes: new Map() });
    this.list = el('ul', { class: 'watching' });
    this.lastly = el('p', { class: 'quiet' });
    this.muted = el('ul', { class: 'watching' });
    this.warnings = el('ul', { class: 'watching', 'aria-label': 'Rules that cannot fire' });
    this.test = el('button', { type: 'button', onclick: () => attempt(() => act({ action: 'test', rule: '+', match: '#' }), 'A test message is on its way through every channel: see Messages below.') }, 'Send a test message');
    this.root = el('section', { class: 'card padded', 'aria-label': 'Consumers' },
      el('div', { class: 'watchers' }, el('div', {}, this.list, this.lastly), this.test), this.warnings, this.muted);
  }

  update() {
    const { store } = this;
    const watchers = store.watchers();
    arrange(this.list, watchers.map((watcher) => this.consumer(watcher)));
    setText(this.lastly, happened(store));
    this.test.hidden = !watchers.some(({ works }) => works);
    arrange(this.muted, store.mutes().map((mute) => this.mute(mute)));
    this.muted.hidden = this.muted.children.length === 0;
    this.showWarnings(watchers.flatMap(({ id, works, rule_warnings: warnings = [] }) => (works ? warnings.map((warning) => ({ ...warning, id })) : [])));
  }

  /** Lists the rules that cannot fire. The list is rewritten only if it changed, so that users can copy its text. */
  showWarnings(warnings) {
    const json = JSON.stringify(warnings);
    if (json === this.shownWarnings) return;
    this.shownWarnings = json;
    this.warnings.hidden = warnings.length === 0;
    this.warnings.replaceChildren(...warnings.map(({ id, text, error }) => el('li', {},
      el('i', { class: 'dot', 'data-kind': error ? 'bad' : 'warn', 'aria-hidden': 'true' }), el('span', {}, `${id}: ${text}`))));
  }

  consumer(watcher) {
    const { id, works } = watcher;
    if (!this.consumers.has(id)) {
      const dot = el('i', { class: 'dot', 'aria-hidden': 'true' });
      const text = el('span');
      const gone = el('button', { type: 'button', onclick: () => this.attempt(() => forget({ consumer: id })) }, 'Forget');
      this.consumers.set(id, { root: el('li', {}, dot, text, gone), dot, text, gone });
    }
    const shown = this.consumers.get(id);
    setAttribute(shown.dot, 'data-kind', works ? 'good' : 'bad');
    setText(shown.text, described(watcher));
    shown.gone.hidden = works;
    return shown.root;
  }

  mute({ rule, match, by, until, reason }) {
    const key = `${rule} ${match}`;
    if (!this.mutes.has(key)) {
      const text = el('span');
      const end = el('button', { type: 'button', onclick: () => this.attempt(() => act({ action: 'unmute', rule, match })) }, 'Unmute');
      this.mutes.set(key, { root: el('li', {}, el('i', { class: 'dot', 'data-kind': 'off', 'aria-hidden': 'true' }), text, end), text });
    }
    const { root, text } = this.mutes.get(key);
    const what = rule === '+' ? 'every rule' : rule;
    setText(text, `Muted until ${moment(until)} by ${by || 'somebody'}: ${what} for ${match}${reason ? ` (${reason})` : ''}`);
    return root;
  }
}
