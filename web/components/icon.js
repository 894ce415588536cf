// Icons. Each is the outline of a path in a square of 16 units, in the color of its text.

import { el } from '../lib/dom.js';

const circle = (x, y, r) => `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;
const rectangle = (x, y, width, height) => `M${x} ${y}h${width}v${height}h${-width}z`;

const PATHS = {
  left: 'M10 3 5 8l5 5',
  right: 'M6 3l5 5-5 5',
  down: 'M3 6l5 5 5-5',
  calendar: `${rectangle(2, 3.5, 12, 10.5)}M2 7h12M5 2v3M11 2v3`,
  'zoom-out': `${circle(7, 7, 4.5)}M5 7h4M10.5 10.5 14 14`,
  overview: `${rectangle(2, 2, 5, 7)}${rectangle(9.5, 2, 4.5, 4)}${rectangle(9.5, 8.5, 4.5, 5.5)}${rectangle(2, 11.5, 5, 2.5)}`,
  hosts: `${rectangle(2, 2.5, 12, 4.5)}${rectangle(2, 9, 12, 4.5)}M4.5 4.75h1M4.5 11.25h1`,
  containers: 'M8 1.5 14 4.5v7L8 14.5 2 11.5v-7zM2 4.5l6 3 6-3M8 7.5v7',
  alerts: 'M2.5 11.5C4 10 4 8.5 4 6a4 4 0 0 1 8 0c0 2.5 0 4 1.5 5.5zM6.5 14h3',
  logs: 'M2 3.5h2M6.5 3.5H14M2 8h2M6.5 8H12M2 12.5h2M6.5 12.5H14',
  checks: `${circle(8, 8, 6)}M5.5 8l2 2 3-4`,
  explore: 'M2 2v12h12M4.5 10.5 7 7l2.5 2L13.5 4',
  topics: 'M2 3h8M4 3v10h2M4 8h2M8.5 8H14M8.5 13H14',
  streams: 'M2 4h9M2 8h12M2 12h9M12 6l2 2-2 2',
  consumers: 'M8 2v8M5 7l3 3 3-3M2 10v4h12v-4',
  queues: `${rectangle(2, 4, 12, 8)}M6 4v8M10 4v8`,
  jobs: 'M4 2.5v11L13 8z',
  settings: `M2 4.5h6M12 4.5h2M2 11.5h2M8 11.5h6${circle(10, 4.5, 2)}${circle(6, 11.5, 2)}`,
  connect: 'M6 2v3M10 2v3M4 5h8v3a4 4 0 0 1-8 0zM8 12v2.5',
  access: `${rectangle(3, 7, 10, 7)}M5.5 7V4.5a2.5 2.5 0 0 1 5 0V7`,
  cluster: `${circle(8, 3.5, 2)}${circle(3.5, 12, 2)}${circle(12.5, 12, 2)}M7 5.5 4.5 10M9 5.5l2.5 4.5M5.5 12h5`,
};

/** Returns an icon that only illustrates a text, and so is hidden from screen readers. */
export function icon(name) {
  const attributes = { class: 'icon', viewBox: '0 0 16 16', 'aria-hidden': 'true' };
  return el('svg', attributes, el('path', { d: PATHS[name] }));
}
