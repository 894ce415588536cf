// Forms. A script sends their values, because the content security policy does not let a browser submit a form.

import { fieldError } from '../lib/api.js';
import { createElement, el, render } from '../lib/dom.js';
import { refresh } from '../lib/view_state.js';
import { showStatus } from './status_message.js';

let lastFormId = 0;

/** Describes a field. Options other than these are attributes of its input:
 *
 * - `help`: a text below it
 * - `options`: pairs of a value and a title, for a drop-down list
 * - `suggestions`: values that a browser offers
 * - `rows`: the height of a text of several lines
 * - `quantity`: `DURATION`, `SIZE` or `COUNT`, for a value that is a number or null
 * - `editor`: a function that returns the input for its attributes */
export const field = (name, label, options = {}) => ({ name, label, options, isField: true });

/** @param {Record<string, any>} attributes */
function input({ options, suggestions, rows, quantity, editor, ...attributes }, value) {
  const text = quantity ? quantity.format(value) : (value ?? '');
  const common = {
    autocomplete: 'off',
    autocapitalize: 'none',
    spellcheck: 'false',
    ...attributes,
  };
  if (editor) return editor({ ...common, rows }, text);
  if (options) {
    // Otherwise the browser would select the first option, and saving would change the value unnoticed.
    const all =
      text === '' || options.some(([option]) => option === text)
        ? options
        : [...options, [text, text]];
    return el(
      'select',
      attributes,
      all.map(([option, title]) =>
        el('option', { value: option, selected: option === text }, title),
      ),
    );
  }
  if (rows) return el('textarea', { ...common, rows }, text);
  const list = suggestions && `${attributes.id}-list`;
  return [
    el('input', { ...common, list, value: text }),
    list &&
      el(
        'datalist',
        { id: list },
        suggestions.map((option) => el('option', { value: option })),
      ),
  ];
}

/** Creates a form, and returns its DOM element.
 *
 * `fields` is a list of fields and other elements, or a function that returns one for the values so far. `values` has the
 * initial ones. `submit` is called with the values of the visible fields, and the `value` of the button that was
 * pressed. If it fails, the input stays, and the error is shown at the field that it names.
 *
 * @param {{id?: string, fields: any, values?: Record<string, any>, button: string, isDestructive?: boolean, otherButtons?: any, submit: Function, initialError?: string}} options */
export function form({
  id = `form-${(lastFormId += 1)}`,
  fields,
  values = {},
  button,
  isDestructive,
  otherButtons,
  submit,
  initialError,
}) {
  const typed = {};
  let [error, isBusy] = [initialError && fieldError('', initialError), false];
  const visibleItems = () =>
    (typeof fields === 'function' ? fields({ ...values, ...typed }) : fields)
      .flat()
      .filter(Boolean);

  function drawField({ name, label, options: { help, ...options } }) {
    const [inputId, message] = [
      `${id}-${name}`,
      error?.field === name && `${label}: ${error.message.replace(`${name}: `, '')}`,
    ];
    const attributes = {
      ...options,
      name,
      id: inputId,
      'aria-invalid': message && 'true',
      'aria-describedby': Boolean(help || message) && `${inputId}-note`,
    };
    // A field that is hidden and shown again has kept its text.
    const control =
      name in typed
        ? input({ ...attributes, quantity: null }, typed[name])
        : input(attributes, values[name]);
    return el(
      'div',
      { class: options.rows ? 'field wide' : 'field', key: name },
      el('label', { for: inputId }, label),
      control,
      message
        ? el('p', { class: 'error', id: `${inputId}-note`, role: 'alert' }, message)
        : help && el('small', { id: `${inputId}-note` }, help),
    );
  }

  function draw() {
    const items = visibleItems();
    render(
      root,
      items.map((item) => (item.isField ? drawField(item) : item)),
      error &&
        !items.some(({ name }) => name && name === error.field) &&
        el('p', { class: 'error wide', role: 'alert', key: 'error' }, `Error: ${error.message}`),
      el(
        'div',
        { class: 'buttons wide', key: 'buttons' },
        el(
          'button',
          {
            type: 'submit',
            class: isDestructive ? 'destructive' : 'primary',
            'aria-busy': isBusy && 'true',
          },
          button,
        ),
        otherButtons,
      ),
    );
  }

  function readValues() {
    return Object.fromEntries(
      visibleItems()
        .filter(({ isField }) => isField)
        .map(({ name, options: { quantity } }) => {
          const text = root.elements.namedItem(name).value;
          const value = quantity ? quantity.parse(text) : text;
          if (Number.isNaN(value)) throw fieldError(name, `write ${quantity.example}`);
          return [name, value];
        }),
    );
  }

  async function onsubmit(event) {
    event.preventDefault();
    if (isBusy) return;
    [error, isBusy] = [null, true];
    draw();
    try {
      await submit(readValues(), event.submitter?.value);
      refresh();
    } catch (failure) {
      error = failure;
    }
    isBusy = false;
    draw();
    root.querySelector('[aria-invalid]')?.focus();
  }

  const oninput = ({ target }) => {
    typed[target.name] = target.value;
    draw();
  };
  const root = createElement(
    el('form', { id, class: 'fields', method: 'post', onsubmit, oninput }),
  );
  draw();
  return root;
}

/** A text with a button that copies it: a key, a link or commands. */
export function copyBox(label, text) {
  async function onclick({ target }) {
    getSelection().selectAllChildren(target.parentElement.querySelector('code'));
    // Browsers offer `navigator.clipboard` only with TLS or on localhost.
    const isCopied =
      (await navigator.clipboard?.writeText(text).then(
        () => true,
        () => false,
      )) || document.execCommand('copy');
    showStatus(isCopied ? 'Copied.' : 'The text is selected. Copy it with the keyboard.');
  }
  return el(
    'div',
    { class: 'copy-box', key: text },
    el('p', {}, label),
    el('pre', { tabindex: 0 }, el('code', {}, text)),
    el('button', { type: 'button', onclick }, 'Copy'),
  );
}
