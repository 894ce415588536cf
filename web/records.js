// Checks each record once, when it arrives, because a payload may contain anything. Views find only fields of the types
// that MONITORING.md names. A record that lacks a field that is needed to show it is dropped.

const TEXTS = new Set(['unit', 'state', 'health', 'event', 'image', 'id', 'source', 'rule', 'topic', 'severity', 'text',
  'acknowledged_by', 'consumer', 'reference', 'to', 'status', 'reason', 'action', 'match', 'by', 'instance', 'mount', 'network', 'formerly', 'renamed', 'last_output',
  'health_output', 'engine_error', 'fire', 'for', 'breaker']);
const MOMENTS = new Set(['ts', 'since', 'created', 'started', 'last_ts', 'until', 'muted_until']);
const LISTS = new Set(['last_cpu', 'last_memory', 'last_memory_bytes']);
const WORDS = new Set(['channels']);
const NEEDED = { alerts: ['state', 'rule', 'topic'], actions: ['action', 'rule', 'match'], deliveries: ['status'], events: ['event'], workers: ['breaker'] };
// The latest time that a date can represent, the largest number that a chart can show, and the maximum length of a list
// and of a text.
const LAST = 8.64e15;
const LARGEST = 1e30;
const LENGTH = 600;
const LETTERS = 4000;
// The maximum difference in milliseconds between a record's own time and its arrival at which the clock of the sender
// still counts as right. It allows for the delay of the record and for small differences between clocks.
const TOLERANCE = 10000;

/** Whether the value is a number that can be shown. */
export const isNumber = (value) => typeof value === 'number' && Math.abs(value) <= LARGEST;

function fits(name, value) {
  if (MOMENTS.has(name)) return isNumber(value) && value >= 0 && value <= LAST;
  if (LISTS.has(name)) return Array.isArray(value) && value.length > 0 && value.length <= LENGTH && value.every(isNumber);
  if (WORDS.has(name)) return Array.isArray(value) && value.length <= LENGTH && value.every((word) => typeof word === 'string');
  if (name === 'mutes') return Array.isArray(value) && value.length <= LENGTH && value.every((mute) => hasAll(mute, 'rule', 'match', 'by', 'until', 'reason'));
  if (name === 'added') return Array.isArray(value) && value.length <= LENGTH && value.every((rule) => hasAll(rule, 'rule', 'match', 'fire', 'by'));
  if (name === 'rule_warnings') return Array.isArray(value) && value.length <= LENGTH && value.every((warning) => hasAll(warning, 'text', 'error'));
  // Fields with a dot in their names are labels. The limit of a rule may be a word.
  if (TEXTS.has(name) || name.includes('.') || (name === 'limit' && !isNumber(value))) return typeof value === 'string';
  return isNumber(value) || typeof value === 'boolean';
}

/** Whether `thing` has all of these fields, with valid values. */
function hasAll(thing, ...names) {
  return thing !== null && typeof thing === 'object' && names.every((name) => name in thing && fits(name, thing[name]));
}

/** Returns a record with the fields that can be shown, or null if the record cannot be shown. */
export function read({ topic, time, payload: sent }) {
  // The payload may be just a number.
  const payload = typeof sent === 'number' ? { value: sent } : sent;
  if (payload === null || typeof payload !== 'object') return null;
  const fields = Object.entries(payload).filter(([name, value]) => fits(name, value));
  const known = Object.fromEntries(fields.map(([name, value]) => [name, typeof value === 'string' ? value.slice(0, LETTERS) : value]));
  const needed = NEEDED[topic.split('/')[0]] ?? [];
  return needed.every((name) => name in known) ? { topic, time, payload: known } : null;
}

/** Returns how far the clock of the machine that sent a record is behind the broker's, in milliseconds. The result is 0
 * if the clocks agree, and for a record that waited at its producer (`late`), which says nothing about the clock. */
export function behind({ ts, late }, came) {
  return ts === undefined || late || Math.abs(came - ts) <= TOLERANCE ? 0 : came - ts;
}
