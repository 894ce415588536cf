// The colors, the legend and the tooltip of a chart.

import { el } from '../lib/dom.js';
import { formatCount } from '../lib/format.js';

// The number of colors in the style sheet. Further lines get computed ones.
export const COLOR_COUNT = 8;
/** The color of memory, as in sparklines. */
export const MEMORY_COLOR = 3;
// Successive multiples of this angle, in degrees, are as far apart as possible on a circle.
const GOLDEN_ANGLE = 137.5;
const TOOLTIP_ROWS = 10;

/**
 * A line at the time of the cursor.
 *
 * @typedef {object} LineValue
 * @property {string} name
 * @property {number | string} color The number of its color, `error`, or `rest` for a line that sums
 *   up the others.
 * @property {import('../lib/history.js').Point | undefined} point
 * @property {string} text The formatted value.
 * @property {boolean} isShown
 */

/** Returns the properties of an element that has the color of a line. */
export function colored(className, color) {
  if (typeof color === 'string' || color < COLOR_COUNT) {
    return { class: `${className} series-${color}` };
  }
  return { class: `${className} series-computed`, hue: (color * GOLDEN_ANGLE) % 360 };
}

export const swatch = (properties) => el('i', { ...properties, 'aria-hidden': 'true' });

const contentOf = ({ name, color, text }) => [
  swatch(colored('swatch', color)),
  el('span', { title: name }, name),
  ' ',
  el('b', {}, text),
];

/**
 * Returns the entry of a line in the legend.
 *
 * @param {LineValue} value
 * @param {(name: string, event: MouseEvent) => void} [select] Without it, the entry is no button.
 */
export function legendEntry(value, select) {
  if (!select) {
    return el('li', { key: value.name }, contentOf(value));
  }
  const attributes = {
    type: 'button',
    'aria-pressed': String(value.isShown),
    onclick: (event) => select(value.name, event),
  };
  return el('li', { key: value.name }, el('button', attributes, contentOf(value)));
}

/**
 * Returns the rows of the tooltip: the highest values, and that of the line below the pointer.
 *
 * @param {LineValue[]} values
 * @param {LineValue | undefined} nearest
 */
export function tooltipRows(values, nearest) {
  const sizeOf = ({ point }) => point.own ?? point.value;
  const sorted = [...values].sort((a, b) => sizeOf(b) - sizeOf(a));
  const listed = sorted.filter((value, index) => index < TOOLTIP_ROWS || value === nearest);
  const omitted = sorted.length - listed.length;
  return [
    listed.map((value) => el('li', { class: value === nearest && 'nearest' }, contentOf(value))),
    omitted > 0 && el('li', { class: 'muted' }, `${formatCount(omitted)} more`),
  ];
}
