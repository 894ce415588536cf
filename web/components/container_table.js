// The table of containers. A container keeps its row as long as it is shown. The rows are sorted by a column, but only
// every few seconds, so that they do not move under the pointer.

import { containerState } from '../lib/container_state.js';
import { el, setAttribute, syncChildren } from '../lib/dom.js';
import { COLUMNS } from './container_columns.js';

const RESORT_INTERVAL_MS = 3000;

export class ContainerTable {
  constructor(store) {
    this.store = store;
    this.rows = new Map();
    this.sortColumn = 'cpu';
    this.isAscending = false;
    this.isUserSorted = false;
    this.sortedAt = 0;
    this.headers = COLUMNS.map((column) => el('th', { scope: 'col', class: column.id },
      el('button', { type: 'button', onclick: () => this.sortBy(column) }, column.title)));
    this.body = el('tbody');
    this.root = el('div', { class: 'scroll card' }, el('table', { class: 'containers' }, el('thead', {}, el('tr', {}, this.headers)), this.body));
    this.markSortColumn();
  }

  sortBy({ id }) {
    const isSameColumn = this.sortColumn === id;
    this.isAscending = isSameColumn ? !this.isAscending : ['name', 'state'].includes(id);
    this.sortColumn = id;
    this.isUserSorted = true;
    this.sortedAt = 0;
    this.markSortColumn();
    this.update(this.entities ?? []);
  }

  markSortColumn() {
    COLUMNS.forEach(({ id }, index) => {
      const order = id === this.sortColumn ? (this.isAscending ? 'ascending' : 'descending') : null;
      setAttribute(this.headers[index], 'aria-sort', order);
    });
  }

  /** Shows these containers. */
  update(entities) {
    this.entities = entities;
    const firingCounts = this.store.firingCounts();
    for (const entity of entities) this.row(entity).update(entity, this.store, firingCounts.get(keyOf(entity)) ?? 0);
    const keys = new Set(entities.map(keyOf));
    for (const key of [...this.rows.keys()]) if (!keys.has(key)) this.rows.delete(key);
    const isNew = this.body.children.length !== entities.length || entities.some((entity) => !this.row(entity).root.isConnected);
    if (isNew || performance.now() - this.sortedAt > RESORT_INTERVAL_MS) {
      this.sortedAt = performance.now();
      syncChildren(this.body, this.sort(entities).map((entity) => this.row(entity).root));
    }
  }

  row(entity) {
    const key = keyOf(entity);
    if (!this.rows.has(key)) this.rows.set(key, new ContainerRow());
    return this.rows.get(key);
  }

  sort(entities) {
    const { key } = COLUMNS.find(({ id }) => id === this.sortColumn);
    const keyed = entities.map((entity) => [key(entity, this.store), entity]);
    const sign = this.isAscending ? 1 : -1;
    // Failing containers come first until the user selects an order. Unknown values come last. Containers with equal
    // values are sorted by name.
    const isFailing = (entity) => !this.isUserSorted && containerState(entity, this.store).kind === 'bad';
    return keyed.sort(([a, left], [b, right]) => {
      if (isFailing(left) !== isFailing(right)) return isFailing(left) ? -1 : 1;
      if (a === undefined || b === undefined) return Number(a === undefined) - Number(b === undefined) || byName(left, right);
      return (a < b ? -sign : a > b ? sign : 0) || byName(left, right);
    }).map(([, entity]) => entity);
  }
}

const keyOf = (entity) => `${entity.producer}/${entity.container}`;
const byName = (left, right) => keyOf(left).localeCompare(keyOf(right));

class ContainerRow {
  constructor() {
    this.cells = COLUMNS.map((column) => column.createCell());
    this.root = el('tr', {}, this.cells.map(({ cell }) => cell));
    this.root.addEventListener('click', (event) => {
      if (!event.target.closest('a')) this.root.querySelector('a').click();
    });
  }

  /** Shows a container and the number of its firing alerts. */
  update(entity, store, alerts) {
    this.cells.forEach((cell) => cell.update(entity, store, alerts));
    setAttribute(this.root, 'data-stale', store.isStale(entity) ? '' : null);
  }
}
