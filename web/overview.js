// The first view: hosts, and every container in one table.

import { el, setText } from './dom.js';
import { get, isClosed } from './api.js';
import { METRICS } from './metrics.js';
import { KINDS, stateOf } from './state.js';
import { Hosts } from './hosts.js';
import { Table } from './table.js';
import { PASSING, filter } from './topics.js';
import { happened } from './watching.js';

// The text of the filter. It is kept while other views are shown.
let typed = '';

export class Overview {
  constructor(store) {
    this.store = store;
    this.title = 'Overview';
    this.hosts = new Hosts(store);
    this.table = new Table(store);
    this.box = el('input', {
      type: 'search', id: 'filter', autocomplete: 'off', spellcheck: 'false',
      placeholder: 'Filter by a word, or by a topic: metrics/docker/+/web-#',
      'aria-label': 'Filter containers', 'aria-keyshortcuts': '/',
      oninput: () => { typed = this.box.value; this.update(); },
      onkeydown: (event) => { if (event.key === 'Escape') this.clear(); },
    });
    this.box.value = typed;
    this.tally = el('p', { class: 'tally', role: 'status', 'aria-live': 'polite' });
    this.summary = el('a', { class: 'summary', href: '#/alerts' });
    this.none = el('p', { class: 'none', hidden: true }, 'No container matches. ', el('button', { type: 'button', onclick: () => this.clear() }, 'Show all'));
    this.empty = el('section', { class: 'empty card', hidden: true });
    const label = el('label', { class: 'filter' }, this.box, el('kbd', { 'aria-hidden': 'true' }, '/'));
    this.body = el('div', { class: 'stack-large' }, this.summary, this.hosts.root, el('div', { class: 'tools' }, label, this.tally), this.table.root, this.none);
    this.forbidden = el('p', { class: 'none', role: 'status', hidden: true });
    this.root = el('div', {}, this.forbidden, this.empty, this.body);
    this.greet();
  }

  async greet() {
    const cluster = await get('cluster').catch(() => null);
    const address = cluster?.brokers[0]?.address || `${location.hostname}:7000`;
    this.empty.replaceChildren(
      el('h1', {}, 'No producer yet'),
      el('p', {}, 'This broker has no samples. Start a producer on the machine that you want to see:'),
      el('pre', {}, el('code', {}, `aklight producer --brokers ${address}`)),
      ...(isClosed() ? [el('p', {}, 'This broker is closed, so the producer also needs a key (--key) and the cluster’s certificate (--ca).')] : []),
      el('p', { class: 'quiet' }, 'Its samples appear here after two seconds; you need not reload the page.'));
  }

  clear() {
    typed = '';
    this.box.value = '';
    this.update();
    this.box.focus();
  }

  update() {
    const { store } = this;
    const all = store.shown(store.containers);
    const isEmpty = store.ready && all.length === 0 && store.shown(store.hosts).length === 0;
    const refusal = store.forbidden.get(PASSING);
    setText(this.forbidden, refusal ? `No containers are shown: ${refusal}` : '');
    this.forbidden.hidden = !refusal;
    this.empty.hidden = !isEmpty || Boolean(refusal);
    this.body.hidden = isEmpty || !store.ready;
    const wanted = filter(typed);
    const found = all.filter((thing) => wanted(this.described(thing)));
    this.hosts.update();
    const watching = store.watchers().filter(({ works }) => works);
    const sum = (field) => Math.max(0, ...watching.map((one) => one[field] ?? 0));
    setText(this.summary, watching.length ? `${watching.map(({ id }) => id).join(', ')} ${watching.length > 1 ? 'watch' : 'watches'} ${sum('containers')} containers by ${sum('rules')} rules. ${happened(store)}` : '');
    this.summary.hidden = watching.length === 0;
    this.table.update(found);
    this.table.root.hidden = found.length === 0;
    this.none.hidden = found.length > 0 || all.length === 0;
    setText(this.tally, this.counted(all, found));
  }

  counted(all, found) {
    const kinds = found.map((thing) => stateOf(thing, this.store).kind);
    const names = { bad: 'failing', warn: 'restarting', busy: 'starting', good: 'running', off: 'not running' };
    const parts = KINDS.map((kind) => [kinds.filter((one) => one === kind).length, names[kind]]).filter(([n]) => n > 0);
    const shown = found.length === all.length ? `${all.length} containers` : `${found.length} of ${all.length} containers`;
    const { topics } = this.store.leftOut;
    return [shown, ...parts.map(([n, name]) => `${n} ${name}`), topics && `${topics} topics are not shown`].filter(Boolean).join(' · ');
  }

  described(thing) {
    const topic = `${thing.producer}/${thing.container}`;
    const state = stateOf(thing, this.store);
    const labels = Object.entries(thing.info ?? {}).filter(([name]) => name.includes('.')).map(([, value]) => value);
    return {
      topics: ['', ...METRICS.map(({ name }) => `/${name}`)].map((rest) => `metrics/docker/${topic}${rest}`),
      words: [thing.name, thing.host, thing.info?.image ?? '', thing.info?.id ?? '', state.text, state.detail, ...labels],
    };
  }

  /** Moves the focus to the filter. The key `/` does this. */
  focusFilter() {
    this.box.focus();
    this.box.select();
  }
}
