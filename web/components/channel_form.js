// The dialog that adds or edits a notification channel. Each service has its own fields.

import { changeSetting, fieldError, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { isLoopbackUrl, pollServer, publicUrlOf } from '../lib/session.js';
import { formButton } from './dialog.js';
import { field, secretField } from './form.js';

const withQuery = (url, parameters) => `${url}?${new URLSearchParams(parameters)}`;
const withoutSlash = (url) => url.replace(/\/+$/, '');
const urlService = (title, label, placeholder) => ({
  title,
  parts: [['url', label, placeholder]],
  toUrl: ({ url }) => url,
});

// The services that are webhooks. `toUrl` builds the URL from the `parts`, each of which has a name,
// a label and an example.
const WEBHOOKS = {
  ntfy: urlService('ntfy', 'URL of the topic', 'https://ntfy.sh/YOUR-SECRET-TOPIC'),
  telegram: {
    title: 'Telegram',
    parts: [
      ['token', 'Token of the bot', '123456:ABC…'],
      ['chat', 'Chat ID', '-1001234567890'],
    ],
    toUrl: ({ token, chat }) =>
      withQuery(`https://api.telegram.org/bot${token}/sendMessage`, { chat_id: chat }),
  },
  slack: urlService('Slack', 'URL of the webhook', 'https://hooks.slack.com/services/…'),
  discord: urlService('Discord', 'URL of the webhook', 'https://discord.com/api/webhooks/…'),
  teams: urlService('Microsoft Teams', 'URL of the workflow', 'https://…'),
  matrix: {
    title: 'Matrix',
    parts: [
      ['url', 'Homeserver', 'https://matrix.org'],
      ['room', 'Room ID', '!abc:matrix.org'],
      ['token', 'Access token', ''],
    ],
    toUrl: ({ url, room, token }) =>
      withQuery(
        `${withoutSlash(url)}/_matrix/client/v3/rooms/${encodeURIComponent(room)}/send/m.room.message`,
        { access_token: token },
      ),
  },
  pushover: {
    title: 'Pushover',
    parts: [
      ['token', 'API token of the application', ''],
      ['user', 'User key', ''],
    ],
    toUrl: ({ token, user }) =>
      withQuery('https://api.pushover.net/1/messages.json', { token, user }),
  },
  gotify: {
    title: 'Gotify',
    parts: [
      ['url', 'Server', 'https://gotify.example.org'],
      ['token', 'Token of the application', ''],
    ],
    toUrl: ({ url, token }) => withQuery(`${withoutSlash(url)}/message`, { token }),
  },
  alertmanager: urlService('Alertmanager', 'URL', 'http://alertmanager:9093'),
  json: urlService('Webhook with JSON', 'URL', 'https://example.org/hook'),
};
// For a channel that was added without a service, which then follows from its URL.
const DETECTED = urlService('Webhook', 'URL', '');

const SERVICE_TITLES = new Map([
  ...Object.entries(WEBHOOKS).map(([name, { title }]) => /** @type {const} */ ([name, title])),
  ['email', 'E-mail'],
  ['whatsapp', 'WhatsApp'],
]);

// The usual routes. The first three are selectors.
const ROUTES = new Map([
  ['', 'All alerts'],
  ['{severity="critical"}', 'Critical alerts'],
  ['{severity=~"critical|warning"}', 'Critical alerts and warnings'],
  ['default', 'Alerts that no other channel selects'],
  ['labels', 'Alerts with certain labels'],
]);

/** Returns the name of a channel's service, as users know it. */
export const serviceTitle = ({ type, service }) =>
  SERVICE_TITLES.get(service ?? type) ?? DETECTED.title;

function routeOf({ selector = '', default: isDefault }) {
  if (isDefault && !selector) {
    return 'default';
  }
  return ROUTES.has(selector) ? selector : 'labels';
}

/** Says which alerts a channel gets. */
export function describeRoute(value) {
  const route = routeOf(value);
  return route === 'labels' ? el('code', {}, value.selector) : ROUTES.get(route);
}

const serviceOf = ({ type, service }) => service ?? type;

function webhookFields(setting, service) {
  const isStored = setting && serviceOf(setting.value) === service;
  const help = isStored ? 'Stored, and not shown. Leave it empty to keep it' : undefined;
  const { parts } = WEBHOOKS[service] ?? DETECTED;
  return parts.map(([name, label, example]) =>
    field(name, label, { required: !isStored, placeholder: isStored ? '' : example, help }),
  );
}

function emailFields(setting) {
  return [
    field('server', 'Mail server', {
      required: true,
      placeholder: 'smtps://mail.example.org',
      help: 'Or smtp://HOST:587 for STARTTLS',
    }),
    field('username', 'User'),
    secretField(setting, 'password', 'Password'),
    field('from', 'From', { required: true }),
    field('to', 'To', { required: true, help: 'Separated by commas' }),
  ];
}

function whatsappFields(setting) {
  return [
    field('account_sid', 'Account SID', { required: true }),
    secretField(setting, 'auth_token', 'Auth token', { required: true }),
    field('from', 'From', { required: true, placeholder: '+14155238886' }),
    field('to', 'To', {
      required: true,
      help: 'Separated by commas. These numbers may reply ack, silence 2h and status',
    }),
    field('content_sid', 'Template SID', { help: 'For messages outside the 24-hour window' }),
  ];
}

function serviceFields(setting, service) {
  if (service === 'email') {
    return emailFields(setting);
  }
  return service === 'whatsapp' ? whatsappFields(setting) : webhookFields(setting, service);
}

/** Returns the fields of a webhook. Its URL is omitted if the stored one is kept. */
function toWebhook(service, values) {
  const { parts, toUrl } = WEBHOOKS[service] ?? DETECTED;
  const missing = parts.filter(([name]) => !values[name]);
  if (missing.length > 0 && missing.length < parts.length) {
    throw fieldError(missing[0][0], 'to change one of these fields, fill in all');
  }
  return {
    type: 'webhook',
    service: service in WEBHOOKS ? service : undefined,
    url: missing.length === 0 ? toUrl(values) : undefined,
  };
}

/** Returns the fields of the channel that the values of the form describe. */
function toChannel(setting, values) {
  const trimmed = Object.entries(values).map(([key, text]) => [
    key,
    key === 'password' ? text : text.trim(),
  ]);
  const {
    name: _name,
    service,
    route,
    selector,
    repeat,
    link_url: linkUrl,
    ...others
  } = Object.fromEntries(trimmed);
  const isWebhook = !['email', 'whatsapp'].includes(service);
  // The form cannot show a selector together with `default`, and must not drop either.
  const isDefault =
    route === 'default' || (route !== '' && setting?.value.selector && setting.value.default);
  return {
    ...(isWebhook ? toWebhook(service, others) : { type: service, ...others }),
    selector: route.startsWith('{') ? route : selector,
    default: isDefault || undefined,
    repeat,
    link_url: linkUrl,
  };
}

function defaults(server) {
  // The consumer's own setting follows a change of the server's address or to HTTPS. But a link to
  // localhost is of no use on a phone.
  const isPageBetter = !publicUrlOf(server) && !isLoopbackUrl(location.href);
  return {
    service: 'ntfy',
    route: '',
    link_url: isPageBetter ? location.origin + location.pathname : '',
  };
}

/** The button that adds a channel, or edits `setting`. */
export function channelButton(setting = undefined) {
  const server = pollServer().value;
  const fields = ({ service, route }) => [
    field('name', 'Name', { required: true, readonly: Boolean(setting), placeholder: 'phone' }),
    field('service', 'Service', { options: [...SERVICE_TITLES] }),
    serviceFields(setting, service),
    field('route', 'Gets', { options: [...ROUTES] }),
    route === 'labels' &&
      field('selector', 'Labels', {
        required: true,
        placeholder: '{project=~"shop|blog"}',
        help: 'Such as severity, host, project, container and alertname',
      }),
    field('repeat', 'Remind every', { help: 'By default only of critical alerts, every 12h' }),
    field('link_url', 'Address in links', { help: 'How a phone reaches this web UI' }),
  ];

  async function submit(values, pressed) {
    const name = values.name.trim().replace(/\s+/g, '-');
    const channel = toChannel(setting, values);
    if (pressed === 'test') {
      await send(
        'PUT',
        `settings/channels/${encodeURIComponent(name || 'new')}?test=true`,
        channel,
      );
      return { keepOpen: 'The test notification is sent.' };
    }
    await changeSetting('channels', setting ?? { name }, channel);
    return `${name} is saved.`;
  }

  const options = () => ({
    title: setting && `Edit ${setting.name}`,
    fields,
    values: setting
      ? {
          ...setting.value,
          name: setting.name,
          service: serviceOf(setting.value),
          route: routeOf(setting.value),
        }
      : defaults(server),
    button: 'Save',
    otherButtons: el(
      'button',
      { type: 'submit', value: 'test', formnovalidate: true },
      'Send a test',
    ),
    submit,
  });
  return setting
    ? formButton('Edit', options)
    : formButton('Add channel', options, { class: 'primary' });
}
