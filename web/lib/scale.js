// The scales of charts: round numbers on the vertical axis, round times on the horizontal axis.

const DAY_MS = 86400000;
const TIME_STEPS_MS = [
  ...[10, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 14400, 21600, 43200].map(
    (s) => s * 1000,
  ),
  ...[1, 2, 5, 10, 15, 30, 60, 120, 365].map((days) => days * DAY_MS),
];

/** Returns the ticks of a scale that includes `bottom`, 0 and `top`, with about `targetSteps` steps. The step is a
 * round decimal number, or a power of two for bytes. */
export function valueTicks(bottom, top, targetSteps, binary) {
  const roughStep = Math.max(top - bottom, 1e-9) / targetSteps;
  let step;
  if (binary) {
    step = 2 ** Math.ceil(Math.log2(roughStep));
  } else {
    const unit = 10 ** Math.floor(Math.log10(roughStep));
    step = [1, 2, 2.5, 5, 10].find((n) => n * unit >= roughStep) * unit;
  }
  const count = Math.max(1, Math.ceil(top / step - 1e-9));
  const below = Math.ceil(-bottom / step);
  return Array.from({ length: below + count + 1 }, (_, n) => (n - below) * step);
}

/** Returns at most `maxTicks` times between `from` and `to`, each with its text. The times are round in the user's time
 * zone. */
export function timeTicks(from, to, maxTicks) {
  const step = TIME_STEPS_MS.find((ms) => (to - from) / ms <= maxTicks) ?? TIME_STEPS_MS.at(-1);
  const zoneOffset = new Date(from).getTimezoneOffset() * 60000;
  const ticks = [];
  for (
    let time = Math.ceil((from - zoneOffset) / step) * step + zoneOffset;
    time < to;
    time += step
  )
    ticks.push(time);
  /** @type {Intl.DateTimeFormatOptions} */
  const options = {
    hour: '2-digit',
    minute: '2-digit',
    ...(step < 60000 && { second: '2-digit' }),
  };
  /** @type {Intl.DateTimeFormatOptions} */
  const day = { day: 'numeric', month: 'short' };
  return ticks.map((time) => {
    const date = new Date(time);
    return [
      time,
      step >= DAY_MS
        ? date.toLocaleDateString('en-GB', day)
        : date.toLocaleTimeString('en-GB', options),
    ];
  });
}

/** Returns how far apart two points must be to appear as a gap in the line. This is at least `minimum`, and at least
 * three times the median distance between points, because some values are measured only once a minute. */
export function gapThreshold(points, minimum) {
  const distances = points
    .slice(1)
    .map(([time], n) => time - points[n][0])
    .sort((a, b) => a - b);
  return Math.max(minimum, 3 * (distances[distances.length >> 1] ?? 0));
}

/** Splits points into the parts of a line, between which it has gaps. */
export function splitAtGaps(points, minimum) {
  const [segments, maxGap] = [[], gapThreshold(points, minimum)];
  points.forEach((point, index) => {
    if (index === 0 || point[0] - points[index - 1][0] > maxGap) segments.push([]);
    segments.at(-1).push(point);
  });
  return segments;
}
