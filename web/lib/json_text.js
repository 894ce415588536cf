// Reads and indents JSON as text. `JSON.parse` would round large numbers, reorder numeric names and
// drop repeated ones.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g;
// Deeper levels are not indented further, so the result is not much longer than the text.
const MAX_INDENT_LEVELS = 16;

const isOpening = (token) => token === '{' || token === '[';
const isClosing = (token) => token === '}' || token === ']';

/** Whether a text is a JSON object or array. */
export function isJson(text) {
  if (!/^\s*[{[]/.test(text)) {
    return false;
  }
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Puts each value of valid JSON on a line of its own. */
export function indentJson(text) {
  let result = '';
  let depth = 0;
  let previous = '';
  for (const token of text.match(TOKEN)) {
    depth -= Number(isClosing(token));
    // An empty object or array stays on one line.
    if (previous === ',' || isOpening(previous) !== isClosing(token)) {
      result += `\n${'  '.repeat(Math.min(depth, MAX_INDENT_LEVELS))}`;
    }
    result += token === ':' ? ': ' : token;
    depth += Number(isOpening(token));
    previous = token;
  }
  return result;
}

/**
 * Returns the fields of a JSON object, or none for any other text. The value of a string is its
 * content, and any other value is its JSON.
 *
 * @returns {{name: string, value: string}[]}
 */
export function jsonFields(text) {
  if (!text.startsWith('{') || !isJson(text)) {
    return [];
  }

  const fields = [];
  let tokens = [];
  let depth = 0;
  for (const token of text.match(TOKEN).slice(1)) {
    const endsField = depth === 0 && (token === ',' || token === '}');
    if (!endsField) {
      tokens.push(token);
      depth += Number(isOpening(token)) - Number(isClosing(token));
    } else if (tokens.length > 0) {
      const json = tokens.slice(2).join('');
      const value = json.startsWith('"') ? JSON.parse(json) : json;
      fields.push({ name: JSON.parse(tokens[0]), value });
      tokens = [];
    }
  }
  return fields;
}
