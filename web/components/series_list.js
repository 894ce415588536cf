// The list of series: the metrics that applications and exporters send. A click on a series selects it for a chart.

import { get } from '../lib/api.js';
import { badge, el, setAttribute, setText, syncChildren, table } from '../lib/dom.js';
import { formatCount, formatDuration, formatValue } from '../lib/format.js';
import { isNumber } from '../lib/records.js';
import { decodeLevel } from '../lib/topics.js';

export const SERIES_TOPICS = 'metrics/series/#';
// The brokers' own series would fill the list, so only a search finds them.
const OWN_TOPICS = 'metrics/series/aklight/#';
const TARGET_TOPICS = 'metrics/series/+/+';
// A slow search is repeated less often.
const POLL_INTERVAL_MS = 1000;
const SLOW_QUERY_DELAY_FACTOR = 10;
const MAX_ROWS = 50;

// The search, and the selected series by topic. They are kept while other views are shown.
let searchText = '';
const selection = new Map();

/** Returns a record as a series, or null. A payload may contain anything. */
function parseSeries({ topic, time, payload }) {
  if (typeof payload?.metric !== 'string') return null;
  const labels = Object.entries(payload.labels ?? {}).map(([name, value]) => `${name}=${JSON.stringify(value)}`).join(', ');
  // Prometheus has the unit in the name.
  const unit = /_bytes(_total)?$/.test(payload.metric) ? 'bytes' : String(payload.unit ?? '');
  // A rule's name has at most 64 bytes. The beginning of the hash distinguishes the series of one metric.
  const rule = `${payload.metric.replace(/\W/g, '_').slice(0, 48)}-${topic.split('/').at(-1).slice(0, 6)}`;
  return { topic, time, rule, labels, title: payload.metric, payload: { unit, value: isNumber(payload.value) ? payload.value : 0 }, value: payload.value };
}

export class SeriesList {
  /** `onChange` is called when the selection changes, and when a selected series has a new sample. */
  constructor(store, onChange) {
    this.store = store;
    this.onChange = onChange;
    this.rows = new Map();
    this.input = el('input', { type: 'search', value: searchText, placeholder: 'Search names and labels', 'aria-label': 'Search names and labels', spellcheck: 'false', oninput: () => this.search() });
    this.table = table(['Metric', 'Labels', 'Value', 'Age']);
    this.note = el('p', { class: 'muted', role: 'status' });
    this.failures = el('div', { class: 'scrape-failures' });
    this.root = el('section', { class: 'card padded series' },
      el('div', { class: 'heading' }, el('h2', {}, 'Applications and exporters'), el('div', { class: 'filter' }, this.input)), this.failures, this.table.root, this.note);
    this.load();
  }

  /** Returns the selected series. */
  selected() { return [...selection.values()]; }

  search() {
    searchText = this.input.value;
    // A load that is in progress repeats itself when it finds that the search text has changed.
    if (!this.isLoading) this.load();
  }

  async load() {
    clearTimeout(this.timer);
    const [query, start] = [searchText, performance.now()];
    this.isLoading = true;
    try {
      await this.store.clockReady;
      this.render(await get('api/series', { match: SERIES_TOPICS, except: query.trim() ? undefined : OWN_TOPICS, search: query, limit: MAX_ROWS }));
      this.showFailures(await get('api/last', { match: TARGET_TOPICS, search: '"error":', limit: MAX_ROWS }));
    } catch (error) {
      setText(this.note, `${error.isForbidden ? 'Access denied' : 'Update failed'}: ${error.message}`);
    }
    this.isLoading = false;
    const delay = query === searchText ? Math.max(POLL_INTERVAL_MS, SLOW_QUERY_DELAY_FACTOR * (performance.now() - start)) : 0;
    if (!this.isDisposed) this.timer = setTimeout(() => this.load(), delay);
  }

  render({ now, records, left_out: legacyOmitted, omitted = legacyOmitted }) {
    const seriesList = records.map(parseSeries).filter(Boolean);
    this.rows = new Map(seriesList.map((series) => [series.topic, this.rows.get(series.topic) ?? this.row(series)]));
    for (const series of seriesList) {
      const { value, age } = Object.assign(this.rows.get(series.topic), { series });
      setText(value, isNumber(series.value) ? formatValue(series.value, series.payload.unit) : series.value instanceof Object ? 'histogram' : String(series.value));
      setText(age, formatDuration(now - series.time));
    }
    syncChildren(this.table.body, [...this.rows.values()].map(({ root }) => root));
    this.table.root.hidden = seriesList.length === 0;
    const emptyText = searchText.trim() ? 'No matching series.' : 'No series received yet.';
    setText(this.note, omitted ? `${formatCount(omitted)} more series match. Refine the search.` : seriesList.length ? '' : emptyText);
    const newer = seriesList.filter(({ topic, time }) => time > selection.get(topic)?.time);
    newer.forEach((series) => selection.set(series.topic, series));
    if (newer.length) this.onChange(false);
  }

  /** Lists the scrape targets that are down, each with the reason. */
  showFailures({ records }) {
    const texts = records.filter(({ payload }) => typeof payload?.error === 'string').map(({ topic, payload }) => {
      // A record has these two labels only if its topic truncates them.
      const [job, instance] = topic.split('/').slice(2).map(decodeLevel);
      return `${payload.job ?? job} at ${payload.instance ?? instance}: ${payload.error}`;
    });
    // Replacing unchanged text would clear the user's selection.
    if (String(texts) === this.renderedFailures) return;
    this.renderedFailures = String(texts);
    this.failures.replaceChildren(...texts.map((text) => el('p', { class: 'message' }, badge('bad', 'Down'), ` ${text}`)));
  }

  row({ topic, title, labels }) {
    const button = el('button', { type: 'button', 'aria-pressed': String(selection.has(topic)), title: 'Toggle chart', onclick: () => this.toggle(topic) }, title);
    const [value, age] = [el('td'), el('td', { class: 'muted' })];
    return { button, value, age, root: el('tr', {}, el('th', { scope: 'row' }, button), el('td', { class: 'labels' }, labels), value, age) };
  }

  toggle(topic) {
    const row = this.rows.get(topic);
    if (!selection.delete(topic)) selection.set(topic, row.series);
    if (row) setAttribute(row.button, 'aria-pressed', String(selection.has(topic)));
    this.onChange(true);
  }

  dispose() {
    this.isDisposed = true;
    clearTimeout(this.timer);
  }
}
