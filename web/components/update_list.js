// The updates of a container's image: their marks in charts, and what has changed with each.

import { get } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatBytes, formatCount, formatPercent, formatTime } from '../lib/format.js';
import { linkWith } from '../lib/view_state.js';
import { card, dimmed, link, muted, small } from './layout.js';
import { table } from './table.js';
import { pollRange } from './time_range.js';

const HOUR_MS = 3600000;
// An update stays listed for this long, whatever range the charts show.
const LISTED_MS = 24 * HOUR_MS;
const INTERVAL_MS = 10000;
// A use that has grown by this factor is emphasized.
const NOTABLE_FACTOR = 1.5;

/** Polls the updates of a container. Their `time` is converted to the broker's clock. */
export function pollUpdates(host, container, range, clockOffset) {
  async function load({ from, to }) {
    const start = range.last ? Math.min(from, to - LISTED_MS) : from;
    const bounds = { from: Math.max(0, start - clockOffset), to: to - clockOffset };
    const { updates, omitted } = await get('api/updates', { host, container, ...bounds });
    return {
      updates: updates.map((update) => ({ ...update, time: update.time + clockOffset })),
      omitted,
    };
  }

  return pollRange('updates', clockOffset, range, load, INTERVAL_MS);
}

/** Names the two images. If an update keeps the name, the ids tell them apart. */
function describeImages({ before, after }) {
  return before.image === after.image
    ? `${after.image}, ${before.image_id} → ${after.image_id}`
    : `${before.image} → ${after.image}`;
}

export function updateMarks({ value }) {
  const updates = value?.updates ?? [];
  return updates.map((update) => ({
    time: update.time,
    kind: 'update',
    text: describeImages(update),
  }));
}

/** Returns the column that compares a figure. A growth of less than `noise` is not emphasized. */
function comparison(title, field, format, noise) {
  function cell({ before, after }) {
    const earlier = before[field];
    const later = after[field];
    const describe = (value) => (value === null ? dimmed('no data') : format(value));
    const hasGrown =
      earlier !== null && later >= Math.max(NOTABLE_FACTOR * earlier, earlier + noise);
    return [
      describe(earlier),
      ' → ',
      el('b', { 'data-level': hasGrown && 'warning' }, describe(later)),
    ];
  }

  return { title, cell, className: 'num' };
}

function timeLink({ time }) {
  return link(linkWith({ last: '', from: time - HOUR_MS, to: time + HOUR_MS }), formatTime(time));
}

/** Returns nothing for a container without updates. */
export function updatesCard({ value, error }) {
  if (error && !error.isForbidden) {
    return muted(`The updates of this container cannot be loaded: ${error.message}`);
  }
  if (!value?.updates.length) {
    return null;
  }

  const columns = [
    { title: 'Time', cell: timeLink, className: 'num' },
    { title: 'Image', cell: describeImages, className: 'text' },
    comparison('Mean CPU', 'cpu_percent', formatPercent, 5),
    comparison('Mean memory', 'memory_bytes', formatBytes, 10 << 20),
    comparison('Highest memory', 'memory_bytes_max', formatBytes, 10 << 20),
    comparison('Restarts', 'restarts', formatCount, 1),
  ];
  return card(
    ['Updates', small('Up to an hour before and after each')],
    table({ name: 'updates', rows: value.updates, key: ({ time }) => time, pageRows: 3, columns }),
    value.omitted > 0 &&
      muted(`${formatCount(value.omitted)} more. Select an earlier time to see them.`),
  );
}
