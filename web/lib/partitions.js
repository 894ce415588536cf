// The numbers of partitions. The API names a partition by its id, which is unique in the cluster.
// Kafka clients count the partitions of a stream from 0, so the views show that number.

import { get } from './api.js';
import { matchesTopic } from './topics.js';
import { poll } from './view_state.js';

// Streams and their partitions are rarely added.
const STREAMS_INTERVAL_MS = 30000;

function pollStreams() {
  const poller = poll('partition numbers', null, () => get('streams'), STREAMS_INTERVAL_MS);
  return poller.value?.streams ?? [];
}

/** Returns the number of a partition within its stream, or its id if the stream is not known. */
export function partitionNumber(id) {
  for (const { partitions } of pollStreams()) {
    const index = partitions.findIndex((partition) => partition.id === id);
    if (index >= 0) {
      return index;
    }
  }
  return id;
}

/** Returns the streams that may store messages of a topic or a pattern. */
function streamsOf(match) {
  const streams = pollStreams();
  const claiming = streams.find(
    ({ name, topics }) => name !== 'default' && topics.some((claim) => matchesTopic(claim, match)),
  );
  if (claiming) {
    return [claiming];
  }
  return /[+#|]/.test(match) ? streams : streams.filter(({ name }) => name === 'default');
}

/** Returns the choices among the partitions of a topic or a pattern, as pairs of id and label. */
export function partitionOptions(match) {
  const streams = streamsOf(match);
  return streams.flatMap(({ name, partitions }) =>
    partitions.map(({ id }, index) => [
      String(id),
      streams.length > 1 ? `${index} of ${name}` : String(index),
    ]),
  );
}
