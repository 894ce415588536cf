// The main script. It logs the browser in, and draws the navigation and the view that the URL names.
//
// If the broker responds to any request with status 401, the page drops all its data and shows the login form. The URL
// stays as it is, so the same view is shown after the login.

import { closeDialog } from './components/dialog.js';
import { openFinder } from './components/finder.js';
import { emptyState, heading, link } from './components/layout.js';
import { actionButton, showStatus } from './components/status_message.js';
import { clearCurrentUser, currentUser, isAuthRequired, onLoggedOut } from './lib/api.js';
import { el, render } from './lib/dom.js';
import {
  activeConsumers,
  isSilenced,
  pollAlerts,
  pollConsumers,
  pollServer,
  severityOf,
} from './lib/session.js';
import { currentPath, onRedraw, redraw } from './lib/view_state.js';
import { accessView, needsFirstUser } from './views/access.js';
import { alertsView } from './views/alerts.js';
import { clusterView } from './views/cluster.js';
import { connectView } from './views/connect.js';
import { consumersView } from './views/consumers.js';
import { containerView } from './views/container.js';
import { exploreView } from './views/explore.js';
import { hostView } from './views/host.js';
import { jobsView } from './views/jobs.js';
import { extractLinkToken, logInWithLink, logOut, loginForm } from './views/login.js';
import { overviewView } from './views/overview.js';
import { queuesView } from './views/queues.js';
import { settingsView } from './views/settings.js';
import { streamsView } from './views/streams.js';
import { topicsView } from './views/topics.js';

/** The groups of the navigation, with the first segment of each view's path, its title, and its function. That is called
 * with the other segments.
 * @type {[string, [string, string, Function][]][]} */
const GROUPS = [
  [
    'Monitor',
    [
      ['', 'Overview', overviewView],
      ['alerts', 'Alerts', alertsView],
      ['explore', 'Explore', exploreView],
    ],
  ],
  [
    'Data',
    [
      ['topics', 'Topics', topicsView],
      ['streams', 'Streams', streamsView],
      ['consumers', 'Consumers', consumersView],
      ['queues', 'Queues', queuesView],
      ['jobs', 'Jobs', jobsView],
    ],
  ],
  [
    'Admin',
    [
      ['settings', 'Settings', settingsView],
      ['connect', 'Connect', connectView],
      ['access', 'Access', accessView],
      ['cluster', 'Cluster', clusterView],
    ],
  ],
];
const ENTRIES = GROUPS.flatMap(([, entries]) => entries);
/** Views without an entry, each with the entry that they belong to.
 * @type {[string, string, Function][]} */
const OTHER_VIEWS = [
  ['h', '', hostView],
  ['c', '', containerView],
];
// How long the UI waits for its first response before it says so.
const CONNECT_NOTICE_DELAY_MS = 3000;

const [sidebar, notices, view] = ['sidebar', 'notices', 'view'].map((id) =>
  document.getElementById(id),
);
const main = document.querySelector('main');
// What is shown in place of all views while nobody is logged in.
let loginPage = null;
// Why the last login link has failed.
let linkError = '';
let isMenuOpen = false;

const find = () => openFinder(ENTRIES.map(([name, title]) => [title, `#/${name}`]));

function toggleTheme() {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme
    ? dataset.theme === 'dark'
    : matchMedia('(prefers-color-scheme: dark)').matches;
  dataset.theme = isDark ? 'light' : 'dark';
  // Storage may be disabled. Then the choice lasts only as long as the page.
  try {
    localStorage.setItem('theme', dataset.theme);
  } catch {}
}

function setMenuOpen(isOpen) {
  isMenuOpen = isOpen;
  redraw();
}

function navigation(selected, server, firing) {
  const entry = ([name, title, _view]) =>
    el(
      'a',
      {
        href: `#/${name}`,
        'data-view': name || 'overview',
        'aria-current': name === selected && 'page',
        onclick: () => setMenuOpen(false),
      },
      title,
      name === 'alerts' &&
        firing.length > 0 &&
        el('span', { class: 'count', 'data-level': severityOf(firing[0]) }, firing.length),
    );
  return [
    el(
      'button',
      { type: 'button', class: 'skip-link', onclick: () => main.focus() },
      'Skip to content',
    ),
    el(
      'a',
      { class: 'brand', href: '#/' },
      el('img', { src: 'page/icon.svg', width: 22, height: 22, alt: '' }),
      'AKLight',
    ),
    el(
      'nav',
      { 'aria-label': 'Views', 'data-open': isMenuOpen },
      el(
        'button',
        { type: 'button', class: 'find', onclick: find },
        'Go to … ',
        el('kbd', {}, 'Ctrl K'),
      ),
      GROUPS.map(([title, entries]) =>
        el('div', { class: 'nav-group' }, el('p', {}, title), entries.map(entry)),
      ),
      el(
        'div',
        { class: 'nav-footer' },
        el(
          'span',
          { id: 'connection', role: 'status', 'data-level': server.error ? 'warning' : 'ok' },
          server.error ? 'reconnecting' : server.value && 'live',
        ),
        isAuthRequired() && [
          el(
            'a',
            { id: 'account', href: '#/access/account', onclick: () => setMenuOpen(false) },
            currentUser.name,
          ),
          actionButton('Log out', logOut, { id: 'logout' }),
        ],
        el('button', { type: 'button', onclick: toggleTheme }, 'Light or dark'),
      ),
    ),
    el(
      'button',
      {
        type: 'button',
        class: 'menu-button',
        'aria-expanded': String(isMenuOpen),
        onclick: () => setMenuOpen(!isMenuOpen),
      },
      isMenuOpen ? 'Close' : 'More',
    ),
  ];
}

