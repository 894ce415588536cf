"""Tests the timestamps of Kafka records with other projects' clients."""

import random
import time

import confluent_kafka as confluent
import kafka
import pytest
from confluent_kafka import admin

from support import TIMEOUT
from support.kafka_clients import admin_client, consume, consumer, producer

# A time in 2001, in Unix milliseconds.
PAST = 1_000_000_000_000


@pytest.fixture
def cluster(start_cluster):
    """A cluster of one broker."""
    return start_cluster(kafka=True)


def create_topic(cluster, name, settings=None):
    client = admin.AdminClient({"bootstrap.servers": cluster.kafka_addresses})
    client.create_topics([admin.NewTopic(name, 1, config=settings or {})])[name].result()


def write(cluster, topic, times, settings=None):
    """Writes a record with each timestamp to partition 0. Returns the offset and the timestamp of each delivery."""
    writer = producer(cluster, settings)
    deliveries = []
    for time_ms in times:
        writer.produce(
            topic, "x" * 1000, partition=0, timestamp=time_ms, on_delivery=lambda *report: deliveries.append(report)
        )
    assert writer.flush(TIMEOUT) == 0 and not any(error for error, _ in deliveries)
    return [(record.offset(), record.timestamp()) for _, record in deliveries]


def read(cluster, topic, count):
    reader = consumer(cluster, "g")
    reader.assign([confluent.TopicPartition(topic, 0, confluent.OFFSET_BEGINNING)])
    records = [(record.offset(), record.timestamp()) for record in consume(reader, count)]
    reader.close()
    return records


def search(cluster, topic, times):
    """Returns the offset and the timestamp of the first record at or after each time, or None."""
    reader = kafka.KafkaConsumer(bootstrap_servers=cluster.kafka_addresses)
    partition = kafka.TopicPartition(topic, 0)
    found = [reader.offsets_for_times({partition: time_ms})[partition] for time_ms in times]
    reader.close()
    return [result and (result.offset, result.timestamp) for result in found]


@pytest.mark.parametrize("codec", ["none", "lz4"])
def test_records_keep_the_timestamps_of_their_producer(cluster, codec):
    create_topic(cluster, "events")
    times = [PAST + 5, PAST, 1, 2**62, PAST + 5]
    expected = [(offset, (confluent.TIMESTAMP_CREATE_TIME, time_ms)) for offset, time_ms in enumerate(times)]
    assert write(cluster, "events", times, {"compression.type": codec}) == expected
    assert read(cluster, "events", len(times)) == expected


def test_a_record_of_another_protocol_has_the_time_of_the_broker(cluster):
    create_topic(cluster, "events")
    assert cluster[1].request("PRODUCE|events||1").startswith("ACK")
    ((offset, (kind, time_ms)),) = read(cluster, "events", 1)
    assert kind == confluent.TIMESTAMP_CREATE_TIME and abs(time_ms / 1000 - time.time()) < 600
    assert search(cluster, "events", [time_ms, time_ms + 1]) == [(offset, time_ms), None]


def test_a_topic_can_use_the_time_of_the_broker(cluster):
    create_topic(cluster, "events", {"message.timestamp.type": "LogAppendTime"})
    for _, (kind, time_ms) in write(cluster, "events", [PAST]) + read(cluster, "events", 1):
        assert kind == confluent.TIMESTAMP_LOG_APPEND_TIME and abs(time_ms / 1000 - time.time()) < 600
    assert search(cluster, "events", [PAST + 1, time_ms + 1]) == [(0, time_ms), None]
    client = admin_client(cluster)
    partition = confluent.TopicPartition("events", 0)
    (newest,) = client.list_offsets({partition: admin.OffsetSpec.max_timestamp()}).values()
    assert (newest.result().offset, newest.result().timestamp) == (0, time_ms)


def test_a_part_of_a_large_batch_keeps_the_time_of_the_broker(cluster):
    create_topic(cluster, "events", {"message.timestamp.type": "LogAppendTime"})
    write(cluster, "events", [PAST] * 200, {"linger.ms": 1000})
    from_memory = read(cluster, "events", 200)
    cluster[1].kill()
    cluster.start()
    assert read(cluster, "events", 200) == from_memory


@pytest.mark.parametrize("topic", ["events", "metrics.shared"])
def test_a_search_by_time_finds_the_first_record_in_any_order(cluster, topic):
    create_topic(cluster, "events")
    rng = random.Random(1)
    stored = []
    # Each round fills several ranges of the broker's index, and the second one extends that index.
    for start in (PAST, PAST + 1000):
        write(cluster, "metrics.other", [2 * PAST])
        times = [start + n + rng.randrange(-300, 300) for n in range(2000)]
        written = write(cluster, topic, times, {"batch.num.messages": 50})
        stored += [(offset, time_ms) for offset, (_, time_ms) in written]
        wanted = [0, *rng.sample(times, 20), max(times), max(times) + 1]
        expected = [next((record for record in stored if record[1] >= time_ms), None) for time_ms in wanted]
        assert search(cluster, topic, wanted) == expected
