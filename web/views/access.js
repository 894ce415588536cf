// The view of access control: the current account, the sessions, and for administrators the users and keys.
//
// The broker decides what an account may see and change. This view only omits what would be denied.

import { field, form, secretBox } from '../components/forms.js';
import { currentUser, get, isAuthRequired, send } from '../lib/api.js';
import { el, setText, table } from '../lib/dom.js';
import { formatTime } from '../lib/format.js';
import { logIn, logOut, reloadTabs } from './login.js';

const POLL_INTERVAL_MS = 10000;
// The maximum number of rows of a list. The command line shows all.
const MAX_ROWS = 500;
const ROOT = 'root';
const ROLES = ['viewer', 'admin', 'producer', 'consumer', 'custom'];

const isAdministrator = () => currentUser.unlimited || currentUser.permissions.some((permission) => /^admin( |$)/.test(permission));
const card = (title, ...children) => el('section', { class: 'card padded access' }, el('h2', {}, title), ...children);
const permissionList = (permissions) => el('span', { class: 'permissions' }, permissions.length ? permissions.map((permission) => el('code', {}, permission)) : 'no permissions');
const newPasswordField = (label, name, required) => field(label, { name, type: 'password', autocomplete: 'new-password', minlength: 8, required });

/** Creates the list of roles, and the field for permissions that the style sheet shows for the role `custom`. */
const roleFields = () => [
  el('label', { class: 'field' }, 'Role', el('select', { name: 'role' }, ROLES.map((role) => el('option', { value: role }, role)))),
  field('Permissions (comma-separated)', { name: 'permissions', placeholder: 'write metrics/shop/#' }),
];

/** Returns the role or the permissions that were entered in `roleFields`. */
function permissionsOf(values) {
  const { role, permissions } = values;
  const list = role === 'custom' ? permissions.split(',').map((permission) => permission.trim()).filter(Boolean) : [role];
  if (list.length === 0) throw new Error('a custom role needs at least one permission');
  return list;
}

/** Returns whether somebody is logged in as root, and the cluster has no user yet. */
export async function needsFirstUser() {
  return isAuthRequired() && currentUser.name === ROOT && (await get('auth/users')).length === 0;
}

/** A card with a table of sessions, users or keys. */
class AccessList {
  /** `cells` returns the cells of one row. */
  constructor({ title, path, headers, cells }) {
    this.path = path;
    this.cells = cells;
    this.table = table([...headers, '']);
    this.note = el('p', { class: 'muted', role: 'status' });
    this.errorLine = el('p', { class: 'error', role: 'alert' });
    this.secretSlot = el('div');
    this.table.root.hidden = true;
    this.root = card(title, this.table.root, this.note, this.errorLine, this.secretSlot);
    this.root.dataset.list = path;
  }

  async load() {
    const requestToken = {};
    this.requestToken = requestToken;
    try {
      const items = await get(this.path);
      if (this.requestToken === requestToken) this.render(items);
    } catch (error) {
      setText(this.note, `Update failed: ${error.message}`);
    }
  }

  render(items) {
    setText(this.note, items.length > MAX_ROWS ? `${items.length - MAX_ROWS} more not shown.` : items.length ? '' : 'None yet.');
    this.table.root.hidden = items.length === 0;
    // Unchanged rows are kept, so that a button does not lose the focus.
    const json = JSON.stringify(items);
    if (json === this.renderedJson) return;
    this.renderedJson = json;
    this.table.body.replaceChildren(...items.slice(0, MAX_ROWS).map((item) => {
      const [name, ...others] = this.cells(item);
      return el('tr', {}, el('th', { scope: 'row' }, name), others.map((cell) => el('td', {}, cell)));
    }));
  }

  /** Shows a key or a link until the user hides it or leaves the view. */
  reveal(title, text) {
    this.secretSlot.replaceChildren(secretBox(title, text));
    this.secretSlot.scrollIntoView({ block: 'nearest' });
  }
}

export class AccessView {
  constructor() {
    this.title = 'Access';
    this.lists = [];
    this.root = el('div', { class: 'stack-large narrow' }, el('h1', { class: 'visually-hidden' }, 'Access'));
    if (!isAuthRequired()) {
      this.root.append(el('p', { class: 'message' }, currentUser ? 'Authentication is disabled on this broker.' : 'Waiting for the broker.'));
      return;
    }
    this.lists = [this.sessionList(), ...(isAdministrator() ? [this.userList(), this.keyList()] : [])];
    this.root.append(this.accountCard(), ...this.lists.map(({ root }) => root));
    needsFirstUser().then((isNeeded) => isNeeded && this.root.prepend(this.firstUserCard()), () => {});
    this.load();
    this.timer = setInterval(() => this.load(), POLL_INTERVAL_MS);
  }

  load() { return Promise.all(this.lists.map((list) => list.load())); }

  /** Creates a button. The error of `action` is shown in the element `errorLine`. */
  button(text, { errorLine }, action) {
    const onclick = async () => {
      setText(errorLine, '');
      try { await action(); } catch (error) { setText(errorLine, `Error: ${error.message}`); }
      this.load();
    };
    return el('button', { type: 'button', onclick }, text);
  }

