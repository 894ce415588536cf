// Loads what happened in a time range: measurements as lines for charts, and the times at which
// alerts fired.

import { get } from './api.js';
import { joinPresent } from './format.js';
import { groupBy } from './group_by.js';
import { isNumber, parseRecord, parseRecords } from './records.js';
import { parseTopic } from './topics.js';
import { unitOf } from './units.js';

// In a chart of one day, each point covers five minutes. The first point begins before the day, so
// there is one more.
const MAX_POINTS = 289;
const MAX_ALERT_RECORDS = 1000;
// A browser draws more lines than this too slowly.
const MAX_SERIES = 300;
// The largest series are found with steps that are this many times as long as those of the chart.
const RANKING_STEP_FACTOR = 4;

/**
 * One step of a line.
 *
 * @typedef {object} Point
 * @property {number} time Unix milliseconds.
 * @property {number} value The mean of the step.
 * @property {number} min
 * @property {number} max
 * @property {number} [own] In a stacked chart, the line's own share of `value`.
 */

/**
 * Converts the points of `api/history`, and omits those that cannot be shown.
 *
 * @param {number[][]} rows
 * @returns {Point[]}
 */
function parsePoints(rows) {
  return rows
    .filter((row) => row.every(isNumber))
    .map(([time, value, min, max]) => ({ time, value, min, max }));
}

/**
 * Returns `series`, each with its `topic`, `field` and `points`; and `line(metric, field)`, which
 * finds the points of a host's or container's metric. `clockOffset` is how far the host's clock
 * lags the broker's, in milliseconds.
 */
export async function loadHistory({
  match,
  from,
  to,
  fields = ['value'],
  clockOffset = 0,
  points = MAX_POINTS,
}) {
  const response = await get('api/history', {
    match,
    from,
    to,
    points,
    fields: fields.join(','),
    behind: clockOffset || undefined,
  });
  const series = response.series.map((raw) => ({ ...raw, points: parsePoints(raw.points) }));

  /** @returns {Point[]} */
  function line(metric, field = 'value') {
    const matching = series.find(
      (candidate) => candidate.field === field && parseTopic(candidate.topic).metric === metric,
    );
    return matching?.points ?? [];
  }

  return { from, to, step: response.step, series, line };
}

/**
 * Returns points whose values are multiplied by a factor.
 *
 * @param {Point[]} points
 * @param {number} factor
 * @returns {Point[]}
 */
export function scalePoints(points, factor) {
  return points.map(({ time, value, min, max }) => ({
    time,
    value: value * factor,
    min: min * factor,
    max: max * factor,
  }));
}

/** Formats the labels of a series as PromQL does. */
export function formatSeries({ __name__: name = '', ...labels }) {
  const pairs = Object.entries(labels).map(([label, value]) => `${label}=${JSON.stringify(value)}`);
  return `${name}{${pairs.join(', ')}}`;
}

/**
 * Returns the label that best tells some series apart: the name of a container, or else the label
 * with most values, and of those the shortest. Returns undefined if they have the same labels.
 */
function bestLabel(metrics) {
  const candidates = [];
  for (const label of new Set(metrics.flatMap(Object.keys))) {
    const values = new Set(metrics.map((metric) => metric[label] ?? ''));
    if (values.size > 1) {
      candidates.push({ label, count: values.size, length: [...values].join('').length });
    }
  }

  candidates.sort((a, b) => b.count - a.count || a.length - b.length);
  return (candidates.find(({ label }) => label === 'name') ?? candidates[0])?.label;
}

/**
 * Returns a name for the labels of each series. It has only the values that are needed to tell the
 * series from the others.
 *
 * @param {Record<string, string>[]} metrics
 * @returns {Map<Record<string, string>, string>}
 */
function shortNames(metrics, prefix = '') {
  const label = bestLabel(metrics);
  if (label === undefined) {
    return new Map(metrics.map((metric) => [metric, prefix]));
  }

  const groups = groupBy(metrics, (metric) => metric[label] ?? '');
  return new Map(
    [...groups].flatMap(([value, group]) => [
      ...shortNames(group, joinPresent([prefix, value], ' · ')),
    ]),
  );
}

/**
 * Converts a sample of the Prometheus API.
 *
 * @param {[number, string]} sample
 * @returns {Point}
 */
