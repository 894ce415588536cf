// The view that a notification links to: an alert, the update that preceded it, its chart with the
// threshold, and the events and the lines of that time. Opening it changes nothing.

import { alertList, alertMarks, ruleTitle } from '../components/alert_list.js';
import { chart, pollQuery, queryChart } from '../components/chart.js';
import { card, emptyState, heading, link, muted, whenLoaded } from '../components/layout.js';
import { histogramStep, logHistogram } from '../components/log_histogram.js';
import { lineText } from '../components/log_line.js';
import { logsPermissionHelp, sourceLines } from '../components/log_panel.js';
import { silenceFormButton } from '../components/silence_form.js';
import { boundsOf, pollRange, selectedRange, timeRangePicker } from '../components/time_range.js';
import { pollUpdates, updateReport } from '../components/update_list.js';
import { METRICS } from '../generated/metrics.js';
import { get, loadSettings } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { DURATION, formatDuration, formatValue, joinPresent } from '../lib/format.js';
import { loadAlertHistory, loadHistory, loadLastRecord } from '../lib/history.js';
import {
  containerSource,
  contextLink,
  logsLink,
  parseLine,
  parseSource,
  sourceName,
  sourceOf,
  sourcePattern,
  streamPattern,
} from '../lib/logs.js';
import { highlightPattern } from '../lib/search.js';
import { may, mayReadLogs, now } from '../lib/session.js';
import { decodeLevel, parseTopic } from '../lib/topics.js';
import { currentParameters, linkTo, poll, retain } from '../lib/view_state.js';
import { containerHistory, containerMarks, pollContainer } from './container.js';
import { hostHistory } from './host.js';

const MINUTE_MS = 60000;
const HOUR_MS = 60 * MINUTE_MS;
const DAY_MS = 24 * HOUR_MS;
const TEN_YEARS_MS = 3650 * DAY_MS;
const MAX_EARLIER_PERIODS = 20;
// A chart has at most this many bars of the length of a log rule's window.
const MAX_WINDOWS = 400;
const STATE_TITLES = new Map([
  ['ok', 'Resolved'],
  ['pending', 'Pending'],
]);
// An expression that ends with the comparison of everything before it with a number.
const COMPARISON = /^(.*?)\s*([<>]=?\s*-?[\d.]+(?:e[+-]?\d+)?)\s*$/s;
// A comparison with a plain number or a percentage.
const THRESHOLD = /^[<>]=?\s*(-?[\d.]+(?:e[+-]?\d+)?)%?(?: (?:for|in|over) |$)/;

/**
 * What the parts of the view are drawn from.
 *
 * @typedef {object} Incident
 * @property {any} alert
 * @property {Record<string, any>} rule Its definition, as far as it is known.
 * @property {string | undefined} host
 * @property {string | undefined} container
 * @property {string | undefined} source That of its logs.
 * @property {number} clockOffset
 * @property {any} range
 * @property {any[]} marks
 */

async function loadAlert(topic) {
  const record = (await loadLastRecord(topic)) ?? (await loadLastRecord(`history/${topic}`));
  return record && { since: record.time, ...record.payload, until: record.payload.ts };
}

/** Returns the definition of a rule, or undefined while it is loaded. */
function pollRule(name, entity) {
  if (name.startsWith('label-')) {
    const [, aspect, field] = name.split('-');
    const text = entity?.info[joinPresent(['aklight.alert', aspect, field], '.')];
    return aspect === 'log' ? { lines: text } : { field, fire: text };
  }
  if (!may('read')) {
    return {};
  }

  const { value: rules, error } = poll('rules', null, () => loadSettings('rules'), Infinity);
  if (!rules && !error) {
    return undefined;
  }
  return rules?.find((rule) => rule.name === name)?.value ?? {};
}

/** Returns the range of the URL, or else one that has the beginning of the alert and what led to it. */
function rangeOf({ since }) {
  const { last, from } = currentParameters();
  if (last || from) {
    return selectedRange();
  }

  // It must not change while the user reads.
  return retain(`range ${since}`, () => {
    const age = now() - since;
    if (age < 30 * MINUTE_MS) {
      return { last: age < 5 * MINUTE_MS ? 15 : 60 };
    }
    return { from: Math.max(1, since - HOUR_MS), to: since + 30 * MINUTE_MS };
  });
}

/** Returns the limits of a chart for the first of some conditions that has the form `> 90`. */
function thresholdOf(...conditions) {
  const values = conditions.map((condition) => Number(THRESHOLD.exec(condition)?.[1]));
  const value = values.find(Number.isFinite);
  return value === undefined ? [] : [{ value, isThreshold: true }];
}

