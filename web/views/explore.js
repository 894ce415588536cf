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
import { pollRange, selectedRange, timeRangePicker } from '../components/time_range.js';
import { changeSetting, get } from '../lib/api.js';
import { el } from '../lib/dom.js';
import {
  formatBytes,
  formatCompact,
  formatCount,
  formatDuration,
  formatValue,
} from '../lib/format.js';
import { loadHistory } from '../lib/history.js';
import { isNumber, parseRecord } from '../lib/records.js';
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
const QUANTILE = /^histogram_quantile\(([\d.]+),/;
// The ratio of a suggested threshold to the highest value in the chart. Such a threshold does not fire immediately.
const SUGGESTED_RATIO = 1.5;

/** Returns one entry for each metric, with the query that suits its type. The parts of a classic histogram are one entry.
 * Remote write has no metadata, so the name then decides, by the conventions of Prometheus. */
async function loadMetrics() {
  const [{ data: names }, { data: metadata }] = await Promise.all([
    get('api/v1/label/__name__/values', { start: (now() - NAMES_RANGE_MS) / 1000 }),
    get('api/v1/metadata'),
  ]);
  const [known, descriptions] = [new Set(names), new Map(Object.entries(metadata))];
  return names
    .filter((name) => !(/_(sum|count)$/.test(name) && known.has(name.replace(/[a-z]+$/, 'bucket'))))
    .map((series) => {
      const name = series.replace(/_bucket$/, '');
      const { type: declared = '', help = '' } =
        (descriptions.get(name) ?? descriptions.get(name.replace(/_total$/, '')))?.[0] ?? {};
      const type =
        name !== series
          ? 'histogram'
          : /_(total|count|sum)$/.test(name) && declared !== 'gauge'
            ? 'counter'
            : declared || 'gauge';
      const selector = /^[a-z_:][\w:]*$/i.test(series) ? series : `{${JSON.stringify(series)}}`;
      const rate = `rate(${selector}[5m])`;
      const quantile = `histogram_quantile(0.95, sum${name === series ? '' : ' by (le) '}(${rate}))`;
      return {
        name,
        type,
        help,
        expr: type === 'histogram' ? quantile : type === 'counter' ? rate : selector,
      };
    });
}

async function loadCustomMetrics(search) {
  const { records, omitted } = await get('api/last', {
    match: 'metrics/#',
    except: 'metrics/docker/#|metrics/series/#',
    search,
    limit: MAX_CUSTOM_METRICS,
  });
  return {
    records: records
      .map(parseRecord)
      .filter((record) => isNumber(record?.payload.value))
      .sort((a, b) => a.topic.localeCompare(b.topic)),
    omitted,
  };
}

function chartButtons(title, expr, lines, ruleOf) {
  const highest = lines
    .flatMap(({ points }) => points)
    .reduce((max, point) => Math.max(max, point[3]), 0);
  const pin = ({ title: text }) =>
    changeSetting('charts', { name: `chart-${now()}` }, { title: text, expr }).then(
      () => 'The chart is pinned to the overview.',
    );
  return (
    mayChangeRules() && [
      formButton('Pin to overview', () => ({
        fields: [field('title', 'Title', { required: true })],
        values: { title },
        button: 'Pin',
        submit: pin,
      })),
      el(
        'a',
        {
          class: 'button',
          href: linkTo(
            ['alerts', 'rules', 'new'],
            ruleOf(Number((highest * SUGGESTED_RATIO).toPrecision(2)) || 1),
          ),
        },
        'Create rule',
      ),
    ]
  );
}

function topicChart(topic, range) {
  const history = pollRange('history', topic, range, (bounds) =>
    loadHistory({ match: topic, ...bounds }),
  );
  const latest = poll('latest', topic, async () =>
    parseRecord((await get('api/last', { match: topic })).records[0] ?? { payload: null }),
  ).value;
  return whenLoaded(history, ({ series, from, to, step }) => {
    const [lines, format] = [
      series.map(({ topic: name, points }) => ({ name, points })),
      (value) => formatValue(value, latest?.payload.unit),
    ];
    const actions = chartButtons(
      topic,
      `aklight_value{topic=${JSON.stringify(topic)}}`,
      lines,
      (limit) => ({ match: topic, fire: `> ${limit}` }),
    );
    return chart({
      title: topic,
      from,
      to,
      step,
      lines,
      format,
      footer: [
        latest &&
          muted(
            `Last value: ${format(latest.payload.value)}, ${formatDuration(now() - latest.time)} ago`,
          ),
        buttons(actions),
      ],
    });
  });
}

function exprChart(expr, range) {
  const query = pollQuery('explore', expr, range);
  const lines = query.value?.lines ?? [];
  const isBytes = /^\w+_bytes(\{[^}]*\})?$/.test(expr);
  const quantile = expr.match(QUANTILE)?.[1];
  const quantiles =
    quantile &&
    choices(
      'Quantile',
      quantile,
      ['0.5', '0.9', '0.95', '0.99'].map((value) => [value, `p${value.slice(2).padEnd(2, '0')}`]),
      (value) => setParameters({ expr: expr.replace(QUANTILE, `histogram_quantile(${value},`) }),
    );
  const footer =
    query.value &&
    buttons(
      quantiles,
      chartButtons(expr.slice(0, 60), expr, lines, (limit) => ({
        expr: `(${expr}${expr.includes('#') ? '\n' : ''}) > ${limit}`,
      })),
    );
  const format = isBytes ? formatBytes : formatCompact;
  return [
    queryChart('Result', query, { format, binary: isBytes, footer }),
    lines.length > 0 &&
      card(
        'Series',
        table({
          name: 'series',
          rows: lines,
          key: ({ series }) => series,
          columns: [
            ['Labels', ({ series }) => el('code', {}, series), 'name'],
            [
              'Last value',
              ({ points }) => points.length > 0 && Number(points.at(-1)[1].toPrecision(12)),
              'num',
            ],
          ],
        }),
      ),
  ];
}

