// The settings that the cluster stores: notification channels, scrape targets and retention.

import { confirmButton, formButton } from '../components/dialog.js';
import { field } from '../components/form.js';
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
import { DURATION, SIZE, formatBytes, formatCount, formatDuration } from '../lib/format.js';
import { loadOverview } from '../lib/overview.js';
import { may, now } from '../lib/session.js';
import { decodeLevel } from '../lib/topics.js';
import { linkTo, poll } from '../lib/view_state.js';
import { settingStatus } from './rules.js';

const CHANNEL_TYPES = new Map([
  ['webhook', 'Webhook: ntfy, Telegram, Slack and others'],
  ['email', 'E-mail'],
  ['whatsapp', 'WhatsApp (Twilio)'],
]);
const SERVICES = [
  'ntfy',
  'telegram',
  'slack',
  'discord',
  'teams',
  'matrix',
  'pushover',
  'gotify',
  'json',
];
const MAX_FAILED_TARGETS = 200;
const TARGETS_INTERVAL_MS = 4000;

const pollSettings = (kind) => poll(kind, null, () => loadSettings(kind));

/** A field whose stored value the broker never returns. */
function secretField(setting, name, label, options = {}) {
  const isStored = setting?.secrets.includes(name);
  return field(name, label, {
    type: 'password',
    autocomplete: 'new-password',
    ...options,
    ...(isStored && {
      required: false,
      placeholder: '',
      help: 'Stored, and not shown. Leave it empty to keep it',
    }),
  });
}

/** The button that adds a setting, or edits `setting`. */
function settingButton(kind, title, setting, options) {
  const submit = async ({ name, ...values }) => {
    await changeSetting(
      kind,
      setting ?? { name: name.trim() },
      Object.fromEntries(
        Object.entries(values).map(([key, text]) => [key, key === 'password' ? text : text.trim()]),
      ),
    );
    return `${name} is saved.`;
  };
  return formButton(
    setting ? 'Edit' : title,
    async () => {
      const { fields, defaults } = await options();
      const nameField = field('name', 'Name', { required: true, readonly: Boolean(setting) });
      return {
        title: setting && `Edit ${setting.name}`,
        fields: (values) => [nameField, ...fields(values)],
        values: setting ? { ...setting.value, name: setting.name } : defaults,
        button: 'Save',
        submit,
      };
    },
    { class: !setting && 'primary' },
  );
}

function channelButton(setting = undefined) {
  const fields = ({ type }) => [
    field('type', 'Type', { options: [...CHANNEL_TYPES] }),
    type === 'webhook' && [
      secretField(setting, 'url', 'URL', {
        type: 'text',
        autocomplete: 'off',
        required: true,
        placeholder: 'https://ntfy.sh/YOUR-SECRET-TOPIC',
      }),
      field('service', 'Service', {
        options: [['', 'Detect from the URL'], ...SERVICES.map((name) => [name, name])],
      }),
    ],
    type === 'email' && [
      field('server', 'Mail server', {
        required: true,
        placeholder: 'smtps://mail.example.org',
        help: 'Or smtp://HOST:587 for STARTTLS',
      }),
      field('username', 'User'),
      secretField(setting, 'password', 'Password'),
      field('from', 'From', { required: true }),
      field('to', 'To', { required: true, help: 'Separated by commas' }),
    ],
    type === 'whatsapp' && [
      field('account_sid', 'Account SID', { required: true }),
      secretField(setting, 'auth_token', 'Auth token', { required: true }),
      field('from', 'From', { required: true, placeholder: '+14155238886' }),
      field('to', 'To', {
        required: true,
        help: 'Separated by commas. These numbers may reply ack, mute 2h and status',
      }),
      field('content_sid', 'Template SID', { help: 'For messages outside the 24-hour window' }),
    ],
    field('link_url', 'Address in links', { help: 'How a phone reaches this web UI' }),
  ];
  // A link to localhost is of no use on a phone, so the consumer's own setting then applies.
  const linkUrl = /^(localhost|127\.|\[::1\])/.test(location.hostname)
    ? ''
    : location.origin + location.pathname;
  return settingButton('channels', 'Add channel', setting, () => ({
    fields,
    defaults: { type: 'webhook', link_url: linkUrl },
  }));
}

