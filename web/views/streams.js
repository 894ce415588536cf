// Streams: their partitions and settings.

import { confirmButton, formButton } from '../components/dialog.js';
import { field } from '../components/form.js';
import {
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
import {
  COUNT,
  DURATION,
  formatBytes,
  formatCount,
  formatDuration,
  joinPresent,
  SIZE,
} from '../lib/format.js';
import { may } from '../lib/session.js';
import { linkTo, poll } from '../lib/view_state.js';
import { leaderCell } from './cluster.js';
import { messagesLink, offsetLink } from './topics.js';

function settingFields({ cleanup = 'delete' }) {
  return [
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
}

function sizeOf({ partitions }) {
  return formatBytes(partitions.reduce((sum, { bytes }) => sum + bytes, 0));
}

function topicsOf({ topics }) {
  return topics.map((topic) => el('div', {}, link(messagesLink(topic), topic)));
}

function describeRetention({ effective: { cleanup, retention_ms: ms, retention_bytes: bytes } }) {
  if (!cleanup.includes('delete')) {
    return 'unlimited';
  }
  const limits = [ms && formatDuration(ms), bytes && `${formatBytes(bytes)} per partition`];
  return joinPresent(limits, ' or ') || 'unlimited';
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

function editSettingsButton({ settings }, path) {
  const warning = el('p', { class: 'muted wide' }, 'Messages beyond a lower limit are deleted.');
  return formButton('Edit settings', () => ({
    fields: (values) => [...settingFields(values), warning],
    values: settings,
    button: 'Save',
    submit: (patch) => send('PATCH', path, patch),
  }));
}

function addPartitionsButton({ partitions }, path) {
  const help = 'New messages of a key may then go to another partition';
  return formButton('Add partitions', () => ({
    fields: [field('count', 'Number of partitions', { quantity: COUNT, required: true, help })],
    values: { count: partitions.length + 1 },
    button: 'Add',
    submit: (values) => send('PUT', `${path}/partitions`, values),
  }));
}

function deleteButtons(stream, path) {
  async function deleteStream() {
    await send('DELETE', path);
    location.hash = '#/streams';
  }

  const { name, partitions } = stream;
  const messageCount = partitions.reduce((sum, { start, end }) => sum + end - start, 0);
  const contents = `up to ${formatCount(messageCount)} messages, ${sizeOf(stream)}`;
  return [
    confirmButton('Delete messages', `Delete all messages of ${name} (${contents})?`, () =>
      send('DELETE', `${path}/records`),
    ),
    confirmButton(
      'Delete',
      `Delete the stream ${name} with its messages (${contents})?`,
      deleteStream,
    ),
  ];
}

function streamButtons(stream, path) {
  return [
    editSettingsButton(stream, path),
    !stream.built_in && [addPartitionsButton(stream, path), deleteButtons(stream, path)],
  ];
}

function settingsCard(stream, path) {
  const mayChange = stream.topics.every((topic) => may('admin', topic) || may('write', topic));
  return card(
    ['Settings', mayChange && streamButtons(stream, path)],
    properties([
      ['Topics', topicsOf(stream)],
      ['Cleanup', stream.effective.cleanup],
      ['Retention', describeRetention(stream)],
      ['Segment size', formatBytes(stream.effective.segment_bytes)],
      ['Replicas', stream.replicas],
      ['On disk', sizeOf(stream)],
      ['Owner', stream.owner],
    ]),
  );
}

function partitionTable({ topics, partitions }) {
  const hasRemoteData = partitions.some((partition) => partition.remote_bytes);
  return table({
    name: 'partitions',
    rows: partitions.map((partition, index) => ({ ...partition, index })),
    key: ({ id }) => id,
    columns: [
      {
        title: 'Partition',
        cell: ({ id, index, start }) => link(offsetLink(topics.join('|'), id, start), index),
      },
      { title: 'Id in the cluster', cell: ({ id }) => id, className: 'num' },
      { title: 'Leader', cell: leaderCell },
      { title: 'Start offset', cell: ({ start }) => formatCount(start), className: 'num' },
      { title: 'End offset', cell: ({ end }) => formatCount(end), className: 'num' },
      { title: 'On disk', cell: ({ bytes }) => formatBytes(bytes), className: 'num' },
      hasRemoteData && {
        title: 'In object store',
        cell: (partition) => formatBytes(partition.remote_bytes),
        className: 'num',
      },
      { title: 'Replicas', cell: ({ replicas }) => replicas.join(', ') },
    ],
  });
}

function streamView(name) {
  const path = `streams/${encodeURIComponent(name)}`;
  const poller = poll('stream', null, () => get(path));
  return [
    heading(name, link('#/streams', 'All streams')),
    whenLoaded(poller, (stream) => [
      settingsCard(stream, path),
      card('Partitions', partitionTable(stream)),
    ]),
  ];
}

function nameCell({ name, built_in: isBuiltIn }) {
  return [link(linkTo(['streams', name]), name), isBuiltIn && small('built in')];
}

function streamTable({ streams }) {
  return table({
    name: 'streams',
    rows: filterBySearch(streams, ({ name, topics }) => `${name} ${topics}`),
    key: ({ name }) => name,
    empty: 'No matching streams.',
    columns: [
      { title: 'Stream', cell: nameCell, className: 'name' },
      { title: 'Topics', cell: topicsOf, className: 'text' },
      { title: 'Partitions', cell: ({ partitions }) => partitions.length, className: 'num' },
      { title: 'Cleanup', cell: ({ effective }) => effective.cleanup },
      { title: 'Retention', cell: describeRetention },
      { title: 'On disk', cell: sizeOf, className: 'num' },
    ],
  });
}

export function streamsView(name) {
  if (name) {
    return streamView(name);
  }
  const streams = poll('streams', null, () => get('streams'));
  return [
    heading('Streams', searchInput('Filter streams'), may('write') && newStreamButton()),
    card('All streams', whenLoaded(streams, streamTable)),
  ];
}
