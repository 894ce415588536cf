// The sources and the lines of logs.
//
// A source is the part of a topic below `$logs/` that names a host, a container or a service, such
// as `docker/nas`, `docker/nas/web` or `otlp/shop`. The empty source stands for all logs.

import { plainText } from './ansi.js';
import { jsonFields } from './json_text.js';
import { decodeLevel } from './topics.js';
import { linkTo } from './view_state.js';

const PREFIX = '$logs/';
/** The lines that count as errors. See `ERROR_LINE` in crates/protocol. */
export const ERROR_LINE =
  '(?i)(\\b|\\dm)(error|fatal|panic|panicked|critical|traceback)\\b|([a-z]error|exception)\\b';
const ERROR_WORD = new RegExp(ERROR_LINE.replace('(?i)', ''), 'i');
const WARNING_WORD = /\bwarn(ing)?\b/i;
const LEVEL_FIELD = /^(level|severity|lvl|log\.level)$/;
// How much time before and after a line its context has.
const CONTEXT_MS = 15 * 60000;
// The kind of an error is known from this many words. The rest of a line may have been cut off.
const MAX_KIND_WORDS = 12;
const DATE_WORD =
  /^(Mon|Tue|Wed|Thu|Fri|Sat|Sun|Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)$/i;

/** Returns the source of a container, or without one that of all containers of a host. */
export function containerSource(host, container = '') {
  return container ? `docker/${host}/${container}` : `docker/${host}`;
}

export const sourcePattern = (source) => (source ? `${PREFIX}${source}/#` : `${PREFIX}#`);

/** Returns the pattern of what the containers of a source print to `stdout` or `stderr`. */
export function streamPattern(source, stream) {
  const { host = '+', container = '+' } = parseSource(source);
  return `${PREFIX}${containerSource(host, container)}/${stream}`;
}

/** Returns the source of a topic, or undefined if it is not a log. */
export function sourceOf(topic) {
  if (!topic.startsWith(PREFIX)) {
    return undefined;
  }
  const levels = topic.slice(PREFIX.length).split('/');
  const lengths = new Map([
    ['docker', 3],
    ['otlp', 2],
  ]);
  return levels.slice(0, lengths.get(levels[0])).join('/');
}

/** Returns the `host` and the `container` of a source, as far as it has them. */
export function parseSource(source) {
  const [kind, host, container] = source.split('/');
  return kind === 'docker' ? { host, container } : {};
}

export function sourceName(source) {
  const isNamedByLastLevel = /^(docker|otlp)\//.test(source);
  return plainText(decodeLevel(isNamedByLastLevel ? source.split('/').at(-1) : source));
}

export const logsLink = (source, parameters = {}) => linkTo(['logs'], { source, ...parameters });

/**
 * A place in a log. Without an offset, it is the error lines of a millisecond.
 *
 * @typedef {{time: number, partition?: number, offset?: number}} Anchor
 */

/**
 * Returns the link to a line among its neighbors.
 *
 * @param {string} source
 * @param {Anchor} anchor
 */
export function contextLink(source, { time, partition, offset }) {
  const at = offset === undefined ? time : [time, partition, offset].join('-');
  return logsLink(source, { from: time - CONTEXT_MS, to: time + CONTEXT_MS, at });
}

/**
 * Parses the parameter `at` of `contextLink`.
 *
 * @returns {Anchor | undefined}
 */
export function parseAnchor(text = '') {
  if (!/^\d{1,15}(-\d{1,9}-\d{1,15})?$/.test(text)) {
    return undefined;
  }
  const [time, partition, offset] = text.split('-').map(Number);
  return { time, partition, offset };
}

/**
 * Returns a regular expression for the lines that differ from one only in numbers, paths and dates.
 * See `kind_of` in crates/store.
 */
export function kindRegex(line) {
  // The stored line may have escape sequences between any two words.
  const words = line
    .split(/[\s"',=()[\]{}]+/)
    .filter((word) => !/[\d/…\uFFFD]/.test(word) && !DATE_WORD.test(word))
    .flatMap((word) => word.match(/\p{L}+/gu) ?? []);
  return words.slice(0, MAX_KIND_WORDS).join('.*') || ERROR_LINE;
}

/** Returns `critical`, `warning` or null. A level that the program has given overrides its words. */
function levelOf(text, declared) {
  if (declared && !/^\d+$/.test(declared)) {
    if (/^(err|fatal|panic|crit|alert|emerg)/i.test(declared)) {
      return 'critical';
    }
    return /^warn/i.test(declared) ? 'warning' : null;
  }
  if (ERROR_WORD.test(text)) {
    return 'critical';
  }
  return WARNING_WORD.test(text) ? 'warning' : null;
}

/** Converts a record of `api/records`. */
export function parseLine({ topic, time, partition, offset, payload, headers: pairs = [] }) {
  const headers = new Map(pairs);
  // A container with a terminal ends its lines with a carriage return.
  const text = (payload ?? '').replace(/\r$/, '');
  const fields = jsonFields(text);
  const declaredLevel =
    headers.get('level') ?? fields.find(({ name }) => LEVEL_FIELD.test(name))?.value;
  // Many lines share a millisecond. This orders stdout and stderr within it.
  const printedNs = Number(headers.get('ts')) || 0;

  return {
    topic,
    source: sourceOf(topic),
    time,
    printedNs,
    partition,
    offset,
    text,
    fields,
    headers,
    level: levelOf(plainText(text), declaredLevel),
    isStderr: topic.startsWith(`${PREFIX}docker/`) && topic.endsWith('/stderr'),
  };
}

/** @typedef {ReturnType<typeof parseLine>} Line */
