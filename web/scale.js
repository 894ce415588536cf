// The scales of charts: round numbers on the vertical axis, round times on the horizontal axis.

const DAY = 86400000;
const TIMES = [...[10, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 14400, 21600, 43200].map((s) => s * 1000), DAY, 2 * DAY, 5 * DAY, 10 * DAY];

/** Returns the marks of a scale that includes `bottom`, 0 and `top`, with about `wanted` steps. The step is a round
 * decimal number, or a power of two for bytes. */
export function heights(bottom, top, wanted, binary) {
  const rough = Math.max(top - bottom, 1e-9) / wanted;
  let step;
  if (binary) {
    step = 2 ** Math.ceil(Math.log2(rough));
  } else {
    const unit = 10 ** Math.floor(Math.log10(rough));
    step = [1, 2, 2.5, 5, 10].find((n) => n * unit >= rough) * unit;
  }
  const count = Math.max(1, Math.ceil(top / step - 1e-9));
  const below = Math.ceil(-bottom / step);
  return Array.from({ length: below + count + 1 }, (_, n) => (n - below) * step);
}

/** Returns at most `most` times between `from` and `to`, each with its text. The times are round in the user's time
 * zone. */
export function moments(from, to, most) {
  const step = TIMES.find((ms) => (to - from) / ms <= most) ?? TIMES.at(-1);
  const shift = new Date(from).getTimezoneOffset() * 60000;
  const found = [];
  for (let at = Math.ceil((from - shift) / step) * step + shift; at < to; at += step) found.push(at);
  const options = { hour: '2-digit', minute: '2-digit', ...(step < 60000 && { second: '2-digit' }) };
  const day = { day: 'numeric', month: 'short' };
  return found.map((at) => {
    const date = new Date(at);
    return [at, step >= DAY ? date.toLocaleDateString('en-GB', day) : date.toLocaleTimeString('en-GB', options)];
  });
}

/** Returns how long a pause between two points must be to appear as a gap in the line. This is at least `least`, and at
 * least three times the usual distance between points, because some values are measured only once a minute. */
export function hole(points, least) {
  const distances = points.slice(1).map(([at], n) => at - points[n][0]).sort((a, b) => a - b);
  return Math.max(least, 3 * (distances[distances.length >> 1] ?? 0));
}
