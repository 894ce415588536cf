// The list of series: the metrics that applications and exporters send. A click on a series selects it for a chart.

import { get } from './api.js';
import { arrange, badge, el, setAttribute, setText, table } from './dom.js';
import { count, duration, inUnit } from './format.js';
import { isNumber } from './records.js';

export const SERIES = 'metrics/series/#';
const TARGETS = 'metrics/series/+/+/up/+';
// The pause in milliseconds between two loads. A search that takes the broker long is repeated less often.
const EVERY = 1000;
const PAUSE_FACTOR = 10;
// The maximum number of rows.
const ROWS = 50;

// The search, and the selected series by topic. They are kept while other views are shown.
let words = '';
const chosen = new Map();

/** Returns a record as a series, or null. A payload may contain anything. */
function described({ topic, time, payload }) {
  if (typeof payload?.metric !== 'string') return null;
  const labels = Object.entries(payload.labels ?? {}).map(([name, value]) => `${name}=${JSON.stringify(value)}`).join(', ');
  // Prometheus has the unit in the name.
  const unit = /_bytes(_total)?$/.test(payload.metric) ? 'bytes' : String(payload.unit ?? '');
  // A rule's name has at most 64 bytes. The beginning of the hash distinguishes the series of one metric.
  const rule = `${payload.metric.replace(/\W/g, '_').slice(0, 48)}-${topic.split('/').at(-1).slice(0, 6)}`;
  return { topic, time, rule, labels, title: payload.metric, payload: { unit, value: isNumber(payload.value) ? payload.value : 0 }, value: payload.value };
}

export class SeriesList {
  /** `changed` is called when the selection changes, and when a selected series has a new sample. */
  constructor(store, changed) {
    Object.assign(this, { store, changed, rows: new Map() });
    this.input = el('input', { type: 'search', value: words, placeholder: 'Search names and labels', 'aria-label': 'Search names and labels', spellcheck: 'false', oninput: () => this.search() });
    this.table = table(['Metric', 'Labels', 'Value', 'Age']);
    this.note = el('p', { class: 'quiet', role: 'status' });
    this.failures = el('div', { class: 'scrape-failures' });
    this.root = el('section', { class: 'card padded series' },
      el('div', { class: 'heading' }, el('h2', {}, 'Applications and exporters'), el('div', { class: 'filter' }, this.input)), this.failures, this.table.root, this.note);
    this.load();
  }

  /** Returns the selected series. */
  selected() { return [...chosen.values()]; }

  search() {
    words = this.input.value;
    // A load that is under way repeats itself when it finds that the words have changed.
    if (!this.isLoading) this.load();
  }

  async load() {
    clearTimeout(this.timer);
    const [asked, began] = [words, performance.now()];
    this.isLoading = true;
    try {
      await this.store.clocked;
      this.show(await get('api/last', { match: SERIES, search: asked, limit: ROWS }));
      this.showFailures(await get('api/last', { match: TARGETS, search: '"error":', limit: ROWS }));
    } catch (error) {
      setText(this.note, `${error.isForbidden ? 'Not shown' : 'Not up to date'}: ${error.message}`);
    }
    this.isLoading = false;
    const pause = asked === words ? Math.max(EVERY, PAUSE_FACTOR * (performance.now() - began)) : 0;
    if (!this.hasEnded) this.timer = setTimeout(() => this.load(), pause);
  }

  show({ now, records, left_out: more }) {
    const all = records.map(described).filter(Boolean);
    this.rows = new Map(all.map((series) => [series.topic, this.rows.get(series.topic) ?? this.row(series)]));
    for (const series of all) {
      const { value, age } = Object.assign(this.rows.get(series.topic), { series });
      setText(value, isNumber(series.value) ? inUnit(series.value, series.payload.unit) : series.value === 'stale' ? 'ended' : String(series.value));
      setText(age, duration(now - series.time));
    }
    arrange(this.table.body, [...this.rows.values()].map(({ root }) => root));
    this.table.root.hidden = all.length === 0;
    const none = words.trim() ? 'No series matches.' : 'No series has come in yet.';
    setText(this.note, more ? `${count(more)} more series match. Search for the one that you need.` : all.length ? '' : none);
    const newer = all.filter(({ topic, time }) => time > chosen.get(topic)?.time);
    newer.forEach((series) => chosen.set(series.topic, series));
    if (newer.length) this.changed(false);
  }

  /** Lists the scrape targets that are down, each with the reason. */
  showFailures({ records }) {
    const failed = records.map(({ payload }) => payload).filter((payload) => typeof payload?.error === 'string');
    const texts = failed.map(({ labels, error }) => `${labels?.job} at ${labels?.instance}: ${error}`);
    // Replacing unchanged text would clear the user's selection.
    if (String(texts) === this.shownFailures) return;
    this.shownFailures = String(texts);
    this.failures.replaceChildren(...texts.map((text) => el('p', { class: 'none' }, badge('bad', 'Down'), ` ${text}`)));
  }

  row({ topic, title, labels }) {
    const button = el('button', { type: 'button', 'aria-pressed': String(chosen.has(topic)), title: 'Show or hide its chart', onclick: () => this.toggle(topic) }, title);
    const [value, age] = [el('td'), el('td', { class: 'quiet' })];
    return { button, value, age, root: el('tr', {}, el('th', { scope: 'row' }, button), el('td', { class: 'labels' }, labels), value, age) };
  }

  toggle(topic) {
    const row = this.rows.get(topic);
    if (!chosen.delete(topic)) chosen.set(topic, row.series);
    if (row) setAttribute(row.button, 'aria-pressed', String(chosen.has(topic)));
    this.changed(true);
  }

  end() {
    this.hasEnded = true;
    clearTimeout(this.timer);
  }
}