async function testChannel(channel) {
  showStatus(`Sending a test notification through ${channel} …`);
  const { is_success: isSuccess, deliveries } = await send('POST', 'api/alerts/test', { channel });
  const results = deliveries
    .map(({ to, status, reason }) =>
      [to !== channel && to, status, reason].filter(Boolean).join(': '),
    )
    .join('; ');
  if (!isSuccess) throw new Error(`the test notification of ${channel} did not arrive. ${results}`);
  return `Test notification through ${channel}: ${results}.`;
}

function channelsView() {
  if (!may('admin'))
    return card('Notification channels', muted('Only an administrator may see the channels.'));
  const buttonsOf = (setting) =>
    buttons(
      actionButton('Test', () => testChannel(setting.name)),
      setting.source === 'stored' && [
        channelButton(setting),
        confirmButton(
          'Delete',
          `Delete the channel ${setting.name}? It receives no more notifications.`,
          () => changeSetting('channels', setting),
        ),
      ],
    );
  return card(
    ['Notification channels', channelButton()],
    whenLoaded(pollSettings('channels'), (rows) =>
      table({
        name: 'channels',
        rows,
        key: ({ name }) => name,
        empty:
          'No channel yet. Alerts are shown here and in the consumer’s log, but nobody is notified.',
        columns: [
          [
            'Channel',
            ({ name, source }) => [name, source !== 'stored' && small(`from the ${source}`)],
            'name',
          ],
          ['Type', ({ value }) => [value.type, small(value.service)]],
          ['To', ({ value }) => value.to, 'text'],
          ['Status', settingStatus],
          ['', buttonsOf],
        ],
      }),
    ),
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

/** Returns all targets that were scraped recently, also those of flags, files and labels. Failed ones come first. */
async function loadScrapes() {
  const [{ data }, { records }] = await Promise.all([
    get('api/v1/query', { query: 'up' }),
    get('api/last', { match: 'metrics/series/+/+', search: '"error":', limit: MAX_FAILED_TARGETS }),
  ]);
  const errors = new Map(
    records
      .filter(({ payload }) => typeof payload?.error === 'string')
      .map(({ topic, payload }) => {
        // A record has these two labels only if its topic truncates them.
        const [job, instance] = topic.split('/').slice(2).map(decodeLevel);
        return [JSON.stringify([payload.job ?? job, payload.instance ?? instance]), payload.error];
      }),
  );
  const scrapes = data.result.map(({ metric: { job = '', instance = '' }, value: [, up] }) => ({
    job,
    instance,
    isUp: up === '1',
    error: errors.get(JSON.stringify([job, instance])),
  }));
  return scrapes.sort((a, b) => Number(a.isUp) - Number(b.isUp));
}

function targetsView() {
  const scrapes = poll('scrapes', null, loadScrapes, TARGETS_INTERVAL_MS);
  const statusOf = ({ isUp, error }) => [
    badge(isUp ? 'ok' : 'critical', isUp ? 'up' : 'down'),
    !isUp && small(error),
  ];
  function storedStatus({ name, error, revision, value: { job = name, host, url } }) {
    const [, scheme, address, port = scheme === 'https' ? 443 : 80] =
      url.toLowerCase().match(/^(\w+):\/\/([^/?]*?)(?::(\d+))?(?:[/?]|$)/) ?? [];
    const find = (instance) =>
      scrapes.value?.find((item) => item.job === job && item.instance === `${instance}:${port}`);
    const scrape = find(`${address}@${host}`) ?? find(host);
    return error
      ? statusOf({ isUp: false, error })
      : scrape
        ? statusOf(scrape)
        : badge(
            'warning',
            `not scraped in ${formatDuration(Math.min(300000, now() - revision / 1000))}`,
          );
  }
  const buttonsOf = (setting) =>
    buttons(
      targetButton(setting),
      confirmButton('Delete', `Stop scraping ${setting.name}? Its history is kept.`, () =>
        changeSetting('targets', setting),
      ),
    );
  return [
    card(
      ['Stored targets', may('admin') && targetButton()],
      whenLoaded(pollSettings('targets'), (rows) =>
        table({
          name: 'targets',
          rows,
          key: ({ name }) => name,
          empty:
            'No target yet. A target is a Prometheus exporter that the producer of a host scrapes.',
          columns: [
            ['Target', ({ name, value }) => [name, small(value.url)], 'name'],
            ['Scraped by', ({ value }) => decodeLevel(value.host)],
            ['Status', storedStatus, 'text'],
            may('admin') && ['', buttonsOf],
          ],
        }),
      ),
    ),
    card(
      ['All scrapes', muted('With those of container labels, flags and files')],
      whenLoaded(scrapes, (rows) =>
        table({
          name: 'scrapes',
          rows,
          empty: 'Nothing was scraped in the last five minutes.',
          level: ({ isUp }) => !isUp && 'critical',
          columns: [
            [
              'Job',
              ({ job, instance }) =>
                link(
                  linkTo(['explore'], {
                    expr: `up{job=${JSON.stringify(job)}, instance=${JSON.stringify(instance)}}`,
                  }),
                  job,
                ),
              'name',
            ],
            ['Instance', ({ instance }) => instance],
            ['Status', statusOf, 'text'],
          ],
        }),
      ),
    ),
  ];
}

function retentionButton(retention) {
  const limit = (name, label, quantity) =>
    field(name, label, {
      quantity,
      help: `Now ${quantity.format(retention[name]) || 'unlimited'}. Empty for the broker’s flag`,
    });
  const fields = [
    limit('series_ms', 'Keep metrics for', DURATION),
    limit('series_bytes', 'Space for metrics', SIZE),
    limit('log_ms', 'Keep messages for', DURATION),
    limit('log_bytes', 'Space for each partition', SIZE),
    el(
      'p',
      { class: 'notice wide' },
      'All brokers delete the data beyond a lower limit within minutes. A stream may have its own limits for messages.',
    ),
  ];
  return formButton(
    'Change limits',
    async () => {
      const [setting = { name: 'default', value: {} }] = await loadSettings('retention');
      return {
        fields,
        values: setting.value,
        button: 'Save',
        isDestructive: true,
        submit: (values) =>
          changeSetting('retention', setting, values).then(() => 'The limits are saved.'),
      };
    },
    { class: 'primary' },
  );
}

function retentionView() {
  const limit = (ms, bytes, scope = '') =>
    [ms && formatDuration(ms), bytes && formatBytes(bytes) + scope].filter(Boolean).join(' or ') ||
    'unlimited';
  return whenLoaded(
    poll('storage', null, () => get('api/storage'), TARGETS_INTERVAL_MS),
    ({ retention, ...storage }) => [
      card(
        ['Limits', may('admin') && retentionButton(retention)],
        properties([
          ['Metrics are kept for', limit(retention.series_ms, storage.series_bytes_max)],
          ['Messages are kept for', limit(retention.log_ms, retention.log_bytes, ' a partition')],
        ]),
      ),
      card(
        'Disk use of this broker',
        properties([
          ['History of metrics', formatBytes(storage.series_bytes)],
          ['Messages and recent metrics', formatBytes(storage.log_bytes)],
          ['Free space', formatBytes(storage.free_bytes)],
          [
            'Growth of the history',
            storage.series_bytes_per_day !== null &&
              `${formatBytes(storage.series_bytes_per_day)} a day`,
          ],
          [
            'Days of metrics that fit',
            storage.days_that_fit === null
              ? 'known after the first hours'
              : formatCount(storage.days_that_fit),
          ],
        ]),
      ),
    ],
  );
}

/** @type {[string, string, Function][]} */
const PARTS = [
  ['channels', 'Channels', channelsView],
  ['targets', 'Scrape targets', targetsView],
  ['retention', 'Retention', retentionView],
];

export function settingsView(part) {
  const [, selected, view] = PARTS.find(([name]) => name === part) ?? PARTS[0];
  return [
    heading('Settings'),
    tabs(
      'Kinds of settings',
      selected,
      PARTS.map(([name, title]) => [title, `#/settings/${name}`]),
    ),
    view(),
  ];
}
