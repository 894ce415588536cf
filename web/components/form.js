// Forms. A script sends their values, because the content security policy does not let a browser
// submit a form.

import { fieldError } from '../lib/api.js';
import { createElement, el, render } from '../lib/dom.js';
import { refresh } from '../lib/view_state.js';
import { code } from './layout.js';
import { showStatus } from './status_message.js';

let lastFormId = 0;

/**
 * Describes a field. Options other than these are attributes of its input:
 *
 * - `help`: a text below it
 * - `options`: pairs of a value and a title, for a drop-down list
 * - `suggestions`: values that a browser offers
 * - `rows`: the height of a text of several lines
 * - `quantity`: `DURATION`, `SIZE` or `COUNT`, for a value that is a number or null
 * - `editor`: a function that returns the input for its attributes
 */
export const field = (name, label, options = {}) => ({ name, label, options, isField: true });

/** A field whose stored value the broker never returns. */
export function secretField(setting, name, label, options = {}) {
  const attributes = { type: 'password', autocomplete: 'new-password', ...options };
  if (!setting?.secrets.includes(name)) {
    return field(name, label, attributes);
  }
  const help = 'Stored, and not shown. Leave it empty to keep it';
  return field(name, label, { ...attributes, required: false, placeholder: '', help });
}

function nextFormId() {
  lastFormId += 1;
  return `form-${lastFormId}`;
}

function dropDownList(attributes, options, selected) {
  const all = [...options];
  // Otherwise the browser would select the first option, and saving would change the value
  // unnoticed.
  if (selected !== '' && !options.some(([value]) => value === selected)) {
    all.push([selected, selected]);
  }
  return el(
    'select',
    attributes,
    all.map(([value, title]) => el('option', { value, selected: value === selected }, title)),
  );
}

/** @param {Record<string, any>} attributes */
function input({ options, suggestions, rows, quantity, editor, ...attributes }, value) {
  const text = quantity ? quantity.format(value) : (value ?? '');
  const common = {
    autocomplete: 'off',
    autocapitalize: 'none',
    spellcheck: 'false',
    ...attributes,
  };
  if (editor) {
    return editor({ ...common, rows }, text);
  }
  if (options) {
    return dropDownList(attributes, options, text);
  }
  if (rows) {
    return el('textarea', { ...common, rows }, text);
  }
  if (!suggestions) {
    return el('input', { ...common, value: text });
  }

  const list = `${attributes.id}-list`;
  const suggested = suggestions.map((suggestion) => el('option', { value: suggestion }));
  return [el('input', { ...common, list, value: text }), el('datalist', { id: list }, suggested)];
}

/** The text below a field: its error if it has one, and otherwise its help. */
function fieldNote(id, errorText, help) {
  if (errorText) {
    return el('p', { class: 'error', id, role: 'alert' }, errorText);
  }
  return help ? el('small', { id }, help) : null;
}

function drawField(
  { name, label, options: { help, ...options } },
  { formId, values, typed, error },
) {
  const inputId = `${formId}-${name}`;
  const isInvalid = error?.field === name;
  const errorText = isInvalid ? `${label}: ${error.message.replace(`${name}: `, '')}` : null;
  const note = fieldNote(`${inputId}-note`, errorText, help);

  const attributes = {
    ...options,
    name,
    id: inputId,
    'aria-invalid': isInvalid && 'true',
    'aria-describedby': note && `${inputId}-note`,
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
    note,
  );
}

/**
 * Creates a form, and returns its DOM element.
 *
 * @param {object} options
 * @param {string} [options.id]
 * @param {any} options.fields A list of fields and other elements, or a function that returns one
 *   for the values so far.
 * @param {Record<string, any>} [options.values] The initial values.
 * @param {string} options.button The title of the button that submits the form.
 * @param {boolean} [options.isDestructive]
 * @param {any} [options.otherButtons]
 * @param {Function} options.submit Is called with the values of the visible fields, and the `value`
 *   of the button that was pressed. If it fails, the input stays, and the error is shown at the
 *   field that it names.
 * @param {string} [options.initialError]
 */
export function form({
  id = nextFormId(),
  fields,
  values = {},
  button,
  isDestructive,
  otherButtons,
  submit,
  initialError,
}) {
  const typed = {};
  let error = initialError ? fieldError('', initialError) : null;
  let isBusy = false;

  function visibleItems() {
    const items = typeof fields === 'function' ? fields({ ...values, ...typed }) : fields;
    return items.flat().filter(Boolean);
  }

  function draw() {
    const items = visibleItems();
    const state = { formId: id, values, typed, error };
    const isGeneralError = error && !items.some(({ name }) => name && name === error.field);
    const submitButton = el(
      'button',
      {
        type: 'submit',
        class: isDestructive ? 'destructive' : 'primary',
        'aria-busy': isBusy && 'true',
      },
      button,
    );
    render(
      root,
      items.map((item) => (item.isField ? drawField(item, state) : item)),
      isGeneralError &&
        el('p', { class: 'error wide', role: 'alert', key: 'error' }, `Error: ${error.message}`),
      el('div', { class: 'buttons wide', key: 'buttons' }, submitButton, otherButtons),
    );
  }

  function readValue({ name, options: { quantity } }) {
    const text = root.elements.namedItem(name).value;
    const value = quantity ? quantity.parse(text) : text;
    if (Number.isNaN(value)) {
      throw fieldError(name, `write ${quantity.example}`);
    }
    return value;
  }

  function readValues() {
    const visibleFields = visibleItems().filter(({ isField }) => isField);
    return Object.fromEntries(visibleFields.map((field) => [field.name, readValue(field)]));
  }

  async function onsubmit(event) {
    event.preventDefault();
    if (isBusy) {
      return;
    }
    error = null;
    isBusy = true;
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

  function oninput({ target }) {
    typed[target.name] = target.value;
    draw();
  }

  const root = createElement(
    el('form', { id, class: 'fields', method: 'post', onsubmit, oninput }),
  );
  draw();
  return root;
}

/** Copies a text that is also selected in the page, and returns whether that has succeeded. */
async function copyToClipboard(text) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    // Browsers offer `navigator.clipboard` only with TLS or on localhost.
    return document.execCommand('copy');
  }
}

/** A text with a button that copies it: a key, a link or commands. */
export function copyBox(label, text) {
  async function onclick({ target }) {
    getSelection().selectAllChildren(target.parentElement.querySelector('code'));
    const isCopied = await copyToClipboard(text);
    showStatus(isCopied ? 'Copied.' : 'The text is selected. Copy it with the keyboard.');
  }

  return el(
    'div',
    { class: 'copy-box', key: text },
    label && el('p', {}, label),
    code(text),
    el('button', { type: 'button', onclick }, 'Copy'),
  );
}
