// Logs a browser in to a closed broker, with a link or with a password, and logs it out.
//
// The session is a cookie that scripts cannot read, and a secret that `api.js` stores. All tabs of a browser share
// them, so they are all reloaded when one of them logs in or out.

import { pause, send } from './api.js';
import { el } from './dom.js';
import { field, form } from './forms.js';
import { CLI } from './settings.js';

const LINK = '#login=';
// A link is tried once a second for five minutes, because it may be printed before the cluster has a leader.
const LINK_TRIES = 300;
const LINK_PAUSE = 1000;

const tabs = new BroadcastChannel(`session ${location.pathname}`);
tabs.onmessage = () => location.reload();

/** Reloads all tabs, after the session has changed. */
export function reloadTabs() {
  tabs.postMessage(true);
  location.reload();
}

/** Opens a session with a password. */
export function logIn(username, password) { return send('POST', 'auth/login', { username, password, session: true }); }

/** Ends the session of this browser. */
export async function logOut() {
  await send('POST', 'auth/logout', {});
  reloadTabs();
}

/** Returns the token of a login link, or null if the address is not such a link. The token is removed from the address
 * and from the tab's history, and the view `hash` takes its place. */
export function takeToken(hash = '') {
  if (!location.hash.startsWith(LINK)) return null;
  const token = location.hash.slice(LINK.length);
  history.replaceState(null, '', `${location.pathname}${location.search}${hash}`);
  return token;
}

/** Opens a session with the token of a link. Returns why that failed, or an empty text. `waits` is called with the
 * reason each time that the broker cannot answer yet. */
export async function follow(token, waits) {
  for (let tried = 1; ; tried += 1) {
    try {
      await send('POST', 'auth/link', { token });
      tabs.postMessage(true);
      return '';
    } catch (error) {
      const mayPass = error.status === undefined || error.status === 429 || error.status >= 500;
      if (!mayPass || tried === LINK_TRIES) return `The link did not log you in: ${error.message}`;
      waits(error.message);
    }
    await pause(LINK_PAUSE);
  }
}

/** Creates the login form. `why` says why it is shown. */
export function loginForm(why) {
  const fields = [
    field('Name', { name: 'username', autocomplete: 'username', required: true }),
    field('Password', { name: 'password', type: 'password', autocomplete: 'current-password', required: true }),
  ];
  const submit = async ({ username, password }) => {
    await logIn(username, password);
    reloadTabs();
  };
  return el('section', { class: 'card empty login' },
    el('h1', {}, 'Log in'),
    form({ id: 'login', fields, button: 'Log in', submit, trouble: why }),
    el('h2', {}, 'No password?'),
    el('p', { class: 'quiet' }, 'This command prints a link that logs you in. Run it on the broker’s machine:'),
    el('pre', {}, el('code', {}, `${CLI} users login-link`)));
}
