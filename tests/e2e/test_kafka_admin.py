"""Tests what Flink and Kafka's admin tools need, and the settings of topics, with authentication."""

import os
import socket
import struct
import time
from contextlib import closing

import confluent_kafka
import kafka
import pytest
from confluent_kafka import KafkaError, admin
from kafka.errors import GroupSubscribedToTopicError, NoError, TransactionalIdNotFoundError
from kafka.record.default_records import DefaultRecordBatchBuilder

from support import TIMEOUT, wait_for
from support.hostile.kafka import SASL_AUTHENTICATE, SASL_HANDSHAKE, encode, frame
from support.kafka_clients import begin, consume, consumer, login, producer, transactional_producer

INIT_PRODUCER_ID = 22
ADD_PARTITIONS_TO_TXN = 24
END_TXN = 26
INVALID_PRODUCER_ID_MAPPING = 49
PRODUCER_FENCED = 90


def create_topic(cluster, name, **config):
    client = admin.AdminClient({"bootstrap.servers": cluster.kafka_addresses} | login(cluster.key))
    client.create_topics([admin.NewTopic(name, 2, config=config)])[name].result()
    return client


def python_admin(cluster, key):
    credentials = {"sasl_plain_username": "any", "sasl_plain_password": key}
    settings = {"security_protocol": "SASL_PLAINTEXT", "sasl_mechanism": "PLAIN"} | credentials
    return closing(kafka.KafkaAdminClient(bootstrap_servers=cluster.kafka_addresses.split(","), **settings))


def deliver(writer, topic, value, **options):
    """Returns the error code of a record, or None."""
    errors = []
    writer.produce(topic, value, partition=0, on_delivery=lambda error, _: errors.append(error), **options)
    assert writer.flush(TIMEOUT) == 0
    return errors[0] and errors[0].code()


def test_the_settings_of_a_topic_hold(start_cluster):
    cluster = start_cluster(3, auth=True, kafka=True)
    limits = {"max.message.bytes": "10485760", "message.timestamp.after.max.ms": "3600000"}
    client = create_topic(cluster, "large", **limits, **{"flush.messages": "1", "flush.ms": "0"})
    create_topic(cluster, "small", **{"max.message.bytes": "10000"})
    create_topic(cluster, "usual")
    settings = login(cluster.key) | {"message.max.bytes": 20 << 20}
    writer = producer(cluster, settings)
    now_ms = int(time.time() * 1000)

    values = [os.urandom(5_000_000), b"a" * 5_000_000]
    assert deliver(writer, "large", values[0]) is None
    assert deliver(producer(cluster, settings | {"compression.type": "zstd"}), "large", values[1]) is None
    for topic, size in [("large", 11 << 20), ("small", 10_001), ("usual", 2 << 20)]:
        assert deliver(writer, topic, bytes(size)) == KafkaError.MSG_SIZE_TOO_LARGE
    assert deliver(writer, "large", b"late", timestamp=now_ms + 7_200_000) == KafkaError.INVALID_TIMESTAMP
    for offset_ms in (1_800_000, 60_000):
        assert deliver(writer, "large", b"soon", timestamp=now_ms + offset_ms) is None

    with closing(consumer(cluster, "readers", login(cluster.key))) as reader:
        reader.subscribe(["large"])
        assert [record.value() for record in consume(reader, 2)] == values

    (found,) = client.list_offsets(
        {confluent_kafka.TopicPartition("large", 0): admin.OffsetSpec.max_timestamp()}
    ).values()
    assert (found.result().offset, found.result().timestamp) == (2, now_ms + 1_800_000)


def test_admin_tools_get_true_answers_about_their_own_account(start_cluster):
    cluster = start_cluster(3, auth=True, kafka=True)
    for topic in ("shop.orders", "secret"):
        create_topic(cluster, topic)
    key = cluster.key_with("shop", "read shop/#", "write shop/#", "consumer shop*")
    begin(transactional_producer(cluster, "done", login(key)), "shop.orders", "a", "b").commit_transaction()
    writers = [
        begin(transactional_producer(cluster, "open", login(key)), "shop.orders", "c"),
        begin(transactional_producer(cluster, "other"), "shop.orders", "d"),
    ]
    first, second = (kafka.TopicPartition("shop.orders", index) for index in (0, 1))

    with python_admin(cluster, key) as client:

        def listed(**filters):
            listings = client.list_transactions(**filters).values()
            return sorted(listing.transactional_id for of_broker in listings for listing in of_broker)

        assert listed() == ["done", "open"]
        assert listed(state_filters=["Ongoing"]) == ["open"]
        assert listed(duration_filter_ms=600_000) == []
        description = client.describe_transactions(["open"])["open"]
        assert set(description.topic_partitions) == {first}
        with pytest.raises(TransactionalIdNotFoundError):
            client.describe_transactions(["other"])

        producers = client.describe_producers([first, second])
        (active,) = [one for one in producers[first].active_producers if one.current_transaction_start_offset >= 0]
        assert (active.producer_id, active.current_transaction_start_offset) == (description.producer_id, 2)
        assert not producers[second].active_producers
        assert listed(producer_id_filters=[active.producer_id]) == ["open"]

        sizes = str(client.describe_log_dirs())
        assert sizes.count("shop.orders") == 3 and "secret" not in sizes
        assert client.list_partition_reassignments() == {}
        for writer in writers:
            writer.abort_transaction()

        with closing(consumer(cluster, "shop", login(key))) as reader:
            reader.subscribe(["shop.orders"])
            consume(reader, 2)
            reader.commit(
                offsets=[confluent_kafka.TopicPartition("shop.orders", index, 0) for index in (0, 1)],
                asynchronous=False,
            )
            assert [group["group_id"] for group in client.list_groups(states_filter=["Stable"])] == ["shop"]
            assert client.list_groups(states_filter=["Empty"]) == []
            assert client.delete_group_offsets("shop", [first]) == {first: GroupSubscribedToTopicError}
        wait_for(lambda: client.list_groups(states_filter=["Empty"]))
        assert client.delete_group_offsets("shop", [first]) == {first: NoError}
        assert [*client.list_group_offsets("shop")["shop"]] == [second]