function sampleToPoint([seconds, text]) {
  const value = Number(text);
  return { time: seconds * 1000, value, min: value, max: value };
}

const isTruncation = (warning) => warning.includes('truncated');

/** Returns an expression for the series of `query` that reach the highest values in a range. */
function largestSeries(query, rangeMs, stepMs) {
  // A comment at the end of the expression must not include the parenthesis.
  const operand = `(${query}\n)`;
  const subquery = `${operand}[${rangeMs}ms:${RANKING_STEP_FACTOR * stepMs}ms] @ end()`;
  return `${operand} and topk(${MAX_SERIES}, max_over_time(${subquery}))`;
}

/** Returns the series of a query, or the largest of them, and `notes` for the user. */
async function loadSeries(query, { start, end, step }) {
  const load = (expr) =>
    get('api/v1/query_range', {
      query: expr,
      start: start / 1000,
      end: end / 1000,
      step: step / 1000,
      limit: MAX_SERIES,
    });

  const { data, warnings = [], infos = [] } = await load(query);
  const notes = [...warnings, ...infos].filter((note) => !isTruncation(note));
  if (!warnings.some(isTruncation)) {
    return { result: data.result, notes };
  }

  // Series that differ only in their names cannot be ranked.
  const ranked = await load(largestSeries(query, end - start + step, step)).catch(() => null);
  const hasRanks = ranked?.data.result.length > 0;
  notes.push(
    `Only the ${hasRanks ? 'largest' : 'first'} ${MAX_SERIES} series are shown. Select fewer, or use sum.`,
  );
  return { result: hasRanks ? ranked.data.result : data.result, notes };
}

/**
 * Evaluates PromQL. Returns the options of `chart`, with the lines that reach the highest values
 * first. `notes` has the warnings.
 */
export async function loadQuery(query, { from, to }) {
  const step = Math.max(1000, Math.ceil((to - from) / MAX_POINTS / 1000) * 1000);
  // The last step is at the end of the range, so that it shows the newest sample.
  const start = to - Math.floor((to - from) / step) * step;
  const { result, notes } = await loadSeries(query, { start, end: to, step });

  const names = shortNames(result.map(({ metric }) => metric));
  const lines = result.map(({ metric, values = [] }) => {
    const series = Object.keys(metric).length > 0 ? formatSeries(metric) : query;
    const points = values.map(sampleToPoint).filter((point) => isNumber(point.value));
    const highest = Math.max(...points.map(({ value }) => value));
    return { name: names.get(metric) || metric.name || series, series, points, highest };
  });
  lines.sort((a, b) => b.highest - a.highest);

  if (result.some(({ histograms }) => histograms)) {
    notes.push('Native histograms cannot be drawn. Use histogram_quantile.');
  }
  return { from, to, step, lines, notes, ...unitOf(query) };
}

/** Returns the newest record of a topic, or null if it has none that can be shown. */
export async function loadLastRecord(topic) {
  const { records } = await get('api/last', { match: topic });
  return records[0] ? parseRecord(records[0]) : null;
}

/**
 * Returns the times at which alerts fired, the newest first. Each has the fields of its alert, and
 * `until` if it was resolved. `next` is the value of `cursor` for older ones, if there may be any.
 * `match` selects topics below `history/alerts/`.
 */
export async function loadAlertHistory({ match, from, to, cursor = undefined }) {
  const { records, next } = await get('api/records', {
    match,
    from,
    to,
    cursor,
    limit: MAX_ALERT_RECORDS,
  });

  const periods = new Map();
  for (const { topic, time, payload: alert } of parseRecords(records).reverse()) {
    const key = `${topic} ${alert.since}`;
    const earlier = periods.get(key);
    // An alert that was only pending also returns to `ok`.
    const hasFired = earlier || alert.has_fired;
    if (alert.state === 'firing') {
      periods.set(key, { since: time, ...alert, key });
    } else if (alert.state === 'ok' && hasFired) {
      periods.set(key, {
        since: time,
        ...(earlier ?? alert),
        key,
        state: 'ok',
        until: alert.ts ?? time,
      });
    }
  }
  return { periods: [...periods.values()].sort((a, b) => b.since - a.since), next };
}
