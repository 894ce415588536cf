// The controls of a search by content, and the parts of its results that all such searches share.
// `filterOf` converts the parameters that they keep in the URL.

import { el } from '../lib/dom.js';
import { formatTime } from '../lib/format.js';
import { currentParameters, replaceParameters, retain } from '../lib/view_state.js';

// A search reads stored records, so it begins only when the user has stopped typing.
const TYPING_PAUSE_MS = 300;

/** Changes the search. A position within the results of the previous one no longer applies. */
function changeSearch(changes) {
  replaceParameters({ ...changes, cursor: '', at: '' });
}

class DelayedChange {
  timer = 0;

  schedule(changes) {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => changeSearch(changes), TYPING_PAUSE_MS);
  }

  dispose() {
    clearTimeout(this.timer);
  }
}

function textInput(parameter, label, attributes) {
  const change = retain(`input ${parameter}`, () => new DelayedChange());
  return el('input', {
    type: 'search',
    autocomplete: 'off',
    autocapitalize: 'none',
    spellcheck: 'false',
    placeholder: label,
    'aria-label': label,
    currentValue: currentParameters()[parameter] ?? '',
    oninput: ({ target }) => change.schedule({ [parameter]: target.value }),
    ...attributes,
  });
}

/** A button that turns a parameter on and off. `others` are changed with it. */
export function searchToggle(parameter, text, label, others = {}) {
  const isOn = Boolean(currentParameters()[parameter]);
  const attributes = {
    type: 'button',
    title: label,
    'aria-label': label,
    'aria-pressed': String(isOn),
    onclick: () => changeSearch({ ...others, [parameter]: !isOn }),
  };
  return el('button', attributes, text);
}

/** `controls` follow the inputs. */
export function searchBar(label, ...controls) {
  return el(
    'div',
    { class: 'search-bar', role: 'search', key: 'search' },
    textInput('search', label, { id: 'filter', 'aria-keyshortcuts': '/' }),
    el(
      'div',
      { class: 'choices', role: 'group', 'aria-label': 'Search options' },
      searchToggle('case', 'Aa', 'Match case'),
      // A search has only one regular expression, and that for errors is one too.
      searchToggle('regex', '.*', 'Regular expression', { errors: '' }),
    ),
    textInput('exclude', 'Exclude', { class: 'exclude' }),
    controls,
  );
}

/**
 * Returns a text with marks around the matches of `highlightPattern`.
 *
 * @param {string} text
 * @param {RegExp | null} pattern
 */
export function highlighted(text, pattern) {
  const parts = [];
  let position = 0;
  for (const match of pattern ? text.matchAll(pattern) : []) {
    if (match[0]) {
      parts.push(text.slice(position, match.index), el('mark', {}, match[0]));
      position = match.index + match[0].length;
    }
  }
  return [...parts, text.slice(position)];
}

/** Says that a search is incomplete. `direction` is `older` or `newer`. */
export function stoppedNotice(reached, direction, resume) {
  return el(
    'p',
    { class: 'notice stopped', 'data-level': 'warning', role: 'status' },
    `The search has stopped early, at ${formatTime(reached)}. There may be ${direction} matches. `,
    el('button', { type: 'button', onclick: resume }, 'Continue'),
  );
}
