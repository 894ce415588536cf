// The message at the bottom of the page, which tells the result of an action.

import { el, render } from '../lib/dom.js';
import { refresh } from '../lib/view_state.js';

const VISIBLE_MS = 6000;

let timer = 0;

function statusMessage(text, level) {
  const dismiss = el('button', { type: 'button', onclick: () => showStatus('') }, 'Dismiss');
  return el('p', { 'data-level': level }, el('span', {}, text), dismiss);
}

function display(message) {
  const root = document.getElementById('status');
  // A dialog covers everything outside of it.
  const parent = document.querySelector('dialog[open]') ?? document.body;
  if (root.parentElement !== parent) {
    parent.append(root);
  }

  clearTimeout(timer);
  render(root, message);
}

/** Shows a text for some seconds. An empty text removes the present message. */
export function showStatus(text) {
  display(text && statusMessage(text, 'ok'));
  if (text) {
    timer = setTimeout(() => showStatus(''), VISIBLE_MS);
  }
}

/** Shows a warning until the user closes it. */
export function showWarning(text) {
  display(statusMessage(text, 'warning'));
}

/** Shows an error until the user closes it. */
function showError(error) {
  display(statusMessage(`Error: ${error.message}`, 'critical'));
}

/** A button that runs an async function, and shows the text that it returns, or its error. */
export function actionButton(title, action, attributes = {}) {
  async function onclick({ currentTarget: button }) {
    if (button.hasAttribute('aria-busy')) {
      return;
    }
    button.setAttribute('aria-busy', 'true');
    try {
      const text = await action();
      if (typeof text === 'string') {
        showStatus(text);
      }
    } catch (error) {
      showError(error);
    }
    button.removeAttribute('aria-busy');
    refresh();
  }

  return el('button', { type: 'button', key: title, onclick, ...attributes }, title);
}
