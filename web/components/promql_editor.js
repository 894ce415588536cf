// An input for PromQL that completes the names of metrics, functions and labels, and the values of
// labels.

import { get } from '../lib/api.js';
import { createElement, el, render } from '../lib/dom.js';

const MAX_COMPLETIONS = 10;
const MAX_VALUES = 5000;
const FUNCTIONS =
  `abs absent absent_over_time avg avg_over_time bottomk ceil changes clamp clamp_max clamp_min count count_over_time
  count_values delta deriv floor histogram_avg histogram_count histogram_fraction histogram_quantile histogram_sum idelta increase irate
  label_join label_replace last_over_time max max_over_time min min_over_time predict_linear quantile quantile_over_time rate resets round
  scalar sort sort_desc stddev stddev_over_time sum sum_over_time time timestamp topk vector`
    .split(/\s+/)
    .map((name) => `${name}(`);

/**
 * Returns the word before the caret and the request for what may stand there, or null if nothing
 * can be completed.
 *
 * @param {string} text The text before the caret.
 * @returns {{word: string, path: string, metric?: string, others?: string[], format?: (name:
 *   string) => string} | null}
 */
function completionContext(text) {
  const [, metric = '', selector] = text.match(/([\w:]*)\{((?:[^}"]|"[^"]*")*(?:"[^"]*)?)$/) ?? [];
  const openMatcher = selector?.replace(/\w+\s*[=!~]+\s*"[^"]*"/g, '');
  const [, label, value] = openMatcher?.match(/(\w+)\s*[=!~]+\s*"([^"]*)$/) ?? [];
  if (label) {
    return {
      word: value,
      path: `label/${label}/values`,
      metric,
      format: (name) => JSON.stringify(name).slice(1),
    };
  }

  const word = text.match(/[\w:]*$/)[0];
  if (selector !== undefined) {
    const isAtLabel = /(^|,)\s*\w*$/.test(selector);
    return isAtLabel ? { word, path: 'labels', metric, format: (name) => `${name}="` } : null;
  }
  if (/\b(by|without|on|ignoring)\s*\([^)]*$/.test(text)) {
    return { word, path: 'labels' };
  }
  if (/^[a-z_]/i.test(word)) {
    return { word, path: 'label/__name__/values', others: FUNCTIONS };
  }
  return null;
}

/** Loads the names of metrics or labels, or the values of a label. */
async function loadNames(path, metric) {
  try {
    const { data } = await get(`api/v1/${path}`, { 'match[]': metric, limit: MAX_VALUES });
    return data;
  } catch {
    // The editor works without completions, so an error is not shown.
    return [];
  }
}

/** Returns the candidates that contain `word`. Those that begin with it come first. */
function bestMatches(candidates, word) {
  return candidates
    .filter((candidate) => candidate !== word && candidate.includes(word))
    .sort((a, b) => Number(b.startsWith(word)) - Number(a.startsWith(word)))
    .slice(0, MAX_COMPLETIONS);
}

/**
 * Creates an editor for the option `editor` of a field. Enter accepts a selected completion, or
 * submits the form.
 */
export function promqlEditor() {
  const list = createElement(
    el('ul', {
      class: 'completions',
      id: 'completions',
      role: 'listbox',
      'aria-label': 'Completions',
      hidden: true,
    }),
  );
  const cache = new Map();
  let input = null;
  let completions = [];
  let selected = -1;
  let word = '';

  function completionItem(completion, index) {
    function onmousedown(event) {
      // The default action of the mouse would take the focus from the input.
      event.preventDefault();
      accept(completion);
    }

    return el(
      'li',
      {
        id: `completion-${index}`,
        role: 'option',
        'aria-selected': String(index === selected),
        onmousedown,
      },
      completion,
    );
  }

  function show(items, index = -1) {
    completions = items;
    selected = index;
    list.hidden = items.length === 0;
    render(list, items.map(completionItem));
    if (selected < 0) {
      input.removeAttribute('aria-activedescendant');
    } else {
      input.setAttribute('aria-activedescendant', `completion-${selected}`);
    }
  }

  function accept(completion) {
    input.setRangeText(completion, input.selectionStart - word.length, input.selectionStart, 'end');
    show([]);
    input.dispatchEvent(new Event('input', { bubbles: true }));
  }

  async function oninput({ target }) {
    input = target;
    const text = input.value;
    const context = completionContext(text.slice(0, input.selectionStart));
    show([]);
    if (!context) {
      return;
    }

    const { path, metric = '', others = [], format = (name) => name } = context;
    const key = `${path} ${metric}`;
    if (!cache.has(key)) {
      cache.set(key, loadNames(path, metric));
    }
    const names = await cache.get(key);
    const candidates = [...others, ...names.filter((name) => name !== '__name__').map(format)];

    if (input.value !== text || document.activeElement !== input) {
      return;
    }
    word = context.word;
    show(bestMatches(candidates, word));
  }

  /** Returns whether the key has a meaning in the editor. */
  function handleKey({ key, shiftKey }) {
    if (key === 'Enter' && !shiftKey && selected < 0) {
      show([]);
      input.form.requestSubmit();
      return true;
    }
    if (completions.length === 0 || shiftKey) {
      return false;
    }

    switch (key) {
      case 'Enter':
      case 'Tab':
        accept(completions[Math.max(0, selected)]);
        return true;
      case 'ArrowDown':
        show(completions, Math.min(completions.length - 1, selected + 1));
        return true;
      case 'ArrowUp':
        show(completions, Math.max(-1, selected - 1));
        return true;
      case 'Escape':
        show([]);
        return true;
      default:
        return false;
    }
  }

  function onkeydown(event) {
    input = event.target;
    if (handleKey(event)) {
      event.preventDefault();
    }
  }

  function onblur() {
    if (input) {
      show([]);
    }
  }

  return (attributes, text) => {
    const textarea = el(
      'textarea',
      {
        ...attributes,
        'aria-autocomplete': 'list',
        'aria-controls': list.id,
        oninput,
        onkeydown,
        onblur,
      },
      text,
    );
    return el('div', { class: 'editor' }, textarea, list);
  };
}
