// Tables. On a narrow screen each row becomes a block, in which the values have the titles of their
// columns.

import { el } from '../lib/dom.js';
import { formatCount } from '../lib/format.js';
import { groupBy } from '../lib/group_by.js';
import { currentParameters, replaceParameters } from '../lib/view_state.js';
import { icon } from './icon.js';
import { muted } from './layout.js';

// A browser draws many more rows than this too slowly.
const PAGE_ROWS = 100;

/**
 * A column. The first one names the row, and one without a title has the row's buttons.
 *
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: any) => any} cell Returns the content for a row.
 * @property {(rows: any[]) => any} [total] Returns the content for the heading of a group.
 * @property {string} [className]
 * @property {string} [order] The value of the parameter `sort` that orders the rows by this column.
 */

/** @param {Column} column */
function header({ title, className = '', order = '' }) {
  if (!order) {
    const content = title || el('span', { class: 'visually-hidden' }, 'Actions');
    return el('th', { scope: 'col', class: className }, content);
  }

  const { sort, reverse } = currentParameters();
  const isSorted = sort === order;
  // The first click sorts names in ascending order, and numbers in descending order.
  const isAscending = order === 'name' ? !reverse : Boolean(reverse);
  const direction = isAscending ? 'ascending' : 'descending';
  const next = { sort: isSorted && reverse ? '' : order, reverse: isSorted && !reverse };
  const button = el('button', { type: 'button', onclick: () => replaceParameters(next) }, title);
  return el('th', { scope: 'col', class: className, 'aria-sort': isSorted && direction }, button);
}

/**
 * @param {any} row
 * @param {Column[]} columns
 */
function cellsOf(row, columns) {
  return columns.map(({ title, cell, className = '' }, index) => {
    if (index === 0) {
      return el('th', { scope: 'row', class: className }, cell(row));
    }
    return el('td', { class: title ? className : 'actions', 'data-label': title }, cell(row));
  });
}

/** Returns the titles of the groups that are collapsed. The URL has one in each line. */
const collapsedGroups = () => new Set(currentParameters().collapsed?.split('\n'));

function toggleGroup(title) {
  const titles = collapsedGroups();
  if (!titles.delete(title)) {
    titles.add(title);
  }
  replaceParameters({ collapsed: [...titles].join('\n') });
}

/** @param {Column[]} columns */
function groupHeading(title, rows, columns, isOpen) {
  const attributes = {
    type: 'button',
    'aria-expanded': String(isOpen),
    onclick: () => toggleGroup(title),
  };
  const button = el('button', attributes, icon(isOpen ? 'down' : 'right'), title);
  const totals = columns
    .slice(1)
    .map(({ title: label, total, className }) =>
      el('td', { class: className, 'data-label': label }, total?.(rows)),
    );
  return el(
    'tr',
    { class: 'group', key: 'group' },
    el('th', { scope: 'rowgroup' }, button),
    totals,
  );
}

/**
 * Returns a table of `rows`, or the text `empty`.
 *
 * @param {object} options
 * @param {string} options.name The table's class, and the parameter of the URL that shows more
 *   rows.
 * @param {any[]} options.rows
 * @param {Column[]} options.columns A column that is false is omitted.
 * @param {any} [options.empty]
 * @param {(row: any) => any} [options.key]
 * @param {(row: any) => any} [options.level]
 * @param {(row: any) => string} [options.group] Returns the heading under which a row is shown.
 * @param {number} [options.pageRows]
 */
export function table({
  name,
  rows,
  columns: allColumns,
  empty = 'None.',
  key,
  level,
  group,
  pageRows = PAGE_ROWS,
}) {
  if (rows.length === 0) {
    return muted(empty);
  }
  const columns = allColumns.filter(Boolean);
  const limit = Number(currentParameters()[`${name}-rows`]) || pageRows;

  const drawRow = (row) =>
    el('tr', { key: key?.(row), 'data-level': level?.(row) }, cellsOf(row, columns));

  const collapsed = collapsedGroups();
  const groups = groupBy(rows.slice(0, limit), (row) => group?.(row) ?? '');
  const bodies = [...groups].map(([title, members]) => {
    const isOpen = !title || !collapsed.has(title);
    const heading = title && groupHeading(title, members, columns, isOpen);
    return el('tbody', { key: title }, heading, isOpen && members.map(drawRow));
  });
  const head = el('thead', {}, el('tr', {}, columns.map(header)));
  return [
    el(
      'div',
      { class: 'scroll', key: name, tabindex: 0 },
      el('table', { class: name }, head, bodies),
    ),
    showMore(`${name}-rows`, limit, rows.length - limit, pageRows),
  ];
}

/** A button that raises a parameter of the URL by `step`, if anything is `omitted`. */
export function showMore(parameter, limit, omitted, step) {
  const onclick = () => replaceParameters({ [parameter]: limit + step });
  const button = el('button', { type: 'button', onclick }, 'Show more');
  return omitted > 0 && el('p', { class: 'more muted' }, `${formatCount(omitted)} more `, button);
}

/** A cell with a number, which is dimmed if it is 0. */
export function countCell(value) {
  return el('span', { class: value ? null : 'muted' }, formatCount(value));
}
