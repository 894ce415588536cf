// What all views share: the broker's clock and addresses, the user's permissions, the alerts, and
// the consumers.

import { currentUser, get, loadCurrentUser } from './api.js';
import { pluralize } from './format.js';
import { parseRecords } from './records.js';
import { decodeLevel, matchesTopic } from './topics.js';
import { POLL_INTERVAL_MS, poll } from './view_state.js';

const USER_INTERVAL_MS = 30000;
// A consumer reports every four seconds. See `STATUS_STALE_AFTER_MS` in crates/protocol.
const CONSUMER_TIMEOUT_MS = 20000;
const MAX_ALERTS = 1000;
const SEVERITIES = ['critical', 'warning', 'info', 'none'];

const ROLE_GRANTS = new Map([
  ['viewer', 'read #'],
  ['producer', 'write metrics/#'],
]);

let clockOffsetMs = 0;
let pageVersion = null;

/** Returns the broker's time, in Unix milliseconds. */
export const now = () => Math.floor(Date.now() + clockOffsetMs);

async function loadServer() {
  const server = await get('api/server');
  clockOffsetMs = server.now - Date.now();
  pageVersion ??= server.page;
  if (pageVersion !== server.page) {
    location.reload();
  }
  return server;
}

/**
 * Polls `api/server`. The page is reloaded if the broker has another version of it, or the user's
 * permissions change.
 */
export function pollServer() {
  const user = poll(
    '/user',
    null,
    loadCurrentUser,
    currentUser ? USER_INTERVAL_MS : POLL_INTERVAL_MS,
  );
  // Each request without a login would be an entry in the audit log.
  if (!currentUser) {
    return user;
  }
  return poll('/server', null, loadServer);
}

export const isLoopbackUrl = (url) =>
  /^https?:\/\/(localhost|127\.[\d.]+|\[::1\])(:|\/|$)/.test(url);

/** Returns the URL under which other hosts reach the server, or null if none is configured. */
export function publicUrlOf({ public_url: url }) {
  return url && !isLoopbackUrl(url) ? url : null;
}

function grantAllows(grant, verb, topic) {
  if (!grant.startsWith(`${verb} `)) {
    return false;
  }
  const pattern = grant.slice(verb.length + 1);
  const isReserved = verb !== 'work' && topic.startsWith('$');
  return matchesTopic(pattern, topic) && (!isReserved || pattern.startsWith('$'));
}

/**
 * Whether the user has a permission for a topic. The broker decides; views only omit what it would
 * refuse.
 */
export function may(verb, topic = '#') {
  const grants = (currentUser?.permissions ?? []).map((grant) => ROLE_GRANTS.get(grant) ?? grant);
  if (currentUser?.unlimited || grants.includes('admin')) {
    return true;
  }
  return grants.some((grant) => grantAllows(grant, verb, topic));
}

/** Whether the user may read any logs. The broker omits those that a permission does not cover. */
export function mayReadLogs() {
  const coversSome = (grant) => grant.startsWith('read $logs/') || grant === 'consumer';
  return may('read', '$logs/#') || currentUser.permissions.some(coversSome);
}

export const mayChangeAlerts = () => may('write', 'actions/alerts');
export const mayChangeRules = () => mayChangeAlerts() && may('read');

async function loadConsumers() {
  const response = await get('api/last', { match: 'consumers/+' });
  return parseRecords(response.records).map(({ topic, time, payload }) => ({
    ...payload,
    id: decodeLevel(topic.split('/')[1]),
    time,
    isActive: payload.state === 'working' && response.now - time < CONSUMER_TIMEOUT_MS,
  }));
}

/**
 * Polls the consumers that evaluate rules. Each has the fields of its status, `id` and `isActive`.
 */
export function pollConsumers() {
  return poll('/consumers', null, loadConsumers);
}

export function activeConsumers() {
  return (pollConsumers().value ?? []).filter(({ isActive }) => isActive);
}

/** Returns the channels that fail, each with a `text` that says why. */
export function channelErrors() {
  const errors = activeConsumers().flatMap(({ channel_errors: errors = [] }) => errors);
  return errors.map(({ channel, reason, undelivered }) => ({
    channel,
    text: undelivered > 0 ? `${reason}; ${pluralize(undelivered, 'alert')} not delivered` : reason,
  }));
}

/** Returns what identifies a silence in the request that ends it. */
export function silenceIdentity({ rule, match, selector, from, schedule }) {
  return { rule, match, selector, from, schedule };
}

/** Returns the silences that have not ended. Those that end first come first. */
export function silences() {
  const endOf = ({ until }) => until ?? Number.MAX_SAFE_INTEGER;
  const all = activeConsumers()
    .flatMap(({ silences = [] }) => silences)
    .filter((silence) => endOf(silence) > now());
  const distinct = new Map(
    all.map((silence) => [JSON.stringify(silenceIdentity(silence)), silence]),
  );
  return [...distinct.values()].sort((a, b) => endOf(a) - endOf(b));
}

export const isSilenced = (alert) => alert.silenced_until > now();

/** Returns `critical`, `warning`, `info` or `none`. */
export const severityOf = ({ severity }) => (SEVERITIES.includes(severity) ? severity : 'critical');

/** Returns a number that is lower for a more urgent alert. */
function rankOf(alert) {
  return (
    SEVERITIES.indexOf(severityOf(alert)) +
    (isSilenced(alert) || alert.acknowledged_by ? SEVERITIES.length : 0)
  );
}

/** @param {string[]} forgotten The consumers whose alerts are omitted. */
async function loadAlerts(forgotten) {
  // With one request for both states, pending alerts could displace firing ones.
  const loadState = (state) =>
    get('api/last', { match: 'alerts/#', where: `state=${state}`, limit: MAX_ALERTS });
  const [firing, pending] = await Promise.all([loadState('firing'), loadState('pending')]);

  /** @type {any[]} */
  const alerts = parseRecords([...firing.records, ...pending.records]).map(({ time, payload }) => ({
    since: time,
    ...payload,
  }));
  alerts.sort((a, b) => rankOf(a) - rankOf(b) || b.since - a.since);

  const inState = (state) =>
    alerts.filter((alert) => alert.state === state && !forgotten.includes(alert.consumer));
  return {
    firing: inState('firing'),
    pending: inState('pending'),
    omitted: firing.omitted + pending.omitted,
  };
}

/**
 * Polls the firing and the pending alerts, the most urgent first. `omitted` counts further ones.
 */
export function pollAlerts() {
  const consumers = pollConsumers().value ?? [];
  const forgotten = consumers.filter(({ state }) => state === 'forgotten').map(({ id }) => id);
  return poll('/alerts', forgotten, () => loadAlerts(forgotten));
}
