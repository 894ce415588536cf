// Connect: creates a key that may do only what a client needs, and shows commands that work with it
// on this server.

import { copyBox, field, form } from '../components/form.js';
import { card, heading, link, muted, tabs } from '../components/layout.js';
import { fieldError, isAuthRequired, send, urlOf } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { joinPresent } from '../lib/format.js';
import { may, pollServer } from '../lib/session.js';
import { redraw, retain } from '../lib/view_state.js';

const BASE_URL = urlOf('').replace(/\/$/, '');
// A name becomes a part of topics, and of shell commands.
const NAME = /^[a-z0-9][a-z0-9-]{0,31}$/;

/**
 * What the commands of a client are made of.
 *
 * @typedef {object} Connection
 * @property {string} name The name of the client.
 * @property {string} [key] Its key, if one is needed.
 * @property {{ca: string | null} | null} tls It is null for plain text. `ca` is the file of the
 *   certificate authority, if the client needs one.
 * @property {any} server The response of `api/server`.
 */

/** @param {Connection} connection */
function otlpCommands({ name, key, tls }) {
  return [
    `export OTEL_SERVICE_NAME=${name} OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf`,
    `export OTEL_EXPORTER_OTLP_ENDPOINT=${BASE_URL}`,
    key && `export OTEL_EXPORTER_OTLP_HEADERS='Authorization=Bearer%20${key}'`,
    tls?.ca && `export OTEL_EXPORTER_OTLP_CERTIFICATE="$PWD/${tls.ca}"`,
  ];
}

/** @param {Connection} connection */
function grafanaCommands({ name, key, tls }) {
  const lines = [
    'apiVersion: 1',
    'datasources:',
    `  - name: AKLight ${name}`,
    '    type: prometheus',
    '    access: proxy',
    `    url: ${BASE_URL}`,
  ];
  if (key) {
    lines.push(
      `    jsonData: { httpHeaderName1: Authorization, tlsAuthWithCACert: ${Boolean(tls?.ca)} }`,
      '    secureJsonData:',
      `      httpHeaderValue1: Bearer ${key}`,
    );
  }
  if (key && tls?.ca) {
    lines.push('      tlsCACert: |', `$(sed 's/^/        /' ${tls.ca})`);
  }
  return ['(umask 077; cat > aklight.yaml) <<EOF', ...lines, 'EOF'];
}

/** @param {Connection} connection */
function kafkaCommands({ name, key, tls, server }) {
  const options = [`-b ${server.kafka}`];
  if (key) {
    options.push(
      `-X security.protocol=${tls ? 'SASL_SSL' : 'SASL_PLAINTEXT'}`,
      `-X sasl.mechanism=PLAIN -X sasl.username=${name} -X sasl.password=${key}`,
    );
  }
  if (tls?.ca) {
    options.push(`-X ssl.ca.location=${tls.ca}`);
  }
  return [
    `KAFKA='${options.join(' ')}'`,
    `echo hello | kcat $KAFKA -P -t ${name}.events`,
    `kcat $KAFKA -C -t ${name}.events -e -q`,
  ];
}

/** @param {Connection} connection */
function mqttCommands({ name, key, tls, server }) {
  const [, host, port] = server.mqtt.match(/^\[?(.*?)\]?:(\d+)$/);
  const options = [`-h ${host || location.hostname} -p ${port}`];
  if (key) {
    options.push(`-u ${name} -P ${key}`);
  }
  if (tls) {
    options.push(tls.ca ? `--cafile ${tls.ca}` : '--tls-use-os-certs');
  }
  return [
    `MQTT='${options.join(' ')}'`,
    `mosquitto_pub $MQTT -q 1 -r -t ${name}/temperature -m 21.5`,
    `mosquitto_sub $MQTT -t '${name}/#' -v -C 1`,
  ];
}

/** @param {Connection} connection */
function sqsCommands({ name, key = 'none.none', tls }) {
  // Version 1 of the AWS CLI ignores the variable for SQS.
  const sqs = 'aws --endpoint-url $AWS_ENDPOINT_URL sqs';
  return [
    `export AWS_ENDPOINT_URL=${BASE_URL} AWS_DEFAULT_REGION=us-east-1`,
    `export AWS_ACCESS_KEY_ID=${name} AWS_SECRET_ACCESS_KEY=${key.split('.').at(-1)}`,
    tls?.ca && `export AWS_CA_BUNDLE="$PWD/${tls.ca}"`,
    `${sqs} create-queue --queue-name ${name}`,
    `${sqs} send-message --queue-url ${name} --message-body hello`,
    `${sqs} receive-message --queue-url ${name}`,
  ];
}

/** @param {Connection} connection */
function curlCommands({ name, key, tls }) {
  const words = [
    'curl --fail',
    tls?.ca && `--cacert ${tls.ca}`,
    key && `--oauth2-bearer ${key}`,
    `-d 42 ${BASE_URL}/metrics/${name}/orders`,
  ];
  return [joinPresent(words, ' ')];
}

