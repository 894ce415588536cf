// Converts what a program has printed for a terminal to text with styles.
//
// Only the colors and the font styles of SGR sequences have an effect, and only as classes of the
// style sheet. So no line can hide its text, move the cursor, make a link or reverse what follows.

const ESCAPE = '\\u001b';
// A control sequence, a control string such as a title or a link, or any other escape sequence. See
// ECMA-48. A string that does not end within its line is shown as text.
const SEQUENCE = new RegExp(
  [
    `${ESCAPE}\\[([0-?]*)[ -/]*([@-~])`,
    `${ESCAPE}[\\]PX^_][^\\u0007${ESCAPE}\\n]*(?:\\u0007|${ESCAPE}\\\\)`,
    `${ESCAPE}[ -/]*[0-~]`,
  ].join('|'),
  'g',
);
// Control characters other than tab and line feed, and those that change the direction of text.
const CONTROL = /[^\P{Cc}\t\n]|\p{Bidi_Control}/gu;
// In the order of their codes. Black and white get colors that are readable in both themes.
const COLORS = ['gray', 'red', 'green', 'yellow', 'blue', 'magenta', 'cyan', 'plain'];
const FONT_STYLES = new Map([
  [1, { bold: true }],
  [2, { faint: true }],
  [3, { italic: true }],
  [4, { underline: true }],
  [22, { bold: false, faint: false }],
  [23, { italic: false }],
  [24, { underline: false }],
]);

/** @typedef {{text: string, className: string}} StyledText */

/** Returns the basic color that is most similar to any other. */
function basicColor(red, green, blue) {
  const highest = Math.max(red, green, blue);
  const isStrong = (part) => Number(part > 0.6 * highest);
  return COLORS[isStrong(red) + 2 * isStrong(green) + 4 * isStrong(blue)];
}

/** Removes the arguments of the code 38, 48 or 58 from `codes`, and returns their color. */
function takeExtendedColor(codes) {
  if (codes.shift() === 2) {
    const [red, green, blue] = codes.splice(0, 3);
    return basicColor(red, green, blue);
  }

  // The palette has 16 basic colors, a cube of 6 × 6 × 6, and then shades of gray.
  const index = codes.shift();
  if (index < 16) {
    return COLORS[index % 8];
  }
  const cube = index - 16;
  return cube < 216
    ? basicColor(Math.floor(cube / 36), Math.floor(cube / 6) % 6, cube % 6)
    : 'gray';
}

/** Returns the style after an SGR sequence. Backgrounds are ignored, because they could hide text. */
function applySgr(previous, parameters) {
  const codes = parameters.split(';').map(Number);
  let style = { ...previous };
  while (codes.length > 0) {
    const code = codes.shift();
    if (code === 0) {
      style = {};
    } else if (code === 38) {
      style.color = takeExtendedColor(codes);
    } else if (code === 48 || code === 58) {
      takeExtendedColor(codes);
    } else if ((code >= 30 && code <= 39) || (code >= 90 && code <= 97)) {
      style.color = COLORS[code % 10];
    } else {
      Object.assign(style, FONT_STYLES.get(code));
    }
  }
  return style;
}

function classNameOf({ color = '', ...fontStyles }) {
  const names = Object.keys(fontStyles).filter((name) => fontStyles[name]);
  return [color, ...names]
    .filter(Boolean)
    .map((name) => `ansi-${name}`)
    .join(' ');
}

/** @returns {StyledText[]} */
export function parseAnsi(printed) {
  const parts = [];
  let style = {};
  let position = 0;

  function addTextUntil(end) {
    const text = printed.slice(position, end).replace(CONTROL, '\uFFFD');
    if (text) {
      parts.push({ text, className: classNameOf(style) });
    }
  }

  for (const match of printed.matchAll(SEQUENCE)) {
    const [sequence, parameters, command] = match;
    addTextUntil(match.index);
    position = match.index + sequence.length;
    if (command === 'm') {
      style = applySgr(style, parameters);
    }
  }
  addTextUntil(printed.length);
  return parts;
}

/** Returns the text without escape sequences. */
export function plainText(printed) {
  return parseAnsi(printed)
    .map(({ text }) => text)
    .join('');
}