function promqlChart({ rule, range, marks }) {
  const hasSetOperator = /\b(and|or|unless)\b|#/i.test(rule.expr);
  const [, operand = rule.expr, condition] = (!hasSetOperator && COMPARISON.exec(rule.expr)) || [];
  const limits = thresholdOf(condition);
  return queryChart(operand, pollQuery('alert', operand, range), { limits, marks });
}

/** Returns the topic and the field that tell most about an alert, and the threshold on them. */
function measurementOf({ alert, rule, host, container }) {
  // The chart of a state would show no more than the events do.
  if (container && alert.topic.endsWith('/state')) {
    const topic = `metrics/docker/${host}/${container}/memory`;
    return { topic, field: 'bytes', unit: 'bytes', limits: [] };
  }

  const { field = 'value', increase } = rule;
  const unit = /(percent|bytes)$/.exec(field)?.[1] ?? alert.unit;
  const isIncrease = increase || / in /.test(alert.limit);
  // The rule may have changed since. But the alert has a rounded number if that has a unit.
  const limits = isIncrease ? [] : thresholdOf(alert.limit, rule.fire);
  return { topic: alert.topic, field, unit, limits };
}

/** @param {Incident} incident */
function measurementChart(incident) {
  const { host, container, range, marks, clockOffset } = incident;
  const { topic, field, unit, limits } = measurementOf(incident);
  const history = pollRange('measurement', [topic, field, clockOffset], range, (bounds) =>
    loadHistory({ match: topic, ...bounds, fields: [field], clockOffset }),
  );

  const { metric = '' } = parseTopic(topic);
  const name = METRICS.find((known) => known.name === metric)?.title ?? decodeLevel(metric);
  const title = host ? `${name} of ${decodeLevel(container ?? host)}` : topic;
  return whenLoaded(
    history,
    ({ from, to, step, series }) =>
      // A container that has failed at its start has no samples.
      series[0]?.points.length > 0 &&
      chart({
        title,
        from,
        to,
        step,
        lines: [{ name: field, points: series[0].points }],
        format: (value) => formatValue(value, unit),
        binary: unit === 'bytes',
        limits,
        marks,
      }),
  );
}

/** The counts of a log rule. The threshold applies to them only if a step is the rule's window. */
function matchesChart({ alert, rule, source, range, marks }) {
  const windowMs = DURATION.parse(String(alert.limit).split(' in ')[1] ?? '');
  const { from, to } = boundsOf(range);
  const limits = thresholdOf(alert.limit).filter(({ value }) => value > 0);
  const countsWindows = limits.length > 0 && windowMs > 0 && (to - from) / windowMs <= MAX_WINDOWS;

  const stream = /\/(stdout|stderr)$/.exec(rule.match)?.[1];
  const match = stream ? streamPattern(source, stream) : sourcePattern(source);
  return logHistogram({ match, regex: rule.lines }, range, {
    step: countsWindows ? windowMs : histogramStep(range),
    limits: countsWindows ? limits : [],
    height: 150,
    marks,
  });
}

/** @param {Incident} incident */
function alertChart(incident) {
  const { alert, rule } = incident;
  if (sourceOf(alert.topic)) {
    return rule.lines && mayReadLogs() && matchesChart(incident);
  }
  if (rule.expr) {
    return promqlChart(incident);
  }
  return /^metrics\/(?!series\/)/.test(alert.topic) && measurementChart(incident);
}

/** Polls the line that a log rule has quoted. It is null if there is none, or no longer. */
function pollQuotedLine(source, position) {
  async function load() {
    if (!position || !mayReadLogs()) {
      return null;
    }
    const match = sourcePattern(source);
    const { records } = await get('api/records', { match, ...position, limit: 1, payload: 'text' });
    return records[0]?.offset === position.offset ? parseLine(records[0]) : null;
  }

  return poll('quoted line', position, load, Infinity);
}

/** @param {Incident} incident */
function alertCard({ alert, rule, host, container }, quoted) {
  const pattern = highlightPattern({ regex: rule.lines });
  return card(
    [
      STATE_TITLES.get(alert.state) ?? 'Firing',
      container && ignoreContainerButton(host, container),
    ],
    el('div', { class: 'single-alert' }, alertList([alert])),
    quoted &&
      el(
        'a',
        { class: 'quoted-line', href: contextLink(quoted.source, quoted) },
        lineText(quoted, pattern),
      ),
  );
}