class TransactionalClient:
    """Sends the requests of a transactional producer on one connection, without the pauses of a client library."""

    def __init__(self, broker, key):
        self.socket = socket.create_connection((broker.host, broker.kafka_port), TIMEOUT)
        self.file = self.socket.makefile("rb")
        self.call(SASL_HANDSHAKE, 1, encode("PLAIN", "string"))
        self.call(SASL_AUTHENTICATE, 0, encode(f"\0any\0{key}", "bytes"))

    def call(self, api, version, body):
        self.socket.sendall(frame(api, version, body))
        (length,) = struct.unpack(">i", self.file.read(4))
        return self.file.read(length)[4:]

    def init(self, name, instance=(-1, -1)):
        """Returns the error code, and the id and the epoch of the producer."""
        body = b"\0" + encode(name, "string", True) + struct.pack(">iqhx", 900_000, *instance)
        code, *instance = struct.unpack(">xihqhx", self.call(INIT_PRODUCER_ID, 4, body))[1:]
        return code, tuple(instance)

    def begin(self, name, instance):
        topics = struct.pack(">i", 1) + encode("orders", "string") + struct.pack(">ii", 1, 0)
        response = self.call(ADD_PARTITIONS_TO_TXN, 1, encode(name, "string") + struct.pack(">qh", *instance) + topics)
        return struct.unpack(">h", response[-2:])[0]

    def produce(self, name, instance):
        builder = DefaultRecordBatchBuilder(2, 0, True, *instance, 0, 1 << 20)
        builder.append(0, None, None, name.encode(), [])
        batch = bytes(builder.build())
        topics = struct.pack(">i", 1) + encode("orders", "string") + struct.pack(">iii", 1, 0, len(batch)) + batch
        response = self.call(0, 3, encode(name, "string") + struct.pack(">hi", -1, 30_000) + topics)
        return struct.unpack_from(">h", response, 20)[0]

    def commit(self, name, instance):
        return struct.unpack(
            ">ih", self.call(END_TXN, 1, encode(name, "string") + struct.pack(">qh?", *instance, True))
        )[1]

    def run(self, name):
        """Commits one record with a new id, as a subtask of Flink does at a checkpoint. Returns the producer."""
        code, instance = self.init(name)
        assert [code, self.begin(name, instance), self.produce(name, instance), self.commit(name, instance)] == [
            0
        ] * 4, name
        return instance


@pytest.fixture
def flink(start_cluster):
    """A broker with the topic `orders`, and a client whose account has a quota."""
    cluster = start_cluster(1, auth=True, kafka=True)
    create_topic(cluster, "orders")
    client = TransactionalClient(cluster[1], cluster.key_with("flink", "write orders"))
    wait_for(lambda: client.init("first")[0] == 0)
    with client.socket, client.file:
        yield cluster[1], client


def test_an_account_that_keeps_taking_new_ids_loses_only_its_oldest_idle_ones(flink):
    _, client = flink
    stopped = client.run("stopped-0-7")
    evicted = client.run("job-0-0")
    _, still_open = client.init("job-1-0")
    assert client.begin("job-1-0", still_open) == 0

    # The quota allows 5,461 ids.
    for checkpoint in range(1, 5600):
        assert client.init(f"job-0-{checkpoint}")[0] == 0
    newest = client.run("job-0-5600")

    assert [
        client.commit(*pair) for pair in [("job-1-0", still_open), ("job-0-5600", newest), ("stopped-0-7", stopped)]
    ] == [0] * 3
    assert client.begin("job-0-0", evicted) == INVALID_PRODUCER_ID_MAPPING
    assert client.init("job-0-0", evicted)[0] == PRODUCER_FENCED


@pytest.mark.full
def test_twenty_new_ids_a_second_take_bounded_memory(flink, scaled):
    broker, client = flink
    started = time.monotonic()
    memory = []
    for checkpoint in range(20 * int(scaled(1200))):
        time.sleep(max(0, started + checkpoint / 20 - time.monotonic()))
        client.run(f"job-{checkpoint % 16}-{checkpoint}")
        if checkpoint % 1200 == 1199:
            memory.append(broker.process.memory())

    print(f"{time.monotonic() - started:.0f} s; MiB after each minute:", [size >> 20 for size in memory])
    # A partition remembers 16,384 producers, which it has after 14 minutes.
    assert memory[-1] < max(memory[: len(memory) * 3 // 4]) + (8 << 20)
