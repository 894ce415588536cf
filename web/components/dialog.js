// Modal dialogs. One is open at a time.

import { createElement, el } from '../lib/dom.js';
import { form } from './form.js';
import { actionButton, showStatus } from './status_message.js';

export function closeDialog() {
  const dialog = document.querySelector('dialog');
  dialog?.close();
  if (dialog?.querySelector('#status')) showStatus('');
  dialog?.remove();
}

const closeButton = (title) => el('button', { type: 'button', onclick: closeDialog }, title);

export function openDialog(title, ...children) {
  closeDialog();
  const dialog = createElement(
    el(
      'dialog',
      { 'aria-labelledby': 'dialog-title', onclose: () => dialog.isConnected && closeDialog() },
      el('h2', { id: 'dialog-title' }, title),
      children,
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
}

/** Shows something until the user closes it. */
export const infoDialog = (title, ...children) =>
  openDialog(title, children, el('div', { class: 'buttons' }, closeButton('Close')));

/** Shows a form with the options of `form`. It closes when `submit` has succeeded, and shows the text that that returns. */
export function formDialog(title, options) {
  const submit = async (values, pressed) => {
    const text = await options.submit(values, pressed);
    // `submit` may have opened another dialog.
    if (root.isConnected) closeDialog();
    if (typeof text === 'string') showStatus(text);
  };
  const root = form({
    ...options,
    submit,
    otherButtons: [options.otherButtons, closeButton('Cancel')],
  });
  openDialog(title, root);
}

/** A button that opens `formDialog`. `options` returns its options, and may be async. */
export const formButton = (title, options, attributes = {}) =>
  actionButton(
    title,
    async () => {
      const { title: dialogTitle = title, ...others } = await options();
      formDialog(dialogTitle, others);
    },
    attributes,
  );

/** A button for an action that cannot be undone. `prompt` says what will be lost. */
export const confirmButton = (title, prompt, submit) =>
  formButton(title, () => ({
    fields: [el('p', { class: 'wide' }, prompt)],
    button: title,
    isDestructive: true,
    submit,
  }));
