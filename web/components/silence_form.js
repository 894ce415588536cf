// The dialog that creates a silence. Its scope is chosen from lists, and is stored as a selector.

import { fieldError, get } from '../lib/api.js';
import { DURATION } from '../lib/format.js';
import { loadOverview, PROJECT_LABEL } from '../lib/overview.js';
import { activeConsumers, may, mayChangeAlerts, now } from '../lib/session.js';
import { decodeLevel } from '../lib/topics.js';
import { sendAlertAction } from './alert_list.js';
import { formButton } from './dialog.js';
import { field } from './form.js';

const MAX_ENTITIES = 1000;
const SCOPES = [
  ['container', 'A container'],
  ['project', 'A Compose project'],
  ['host', 'A host and its containers'],
  ['check', 'A check or a heartbeat'],
  ['selector', 'Alerts with certain labels'],
  ['match', 'Certain topics'],
  ['all', 'Everything'],
];
const TIMES = [
  ['now', 'From now'],
  ['later', 'From a later time'],
  ['schedule', 'On a schedule'],
];

/** Returns the options of a drop-down list for some names. */
const optionsOf = (names) => [...new Set(names.filter(Boolean))].sort().map((name) => [name, name]);

/** Replaces the checks of containers while their results cannot be read. */
export const UNREADABLE_CHECKS = '*@*';

async function loadChoices() {
  const { hosts, containers } = await loadOverview({
    hosts: MAX_ENTITIES,
    containers: MAX_ENTITIES,
  });
  const { checks } = may('read', '#') ? await get('api/checks') : { checks: [] };
  return {
    check: optionsOf(checks.map(({ name }) => name).filter((name) => name !== UNREADABLE_CHECKS)),
    host: optionsOf(hosts.items.map(({ name }) => name)),
    container: optionsOf(containers.items.map(({ name }) => name)),
    project: optionsOf(containers.items.map(({ info }) => info[PROJECT_LABEL])),
    rule: optionsOf(activeConsumers().flatMap(({ rule_names: names = [] }) => names)),
  };
}

function fieldsOf(choices, { scope, time }) {
  const list = (name, label) =>
    field(name, label, { required: true, options: [['', ''], ...choices[name]] });
  return [
    field('scope', 'Scope', { options: SCOPES }),
    scope === 'container' && list('container', 'Container'),
    scope === 'project' && list('project', 'Project'),
    scope === 'check' && list('check', 'Check'),
    scope === 'host' && list('host', 'Host'),
    ['container', 'project'].includes(scope) &&
      field('host', 'Host', { options: [['', 'Every host'], ...choices.host] }),
    scope === 'selector' &&
      field('selector', 'Labels', { required: true, placeholder: '{severity!="critical"}' }),
    scope === 'match' &&
      field('match', 'Topics', { required: true, help: '+ stands for one level, # for all below' }),
    field('rule', 'Rule', { options: [['+', 'All rules'], ...choices.rule] }),
    field('time', 'When', { options: TIMES }),
    time === 'later' && field('from', 'Start', { type: 'datetime-local', required: true }),
    time === 'schedule' && [
      field('schedule', 'Begins at', {
        required: true,
        help: 'As in a crontab: 0 22 * * * is each day at 22:00',
      }),
      field('zone', 'Time zone', { required: true }),
    ],
    field('duration', 'Duration', { required: true, quantity: DURATION }),
    field('reason', 'Reason'),
  ];
}

function selectorOf(values) {
  const matchers = ['host', 'project', 'container', 'check']
    .filter((label) => values[label])
    .map((label) => `${label}=${JSON.stringify(values[label])}`);
  return matchers.length > 0 ? `{${matchers.join(', ')}}` : values.selector;
}

function timesOf({ time, from, schedule, zone, duration }) {
  if (time === 'schedule') {
    return { schedule: { cron: schedule, duration: DURATION.format(duration), zone } };
  }
  if (time === 'later') {
    const start = new Date(from).getTime();
    return { from: start, until: start + duration };
  }
  return { until: now() + duration };
}

function storeSilence(values) {
  const { rule, match = '#', reason, duration } = values;
  if (!duration) {
    throw fieldError('duration', `write ${DURATION.example}`);
  }
  const action = {
    action: 'silence',
    rule,
    match,
    reason,
    selector: selectorOf(values),
    ...timesOf(values),
  };
  return sendAlertAction(action, 'The silence is stored.');
}

/** Returns a button that opens the dialog with some initial values, if the user may silence alerts. */
export function silenceFormButton(title, initial, attributes = {}) {
  async function options() {
    const choices = await loadChoices();
    const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
    return {
      fields: (values) => fieldsOf(choices, values),
      values: { scope: 'container', time: 'now', duration: 7200000, zone, ...initial },
      button: 'Silence',
      submit: storeSilence,
    };
  }

  return mayChangeAlerts() && formButton(title, options, attributes);
}

/** Returns the button that silences a host or a container. */
export function silenceEntityButton({ host, container, name }) {
  const scope = container ? { scope: 'container', container: name } : { scope: 'host' };
  return silenceFormButton('Silence', { ...scope, host: decodeLevel(host) });
}
