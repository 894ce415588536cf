// The parts that views are made of.

import { el } from '../lib/dom.js';
import { currentParameters, linkWith, replaceParameters } from '../lib/view_state.js';

/** A text with a dot before it. `level` is `critical`, `warning`, `info`, `ok` or `off`. */
export function badge(level, ...children) {
  return el(
    'span',
    { class: 'badge', 'data-level': level },
    el('i', { class: 'dot', 'aria-hidden': 'true' }),
    el('span', {}, children),
  );
}

export const link = (href, ...children) => el('a', { href }, children);
export const muted = (...children) => el('p', { class: 'muted' }, children);
export const small = (...children) => el('small', {}, children);
export const code = (text) => el('pre', { tabindex: 0 }, el('code', {}, text));
export const output = (text) => el('pre', { class: 'output', tabindex: 0 }, text);
export const dimmed = (text) => el('span', { class: 'muted' }, text);
export const warningNotice = (text) => el('p', { class: 'notice', 'data-level': 'warning' }, text);
export const buttons = (...children) => el('div', { class: 'buttons' }, children);

/** Content that is cut off at the end of one line. The browser shows `text` on request. */
export function oneLine(text, ...children) {
  return el('div', { class: 'one-line', title: text }, children);
}

/**
 * Large numbers at the top of a view.
 *
 * @param {{title: string, value: string, detail?: any, level?: any, percent?: number, href?: string}[]} figures
 */
export function keyFigures(figures) {
  const drawFigure = ({ title, value, detail, percent, level = usageLevel(percent), href }) =>
    el(
      href ? 'a' : 'div',
      { class: 'card', href },
      small(title),
      el('p', {}, el('b', { 'data-level': level }, value), ' ', dimmed(detail)),
      meter(percent),
    );
  return el('div', { class: 'key-figures', key: 'key-figures' }, figures.map(drawFigure));
}

/** The first line of a view. main.js takes the title of the tab from it. */
export function heading(title, ...children) {
  return el('div', { class: 'heading', key: 'heading' }, el('h1', {}, title), children);
}

/** A section. `title` is a text, or a list of a text and the controls beside it. */
export function card(title, ...children) {
  const [text, ...controls] = [title].flat();
  return el(
    'section',
    { class: 'card padded', key: text, 'aria-label': text },
    el('div', { class: 'heading' }, el('h2', {}, text), controls),
    children,
  );
}

/** What a view shows while it has nothing. */
export function emptyState(title, ...children) {
  return el('section', { class: 'card empty', key: 'empty' }, el('h2', {}, title), children);
}

/**
 * Links to the parts of a view.
 *
 * @param {string} label
 * @param {string} selected The title of the current part.
 * @param {{title: string, href: string}[]} items
 */
export function tabs(label, selected, items) {
  const links = items.map(({ title, href }) =>
    el('a', { href, 'aria-current': title === selected && 'page' }, title),
  );
  return el('nav', { class: 'tabs', 'aria-label': label }, links);
}

/**
 * Links to the newest page of records, unless that is shown, and to the page that begins at `next`.
 */
export function pageLinks(next) {
  return buttons(
    currentParameters().cursor && link(linkWith({ cursor: '' }), 'Newest'),
    next && link(linkWith({ cursor: next }), 'Older'),
  );
}

/** Buttons of which one is pressed. Each is [value, title]. */
export function choices(label, selected, items, select) {
  function choice([value, title]) {
    const isPressed = value === selected;
    return el(
      'button',
      { type: 'button', 'aria-pressed': String(isPressed), onclick: () => select(value) },
      title,
    );
  }

  return el('div', { class: 'choices', role: 'group', 'aria-label': label }, items.map(choice));
}

/** Pairs of a name and a value. Those without a value are omitted. */
export function properties(pairs) {
  const pairsWithValue = pairs.filter(([, value]) => (value ?? '') !== '' && value !== false);
  return el(
    'dl',
    { class: 'properties' },
    pairsWithValue.map(([name, value]) => el('div', {}, el('dt', {}, name), el('dd', {}, value))),
  );
}

/** Returns the level of a use in percent of its limit, if it is high. */
export function usageLevel(percent) {
  if (percent >= 90) {
    return 'critical';
  }
  return percent >= 75 ? 'warning' : null;
}

/** A bar that is filled to a percentage, if that is known. */
export function meter(percent, level = usageLevel(percent)) {
  if (!Number.isFinite(percent)) {
    return null;
  }
  const bar = el('i', { widthPercent: Math.min(100, Math.max(0, percent)) });
  return el('span', { class: 'meter', 'data-level': level, 'aria-hidden': 'true' }, bar);
}

/** An input for the parameter `search` of the URL. The key / moves the focus to it. */
export function searchInput(label, placeholder = label) {
  const search = (text) => replaceParameters({ search: text });
  const input = el('input', {
    type: 'search',
    id: 'filter',
    autocomplete: 'off',
    spellcheck: 'false',
    placeholder,
    'aria-label': label,
    'aria-keyshortcuts': '/',
    currentValue: currentParameters().search ?? '',
    oninput: ({ target }) => search(target.value),
    onkeydown: ({ key }) => {
      if (key === 'Escape') {
        search('');
      }
    },
  });
  return el('label', { class: 'filter' }, input, el('kbd', { 'aria-hidden': 'true' }, '/'));
}

/** Returns the items in whose `textOf` each word of the parameter `search` occurs. */
export function filterBySearch(items, textOf) {
  const words = (currentParameters().search ?? '').toLowerCase().split(/\s+/);
  return items.filter((item) => words.every((word) => textOf(item).toLowerCase().includes(word)));
}

export function errorMessage(error) {
  const text = `${error.isForbidden ? 'Access denied' : 'Error'}: ${error.message}`;
  return el('p', { class: 'message error', role: 'alert', key: 'error' }, text);
}

/**
 * Shows the result of a poller with `draw`, or that it is loading, or its error. The last result
 * stays beside an error.
 */
export function whenLoaded({ value, error }, draw) {
  if (value !== undefined) {
    return [error && errorMessage(error), draw(value)];
  }
  if (error) {
    return errorMessage(error);
  }
  return el('p', { class: 'message loading', role: 'status', key: 'loading' }, 'Loading …');
}
