// One line of a log, and its details.

import { parseAnsi, plainText } from '../lib/ansi.js';
import { el } from '../lib/dom.js';
import { formatBytes, formatCount, formatTime } from '../lib/format.js';
import { jsonFields } from '../lib/json_text.js';
import { contextLink, parseSource, sourceName } from '../lib/logs.js';
import { entityLink } from '../lib/overview.js';
import { decodeLevel } from '../lib/topics.js';
import { COLOR_COUNT } from './chart_legend.js';
import { copyBox } from './form.js';
import { buttons, link } from './layout.js';
import { highlighted } from './search_bar.js';

// A line shows this much. Its details have all of it.
const MAX_SHOWN_CHARS = 2000;
const MAX_SHOWN_FIELDS = 100;
const MESSAGE_FIELD = /^(msg|message)$/;
// A line already begins with its time.
const TIME_FIELD = /^(time|ts|timestamp|@timestamp)$/;
// The headers that a line shows in other ways.
const SHOWN_HEADERS = new Set(['ts', 'skipped', 'truncated', 'own', 'index', 'attributes']);

/** @typedef {import('../lib/logs.js').Line} Line */

export function formatLineTime(ms) {
  return `${formatTime(ms)}.${String(Math.floor(ms) % 1000).padStart(3, '0')}`;
}

/** The name of a source, which always has the same color. */
export function sourceLabel(source) {
  const hash = [...source].reduce((sum, letter) => (31 * sum + letter.charCodeAt(0)) % 65521, 0);
  const { host } = parseSource(source);
  const name = sourceName(source);
  const attributes = {
    class: `log-source series-${hash % COLOR_COUNT}`,
    title: host ? `${name} on ${decodeLevel(host)}` : name,
  };
  return el('span', attributes, name);
}

function styledText(printed, pattern) {
  return parseAnsi(printed).map(({ text, className }) =>
    className
      ? el('span', { class: className }, highlighted(text, pattern))
      : highlighted(text, pattern),
  );
}

/** Shows the message of a JSON line, and then its other fields as name=value. */
function fieldsText(fields, pattern) {
  const message = fields.find(({ name }) => MESSAGE_FIELD.test(name));
  const others = fields.filter((field) => field !== message && !TIME_FIELD.test(field.name));
  return [
    message && [styledText(message.value, pattern), '  '],
    others.map(({ name, value }) => [
      el('span', { class: 'log-field' }, styledText(name, pattern), '='),
      styledText(value, pattern),
      ' ',
    ]),
  ];
}

const tag = (text) => el('span', { class: 'log-tag' }, text);

/**
 * @param {Line} line
 * @param {RegExp | null} pattern What to highlight.
 */
export function lineText({ text, fields, headers }, pattern) {
  const hiddenChars = text.length - MAX_SHOWN_CHARS;
  // The number is not known if the engine has deleted the lines.
  const skipped = Number(headers.get('skipped'));
  const showsFields = fields.length > 0 && hiddenChars <= 0;
  return [
    headers.has('skipped') && tag(skipped > 0 ? `${formatCount(skipped)} skipped` : 'possible gap'),
    showsFields ? fieldsText(fields, pattern) : styledText(text.slice(0, MAX_SHOWN_CHARS), pattern),
    hiddenChars > 0 && tag(`${formatCount(hiddenChars)} more characters`),
    headers.has('truncated') &&
      tag(`truncated by ${formatBytes(Number(headers.get('truncated')))}`),
  ];
}

/** @param {Line} line */
function lineDetails(line) {
  const { topic, source, text, headers } = line;
  const { host, container } = parseSource(source);
  const otherHeaders = [...headers].filter(([name]) => !SHOWN_HEADERS.has(name));
  const fields = [
    ...line.fields,
    ...jsonFields(headers.get('attributes') ?? ''),
    ...otherHeaders.map(([name, value]) => ({ name, value })),
    { name: 'topic', value: topic },
  ];
  const fieldRow = ({ name, value }) => [
    el('dt', {}, plainText(name)),
    el('dd', {}, plainText(value)),
  ];

  return el(
    'div',
    { class: 'log-details' },
    buttons(
      el('a', { class: 'button', href: contextLink(source, line) }, 'Show context'),
      container &&
        link(entityLink({ host, container }), `${sourceName(source)} on ${decodeLevel(host)}`),
    ),
    el('dl', {}, fields.slice(0, MAX_SHOWN_FIELDS).map(fieldRow)),
    copyBox('', plainText(text)),
  );
}

/**
 * Returns the content of a line's row.
 *
 * @param {Line} line
 * @param {{pattern: RegExp | null, showsSource: boolean, isOpen: boolean}} options
 */
export function lineContent(line, { pattern, showsSource, isOpen }) {
  const timeButton = { type: 'button', class: 'log-time', 'aria-expanded': String(isOpen) };
  const stderrMark = { class: 'log-stream', title: 'stderr', role: 'img', 'aria-label': 'stderr' };
  return [
    el('button', timeButton, formatLineTime(line.time)),
    showsSource && sourceLabel(line.source),
    el('span', line.isStderr ? stderrMark : { class: 'log-stream' }),
    el('span', { class: 'log-text' }, lineText(line, pattern)),
    isOpen && lineDetails(line),
  ];
}
