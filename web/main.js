// The main script. It selects the view that the address names, updates what all views share, and redraws the page at
// regular intervals.
//
// If the broker answers any request with status 401, the page drops all its data and shows the login form. The address
// stays as it is, so the same view is shown after the login.

import { Access, needsFirstUser } from './access.js';
import { Alerts } from './alerts.js';
import { forgetMe, identify, isClosed, me, pause, whenLoggedOut } from './api.js';
import { Cluster } from './cluster.js';
import { ContainerView } from './container.js';
import { el, setAttribute, setText } from './dom.js';
import { HostView } from './host.js';
import { Jobs } from './jobs.js';
import { follow, logOut, loginForm, takeToken } from './login.js';
import { Overview } from './overview.js';
import { Own } from './own.js';
import { Queues } from './queues.js';
import { Store } from './store.js';
import { Stream } from './stream.js';
import { NOBODY } from './watching.js';

// The interval in milliseconds at which the page is redrawn. By default, samples arrive once a second.
const BEAT = 500;
// How long in milliseconds the page waits to learn who is logged in. Then it starts, and says what it is waiting for.
const PATIENCE = 2000;

const main = document.getElementById('main');
const notice = document.getElementById('notice');
const link = document.getElementById('link');
const watch = document.getElementById('watch');
const who = document.getElementById('who');
const logout = document.getElementById('logout');
const invite = document.getElementById('invite');
const nav = document.querySelector('nav');
// These three are null while nobody is logged in.
let store = null;
let stream = null;
let view = null;
// The present attempt to enter the page, with the reason why its link failed. It is null while the form is shown.
let entry = null;
let isInvited = false;

function decoded(part) {
  // The address may have been truncated or mistyped.
  try { return decodeURIComponent(part); } catch { return part; }
}

function named() {
  const [place] = location.hash.split('?');
  const [name, ...rest] = place.replace(/^#\/?/, '').split('/').map(decoded);
  if (name === 'c' && rest.length === 2) return ['overview', () => new ContainerView(store, rest)];
  if (name === 'h' && rest.length === 1) return ['overview', () => new HostView(store, rest)];
  if (name === 'metrics') return ['metrics', () => new Own(store)];
  if (name === 'alerts') return ['alerts', () => new Alerts(store)];
  if (name === 'queues') return ['queues', () => new Queues(store)];
  if (name === 'jobs') return ['jobs', () => new Jobs(store)];
  if (name === 'cluster') return ['cluster', () => new Cluster(store)];
  if (name === 'access') return ['access', () => new Access()];
  return ['overview', () => new Overview(store)];
}

function show() {
  const [name, make] = named();
  view?.end?.();
  view = make();
  for (const place of document.querySelectorAll('.bar [data-view]')) {
    setAttribute(place, 'aria-current', place.dataset.view === name ? 'page' : null);
  }
  main.replaceChildren(view.root);
  scrollTo(0, 0);
  draw();
}

function draw() {
  if (!view) return;
  const firing = store.inState('firing').filter((alert) => !store.handling(alert).muted).length;
  const count = document.getElementById('firing');
  setText(count, String(firing));
  count.hidden = firing === 0;
  const unwatched = store.ready && !store.forbidden.has('consumers/+') && !store.watchers().some(({ works }) => works);
  setText(watch, unwatched ? NOBODY : '');
  watch.hidden = !unwatched;
  invite.hidden = !isInvited || view instanceof Access;
  document.title = `${firing ? `(${firing}) ` : ''}${view.title} · AKLight`;
  if (document.visibilityState === 'visible') view.update();
}

/** Shows the state of the connection: whether it works, why it does not, and whether the data could be loaded
 * anyway. */
function tell(isUp, why, isFresh) {
  const hasNoStream = store.isAllForbidden();
  setText(link, hasNoStream ? '' : isUp ? 'live' : 'reconnecting');
  link.dataset.up = isUp;
  const shown = isFresh ? 'The page loads the data again every few seconds.' : 'The page shows the last data that it received.';
  setText(notice, isUp ? '' : `Not connected: ${why}. ${store.ready ? shown : ''}`);
  notice.hidden = isUp || hasNoStream;
  draw();
}

/** Shows who is logged in, and the warning of an insecure broker. */
function showAccount() {
  const name = isClosed() ? me.name : '';
  setText(who.firstChild, name.slice(0, 1));
  setText(who.lastChild, name);
  who.hidden = !name;
  logout.hidden = !name;
  document.getElementById('insecure').hidden = !me?.insecure;
}

async function checkInvitation() { isInvited = await needsFirstUser().catch(() => false); }

/** Loads the account and the data. Returns whether the account may read the live stream. */
async function begin(into) {
  const wasKnown = me !== null;
  await identify();
  if (store !== into) return false;
  showAccount();
  if (view && !wasKnown && isClosed()) show();
  await into.load();
  await checkInvitation();
  return !into.isAllForbidden();
}

function start() {
  store = new Store();
  store.listeners.add((record) => view?.take?.(record));
  nav.hidden = false;
  showAccount();
  show();
  stream = new Stream({ begin: () => begin(store), take: (records) => store.takeAll(records), tell });
}

/** Drops all data, and shows `instead`. */
function stop(instead) {
  stream?.end();
  view?.end?.();
  [store, stream, view] = [null, null, null];
  forgetMe();
  showAccount();
  for (const part of [nav, notice, watch, invite]) part.hidden = true;
  setText(link, '');
  document.title = 'AKLight';
  main.replaceChildren(instead);
}

/** Follows a login link, if there is a `token`, and starts the page. */
async function enter(token) {
  const own = { trouble: '' };
  entry = null;
  if (token !== null) {
    const waiting = el('p', { class: 'none', role: 'status' }, 'Logging in …');
    stop(waiting);
    own.trouble = await follow(token, (why) => setText(waiting, `Logging in as soon as the broker is ready: ${why}`));
    // Another link was opened meanwhile.
    if (!waiting.isConnected) return;
  }
  entry = own;
  // The stream reports all errors except status 401.
  await Promise.race([identify().catch(() => {}), pause(PATIENCE)]);
  if (entry === own) start();
}

function askForLogin(why) {
  if (!entry) return;
  const form = loginForm(me ? `You were logged out: ${why}` : entry.trouble);
  entry = null;
  stop(form);
  document.title = 'Log in · AKLight';
  form.querySelector('input').focus();
}

function switchTheme() {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  dataset.theme = isDark ? 'light' : 'dark';
  // Storage may be disabled. Then the choice lasts only as long as the page.
  try { localStorage.setItem('theme', dataset.theme); } catch {}
}

addEventListener('hashchange', ({ oldURL }) => {
  const token = takeToken(new URL(oldURL).hash);
  if (token !== null) enter(token);
  if (!view) return;
  show();
  if (isInvited) checkInvitation();
  // If the browser scrolled to this element, the bar at the top would cover its beginning.
  main.focus({ preventScroll: true });
});
addEventListener('keydown', (event) => {
  const isTyping = event.target.closest?.('input, textarea, select');
  if (!view || event.key !== '/' || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  if (!view.focusFilter) location.hash = '#/';
  setTimeout(() => view?.focusFilter?.());
});
addEventListener('visibilitychange', draw);
document.getElementById('theme').addEventListener('click', switchTheme);
logout.addEventListener('click', () => logOut().catch((error) => {
  if (!view) return;
  setText(notice, `You are still logged in: ${error.message}`);
  notice.hidden = false;
}));
whenLoggedOut(askForLogin);

enter(takeToken());
setInterval(draw, BEAT);
