// Sparklines: small charts of the last minute and a half.

import { el } from '../lib/dom.js';
import { splitAtGaps } from '../lib/scale.js';

const WIDTH = 96;
const HEIGHT = 22;
export const SPARKLINE_MS = 90000;
// The shortest time without samples that appears as a gap in the line.
const MIN_GAP_MS = 7000;

/**
 * Shows points up to the time `to`.
 *
 * @param {string} kind The class that selects the color.
 * @param {{time: number, value: number}[]} points
 * @param {number} to
 * @param {number} minScale The minimum for the top of the scale, so that small values look small.
 */
export function sparkline(kind, points, to, minScale) {
  const visible = points.filter(({ time }) => time > to - SPARKLINE_MS);
  const top = Math.max(minScale, ...visible.map(({ value }) => value));
  const x = (time) => (WIDTH * (1 - (to - time) / SPARKLINE_MS)).toFixed(1);
  const y = (value) => (HEIGHT - 1 - ((HEIGHT - 3) * Math.max(0, value)) / top).toFixed(1);

  let area = '';
  let line = '';
  for (const segment of splitAtGaps(visible, MIN_GAP_MS)) {
    const path = segment.map(({ time, value }) => `${x(time)} ${y(value)}`).join('L');
    area += `M${x(segment[0].time)} ${HEIGHT}L${path}L${x(segment.at(-1).time)} ${HEIGHT}Z`;
    line += `M${path}`;
  }

  const attributes = {
    class: `sparkline ${kind}`,
    viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
    preserveAspectRatio: 'none',
    'aria-hidden': 'true',
  };
  const paths = [
    el('path', { class: 'sparkline-area', d: area }),
    el('path', { class: 'sparkline-line', d: line }),
  ];
  return el('svg', attributes, visible.length > 1 && paths);
}
