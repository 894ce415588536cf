"""Kafka clients of a `Cluster`: confluent-kafka and kcat."""

import json
import random

import confluent_kafka
from confluent_kafka import admin

from support import TIMEOUT, run, wait_for

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")


def login(key):
    """Returns the settings with which librdkafka presents a key."""
    return {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.username": key.partition(".")[0],
        "sasl.password": key,
    }


def login_flags(key):
    """Returns the same as flags of kcat."""
    return [f"-X{name}={value}" for name, value in login(key).items()]


def producer(cluster, settings=None):
    return confluent_kafka.Producer({"bootstrap.servers": cluster.kafka_addresses, "log_level": 0} | (settings or {}))


def transactional_producer(cluster, transactional_id, settings=None):
    """Returns an initialized producer, which logs in as `root` by default if the cluster requires authentication."""
    defaults = (login(cluster.key) if cluster.key else {}) | {"transaction.timeout.ms": 900_000}
    writer = producer(cluster, defaults | {"transactional.id": transactional_id} | (settings or {}))
    writer.init_transactions(TIMEOUT)
    return writer


def begin(writer, topic, *values):
    """Begins a transaction with these values in partition 0, and returns the producer when they are acknowledged."""
    writer.begin_transaction()
    errors = []
    for value in values:
        writer.produce(topic, str(value), partition=0, on_delivery=lambda error, _: errors.append(error))
    assert writer.flush(TIMEOUT) == 0 and not any(errors), set(map(str, errors))
    return writer


def consumer(cluster, group, settings=None):
    """Returns a consumer that starts at the earliest offset, and notices a rebalance quickly."""
    defaults = {
        "bootstrap.servers": cluster.kafka_addresses,
        "group.id": group,
        "auto.offset.reset": "earliest",
        "heartbeat.interval.ms": 300,
        "fetch.wait.max.ms": 100,
        "log_level": 0,
    }
    return confluent_kafka.Consumer(defaults | (settings or {}))


def admin_client(cluster):
    return admin.AdminClient({"bootstrap.servers": cluster.kafka_addresses})


def create_topic(cluster, topic, partitions, config=None):
    client = admin_client(cluster)
    client.create_topics([admin.NewTopic(topic, partitions, config=config or {})])[topic].result()


def produce(cluster, topic, values, settings=None):
    """Writes the values to the partitions 0 and 1 alternately, and waits for the acknowledgements."""
    writer = producer(cluster, settings)
    errors = []
    for n, value in enumerate(values):
        writer.produce(topic, value, partition=n % 2, on_delivery=lambda error, _: errors.append(error))
    assert writer.flush(TIMEOUT) == 0 and not any(errors), set(map(str, errors))


def json_records(count):
    """Returns values of about 1 kB, which zstd shrinks to a sixth or so, as it does the events of an application."""
    rng = random.Random(1)
    words = ["pending", "shipped", "returned", "express", "standard", "warehouse", "discount", "gift"]

    def item():
        return {"sku": f"item-{rng.randrange(300)}", "quantity": rng.randint(1, 3), "status": rng.choice(words)}

    orders = ({"id": n, "user": f"{rng.getrandbits(64):x}", "items": [item() for _ in range(16)]} for n in range(count))
    return [json.dumps(order).encode() for order in orders]


def consume(reader, count):
    """Waits for the next `count` records, and returns them."""
    records = []

    def has_all():
        records.extend(reader.consume(min(count - len(records), 10000), 0.1))
        return len(records) >= count

    wait_for(has_all, what=lambda: f"{count} records, of which {len(records)} arrived", interval=0.01)
    errors = [record.error() for record in records if record.error()]
    assert not errors, errors
    return records


def kcat(cluster, *flags, input="", **options):
    # A reader learns that it is at the end only from a fetch that has waited in vain.
    if "-e" in flags:
        flags = ("-Xfetch.wait.max.ms=50", *flags)
    return run("kcat", "-b", cluster.kafka_addresses, *flags, input=input, timeout=TIMEOUT, **options)