/** @param {Incident} incident */
function precedingUpdateCard({ alert, host, container, clockOffset }) {
  // The report grows while the alert is new.
  const isRecent = now() - alert.since < HOUR_MS;
  const hourBefore = { from: Math.max(1, alert.since - HOUR_MS), to: alert.since + MINUTE_MS };
  const range = isRecent ? { last: 15 } : hourBefore;
  const { value } = pollUpdates(host, container, range, clockOffset);
  // An alert begins when its condition does, and a container may fail at its start.
  const update = value?.updates.find(
    ({ time }) => time > alert.since - HOUR_MS && time <= alert.since + MINUTE_MS,
  );
  if (!update) {
    return null;
  }

  const leadMs = alert.since - update.time;
  const lead = leadMs < MINUTE_MS ? 'less than a minute' : formatDuration(leadMs);
  return card(`Updated ${lead} before the alert`, updateReport(update));
}

/** @param {Incident} incident */
function linesCard({ alert, rule, source, range, marks }, quoted) {
  const title = `Logs of ${sourceName(source)}`;
  if (!mayReadLogs()) {
    return card(title, logsPermissionHelp());
  }

  const { time = alert.since, partition, offset } = quoted ?? {};
  const options = { anchor: { time, partition, offset }, highlight: { regex: rule.lines } };
  const hasOwnHistogram = sourceOf(alert.topic) && rule.lines;
  return el(
    'section',
    { class: 'card log-panel short', key: 'logs', 'aria-label': title },
    el('div', { class: 'heading' }, el('h2', {}, title), link(logsLink(source, range), 'Search')),
    sourceLines([source], range, options),
    !hasOwnHistogram && logHistogram({ match: sourcePattern(source) }, range, { marks }),
  );
}

function earlierCard(alert, history) {
  const drawPeriods = ({ periods }) => {
    const earlier = periods.filter(({ state, since }) => state === 'ok' && since !== alert.since);
    return earlier.length > 0
      ? alertList(earlier.slice(0, MAX_EARLIER_PERIODS))
      : muted('It has not fired before.');
  };
  return card('Earlier in the last week', whenLoaded(history, drawPeriods));
}

/** Returns the host, the container and the logs that the topic of an alert is about. */
function subjectOfTopic(topic) {
  const logSource = sourceOf(topic);
  if (logSource) {
    const { host, container } = parseSource(logSource);
    return { host, container, source: logSource };
  }
  const { producer: host, container } = parseTopic(topic);
  return { host, container, source: host && containerSource(host, container) };
}

function incidentCards(alert, subject, range, history) {
  const { host, container, source } = subject;
  const loaded = host ? pollContainer(host, container).value : undefined;
  const { entity, clockOffset = 0 } = loaded ?? {};
  const rule = pollRule(alert.rule, entity);
  const marks = container
    ? containerMarks({ host, container }, range, clockOffset)
    : alertMarks([alert.topic], range);
  const incident = { alert, rule: rule ?? {}, ...subject, clockOffset, range, marks };

  // The record of a resolved alert may no longer have its line.
  const period = history.value?.periods.find(({ since }) => since === alert.since);
  const quoted = pollQuotedLine(source, alert.line ?? period?.line);
  const isReady = rule && !quoted.isOutdated;
  return [
    alertCard(incident, quoted.value),
    container && precedingUpdateCard(incident),
    rule && alertChart(incident),
    isReady && source && linesCard(incident, quoted.value),
    host && (container ? containerHistory(host, container, range) : hostHistory(host, range)),
    earlierCard(alert, history),
  ];
}

/** Returns the button that silences all alerts of a container for as long as anybody can plan. */
function ignoreContainerButton(host, container) {
  const scope = {
    host: decodeLevel(host),
    container: decodeLevel(container),
    duration: TEN_YEARS_MS,
  };
  return silenceFormButton('Ignore container', scope, { class: 'secondary' });
}

export function incidentView(rule, topic) {
  const match = `alerts/${rule}/${topic}`;
  const latest = poll('alert', null, () => loadAlert(match));
  const loadWeek = () =>
    loadAlertHistory({ match: `history/${match}`, from: now() - 7 * DAY_MS, to: now() });
  const history = poll('earlier periods', latest.value?.state, loadWeek, Infinity);
  const subject = subjectOfTopic(topic);
  const range = latest.value && rangeOf(latest.value);

  const drawAlert = (alert) =>
    alert
      ? incidentCards(alert, subject, range, history)
      : emptyState('This alert is not known', muted('Its history may have been deleted.'));
  return [
    heading(
      ruleTitle(rule),
      link('#/alerts', 'All alerts'),
      link(linkTo(['alerts', 'rules', 'edit', rule]), 'Rule'),
      range && timeRangePicker(range),
    ),
    whenLoaded(latest, drawAlert),
  ];
}
