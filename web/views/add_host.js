// The dialogs that give the commands to install and to upgrade the agent of a host.

import { formButton, infoDialog } from '../components/dialog.js';
import { copyBox, field } from '../components/form.js';
import { badge, muted } from '../components/layout.js';
import { actionButton } from '../components/status_message.js';
import { get, isAuthRequired, send, sleep, urlOf } from '../lib/api.js';
import { el, render } from '../lib/dom.js';
import { entityLink, loadOverview } from '../lib/overview.js';
import { may, pollServer, publicUrlOf } from '../lib/session.js';

const CONNECTION_INTERVAL_MS = 1000;

/** The URL from which hosts download the agent: the public one, or else that of this page. */
function downloadUrl(server) {
  return publicUrlOf(server) ?? urlOf('.').replace(/\/$/, '');
}

function warningNotice(text) {
  return text && el('p', { class: 'notice', 'data-level': 'warning' }, text);
}

/** Shows in `element` when the host has sent a sample after `since`, until the dialog is closed. */
async function showConnection(element, name, since) {
  render(element, badge('off', `Waiting for ${name} to connect…`));
  while (element.isConnected) {
    // A failed request is repeated, like one that does not find the host.
    const overview = await loadOverview({ host: name, containers: 0 }).catch(() => null);
    const host = overview?.hosts.items[0];
    if (host?.last_seen > since) {
      const hostLink = el('a', { href: entityLink(host) }, 'Show its charts');
      render(element, badge('ok', `${name} is connected.`), ' ', hostLink);
      return;
    }
    await sleep(CONNECTION_INTERVAL_MS);
  }
}

function commandBoxes({ token, service_command: service, docker_command: docker }) {
  if (!service) {
    return copyBox(
      'This server has no agents to hand out. Copy the program aklight to the host, and run:',
      `AKLIGHT_JOIN='${token}' aklight producer`,
    );
  }
  return [copyBox('As a systemd service:', service), copyBox('Or as a Docker container:', docker)];
}

async function showCommands({ host, url, brokers }) {
  const { now } = await get('api/server');
  const response = await send('POST', 'auth/join-tokens', { host, url, brokers });
  const hours = response.expires_in / 3600;

  infoDialog(
    `Install the agent on ${host}`,
    warningNotice(response.warning),
    commandBoxes(response),
    muted(`Run it as root, or as a user with sudo. It works once, within ${hours} hours.`),
    el('p', { id: 'host-connection', role: 'status' }),
  );
  showConnection(document.getElementById('host-connection'), host.trim(), now);
}

const HOST_FIELDS = [
  field('host', 'Name of the host', { required: true, placeholder: 'web2' }),
  field('url', 'URL of this server', { required: true, help: 'As the new host reaches it.' }),
  field('brokers', 'Brokers', {
    placeholder: 'Automatic',
    help: 'Only if the host reaches them at other addresses: host:port, separated by commas.',
  }),
];

export function addHostButton() {
  const server = pollServer().value;
  if (!isAuthRequired() || !may('admin')) {
    return null;
  }

  const options = {
    fields: HOST_FIELDS,
    values: { url: downloadUrl(server) },
    button: 'Create command',
    submit: showCommands,
  };
  return formButton('Add host', () => options, { class: 'primary' });
}

async function showUpgradeCommand(host, server) {
  const { command, warning } = await get('api/agent-upgrade', { url: downloadUrl(server) });
  infoDialog(
    `Upgrade the agent on ${host.name}`,
    warningNotice(warning),
    copyBox(
      `This installs version ${server.version}, and keeps the key and the settings:`,
      command,
    ),
    muted(
      'The command is the same for every host that Add host has installed. Upgrade a package or an image in the way that you installed it.',
    ),
  );
}

/** Names the version of a host's agent if it is not that of the server, and offers the upgrade. */
export function otherVersionNote(host) {
  const server = pollServer().value;
  const version = host.metrics.get('system')?.version;
  if (!version || version === server.version) {
    return null;
  }

  return el(
    'small',
    { class: 'agent-version', 'data-level': 'warning' },
    `Agent ${version}, server ${server.version} `,
    may('admin') && actionButton('Upgrade', () => showUpgradeCommand(host, server)),
  );
}
