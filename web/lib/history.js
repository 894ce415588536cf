// Loads the measurements of a time range, as lines for charts.

import { METRICS } from '../generated/metrics.js';
import { get } from './api.js';
import { isNumber } from './records.js';
import { parseTopic } from './topics.js';

// In a chart of one day, each point covers five minutes. The first point begins before the day, so
// there is one more.
const MAX_POINTS = 289;

/** The fields that the charts of containers and hosts show. */
export const FIELDS = ['value', ...METRICS.flatMap(({ directions }) => directions)].join(',');

/** Returns the lines by name and field, as in `cpu/value`. `name` turns a topic into the name; by default, this is the
 * metric. `clockOffset` is how far the host's clock lags the broker's, in milliseconds. */
export async function loadHistory({ match, from, to, fields = FIELDS, clockOffset = 0, name = (topic) => parseTopic(topic).metric }) {
  const { series, step } = await get('api/history', { match, from, to, points: MAX_POINTS, fields, behind: clockOffset || undefined });
  const lines = new Map(series.map(({ topic, field, points }) => [`${name(topic)}/${field}`, points.filter((point) => point.every(isNumber))]));
  return { lines, step };
}

/** Returns the payload of a topic's newest record, however old it is, or an empty object. */
export async function loadLatestPayload(topic) {
  const { records } = await get('api/last', { match: topic });
  return records[0]?.payload ?? {};
}

/** Returns the memory use of the container with this `topic`, as points in bytes.
 *
 * The rollups that an upgrade has imported have only the percentage of the limit. It is used for their steps. */
export async function loadMemoryHistory({ topic, from, to, clockOffset }) {
  const [{ lines }, latest] = await Promise.all([loadHistory({ match: topic, from, to, clockOffset, fields: 'bytes,value' }), loadLatestPayload(topic)]);
  const points = new Map((lines.get('memory/bytes') ?? []).map((point) => [point[0], point]));
  for (const [time, ...percents] of lines.get('memory/value') ?? []) {
    if (latest.limit_bytes > 0 && !points.has(time)) points.set(time, [time, ...percents.map((percent) => percent / 100 * latest.limit_bytes)]);
  }
  return [...points.values()].sort(([a], [b]) => a - b);
}
