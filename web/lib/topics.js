// The names of topics.

/** Decodes the escapes in a level of a topic: % and two hexadecimal digits stand for a byte. */
export function decodeLevel(name) {
  if (!name.includes('%')) {
    return name;
  }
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
  if (levels[1] !== 'docker') {
    return {};
  }
  const [kind, , producer, ...rest] = levels;
  if (kind === 'metrics' && rest.length === 1) {
    return { kind, producer, metric: rest[0] };
  }
  if (kind === 'metrics' && rest.length === 3 && rest[0] === 'disk' && rest[1] === 'fs') {
    return { kind, producer, metric: rest.join('/') };
  }
  if (kind === 'metrics' && rest.length === 2) {
    return { kind, producer, container: rest[0], metric: rest[1] };
  }
  if (kind === 'info' && rest.length === 0) {
    return { kind, producer };
  }
  return rest.length === 1 ? { kind, producer, container: rest[0] } : {};
}

/**
 * Whether a pattern covers a topic or another pattern: + stands for one level, and a last # for all
 * further levels.
 */
export function matchesTopic(pattern, topic) {
  const patternLevels = pattern.split('/');
  const levels = topic.split('/');
  const isOpen = patternLevels.at(-1) === '#';
  const fixedLevels = isOpen ? patternLevels.slice(0, -1) : patternLevels;

  const hasMatchingLength = isOpen
    ? levels.length >= fixedLevels.length
    : levels.length === fixedLevels.length;
  const matchesLevel = (level, index) =>
    level === levels[index] || (level === '+' && levels[index] !== '#');
  return hasMatchingLength && fixedLevels.every(matchesLevel);
}
