"""Tests `aklight consumers` with a real Kafka client."""

import json

from support import TIMEOUT, run, wait_for
from support.kafka_clients import consume, consumer


def test_a_kafka_group_has_its_true_lag_and_can_be_reset(start_cluster):
    cluster = start_cluster(3, kafka=True)

    def consumers(*arguments, broker=1, **options):
        return run(cluster.program, "consumers", *arguments, f"--http=127.0.0.1:{cluster[broker].http_port}", **options)

    def write(topic, numbers):
        with cluster[1].connect() as connection:
            connection.send(*(f"PRODUCE|{topic}|{n}|{n}" for n in numbers))
            assert all(connection.receive().startswith("ACK") for _ in numbers)

    def lags():
        lists = [json.loads(consumers("list", "--output=json", broker=broker.id)) for broker in cluster]
        return [(consumer["kind"], consumer["id"], consumer["lag"]) for listed in lists for consumer in listed]

    def read(count):
        reader = consumer(cluster, "billing", {"enable.auto.commit": False})
        reader.subscribe(["shop.orders"])
        numbers = sorted(int(record.value()) for record in consume(reader, count))
        reader.commit(asynchronous=False)
        return reader, numbers

    write("shop/orders", range(5))
    reader, _ = read(5)
    for _ in range(10):
        write("other", range(500))
    write("shop/orders", range(5, 8))
    wait_for(lambda: lags() == [("kafka", "billing", 3)] * 3, TIMEOUT, what=lags)
    assert 'aklight_consumer_lag{kind="kafka",consumer="billing"} 3\n' in cluster[2].http("/metrics").text
    assert "shop/orders" in consumers("show", "billing")
    assert "has members" in consumers("reset", "billing", "--to=earliest", fails=True)
    reader.close()

    assert json.loads(consumers("reset", "billing", "--to=earliest", "--output=json", broker=2))["lag"] == 8
    reader, numbers = read(8)
    reader.close()
    assert numbers == list(range(8))
    consumers("remove", "billing", broker=3)
    # Each broker lists the consumers of its own replica, which may not have applied the removal yet.
    wait_for(lambda: lags() == [], what=lags)
