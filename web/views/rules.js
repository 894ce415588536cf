// The list of alert rules, and their editor.

import { subjectOf } from '../components/alert_list.js';
import { confirmButton } from '../components/dialog.js';
import { field, form } from '../components/form.js';
import {
  badge,
  buttons,
  card,
  emptyState,
  filterBySearch,
  heading,
  link,
  muted,
  properties,
  small,
  warningNotice,
  whenLoaded,
} from '../components/layout.js';
import { promqlEditor } from '../components/promql_editor.js';
import { actionButton, showStatus } from '../components/status_message.js';
import { table } from '../components/table.js';
import { freeRuleName } from '../components/threshold_form.js';
import { changeSetting, fieldError, loadSettings, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatCount, formatDuration, formatTime, joinPresent, pluralize } from '../lib/format.js';
import { ERROR_LINE, sourcePattern } from '../lib/logs.js';
import { timeTicks } from '../lib/scale.js';
import { activeConsumers, mayChangeRules, pollAlerts, severityOf } from '../lib/session.js';
import { currentParameters, linkTo, poll, redraw, retain } from '../lib/view_state.js';

const RULES_INTERVAL_MS = 4000;
const BASIC_KEYS = [
  'name',
  'enabled',
  'severity',
  'expr',
  'summary',
  'match',
  'field',
  'lines',
  'window',
  'fire',
  'for',
  'inhibit',
  'while',
  'equal',
];
const LIST_KEYS = ['notify', 'fallback', 'labels', 'equal'];
// The form's word for an empty list, because an empty field stands for the default.
const NOBODY = 'nobody';
// Starting points for a rule.
const PRESETS = [
  {
    title: 'CPU of a host, in percent',
    name: 'host-cpu',
    match: 'metrics/docker/+/cpu',
    field: 'limit_percent',
    fire: '> 90',
  },
  {
    title: 'Memory of a host, in percent',
    name: 'host-memory',
    match: 'metrics/docker/+/memory',
    fire: '> 90',
  },
  {
    title: 'Disk space of a host, in percent',
    name: 'host-disk-space',
    match: 'metrics/docker/+/disk/#',
    field: 'fs_used_percent',
    fire: '> 80',
  },
  {
    title: 'Load of a host',
    name: 'host-load',
    match: 'metrics/docker/+/system',
    field: 'load5',
    fire: '> 8',
  },
  {
    title: 'Temperature of a host, in °C',
    name: 'host-temperature',
    match: 'metrics/docker/+/temperature',
    fire: '> 85',
  },
  {
    title: 'CPU of a container, in percent of one CPU',
    name: 'container-cpu',
    match: 'metrics/docker/+/+/cpu',
    fire: '> 80',
  },
  {
    title: 'Memory of a container, in percent of its limit',
    name: 'container-memory',
    match: 'metrics/docker/+/+/memory',
    fire: '> 90',
  },
  {
    title: 'Many error lines of a container',
    name: 'container-errors',
    match: '$logs/docker/#',
    lines: ERROR_LINE,
    fire: '> 20',
  },
];

const pollRules = () => poll('rules', null, () => loadSettings('rules'), RULES_INTERVAL_MS);
const isEnabled = ({ value }) => value.enabled !== false;

/** Describes what a threshold rule compares with its threshold. */
function describeOperand({ field: name, increase, average }) {
  if (increase) {
    return `increase in ${increase}`;
  }
  if (average) {
    return `${average} mean of ${name ?? 'value'}`;
  }
  return name ?? 'value';
}

function describeCondition(definition) {
  const { expr, match, fire, absent, inhibit, equal = [], for: duration } = definition;
  if (inhibit) {
    const sameLabels = equal.length > 0 ? ` with the same ${equal.join(' and ')}` : '';
    return [
      el('code', {}, inhibit),
      small(`not sent while ${definition.while} fires${sameLabels}`),
    ];
  }
  if (definition.lines) {
    const count = `${fire ?? '> 0'} lines in ${definition.window ?? '5m'}`;
    const parts = [count, `of ${match ?? sourcePattern('')}`, duration && `for ${duration}`];
    return [el('code', {}, definition.lines), small(joinPresent(parts, ' '))];
  }
  const parts = [
    absent && `no sample for ${absent}`,
    fire && `${describeOperand(definition)} ${fire}`,
    duration && `for ${duration}`,
  ];
  return [el('code', {}, expr ?? match), small(joinPresent(parts, ' '))];
}

/** Describes whether a channel or a rule is in effect. */
export function settingStatus({ error, applied_by: consumers }) {
  if (error) {
    return [badge('critical', 'no effect'), small(error)];
  }
  return consumers.length ? badge('ok', 'active') : badge('warning', 'not applied yet');
}

