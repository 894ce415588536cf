// Tables. On a narrow screen each row becomes a block, in which the values have the titles of their columns.

import { el } from '../lib/dom.js';
import { formatCount } from '../lib/format.js';
import { currentParameters, setParameters } from '../lib/view_state.js';
import { muted } from './layout.js';

// A browser draws many more rows than this too slowly.
const PAGE_ROWS = 100;

function header([title, , className = '', order = '']) {
  const { sort, reverse } = currentParameters();
  const isSorted = order && sort === order;
  // The first click sorts names in ascending order, and numbers in descending order.
  const direction = (order === 'name') === !reverse ? 'ascending' : 'descending';
  const onclick = () =>
    setParameters(
      { sort: isSorted && reverse ? '' : order, reverse: Boolean(isSorted && !reverse) },
      true,
    );
  const content = order
    ? el('button', { type: 'button', onclick }, title)
    : title || el('span', { class: 'visually-hidden' }, 'Actions');
  return el('th', { scope: 'col', class: className, 'aria-sort': isSorted && direction }, content);
}

/** Returns a table of `rows`, or the text `empty`.
 *
 * A column is [title, function that returns the cell of a row, class, value of the parameter `sort`]. The first column
 * names the row, and one without a title has its buttons. `group` returns the heading under which a row is shown.
 * `name` is the table's class, and the parameter of the URL that shows more rows.
 *
 * @param {{name: string, rows: any[], columns: any[], empty?: any, key?: Function, level?: Function, group?: Function, pageRows?: number}} options */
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
  if (rows.length === 0) return muted(empty);
  const columns = allColumns.filter(Boolean);
  const limit = Number(currentParameters()[`${name}-rows`]) || pageRows;
  const groups = new Map();
  for (const row of rows.slice(0, limit)) {
    const title = group?.(row) ?? '';
    if (!groups.has(title)) groups.set(title, []);
    groups.get(title).push(
      el(
        'tr',
        { key: key?.(row), 'data-level': level?.(row) },
        columns.map(([label, cell, className = ''], index) =>
          index === 0
            ? el('th', { scope: 'row', class: className }, cell(row))
            : el('td', { class: label ? className : 'actions', 'data-label': label }, cell(row)),
        ),
      ),
    );
  }
  const bodies = [...groups].map(([title, items]) =>
    el(
      'tbody',
      { key: title },
      title &&
        el(
          'tr',
          { class: 'group', key: 'group' },
          el('th', { scope: 'rowgroup', colspan: columns.length }, title),
        ),
      items,
    ),
  );
  return [
    el(
      'div',
      { class: 'scroll', key: name, tabindex: 0 },
      el('table', { class: name }, el('thead', {}, el('tr', {}, columns.map(header))), bodies),
    ),
    showMore(`${name}-rows`, limit, rows.length - limit, pageRows),
  ];
}

/** A button that raises a parameter of the URL by `step`, if anything is `omitted`. */
export function showMore(parameter, limit, omitted, step) {
  const onclick = () => setParameters({ [parameter]: limit + step }, true);
  return (
    omitted > 0 &&
    el(
      'p',
      { class: 'more muted' },
      `${formatCount(omitted)} more `,
      el('button', { type: 'button', onclick }, 'Show more'),
    )
  );
}

/** A cell with a number, which is dimmed if it is 0. */
export const countCell = (value) =>
  el('span', { class: value ? null : 'muted' }, formatCount(value));
