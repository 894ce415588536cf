// The forms for logins and accounts. A script sends their values, because the content security policy does not let a
// browser submit a form.

import { el, setText } from '../lib/dom.js';

/** Creates an input with its label. */
export function field(label, properties) {
  return el('label', { class: 'field' }, label, el('input', { autocomplete: 'off', autocapitalize: 'none', spellcheck: 'false', ...properties }));
}

/** Creates a form. `submit` is called with the values by name, and its error is shown. `initialError` is shown until
 * then. */
export function form({ id, fields, button, submit, initialError = '' }) {
  const errorLine = el('p', { class: 'error', role: 'alert' }, initialError);
  const submitButton = el('button', { type: 'submit', class: 'primary' }, button);
  const onsubmit = async (event) => {
    event.preventDefault();
    submitButton.disabled = true;
    setText(errorLine, '');
    try {
      await submit(Object.fromEntries(new FormData(root)));
    } catch (error) {
      setText(errorLine, `Error: ${error.message}`);
    }
    submitButton.disabled = false;
  };
  const root = el('form', { id, class: 'fields', method: 'post', onsubmit }, fields, submitButton, errorLine);
  return root;
}

/** Creates a box that shows a key or a link, with a button that copies it. */
export function secretBox(title, text) {
  const input = el('input', { readonly: true, value: text, 'aria-label': title, onfocus: () => input.select() });
  const copy = el('button', { type: 'button', onclick: async () => setText(copy, await copyToClipboard(input) ? 'Copied' : 'Copy manually') }, 'Copy');
  const hide = el('button', { type: 'button', onclick: () => root.remove() }, 'Hide');
  const root = el('div', { class: 'secret', role: 'status' }, el('p', {}, title), input, copy, hide);
  return root;
}

async function copyToClipboard(input) {
  input.select();
  try {
    await navigator.clipboard.writeText(input.value);
    return true;
  } catch {
    // Browsers offer `navigator.clipboard` only with TLS or on localhost.
    return document.execCommand('copy');
  }
}
