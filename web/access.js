// The view of a closed broker's accounts: the own account, who is logged in, and for administrators the users and keys.
//
// The broker decides what an account may see and change. This view only leaves out what would be refused.

import { get, isClosed, me, send } from './api.js';
import { el, setText, table } from './dom.js';
import { moment } from './format.js';
import { field, form, secret } from './forms.js';
import { logIn, logOut, reloadTabs } from './login.js';

// The interval in milliseconds at which the lists are loaded.
const EVERY = 10000;
// The maximum number of rows of a list. The command line shows all.
const SHOWN = 500;
const ROOT = 'root';
const ROLES = ['viewer', 'admin', 'producer', 'consumer'];

const isAdministrator = () => me.unlimited || me.rights.some((right) => /^admin( |$)/.test(right));
const card = (title, ...children) => el('section', { class: 'card padded access' }, el('h2', {}, title), ...children);
const chips = (rights) => el('span', { class: 'rights' }, rights.length ? rights.map((right) => el('code', {}, right)) : 'no rights');
const listed = (text) => text.split(',').map((right) => right.trim()).filter(Boolean);
const newPassword = (label, name, required) => field(label, { name, type: 'password', autocomplete: 'new-password', minlength: 8, required });
const rightsField = (value) => field('Rights, with commas between them', { name: 'rights', value, list: 'roles', required: true });

/** Returns whether somebody is logged in as root, and the cluster has no user yet. */
export async function needsFirstUser() {
  return isClosed() && me.name === ROOT && (await get('auth/users')).length === 0;
}

/** A card with a table of sessions, users or keys. */
class List {
  /** `cells` returns the cells of one row. */
  constructor({ title, path, titles, cells }) {
    Object.assign(this, { path, cells, table: table([...titles, '']) });
    this.note = el('p', { class: 'quiet', role: 'status' });
    this.wrong = el('p', { class: 'wrong', role: 'alert' });
    this.shown = el('div');
    this.table.root.hidden = true;
    this.root = card(title, this.table.root, this.note, this.wrong, this.shown);
    this.root.dataset.list = path;
  }

  async load() {
    const asked = {};
    this.asked = asked;
    try {
      const all = await get(this.path);
      if (this.asked === asked) this.show(all);
    } catch (error) {
      setText(this.note, `Not up to date: ${error.message}`);
    }
  }

  show(all) {
    setText(this.note, all.length > SHOWN ? `${all.length - SHOWN} more are not shown.` : all.length ? '' : 'There are none yet.');
    this.table.root.hidden = all.length === 0;
    // Unchanged rows are kept, so that a button does not lose the focus.
    const said = JSON.stringify(all);
    if (said === this.said) return;
    this.said = said;
    this.table.body.replaceChildren(...all.slice(0, SHOWN).map((one) => {
      const [name, ...others] = this.cells(one);
      return el('tr', {}, el('th', { scope: 'row' }, name), others.map((cell) => el('td', {}, cell)));
    }));
  }

  /** Shows a key or a link until the user hides it or leaves the view. */
  reveal(title, text) {
    this.shown.replaceChildren(secret(title, text));
    this.shown.scrollIntoView({ block: 'nearest' });
  }
}

export class Access {
  constructor() {
    Object.assign(this, { title: 'Access', lists: [] });
    this.root = el('div', { class: 'stack-large narrow' }, el('h1', { class: 'hidden' }, 'Access'));
    if (!isClosed()) {
      this.root.append(el('p', { class: 'none' }, me ? 'This broker is open, so nobody needs an account.' : 'Waiting for the broker.'));
      return;
    }
    this.lists = [this.sessions(), ...(isAdministrator() ? [this.users(), this.keys()] : [])];
    this.root.append(this.own(), ...this.lists.map(({ root }) => root), el('datalist', { id: 'roles' }, ROLES.map((value) => el('option', { value }))));
    needsFirstUser().then((needs) => needs && this.root.prepend(this.first()), () => {});
    this.load();
    this.timer = setInterval(() => this.load(), EVERY);
  }

  load() { return Promise.all(this.lists.map((list) => list.load())); }

  /** Creates a button. The error of `deed` is shown in the element `wrong`. */
  button(text, { wrong }, deed) {
    const onclick = async () => {
      setText(wrong, '');
      try { await deed(); } catch (error) { setText(wrong, `This failed: ${error.message}`); }
      this.load();
    };
    return el('button', { type: 'button', onclick }, text);
  }

  deleteButton(list, name) {
    return this.button('Delete', list, () => confirm(`Delete ${name}? It loses its access at once.`) && send('DELETE', `${list.path}/${encodeURIComponent(name)}`));
  }

