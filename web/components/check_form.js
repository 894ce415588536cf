// The form that adds or edits a check or a heartbeat.

import { changeSetting } from '../lib/api.js';
import { loadOverview } from '../lib/overview.js';
import { linkTo } from '../lib/view_state.js';
import { formButton } from './dialog.js';
import { field } from './form.js';

const PROBE_TYPES = [
  ['http', 'Web site (HTTP)'],
  ['tcp', 'Port (TCP)'],
  ['tls', 'Certificate (TLS)'],
  ['ping', 'Ping'],
];
const ADDRESS_EXAMPLES = { tcp: 'db.example.org:5432', tls: 'mail.example.org:993', ping: 'nas' };
const SECRETS = ['headers', 'body'];
const FLAGS = ['follow_redirects', 'insecure_skip_verify'];
// A setting with another field than these is edited with all options shown.
const BASIC_KEYS = ['type', 'url', 'address', 'hosts', 'interval'];

const choice = (name, label, ...options) => field(name, label, { options });

/** The broker never returns a secret, so a stored one is kept unless the user says otherwise. */
function secretFields(name, label, help, setting, values) {
  const input = field(name, label, { rows: 2, help: `${help}. Stored encrypted` });
  if (!setting?.secrets.includes(name)) {
    return [input];
  }
  const key = `stored_${name}`;
  const options = choice(key, `Stored ${name}`, ['', 'Keep'], ['replace', 'Replace or remove']);
  return [options, values[key] && input];
}

function httpFields(setting, values) {
  return [
    field('method', 'Method', { placeholder: 'GET' }),
    field('statuses', 'Accepted statuses', { placeholder: '200-299' }),
    field('regex', 'Response must contain', { help: 'A regular expression' }),
    choice('follow_redirects', 'Redirects', ['', 'Follow'], ['false', 'Do not follow']),
    ...secretFields('headers', 'Headers', 'One on each line', setting, values),
    ...secretFields('body', 'Body', 'Of the request', setting, values),
  ];
}

function trustFields(values) {
  return [
    choice('insecure_skip_verify', 'Certificate', ['', 'Verify'], ['true', 'Accept any']),
    !values.insecure_skip_verify &&
      field('ca', 'Trusted certificates', { rows: 2, help: 'In PEM. By default the system’s' }),
  ];
}

function probeFields(hostNames, setting, values) {
  const { type } = values;
  const hasAllOptions = values.options === 'all';
  return [
    choice('type', 'Type', ...PROBE_TYPES),
    type === 'http'
      ? field('url', 'URL', { required: true, placeholder: 'https://example.org/health' })
      : field('address', 'Address', { required: true, placeholder: ADDRESS_EXAMPLES[type] }),
    field('hosts', 'Checked from', {
      required: true,
      suggestions: hostNames,
      help: 'Hosts, separated by commas. It is down if it fails from all',
    }),
    field('interval', 'Every', { placeholder: '30s' }),
    choice('options', 'Options', ['basic', 'Basic'], ['all', 'All']),
    hasAllOptions && field('timeout', 'Timeout', { placeholder: '10s' }),
    hasAllOptions && type === 'http' && httpFields(setting, values),
    hasAllOptions && ['http', 'tls'].includes(type) && trustFields(values),
  ];
}

function heartbeatFields({ timing }) {
  const scheduleFields = [
    field('schedule', 'Cron expression', { required: true, placeholder: '30 2 * * *' }),
    field('zone', 'Time zone', { help: 'That of the host on which the job runs' }),
  ];
  return [
    choice('timing', 'The job runs', ['period', 'At intervals'], ['schedule', 'By a schedule']),
    timing === 'schedule' ? scheduleFields : field('period', 'Every', { required: true }),
    field('grace', 'Grace time', { placeholder: '1h', help: 'How long it may take, or be late' }),
  ];
}

/** Returns the fields of the setting. An empty secret is null, which removes the stored one. */
function toSetting(values) {
  const fields = {};
  for (const [key, text] of Object.entries(values)) {
    if (key === 'hosts') {
      fields.hosts = text.split(/[\s,]+/).filter(Boolean);
    } else if (FLAGS.includes(key)) {
      fields[key] = text ? text === 'true' : null;
    } else if (SECRETS.includes(key)) {
      fields[key] = text || null;
    } else if (!/^(name|options|timing|stored_.*)$/.test(key)) {
      fields[key] = text.trim();
    }
  }
  return fields;
}

function toFormValues({ name, value, secrets }) {
  const isBasic = [...Object.keys(value), ...secrets].every((key) => BASIC_KEYS.includes(key));
  return {
    type: 'http',
    ...value,
    name,
    hosts: value.hosts?.join(', '),
    follow_redirects: value.follow_redirects === false ? 'false' : '',
    insecure_skip_verify: value.insecure_skip_verify ? 'true' : '',
    options: isBasic ? 'basic' : 'all',
    timing: value.schedule ? 'schedule' : 'period',
  };
}

/** The button that adds a check of a type, or edits the stored `setting`. */
export function checkButton(type, setting = undefined) {
  const isHeartbeat = type === 'heartbeat';

  async function submit(values) {
    const name = values.name.trim();
    await changeSetting('checks', setting ?? { name }, { type, ...toSetting(values) });
    location.hash = linkTo(['checks', name]);
    return `${name} is saved.`;
  }

  async function formOptions() {
    const { hosts } = await loadOverview({ hosts: 1000, containers: 0 });
    const hostNames = hosts.items.map(({ host }) => host).sort();
    const defaults = {
      type,
      hosts: hostNames[0],
      timing: 'period',
      period: '1d',
      zone: Intl.DateTimeFormat().resolvedOptions().timeZone,
    };
    const fields = (values) => [
      field('name', 'Name', { required: true, readonly: Boolean(setting) }),
      ...(isHeartbeat ? heartbeatFields(values) : probeFields(hostNames, setting, values)),
    ];
    return {
      title: setting && `Edit ${setting.name}`,
      fields,
      values: setting ? toFormValues(setting) : defaults,
      button: 'Save',
      submit,
    };
  }

  if (setting) {
    return formButton('Edit', formOptions);
  }
  return formButton(isHeartbeat ? 'Add heartbeat' : 'Add check', formOptions, { class: 'primary' });
}