function ruleButtons(rule) {
  const { name, source, replaces } = rule;
  const { enabled: _enabled, ...fields } = rule.value;
  // No copy of a built-in rule is stored, because a later release could then not change it.
  const hasOwnFields = source === 'stored' && Object.keys(fields).length > 0;
  const ownFields = hasOwnFields ? fields : undefined;

  const toggled = isEnabled(rule) ? { ...ownFields, enabled: false } : ownFields;
  const toggle = actionButton(isEnabled(rule) ? 'Disable' : 'Enable', () =>
    changeSetting('rules', rule, toggled),
  );
  if (!hasOwnFields) {
    return buttons(toggle);
  }

  const prompt = replaces
    ? `Discard the changes to ${name}, and use its original (${replaces}) again?`
    : `Delete the rule ${name}? Its alerts end.`;
  const remove = confirmButton(replaces ? 'Restore' : 'Delete', prompt, () =>
    changeSetting('rules', rule),
  );
  return buttons(toggle, remove);
}

function describeReplacement(source) {
  const text = `The source of this rule is “${source}”. What you save here replaces it, until you restore it.`;
  if (!/\.(ya?ml|rules)$/.test(source)) {
    return text;
  }
  return `${text} A saved rule has only a summary: to keep a description, a runbook_url or other annotations, edit the file instead.`;
}

function describeSource({ source, replaces, updated_by: updatedBy }) {
  if (source !== 'stored') {
    return source;
  }
  return `${replaces ? 'changed' : 'saved'}${updatedBy && ` by ${updatedBy}`}`;
}

function nameCell(rule) {
  return [
    link(linkTo(['alerts', 'rules', 'edit', rule.name]), rule.name),
    small(describeSource(rule)),
  ];
}

/** Returns what a consumer reports about a rule that cannot work. Such a text begins with its name. */
function warningOf({ name }) {
  const warnings = activeConsumers().flatMap(({ rule_warnings: warnings = [] }) => warnings);
  return warnings.find(({ text }) => text.startsWith(`rule ${name} `));
}

function statusCell(rule, firing) {
  if (!isEnabled(rule)) {
    return badge('off', 'disabled');
  }
  const alerts = firing.filter((alert) => alert.rule === rule.name);
  if (alerts.length > 0) {
    return badge(
      alerts[0].severity === 'none' ? 'off' : severityOf(alerts[0]),
      `${formatCount(alerts.length)} firing`,
    );
  }
  const warning = warningOf(rule);
  if (warning) {
    const title = warning.text.includes(' cannot notify ') ? 'unknown channel' : 'no data';
    return [badge(warning.is_error ? 'critical' : 'warning', title), small(warning.text)];
  }
  return settingStatus(rule);
}

function ruleTable(rules, firing) {
  const isOwn = ({ source }) => source !== 'built in';
  const rows = filterBySearch(rules, ({ name, value }) =>
    joinPresent([name, value.match, value.expr, value.lines], ' '),
  );
  rows.sort((a, b) => Number(isOwn(b)) - Number(isOwn(a)));

  return table({
    name: 'rules',
    rows,
    key: ({ name }) => name,
    empty: rules.length
      ? 'No matching rules.'
      : 'No rule is stored, and no consumer is running that would list the built-in ones.',
    columns: [
      { title: 'Rule', cell: nameCell, className: 'name' },
      { title: 'Condition', cell: ({ value }) => describeCondition(value), className: 'text' },
      {
        title: 'Severity',
        cell: ({ value }) => (value.inhibit ? '' : (value.severity ?? 'warning')),
      },
      { title: 'Status', cell: (rule) => statusCell(rule, firing), className: 'status' },
      mayChangeRules() && { title: '', cell: ruleButtons },
    ],
  });
}

export function rulesView() {
  const firing = pollAlerts().value?.firing ?? [];
  const newRule = el('a', { class: 'button primary', href: '#/alerts/rules/new' }, 'New rule');
  return card(
    ['Rules', mayChangeRules() && newRule],
    whenLoaded(pollRules(), (rules) => ruleTable(rules, firing)),
  );
}

