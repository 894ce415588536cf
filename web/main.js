// The main script. It selects the view that the URL names, updates what all views share, and redraws the page at
// regular intervals.
//
// If the broker responds to any request with status 401, the page drops all its data and shows the login form. The URL
// stays as it is, so the same view is shown after the login.

import { ALERTING_DOWN_TEXT } from './components/consumer_status.js';
import { clearCurrentUser, currentUser, isAuthRequired, loadCurrentUser, onLoggedOut, sleep } from './lib/api.js';
import { el, setAttribute, setText } from './lib/dom.js';
import { LiveUpdates } from './lib/live_updates.js';
import { Store } from './lib/store.js';
import { AccessView, needsFirstUser } from './views/access.js';
import { AlertsView } from './views/alerts.js';
import { ClusterView } from './views/cluster.js';
import { ContainerView } from './views/container.js';
import { CustomMetricsView } from './views/custom_metrics.js';
import { HostView } from './views/host.js';
import { JobsView } from './views/jobs.js';
import { extractLinkToken, logInWithLink, logOut, loginForm } from './views/login.js';
import { OverviewView } from './views/overview.js';
import { QueuesView } from './views/queues.js';

// By default, samples arrive once a second.
const REDRAW_INTERVAL_MS = 500;
// If the current user is still unknown after this time, the UI starts anyway and shows its connection status.
const IDENTIFY_TIMEOUT_MS = 2000;

const main = document.getElementById('main');
const notice = document.getElementById('notice');
const connection = document.getElementById('connection');
const alertingWarning = document.getElementById('alerting-warning');
const account = document.getElementById('account');
const logout = document.getElementById('logout');
const firstUserPrompt = document.getElementById('first-user');
const nav = document.querySelector('nav');
// These three are null while nobody is logged in.
let store = null;
let liveUpdates = null;
let view = null;
// The current login attempt, with the error of its link. It is null while the form is shown.
let loginAttempt = null;
let showsFirstUserPrompt = false;

function decodePathSegment(segment) {
  // The URL may have been truncated or mistyped.
  try { return decodeURIComponent(segment); } catch { return segment; }
}

