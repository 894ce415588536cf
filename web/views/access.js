// The view of access control: the current account, the sessions, and for administrators the users, keys and audit log.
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
  link,
  muted,
  properties,
  searchInput,
  small,
  tabs,
  whenLoaded,
} from '../components/layout.js';
import { actionButton } from '../components/status_message.js';
import { table } from '../components/table.js';
import { pollRange, selectedRange, timeRangePicker } from '../components/time_range.js';
import { currentUser, fieldError, get, isAuthRequired, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { COUNT, SIZE, formatTime } from '../lib/format.js';
import { may } from '../lib/session.js';
import { currentParameters, linkWith, poll, retain } from '../lib/view_state.js';
import { logIn, logOut, reloadTabs } from './login.js';

const LIST_INTERVAL_MS = 10000;
const MAX_AUDIT_RECORDS = 1000;
const ROOT = 'root';
/** The choices of the list of roles: a value, a title, and the permissions.
 * @type {[string, string, string[]][]} */
const ROLES = [
  ['viewer', 'Viewer: sees metrics, alerts and topics', ['viewer']],
  ['operator', 'Operator: also handles alerts and rules', ['viewer', 'write actions/alerts']],
  ['admin', 'Admin: may do everything', ['admin']],
  ['producer', 'Producer: sends metrics', ['producer']],
  ['consumer', 'Consumer: evaluates rules', ['consumer']],
  ['custom', 'Custom permissions', []],
];

const isAdministrator = () =>
  currentUser.unlimited ||
  currentUser.permissions.some((permission) => /^admin( |$)/.test(permission));
const pollList = (kind) => poll(`/${kind}`, null, () => get(`auth/${kind}`), LIST_INTERVAL_MS);
const permissionList = (permissions) =>
  el(
    'span',
    { class: 'permissions' },
    permissions.length
      ? permissions.map((permission) => el('code', {}, permission))
      : 'no permissions',
  );
const newPasswordField = (name, label, options) =>
  field(name, label, { type: 'password', autocomplete: 'new-password', minlength: 8, ...options });

/** Whether somebody is logged in as root, and the cluster has no user yet. */
export const needsFirstUser = () =>
  isAuthRequired() && currentUser.name === ROOT && pollList('users').value?.length === 0;

const grantFields = ({ role }) => [
  field('role', 'Role', { options: ROLES }),
  role === 'custom' &&
    field('permissions', 'Permissions', {
      rows: 4,
      help: 'One on each line: read, write, work or admin and a pattern, as in “write metrics/shop/#”; a role; or “machine NAME” for the agent of a host',
    }),
];
const LIMIT_FIELDS = [
  field('requests_per_second', 'Requests a second', {
    quantity: COUNT,
    help: 'Empty for no limit',
  }),
  field('bytes_per_second', 'Bytes a second', { quantity: SIZE }),
  field('connections', 'Connections', { quantity: COUNT }),
];

function permissionsOf({ role = '', permissions: text = '' }) {
  const list =
    role === 'custom'
      ? text
          .split('\n')
          .map((line) => line.trim())
          .filter(Boolean)
      : ROLES.find(([name]) => name === role)[2];
  if (list.length === 0) throw fieldError('permissions', 'write at least one permission');
  return list;
}

const showKey = ({ name, key }) =>
  infoDialog(`Key ${name}`, copyBox('Treat it like a password.', key));

async function showLoginLink(username) {
  const created = await send('POST', 'auth/links', { username });
  infoDialog(
    `Login link for ${username}`,
    copyBox('It can be used once, and expires in one hour.', created.link),
  );
}

function accountButtons(kind, { name, permissions, limits, built_in: isBuiltIn }) {
  const path = `auth/${kind}/${encodeURIComponent(name)}`;
  const role =
    ROLES.find(([, , granted]) => String(granted) === String(permissions))?.[0] ?? 'custom';
  const fields = (values) => [
    ...grantFields(values),
    LIMIT_FIELDS,
    kind === 'users' &&
      newPasswordField('password', 'New password', {
        help: 'Empty to keep it. A new one ends the user’s sessions',
      }),
  ];
  async function submit({ role: newRole, permissions: text, password, ...newLimits }) {
    await send('PATCH', path, {
      permissions: permissionsOf({ role: newRole, permissions: text }),
      limits: newLimits,
      password: password || undefined,
    });
    return `${name} is changed.`;
  }
  return buttons(
    formButton('Edit', () => ({
      title: `Edit ${name}`,
      fields,
      values: { ...limits, role, permissions: permissions.join('\n') },
      button: 'Save',
      submit,
    })),
    kind === 'users'
      ? actionButton('Login link', () => showLoginLink(name))
      : [
          actionButton('Show', async () => showKey(await get(path))),
          confirmButton(
            'Renew',
            `Give ${name} a new secret? Clients with the old one are refused at once.`,
            async () => showKey(await send('PATCH', path, { renew: true })),
          ),
        ],
    !isBuiltIn &&
      confirmButton('Delete', `Delete ${name}? Its access is revoked immediately.`, () =>
        send('DELETE', path),
      ),
  );
}

function accountsCard(kind, title, addButton) {
  const noteOf = (account) =>
    account.built_in
      ? `built-in: used by AKLight’s ${account.name}`
      : kind === 'users' && !account.has_password && 'no password';
  const limitsOf = ({ limits }) =>
    Object.entries(limits).map(([name, limit]) => small(`${limit} ${name.replaceAll('_', ' ')}`));
  return card(
    [title, addButton],
    whenLoaded(pollList(kind), (accounts) =>
      table({
        name: kind,
        rows: filterBySearch(accounts, ({ name, permissions }) => `${name} ${permissions}`),
        key: ({ name }) => name,
        empty: accounts.length ? 'Nothing matches.' : 'None yet.',
        columns: [
          ['Name', (account) => [account.name, small(noteOf(account))], 'name'],
          [
            'Permissions',
            (account) => [permissionList(account.permissions), limitsOf(account)],
            'text',
          ],
          ['', (account) => accountButtons(kind, account)],
        ],
      }),
    ),
  );
}

function usersView() {
  const fields = (values) => [
    field('username', 'Username', { required: true }),
    newPasswordField('password', 'Password', { help: 'Empty for a login link' }),
    ...grantFields(values),
  ];
  async function submit({ username, password, ...values }) {
    const { name } = await send('POST', 'auth/register', {
      username,
      password: password || undefined,
      permissions: permissionsOf(values),
    });
    return password ? `${name} is added.` : showLoginLink(name);
  }
  return accountsCard(
    'users',
    'Users',
    formButton('Add user', () => ({ fields, button: 'Add', submit }), { class: 'primary' }),
  );
}

function keysView() {
  const submit = async ({ id, ...values }) =>
    showKey(await send('POST', 'auth/keys', { id, permissions: permissionsOf(values) }));
  return accountsCard(
    'keys',
    'Keys',
    formButton(
      'Add key',
      () => ({
        fields: (values) => [field('id', 'Name', { required: true }), ...grantFields(values)],
        button: 'Add',
        submit,
      }),
      { class: 'primary' },
    ),
  );
}

/** Prompts root to create an administrator, and then continues as that user. */
function firstUserCard() {
  const submit = async ({ username, password }) => {
    const { session } = currentUser;
    await send('POST', 'auth/register', { username, password, permissions: ['admin'] });
    await logIn(username, password);
    // If this fails, root's session stays in the list, where it can be ended.
    await send('DELETE', `auth/sessions/${encodeURIComponent(session)}`).catch(() => {});
    reloadTabs();
  };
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
  const submit = async (passwords) => {
    await send('POST', 'auth/password', { username, ...passwords });
    // A new password ends all sessions of the user, and this one too.
    await logIn(username, passwords.new_password);
    reloadTabs();
  };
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

function accountView() {
  const { name, unlimited, permissions, session } = currentUser;
  const revoke = (id) =>
    id === session ? logOut() : send('DELETE', `auth/sessions/${encodeURIComponent(id)}`);
  return [
    card(
      ['Your account', name !== ROOT && passwordButton(name)],
      properties([
        ['Name', name],
        ['Permissions', unlimited ? 'all' : permissionList(permissions)],
      ]),
    ),
    card(
      'Sessions',
      whenLoaded(pollList('sessions'), (rows) =>
        table({
          name: 'sessions',
          rows,
          key: ({ id }) => id,
          columns: [
            ['User', (row) => [row.name, row.id === session && small('this browser')], 'name'],
            ['Since', ({ since }) => formatTime(since * 1000), 'num'],
            ['From', ({ from }) => from],
            ['', ({ id }) => actionButton('Revoke', () => revoke(id))],
          ],
        }),
      ),
    ),
  ];
}

function auditView() {
  const [range, { before }] = [selectedRange(1440), currentParameters()];
  const log = pollRange('audit', before, range, ({ from, to }) =>
    get('api/records', {
      match: '$SYS/audit',
      from,
      to: range.last ? undefined : to,
      before,
      limit: MAX_AUDIT_RECORDS,
    }),
  );
  return card(
    ['Audit log', timeRangePicker(range)],
    whenLoaded(log, ({ records, next }) => [
      table({
        name: 'audit',
        rows: filterBySearch(
          records.map(({ payload }) => payload),
          ({ account, from, action, reason, allowed }) =>
            `${account} ${from} ${action} ${reason ?? ''} ${allowed ? 'allowed' : 'refused'}`,
        ),
        empty: 'No matching entries in this time.',
        columns: [
          ['Time', ({ ts }) => formatTime(ts), 'num'],
          ['Account', ({ account, from }) => [account ?? 'not logged in', small(from)], 'num'],
          ['Action', ({ action }) => action, 'text'],
          [
            'Result',
            ({ allowed, reason, omitted }) => [
              badge(allowed ? 'ok' : 'warning', allowed ? 'allowed' : 'refused'),
              small(reason),
              omitted > 0 && small(`${omitted} earlier entries were omitted`),
            ],
            'text',
          ],
        ],
      }),
      buttons(
        before && link(linkWith({ before: '' }), 'Newest'),
        next && link(linkWith({ before: next }), 'Older'),
      ),
    ]),
  );
}

export function accessView(part) {
  if (!isAuthRequired())
    return [
      heading('Access'),
      emptyState(
        'Authentication is disabled',
        muted(
          'This broker has no accounts. Only clients on its own host can connect, unless it runs with --insecure.',
        ),
      ),
    ];
  /** @type {any[]} */
  const parts = [
    isAdministrator() && ['users', 'Users', usersView],
    isAdministrator() && ['keys', 'Keys', keysView],
    ['account', 'Your account', accountView],
    may('read', '$SYS/audit') && ['audit', 'Audit log', auditView],
  ].filter(Boolean);
  const [name, selected, view] = parts.find(([candidate]) => candidate === part) ?? parts[0];
  return [
    heading('Access', name !== 'account' && searchInput(`Filter ${selected.toLowerCase()}`)),
    needsFirstUser() && firstUserCard(),
    tabs(
      'Parts of access',
      selected,
      parts.map(([path, title]) => [title, `#/access/${path}`]),
    ),
    view(),
  ];
}
