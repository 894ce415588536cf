// The scales of charts: round numbers on the vertical axis, round times on the horizontal axis.

const MINUTE_MS = 60000;
const DAY_MS = 86400000;

const STEP_SECONDS = [10, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 14400, 21600, 43200];
const STEP_DAYS = [1, 2, 5, 10, 15, 30, 60, 120, 365];

const TIME_STEPS_MS = [
  ...STEP_SECONDS.map((seconds) => seconds * 1000),
  ...STEP_DAYS.map((days) => days * DAY_MS),
];

function roundStep(roughStep, binary) {
  if (binary) {
    return 2 ** Math.ceil(Math.log2(roughStep));
  }
  const unit = 10 ** Math.floor(Math.log10(roughStep));
  return [1, 2, 2.5, 5, 10].find((factor) => factor * unit >= roughStep) * unit;
}

/**
 * Returns the ticks of a scale that includes `bottom`, 0 and `top`, with about `targetSteps` steps.
 * The step is a round decimal number, or a power of two for bytes.
 */
export function valueTicks(bottom, top, targetSteps, binary) {
  const step = roundStep(Math.max(top - bottom, 1e-9) / targetSteps, binary);
  const above = Math.max(1, Math.ceil(top / step - 1e-9));
  const below = Math.ceil(-bottom / step);
  return Array.from({ length: below + above + 1 }, (_, index) => (index - below) * step);
}

function formatTick(time, step) {
  const date = new Date(time);
  if (step >= DAY_MS) {
    return date.toLocaleDateString('en-GB', { day: 'numeric', month: 'short' });
  }
  const second = step < MINUTE_MS ? '2-digit' : undefined;
  return date.toLocaleTimeString('en-GB', { hour: '2-digit', minute: '2-digit', second });
}

/**
 * Returns at most `maxTicks` times between `from` and `to`. The times are round in the user's time
 * zone.
 *
 * @returns {{time: number, label: string}[]}
 */
export function timeTicks(from, to, maxTicks) {
  const step = TIME_STEPS_MS.find((ms) => (to - from) / ms <= maxTicks) ?? TIME_STEPS_MS.at(-1);
  const zoneOffset = new Date(from).getTimezoneOffset() * MINUTE_MS;
  const first = Math.ceil((from - zoneOffset) / step) * step + zoneOffset;

  const ticks = [];
  for (let time = first; time < to; time += step) {
    ticks.push({ time, label: formatTick(time, step) });
  }
  return ticks;
}

/**
 * Returns how far apart two points must be to appear as a gap in the line. This is at least
 * `minimum`, and at least three times the median distance between points, because some values are
 * measured only once a minute.
 */
export function gapThreshold(points, minimum) {
  const distances = points
    .slice(1)
    .map((point, index) => point.time - points[index].time)
    .sort((a, b) => a - b);
  const median = distances[Math.floor(distances.length / 2)] ?? 0;
  return Math.max(minimum, 3 * median);
}

/**
 * Splits points into the parts of a line, between which it has gaps.
 *
 * @template {{time: number}} T
 * @param {T[]} points
 * @param {number} minimum
 * @returns {T[][]}
 */
export function splitAtGaps(points, minimum) {
  const maxGap = gapThreshold(points, minimum);
  const segments = [];
  for (const [index, point] of points.entries()) {
    if (index === 0 || point.time - points[index - 1].time > maxGap) {
      segments.push([]);
    }
    segments.at(-1).push(point);
  }
  return segments;
}
