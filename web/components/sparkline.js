// Sparklines: small charts of the last minute and a half.

import { setAttribute, svg } from '../lib/dom.js';
import { gapThreshold } from '../lib/scale.js';

const WIDTH = 96;
const HEIGHT = 22;
const WINDOW_MS = 90000;
// The shortest time without samples that appears as a gap in the line, for values that are measured every second.
const MIN_GAP_MS = 5000;

/** Creates a sparkline. `draw(points, now, minScale)` shows points [ts, value]. The scale reaches at least to
 * `minScale`, so that small values look small. */
export function sparkline(kind) {
  const area = svg('path', { class: 'sparkline-area' });
  const line = svg('path', { class: 'sparkline-line' });
  const root = svg('svg', { class: `sparkline ${kind}`, viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' }, area, line);
  root.draw = (points, now, minScale) => {
    const visible = (points ?? []).filter(([ts]) => ts > now - WINDOW_MS);
    if (visible.length < 2) {
      setAttribute(line, 'd', null);
      setAttribute(area, 'd', null);
      return;
    }
    const top = Math.max(minScale, ...visible.map(([, value]) => value));
    const x = (ts) => (WIDTH * (1 - (now - ts) / WINDOW_MS)).toFixed(1);
    const y = (value) => (HEIGHT - 1 - (HEIGHT - 3) * Math.max(0, value) / top).toFixed(1);
    const segments = [];
    const maxGap = gapThreshold(visible, MIN_GAP_MS);
    visible.forEach((point, index) => {
      if (index === 0 || point[0] - visible[index - 1][0] > maxGap) segments.push([]);
      segments.at(-1).push(point);
    });
    const path = (segment) => segment.map(([ts, value]) => `${x(ts)} ${y(value)}`).join('L');
    setAttribute(line, 'd', segments.map((segment) => `M${path(segment)}`).join(''));
    setAttribute(area, 'd', segments.map((segment) => `M${x(segment[0][0])} ${HEIGHT}L${path(segment)}L${x(segment.at(-1)[0])} ${HEIGHT}Z`).join(''));
  };
  return root;
}
