// Connect: creates a key that may do only what a client needs, and shows commands that work with it on this server.

import { copyBox, field, form } from '../components/form.js';
import { card, heading, link, muted, tabs } from '../components/layout.js';
import { fieldError, isAuthRequired, send, urlOf } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { may, pollServer } from '../lib/session.js';
import { redraw, retain } from '../lib/view_state.js';

const BASE_URL = urlOf('').replace(/\/$/, '');
// A name becomes a part of topics, and of shell commands.
const NAME = /^[a-z0-9][a-z0-9-]{0,31}$/;

/** The clients. `commands` is called with the name, the key if one is needed, and `tls`. That is null for plain text, and
 * has the file of the certificate authority if the client needs one. */
const CLIENTS = [
  {
    id: 'otlp',
    title: 'OpenTelemetry',
    text: 'An application sends its metrics by OTLP. They appear under Explore.',
    permissions: (name) => [`write metrics/series/${name}/#`],
    commands: ({ name, key, tls }) => [
      `export OTEL_SERVICE_NAME=${name} OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf`,
      `export OTEL_EXPORTER_OTLP_ENDPOINT=${BASE_URL}`,
      key && `export OTEL_EXPORTER_OTLP_HEADERS='Authorization=Bearer%20${key}'`,
      tls?.ca && `export OTEL_EXPORTER_OTLP_CERTIFICATE="$PWD/${tls.ca}"`,
    ],
  },
  {
    id: 'grafana',
    title: 'Grafana',
    text: 'Grafana reads all metrics as from Prometheus. This writes a file for its directory provisioning/datasources. If Grafana runs in the Docker network aklight, the URL is http://aklight:7070.',
    permissions: () => ['viewer'],
    commands: ({ name, key, tls }) => [
      '(umask 077; cat > aklight.yaml) <<EOF',
      'apiVersion: 1',
      'datasources:',
      `  - name: AKLight ${name}`,
      '    type: prometheus',
      '    access: proxy',
      `    url: ${BASE_URL}`,
      key &&
        `    jsonData: { httpHeaderName1: Authorization, tlsAuthWithCACert: ${Boolean(tls?.ca)} }\n    secureJsonData:\n      httpHeaderValue1: Bearer ${key}`,
      key && tls?.ca && `      tlsCACert: |\n$(sed 's/^/        /' ${tls.ca})`,
      'EOF',
    ],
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
    commands: ({ name, key, tls, server }) => {
      const options = [
        `-b ${server.kafka}`,
        key &&
          `-X security.protocol=SASL_${tls ? 'SSL' : 'PLAINTEXT'} -X sasl.mechanism=PLAIN -X sasl.username=${name} -X sasl.password=${key}`,
        tls?.ca && `-X ssl.ca.location=${tls.ca}`,
      ];
      return [
        `KAFKA='${options.filter(Boolean).join(' ')}'`,
        `echo hello | kcat $KAFKA -P -t ${name}.events`,
        `kcat $KAFKA -C -t ${name}.events -e -q`,
      ];
    },
  },
  {
    id: 'mqtt',
    title: 'MQTT',
    text: 'MQTT 3.1.1 and 5 are accepted.',
    permissions: (name) => [`write ${name}/#`, `read ${name}/#`],
    commands: ({ name, key, tls, server }) => {
      const [, host, port] = server.mqtt.match(/^\[?(.*?)\]?:(\d+)$/);
      const options = [
        `-h ${host || location.hostname} -p ${port}`,
        key && `-u ${name} -P ${key}`,
        tls && (tls.ca ? `--cafile ${tls.ca}` : '--tls-use-os-certs'),
      ];
      return [
        `MQTT='${options.filter(Boolean).join(' ')}'`,
        `mosquitto_pub $MQTT -q 1 -r -t ${name}/temperature -m 21.5`,
        `mosquitto_sub $MQTT -t '${name}/#' -v -C 1`,
      ];
    },
  },
  {
    id: 'sqs',
    title: 'SQS',
    text: 'With these variables, the AWS SDKs and the AWS CLI use the queue of this name.',
    permissions: (name) => [`write $queue/${name}`, `work ${name}`],
    commands: ({ name, key = 'none.none', tls }) => [
      `export AWS_ENDPOINT_URL=${BASE_URL} AWS_DEFAULT_REGION=us-east-1`,
      `export AWS_ACCESS_KEY_ID=${name} AWS_SECRET_ACCESS_KEY=${key.split('.').at(-1)}`,
      tls?.ca && `export AWS_CA_BUNDLE="$PWD/${tls.ca}"`,
      // Version 1 of the AWS CLI ignores the variable for SQS.
      ...[
        `create-queue --queue-name ${name}`,
        `send-message --queue-url ${name} --message-body hello`,
        `receive-message --queue-url ${name}`,
      ].map((command) => `aws --endpoint-url $AWS_ENDPOINT_URL sqs ${command}`),
    ],
  },
  {
    id: 'curl',
    title: 'curl',
    text: 'Any script can send a number. It appears under Explore, and rules apply to it.',
    permissions: (name) => [`write metrics/${name}/#`],
    commands: ({ name, key, tls }) => [
      [
        'curl --fail',
        tls?.ca && `--cacert ${tls.ca}`,
        key && `--oauth2-bearer ${key}`,
        `-d 42 ${BASE_URL}/metrics/${name}/orders`,
      ]
        .filter(Boolean)
        .join(' '),
    ],
  },
];

