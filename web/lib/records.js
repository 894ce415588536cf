// Validates each record once, when it arrives, because a payload may contain anything. Views find
// only fields of the types that docs/reference/monitoring.md names. A record that lacks a field
// that is needed to show it is dropped.

const STRING_FIELDS = new Set([
  'unit',
  'state',
  'health',
  'event',
  'image',
  'id',
  'source',
  'rule',
  'topic',
  'severity',
  'text',
  'acknowledged_by',
  'inhibited_by',
  'channel',
  'selector',
  'cron',
  'duration',
  'consumer',
  'reference',
  'to',
  'status',
  'reason',
  'action',
  'match',
  'by',
  'instance',
  'mount',
  'network',
  'formerly',
  'renamed',
  'health_output',
  'engine_error',
  'fire',
  'for',
  'breaker',
  'os',
  'kernel',
  'version',
  'type',
]);
const TIMESTAMP_FIELDS = new Set([
  'ts',
  'since',
  'created',
  'started',
  'last_ts',
  'until',
  'silenced_until',
  'from',
]);
const NUMBER_LIST_FIELDS = new Set(['last_cpu', 'last_memory', 'last_memory_bytes']);
const STRING_LIST_FIELDS = new Set(['channels', 'rule_names']);
const REQUIRED_FIELDS = new Map([
  ['alerts', ['state', 'rule', 'topic']],
  ['deliveries', ['status']],
  ['events', ['event']],
  ['workers', ['breaker']],
]);
// The latest time that a date can represent, the largest number that a chart can show, and the
// maximum length of a list and of a text.
const MAX_TIMESTAMP = 8.64e15;
const MAX_NUMBER = 1e30;
const MAX_LIST_LENGTH = 600;
const MAX_TEXT_LENGTH = 4000;
// A larger difference between a record's own time and its arrival counts as clock skew. It allows
// for the delay of the record and for small differences between clocks.
const CLOCK_TOLERANCE_MS = 10000;

/** Whether the value is a number that can be shown. */
export const isNumber = (value) => typeof value === 'number' && Math.abs(value) <= MAX_NUMBER;

function isList(value, isValidItem) {
  return Array.isArray(value) && value.length <= MAX_LIST_LENGTH && value.every(isValidItem);
}

function isValidField(name, value) {
  if (TIMESTAMP_FIELDS.has(name)) {
    return isNumber(value) && value >= 0 && value <= MAX_TIMESTAMP;
  }
  if (NUMBER_LIST_FIELDS.has(name)) {
    return isList(value, isNumber) && value.length > 0;
  }
  if (STRING_LIST_FIELDS.has(name)) {
    return isList(value, (item) => typeof item === 'string');
  }
  if (name === 'silences') {
    return isList(value, isValidSilence);
  }
  if (name === 'channel_errors') {
    return isList(value, (error) => hasValidFields(error, 'channel', 'reason', 'undelivered'));
  }
  if (name === 'line') {
    return hasValidFields(value, 'partition', 'offset');
  }
  if (name === 'top') {
    return isList(value, Array.isArray);
  }
  if (name === 'rule_warnings') {
    return isList(value, (warning) => hasValidFields(warning, 'text', 'is_error'));
  }
  // Fields with a dot in their names are labels. The limit of a rule may be a word.
  if (STRING_FIELDS.has(name) || name.includes('.') || (name === 'limit' && !isNumber(value))) {
    return typeof value === 'string';
  }
  return isNumber(value) || typeof value === 'boolean';
}

function isValidSilence(silence) {
  if (!hasValidFields(silence, 'rule', 'match', 'by', 'reason')) {
    return false;
  }
  const present = ['until', 'from', 'selector'].filter((name) => (silence[name] ?? null) !== null);
  const isValidSchedule = !silence.schedule || hasValidFields(silence.schedule, 'cron', 'duration');
  return hasValidFields(silence, ...present) && isValidSchedule;
}

/** Whether `object` has all of these fields, with valid values. */
function hasValidFields(object, ...names) {
  return (
    object !== null &&
    typeof object === 'object' &&
    names.every((name) => name in object && isValidField(name, object[name]))
  );
}

/**
 * Returns the fields of an object that can be shown.
 *
 * @returns {Record<string, any>}
 */
export function validFields(payload) {
  const fields = Object.entries(payload).filter(([name, value]) => isValidField(name, value));
  return Object.fromEntries(
    fields.map(([name, value]) => [
      name,
      typeof value === 'string' ? value.slice(0, MAX_TEXT_LENGTH) : value,
    ]),
  );
}

/** Returns a record with the fields that can be shown, or null if the record cannot be shown. */
export function parseRecord({ topic, time, payload: raw }) {
  // The payload may be just a number.
  const payload = typeof raw === 'number' ? { value: raw } : raw;
  if (payload === null || typeof payload !== 'object') {
    return null;
  }
  const valid = validFields(payload);
  const [tree] = topic.replace(/^history\//, '').split('/');
  const required = REQUIRED_FIELDS.get(tree) ?? [];
  return required.every((name) => name in valid) ? { topic, time, payload: valid } : null;
}

/**
 * Returns the records that can be shown, as `parseRecord` does.
 *
 * @param {any[]} records
 */
export function parseRecords(records) {
  return records.map(parseRecord).filter(Boolean);
}

/**
 * Returns how far the clock of the host that sent a record is behind the broker's, in milliseconds.
 * The result is 0 if the clocks agree, and for a record that was spooled at its producer (`late`),
 * which says nothing about the clock.
 */
export function clockOffsetOf(payload, receivedAt) {
  const { ts, late } = payload;
  if (ts === undefined || late) {
    return 0;
  }
  const offset = receivedAt - ts;
  return Math.abs(offset) <= CLOCK_TOLERANCE_MS ? 0 : offset;
}
