// Loads the measurements of a time range, as lines for charts.

import { METRICS } from '../generated/metrics.js';
import { get } from './api.js';
import { isNumber } from './records.js';
import { parseTopic } from './topics.js';

// In a chart of one day, each point covers five minutes, for which rollups exist. The first point begins before the
// day, so there is one more.
const MAX_POINTS = 289;

/** The fields that the charts of containers and hosts show. */
export const FIELDS = ['value', ...METRICS.flatMap(({ directions }) => directions)].join(',');

/** Returns the lines by name and field, as in `cpu/value`. `name` turns a topic into the name; by default, this is the
 * metric. `clockOffset` is how far the host's clock lags the broker's, in milliseconds. */
export async function loadHistory({ match, from, to, fields = FIELDS, clockOffset = 0, name = (topic) => parseTopic(topic).metric }) {
  const { series, step } = await get('api/history', { match, from, to, points: MAX_POINTS, fields, behind: clockOffset || undefined });
  const lines = new Map(series.map(({ topic, field, points }) => [`${name(topic)}/${field}`, points.filter((point) => point.every(isNumber))]));
  return { lines, step, isSampled: series.some(({ source }) => source === 'sampled') };
}

/** Returns the payload of a topic's newest record, however old it is, or an empty object. */
export async function loadLatestPayload(topic) {
  const { records } = await get('api/last', { match: topic });
  return records[0]?.payload ?? {};
}

// The memory use in percent has two decimal places. From this value on, that is within half a percent of the bytes.
const MIN_PRECISE_PERCENT = 1;

/** Returns the memory use of the container with this `topic`, as points in bytes.
 *
 * Only samples have the bytes. Rollups have the percentage of the limit. It is used for steps whose samples are
 * deleted, and for those of which only some samples were read, because they could miss a peak. */
export async function loadMemoryHistory({ topic, from, to, clockOffset }) {
  const load = (fields) => loadHistory({ match: topic, from, to, clockOffset, fields });
  const [samples, rollups, latest] = await Promise.all([load('bytes,limit_bytes'), load('value'), loadLatestPayload(topic)]);
  const byTime = (field) => new Map((samples.lines.get(`memory/${field}`) ?? []).map((point) => [point[0], point]));
  const [points, limits] = [byTime('bytes'), byTime('limit_bytes')];
  for (const [time, ...percents] of rollups.lines.get('memory/value') ?? []) {
    const total = limits.get(time)?.[1] ?? latest.limit_bytes;
    const isBetter = !points.has(time) || (samples.isSampled && percents[0] >= MIN_PRECISE_PERCENT);
    if (total > 0 && isBetter) points.set(time, [time, ...percents.map((percent) => percent / 100 * total)]);
  }
  return [...points.values()].sort(([a], [b]) => a - b);
}
