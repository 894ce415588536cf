// Searches of records by their content: their requests, and what to highlight in their results.

import { get } from './api.js';

// The broker searches for a second in each request. The user decides whether more than this is
// worth the wait.
const MAX_REQUESTS = 4;
// A browser backtracks, so an expression with more groups or repetitions could block the page.
const MAX_HIGHLIGHT_GROUPS = 4;
const MAX_HIGHLIGHT_REPETITIONS = 1;

/** Returns the regular expression that matches a text. */
export const escapeRegex = (text) => text.replace(/[\\^$.|?*+()[\]{}]/g, '\\$&');

/**
 * Converts the parameters that `searchBar` keeps in the URL to those of `api/records`.
 *
 * @param {Record<string, string>} parameters
 */
export function filterOf({ search = '', exclude = '', regex, case: matchesCase }) {
  return {
    contains: regex ? '' : search,
    regex: regex ? search : '',
    exclude: regex ? exclude : escapeRegex(exclude),
    ignore_case: !matchesCase,
  };
}

/**
 * Returns a page of `api/records` with the exact text of each payload. It continues a search that
 * has found nothing yet, but only a few times. If `whole` is false, the search has stopped early.
 */
export async function searchRecords(parameters) {
  const load = (cursor) => get('api/records', { ...parameters, payload: 'text', cursor });
  const first = await load(parameters.cursor);

  let page = first;
  let { gaps } = first;
  for (let count = 1; count < MAX_REQUESTS; count += 1) {
    if (page.whole !== false || page.records.length > 0) {
      break;
    }
    page = await load(page.next);
    gaps ||= page.gaps;
  }

  // Going backwards, only the first response has the end that the search has begun at.
  const tail = parameters.order === 'oldest' ? page.tail : first.tail;
  return { ...page, tail, gaps };
}

function isCheapToMatch(source) {
  const syntax = source.replace(/\\./g, 'x').replaceAll('(?:', '(');
  const countOf = (pattern) => syntax.match(pattern)?.length ?? 0;
  return (
    countOf(/\)[*+{]/g) === 0 &&
    countOf(/\(/g) <= MAX_HIGHLIGHT_GROUPS &&
    countOf(/[*+?{]/g) <= MAX_HIGHLIGHT_REPETITIONS
  );
}

/** Returns an expression for the literal words of another. */
function literalWords(source) {
  const literals = source.replace(/\\.|\[[^\]]*\]|\{[^}]*\}|\(\?[^:)>]*/g, ' ');
  return literals.match(/[\p{L}\p{N}_]{2,}/gu)?.join('|') ?? '';
}

/**
 * Returns the expression that finds what to highlight for a filter, or null.
 *
 * @param {{contains?: string, regex?: string, ignore_case?: boolean}} filter
 */
export function highlightPattern({ contains = '', regex = '', ignore_case: ignoresCase }) {
  // JavaScript does not have Go's syntax for flags.
  const source = regex.replace(/^\(\?i\)/, '');
  const flags = ignoresCase || source !== regex ? 'gi' : 'g';
  const safeSource = isCheapToMatch(source) ? source : literalWords(source);
  const chosen = escapeRegex(contains) || safeSource;
  try {
    return chosen ? new RegExp(chosen, flags) : null;
  } catch {
    return null;
  }
}
