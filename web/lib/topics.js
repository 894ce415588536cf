// Topics, and the filter that users type to find them.

/** The topics of containers and their hosts, and all topics that the UI subscribes to. */
export const DOCKER_TOPICS = ['metrics/docker/#', 'info/docker/#', 'events/docker/#'].join('|');
export const SUBSCRIBED_TOPICS = [DOCKER_TOPICS, 'alerts/#', 'deliveries/#', 'actions/alerts', 'consumers/+'];

/** Decodes the escapes in a level of a topic: % and two hexadecimal digits stand for a byte. */
export function decodeLevel(name) {
  if (!name.includes('%')) return name;
  const bytes = [];
  const source = new TextEncoder().encode(name);
  for (let index = 0; index < source.length; index += 1) {
    const digits = String.fromCharCode(...source.slice(index + 1, index + 3));
    if (source[index] === 0x25 && /^[0-9A-Fa-f]{2}$/.test(digits)) {
      bytes.push(parseInt(digits, 16));
      index += 2;
    } else {
      bytes.push(source[index]);
    }
  }
  return new TextDecoder().decode(new Uint8Array(bytes));
}

/** Splits a topic into its kind, producer, container and metric, as far as it has them. */
export function parseTopic(topic) {
  const levels = topic.split('/');
  if (levels[1] !== 'docker') return {};
  const [kind, , producer, ...rest] = levels;
  if (kind === 'metrics' && rest.length === 1) return { kind, producer, metric: rest[0] };
  if (kind === 'metrics' && rest.length === 3 && rest[0] === 'disk' && rest[1] === 'fs') return { kind, producer, metric: rest.join('/') };
  if (kind === 'metrics' && rest.length === 2) return { kind, producer, container: rest[0], metric: rest[1] };
  if (kind === 'info' && rest.length === 0) return { kind, producer };
  return rest.length === 1 ? { kind, producer, container: rest[0] } : {};
}

const isPattern = (text) => /[/+#]/.test(text);

// Whether a level of a topic matches a level of a pattern. Within a level, + and # stand for any characters, so that
// web-# matches web-1. This is not done by a regular expression, because patterns also come from records, and one with
// many wildcards could cause catastrophic backtracking.
function matchesLevel(pattern, level) {
  const [first, ...parts] = pattern.split(/[+#]/);
  if (parts.length === 0) return level === first;
  const last = parts.pop();
  let index = first.length;
  for (const part of parts) {
    const found = level.indexOf(part, index);
    if (found < 0) return false;
    index = found + part.length;
  }
  return level.startsWith(first) && level.endsWith(last) && index <= level.length - last.length;
}

/** Whether a topic matches a pattern. In addition to the broker's patterns, # may end a level: web-# matches every
 * level that begins with web-, and all levels below it. */
export function matchesTopic(pattern, topic) {
  const patternLevels = pattern.split('/');
  const levels = topic.split('/');
  for (let index = 0; index < patternLevels.length; index += 1) {
    const isLast = index === patternLevels.length - 1;
    if (isLast && patternLevels[index] === '#') return levels.length >= index;
    if (isLast && patternLevels[index].endsWith('#')) return levels.length > index && matchesLevel(patternLevels[index], levels[index]);
    if (index >= levels.length || !matchesLevel(patternLevels[index], levels[index])) return false;
  }
  return patternLevels.length === levels.length;
}

/** Returns a predicate for items that have `topics` and `words`. A topic pattern must match one of the topics. Any
 * other text matches if each of its words occurs in `words`. */
export function compileFilter(text) {
  const query = text.trim();
  if (!query) return () => true;
  if (isPattern(query)) return ({ topics }) => topics.some((topic) => matchesTopic(query, topic));
  const words = query.toLowerCase().split(/\s+/);
  return (item) => {
    const searchable = item.words.join(' ').toLowerCase();
    return words.every((word) => searchable.includes(word));
  };
}
