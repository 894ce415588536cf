// What all views share: the broker's clock and addresses, the user's permissions, the alerts, and the consumers.

import { currentUser, get, loadCurrentUser } from './api.js';
import { parseRecord } from './records.js';
import { decodeLevel, matchesTopic } from './topics.js';
import { POLL_INTERVAL_MS, poll } from './view_state.js';

const USER_INTERVAL_MS = 30000;
// A consumer reports every four seconds. See `STALE_AFTER_MS` in crates/rules/src/monitoring.rs.
const CONSUMER_TIMEOUT_MS = 20000;
const MAX_ALERTS = 1000;
const SEVERITIES = ['critical', 'warning', 'info'];

let clockOffsetMs = 0;
let pageVersion = null;

/** Returns the broker's time, in Unix milliseconds. */
export const now = () => Math.floor(Date.now() + clockOffsetMs);

/** Polls `api/server`. The page is reloaded if the broker has another version of it, or the user's permissions change. */
export function pollServer() {
  const user = poll('/user', null, loadCurrentUser, currentUser ? USER_INTERVAL_MS : POLL_INTERVAL_MS);
  // Each request without a login would be an entry in the audit log.
  if (!currentUser) return user;
  return poll('/server', null, async () => {
    const server = await get('api/server');
    clockOffsetMs = server.now - Date.now();
    if ((pageVersion ??= server.page) !== server.page) location.reload();
    return server;
  });
}

/** Whether the user has a permission for a topic. The broker decides; views only omit what it would refuse. */
export function may(verb, topic = '#') {
  const grants = (currentUser?.permissions ?? []).map((grant) => ({ viewer: 'read #', producer: 'write metrics/#' })[grant] ?? grant);
  const covers = (pattern) => matchesTopic(pattern, topic) && (verb === 'work' || !topic.startsWith('$') || pattern.startsWith('$'));
  return Boolean(currentUser?.unlimited) || grants.includes('admin') || grants.some((grant) => grant.startsWith(`${verb} `) && covers(grant.slice(verb.length + 1)));
}

export const mayChangeAlerts = () => may('write', 'actions/alerts');
export const mayChangeRules = () => mayChangeAlerts() && may('read');

/** Polls the consumers that evaluate rules. Each has the fields of its status, `id` and `isActive`. */
export function pollConsumers() {
  return poll('/consumers', null, async () => {
    const response = await get('api/last', { match: 'consumers/+' });
    return response.records.map(parseRecord).filter(Boolean).map(({ topic, time, payload }) => (
      { ...payload, id: decodeLevel(topic.split('/')[1]), time, isActive: payload.state === 'working' && response.now - time < CONSUMER_TIMEOUT_MS }));
  });
}

export const activeConsumers = () => (pollConsumers().value ?? []).filter(({ isActive }) => isActive);

/** Returns the silences that have not ended. Those that end first come first. */
export function silences() {
  const all = activeConsumers().flatMap(({ mutes = [] }) => mutes).filter(({ until }) => until > now());
  return [...new Map(all.map((mute) => [`${mute.rule} ${mute.match}`, mute])).values()].sort((a, b) => a.until - b.until);
}

export const isSilenced = (alert) => alert.muted_until > now();

/** Returns `critical`, `warning` or `info`. */
export const severityOf = ({ severity }) => (SEVERITIES.includes(severity) ? severity : 'critical');

/** Polls the firing and the pending alerts, the most urgent first. `omitted` counts further ones. */
export function pollAlerts() {
  const forgotten = (pollConsumers().value ?? []).filter(({ state }) => state === 'forgotten').map(({ id }) => id);
  return poll('/alerts', forgotten, async () => {
    // With one request for both states, pending alerts could displace firing ones.
    const responses = await Promise.all(['firing', 'pending'].map((state) => get('api/last', { match: 'alerts/#', where: `state=${state}`, limit: MAX_ALERTS })));
    /** @type {any[]} */
    const alerts = responses.flatMap(({ records }) => records).map(parseRecord).filter(Boolean).map(({ time, payload }) => ({ since: time, ...payload }));
    const rank = (alert) => SEVERITIES.indexOf(severityOf(alert)) + (isSilenced(alert) ? SEVERITIES.length : 0);
    alerts.sort((a, b) => rank(a) - rank(b) || b.since - a.since);
    const inState = (state) => alerts.filter((alert) => alert.state === state && !forgotten.includes(alert.consumer));
    return { firing: inState('firing'), pending: inState('pending'), omitted: responses[0].omitted + responses[1].omitted };
  });
}
