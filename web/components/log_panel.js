// The logs of some sources, as the views of logs, of a container and of an alert show them.

import { get } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { loadAlertHistory } from '../lib/history.js';
import {
  containerSource,
  ERROR_LINE,
  parseAnchor,
  parseSource,
  sourceName,
  sourcePattern,
  streamPattern,
} from '../lib/logs.js';
import { parseRecords } from '../lib/records.js';
import { escapeRegex, filterOf, highlightPattern } from '../lib/search.js';
import { may, mayChangeRules } from '../lib/session.js';
import { currentParameters, linkTo, poll } from '../lib/view_state.js';
import { alertLink, ruleTitle } from './alert_list.js';
import { describeEvent, eventLevel } from './event_list.js';
import { badge, code, link, muted } from './layout.js';
import { logHistogram } from './log_histogram.js';
import { logList } from './log_list.js';
import { searchBar, searchToggle } from './search_bar.js';
import { showWarning } from './status_message.js';
import { boundsOf, isOngoing } from './time_range.js';

const MAX_EVENTS = 200;
const EVENTS_INTERVAL_MS = 4000;

/** What a user sees in place of logs without the permission for them. */
export function logsPermissionHelp() {
  return [
    muted(
      'Logs often contain secrets, so they need a permission of their own. An administrator can allow them under Access, by editing your account, or add this permission:',
    ),
    code('read $logs/#'),
  ];
}

/** `containers` are patterns of the form HOST/CONTAINER. */
async function loadContainerEvents(containers, bounds) {
  const match = containers.map((container) => `history/events/docker/${container}`).join('|');
  const { records } = await get('api/records', { match, ...bounds, limit: MAX_EVENTS });
  return parseRecords(records).map(({ topic, time, payload }) => ({
    key: `${topic} ${time} ${payload.event}`,
    // Lines have the time of their host too, unless its clock is ahead.
    time: Math.min(time, payload.ts ?? time),
    source: topic.slice('history/events/'.length),
    level: eventLevel(payload),
    content: `Container ${describeEvent(payload)}`,
  }));
}

async function loadAlertEvents(containers, bounds) {
  const match = containers.map((container) => `history/alerts/+/+/docker/${container}/#`).join('|');
  const { periods } = await loadAlertHistory({ match, ...bounds });
  return periods.slice(0, MAX_EVENTS).flatMap((alert) => {
    const [, , host, container] = alert.topic.split('/');
    const eventAt = (time, level, verb) => ({
      key: `${alert.key} ${verb}`,
      time,
      source: containerSource(host, container),
      level,
      content: ['Alert ', link(alertLink(alert), ruleTitle(alert.rule)), ` ${verb}`],
    });
    const began = eventAt(alert.since, 'critical', 'began');
    return alert.until ? [began, eventAt(alert.until, 'ok', 'resolved')] : [began];
  });
}

/** Polls what has happened to the containers among some sources. */
function pollEvents(sources, range) {
  const containers = sources
    .map((source) => (source ? parseSource(source) : { host: '+' }))
    .filter(({ host }) => host)
    .map(({ host, container = '+' }) => `${host}/${container}`);
  if (containers.length === 0 || !may('read')) {
    return [];
  }

  async function load() {
    const bounds = { from: boundsOf(range).from, to: range.to };
    const lists = await Promise.all([
      loadContainerEvents(containers, bounds),
      loadAlertEvents(containers, bounds),
    ]);
    return lists.flat().filter(({ time }) => time >= bounds.from);
  }

  const intervalMs = isOngoing(range) ? EVENTS_INTERVAL_MS : Infinity;
  return poll(`log events ${containers}`, range, load, intervalMs).value ?? [];
}

/** Only containers have streams. */
const hasStreams = (source) => !source || Boolean(parseSource(source).host);

function matchOf(sources, stream = '') {
  const patternOf = (source) =>
    stream && hasStreams(source) ? streamPattern(source, stream) : sourcePattern(source);
  return sources.map(patternOf).join('|');
}

/**
 * Returns the lines of some sources, with their events.
 *
 * @param {string[]} sources
 * @param {any} range
 * @param {object} [options]
 * @param {Record<string, any>} [options.filter] The conditions, as parameters of `api/records`.
 * @param {Record<string, any>} [options.highlight] The filter whose matches are highlighted.
 * @param {string} [options.stream] Only `stdout` or `stderr` of containers.
 * @param {import('../lib/logs.js').Anchor} [options.anchor] It is ignored outside of the range.
 */
export function sourceLines(sources, range, options = {}) {
  const { filter = {}, highlight = filter, stream, anchor } = options;
  const { from, to } = boundsOf(range);
  const isOneContainer = sources.length === 1 && parseSource(sources[0]).container;
  // Events would be mistaken for results.
  const isSearch = filter.contains || (filter.regex && filter.regex !== ERROR_LINE);
  return logList({
    query: { match: matchOf(sources, stream), ...filter },
    range,
    anchor: anchor?.time >= from && anchor?.time <= to ? anchor : undefined,
    pattern: highlightPattern(highlight),
    showsSource: !isOneContainer,
    events: isSearch ? [] : pollEvents(sources, range),
  });
}

/** Returns the link to the editor, with a rule for the present search. */
function alertMeLink(sources, stream, { contains, regex, exclude, ignore_case: ignoresCase }) {
  const searched = escapeRegex(contains) || regex || ERROR_LINE;
  const needsFlag = ignoresCase && !searched.startsWith('(?i)');
  // A rule has one pattern.
  const source = sources.length === 1 ? sources[0] : '';
  const href = linkTo(['alerts', 'rules', 'new'], {
    name: source ? `${sourceName(source).replace(/[^\w.-]+/g, '-')}-log` : '',
    match: matchOf([source], stream),
    lines: needsFlag ? `(?i)${searched}` : searched,
  });

  const differences = [
    sources.length > 1 && 'It applies to all logs, unless you narrow its topics.',
    exclude && 'It also counts the lines that the search excludes.',
  ].filter(Boolean);
  const onclick = () => {
    if (differences.length > 0) {
      showWarning(`The rule is wider than the search. ${differences.join(' ')}`);
    }
  };
  return el('a', { class: 'button', href, onclick }, 'Alert me');
}

/**
 * Returns the search of the URL in some sources: its controls, its histogram and its lines.
 *
 * @param {string[]} sources
 * @param {any} range
 * @param {any[]} [marks] Those of the histogram.
 */
export function logPanel(sources, range, marks = []) {
  const parameters = currentParameters();
  const filter = filterOf(parameters);
  const stream = parameters.stderr && 'stderr';
  if (parameters.errors) {
    filter.regex ||= ERROR_LINE;
  }

  return el(
    'section',
    { class: 'card log-panel', key: 'logs', 'aria-label': 'Logs' },
    searchBar(
      'Search lines',
      searchToggle('errors', 'Errors', 'Errors only', { regex: '' }),
      sources.some(hasStreams) && searchToggle('stderr', badge('warning', 'stderr'), 'stderr only'),
      mayChangeRules() && alertMeLink(sources, stream, filter),
    ),
    // The list comes first, so that its request does not wait for those of the histogram.
    sourceLines(sources, range, { filter, stream, anchor: parseAnchor(parameters.at) }),
    logHistogram({ match: matchOf(sources, stream), ...filter }, range, { marks }),
  );
}