async function createSnippet(client, name, server) {
  if (!NAME.test(name))
    throw fieldError('name', 'write at most 32 lowercase letters, digits and hyphens');
  const usesTls =
    server.requires_tls ||
    (location.protocol === 'https:' && !['kafka', 'mqtt'].includes(client.id));
  // Without `requires_tls`, HTTPS may be that of a proxy, whose certificate is not the cluster's.
  const tls = usesTls
    ? { ca: server.requires_tls && !server.has_own_certificate && 'aklight-ca.pem' }
    : null;
  const certificate =
    tls?.ca &&
    `cat > ${tls.ca} <<EOF\n${(await (await fetch(urlOf('auth/ca.pem'))).text()).trim()}\nEOF`;
  const request =
    isAuthRequired() &&
    send('POST', 'auth/keys', { id: name, permissions: client.permissions(name) });
  const { key } = await Promise.resolve(request || {}).catch((error) => {
    throw fieldError('name', error.message);
  });
  return {
    name,
    text: [certificate, ...client.commands({ name, key, tls, server })].filter(Boolean).join('\n'),
  };
}

function clientCard(client, server) {
  if (client.id in server && !server[client.id])
    return muted(
      `This broker does not accept ${client.title} clients. Start it with --listen-${client.id}.`,
    );
  if (!may('admin')) return muted('Only an administrator may create a key.');
  const state = retain('snippet', () => ({ snippet: null }));
  const fields = ({ name }) => [
    field('name', 'Name of the client', { required: true, placeholder: 'shop' }),
    isAuthRequired() &&
      el(
        'p',
        { class: 'muted wide' },
        `Its key gets only these permissions: ${client.permissions(name || 'NAME').join(', ')}`,
      ),
  ];
  const submit = async ({ name }) => {
    state.snippet = await createSnippet(client, name, server);
    redraw();
  };
  return [
    retain('form', () =>
      form({
        id: 'connect',
        fields,
        button: isAuthRequired() ? 'Create key' : 'Show commands',
        submit,
      }),
    ),
    state.snippet && [
      copyBox('Run this in a shell:', state.snippet.text),
      isAuthRequired() &&
        el(
          'p',
          { class: 'muted' },
          `It contains the key ${state.snippet.name}: treat it like a password. `,
          link('#/access/keys', 'Manage keys'),
        ),
    ],
  ];
}

export function connectView(id) {
  const client = CLIENTS.find((item) => item.id === id) ?? CLIENTS[0];
  return [
    heading('Connect'),
    tabs(
      'Clients',
      client.title,
      CLIENTS.map((item) => [item.title, `#/connect/${item.id}`]),
    ),
    card(client.title, muted(client.text), clientCard(client, pollServer().value)),
  ];
}
