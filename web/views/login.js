// Logs a browser in, with a link or with a password, and logs it out.
//
// The session is a cookie that scripts cannot read, and a secret that `api.js` stores. All tabs of
// a browser share them, so they are all reloaded when one of them logs in or out.

import { field, form } from '../components/form.js';
import { code, muted } from '../components/layout.js';
import { CLI } from '../generated/settings.js';
import { send, sleep } from '../lib/api.js';
import { el } from '../lib/dom.js';

const LINK_PREFIX = '#login=';
// A link is tried once a second for five minutes, because it may be printed before the cluster has
// a leader.
const MAX_LINK_ATTEMPTS = 300;
const LINK_RETRY_DELAY_MS = 1000;

const tabs = new BroadcastChannel(`session ${location.pathname}`);
tabs.onmessage = () => location.reload();

/** Reloads all tabs, after the session has changed. */
export function reloadTabs() {
  tabs.postMessage(true);
  location.reload();
}

/** Opens a session with a password. */
export function logIn(username, password) {
  return send('POST', 'auth/login', { username, password, session: true });
}

/** Ends the session of this browser. */
export async function logOut() {
  await send('POST', 'auth/logout', {});
  reloadTabs();
}

/**
 * Returns the token of a login link, or null if the URL is not such a link. The token is removed
 * from the URL and from the tab's history, and the view `hash` takes its place.
 */
export function extractLinkToken(hash = '') {
  if (!location.hash.startsWith(LINK_PREFIX)) {
    return null;
  }
  const token = location.hash.slice(LINK_PREFIX.length);
  history.replaceState(null, '', `${location.pathname}${location.search}${hash}`);
  return token;
}

/**
 * Opens a session with the token of a link. Returns why that failed, or an empty text. `onRetry` is
 * called with the reason each time that the broker is not ready.
 */
export async function logInWithLink(token, onRetry) {
  for (let attempt = 1; ; attempt += 1) {
    try {
      await send('POST', 'auth/link', { token });
      tabs.postMessage(true);
      return '';
    } catch (error) {
      const isTransient = error.status === undefined || error.status === 429 || error.status >= 500;
      if (!isTransient || attempt === MAX_LINK_ATTEMPTS) {
        return `Login link failed: ${error.message}`;
      }
      onRetry(error.message);
    }
    await sleep(LINK_RETRY_DELAY_MS);
  }
}

/** Creates the login form. `reason` is shown as its error. */
export function loginForm(reason) {
  const fields = [
    field('username', 'Username', { autocomplete: 'username', required: true }),
    field('password', 'Password', {
      type: 'password',
      autocomplete: 'current-password',
      required: true,
    }),
  ];

  async function submit({ username, password }) {
    await logIn(username, password);
    reloadTabs();
  }

  return el(
    'section',
    { class: 'card empty login' },
    el('h1', {}, 'Log in'),
    form({ id: 'login', fields, button: 'Log in', submit, initialError: reason }),
    el('h2', {}, 'No password?'),
    muted('Run this command on the broker’s host to get a login link:'),
    code(`${CLI} users login-link`),
  );
}
