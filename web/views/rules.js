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
  whenLoaded,
} from '../components/layout.js';
import { promqlEditor } from '../components/promql_editor.js';
import { actionButton, showStatus } from '../components/status_message.js';
import { table } from '../components/table.js';
import { changeSetting, loadSettings, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatCount, formatDuration, formatTime, pluralize } from '../lib/format.js';
import { timeTicks } from '../lib/scale.js';
import { mayChangeRules, pollAlerts, severityOf } from '../lib/session.js';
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
  'fire',
  'for',
];
const LIST_KEYS = ['notify', 'fallback'];
// The form's word for an empty list, because an empty field stands for the default.
const NOBODY = 'nobody';
// Starting points for a threshold rule: the title, the topics, the field and the condition.
const PRESETS = [
  ['CPU of a host, in percent', 'metrics/docker/+/cpu', 'limit_percent', '> 90'],
  ['Memory of a host, in percent', 'metrics/docker/+/memory', '', '> 90'],
  ['Disk space of a host, in percent', 'metrics/docker/+/disk/#', 'fs_used_percent', '> 80'],
  ['Load of a host', 'metrics/docker/+/system', 'load5', '> 8'],
  ['Temperature of a host, in °C', 'metrics/docker/+/temperature', '', '> 85'],
  ['CPU of a container, in percent of one CPU', 'metrics/docker/+/+/cpu', '', '> 80'],
  ['Memory of a container, in percent of its limit', 'metrics/docker/+/+/memory', '', '> 90'],
];

const pollRules = () => poll('rules', null, () => loadSettings('rules'), RULES_INTERVAL_MS);
const isEnabled = ({ value }) => value.enabled !== false;

function describeCondition({
  expr,
  match,
  field: name,
  fire,
  absent,
  increase,
  average,
  for: duration,
}) {
  const subject = increase
    ? `increase in ${increase}`
    : average
      ? `${average} mean of ${name ?? 'value'}`
      : (name ?? 'value');
  return [
    el('code', {}, expr ?? match),
    small(
      [
        absent && `no sample for ${absent}`,
        fire && `${subject} ${fire}`,
        duration && `for ${duration}`,
      ]
        .filter(Boolean)
        .join(' '),
    ),
  ];
}

/** Describes whether a channel or a rule is in effect. */
export function settingStatus({ error, applied_by: consumers }) {
  if (error) return [badge('critical', 'no effect'), small(error)];
  return consumers.length ? badge('ok', 'active') : badge('warning', 'not applied yet');
}

function ruleButtons(rule) {
  const {
    name,
    source,
    replaces,
    value: { enabled: _, ...fields },
  } = rule;
  // No copy of a built-in rule is stored, because a later release could then not change it.
  const ownFields =
    ['stored', 'action'].includes(source) && Object.keys(fields).length > 0 ? fields : undefined;
  const toggle = () =>
    changeSetting('rules', rule, isEnabled(rule) ? { ...ownFields, enabled: false } : ownFields);
  const prompt = replaces
    ? `Discard the changes to ${name}, and use its original (${replaces}) again?`
    : `Delete the rule ${name}? Its alerts end.`;
  return buttons(
    actionButton(isEnabled(rule) ? 'Disable' : 'Enable', toggle),
    ownFields &&
      confirmButton(replaces ? 'Restore' : 'Delete', prompt, () => changeSetting('rules', rule)),
  );
}

