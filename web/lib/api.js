// Requests to the broker that served this page, and the account for which they are sent.
//
// The error of a rejected request has its `status`, and the `field` that was wrong. It has
// `isForbidden` if the account lacks a permission.

// The broker's root URL. A proxy may serve it below a path prefix.
const BASE_URL = new URL('../..', import.meta.url);

// The key under which the session's secret is stored. docs/main.js reads it too. The cookie alone
// is no credential, because a browser sends it to every port of the host, whereas this storage
// belongs to one origin.
const SESSION_SECRET_KEY = `aklight session ${BASE_URL.pathname}`;

// The broker waits up to 23 seconds for the result of a test notification.
const REQUEST_TIMEOUT_MS = 30000;
// The maximum number of attempts for a request that gets no connection. See reload.js for the
// reason.
const MAX_ATTEMPTS = 4;
const RETRY_DELAY_MS = 500;
// How long a forbidden request is not retried. Each denial is an entry in the audit log.
const FORBIDDEN_CACHE_MS = 60000;
// The requests that present a password or a link. Their status 401 says nothing about the session.
const LOGIN_PATHS = ['auth/login', 'auth/link', 'auth/password'];

/** The response of `auth/me`, or null until it has arrived. */
export let currentUser = null;
// The errors of the requests that were forbidden recently.
const forbiddenCache = new Map();
let loggedOutListener = (_reason) => {};

/** Whether the broker is known to require authentication. */
export const isAuthRequired = () => currentUser?.allows_anonymous === false;

/**
 * Sets the function that is called with the reason if the broker responds that this browser is not
 * logged in.
 */
export function onLoggedOut(listener) {
  loggedOutListener = listener;
}

/**
 * Loads the current user. The page is reloaded if the user has changed, because its data was for
 * other permissions.
 */
export async function loadCurrentUser() {
  const user = await get('auth/me');
  const identity = ({ name, session, permissions }) => JSON.stringify([name, session, permissions]);
  if (currentUser && identity(currentUser) !== identity(user)) {
    location.reload();
  }
  currentUser = user;
}

export function clearCurrentUser() {
  currentUser = null;
  forbiddenCache.clear();
}

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Returns the absolute URL of a path that the broker serves. */
export const urlOf = (path) => new URL(path, BASE_URL).href;

/** Returns the headers that must accompany the session's cookie. */
export function sessionHeaders() {
  try {
    const secret = localStorage.getItem(SESSION_SECRET_KEY);
    return secret ? { 'X-AKLight-Session': secret } : {};
  } catch {
    // A browser may block the storage. It is needed only for authentication.
    return {};
  }
}

async function request(path, options) {
  const headers = { ...options?.headers, ...sessionHeaders() };
  // TypeScript 4.8 does not know `AbortSignal.timeout`.
  const signal = /** @type {any} */ (AbortSignal).timeout(REQUEST_TIMEOUT_MS);
  const response = await fetch(urlOf(path), { ...options, headers, signal });

  const text = await response.text();
  const body = text.startsWith('{') || text.startsWith('[') ? JSON.parse(text) : null;
  if (body?.session_secret) {
    localStorage.setItem(SESSION_SECRET_KEY, body.session_secret);
  }
  if (response.ok && body) {
    return body;
  }

  const { status } = response;
  // A response that is not JSON does not come from a broker.
  const error = new Error(
    body?.error ??
      `a proxy responded instead of the broker, with status ${status}; if the proxy requires a login, reload the page`,
  );
  if (status === 401 && body?.error && !LOGIN_PATHS.includes(path)) {
    loggedOutListener(body.error);
  }
  const isForbidden = status === 403 && currentUser?.unlimited === false;
  throw Object.assign(error, { status, field: body?.field, isForbidden });
}

/** Returns an error that a user understands, for a request that got no response. */
function toUserError(error) {
  if (error.name === 'TimeoutError') {
    return new Error('the request timed out');
  }
  return error instanceof TypeError ? new Error('cannot connect to the broker') : error;
}

/** Sends a GET request. Parameters without a value are omitted. */
export async function get(path, parameters = {}) {
  const cacheKey = `${path} ${parameters.match ?? parameters.host ?? parameters.parent}`;
  if (forbiddenCache.has(cacheKey)) {
    throw forbiddenCache.get(cacheKey);
  }

  const defined = Object.entries(parameters).filter(([, value]) => (value ?? '') !== '');
  const query = new URLSearchParams(defined.map(([name, value]) => [name, String(value)]));
  try {
    return await getWithRetry(defined.length ? `${path}?${query}` : path);
  } catch (error) {
    if (error.isForbidden) {
      forbiddenCache.set(cacheKey, error);
      setTimeout(() => forbiddenCache.delete(cacheKey), FORBIDDEN_CACHE_MS);
    }
    throw error;
  }
}

async function getWithRetry(path) {
  for (let attempt = 1; ; attempt += 1) {
    try {
      return await request(path, {});
    } catch (error) {
      if (!(error instanceof TypeError) || attempt === MAX_ATTEMPTS) {
        throw toUserError(error);
      }
    }
    await sleep(RETRY_DELAY_MS);
  }
}

/** Sends a request that changes something. It is not retried. */
export function send(method, path, body) {
  const options = { method };
  if (body) {
    options.headers = { 'Content-Type': 'application/json' };
    options.body = JSON.stringify(body);
  }
  return request(path, options).catch((error) => {
    throw toUserError(error);
  });
}

/** Returns the settings of a kind, such as `channels`. */
export const loadSettings = async (kind) => (await get(`settings/${kind}`)).settings;

/**
 * Stores a setting, or deletes it if there are no `fields`. It fails if somebody has changed it
 * since `revision`, which is 0 for a new one.
 */
export function changeSetting(kind, { name, revision = 0 }, fields = undefined) {
  if (/^\.{0,2}$/.test(name)) {
    return Promise.reject(fieldError('name', 'write a name'));
  }
  return send(
    fields ? 'PUT' : 'DELETE',
    `settings/${kind}/${encodeURIComponent(name)}?revision=${revision}`,
    fields,
  );
}

/** Returns an error about a field of a form, like those of the broker. */
export const fieldError = (field, message) => Object.assign(new Error(message), { field });
