// Streams: their partitions and settings.

import { confirmButton, formButton } from '../components/dialog.js';
import { field } from '../components/form.js';
import {
  badge,
  card,
  filterBySearch,
  heading,
  link,
  properties,
  searchInput,
  small,
  whenLoaded,
} from '../components/layout.js';
import { table } from '../components/table.js';
import { get, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { COUNT, DURATION, SIZE, formatBytes, formatCount, formatDuration } from '../lib/format.js';
import { may } from '../lib/session.js';
import { linkTo, poll } from '../lib/view_state.js';
import { messagesLink } from './topics.js';

const settingFields = ({ cleanup = 'delete' }) => [
  field('cleanup', 'Cleanup', {
    options: [
      ['delete', 'Delete old messages'],
      ['compact', 'Keep the newest of each key'],
      ['compact,delete', 'Both'],
    ],
  }),
  cleanup.includes('delete') && [
    field('retention_ms', 'Retention', {
      quantity: DURATION,
      help: 'As in 7d; 0 for no limit; empty for the default',
    }),
    field('retention_bytes', 'Size of each partition', {
      quantity: SIZE,
      help: 'As in 2GiB; 0 for no limit; empty for the default',
    }),
  ],
  cleanup.includes('compact') && [
    field('tombstone_retention_ms', 'Keep tombstones for', { quantity: DURATION }),
    field('compaction_lag_ms_min', 'Minimum compaction lag', { quantity: DURATION }),
    field('compaction_lag_ms_max', 'Maximum compaction lag', { quantity: DURATION }),
  ],
  field('segment_bytes', 'Segment size', { quantity: SIZE }),
];

const sizeOf = ({ partitions }) =>
  formatBytes(partitions.reduce((sum, { bytes }) => sum + bytes, 0));
const topicsOf = ({ topics }) =>
  topics.map((topic) => el('div', {}, link(messagesLink(topic), topic)));

function describeRetention({ effective: { cleanup, retention_ms: ms, retention_bytes: bytes } }) {
  return (
    (cleanup.includes('delete') &&
      [ms && formatDuration(ms), bytes && `${formatBytes(bytes)} a partition`]
        .filter(Boolean)
        .join(' or ')) ||
    'unlimited'
  );
}

function newStreamButton() {
  const fields = (values) => [
    field('name', 'Name', { required: true }),
    field('topics', 'Topics', {
      required: true,
      placeholder: 'shop/#',
      help: 'Separated by spaces. They cannot be changed',
    }),
    field('partitions', 'Partitions', { quantity: COUNT, required: true }),
    ...settingFields(values),
  ];
  async function submit({ name, topics, partitions, ...settings }) {
    await send('POST', 'streams', {
      name,
      topics: topics.trim().split(/\s+/),
      partitions,
      settings,
    });
    location.hash = linkTo(['streams', name]);
  }
  return formButton(
    'New stream',
    () => ({ fields, values: { partitions: 1 }, button: 'Create', submit }),
    { class: 'primary' },
  );
}

function streamButtons(stream, path) {
  const { name, partitions, settings, built_in: isBuiltIn } = stream;
  const contents = `up to ${formatCount(partitions.reduce((sum, { start, end }) => sum + end - start, 0))} messages, ${sizeOf(stream)}`;
  const warning = el('p', { class: 'muted wide' }, 'Messages beyond a lower limit are deleted.');
  return [
    formButton('Edit settings', () => ({
      fields: (values) => [...settingFields(values), warning],
      values: settings,
      button: 'Save',
      submit: (patch) => send('PATCH', path, patch),
    })),
    !isBuiltIn && [
      formButton('Add partitions', () => ({
        fields: [
          field('count', 'Number of partitions', {
            quantity: COUNT,
            required: true,
            help: 'New messages of a key may then go to another partition',
          }),
        ],
        values: { count: partitions.length + 1 },
        button: 'Add',
        submit: (values) => send('PUT', `${path}/partitions`, values),
      })),
      confirmButton('Delete messages', `Delete all messages of ${name} (${contents})?`, () =>
        send('DELETE', `${path}/records`),
      ),
      confirmButton(
        'Delete',
        `Delete the stream ${name} with its messages (${contents})?`,
        async () => {
          await send('DELETE', path);
          location.hash = '#/streams';
        },
      ),
    ],
  ];
}

function streamView(name) {
  const path = `streams/${encodeURIComponent(name)}`;
  const poller = poll('stream', null, () => get(path));
  return [
    heading(name, link('#/streams', 'All streams')),
    whenLoaded(poller, (stream) => [
      card(
        [
          'Settings',
          stream.topics.every((topic) => may('admin', topic) || may('write', topic)) &&
            streamButtons(stream, path),
        ],
        properties([
          ['Topics', topicsOf(stream)],
          ['Cleanup', stream.effective.cleanup],
          ['Retention', describeRetention(stream)],
          ['Segment size', formatBytes(stream.effective.segment_bytes)],
          ['Replicas', stream.replicas],
          ['On disk', sizeOf(stream)],
          ['Owner', stream.owner],
        ]),
      ),
      card(
        'Partitions',
        table({
          name: 'partitions',
          rows: stream.partitions,
          key: ({ id }) => id,
          columns: [
            [
              'Partition',
              ({ id, start }) =>
                link(
                  linkTo(['topics', 'messages'], {
                    mode: 'offset',
                    match: stream.topics.join('|'),
                    partition: id,
                    offset: start,
                  }),
                  id,
                ),
            ],
            [
              'Leader',
              ({ leader }) =>
                leader === null ? badge('critical', 'no leader') : `broker ${leader}`,
            ],
            ['Start offset', ({ start }) => formatCount(start), 'num'],
            ['End offset', ({ end }) => formatCount(end), 'num'],
            ['On disk', ({ bytes }) => formatBytes(bytes), 'num'],
            ...(stream.partitions.some((it) => it.remote_bytes)
              ? [['In object store', (it) => formatBytes(it.remote_bytes), 'num']]
              : []),
            ['Replicas', ({ replicas }) => replicas.join(', ')],
          ],
        }),
      ),
    ]),
  ];
}

export function streamsView(name) {
  if (name) return streamView(name);
  return [
    heading('Streams', searchInput('Filter streams'), may('write') && newStreamButton()),
    card(
      'All streams',
      whenLoaded(
        poll('streams', null, () => get('streams')),
        ({ streams }) =>
          table({
            name: 'streams',
            rows: filterBySearch(streams, (stream) => `${stream.name} ${stream.topics}`),
            key: (stream) => stream.name,
            empty: 'No matching streams.',
            columns: [
              [
                'Stream',
                (stream) => [
                  link(linkTo(['streams', stream.name]), stream.name),
                  stream.built_in && small('built in'),
                ],
                'name',
              ],
              ['Topics', topicsOf, 'text'],
              ['Partitions', ({ partitions }) => partitions.length, 'num'],
              ['Cleanup', ({ effective }) => effective.cleanup],
              ['Retention', describeRetention],
              ['On disk', sizeOf, 'num'],
            ],
          }),
      ),
    ),
  ];
}
