// The main script. It logs the browser in, and draws the navigation and the view that the URL
// names.
//
// If the broker responds to any request with status 401, the page drops all its data and shows the
// login form. The URL stays as it is, so the same view is shown after the login.

import { sendAlertAction } from './components/alert_list.js';
import { closeDialog } from './components/dialog.js';
import { openFinder } from './components/finder.js';
import { icon } from './components/icon.js';
import { emptyState, heading, link } from './components/layout.js';
import { actionButton, showStatus } from './components/status_message.js';
import { CLI } from './generated/settings.js';
import { clearCurrentUser, currentUser, isAuthRequired, onLoggedOut } from './lib/api.js';
import { el, render } from './lib/dom.js';
import { joinPresent } from './lib/format.js';
import {
  activeConsumers,
  channelErrors,
  isSilenced,
  may,
  mayChangeAlerts,
  pollAlerts,
  pollConsumers,
  pollServer,
  severityOf,
} from './lib/session.js';
import { currentPath, onRedraw, redraw } from './lib/view_state.js';
import { accessView, needsFirstUser } from './views/access.js';
import { alertsView } from './views/alerts.js';
import { checksView } from './views/checks.js';
import { clusterView } from './views/cluster.js';
import { connectView } from './views/connect.js';
import { consumersView } from './views/consumers.js';
import { containerView } from './views/container.js';
import { exploreView } from './views/explore.js';
import { containersView, hostsView } from './views/fleet.js';
import { hostView } from './views/host.js';
import { jobsView } from './views/jobs.js';
import { extractLinkToken, logInWithLink, loginForm, logOut } from './views/login.js';
import { logsView } from './views/logs.js';
import { overviewView } from './views/overview.js';
import { queuesView } from './views/queues.js';
import { settingsView } from './views/settings.js';
import { streamsView } from './views/streams.js';
import { topicsView } from './views/topics.js';

/**
 * A view.
 *
 * @typedef {object} Route
 * @property {string} name The first segment of its path.
 * @property {Function} draw Is called with the other segments.
 * @property {string} [title] The title of its entry in the navigation.
 * @property {string} [parent] For a view without an entry, the name of the entry that it belongs
 *   to.
 */

/**
 * The groups of the navigation.
 *
 * @type {{title: string, entries: Route[]}[]}
 */
const GROUPS = [
  {
    title: 'Monitor',
    entries: [
      { name: '', title: 'Overview', draw: overviewView },
      { name: 'hosts', title: 'Hosts', draw: hostsView },
      { name: 'containers', title: 'Containers', draw: containersView },
      { name: 'alerts', title: 'Alerts', draw: alertsView },
      { name: 'logs', title: 'Logs', draw: logsView },
      { name: 'checks', title: 'Checks', draw: checksView },
      { name: 'explore', title: 'Explore', draw: exploreView },
    ],
  },
  {
    title: 'Data',
    entries: [
      { name: 'topics', title: 'Topics', draw: topicsView },
      { name: 'streams', title: 'Streams', draw: streamsView },
      { name: 'consumers', title: 'Consumers', draw: consumersView },
      { name: 'queues', title: 'Queues', draw: queuesView },
      { name: 'jobs', title: 'Jobs', draw: jobsView },
    ],
  },
  {
    title: 'Admin',
    entries: [
      { name: 'settings', title: 'Settings', draw: settingsView },
      { name: 'connect', title: 'Connect', draw: connectView },
      { name: 'access', title: 'Access', draw: accessView },
      { name: 'cluster', title: 'Cluster', draw: clusterView },
    ],
  },
];
const ENTRIES = GROUPS.flatMap(({ entries }) => entries);
/** @type {Route[]} */
const OTHER_VIEWS = [
  { name: 'h', parent: 'hosts', draw: hostView },
  { name: 'c', parent: 'containers', draw: containerView },
];
// How long the UI waits for its first response before it says so.
const CONNECT_NOTICE_DELAY_MS = 3000;

const sidebar = document.getElementById('sidebar');
const notices = document.getElementById('notices');
const view = document.getElementById('view');

const main = document.querySelector('main');
// What is shown in place of all views while nobody is logged in.
let loginPage = null;
// Why the last login link has failed.
let linkError = '';
let isMenuOpen = false;

