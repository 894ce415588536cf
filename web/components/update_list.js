// The updates of a container's image: their marks in charts, and what has changed with each.

import { plainText } from '../lib/ansi.js';
import { get } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatBytes, formatCount, formatPercent, formatTime, pluralize } from '../lib/format.js';
import { containerSource, contextLink, kindRegex, logsLink } from '../lib/logs.js';
import { linkWith } from '../lib/view_state.js';
import { infoDialog } from './dialog.js';
import { card, dimmed, link, muted, properties, small } from './layout.js';
import { table } from './table.js';
import { pollRange } from './time_range.js';

const HOUR_MS = 3600000;
// An update stays listed for this long, whatever range the charts show.
const LISTED_MS = 24 * HOUR_MS;
const INTERVAL_MS = 10000;
// A use that has grown by this factor is emphasized.
const NOTABLE_FACTOR = 1.5;

// A growth of less than `noise` is not emphasized.
const FIGURES = [
  { title: 'Mean CPU', field: 'cpu_percent', format: formatPercent, noise: 5 },
  { title: 'Mean memory', field: 'memory_bytes', format: formatBytes, noise: 10 << 20 },
  { title: 'Highest memory', field: 'memory_bytes_max', format: formatBytes, noise: 10 << 20 },
  { title: 'Restarts', field: 'restarts', format: formatCount, noise: 1 },
];
// Only the report has room for these.
const MORE_FIGURES = [
  { title: 'Alerts', field: 'alerts', format: formatCount, noise: 1 },
  {
    title: 'Checks passed',
    field: 'check_success_percent',
    format: formatPercent,
    noise: Infinity,
  },
];
// What limits the comparison of error lines, by `errors_status`.
const ERRORS_NOTES = new Map([
  [
    'partial',
    'There were too many lines to compare all, so counts may be too low, and errors may not be new.',
  ],
  ['no_earlier_lines', 'No lines from before the update are stored, so errors may not be new.'],
  ['no_lines', 'No lines from after the update are stored, so its errors are not known.'],
  ['forbidden', 'New errors are not shown, because you may not read this container’s logs.'],
]);

/**
 * Polls the updates of a container. Their `time` is converted to the broker's clock, and `source`
 * is that of their logs.
 */
export function pollUpdates(host, container, range, clockOffset) {
  async function load({ from, to }) {
    const start = range.last ? Math.min(from, to - LISTED_MS) : from;
    const bounds = { from: Math.max(0, start - clockOffset), to: to - clockOffset };
    const { updates, omitted } = await get('api/updates', { host, container, ...bounds });
    const source = containerSource(host, container);
    return {
      updates: updates.map((update) => ({ ...update, time: update.time + clockOffset, source })),
      omitted,
    };
  }

  // The view of an alert needs the updates of two ranges.
  return pollRange(`updates ${JSON.stringify(range)}`, clockOffset, range, load, INTERVAL_MS);
}

/** Names the two images. If an update keeps the name, the ids tell them apart. */
function describeImages({ before, after }) {
  return before.image === after.image
    ? `${after.image}, ${before.image_id} → ${after.image_id}`
    : `${before.image} → ${after.image}`;
}

function comparison({ before, after }, { field, format, noise }) {
  const earlier = before[field];
  const later = after[field];
  const describe = (value) => (value === null ? dimmed('no data') : format(value));
  const hasGrown = earlier !== null && later >= Math.max(NOTABLE_FACTOR * earlier, earlier + noise);
  return [
    describe(earlier),
    ' → ',
    el('b', { 'data-level': hasGrown && 'warning' }, describe(later)),
  ];
}

function newErrorItem({ source, after }, { line, count, time }) {
  const search = { search: kindRegex(line), regex: true, from: after.from, to: after.to + 1 };
  return el(
    'li',
    { key: line },
    el('a', { class: 'quoted-line', href: contextLink(source, { time }) }, plainText(line)),
    muted(
      'New error, ',
      link(logsLink(source, search), pluralize(count, 'time')),
      `, first at ${formatTime(time)}`,
    ),
  );
}

/** The kinds of error lines that only the new image has printed, each with links to its lines. */
function newErrors(update) {
  const { new_errors: errors, errors_status: status } = update;
  const items = errors.map((error) => newErrorItem(update, error));
  return [
    errors.length > 0 && el('ul', { class: 'new-errors' }, items),
    errors.length === 0 && status === 'complete' && muted('No new kinds of error lines.'),
    ERRORS_NOTES.has(status) && muted(ERRORS_NOTES.get(status)),
  ];
}

export function updateReport(update) {
  const isMeasured = ({ field }) => update.before[field] !== null || update.after[field] !== null;
  const figures = [...FIGURES, ...MORE_FIGURES.filter(isMeasured)];
  return el(
    'div',
    { class: 'update-report' },
    el('p', {}, describeImages(update)),
    newErrors(update),
    properties(figures.map((figure) => [figure.title, comparison(update, figure)])),
  );
}

function openReport(update) {
  infoDialog(`Update at ${formatTime(update.time)}`, updateReport(update));
}

export function updateMarks({ value }) {
  const updates = value?.updates ?? [];
  return updates.map((update) => ({
    time: update.time,
    kind: 'update',
    text: describeImages(update),
    open: () => openReport(update),
  }));
}

function timeLink({ time }) {
  return link(linkWith({ last: '', from: time - HOUR_MS, to: time + HOUR_MS }), formatTime(time));
}

function reportButton(update) {
  const { length } = update.new_errors;
  const title = length > 0 ? pluralize(length, 'new error') : 'Report';
  return el('button', { type: 'button', onclick: () => openReport(update) }, title);
}

/** Returns nothing for a container without updates. */
export function updatesCard({ value, error }) {
  if (error && !error.isForbidden) {
    return muted(`The updates of this container cannot be loaded: ${error.message}`);
  }
  if (!value?.updates.length) {
    return null;
  }

  const figureColumn = (figure) => ({
    title: figure.title,
    cell: (update) => comparison(update, figure),
    className: 'num',
  });
  const columns = [
    { title: 'Time', cell: timeLink, className: 'num' },
    { title: 'Image', cell: describeImages, className: 'text' },
    ...FIGURES.map(figureColumn),
    { title: '', cell: reportButton },
  ];
  return card(
    ['Updates', small('Up to an hour before and after each')],
    table({ name: 'updates', rows: value.updates, key: ({ time }) => time, pageRows: 3, columns }),
    value.omitted > 0 &&
      muted(`${formatCount(value.omitted)} more. Select an earlier time to see them.`),
  );
}
