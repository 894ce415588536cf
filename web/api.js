// Requests to the broker that served this page, and the account for which they are sent.
//
// The error of a refused request has its `status`. It has `isForbidden` if the account lacks a right.

// The address of the broker's root. A proxy may serve it below a path of its own.
const HOME = new URL('..', import.meta.url);

// The key under which the session's secret is stored. docs/main.js reads it too. The cookie alone is no credential,
// because a browser sends it to every port of the host, whereas this storage belongs to one origin.
const SESSION_SECRET = `aklight session ${HOME.pathname}`;

const PATIENCE = 20000;
// The maximum number of attempts for a request that gets no connection. See reload.js for the reason.
const TRIES = 4;
const PAUSE = 500;
// How long in milliseconds a request is not repeated if the account lacks the right. Each refusal is an entry in the
// audit log.
export const FORBIDDEN = 60000;
// The requests that present a password or a link. Their status 401 says nothing about the session.
const LOGINS = ['auth/login', 'auth/link', 'auth/password'];

/** The answer of `auth/me`, or null if the broker has not answered yet. */
export let me = null;
// The errors of the requests that were forbidden lately.
const forbidden = new Map();
let loggedOut = () => {};

/** Whether the broker is known to need a login. */
export const isClosed = () => me?.open === false;

/** Sets the function that is called with the reason if the broker answers that this browser is not logged in. */
export function whenLoggedOut(listener) { loggedOut = listener; }

/** Asks the broker who is logged in. The page is reloaded if that has changed, because its data was for other
 * rights. */
export async function identify() {
  const known = await get('auth/me');
  const said = ({ name, session, rights }) => JSON.stringify([name, session, rights]);
  if (me && said(me) !== said(known)) location.reload();
  me = known;
}

/** Forgets who was logged in. */
export function forgetMe() {
  me = null;
  forbidden.clear();
}

/** Waits for some milliseconds. */
export const pause = (ms) => new Promise((done) => setTimeout(done, ms));

/** Returns the full address of a path that the broker serves. */
export const address = (path) => new URL(path, HOME).href;

/** Returns the headers that must accompany the session's cookie. */
export function sessionHeaders() {
  try {
    const secret = localStorage.getItem(SESSION_SECRET);
    return secret ? { 'X-AKLight-Session': secret } : {};
  } catch {
    // A browser may block the storage. An open broker works without it.
    return {};
  }
}

async function ask(path, options) {
  const headers = { ...options?.headers, ...sessionHeaders() };
  const answer = await fetch(address(path), { ...options, headers, signal: AbortSignal.timeout(PATIENCE) });
  const text = await answer.text();
  const body = text.startsWith('{') || text.startsWith('[') ? JSON.parse(text) : null;
  if (body?.session_secret) localStorage.setItem(SESSION_SECRET, body.session_secret);
  if (answer.ok && body) return body;
  const { status } = answer;
  // An answer that is not JSON does not come from a broker.
  const error = new Error(body?.error ?? `a proxy answered instead of the broker, with status ${status}; if the proxy requires a login, reload the page`);
  if (status === 401 && body?.error && !LOGINS.includes(path)) loggedOut(body.error);
  throw Object.assign(error, { status, isForbidden: status === 403 && me?.unlimited === false });
}

/** Returns an error that a user understands, for a request that got no answer. */
function explained(error) {
  if (error.name === 'TimeoutError') return new Error('the broker has not answered in time');
  return error instanceof TypeError ? new Error('no connection to the broker') : error;
}

/** Sends a GET request. Parameters without a value are left out. */
export async function get(path, parameters = {}) {
  const subject = `${path} ${parameters.match}`;
  if (forbidden.has(subject)) throw forbidden.get(subject);
  const given = Object.entries(parameters).filter(([, value]) => value !== undefined);
  const query = new URLSearchParams(given.map(([name, value]) => [name, String(value)]));
  try {
    return await again(given.length ? `${path}?${query}` : path);
  } catch (error) {
    if (error.isForbidden) {
      forbidden.set(subject, error);
      setTimeout(() => forbidden.delete(subject), FORBIDDEN);
    }
    throw error;
  }
}

async function again(path) {
  for (let tried = 1; ; tried += 1) {
    try {
      return await ask(path);
    } catch (error) {
      if (!(error instanceof TypeError) || tried === TRIES) throw explained(error);
    }
    await pause(PAUSE);
  }
}

/** Sends a request that changes something. It is not repeated. */
export function send(method, path, body) {
  const content = body && { headers: { 'Content-Type': 'application/json' }, body: JSON.stringify(body) };
  return ask(path, { method, ...content }).catch((error) => { throw explained(error); });
}

/** Sends an action, for example to acknowledge or mute an alert. */
export function act(action) { return send('POST', 'api/alerts/actions', action); }

/** Hides a machine (`producer`) or a `consumer` until it sends again. */
export function forget(which) { return send('POST', 'api/forget', which); }
