// The dialog that Ctrl-K opens. It finds views, hosts, containers, queues and topics.

import { get } from '../lib/api.js';
import { createElement, el, render } from '../lib/dom.js';
import { entityLink, loadOverview } from '../lib/overview.js';
import { decodeLevel } from '../lib/topics.js';
import { linkTo } from '../lib/view_state.js';
import { closeDialog, openDialog } from './dialog.js';

const MAX_RESULTS = 6;

/** @typedef {{kind: string, name: string, href: string}} Result */

function hasWords(text, search) {
  const words = search.toLowerCase().split(/\s+/);
  return words.every((word) => text.toLowerCase().includes(word));
}

/** @returns {Promise<Result[]>} */
async function findEntities(search) {
  const { hosts, containers } = await loadOverview({
    search,
    hosts: MAX_RESULTS,
    containers: MAX_RESULTS,
  });
  return [...hosts.items, ...containers.items].map((entity) => ({
    kind: entity.container ? `container on ${decodeLevel(entity.host)}` : 'host',
    name: entity.name,
    href: entityLink(entity),
  }));
}

/** @returns {Promise<Result[]>} */
async function findQueues(search) {
  const { queues } = await get('messages/queues');
  return queues
    .filter(({ name }) => hasWords(name, search))
    .slice(0, MAX_RESULTS)
    .map(({ name }) => ({ kind: 'queue', name, href: linkTo(['queues', name]) }));
}

/** @returns {Promise<Result[]>} */
async function findTopics(search) {
  const { nodes } = await get('messages/tree', { search });
  return nodes.slice(0, MAX_RESULTS).map(({ name }) => ({
    kind: 'topic',
    name,
    href: linkTo(['topics', 'messages'], { match: name }),
  }));
}

/** @returns {Result[]} */
function errorResults(error) {
  return error.isForbidden ? [] : [{ kind: 'error', name: error.message, href: location.hash }];
}

/**
 * Returns the results of a search. What the user may not read is left out.
 *
 * @returns {Promise<Result[]>}
 */
async function find(search, views) {
  const viewResults = views
    .filter(({ title }) => hasWords(title, search))
    .map(({ title, href }) => ({ kind: 'view', name: title, href }));
  if (!search.trim()) {
    return viewResults;
  }

  const requests = [findEntities(search), findQueues(search), findTopics(search)];
  const resultLists = await Promise.all(requests.map((request) => request.catch(errorResults)));
  return [...viewResults, ...resultLists.flat()];
}

/** @param {Result} result */
function resultItem({ kind, name, href }) {
  return el(
    'li',
    {},
    el('a', { href, onclick: closeDialog }, el('span', {}, name), el('small', {}, kind)),
  );
}

/** @param {{title: string, href: string}[]} views */
export function openFinder(views) {
  let isSearching = false;

  async function update() {
    if (isSearching) {
      return;
    }
    const search = input.value;
    isSearching = true;
    const results = await find(search, views);
    isSearching = false;

    if (input.value !== search) {
      return update();
    }
    render(
      list,
      results.map(resultItem),
      results.length === 0 && el('li', { class: 'muted' }, 'Nothing was found.'),
    );
  }

  function onkeydown(event) {
    const links = list.querySelectorAll('a');
    if (event.key === 'ArrowDown' || event.key === 'ArrowUp') {
      const items = [input, ...links];
      const step = event.key === 'ArrowDown' ? 1 : -1;
      items[items.indexOf(event.target) + step]?.focus();
      event.preventDefault();
    } else if (event.key === 'Enter' && event.target === input && !isSearching) {
      links[0]?.click();
      event.preventDefault();
    }
  }

  const input = createElement(
    el('input', {
      'aria-label': 'Name',
      placeholder: 'A host, container, queue, topic or view',
      autocomplete: 'off',
      spellcheck: 'false',
      oninput: update,
    }),
  );
  const list = createElement(el('ul', { 'aria-label': 'Results' }));
  openDialog('Go to', el('div', { class: 'finder', onkeydown }, input, list));
  update();
}
