// Loads what happened in a time range: measurements as lines for charts, and the times at which
// alerts fired.

import { get } from './api.js';
import { joinPresent } from './format.js';
import { isNumber, parseRecord, parseRecords } from './records.js';
import { parseTopic } from './topics.js';

// In a chart of one day, each point covers five minutes. The first point begins before the day, so
// there is one more.
const MAX_POINTS = 289;
const MAX_ALERT_RECORDS = 1000;
// More lines than this cannot be distinguished.
const MAX_SERIES = 20;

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
 * Returns one label that identifies each series of a result, or else all labels in which they
 * differ.
 */
function distinguishingLabels(result) {
  const valueCount = (label) => new Set(result.map(({ metric }) => metric[label])).size;
  const labels = new Set(['name', ...result.flatMap(({ metric }) => Object.keys(metric))]);
  const differing = [...labels].filter((label) => valueCount(label) > 1);
  const identifying = differing.find((label) => valueCount(label) === result.length);
  return identifying ? [identifying] : differing;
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

function describeWarning(warning) {
  if (warning.includes('truncated')) {
    return `Only the first ${MAX_SERIES} series are shown. Select fewer, or use sum or topk.`;
  }
  return warning;
}

/**
 * Evaluates PromQL. Each line is named by one label that identifies it, or else by all in which it
 * differs from the others. `notes` has the warnings.
 */
export async function loadQuery(query, { from, to }) {
  const step = Math.max(1000, Math.ceil((to - from) / MAX_POINTS / 1000) * 1000);
  // The last step is at the end of the range, so that it shows the newest sample.
  const start = to - Math.floor((to - from) / step) * step;
  const {
    data,
    warnings = [],
    infos = [],
  } = await get('api/v1/query_range', {
    query,
    start: start / 1000,
    end: to / 1000,
    step: step / 1000,
    limit: MAX_SERIES,
  });

  const labels = distinguishingLabels(data.result);
  const lines = data.result.map(({ metric, values = [] }) => {
    const series = formatSeries(metric);
    const labelValues = labels.map((label) => metric[label]);
    const points = values.map(sampleToPoint).filter((point) => isNumber(point.value));
    return { name: joinPresent(labelValues, ' · ') || series, series, points };
  });

  const notes = [...warnings, ...infos].map(describeWarning);
  if (data.result.some(({ histograms }) => histograms)) {
    notes.push('Native histograms cannot be drawn. Use histogram_quantile.');
  }
  return { from, to, step, lines, notes };
}

/** Returns the newest record of a topic, or null if it has none that can be shown. */
export async function loadLastRecord(topic) {
  const { records } = await get('api/last', { match: topic });
  return records[0] ? parseRecord(records[0]) : null;
}

/**
 * Returns the times at which alerts fired, the newest first. Each has the fields of its alert, and
 * `until` if it was resolved. `next` is the value of `before` for older ones, if there may be any.
 * `match` selects topics below `history/alerts/`.
 */
export async function loadAlertHistory({ match, from, to, before = undefined }) {
  const { records, next } = await get('api/records', {
    match,
    from,
    to,
    before,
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
