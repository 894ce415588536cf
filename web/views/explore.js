// Explore: metrics by name, PromQL, and SQL.

import { chart, pollQuery, queryChart } from '../components/chart.js';
import { formButton } from '../components/dialog.js';
import { field, form } from '../components/form.js';
import {
  buttons,
  card,
  choices,
  filterBySearch,
  heading,
  link,
  muted,
  searchInput,
  small,
  tabs,
  whenLoaded,
} from '../components/layout.js';
import { promqlEditor } from '../components/promql_editor.js';
import { table } from '../components/table.js';
import { LAST_HOUR, pollRange, selectedRange, timeRangePicker } from '../components/time_range.js';
import { changeSetting, get } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatCount, formatDuration, formatValue } from '../lib/format.js';
import { loadHistory, loadLastRecord } from '../lib/history.js';
import { isNumber, parseRecords } from '../lib/records.js';
import { mayChangeRules, now } from '../lib/session.js';
import {
  currentParameters,
  linkTo,
  linkWith,
  poll,
  retain,
  setParameters,
} from '../lib/view_state.js';
import { sqlView } from './sql.js';

const NAMES_INTERVAL_MS = 10000;
const NAMES_RANGE_MS = 7 * 86400000;
const MAX_CUSTOM_METRICS = 1000;
const PLOT_HEIGHT = 360;
const QUANTILE = /^histogram_quantile\(([\d.]+),/;
// The ratio of a suggested threshold to the highest value in the chart. Such a threshold does not
// fire immediately.
const SUGGESTED_RATIO = 1.5;

/**
 * Returns the type of a metric. Remote write has no metadata, so the name then decides, by the
 * conventions of Prometheus.
 */
function metricType(series, declaredType) {
  if (series.endsWith('_bucket')) {
    return 'histogram';
  }
  if (/_(total|count|sum)$/.test(series) && declaredType !== 'gauge') {
    return 'counter';
  }
  return declaredType || 'gauge';
}

/** Returns the query that suits the type of a metric. */
function suggestedQuery(series, type) {
  const selector = /^[a-z_:][\w:]*$/i.test(series) ? series : `{${JSON.stringify(series)}}`;
  const rate = `rate(${selector}[5m])`;
  if (type === 'histogram') {
    const grouping = series.endsWith('_bucket') ? ' by (le) ' : '';
    return `histogram_quantile(0.95, sum${grouping}(${rate}))`;
  }
  return type === 'counter' ? rate : selector;
}

function describeMetric(series, metadata) {
  const name = series.replace(/_bucket$/, '');
  const declarations = metadata.get(name) ?? metadata.get(name.replace(/_total$/, ''));
  const { type: declaredType = '', help = '' } = declarations?.[0] ?? {};
  const type = metricType(series, declaredType);
  return { name, type, help, expr: suggestedQuery(series, type) };
}

/** Returns one entry for each metric. The parts of a classic histogram are one entry. */
async function loadMetrics() {
  const [names, metadata] = await Promise.all([
    get('api/v1/label/__name__/values', { start: (now() - NAMES_RANGE_MS) / 1000 }),
    get('api/v1/metadata'),
  ]);
  const allNames = new Set(names.data);
  const metadataByName = new Map(Object.entries(metadata.data));
  const isHistogramPart = (series) =>
    /_(sum|count)$/.test(series) && allNames.has(series.replace(/[a-z]+$/, 'bucket'));
  return names.data
    .filter((series) => !isHistogramPart(series))
    .map((series) => describeMetric(series, metadataByName));
}

async function loadCustomMetrics(search) {
  const { records, omitted } = await get('api/last', {
    match: 'metrics/#',
    except: 'metrics/docker/#|metrics/series/#',
    search,
    limit: MAX_CUSTOM_METRICS,
  });
  const samples = parseRecords(records).filter(({ payload }) => isNumber(payload.value));
  return { records: samples.sort((a, b) => a.topic.localeCompare(b.topic)), omitted };
}

function pinButton(title, expr) {
  async function submit(values) {
    await changeSetting('charts', { name: `chart-${now()}` }, { title: values.title, expr });
    return 'The chart is pinned to the overview.';
  }

  return formButton('Pin to overview', () => ({
    fields: [field('title', 'Title', { required: true })],
    values: { title },
    button: 'Pin',
    submit,
  }));
}

function suggestedThreshold(lines) {
  const points = lines.flatMap((line) => line.points);
  const highest = points.reduce((max, point) => Math.max(max, point.max), 0);
  return Number((highest * SUGGESTED_RATIO).toPrecision(2)) || 1;
}

/** `ruleOf` returns the fields of a new rule for a threshold. */
function chartButtons(title, expr, lines, ruleOf) {
  if (!mayChangeRules()) {
    return null;
  }
  const href = linkTo(['alerts', 'rules', 'new'], ruleOf(suggestedThreshold(lines)));
  return [pinButton(title, expr), el('a', { class: 'button', href }, 'Create rule')];
}

function topicChart(topic, range) {
  const history = pollRange('history', topic, range, (bounds) =>
    loadHistory({ match: topic, ...bounds }),
  );
  const latest = poll('latest', topic, () => loadLastRecord(topic)).value;
  const format = (value) => formatValue(value, latest?.payload.unit);

  return whenLoaded(history, ({ series, from, to, step }) => {
    const lines = series.map(({ topic: name, points }) => ({ name, points }));
    const expr = `aklight_value{topic=${JSON.stringify(topic)}}`;
    const ruleOf = (threshold) => ({ match: topic, fire: `> ${threshold}` });
    const lastValue =
      latest &&
      muted(
        `Last value: ${format(latest.payload.value)}, ${formatDuration(now() - latest.time)} ago`,
      );
    const footer = [lastValue, buttons(chartButtons(topic, expr, lines, ruleOf))];
    return chart({ title: topic, from, to, step, lines, format, height: PLOT_HEIGHT, footer });
  });
}

/** Buttons that change the quantile of an expression, if it has one. */
function quantilePicker(expr) {
  const quantile = expr.match(QUANTILE)?.[1];
  if (!quantile) {
    return null;
  }
  const quantiles = [
    ['0.5', 'p50'],
    ['0.9', 'p90'],
    ['0.95', 'p95'],
    ['0.99', 'p99'],
  ];
  const select = (value) =>
    setParameters({ expr: expr.replace(QUANTILE, `histogram_quantile(${value},`) });
  return choices('Quantile', quantile, quantiles, select);
}

function seriesTable({ lines, format }) {
  const mean = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;
  const column = (title, summarize) => ({
    title,
    cell: ({ points }) => format(summarize(points.map(({ value }) => value))),
    className: 'num',
  });
  const nameCell = ({ name, series }) => [
    name !== series && el('b', {}, name, ' '),
    el('code', { title: series }, series),
  ];

  return table({
    name: 'series',
    rows: lines,
    pageRows: 20,
    key: ({ series }) => series,
    columns: [
      { title: 'Series', cell: nameCell, className: 'name' },
      column('Min', (values) => Math.min(...values)),
      column('Mean', mean),
      column('Max', (values) => Math.max(...values)),
      column('Last', (values) => values.at(-1)),
    ],
  });
}

function exprChart(expr, range) {
  const query = pollQuery('explore', expr, range);
  const lines = query.value?.lines ?? [];

  // A comment at the end of the expression must not include the parenthesis.
  const operand = expr.includes('#') ? `(${expr}\n)` : `(${expr})`;
  const ruleOf = (threshold) => ({ expr: `${operand} > ${threshold}` });
  const footer =
    query.value &&
    buttons(quantilePicker(expr), chartButtons(expr.slice(0, 60), expr, lines, ruleOf));
  return [
    queryChart('Result', query, { height: PLOT_HEIGHT, footer }),
    lines.length > 0 && card('Series', seriesTable(query.value)),
  ];
}

/** A link that shows the chart of an `expr` or a `topic`. */
function chartLink(title, selection) {
  const href = linkWith({ expr: '', topic: '', ...selection });
  return el('a', { href, onclick: () => scrollTo(0, 0) }, title);
}

function customMetricTable({ records, omitted }) {
  if (records.length === 0) {
    return null;
  }
  const columns = [
    { title: 'Custom metric', cell: ({ topic }) => chartLink(topic, { topic }), className: 'name' },
    {
      title: 'Last value',
      cell: ({ payload }) => formatValue(payload.value, payload.unit),
      className: 'num',
    },
    { title: 'Age', cell: ({ time }) => formatDuration(now() - time), className: 'num' },
  ];
  return [
    table({
      name: 'custom-metrics',
      rows: records,
      pageRows: 20,
      key: ({ topic }) => topic,
      columns,
    }),
    omitted > 0 && muted(`${formatCount(omitted)} more. Use the search to find them.`),
  ];
}

function metricTable(metrics) {
  // The metrics of AKLight and of containers would hide those of applications.
  const isBuiltIn = ({ name }) =>
    /^(aklight_|container_|scrape_|up$|target_info$|ALERTS)/.test(name);
  const rows = filterBySearch(metrics, ({ name, help }) => `${name} ${help}`);
  rows.sort((a, b) => Number(isBuiltIn(a)) - Number(isBuiltIn(b)));

  return table({
    name: 'metrics',
    rows,
    pageRows: 30,
    key: ({ name }) => name,
    empty: metrics.length ? 'No matching metrics.' : 'No metrics have been received yet.',
    columns: [
      {
        title: 'Metric',
        cell: ({ name, help, expr }) => [chartLink(name, { expr }), small(help)],
        className: 'name',
      },
      { title: 'Type', cell: ({ type }) => type },
    ],
  });
}

function metricLists() {
  const { search = '' } = currentParameters();
  const metrics = poll('metrics', null, loadMetrics, NAMES_INTERVAL_MS);
  const custom = poll('custom', search, () => loadCustomMetrics(search));
  return card(
    ['Metrics', searchInput('Search metrics'), link('#/connect', 'Send metrics')],
    whenLoaded(custom, customMetricTable),
    whenLoaded(metrics, metricTable),
  );
}

function createQueryForm(expr, editor) {
  function submit(values) {
    setParameters({ expr: values.expr.trim(), topic: '' });
    setTimeout(() => document.getElementById('query-expr')?.focus({ preventScroll: true }));
  }

  const placeholder = 'Type the name of a metric, or select one below';
  const fields = [field('expr', 'PromQL expression', { rows: 2, editor, placeholder })];
  return form({ id: 'query', fields, values: { expr }, button: 'Run', submit });
}

function promqlView() {
  const { expr = '', topic } = currentParameters();
  const range = selectedRange(LAST_HOUR);
  const editor = retain('editor', promqlEditor);
  const queryForm = retain(`form ${expr}`, () => createQueryForm(expr, editor));
  return [
    card(['Query', timeRangePicker(range)], queryForm),
    topic ? topicChart(topic, range) : expr && exprChart(expr, range),
    metricLists(),
  ];
}

export function exploreView(part) {
  const isSql = part === 'sql';
  const languages = [
    { title: 'Metrics', href: '#/explore' },
    { title: 'SQL', href: '#/explore/sql' },
  ];
  return [
    heading('Explore'),
    tabs('Query languages', isSql ? 'SQL' : 'Metrics', languages),
    isSql ? sqlView() : promqlView(),
  ];
}
