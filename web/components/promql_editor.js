// An input for PromQL that completes the names of metrics, functions and labels, and the values of labels.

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

/** Returns the word before the caret, and the request for what may stand there. */
function completionContext(text) {
  const [, metric = '', selector] = text.match(/([\w:]*)\{((?:[^}"]|"[^"]*")*(?:"[^"]*)?)$/) ?? [];
  const [, label, value] =
    selector?.replace(/\w+\s*[=!~]+\s*"[^"]*"/g, '').match(/(\w+)\s*[=!~]+\s*"([^"]*)$/) ?? [];
  if (label)
    return {
      word: value,
      path: `label/${label}/values`,
      metric,
      format: (item) => JSON.stringify(item).slice(1),
    };
  const word = text.match(/[\w:]*$/)[0];
  if (selector !== undefined)
    return (
      /(^|,)\s*\w*$/.test(selector) && {
        word,
        path: 'labels',
        metric,
        format: (item) => `${item}="`,
      }
    );
  if (/\b(by|without|on|ignoring)\s*\([^)]*$/.test(text)) return { word, path: 'labels' };
  return /^[a-z_]/i.test(word) && { word, path: 'label/__name__/values', others: FUNCTIONS };
}

/** Creates an editor for the option `editor` of a field. Enter accepts a selected completion, or submits the form. */
export function promqlEditor() {
  const [list, cache] = [
    createElement(
      el('ul', {
        class: 'completions',
        id: 'completions',
        role: 'listbox',
        'aria-label': 'Completions',
        hidden: true,
      }),
    ),
    new Map(),
  ];
  let [input, completions, selected, word] = [null, [], -1, ''];

  function show(items, index = -1) {
    [completions, selected, list.hidden] = [items, index, items.length === 0];
    // The default action of the mouse would take the focus from the input.
    render(
      list,
      items.map((item, n) =>
        el(
          'li',
          {
            id: `completion-${n}`,
            role: 'option',
            'aria-selected': String(n === selected),
            onmousedown: (event) => {
              event.preventDefault();
              accept(item);
            },
          },
          item,
        ),
      ),
    );
    if (selected < 0) input.removeAttribute('aria-activedescendant');
    else input.setAttribute('aria-activedescendant', `completion-${selected}`);
  }

  function accept(item) {
    input.setRangeText(item, input.selectionStart - word.length, input.selectionStart, 'end');
    show([]);
    input.dispatchEvent(new Event('input', { bubbles: true }));
  }

  async function oninput({ target }) {
    input = target;
    const text = input.value;
    /** @type {any} */
    const context = completionContext(text.slice(0, input.selectionStart));
    show([]);
    if (!context) return;
    const { path, metric = '', others = [], format = (item) => item } = context;
    const key = `${path} ${metric}`;
    // The editor works without completions, so an error is not shown.
    if (!cache.has(key))
      cache.set(
        key,
        get(`api/v1/${path}`, { 'match[]': metric, limit: MAX_VALUES }).then(
          ({ data }) => data,
          () => [],
        ),
      );
    const candidates = [
      ...others,
      ...(await cache.get(key)).filter((item) => item !== '__name__').map(format),
    ];
    if (input.value !== text || document.activeElement !== input) return;
    word = context.word;
    const matching = candidates.filter((item) => item !== word && item.includes(word));
    show(
      matching
        .sort((a, b) => Number(b.startsWith(word)) - Number(a.startsWith(word)))
        .slice(0, MAX_COMPLETIONS),
    );
  }

  function onkeydown(event) {
    input = event.target;
    const { key, shiftKey } = event;
    if (key === 'Enter' && !shiftKey && selected < 0) {
      show([]);
      input.form.requestSubmit();
    } else if (completions.length === 0 || shiftKey) return;
    else if (key === 'Enter' || key === 'Tab') accept(completions[Math.max(0, selected)]);
    else if (key === 'ArrowDown' || key === 'ArrowUp')
      show(
        completions,
        Math.min(completions.length - 1, Math.max(-1, selected + (key === 'ArrowDown' ? 1 : -1))),
      );
    else if (key === 'Escape') show([]);
    else return;
    event.preventDefault();
  }

  return (attributes, text) =>
    el(
      'div',
      { class: 'editor' },
      el(
        'textarea',
        {
          ...attributes,
          'aria-autocomplete': 'list',
          'aria-controls': list.id,
          oninput,
          onkeydown,
          onblur: () => input && show([]),
        },
        text,
      ),
      list,
    );
}
