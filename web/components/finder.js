// The dialog that Ctrl-K opens. It finds views, hosts, containers, queues and topics.

import { get } from '../lib/api.js';
import { createElement, el, render } from '../lib/dom.js';
import { entityLink, loadOverview } from '../lib/overview.js';
import { decodeLevel } from '../lib/topics.js';
import { linkTo } from '../lib/view_state.js';
import { closeDialog, openDialog } from './dialog.js';

const MAX_RESULTS = 6;

/** Returns results as [kind, name, link]. What the user may not read is left out. */
async function find(search, views) {
  const hasWords = (text) =>
    search
      .toLowerCase()
      .split(/\s+/)
      .every((word) => text.toLowerCase().includes(word));
  const ifAllowed = (request) =>
    request.catch((error) => (error.isForbidden ? [] : [['error', error.message, location.hash]]));
  const found = !search.trim()
    ? []
    : await Promise.all(
        [
          loadOverview({ search, hosts: MAX_RESULTS, containers: MAX_RESULTS }).then(
            ({ hosts, containers }) =>
              [...hosts.items, ...containers.items].map((item) => [
                item.container ? `container on ${decodeLevel(item.host)}` : 'host',
                item.name,
                entityLink(item),
              ]),
          ),
          get('messages/queues').then(({ queues }) =>
            queues
              .filter(({ name }) => hasWords(name))
              .slice(0, MAX_RESULTS)
              .map(({ name }) => ['queue', name, linkTo(['queues', name])]),
          ),
          get('messages/tree', { search }).then(({ nodes }) =>
            nodes
              .slice(0, MAX_RESULTS)
              .map(({ name }) => ['topic', name, linkTo(['topics', 'messages'], { match: name })]),
          ),
        ].map(ifAllowed),
      );
  return [
    ...views.filter(([title]) => hasWords(title)).map((view) => ['view', ...view]),
    ...found.flat(),
  ];
}

/** `views` has pairs of a title and a link. */
export function openFinder(views) {
  let isSearching = false;
  async function update() {
    if (isSearching) return;
    const search = input.value;
    isSearching = true;
    const results = await find(search, views);
    isSearching = false;
    if (input.value !== search) return update();
    render(
      list,
      results.map(([kind, name, href]) =>
        el(
          'li',
          {},
          el('a', { href, onclick: closeDialog }, el('span', {}, name), el('small', {}, kind)),
        ),
      ),
      results.length === 0 && el('li', { class: 'muted' }, 'Nothing was found.'),
    );
  }
  function onkeydown(event) {
    const items = [input, ...list.querySelectorAll('a')];
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) items[items.indexOf(event.target) + step]?.focus();
    else if (event.key === 'Enter' && event.target === input && !isSearching) items[1]?.click();
    else return;
    event.preventDefault();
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