function editorFields(isNew, editor, values) {
  function optional(name, label, help) {
    // A hidden field is not saved, so one that has a value is always shown.
    const isShown = values.options === 'all' || BASIC_KEYS.includes(name) || values[name];
    return isShown ? field(name, label, { help }) : null;
  }

  const duration = optional('for', 'For', 'How long that must hold, as in 5m');
  const queryFields = [
    field('expr', 'PromQL expression', {
      rows: 3,
      editor,
      required: true,
      help: 'Each series of the result is an alert, as in: rate(errors_total[5m]) > 1',
    }),
    field('summary', 'Summary', {
      rows: 1,
      help: 'The text of the notification. It may contain {{ $value }} and {{ $labels.instance }}',
    }),
    duration,
    optional('interval', 'Interval', 'Between evaluations'),
  ];
  const logFields = [
    field('lines', 'Lines that match', {
      rows: 1,
      required: true,
      help: 'A regular expression. With (?i) at its start, it ignores case',
    }),
    field('match', 'Logs', {
      placeholder: sourcePattern(''),
      help: 'For one container: $logs/docker/+/NAME/#',
    }),
    field('fire', 'Fires if', { placeholder: '> 0', help: 'The number of lines of a container' }),
    field('window', 'Within', { placeholder: '5m', help: 'From 1s to 24h' }),
    duration,
    optional('clear', 'Resolves if', 'By default the opposite'),
  ];
  const thresholdFields = [
    field('match', 'Topics', {
      required: true,
      suggestions: PRESETS.filter(({ lines }) => !lines).map(({ match }) => match),
      help: '+ stands for one level, # for all below',
    }),
    optional('field', 'Field', 'Of the message; by default “value”'),
    optional('fire', 'Fires if', 'As in > 80, or == failed'),
    duration,
    optional('clear', 'Resolves if', 'By default the opposite'),
    optional('average', 'Mean over', 'Compares the mean, as in 15m'),
    optional('increase', 'Increase over', 'Compares a counter’s growth'),
    optional('absent', 'Or fires if silent for', 'Instead of a condition'),
  ];

  const identity = [
    field('name', 'Name', { required: true, readonly: !isNew, placeholder: 'orders-low' }),
    field('kind', 'Type', {
      options: [
        ['threshold', 'Threshold'],
        ['log', 'Log lines'],
        ['promql', 'PromQL'],
        ['inhibition', 'Inhibition'],
      ],
    }),
  ];
  if (values.kind === 'inhibition') {
    return [
      identity,
      field('inhibit', 'Do not send', { required: true, placeholder: '{severity="warning"}' }),
      field('while', 'While this fires', { required: true, placeholder: '{severity="critical"}' }),
      field('equal', 'With the same', { help: 'Labels, as in: host, container' }),
    ];
  }

  const channels = new Set(activeConsumers().flatMap(({ channels: names = [] }) => names));
  return [
    identity,
    field('severity', 'Severity', {
      options: ['warning', 'critical', 'info', 'none'].map((name) => [name, name]),
    }),
    field('options', 'Options', {
      options: [
        ['basic', 'Basic'],
        ['all', 'All'],
      ],
    }),
    { threshold: thresholdFields, log: logFields, promql: queryFields }[values.kind],
    optional('clear_for', 'Keep firing for', 'After the condition has ended'),
    optional('repeat', 'Remind every', 'As in 6h; by default as the channel says'),
    optional('labels', 'Labels', 'For channels and silences, as in: team=db'),
    optional(
      'notify',
      'Notify',
      `${[...channels, NOBODY].join(', ')}; by default those that select it`,
    ),
    optional('fallback', 'Fallback', 'The channels to use if those fail'),
  ];
}

const parseList = (text) => text.split(/\s*,\s*/).filter((word) => word && word !== NOBODY);

/** `items` is a list, or a text if it comes from the URL. */
const formatList = (items) => [items].flat().join(', ') || NOBODY;

/** Returns the rule that the values of the form describe. */
function toRule({ name: _name, kind: _kind, options: _options, ...values }) {
  const rule = {};
  for (const [key, value] of Object.entries(values)) {
    // Spaces are a part of a regular expression.
    const text = key === 'lines' ? value : value.trim();
    if (text) {
      rule[key] = LIST_KEYS.includes(key) ? parseList(text) : text;
    }
  }
  return rule;
}

function kindOf({ expr, inhibit, lines }) {
  if (lines) {
    return 'log';
  }
  if (inhibit) {
    return 'inhibition';
  }
  return expr ? 'promql' : 'threshold';
}

/** Returns the values of the form for the fields of a rule. */
function toFormValues(fields) {
  const isBasic = Object.keys(fields).every((key) => BASIC_KEYS.includes(key));
  const values = {
    ...fields,
    kind: kindOf(fields),
    options: isBasic ? 'basic' : 'all',
  };
  for (const key of LIST_KEYS) {
    if (fields[key]) {
      values[key] = formatList(fields[key]);
    }
  }
  return values;
}

function timeline(title, { from, to, periods }) {
  const percent = (duration) => `${(100 * duration) / (to - from)}%`;
  const bars = periods.map(({ start_ms: start, end_ms: end }) =>
    el('rect', {
      class: 'period',
      x: percent(start - from),
      width: percent((end ?? to) - start),
      height: 22,
    }),
  );
  const ticks = timeTicks(from, to, 8).map(({ time, label }) =>
    el('text', { class: 'tick', x: percent(time - from), y: 38 }, label),
  );
  const track = el('rect', { class: 'track', width: '100%', height: 22 });
  return el('svg', { class: 'timeline', role: 'img', 'aria-label': title }, track, bars, ticks);
}

