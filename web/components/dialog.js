// Modal dialogs. One is open at a time.

import { createElement, el } from '../lib/dom.js';
import { form } from './form.js';
import { actionButton, showStatus } from './status_message.js';

export function closeDialog() {
  const dialog = document.querySelector('dialog');
  dialog?.close();
  if (dialog?.querySelector('#status')) {
    showStatus('');
  }
  dialog?.remove();
}

const closeButton = (title) => el('button', { type: 'button', onclick: closeDialog }, title);

export function openDialog(title, ...children) {
  closeDialog();

  function onclose() {
    if (dialog.isConnected) {
      closeDialog();
    }
  }

  const heading = el('h2', { id: 'dialog-title' }, title);
  const dialog = createElement(
    el('dialog', { 'aria-labelledby': 'dialog-title', onclose }, heading, children),
  );
  document.body.append(dialog);
  dialog.showModal();
}

/** Shows something until the user closes it. */
export function infoDialog(title, ...children) {
  return openDialog(title, children, el('div', { class: 'buttons' }, closeButton('Close')));
}

/**
 * Shows a form with the options of `form`. It closes when `submit` has succeeded, and shows the
 * text that that returns. It stays open if that returns an object with the text in `keepOpen`.
 */
export function formDialog(title, options) {
  async function submit(values, pressed) {
    const text = await options.submit(values, pressed);
    if (text?.keepOpen) {
      showStatus(text.keepOpen);
      return;
    }
    // `submit` may have opened another dialog.
    if (root.isConnected) {
      closeDialog();
    }
    if (typeof text === 'string') {
      showStatus(text);
    }
  }

  const root = form({
    ...options,
    submit,
    otherButtons: [options.otherButtons, closeButton('Cancel')],
  });
  openDialog(title, root);
}

/** A button that opens `formDialog`. `options` returns its options, and may be async. */
export function formButton(title, options, attributes = {}) {
  async function open() {
    const { title: dialogTitle = title, ...others } = await options();
    formDialog(dialogTitle, others);
  }

  return actionButton(title, open, attributes);
}

/** A button for an action that cannot be undone. `prompt` says what will be lost. */
export function confirmButton(title, prompt, submit) {
  return formButton(
    title,
    () => ({
      fields: [el('p', { class: 'wide' }, prompt)],
      button: title,
      isDestructive: true,
      submit,
    }),
    { class: 'opens-destructive' },
  );
}