function metricLists() {
  const { search = '' } = currentParameters();
  const [metrics, custom] = [
    poll('metrics', null, loadMetrics, NAMES_INTERVAL_MS),
    poll('custom', search, () => loadCustomMetrics(search)),
  ];
  const select = (title, changes) =>
    el(
      'a',
      { href: linkWith({ expr: '', topic: '', ...changes }), onclick: () => scrollTo(0, 0) },
      title,
    );
  // The metrics of AKLight and of containers would hide those of applications.
  const isBuiltIn = ({ name }) =>
    /^(aklight_|container_|scrape_|up$|target_info$|ALERTS)/.test(name);
  return card(
    ['Metrics', searchInput('Search metrics'), link('#/connect', 'Send metrics')],
    whenLoaded(
      custom,
      ({ records, omitted }) =>
        records.length > 0 && [
          table({
            name: 'custom-metrics',
            rows: records,
            pageRows: 20,
            key: ({ topic }) => topic,
            columns: [
              ['Custom metric', ({ topic }) => select(topic, { topic }), 'name'],
              ['Last value', ({ payload }) => formatValue(payload.value, payload.unit), 'num'],
              ['Age', ({ time }) => formatDuration(now() - time), 'num'],
            ],
          }),
          omitted > 0 && muted(`${formatCount(omitted)} more. Use the search to find them.`),
        ],
    ),
    whenLoaded(metrics, (all) =>
      table({
        name: 'metrics',
        rows: filterBySearch(all, ({ name, help }) => `${name} ${help}`).sort(
          (a, b) => Number(isBuiltIn(a)) - Number(isBuiltIn(b)),
        ),
        pageRows: 30,
        key: ({ name }) => name,
        empty: all.length ? 'No matching metrics.' : 'No metrics have been received yet.',
        columns: [
          ['Metric', ({ name, help, expr }) => [select(name, { expr }), small(help)], 'name'],
          ['Type', ({ type }) => type],
        ],
      }),
    ),
  );
}

function promqlView() {
  const [{ expr = '', topic }, range] = [currentParameters(), selectedRange(60)];
  const editor = retain('editor', promqlEditor);
  const queryForm = retain(`form ${expr}`, () =>
    form({
      id: 'query',
      fields: [
        field('expr', 'PromQL expression', {
          rows: 2,
          editor,
          placeholder: 'Type the name of a metric, or select one below',
        }),
      ],
      values: { expr },
      button: 'Run',
      submit: (values) => {
        setParameters({ expr: values.expr.trim(), topic: '' });
        setTimeout(() => document.getElementById('query-expr')?.focus({ preventScroll: true }));
      },
    }),
  );
  return [
    card(['Query', timeRangePicker(range)], queryForm),
    topic ? topicChart(topic, range) : expr && exprChart(expr, range),
    metricLists(),
  ];
}

export function exploreView(part) {
  return [
    heading('Explore'),
    tabs('Query languages', part === 'sql' ? 'SQL' : 'Metrics', [
      ['Metrics', '#/explore'],
      ['SQL', '#/explore/sql'],
    ]),
    part === 'sql' ? sqlView() : promqlView(),
  ];
}