  /** Invites root to create an administrator, and then continues as that user. */
  first() {
    const submit = async ({ username, password }) => {
      const { session } = me;
      await send('POST', 'auth/register', { username, password, rights: ['admin'] });
      await logIn(username, password);
      // If this fails, root's session stays in the list, where it can be ended.
      await send('DELETE', `auth/sessions/${encodeURIComponent(session)}`).catch(() => {});
      reloadTabs();
    };
    const fields = [field('Your name', { name: 'username', autocomplete: 'username', required: true }), newPassword('Password, at least 8 characters', 'password', true)];
    return card('Create your own account',
      el('p', { class: 'quiet' }, 'A link has logged you in as root. With an administrator’s account of your own you need no link, and the audit log shows your name.'),
      form({ id: 'first', fields, button: 'Create and log in', submit }));
  }

  own() {
    const wrong = el('p', { class: 'wrong', role: 'alert' });
    const rights = me.unlimited ? el('span', { class: 'quiet' }, 'may do everything') : chips(me.rights);
    return card('Your account', el('div', { class: 'own' }, el('b', {}, me.name), rights, this.button('Log out', { wrong }, logOut)), wrong, me.name === ROOT ? null : this.password());
  }

  password() {
    const username = me.name;
    const submit = async (passwords) => {
      await send('POST', 'auth/password', passwords);
      // A new password ends all sessions of the user, and this one too.
      await logIn(username, passwords.new_password);
      reloadTabs();
    };
    const fields = [
      // A password manager needs the name to know which of its entries changes.
      el('input', { name: 'username', autocomplete: 'username', value: username, hidden: true }),
      field('Present password', { name: 'password', type: 'password', autocomplete: 'current-password', required: true }),
      newPassword('New password, at least 8 characters', 'new_password', true),
    ];
    return el('details', {}, el('summary', {}, 'Change your password'),
      el('p', { class: 'quiet' }, 'This logs you out in all other browsers. If you have no password yet, an administrator sets the first one.'),
      form({ id: 'password', fields, button: 'Change', submit }));
  }

  sessions() {
    const cells = ({ id, name, from, since }) => [
      [name, id === me.session ? el('small', {}, 'this browser') : null],
      [moment(since * 1000), el('small', {}, `from ${from}`)],
      this.button('End', list, () => (id === me.session ? logOut() : send('DELETE', `auth/sessions/${encodeURIComponent(id)}`))),
    ];
    const list = new List({ title: 'Who is logged in', path: 'auth/sessions', titles: ['Name', 'Since'], cells });
    return list;
  }

  users() {
    const link = async (username) => {
      const made = await send('POST', 'auth/links', { username });
      list.reveal(`This link logs ${username} in. It works once, within an hour.`, made.link);
    };
    const cells = ({ name, rights, has_password: hasPassword }) => [
      [name, hasPassword ? null : el('small', {}, 'no password')],
      chips(rights),
      [this.button('Link', list, () => link(name)), this.deleteButton(list, name)],
    ];
    const list = new List({ title: 'Users', path: 'auth/users', titles: ['Name', 'Rights'], cells });
    const submit = async ({ username, password, rights }) => {
      const { name } = await send('POST', 'auth/register', { username, password: password || undefined, rights: listed(rights) });
      add.reset();
      list.load();
      if (!password) await link(name);
    };
    const fields = [field('Name', { name: 'username', required: true }), newPassword('Password, or empty for a link', 'password', false), rightsField('viewer')];
    const add = form({ id: 'user', fields, button: 'Add user', submit });
    list.root.append(add);
    return list;
  }

  keys() {
    const reveal = ({ name, key }) => list.reveal(`This is the key ${name}. Keep it as secret as a password.`, key);
    const cells = ({ name, rights, built_in: isBuiltIn }) => [
      [name, isBuiltIn ? el('small', {}, `built-in: used by AKLight’s own ${name}`) : null],
      chips(rights),
      [this.button('Show', list, async () => reveal(await get(`auth/keys/${encodeURIComponent(name)}`))), isBuiltIn ? null : this.deleteButton(list, name)],
    ];
    const list = new List({ title: 'Keys for programs', path: 'auth/keys', titles: ['Id', 'Rights'], cells });
    const submit = async ({ key, rights }) => {
      reveal(await send('POST', 'auth/keys', { id: key, rights: listed(rights) }));
      add.reset();
      list.load();
    };
    const add = form({ id: 'key', fields: [field('Id', { name: 'key', required: true }), rightsField('viewer')], button: 'Add key', submit });
    list.root.append(add, el('small', {}, `A right is a role (${ROLES.join(', ')}), or a permission and a pattern, as in “write metrics/shop/#”. The key of a host’s agent needs “machine NAME”.`));
    return list;
  }

  update() {}

  end() { clearInterval(this.timer); }
}
