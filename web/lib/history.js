// Loads what happened in a time range: measurements as lines for charts, and the times at which alerts fired.

import { get } from './api.js';
import { isNumber, parseRecord } from './records.js';
import { parseTopic } from './topics.js';

// In a chart of one day, each point covers five minutes. The first point begins before the day, so there is one more.
const MAX_POINTS = 289;
const MAX_ALERT_RECORDS = 1000;
// More lines than this cannot be distinguished.
const MAX_SERIES = 20;

/** Returns `series`, each with its `topic`, `field` and `points`; and `line(metric, field)`, which finds the points of a
 * host's or container's metric. `clockOffset` is how far the host's clock lags the broker's, in milliseconds. */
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
  const series = response.series.map((item) => ({
    ...item,
    points: item.points.filter((point) => point.every(isNumber)),
  }));
  const line = (metric, field = 'value') =>
    series.find((item) => item.field === field && parseTopic(item.topic).metric === metric)
      ?.points ?? [];
  return { from, to, step: response.step, series, line };
}

/** Returns points whose values are multiplied by a factor. */
export const scalePoints = (points, factor) =>
  points.map(([time, ...values]) => [time, ...values.map((value) => value * factor)]);

/** Formats the labels of a series as PromQL does. */
export function formatSeries({ __name__: name = '', ...labels }) {
  return `${name}{${Object.entries(labels)
    .map(([label, value]) => `${label}=${JSON.stringify(value)}`)
    .join(', ')}}`;
}

/** Evaluates PromQL. Each line is named by one label that identifies it, or else by all in which it differs from the others.
 * `notes` has the warnings. */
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
  const valueCount = (label) => new Set(data.result.map(({ metric }) => metric[label])).size;
  const differing = [
    ...new Set(['name', ...data.result.flatMap(({ metric }) => Object.keys(metric))]),
  ].filter((label) => valueCount(label) > 1);
  const identifying = differing.find((label) => valueCount(label) === data.result.length);
  const lines = data.result.map(({ metric, values = [] }) => ({
    name:
      (identifying ? [identifying] : differing)
        .map((label) => metric[label])
        .filter(Boolean)
        .join(' · ') || formatSeries(metric),
    series: formatSeries(metric),
    points: values
      .map(([seconds, text]) => [seconds * 1000, ...Array(3).fill(Number(text))])
      .filter((point) => isNumber(point[1])),
  }));
  const notes = [...warnings, ...infos].map((note) =>
    note.includes('truncated')
      ? `Only the first ${MAX_SERIES} series are shown. Select fewer, or use sum or topk.`
      : note,
  );
  if (data.result.some(({ histograms }) => histograms))
    notes.push('Native histograms cannot be drawn. Use histogram_quantile.');
  return { from, to, step, lines, notes };
}

/** Returns the times at which alerts fired, the newest first. Each has the fields of its alert, and `until` if it was
 * resolved. `next` is the value of `before` for older ones, if there may be any. */
export async function loadAlertHistory({ match, from, to, before = undefined }) {
  const { records, next } = await get('api/records', {
    match,
    from,
    to,
    before,
    limit: MAX_ALERT_RECORDS,
  });
  const periods = new Map();
  for (const { topic, time, payload: alert } of records
    .map(parseRecord)
    .filter(Boolean)
    .reverse()) {
    const key = `${topic} ${alert.since}`;
    const known = periods.get(key);
    // An alert that was only pending also returns to `ok`.
    const hasFired = known || alert.firing_notified;
    if (alert.state === 'firing') periods.set(key, { since: time, ...alert, key });
    else if (alert.state === 'ok' && hasFired)
      periods.set(key, {
        since: time,
        ...(known ?? alert),
        key,
        state: 'ok',
        until: alert.ts ?? time,
      });
  }
  return { periods: [...periods.values()].sort((a, b) => b.since - a.since), next };
}