  deleteButton(list, name) {
    return this.button('Delete', list, () => confirm(`Delete ${name}? Its access is revoked immediately.`) && send('DELETE', `${list.path}/${encodeURIComponent(name)}`));
  }

  /** Prompts root to create an administrator, and then continues as that user. */
  firstUserCard() {
    const submit = async ({ username, password }) => {
      const { session } = currentUser;
      await send('POST', 'auth/register', { username, password, rights: ['admin'] });
      await logIn(username, password);
      // If this fails, root's session stays in the list, where it can be ended.
      await send('DELETE', `auth/sessions/${encodeURIComponent(session)}`).catch(() => {});
      reloadTabs();
    };
    const fields = [field('Username', { name: 'username', autocomplete: 'username', required: true }), newPasswordField('Password (at least 8 characters)', 'password', true)];
    return card('Create an admin account',
      el('p', { class: 'muted' }, 'You are logged in as root with a login link. With your own account, you log in with a password, and the audit log shows your name.'),
      form({ id: 'first', fields, button: 'Create and log in', submit }));
  }

  accountCard() {
    const errorLine = el('p', { class: 'error', role: 'alert' });
    const permissions = currentUser.unlimited ? el('span', { class: 'muted' }, 'all permissions') : permissionList(currentUser.permissions);
    return card('Your account', el('div', { class: 'current-user' }, el('b', {}, currentUser.name), permissions, this.button('Log out', { errorLine }, logOut)), errorLine, currentUser.name === ROOT ? null : this.passwordForm());
  }

  passwordForm() {
    const username = currentUser.name;
    const submit = async (passwords) => {
      await send('POST', 'auth/password', passwords);
      // A new password ends all sessions of the user, and this one too.
      await logIn(username, passwords.new_password);
      reloadTabs();
    };
    const fields = [
      // A password manager needs the name to know which of its entries changes.
      el('input', { name: 'username', autocomplete: 'username', value: username, hidden: true }),
      field('Current password', { name: 'password', type: 'password', autocomplete: 'current-password', required: true }),
      newPasswordField('New password (at least 8 characters)', 'new_password', true),
    ];
    return el('details', {}, el('summary', {}, 'Change password'),
      el('p', { class: 'muted' }, 'This logs you out in all other browsers. If you have no password yet, an administrator sets the first one.'),
      form({ id: 'password', fields, button: 'Change', submit }));
  }

  sessionList() {
    const cells = ({ id, name, from, since }) => [
      [name, id === currentUser.session ? el('small', {}, 'this browser') : null],
      [formatTime(since * 1000), el('small', {}, `from ${from}`)],
      this.button('Revoke', list, () => (id === currentUser.session ? logOut() : send('DELETE', `auth/sessions/${encodeURIComponent(id)}`))),
    ];
    const list = new AccessList({ title: 'Sessions', path: 'auth/sessions', headers: ['Name', 'Since'], cells });
    return list;
  }

  userList() {
    const createLink = async (username) => {
      const created = await send('POST', 'auth/links', { username });
      list.reveal(`Login link for ${username}. It can be used once, and expires in one hour.`, created.link);
    };
    const cells = ({ name, rights, permissions = rights, has_password: hasPassword }) => [
      [name, hasPassword ? null : el('small', {}, 'no password')],
      permissionList(permissions),
      [this.button('Login link', list, () => createLink(name)), this.deleteButton(list, name)],
    ];
    const list = new AccessList({ title: 'Users', path: 'auth/users', headers: ['Name', 'Permissions'], cells });
    const submit = async ({ username, password, ...values }) => {
      const { name } = await send('POST', 'auth/register', { username, password: password || undefined, rights: permissionsOf(values) });
      addForm.reset();
      list.load();
      if (!password) await createLink(name);
    };
    const fields = [field('Username', { name: 'username', required: true }), newPasswordField('Password (empty for a login link)', 'password', false), ...roleFields()];
    const addForm = form({ id: 'user', fields, button: 'Add user', submit });
    list.root.append(addForm);
    return list;
  }

  keyList() {
    const reveal = ({ name, key }) => list.reveal(`Key ${name}. Treat it like a password.`, key);
    const cells = ({ name, rights, permissions = rights, built_in: isBuiltIn }) => [
      [name, isBuiltIn ? el('small', {}, `built-in: used by AKLight’s ${name}`) : null],
      permissionList(permissions),
      [this.button('Show', list, async () => reveal(await get(`auth/keys/${encodeURIComponent(name)}`))), isBuiltIn ? null : this.deleteButton(list, name)],
    ];
    const list = new AccessList({ title: 'API keys', path: 'auth/keys', headers: ['ID', 'Permissions'], cells });
    const submit = async ({ key, ...values }) => {
      reveal(await send('POST', 'auth/keys', { id: key, rights: permissionsOf(values) }));
      addForm.reset();
      list.load();
    };
    const addForm = form({ id: 'key', fields: [field('ID', { name: 'key', required: true }), ...roleFields()], button: 'Add key', submit });
    list.root.append(addForm, el('small', {}, 'The key of a host’s agent needs the custom permission “machine NAME”.'));
    return list;
  }

  update() {}

  dispose() { clearInterval(this.timer); }
}