function find() {
  openFinder(ENTRIES.map(({ name, title }) => ({ title, href: `#/${name}` })));
}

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

function closeMenu() {
  setMenuOpen(false);
}

/** @param {Route} entry */
function navigationEntry({ name, title }, selected, firing) {
  const attributes = {
    href: `#/${name}`,
    'data-view': name || 'overview',
    'aria-current': name === selected && 'page',
    onclick: closeMenu,
  };
  const hasCount = name === 'alerts' && firing.length > 0;
  return el(
    'a',
    attributes,
    icon(name || 'overview'),
    title,
    hasCount && el('span', { class: 'count', 'data-level': severityOf(firing[0]) }, firing.length),
  );
}

function connectionStatus({ value, error }) {
  const attributes = { id: 'connection', role: 'status', 'data-level': error ? 'warning' : 'ok' };
  return el('span', attributes, error ? 'reconnecting' : value && 'live');
}

function navigationFooter(server) {
  const account = isAuthRequired() && [
    el('a', { id: 'account', href: '#/access/account', onclick: closeMenu }, currentUser.name),
    actionButton('Log out', logOut, { id: 'logout' }),
  ];
  const themeButton = el('button', { type: 'button', onclick: toggleTheme }, 'Theme');
  return el('div', { class: 'nav-footer' }, connectionStatus(server), account, themeButton);
}

function menuButton() {
  const attributes = {
    type: 'button',
    class: 'menu-button',
    'aria-expanded': String(isMenuOpen),
    onclick: () => setMenuOpen(!isMenuOpen),
  };
  return el('button', attributes, isMenuOpen ? 'Close' : 'More');
}

function navigation(selected, server, firing) {
  const groups = GROUPS.map(({ title, entries }) => {
    const links = entries.map((entry) => navigationEntry(entry, selected, firing));
    return el('div', { class: 'nav-group' }, el('p', {}, title), links);
  });
  const logo = el('img', { src: 'page/icon.svg', width: 22, height: 22, alt: '' });
  const findButton = el(
    'button',
    { type: 'button', class: 'find', onclick: find },
    'Go to … ',
    el('kbd', {}, 'Ctrl K'),
  );

  return [
    el(
      'button',
      { type: 'button', class: 'skip-link', onclick: () => main.focus() },
      'Skip to content',
    ),
    el('a', { class: 'brand', href: '#/' }, logo, 'AKLight'),
    el(
      'nav',
      { 'aria-label': 'Views', 'data-open': isMenuOpen },
      findButton,
      groups,
      navigationFooter(server),
    ),
    menuButton(),
  ];
}

function notice(id, level, ...children) {
  return el('p', { id, key: id, class: 'notice', 'data-level': level, role: 'status' }, children);
}

function plaintextNotice() {
  if (isSecureContext) {
    return null;
  }
  return notice(
    'plaintext',
    'warning',
    el('b', {}, 'This connection is not encrypted.'),
    ' Others on the network can read your password and your session. ',
    el('code', {}, 'AKLIGHT_TLS=required'),
    ' turns on HTTPS.',
  );
}

function insecureNotice() {
  if (!currentUser?.insecure) {
    return null;
  }
  return notice(
    'insecure',
    'critical',
    el('b', {}, 'This broker runs with --insecure.'),
    ' Anyone who can reach it can read, change and delete all data without authentication.',
  );
}

function firstUserNotice(selected) {
  if (!needsFirstUser() || selected === 'access') {
    return null;
  }
  return notice(
    'first-user',
    'info',
    'You are logged in as root, and no users exist yet. ',
    link('#/access', 'Create an admin account'),
  );
}

function connectionNotice({ value, error }) {
  if (error) {
    return notice(
      'notice',
      'warning',
      `Disconnected: ${error.message}. `,
      value && 'Showing the last data received.',
    );
  }
  const isSlow = !value && performance.now() > CONNECT_NOTICE_DELAY_MS;
  return isSlow && notice('notice', 'warning', 'Waiting for a response from the broker.');
}

/** In containers, a consumer is part of the installation, so the user must not start another. */
function consumerAdvice() {
  const container = /^(docker|podman) exec (?:-\S+ )*(\S+)/.exec(CLI);
  if (container) {
    return `See: ${container[1]} logs ${container[2]}`;
  }
  if (CLI.includes(' exec ')) {
    return 'See the log of the consumer’s container.';
  }
  return 'Check the consumer’s log, or start one with: aklight consumer';
}