export function rulesView() {
  const firing = pollAlerts().value?.firing ?? [];
  const statusOf = (rule) => {
    const alerts = firing.filter((alert) => alert.rule === rule.name);
    return !isEnabled(rule)
      ? badge('off', 'disabled')
      : alerts.length
        ? badge(severityOf(alerts[0]), `${formatCount(alerts.length)} firing`)
        : settingStatus(rule);
  };
  const isOwn = ({ source }) => source !== 'built in';
  return card(
    [
      'Rules',
      mayChangeRules() &&
        el('a', { class: 'button primary', href: '#/alerts/rules/new' }, 'New rule'),
    ],
    whenLoaded(pollRules(), (rules) =>
      table({
        name: 'rules',
        rows: filterBySearch(
          rules,
          ({ name, value }) => `${name} ${value.match} ${value.expr}`,
        ).sort((a, b) => Number(isOwn(b)) - Number(isOwn(a))),
        key: ({ name }) => name,
        empty: rules.length
          ? 'No matching rules.'
          : 'No rule is stored, and no consumer is running that would list the built-in ones.',
        columns: [
          [
            'Rule',
            ({ name, source, replaces, updated_by: by }) => [
              link(linkTo(['alerts', 'rules', 'edit', name]), name),
              small(
                source === 'stored'
                  ? `${replaces ? 'changed' : 'saved'}${by && ` by ${by}`}`
                  : source,
              ),
            ],
            'name',
          ],
          ['Condition', ({ value }) => describeCondition(value), 'text'],
          ['Severity', ({ value }) => value.severity ?? 'warning'],
          ['Status', statusOf, 'status'],
          mayChangeRules() && ['', ruleButtons],
        ],
      }),
    ),
  );
}

function editorFields(isNew, editor, values) {
  // A hidden field is not saved, so one that has a value is always shown.
  const text = (name, label, help) =>
    (values.options === 'all' || BASIC_KEYS.includes(name) || values[name]) &&
    field(name, label, { help });
  const isQuery = values.kind === 'promql';
  return [
    field('name', 'Name', { required: true, readonly: !isNew, placeholder: 'orders-low' }),
    field('kind', 'Type', {
      options: [
        ['threshold', 'Threshold'],
        ['promql', 'PromQL'],
      ],
    }),
    field('severity', 'Severity', {
      options: ['warning', 'critical', 'info'].map((name) => [name, name]),
    }),
    field('options', 'Options', {
      options: [
        ['basic', 'Basic'],
        ['all', 'All'],
      ],
    }),
    isQuery
      ? [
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
        ]
      : [
          field('match', 'Topics', {
            required: true,
            suggestions: PRESETS.map(([, match]) => match),
            help: '+ stands for one level, # for all below',
          }),
          text('field', 'Field', 'Of the message; by default “value”'),
          text('fire', 'Fires if', 'As in > 80, or == failed'),
        ],
    text('for', 'For', 'How long that must hold, as in 5m'),
    isQuery
      ? text('interval', 'Interval', 'Between evaluations')
      : [
          text('clear', 'Resolves if', 'By default the opposite'),
          text('average', 'Mean over', 'Compares the mean, as in 15m'),
          text('increase', 'Increase over', 'Compares a counter’s growth'),
          text('absent', 'Or fires if silent for', 'Instead of a condition'),
        ],
    [
      text('clear_for', 'Keep firing for', 'After the condition has ended'),
      text('repeat', 'Remind every', 'As in 6h; by default never'),
      text('notify', 'Notify', `webhook, email, whatsapp, or ${NOBODY}; by default all`),
      text('fallback', 'Fallback', 'The channels to use if those fail'),
    ],
  ];
}

/** Returns the rule that the values of the form describe. */
function toRule({ name: _name, kind: _kind, options: _options, ...values }) {
  const entries = Object.entries(values)
    .map(([key, text]) => [key, text.trim()])
    .filter(([, text]) => text);
  return Object.fromEntries(
    entries.map(([key, text]) => [
      key,
      LIST_KEYS.includes(key)
        ? text.split(/[\s,]+/).filter((word) => word && word !== NOBODY)
        : text,
    ]),
  );
}

function previewCard({ from, to, periods, total, topics, incomplete }) {
  const percent = (time) => `${(100 * (time - from)) / (to - from)}%`;
  const title = total
    ? `It would have fired ${pluralize(total, 'time')} in the last week`
    : 'It would not have fired in the last week';
  return card(
    title,
    topics === 0 &&
      el(
        'p',
        { class: 'notice', 'data-level': 'warning' },
        'No stored sample matches these topics and this field. The history has only the numbers of topics below metrics/.',
      ),
    incomplete &&
      el(
        'p',
        { class: 'notice', 'data-level': 'warning' },
        `The preview is incomplete: ${incomplete}`,
      ),
    el(
      'svg',
      { class: 'timeline', role: 'img', 'aria-label': title },
      el('rect', { class: 'track', width: '100%', height: 22 }),
      periods.map(({ start_ms: start, end_ms: end }) =>
        el('rect', {
          class: 'period',
          x: percent(start),
          width: percent(from + (end ?? to) - start),
          height: 22,
        }),
      ),
      timeTicks(from, to, 8).map(([time, label]) =>
        el('text', { class: 'tick', x: percent(time), y: 38 }, label),
      ),
    ),
    total > 0 &&
      table({
        name: 'periods',
        rows: periods,
        pageRows: 10,
        columns: [
          ['Alert', ({ topic, text }) => [subjectOf(topic), small(text)], 'name'],
          ['From', ({ start_ms: start }) => formatTime(start), 'num'],
          [
            'For',
            ({ start_ms: start, end_ms: end }) =>
              end ? formatDuration(end - start) : 'still firing',
            'num',
          ],
        ],
      }),
  );
}