function periodTable(periods) {
  const durationCell = ({ start_ms: start, end_ms: end }) =>
    end ? formatDuration(end - start) : 'still firing';
  return table({
    name: 'periods',
    rows: periods,
    pageRows: 10,
    columns: [
      {
        title: 'Alert',
        cell: ({ topic, text }) => [subjectOf(topic), small(text)],
        className: 'name',
      },
      { title: 'From', cell: ({ start_ms: start }) => formatTime(start), className: 'num' },
      { title: 'For', cell: durationCell, className: 'num' },
    ],
  });
}

function previewCard(preview) {
  const { periods, total, topics, incomplete, isLogRule } = preview;
  const title = total
    ? `It would have fired ${pluralize(total, 'time')} in the last week`
    : 'It would not have fired in the last week';
  return card(
    title,
    topics === 0 &&
      !isLogRule &&
      warningNotice(
        'No stored sample matches these topics and this field. The history has only the numbers of topics below metrics/.',
      ),
    incomplete && warningNotice(`The preview is incomplete: ${incomplete}`),
    timeline(title, preview),
    total > 0 && periodTable(periods),
  );
}

/**
 * Creates the form for `rule`, or for a new one. Returns an object with its `root` and its current
 * `preview`.
 */
function createEditor(rule, initial) {
  const state = { root: null, preview: null };

  function setPreview(preview) {
    state.preview = preview;
    redraw();
  }

  async function submit(values, pressed) {
    const fields = toRule(values);
    if (pressed === 'preview') {
      setPreview(null);
      const preview = await send('POST', 'api/alerts/preview', { rule: fields });
      setPreview({ ...preview, isLogRule: Boolean(fields.lines) });
      return;
    }

    const setting = rule ?? { name: values.name.trim() };
    // A stored rule replaces a built-in one of the same name.
    const free = rule ? rule.name : freeRuleName(setting.name, await loadSettings('rules'));
    if (free !== setting.name) {
      throw fieldError('name', `a rule of this name exists: choose another, such as ${free}`);
    }
    await changeSetting('rules', setting, { ...fields, enabled: rule?.value.enabled });
    location.hash = '#/alerts/rules';
    showStatus(`The rule ${values.name} is saved.`);
  }

  const editor = promqlEditor();
  const otherButtons = [
    el(
      'button',
      { type: 'submit', value: 'preview', formnovalidate: true },
      'Preview the last week',
    ),
    el('a', { class: 'button', href: '#/alerts/rules' }, 'Cancel'),
  ];
  state.root = form({
    id: 'rule',
    fields: (typed) => editorFields(!rule, editor, typed),
    values: toFormValues(initial),
    button: 'Save',
    otherButtons,
    submit,
  });
  // The preview describes the rule as it was before the input.
  state.root.addEventListener('input', () => setPreview(null));
  return state;
}

function presetsCard(rules) {
  const items = PRESETS.map(({ title, ...fields }) => {
    const href = linkTo(['alerts', 'rules', 'new'], {
      ...fields,
      name: freeRuleName(fields.name, rules),
      for: !fields.lines && '5m',
    });
    return el('li', {}, link(href, title));
  });
  return card('Begin with an example', el('ul', { class: 'presets' }, items));
}

function editorCards(name, rules) {
  const rule = rules.find((candidate) => candidate.name === name);
  if (name && !rule) {
    return emptyState(
      'There is no such rule',
      muted('It may have been deleted, or come from the label of a container.'),
    );
  }
  if (rule && !['match', 'expr', 'inhibit', 'lines'].some((key) => rule.value[key])) {
    return emptyState('The definition is not known', muted('Enable the rule to edit it.'));
  }
  if (!mayChangeRules()) {
    return card(
      'Definition',
      properties(Object.entries(rule?.value ?? {})),
      muted('You may not change rules.'),
    );
  }

  const initial = rule ? { ...rule.value, name } : currentParameters();
  const condition = JSON.stringify(currentParameters(), [
    'match',
    'field',
    'fire',
    'expr',
    'lines',
  ]);
  const { root, preview } = retain(`editor ${condition}`, () => createEditor(rule, initial));

  const isBlank = !rule && !initial.match && !initial.expr;
  const replacesOriginal = rule && rule.source !== 'stored';
  const note = replacesOriginal && muted(describeReplacement(rule.source));
  return [
    isBlank && presetsCard(rules),
    card('Definition', note, root),
    preview && previewCard(preview),
  ];
}

/** Edits the rule `name`, or a new one whose fields are the parameters of the URL. */
export function ruleEditorView(name) {
  return [
    heading(name ?? 'New rule', link('#/alerts/rules', 'All rules')),
    whenLoaded(pollRules(), (rules) => editorCards(name, rules)),
  ];
}
