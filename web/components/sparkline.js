// Sparklines: small charts of the last minute and a half.

import { el } from '../lib/dom.js';
import { splitAtGaps } from '../lib/scale.js';

const WIDTH = 96;
const HEIGHT = 22;
export const SPARKLINE_MS = 90000;
// The shortest time without samples that appears as a gap in the line.
const MIN_GAP_MS = 7000;

/** Shows points [time, value] up to the time `to`. The scale reaches at least to `minScale`, so that small values look
 * small. */
export function sparkline(kind, points, to, minScale) {
  const visible = points.filter(([time]) => time > to - SPARKLINE_MS);
  const top = Math.max(minScale, ...visible.map(([, value]) => value));
  const x = (time) => (WIDTH * (1 - (to - time) / SPARKLINE_MS)).toFixed(1);
  const y = (value) => (HEIGHT - 1 - ((HEIGHT - 3) * Math.max(0, value)) / top).toFixed(1);
  const segments = splitAtGaps(visible, MIN_GAP_MS);
  const path = (segment) => segment.map(([time, value]) => `${x(time)} ${y(value)}`).join('L');
  return el(
    'svg',
    {
      class: `sparkline ${kind}`,
      viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
      preserveAspectRatio: 'none',
      'aria-hidden': 'true',
    },
    visible.length > 1 && [
      el('path', {
        class: 'sparkline-area',
        d: segments
          .map(
            (segment) =>
              `M${x(segment[0][0])} ${HEIGHT}L${path(segment)}L${x(segment.at(-1)[0])} ${HEIGHT}Z`,
          )
          .join(''),
      }),
      el('path', {
        class: 'sparkline-line',
        d: segments.map((segment) => `M${path(segment)}`).join(''),
      }),
    ],
  );
}