function createEditor(rule, initial) {
  const state = { preview: null };
  async function submit(values, pressed) {
    const fields = toRule(values);
    if (pressed === 'preview') {
      state.preview = null;
      redraw();
      state.preview = await send('POST', 'api/alerts/preview', { rule: fields });
      return redraw();
    }
    await changeSetting('rules', rule ?? { name: values.name.trim() }, {
      ...fields,
      enabled: rule?.value.enabled,
    });
    location.hash = '#/alerts/rules';
    showStatus(`The rule ${values.name} is saved.`);
  }
  const editor = promqlEditor();
  const values = {
    ...initial,
    ...Object.fromEntries(
      LIST_KEYS.map((key) => [key, initial[key] && ([initial[key]].flat().join(', ') || NOBODY)]),
    ),
    kind: initial.expr ? 'promql' : 'threshold',
    options: Object.keys(initial).every((key) => BASIC_KEYS.includes(key)) ? 'basic' : 'all',
  };
  const otherButtons = [
    el(
      'button',
      { type: 'submit', value: 'preview', formnovalidate: true },
      'Preview the last week',
    ),
    el('a', { class: 'button', href: '#/alerts/rules' }, 'Cancel'),
  ];
  const root = form({
    id: 'rule',
    fields: (typed) => editorFields(!rule, editor, typed),
    values,
    button: 'Save',
    otherButtons,
    submit,
  });
  // The preview describes the rule as it was before the input.
  root.addEventListener('input', () => {
    state.preview = null;
    redraw();
  });
  return Object.assign(state, { root });
}

/** Edits the rule `name`, or a new one whose fields are the parameters of the URL. */
export function ruleEditorView(name) {
  return [
    heading(name ?? 'New rule', link('#/alerts/rules', 'All rules')),
    whenLoaded(pollRules(), (rules) => {
      const rule = rules.find((item) => item.name === name);
      if (name && !rule)
        return emptyState(
          'There is no such rule',
          muted('It may have been deleted, or come from the label of a container.'),
        );
      if (rule && !rule.value.match && !rule.value.expr)
        return emptyState('The definition is not known', muted('Enable the rule to edit it.'));
      if (!mayChangeRules())
        return card(
          'Definition',
          properties(Object.entries(rule?.value ?? {})),
          muted('You may not change rules.'),
        );
      const initial = rule ? { ...rule.value, name } : currentParameters();
      const { root, preview } = retain(
        `editor ${JSON.stringify(currentParameters(), ['match', 'field', 'fire', 'expr'])}`,
        () => createEditor(rule, initial),
      );
      return [
        !rule &&
          !initial.match &&
          !initial.expr &&
          card(
            'Begin with an example',
            el(
              'ul',
              { class: 'presets' },
              PRESETS.map(([title, match, key, fire]) =>
                el(
                  'li',
                  {},
                  link(
                    linkTo(['alerts', 'rules', 'new'], {
                      name: title
                        .split(',')[0]
                        .toLowerCase()
                        .replace(/^(.*) of a (.*)$/, '$2 $1')
                        .replaceAll(' ', '-'),
                      match,
                      field: key,
                      fire,
                      for: '5m',
                    }),
                    title,
                  ),
                ),
              ),
            ),
          ),
        card(
          'Definition',
          rule &&
            rule.source !== 'stored' &&
            muted(
              `The source of this rule is “${rule.source}”. What you save here replaces it, until you restore it.`,
            ),
          root,
        ),
        preview && previewCard(preview),
      ];
    }),
  ];
}