const notice = (id, level, ...children) =>
  el('p', { id, key: id, class: 'notice', 'data-level': level, role: 'status' }, children);
const plaintextNotice = () =>
  !isSecureContext &&
  notice(
    'plaintext',
    'warning',
    el('b', {}, 'This connection is not encrypted.'),
    ' Others on the network can read your password and your session. ',
    el('code', {}, 'AKLIGHT_TLS=required'),
    ' turns on HTTPS.',
  );

function sessionNotices({ value, error }, selected) {
  const isSlow = !value && performance.now() > CONNECT_NOTICE_DELAY_MS;
  return [
    currentUser?.insecure &&
      notice(
        'insecure',
        'critical',
        el('b', {}, 'This broker runs with --insecure.'),
        ' Anyone who can reach it can read, change and delete all data without authentication.',
      ),
    isAuthRequired() && plaintextNotice(),
    needsFirstUser() &&
      selected !== 'access' &&
      notice(
        'first-user',
        'info',
        'You are logged in as root, and no users exist yet. ',
        link('#/access', 'Create an admin account'),
      ),
    error
      ? notice(
          'notice',
          'warning',
          `Disconnected: ${error.message}. `,
          value && 'Showing the last data received.',
        )
      : isSlow && notice('notice', 'warning', 'Waiting for a response from the broker.'),
    !error &&
      currentUser &&
      pollConsumers().value &&
      activeConsumers().length === 0 &&
      notice(
        'alerting-warning',
        'critical',
        'Alerting inactive: no consumer is running or making progress. Check the consumer’s log, or start one with: aklight consumer',
      ),
  ];
}

function drawPage() {
  document.body.classList.toggle('logged-out', Boolean(loginPage));
  if (loginPage) {
    render(sidebar);
    render(notices, plaintextNotice());
    render(view, loginPage);
    document.title = 'Log in · AKLight';
    return;
  }
  const [name, ...segments] = currentPath();
  const [, selected = name, drawView = null] = OTHER_VIEWS.find(([other]) => other === name) ?? [
    name,
    name,
    ENTRIES.find(([entry]) => entry === name)?.[2],
  ];
  const server = pollServer();
  const firing =
    (currentUser && pollAlerts().value?.firing.filter((alert) => !isSilenced(alert))) ?? [];
  render(sidebar, navigation(selected, server, firing));
  render(notices, sessionNotices(server, selected));
  // Views depend on the user's permissions and on the broker's clock. The key keeps elements from being reused.
  const content =
    currentUser &&
    server.value &&
    (drawView
      ? drawView(...segments)
      : [
          heading('Not found'),
          emptyState('There is no such view', link('#/', 'Go to the overview')),
        ]);
  render(view, el('div', { class: 'stack-large', key: currentPath().join('/') }, content));
  document.title = `${firing.length ? `(${firing.length}) ` : ''}${[view.querySelector('h1')?.textContent, 'AKLight'].filter(Boolean).join(' · ')}`;
}

function showLoginPage(content) {
  loginPage = content;
  clearCurrentUser();
  closeDialog();
  showStatus('');
  redraw();
}

/** Follows a login link, and then starts the UI. */
async function followLink(token) {
  const showWaiting = (text) => showLoginPage(el('p', { class: 'message', role: 'status' }, text));
  showWaiting('Logging in …');
  linkError = await logInWithLink(token, (reason) =>
    showWaiting(`Waiting for the broker: ${reason}`),
  );
  loginPage = null;
  redraw();
}

function onNavigation(oldHash) {
  const token = extractLinkToken(oldHash);
  if (token !== null) followLink(token);
  else if (String(currentPath(oldHash)) !== String(currentPath())) {
    closeDialog();
    scrollTo(0, 0);
    main.focus({ preventScroll: true });
  }
  redraw();
}

addEventListener('hashchange', ({ oldURL }) => onNavigation(new URL(oldURL).hash));
addEventListener('keydown', (event) => {
  const isTyping =
    event.target instanceof Element && event.target.closest('input, textarea, select, dialog');
  const filter = document.getElementById('filter');
  if (loginPage || event.altKey) return;
  if (event.key === 'k' && (event.ctrlKey || event.metaKey)) find();
  else if (event.key === '/' && !isTyping && !event.ctrlKey && !event.metaKey)
    filter ? filter.focus() : find();
  else return;
  event.preventDefault();
});
onLoggedOut((reason) => {
  if (loginPage) return;
  showLoginPage(loginForm(currentUser ? `You were logged out: ${reason}` : linkError));
  setTimeout(() => view.querySelector('input')?.focus());
});
onRedraw(drawPage);

// The text of index.html is for a page whose scripts have not been loaded.
[notices, view].forEach((element) => element.replaceChildren());
const linkToken = extractLinkToken();
if (linkToken === null) redraw();
else followLink(linkToken);
setTimeout(redraw, CONNECT_NOTICE_DELAY_MS);