/** The clients. `commands` returns lines, of which the absent ones are omitted. */
const CLIENTS = [
  {
    id: 'otlp',
    title: 'OpenTelemetry',
    text: 'An application sends its metrics by OTLP. They appear under Explore.',
    permissions: (name) => [`write metrics/series/${name}/#`],
    commands: otlpCommands,
  },
  {
    id: 'grafana',
    title: 'Grafana',
    text: 'Grafana reads all metrics as from Prometheus. This writes a file for its directory provisioning/datasources. If Grafana runs in the Docker network aklight, the URL is http://aklight:7070.',
    permissions: () => ['viewer'],
    commands: grafanaCommands,
  },
  {
    id: 'kafka',
    title: 'Kafka',
    text: 'A Kafka client writes a dot between the levels of a topic. The options of kcat are those of librdkafka. A consumer group has the name of the client, or begins with it and a hyphen.',
    permissions: (name) => [
      `write ${name}/#`,
      `read ${name}/#`,
      `consumer ${name}`,
      `consumer ${name}-*`,
    ],
    commands: kafkaCommands,
  },
  {
    id: 'mqtt',
    title: 'MQTT',
    text: 'MQTT 3.1.1 and 5 are accepted.',
    permissions: (name) => [`write ${name}/#`, `read ${name}/#`],
    commands: mqttCommands,
  },
  {
    id: 'sqs',
    title: 'SQS',
    text: 'With these variables, the AWS SDKs and the AWS CLI use the queue of this name.',
    permissions: (name) => [`write $queue/${name}`, `work ${name}`],
    commands: sqsCommands,
  },
  {
    id: 'curl',
    title: 'curl',
    text: 'Any script can send a number. It appears under Explore, and rules apply to it.',
    permissions: (name) => [`write metrics/${name}/#`],
    commands: curlCommands,
  },
];

/** @returns {Connection['tls']} */
function tlsOf(client, server) {
  if (server.requires_tls) {
    return { ca: server.has_own_certificate ? null : 'aklight-ca.pem' };
  }
  // Without `requires_tls`, HTTPS may be that of a proxy, whose certificate is not the cluster's.
  const usesHttps = location.protocol === 'https:' && !['kafka', 'mqtt'].includes(client.id);
  return usesHttps ? { ca: null } : null;
}

/** Returns the command that writes the cluster's certificate authority to a file. */
async function certificateCommand(file) {
  const response = await fetch(urlOf('auth/ca.pem'));
  const certificate = await response.text();
  return `cat > ${file} <<EOF\n${certificate.trim()}\nEOF`;
}

async function createKey(client, name) {
  try {
    const { key } = await send('POST', 'auth/keys', {
      id: name,
      permissions: client.permissions(name),
    });
    return key;
  } catch (error) {
    throw fieldError('name', error.message);
  }
}

async function createSnippet(client, name, server) {
  if (!NAME.test(name)) {
    throw fieldError('name', 'write at most 32 lowercase letters, digits and hyphens');
  }

  const tls = tlsOf(client, server);
  const certificate = tls?.ca ? await certificateCommand(tls.ca) : null;
  const key = isAuthRequired() ? await createKey(client, name) : undefined;
  const lines = [certificate, ...client.commands({ name, key, tls, server })];
  return { name, text: joinPresent(lines, '\n') };
}

function snippetBox({ name, text }) {
  const keyNote = muted(
    `It contains the key ${name}: treat it like a password. `,
    link('#/access/keys', 'Manage keys'),
  );
  return [copyBox('Run this in a shell:', text), isAuthRequired() && keyNote];
}

function clientFields(client, name) {
  const permissions = client.permissions(name || 'NAME').join(', ');
  return [
    field('name', 'Name of the client', { required: true, placeholder: 'shop' }),
    isAuthRequired() &&
      el('p', { class: 'muted wide' }, `Its key gets only these permissions: ${permissions}`),
  ];
}

function clientCard(client, server) {
  if (client.id in server && !server[client.id]) {
    return muted(
      `This broker does not accept ${client.title} clients. Start it with --listen-${client.id}.`,
    );
  }
  if (!may('admin')) {
    return muted('Only an administrator may create a key.');
  }

  const state = retain('snippet', () => ({ snippet: null }));

  async function submit({ name }) {
    state.snippet = await createSnippet(client, name, server);
    redraw();
  }

  const fields = ({ name }) => clientFields(client, name);
  const button = isAuthRequired() ? 'Create key' : 'Show commands';
  return [
    retain('form', () => form({ id: 'connect', fields, button, submit })),
    state.snippet && snippetBox(state.snippet),
  ];
}

export function connectView(clientId) {
  const client = CLIENTS.find(({ id }) => id === clientId) ?? CLIENTS[0];
  const links = CLIENTS.map(({ id, title }) => ({ title, href: `#/connect/${id}` }));
  return [
    heading('Connect'),
    tabs('Clients', client.title, links),
    card(client.title, muted(client.text), clientCard(client, pollServer().value)),
  ];
}
