// The view of access control: the current account, the sessions, and for administrators the users,
// keys and audit log.
//
// The broker decides what an account may see and change. This view only omits what would be denied.

import { confirmButton, formButton, infoDialog } from '../components/dialog.js';
import { copyBox, field, form } from '../components/form.js';
import {
  badge,
  buttons,
  card,
  emptyState,
  filterBySearch,
  heading,
  muted,
  pageLinks,
  properties,
  searchInput,
  small,
  tabs,
  whenLoaded,
} from '../components/layout.js';
import { actionButton } from '../components/status_message.js';
import { table } from '../components/table.js';
import { LAST_DAY, pollRange, selectedRange, timeRangePicker } from '../components/time_range.js';
import { currentUser, fieldError, get, isAuthRequired, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { COUNT, formatTime, SIZE } from '../lib/format.js';
import { may } from '../lib/session.js';
import { currentParameters, poll, retain } from '../lib/view_state.js';
import { logIn, logOut, reloadTabs } from './login.js';

const LIST_INTERVAL_MS = 10000;
const MAX_AUDIT_RECORDS = 1000;
const ROOT = 'root';
const READ_LOGS = 'read $logs/#';
// The roles of people that do not include logs.
const ROLES_WITHOUT_LOGS = ['viewer', 'operator'];
// The choices of the list of roles.
const ROLES = [
  { name: 'viewer', title: 'Viewer: sees metrics, alerts and topics', permissions: ['viewer'] },
  {
    name: 'operator',
    title: 'Operator: also handles alerts and rules',
    permissions: ['viewer', 'write actions/alerts'],
  },
  { name: 'admin', title: 'Admin: may do everything', permissions: ['admin'] },
  { name: 'producer', title: 'Agent: sends metrics', permissions: ['producer'] },
  { name: 'consumer', title: 'Consumer: evaluates rules', permissions: ['consumer'] },
  { name: 'custom', title: 'Custom permissions', permissions: [] },
];

function isAdministrator() {
  return (
    currentUser.unlimited ||
    currentUser.permissions.some((permission) => /^admin( |$)/.test(permission))
  );
}

const pollList = (kind) => poll(`/${kind}`, null, () => get(`auth/${kind}`), LIST_INTERVAL_MS);

function permissionList(permissions) {
  const items = permissions.map((permission) => el('code', {}, permission));
  return el('span', { class: 'permissions' }, items.length > 0 ? items : 'no permissions');
}

function newPasswordField(name, label, options) {
  return field(name, label, {
    type: 'password',
    autocomplete: 'new-password',
    minlength: 8,
    ...options,
  });
}

/** Whether somebody is logged in as root, and the cluster has no user yet. */
export function needsFirstUser() {
  return isAuthRequired() && currentUser.name === ROOT && pollList('users').value?.length === 0;
}

function grantFields({ role = ROLES[0].name }) {
  return [
    field('role', 'Role', { options: ROLES.map(({ name, title }) => [name, title]) }),
    ROLES_WITHOUT_LOGS.includes(role) &&
      field('logs', 'Logs', {
        options: [
          ['', 'May not read logs'],
          [READ_LOGS, 'May read all logs'],
        ],
        help: 'Logs often contain secrets',
      }),
    role === 'custom' &&
      field('permissions', 'Permissions', {
        rows: 4,
        help: 'One on each line: read, write, work or admin and a pattern, as in “write metrics/shop/#”; a role; or “host NAME” for the agent of a host',
      }),
  ];
}

const LIMIT_FIELDS = [
  field('requests_per_second', 'Requests a second', {
    quantity: COUNT,
    help: 'Empty for no limit',
  }),
  field('bytes_per_second', 'Bytes a second', { quantity: SIZE }),
  field('connections', 'Connections', { quantity: COUNT }),
];

/** Returns the permissions that the values of `grantFields` stand for. */
function permissionsOf({ role = '', logs = '', permissions: text = '' }) {
  if (role !== 'custom') {
    const { permissions } = ROLES.find(({ name }) => name === role);
    return logs ? [...permissions, logs] : permissions;
  }
  const permissions = text
    .split('\n')
    .map((line) => line.trim())
    .filter(Boolean);
  if (permissions.length === 0) {
    throw fieldError('permissions', 'write at least one permission');
  }
  return permissions;
}

function showKey({ name, key }) {
  return infoDialog(`Key ${name}`, copyBox('Treat it like a password.', key));
}

async function showLoginLink(username) {
  const created = await send('POST', 'auth/links', { username });
  infoDialog(
    `Login link for ${username}`,
    copyBox('It can be used once, and expires in one hour.', created.link),
  );
}

/** Returns the values of `grantFields` for some permissions. */
function grantValues(permissions) {
  const others = permissions.filter((permission) => permission !== READ_LOGS);
  const logs = others.length < permissions.length ? READ_LOGS : '';
  const isExact = ({ name, permissions: own }) =>
    String(own) === String(others) && (!logs || ROLES_WITHOUT_LOGS.includes(name));
  return { role: ROLES.find(isExact)?.name ?? 'custom', logs, permissions: permissions.join('\n') };
}

function editAccountButton(kind, account, path) {
  async function submit({ role, logs, permissions, password, ...limits }) {
    await send('PATCH', path, {
      permissions: permissionsOf({ role, logs, permissions }),
      limits,
      password: password || undefined,
    });
    return `${account.name} is changed.`;
  }

  const passwordField = newPasswordField('password', 'New password', {
    help: 'Empty to keep it. A new one ends the user’s sessions',
  });
  return formButton('Edit', () => ({
    title: `Edit ${account.name}`,
    fields: (values) => [...grantFields(values), LIMIT_FIELDS, kind === 'users' && passwordField],
    values: { ...account.limits, ...grantValues(account.permissions) },
    button: 'Save',
    submit,
  }));
}

function keyButtons(name, path) {
  const show = async () => showKey(await get(path));
  const renew = async () => showKey(await send('PATCH', path, { renew: true }));
  const prompt = `Give ${name} a new secret? Clients with the old one are refused at once.`;
  return [actionButton('Show', show), confirmButton('Renew', prompt, renew)];
}

function accountButtons(kind, account) {
  const { name } = account;
  const path = `auth/${kind}/${encodeURIComponent(name)}`;
  const prompt = `Delete ${name}? Its access is revoked immediately.`;
  return buttons(
    editAccountButton(kind, account, path),
    kind === 'users'
      ? actionButton('Login link', () => showLoginLink(name))
      : keyButtons(name, path),
    !account.built_in && confirmButton('Delete', prompt, () => send('DELETE', path)),
  );
}

function accountNote(kind, account) {
  if (account.built_in) {
    return `built-in: used by AKLight’s ${account.name}`;
  }
  return kind === 'users' && !account.has_password ? 'no password' : null;
}

function permissionsCell({ permissions, limits }) {
  const limitNotes = Object.entries(limits).map(([name, limit]) =>
    small(`${limit} ${name.replaceAll('_', ' ')}`),
  );
  return [permissionList(permissions), limitNotes];
}

function accountTable(kind, accounts) {
  return table({
    name: kind,
    rows: filterBySearch(accounts, ({ name, permissions }) => `${name} ${permissions}`),
    key: ({ name }) => name,
    empty: accounts.length ? 'Nothing matches.' : 'None yet.',
    columns: [
      {
        title: 'Name',
        cell: (account) => [account.name, small(accountNote(kind, account))],
        className: 'name',
      },
      { title: 'Permissions', cell: permissionsCell, className: 'text' },
      { title: '', cell: (account) => accountButtons(kind, account) },
    ],
  });
}

/** @param {'users' | 'keys'} kind */
function accountsCard(kind, title, addButton) {
  return card(
    [title, addButton],
    whenLoaded(pollList(kind), (accounts) => accountTable(kind, accounts)),
  );
}

function usersView() {
  async function submit({ username, password, ...values }) {
    const { name } = await send('POST', 'auth/register', {
      username,
      password: password || undefined,
      permissions: permissionsOf(values),
    });
    return password ? `${name} is added.` : showLoginLink(name);
  }

  const fields = (values) => [
    field('username', 'Username', { required: true }),
    newPasswordField('password', 'Password', { help: 'Empty for a login link' }),
    ...grantFields(values),
  ];
  const options = { fields, button: 'Add', submit };
  const addButton = formButton('Add user', () => options, { class: 'primary' });
  return accountsCard('users', 'Users', addButton);
}

function keysView() {
  async function submit({ id, ...values }) {
    showKey(await send('POST', 'auth/keys', { id, permissions: permissionsOf(values) }));
  }

  const fields = (values) => [field('id', 'Name', { required: true }), ...grantFields(values)];
  const options = { fields, button: 'Add', submit };
  const addButton = formButton('Add key', () => options, { class: 'primary' });
  return accountsCard('keys', 'Keys', addButton);
}

/** Prompts root to create an administrator, and then continues as that user. */
function firstUserCard() {
  async function submit({ username, password }) {
    const { session } = currentUser;
    await send('POST', 'auth/register', { username, password, permissions: ['admin'] });
    await logIn(username, password);
    // If this fails, root's session stays in the list, where it can be ended.
    await send('DELETE', `auth/sessions/${encodeURIComponent(session)}`).catch(() => {});
    reloadTabs();
  }

  const fields = [
    field('username', 'Username', { autocomplete: 'username', required: true }),
    newPasswordField('password', 'Password', { required: true, help: 'At least 8 characters' }),
  ];
  return card(
    'Create an admin account',
    muted(
      'You are logged in as root with a login link. With your own account, you log in with a password, and the audit log shows your name.',
    ),
    retain('first user', () => form({ id: 'first', fields, button: 'Create and log in', submit })),
  );
}

function passwordButton(username) {
  async function submit(passwords) {
    await send('POST', 'auth/password', { username, ...passwords });
    // A new password ends all sessions of the user, and this one too.
    await logIn(username, passwords.new_password);
    reloadTabs();
  }

  const fields = [
    el(
      'p',
      { class: 'muted wide' },
      'This logs you out in all other browsers. If you have no password yet, an administrator sets the first one.',
    ),
    // A password manager needs the name to know which of its entries changes.
    el('input', { name: 'username', autocomplete: 'username', value: username, hidden: true }),
    field('password', 'Current password', {
      type: 'password',
      autocomplete: 'current-password',
      required: true,
    }),
    newPasswordField('new_password', 'New password', {
      required: true,
      help: 'At least 8 characters',
    }),
  ];
  return formButton('Change password', () => ({ fields, button: 'Change', submit }));
}

function revokeSession(id) {
  if (id === currentUser.session) {
    return logOut();
  }
  return send('DELETE', `auth/sessions/${encodeURIComponent(id)}`);
}

function sessionTable(sessions) {
  return table({
    name: 'sessions',
    rows: sessions,
    key: ({ id }) => id,
    columns: [
      {
        title: 'User',
        cell: ({ id, name }) => [name, id === currentUser.session && small('this browser')],
        className: 'name',
      },
      { title: 'Since', cell: ({ since }) => formatTime(since * 1000), className: 'num' },
      { title: 'From', cell: ({ from }) => from },
      { title: '', cell: ({ id }) => actionButton('Revoke', () => revokeSession(id)) },
    ],
  });
}

function accountView() {
  const { name, unlimited, permissions } = currentUser;
  return [
    card(
      ['Your account', name !== ROOT && passwordButton(name)],
      properties([
        ['Name', name],
        ['Permissions', unlimited ? 'all' : permissionList(permissions)],
      ]),
    ),
    card('Sessions', whenLoaded(pollList('sessions'), sessionTable)),
  ];
}

function auditResultCell({ allowed, reason, omitted }) {
  return [
    allowed ? badge('ok', 'allowed') : badge('warning', 'refused'),
    small(reason),
    omitted > 0 && small(`${omitted} earlier entries were omitted`),
  ];
}

function auditTable(records) {
  const entries = records.map(({ payload }) => payload);
  const textOf = ({ account, from, action, reason, allowed }) =>
    `${account} ${from} ${action} ${reason ?? ''} ${allowed ? 'allowed' : 'refused'}`;
  return table({
    name: 'audit',
    rows: filterBySearch(entries, textOf),
    empty: 'No matching entries in this time.',
    columns: [
      { title: 'Time', cell: ({ ts }) => formatTime(ts), className: 'num' },
      {
        title: 'Account',
        cell: ({ account, from }) => [account ?? 'not logged in', small(from)],
        className: 'num',
      },
      { title: 'Action', cell: ({ action }) => action, className: 'text' },
      { title: 'Result', cell: auditResultCell, className: 'text' },
    ],
  });
}

function auditView() {
  const range = selectedRange(LAST_DAY);
  const { cursor } = currentParameters();
  const load = ({ from, to }) =>
    get('api/records', {
      match: '$SYS/audit',
      from,
      to: range.last ? undefined : to,
      cursor,
      limit: MAX_AUDIT_RECORDS,
    });
  const log = pollRange('audit', cursor, range, load);
  return card(
    ['Audit log', timeRangePicker(range)],
    whenLoaded(log, ({ records, next }) => [auditTable(records), pageLinks(next)]),
  );
}

/** Returns the parts that the user may see. The first one is the default. */
function visibleParts() {
  const parts = [];
  if (isAdministrator()) {
    parts.push(
      { name: 'users', title: 'Users', view: usersView },
      { name: 'keys', title: 'Keys', view: keysView },
    );
  }
  parts.push({ name: 'account', title: 'Your account', view: accountView });
  if (may('read', '$SYS/audit')) {
    parts.push({ name: 'audit', title: 'Audit log', view: auditView });
  }
  return parts;
}

export function accessView(part) {
  if (!isAuthRequired()) {
    return [
      heading('Access'),
      emptyState(
        'Authentication is disabled',
        muted(
          'This broker has no accounts. Only clients on its own host can connect, unless it runs with --insecure.',
        ),
      ),
    ];
  }

  const parts = visibleParts();
  const selected = parts.find(({ name }) => name === part) ?? parts[0];
  const links = parts.map(({ name, title }) => ({ title, href: `#/access/${name}` }));
  const filter =
    selected.name !== 'account' && searchInput(`Filter ${selected.title.toLowerCase()}`);
  return [
    heading('Access', filter),
    needsFirstUser() && firstUserCard(),
    tabs('Parts of access', selected.title, links),
    selected.view(),
  ];
}
