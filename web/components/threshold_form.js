// "Alert me": creates a threshold rule for one host or container, and draws it on their charts.

import { changeSetting, fieldError, loadSettings } from '../lib/api.js';
import { DURATION, SIZE } from '../lib/format.js';
import { mayChangeRules } from '../lib/session.js';
import { poll } from '../lib/view_state.js';
import { formButton } from './dialog.js';
import { field } from './form.js';

const RULES_INTERVAL_MS = 10000;
const MAX_NAME_LENGTH = 50;
const SEVERITIES = ['warning', 'critical', 'info'].map((name) => [name, name]);

// What can be watched. `levels` are the last levels of the topic. With `fire`, there is no threshold.
const CONTAINER_METRICS = {
  memory: { title: 'Memory', levels: 'memory', field: 'bytes', quantity: SIZE },
  'memory-percent': { title: 'Memory, in percent of its limit', levels: 'memory' },
  cpu: { title: 'CPU, in percent of one CPU', levels: 'cpu' },
  stopped: { title: 'It is not running', levels: 'state', field: 'state', fire: '!= running' },
};
const HOST_METRICS = {
  cpu: { title: 'CPU, in percent', levels: 'cpu', field: 'limit_percent' },
  memory: { title: 'Memory, in percent', levels: 'memory' },
  disk: { title: 'Disk space, in percent', levels: 'disk/#', field: 'fs_used_percent' },
  load: { title: 'Load', levels: 'system', field: 'load5' },
};

const metricsOf = ({ container }) => (container ? CONTAINER_METRICS : HOST_METRICS);

function patternOf({ host, container }, { levels }) {
  return ['metrics/docker', host, container, levels].filter(Boolean).join('/');
}

/** Returns `name`, followed by a number if one of the rules has it. */
export function freeRuleName(name, rules) {
  const names = new Set(rules.map((rule) => rule.name));
  let candidate = name;
  for (let number = 2; names.has(candidate); number += 1) {
    candidate = `${name}-${number}`;
  }
  return candidate;
}

async function storeRule(entity, { metric: id, threshold, duration, severity }) {
  const metric = metricsOf(entity)[id];
  if (!metric.fire && !Number.isFinite(Number(threshold ?? NaN))) {
    throw fieldError('threshold', 'write a number');
  }

  const subject = entity.name.replace(/[^\w.-]+/g, '-').slice(0, MAX_NAME_LENGTH);
  const name = freeRuleName(`${subject}-${id}`, await loadSettings('rules'));
  const fields = {
    match: patternOf(entity, metric),
    field: metric.field,
    fire: metric.fire ?? `> ${threshold}`,
    for: duration ? DURATION.format(duration) : undefined,
    severity,
  };
  await changeSetting('rules', { name }, fields);
  return `The rule ${name} is saved.`;
}

/** Returns the button, if the user may add rules. `metric` is selected at first. */
export function alertMeButton(entity, metric = 'memory') {
  const metrics = metricsOf(entity);
  const titles = Object.entries(metrics).map(([id, { title }]) => [id, title]);
  const fields = ({ metric: id }) => [
    field('metric', 'Watch', { options: titles }),
    !metrics[id].fire &&
      field('threshold', 'Above', { required: true, quantity: metrics[id].quantity }),
    field('duration', 'For at least', { quantity: DURATION }),
    field('severity', 'Severity', { options: SEVERITIES }),
  ];
  const options = {
    title: `Alert me about ${entity.name}`,
    fields,
    values: { metric, duration: 60000 },
    button: 'Save',
    submit: (values) => storeRule(entity, values),
  };
  return mayChangeRules() && formButton('Alert me', () => options);
}

/** Adds the button to the options of a chart, and the thresholds of the rules that it has created. */
export function withThresholds(options, entity, id) {
  if (!entity || !options || !mayChangeRules()) {
    return options;
  }

  const metric = metricsOf(entity)[id];
  const rules =
    poll('threshold rules', null, () => loadSettings('rules'), RULES_INTERVAL_MS).value ?? [];
  const thresholds = rules
    .filter(
      ({ value }) => value.match === patternOf(entity, metric) && value.field === metric.field,
    )
    .filter(({ value }) => value.enabled !== false && /^> /.test(value.fire))
    .map(({ name, value }) => ({ name, value: Number(value.fire.slice(2)) }));
  return {
    ...options,
    limits: [...(options.limits ?? []), ...thresholds],
    action: alertMeButton(entity, id),
  };
}
