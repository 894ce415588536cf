// The default view: hosts, and every container in one table.

import { summarizeAlerts } from '../components/consumer_status.js';
import { ContainerTable } from '../components/container_table.js';
import { HostCards } from '../components/host_cards.js';
import { METRICS } from '../generated/metrics.js';
import { get, isAuthRequired } from '../lib/api.js';
import { STATE_KINDS, containerState } from '../lib/container_state.js';
import { el, setText } from '../lib/dom.js';
import { pluralize } from '../lib/format.js';
import { DOCKER_TOPICS, compileFilter } from '../lib/topics.js';

// The text of the filter. It is kept while other views are shown.
let filterText = '';

export class OverviewView {
  constructor(store) {
    this.store = store;
    this.title = 'Overview';
    this.hosts = new HostCards(store);
    this.table = new ContainerTable(store);
    this.filterInput = el('input', {
      type: 'search', id: 'filter', autocomplete: 'off', spellcheck: 'false',
      placeholder: 'Filter by text or topic pattern: metrics/docker/+/web-#',
      'aria-label': 'Filter containers', 'aria-keyshortcuts': '/',
      oninput: () => { filterText = this.filterInput.value; this.update(); },
      onkeydown: (event) => { if (event.key === 'Escape') this.clear(); },
    });
    this.filterInput.value = filterText;
    this.totals = el('p', { class: 'totals', role: 'status', 'aria-live': 'polite' });
    this.summary = el('a', { class: 'summary', href: '#/alerts' });
    this.noMatches = el('p', { class: 'message', hidden: true }, 'No matching containers. ', el('button', { type: 'button', onclick: () => this.clear() }, 'Show all'));
    this.empty = el('section', { class: 'empty card', hidden: true });
    const label = el('label', { class: 'filter' }, this.filterInput, el('kbd', { 'aria-hidden': 'true' }, '/'));
    this.body = el('div', { class: 'stack-large' }, this.summary, this.hosts.root, el('div', { class: 'toolbar' }, label, this.totals), this.table.root, this.noMatches);
    this.forbidden = el('p', { class: 'message', role: 'status', hidden: true });
    this.root = el('div', {}, this.forbidden, this.empty, this.body);
    this.renderEmptyState();
  }

  async renderEmptyState() {
    const cluster = await get('cluster').catch(() => null);
    const address = cluster?.brokers[0]?.address || `${location.hostname}:7000`;
    this.empty.replaceChildren(
      el('h1', {}, 'No producers yet'),
      el('p', {}, 'This broker has no samples. Start a producer on the host that you want to monitor:'),
      el('pre', {}, el('code', {}, `aklight producer --brokers ${address}`)),
      ...(isAuthRequired() ? [el('p', {}, 'Authentication is required, so the producer also needs a key (--key) and the cluster’s CA certificate (--ca).')] : []),
      el('p', { class: 'muted' }, 'Samples appear here automatically within a few seconds.'));
  }

  clear() {
    filterText = '';
    this.filterInput.value = '';
    this.update();
    this.filterInput.focus();
  }

  update() {
    const { store } = this;
    const all = store.visible(store.containers);
    const isEmpty = store.ready && all.length === 0 && store.visible(store.hosts).length === 0;
    const denial = store.forbidden.get(DOCKER_TOPICS);
    setText(this.forbidden, denial ? `Access denied: ${denial}` : '');
    this.forbidden.hidden = !denial;
    this.empty.hidden = !isEmpty || Boolean(denial);
    this.body.hidden = isEmpty || !store.ready;
    const isMatch = compileFilter(filterText);
    const matching = all.filter((entity) => isMatch(this.searchTerms(entity)));
    this.hosts.update();
    const active = store.consumerStatuses().filter(({ isActive }) => isActive);
    const maxOf = (field) => Math.max(0, ...active.map((item) => item[field] ?? 0));
    setText(this.summary, active.length ? `Alerting active: ${pluralize(maxOf('rules'), 'rule')}, ${pluralize(maxOf('containers'), 'container')}. ${summarizeAlerts(store)}` : '');
    this.summary.hidden = active.length === 0;
    this.table.update(matching);
    this.table.root.hidden = matching.length === 0;
    this.noMatches.hidden = matching.length > 0 || all.length === 0;
    setText(this.totals, this.totalsText(all, matching));
  }

  totalsText(all, matching) {
    const kinds = matching.map((entity) => containerState(entity, this.store).kind);
    const names = { bad: 'failing', warn: 'restarting', busy: 'starting', good: 'running', off: 'not running' };
    const parts = STATE_KINDS.map((kind) => [kinds.filter((item) => item === kind).length, names[kind]]).filter(([n]) => n > 0);
    const total = matching.length === all.length ? pluralize(all.length, 'container') : `${matching.length} of ${all.length} containers`;
    const { topics } = this.store.omitted;
    return [total, ...parts.map(([n, name]) => `${n} ${name}`), topics && `${topics} topics omitted`].filter(Boolean).join(' · ');
  }

  searchTerms(entity) {
    const topic = `${entity.producer}/${entity.container}`;
    const state = containerState(entity, this.store);
    const labels = Object.entries(entity.info ?? {}).filter(([name]) => name.includes('.')).map(([, value]) => value);
    return {
      topics: ['', ...METRICS.map(({ name }) => `/${name}`)].map((rest) => `metrics/docker/${topic}${rest}`),
      words: [entity.name, entity.host, entity.info?.image ?? '', entity.info?.id ?? '', state.text, state.detail, ...labels],
    };
  }

  /** Moves the focus to the filter. The key `/` does this. */
  focusFilter() {
    this.filterInput.focus();
    this.filterInput.select();
  }
}
