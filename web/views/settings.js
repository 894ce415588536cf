// The settings that the cluster stores: notification channels, scrape targets and retention.

import { channelButton, describeRoute, serviceTitle } from '../components/channel_form.js';
import { confirmButton, formButton } from '../components/dialog.js';
import { field, secretField } from '../components/form.js';
import {
  badge,
  buttons,
  card,
  heading,
  link,
  muted,
  properties,
  small,
  tabs,
  whenLoaded,
} from '../components/layout.js';
import { actionButton, showStatus } from '../components/status_message.js';
import { table } from '../components/table.js';
import { changeSetting, get, loadSettings, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import {
  DURATION,
  formatBytes,
  formatCount,
  formatDuration,
  joinPresent,
  SIZE,
} from '../lib/format.js';
import { loadOverview } from '../lib/overview.js';
import { channelErrors, may, now } from '../lib/session.js';
import { decodeLevel } from '../lib/topics.js';
import { linkTo, poll } from '../lib/view_state.js';
import { settingStatus } from './rules.js';

// An instant query finds no scrape that is older than this.
const LOOKBACK_MS = 300000;

const MAX_FAILED_TARGETS = 200;
const TARGETS_INTERVAL_MS = 4000;

const pollSettings = (kind) => poll(kind, null, () => loadSettings(kind));

/** Trims the values of a form, except for a password. */
function trimValues(values) {
  const entries = Object.entries(values).map(([key, text]) => [
    key,
    key === 'password' ? text : text.trim(),
  ]);
  return Object.fromEntries(entries);
}

/**
 * The button that adds a setting, or edits `setting`. `options` returns the form's `fields`, and
 * the `defaults` of a new setting. It may be async.
 */
function settingButton(kind, title, setting, options) {
  async function submit({ name, ...values }) {
    await changeSetting(kind, setting ?? { name: name.trim() }, trimValues(values));
    return `${name} is saved.`;
  }

  async function formOptions() {
    const { fields, defaults } = await options();
    const nameField = field('name', 'Name', { required: true, readonly: Boolean(setting) });
    return {
      title: setting && `Edit ${setting.name}`,
      fields: (values) => [nameField, ...fields(values)],
      values: setting ? { ...setting.value, name: setting.name } : defaults,
      button: 'Save',
      submit,
    };
  }

  return setting
    ? formButton('Edit', formOptions)
    : formButton(title, formOptions, { class: 'primary' });
}

async function testChannel(channel) {
  showStatus(`Sending a test notification through ${channel} …`);
  const { is_success: isSuccess, deliveries } = await send('POST', 'api/alerts/test', { channel });
  const results = deliveries
    .map(({ to, status, reason }) => joinPresent([to !== channel && to, status, reason], ': '))
    .join('; ');
  if (!isSuccess) {
    throw new Error(`the test notification of ${channel} did not arrive. ${results}`);
  }
  return `Test notification through ${channel}: ${results}.`;
}

function channelButtons(setting) {
  const test = actionButton('Test', () => testChannel(setting.name));
  if (setting.source !== 'stored') {
    return buttons(test);
  }
  const prompt = `Delete the channel ${setting.name}? It receives no more notifications.`;
  const remove = confirmButton('Delete', prompt, () => changeSetting('channels', setting));
  return buttons(test, channelButton(setting), remove);
}

function channelStatus(setting) {
  const error = channelErrors().find(({ channel }) => channel === setting.name);
  return error ? [badge('critical', 'failing'), small(error.text)] : settingStatus(setting);
}

function channelTable(channels) {
  const nameCell = ({ name, source }) => [name, source !== 'stored' && small(`from the ${source}`)];
  return table({
    name: 'channels',
    rows: channels,
    key: ({ name }) => name,
    empty:
      'No channel yet. Alerts are shown here and in the consumer’s log, but nobody is notified.',
    columns: [
      { title: 'Channel', cell: nameCell, className: 'name' },
      { title: 'Service', cell: ({ value }) => [serviceTitle(value), small(value.to)] },
      { title: 'Gets', cell: ({ value }) => describeRoute(value), className: 'text' },
      { title: 'Status', cell: channelStatus },
      { title: '', cell: channelButtons },
    ],
  });
}

function channelsView() {
  if (!may('admin')) {
    return card('Notification channels', muted('Only an administrator may see the channels.'));
  }
  return card(
    ['Notification channels', channelButton()],
    whenLoaded(pollSettings('channels'), channelTable),
  );
}

function targetButton(setting = undefined) {
  return settingButton('targets', 'Add target', setting, async () => {
    const { hosts } = await loadOverview({ hosts: 1000, containers: 0 });
    const fields = () => [
      field('host', 'Scraped by', {
        options: hosts.items.map(({ host, name }) => [host, name]).sort(),
        required: true,
      }),
      field('url', 'URL', {
        required: true,
        placeholder: 'http://192.168.1.20:9100/metrics',
        help: 'From an agent in Docker, its own host is host.docker.internal',
      }),
      field('job', 'Job', { help: 'By default the name' }),
      field('username', 'User'),
      secretField(setting, 'password', 'Password'),
    ];
    return { fields, defaults: {} };
  });
}

const scrapeKey = (job, instance) => JSON.stringify([job, instance]);

/** Returns the errors of failed scrapes by their `scrapeKey`. */
function scrapeErrors(records) {
  const errors = new Map();
  for (const { topic, payload } of records) {
    if (typeof payload?.error === 'string') {
      // A record has these two labels only if its topic truncates them.
      const [job, instance] = topic.split('/').slice(2).map(decodeLevel);
      errors.set(scrapeKey(payload.job ?? job, payload.instance ?? instance), payload.error);
    }
  }
  return errors;
}

/**
 * Returns all targets that were scraped recently, also those of flags, files and labels. Failed
 * ones come first.
 */
async function loadScrapes() {
  const [{ data }, { records }] = await Promise.all([
    get('api/v1/query', { query: 'up' }),
    get('api/last', { match: 'metrics/series/+/+', search: '"error":', limit: MAX_FAILED_TARGETS }),
  ]);

  const errors = scrapeErrors(records);
  const scrapes = data.result.map(({ metric: { job = '', instance = '' }, value: [, up] }) => ({
    job,
    instance,
    isUp: up === '1',
    error: errors.get(scrapeKey(job, instance)),
  }));
  return scrapes.sort((a, b) => Number(a.isUp) - Number(b.isUp));
}

function scrapeStatus({ isUp, error }) {
  return isUp ? badge('ok', 'up') : [badge('critical', 'down'), small(error)];
}

/** Returns the scrape of a stored target, if there is one. */
function findScrape(target, scrapes) {
  const { job = target.name, host, url } = target.value;
  const [, scheme, address, explicitPort] =
    url.toLowerCase().match(/^(\w+):\/\/([^/?]*?)(?::(\d+))?(?:[/?]|$)/) ?? [];
  const port = explicitPort ?? (scheme === 'https' ? 443 : 80);
  const find = (instance) =>
    scrapes.find((scrape) => scrape.job === job && scrape.instance === instance);
  return find(`${address}@${host}:${port}`) ?? find(`${host}:${port}`);
}

function targetStatus(target, scrapes) {
  if (target.error) {
    return scrapeStatus({ isUp: false, error: target.error });
  }
  const scrape = findScrape(target, scrapes);
  if (scrape) {
    return scrapeStatus(scrape);
  }
  const ageMs = now() - target.revision / 1000;
  return badge('warning', `not scraped in ${formatDuration(Math.min(LOOKBACK_MS, ageMs))}`);
}

function targetButtons(setting) {
  const prompt = `Stop scraping ${setting.name}? Its history is kept.`;
  const remove = confirmButton('Delete', prompt, () => changeSetting('targets', setting));
  return buttons(targetButton(setting), remove);
}

function targetTable(targets, scrapes) {
  return table({
    name: 'targets',
    rows: targets,
    key: ({ name }) => name,
    empty: 'No target yet. A target is a Prometheus exporter that the agent of a host scrapes.',
    columns: [
      { title: 'Target', cell: ({ name, value }) => [name, small(value.url)], className: 'name' },
      { title: 'Scraped by', cell: ({ value }) => decodeLevel(value.host) },
      { title: 'Status', cell: (target) => targetStatus(target, scrapes), className: 'text' },
      may('admin') && { title: '', cell: targetButtons },
    ],
  });
}

function jobCell({ job, instance }) {
  const expr = `up{job=${JSON.stringify(job)}, instance=${JSON.stringify(instance)}}`;
  return link(linkTo(['explore'], { expr }), job);
}

function scrapeTable(scrapes) {
  return table({
    name: 'scrapes',
    rows: scrapes,
    empty: 'Nothing was scraped in the last five minutes.',
    level: ({ isUp }) => !isUp && 'critical',
    columns: [
      { title: 'Job', cell: jobCell, className: 'name' },
      { title: 'Instance', cell: ({ instance }) => instance },
      { title: 'Status', cell: scrapeStatus, className: 'text' },
    ],
  });
}

function targetsView() {
  const scrapes = poll('scrapes', null, loadScrapes, TARGETS_INTERVAL_MS);
  return [
    card(
      ['Stored targets', may('admin') && targetButton()],
      whenLoaded(pollSettings('targets'), (targets) => targetTable(targets, scrapes.value ?? [])),
    ),
    card(
      ['All scrapes', muted('With those of container labels, flags and files')],
      whenLoaded(scrapes, scrapeTable),
    ),
  ];
}

function retentionButton(retention) {
  function limitField(name, label, quantity) {
    const current = quantity.format(retention[name]) || 'unlimited';
    return field(name, label, { quantity, help: `Now ${current}. Empty for the broker’s flag` });
  }

  const fields = [
    limitField('series_ms', 'Keep metrics for', DURATION),
    limitField('series_bytes', 'Space for metrics', SIZE),
    limitField('log_ms', 'Keep messages for', DURATION),
    limitField('log_bytes', 'Space for each partition', SIZE),
    el(
      'p',
      { class: 'notice wide' },
      'All brokers delete the data beyond a lower limit within minutes. A stream may have its own limits for messages.',
    ),
  ];

  async function formOptions() {
    const [setting = { name: 'default', value: {} }] = await loadSettings('retention');

    async function submit(values) {
      await changeSetting('retention', setting, values);
      return 'The limits are saved.';
    }

    return { fields, values: setting.value, button: 'Save', isDestructive: true, submit };
  }

  return formButton('Change limits', formOptions, { class: 'primary' });
}

function describeLimit(ms, bytes, scope = '') {
  const limits = [ms && formatDuration(ms), bytes && formatBytes(bytes) + scope];
  return joinPresent(limits, ' or ') || 'unlimited';
}

function limitsCard({ retention, series_bytes_max: maxSeriesBytes }) {
  return card(
    ['Limits', may('admin') && retentionButton(retention)],
    properties([
      ['Metrics are kept for', describeLimit(retention.series_ms, maxSeriesBytes)],
      [
        'Messages are kept for',
        describeLimit(retention.log_ms, retention.log_bytes, ' per partition'),
      ],
    ]),
  );
}

function diskUseCard(storage) {
  const { series_bytes_per_day: bytesPerDay, days_that_fit: days } = storage;
  return card(
    'Disk use of this broker',
    properties([
      ['History of metrics', formatBytes(storage.series_bytes)],
      ['Messages and recent metrics', formatBytes(storage.log_bytes)],
      ['Free space', formatBytes(storage.free_bytes)],
      ['Growth of the history', bytesPerDay !== null && `${formatBytes(bytesPerDay)} a day`],
      [
        'Days of metrics that fit',
        days === null ? 'known after the first hours' : formatCount(days),
      ],
    ]),
  );
}

function retentionView() {
  const poller = poll('storage', null, () => get('api/storage'), TARGETS_INTERVAL_MS);
  return whenLoaded(poller, (storage) => [limitsCard(storage), diskUseCard(storage)]);
}

// The first part is the default.
const PARTS = [
  { name: 'channels', title: 'Channels', view: channelsView },
  { name: 'targets', title: 'Scrape targets', view: targetsView },
  { name: 'retention', title: 'Retention', view: retentionView },
];

export function settingsView(part) {
  const selected = PARTS.find(({ name }) => name === part) ?? PARTS[0];
  const links = PARTS.map(({ name, title }) => ({ title, href: `#/settings/${name}` }));
  return [heading('Settings'), tabs('Kinds of settings', selected.title, links), selected.view()];
}