/** @returns {[string, () => object]} The navigation entry that the URL names, and a function that creates its view. */
function route() {
  const [path] = location.hash.split('?');
  const [name, ...rest] = path.replace(/^#\/?/, '').split('/').map(decodePathSegment);
  if (name === 'c' && rest.length === 2) return ['overview', () => new ContainerView(store, rest[0], rest[1])];
  if (name === 'h' && rest.length === 1) return ['overview', () => new HostView(store, rest[0])];
  if (name === 'metrics') return ['metrics', () => new CustomMetricsView(store)];
  if (name === 'alerts') return ['alerts', () => new AlertsView(store)];
  if (name === 'queues') return ['queues', () => new QueuesView(store)];
  if (name === 'jobs') return ['jobs', () => new JobsView(store)];
  if (name === 'cluster') return ['cluster', () => new ClusterView(store)];
  if (name === 'access') return ['access', () => new AccessView()];
  return ['overview', () => new OverviewView(store)];
}

function showView() {
  const [name, createView] = route();
  view?.dispose?.();
  view = createView();
  for (const link of document.querySelectorAll('.navbar [data-view]')) {
    setAttribute(link, 'aria-current', link.getAttribute('data-view') === name ? 'page' : null);
  }
  main.replaceChildren(view.root);
  scrollTo(0, 0);
  render();
}

function render() {
  if (!view) return;
  const firing = store.alertsInState('firing').filter((alert) => !store.handlingOf(alert).muted).length;
  const count = document.getElementById('firing');
  setText(count, String(firing));
  count.hidden = firing === 0;
  const isAlertingDown = store.ready && !store.forbidden.has('consumers/+') && !store.consumerStatuses().some(({ isActive }) => isActive);
  setText(alertingWarning, isAlertingDown ? ALERTING_DOWN_TEXT : '');
  alertingWarning.hidden = !isAlertingDown;
  firstUserPrompt.hidden = !showsFirstUserPrompt || view instanceof AccessView;
  document.title = `${firing ? `(${firing}) ` : ''}${view.title} · AKLight`;
  if (document.visibilityState === 'visible') view.update();
}

/** Shows the state of the connection: whether it works, why it does not, and whether the data could be loaded
 * anyway. */
function showConnection(isConnected, reason, isFresh) {
  const hasNoStream = store.isAllForbidden();
  setText(connection, hasNoStream ? '' : isConnected ? 'live' : 'reconnecting');
  connection.dataset.connected = isConnected;
  const detail = isFresh ? 'Polling every few seconds instead.' : 'Showing the last data received.';
  setText(notice, isConnected ? '' : `Disconnected: ${reason}. ${store.ready ? detail : ''}`);
  notice.hidden = isConnected || hasNoStream;
  render();
}

/** Shows who is logged in, and the warning of an insecure broker. */
function showAccount() {
  const name = isAuthRequired() ? currentUser.name : '';
  setText(account.firstChild, name.slice(0, 1));
  setText(account.lastChild, name);
  account.hidden = !name;
  logout.hidden = !name;
  document.getElementById('insecure').hidden = !currentUser?.insecure;
  document.getElementById('plaintext').hidden = isSecureContext || !name;
}

async function checkFirstUser() { showsFirstUserPrompt = await needsFirstUser().catch(() => false); }

/** Loads the account and the data. Returns whether the account may read the live stream. */
async function loadState(targetStore) {
  const wasKnown = currentUser !== null;
  await loadCurrentUser();
  if (store !== targetStore) return false;
  showAccount();
  if (view && !wasKnown && isAuthRequired()) showView();
  await targetStore.load();
  await checkFirstUser();
  return !targetStore.isAllForbidden();
}

function start() {
  store = new Store();
  store.listeners.add((record) => view?.onRecord?.(record));
  nav.hidden = false;
  showAccount();
  showView();
  liveUpdates = new LiveUpdates({ loadState: () => loadState(store), onRecords: (records) => store.ingestAll(records), onStatus: showConnection });
}

/** Drops all data, and shows `content`. */
function stop(content) {
  liveUpdates?.dispose();
  view?.dispose?.();
  [store, liveUpdates, view] = [null, null, null];
  clearCurrentUser();
  showAccount();
  for (const element of [nav, notice, alertingWarning, firstUserPrompt]) element.hidden = true;
  setText(connection, '');
  document.title = 'AKLight';
  main.replaceChildren(content);
}

/** Follows a login link, if there is a `token`, and starts the UI. */
async function initialize(token) {
  const current = { linkError: '' };
  loginAttempt = null;
  if (token !== null) {
    const waiting = el('p', { class: 'message', role: 'status' }, 'Logging in …');
    stop(waiting);
    current.linkError = await logInWithLink(token, (reason) => setText(waiting, `Waiting for the broker: ${reason}`));
    // Another link was opened meanwhile.
    if (!waiting.isConnected) return;
  }
  loginAttempt = current;
  // The stream reports all errors except status 401.
  await Promise.race([loadCurrentUser().catch(() => {}), sleep(IDENTIFY_TIMEOUT_MS)]);
  if (loginAttempt === current) start();
}

function showLoginForm(reason) {
  if (!loginAttempt) return;
  const form = loginForm(currentUser ? `You were logged out: ${reason}` : loginAttempt.linkError);
  loginAttempt = null;
  stop(form);
  document.getElementById('plaintext').hidden = isSecureContext;
  document.title = 'Log in · AKLight';
  form.querySelector('input').focus();
}

function toggleTheme() {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  dataset.theme = isDark ? 'light' : 'dark';
  // Storage may be disabled. Then the choice lasts only as long as the page.
  try { localStorage.setItem('theme', dataset.theme); } catch {}
}

addEventListener('hashchange', ({ oldURL }) => {
  const token = extractLinkToken(new URL(oldURL).hash);
  if (token !== null) initialize(token);
  if (!view) return;
  showView();
  if (showsFirstUserPrompt) checkFirstUser();
  // If the browser scrolled to this element, the navigation bar would cover its beginning.
  main.focus({ preventScroll: true });
});
addEventListener('keydown', (event) => {
  const isTyping = event.target instanceof Element && event.target.closest('input, textarea, select');
  if (!view || event.key !== '/' || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  if (!view.focusFilter) location.hash = '#/';
  setTimeout(() => view?.focusFilter?.());
});
addEventListener('visibilitychange', render);
document.getElementById('theme').addEventListener('click', toggleTheme);
logout.addEventListener('click', () => logOut().catch((error) => {
  if (!view) return;
  setText(notice, `Logout failed: ${error.message}`);
  notice.hidden = false;
}));
onLoggedOut(showLoginForm);

initialize(extractLinkToken());
setInterval(render, REDRAW_INTERVAL_MS);