function alertingNotice() {
  const isInactive = currentUser && pollConsumers().value && activeConsumers().length === 0;
  if (!isInactive) {
    return null;
  }
  return notice(
    'alerting-warning',
    'critical',
    `Alerting inactive: no consumer is running or making progress. ${consumerAdvice()}`,
  );
}

function channelNotice() {
  const errors = currentUser ? channelErrors() : [];
  if (errors.length === 0) {
    return null;
  }
  const retry = () =>
    sendAlertAction(
      { action: 'retry', rule: '+', match: '#' },
      'What has not arrived is sent again.',
    );
  return notice(
    'channel-warning',
    'critical',
    errors.map(({ channel, text }) => [el('b', {}, `The channel ${channel} fails:`), ` ${text}. `]),
    may('admin') && [link('#/settings/channels', 'Channels'), ' '],
    mayChangeAlerts() && actionButton('Retry now', retry),
  );
}

function sessionNotices(server, selected) {
  return [
    insecureNotice(),
    isAuthRequired() && plaintextNotice(),
    firstUserNotice(selected),
    connectionNotice(server),
    !server.error && alertingNotice(),
    !server.error && channelNotice(),
  ];
}

function notFoundView() {
  return [
    heading('Not found'),
    emptyState('There is no such view', link('#/', 'Go to the overview')),
  ];
}

/** @returns {Route} */
function routeOf(name) {
  return (
    [...ENTRIES, ...OTHER_VIEWS].find((route) => route.name === name) ?? {
      name,
      draw: notFoundView,
    }
  );
}

function unsilencedAlerts() {
  if (!currentUser) {
    return [];
  }
  const firing = pollAlerts().value?.firing ?? [];
  return firing.filter((alert) => !isSilenced(alert));
}

function setTitle(alertCount) {
  const title = joinPresent([view.querySelector('h1')?.textContent, 'AKLight'], ' · ');
  document.title = alertCount > 0 ? `(${alertCount}) ${title}` : title;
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
  const route = routeOf(name);
  const selected = route.parent ?? name;
  const server = pollServer();
  const firing = unsilencedAlerts();
  render(sidebar, navigation(selected, server, firing));
  render(notices, sessionNotices(server, selected));

  // Views depend on the user's permissions and on the broker's clock. The key keeps elements from
  // being reused.
  const content = currentUser && server.value ? route.draw(...segments) : null;
  render(view, el('div', { class: 'stack-large', key: currentPath().join('/') }, content));
  setTitle(firing.length);
}

function onKeyDown(event) {
  if (loginPage || event.altKey) {
    return;
  }

  const hasModifier = event.ctrlKey || event.metaKey;
  const isTyping =
    event.target instanceof Element && event.target.closest('input, textarea, select, dialog');
  if (event.key === 'k' && hasModifier) {
    find();
    event.preventDefault();
  } else if (event.key === '/' && !isTyping && !hasModifier) {
    const filter = document.getElementById('filter');
    if (filter) {
      filter.focus();
    } else {
      find();
    }
    event.preventDefault();
  }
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
  if (token !== null) {
    followLink(token);
  } else if (String(currentPath(oldHash)) !== String(currentPath())) {
    closeDialog();
    scrollTo(0, 0);
    main.focus({ preventScroll: true });
  }
  redraw();
}

addEventListener('hashchange', ({ oldURL }) => onNavigation(new URL(oldURL).hash));
addEventListener('keydown', onKeyDown);

onLoggedOut((reason) => {
  if (loginPage) {
    return;
  }
  showLoginPage(loginForm(currentUser ? `You were logged out: ${reason}` : linkError));
  setTimeout(() => view.querySelector('input')?.focus());
});

onRedraw(drawPage);

// The text of index.html is for a page whose scripts have not been loaded.
notices.replaceChildren();
view.replaceChildren();

const linkToken = extractLinkToken();

if (linkToken === null) {
  redraw();
} else {
  followLink(linkToken);
}

setTimeout(redraw, CONNECT_NOTICE_DELAY_MS);
