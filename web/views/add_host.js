// The dialog that gives the command for a further host.

import { formButton, infoDialog } from '../components/dialog.js';
import { copyBox, field } from '../components/form.js';
import { muted } from '../components/layout.js';
import { isAuthRequired, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatDuration } from '../lib/format.js';
import { may, pollServer } from '../lib/session.js';

const LOOPBACK = /^(localhost|127\.[\d.]+|\[::1\]):/;
const LOOPBACK_TEXT =
  'Another host cannot connect to this address. Write one by which it reaches this host.';

/** The command that lets other hosts reach an installation of deploy/single.yml. */
function publishPortsBox(brokers) {
  const address = brokers.split(',')[0].replace(/:\d+$/, '');
  return copyBox(
    'If this server runs from deploy/single.yml, only its own host can reach it so far. Run this there first, with an IP address:',
    `echo 'AKLIGHT_ADDRESS=${address}' >> deploy/.env && docker compose -f deploy/single.yml up -d`,
  );
}

async function showCommands({ host, brokers }, server) {
  const { token, expires_in: seconds } = await send('POST', 'auth/join-tokens', { host, brokers });
  // With deploy/single.yml, the address for MQTT clients is the one at which all ports are
  // published.
  const isUnreachable = !LOOPBACK.test(brokers) && LOOPBACK.test(server.mqtt ?? '');
  infoDialog(
    `Start the agent on ${host}`,
    copyBox(
      'With Docker, in a checkout of AKLight:',
      `(umask 077; echo 'AKLIGHT_JOIN=${token}' >> deploy/.env) && docker compose -f deploy/agent.yml up -d --build`,
    ),
    copyBox('Or with the program:', `AKLIGHT_JOIN='${token}' aklight producer`),
    muted(
      `The token works once, within ${formatDuration(seconds * 1000)}. It contains the cluster’s certificate, and gives the host a key with which it can report only as ${host}. The host then appears in the overview.`,
    ),
    isUnreachable && publishPortsBox(brokers),
  );
}

function hostFields({ brokers }) {
  return [
    field('host', 'Name of the host', { required: true, placeholder: 'web2' }),
    field('brokers', 'Address of this server', {
      required: true,
      help: 'As the new host reaches it: host:port. Several brokers are separated by commas.',
    }),
    LOOPBACK.test(brokers) &&
      el('p', { class: 'notice wide', 'data-level': 'warning' }, LOOPBACK_TEXT),
  ];
}

export function addHostButton() {
  const server = pollServer().value;
  if (!isAuthRequired() || !may('admin')) {
    return null;
  }

  const port = server.line.split(':').at(-1);
  const options = {
    fields: hostFields,
    values: { brokers: `${location.hostname}:${port}` },
    button: 'Create command',
    submit: (values) => showCommands(values, server),
  };
  return formButton('Add host', () => options, { class: 'primary' });
}
