// An input for PromQL that completes the names of metrics, functions and labels, and the values of
// labels.

import { get } from '../lib/api.js';
import { createElement, el, render } from '../lib/dom.js';

const MAX_COMPLETIONS = 10;
const MAX_VALUES = 5000;

// The position before the first completion.
const NO_SELECTION = -1;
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

/** A text area for PromQL, and the list of completions for the word at its cursor. */
class PromqlEditor {
  list = createElement(
    el('ul', {
      class: 'completions',
      id: 'completions',
      role: 'listbox',
      'aria-label': 'Completions',
      hidden: true,
    }),
  );
  namesByRequest = new Map();
  input = null;
  completions = [];
  selected = NO_SELECTION;
  word = '';

  draw(attributes, text) {
    const textarea = el(
      'textarea',
      {
        ...attributes,
        'aria-autocomplete': 'list',
        'aria-controls': this.list.id,
        oninput: (event) => this.onInput(event),
        onkeydown: (event) => this.onKeyDown(event),
        onblur: () => this.onBlur(),
      },
      text,
    );
    return el('div', { class: 'editor' }, textarea, this.list);
  }

  drawCompletion(completion, index) {
    const attributes = {
      id: `completion-${index}`,
      role: 'option',
      'aria-selected': String(index === this.selected),
      onmousedown: (event) => {
        // The default action of the mouse would take the focus from the input.
        event.preventDefault();
        this.accept(completion);
      },
    };
    return el('li', attributes, completion);
  }

  show(completions, selected = NO_SELECTION) {
    this.completions = completions;
    this.selected = selected;
    this.list.hidden = completions.length === 0;
    render(
      this.list,
      completions.map((completion, index) => this.drawCompletion(completion, index)),
    );
    if (selected === NO_SELECTION) {
      this.input.removeAttribute('aria-activedescendant');
    } else {
      this.input.setAttribute('aria-activedescendant', `completion-${selected}`);
    }
  }

  accept(completion) {
    const cursor = this.input.selectionStart;
    this.input.setRangeText(completion, cursor - this.word.length, cursor, 'end');
    this.show([]);
    this.input.dispatchEvent(new Event('input', { bubbles: true }));
  }

  async onInput({ target }) {
    this.input = target;
    const text = target.value;
    const context = completionContext(text.slice(0, target.selectionStart));
    this.show([]);
    if (!context) {
      return;
    }

    const { path, metric = '', others = [], format = (name) => name } = context;
    const key = `${path} ${metric}`;
    if (!this.namesByRequest.has(key)) {
      this.namesByRequest.set(key, loadNames(path, metric));
    }
    const names = await this.namesByRequest.get(key);
    const candidates = [...others, ...names.filter((name) => name !== '__name__').map(format)];

    if (this.input.value !== text || document.activeElement !== this.input) {
      return;
    }
    this.word = context.word;
    this.show(bestMatches(candidates, this.word));
  }

  /** Returns whether the key has a meaning in the editor. */
  handleKey({ key, shiftKey }) {
    const { completions, selected } = this;
    if (key === 'Enter' && !shiftKey && selected === NO_SELECTION) {
      this.show([]);
      this.input.form.requestSubmit();
      return true;
    }
    if (completions.length === 0 || shiftKey) {
      return false;
    }

    switch (key) {
      case 'Enter':
      case 'Tab':
        this.accept(completions[Math.max(0, selected)]);
        return true;
      case 'ArrowDown':
        this.show(completions, Math.min(completions.length - 1, selected + 1));
        return true;
      case 'ArrowUp':
        this.show(completions, Math.max(NO_SELECTION, selected - 1));
        return true;
      case 'Escape':
        this.show([]);
        return true;
      default:
        return false;
    }
  }

  onKeyDown(event) {
    this.input = event.target;
    if (this.handleKey(event)) {
      event.preventDefault();
    }
  }

  onBlur() {
    if (this.input) {
      this.show([]);
    }
  }
}

/**
 * Creates an editor for the option `editor` of a field. Enter accepts a selected completion, or
 * submits the form.
 */
export function promqlEditor() {
  const editor = new PromqlEditor();
  return (attributes, text) => editor.draw(attributes, text);
}
