"""A partition that has failed or stalls affects only those who need it, and changes no order."""

import json
import os
import signal
import time

import pytest

from support import Cluster, kafka_clients, run, wait_for
from support.mqtt_client import MqttClient
from support.prometheus import api, write_days

RULE = {"match": "metrics/shop/#", "fire": "> 80"}


@pytest.mark.xdist_group("offline_partition")
class TestOfflinePartition:
    """Broker 3 is dead. It had the only replicas of parts of the streams `scratch` and `extra`."""

    @pytest.fixture(scope="class")
    @classmethod
    def cluster(cls, module_processes, aklight):
        cluster = Cluster(module_processes, aklight, 3, "--self-scrape-interval=0", auth=True, mqtt=True).start()
        for name in ("scratch", "scratch2", "scratch3"):
            [partition] = cluster.add_stream(name, name, replicas=1)
            if partition["replicas"] == [3]:
                cluster.offline_topic = name
        cluster.add_stream("extra", "metrics/docker/web1/x/#", 3, replicas=1)
        write_days(cluster[1], {"__name__": "m", "job": "db"}, 1)

        wills = [cluster.offline_topic, "status/b"]
        clients = [MqttClient(cluster[3], f"c{n}", will, key=cluster.key) for n, will in enumerate(wills)]
        for client in clients:
            client.failover_enabled = False
        cluster[3].kill()
        for client in clients:
            client.close()
        wait_for(lambda: cluster[1].records("status/b"), 60)
        return cluster

    def test_a_query_needs_only_the_partitions_that_can_hold_its_series(self, cluster):
        assert cluster[1].values('m{job="db"}') == [1]
        assert api(cluster[1].url, "query", key=cluster.key, query="container_last_seen")["status"] == 503

    def test_a_narrow_key_cannot_give_metrics_fewer_replicas(self, cluster):
        stream = {"name": "y", "topics": ["metrics/docker/web1/y/#"], "replicas": 1}
        key = cluster.key_with("web1", "host web1")
        assert cluster[1].http("/streams", json=stream, key=key, check=False).status == 403

    def test_a_new_consumer_alerts(self, cluster, webhook):
        cluster[1].http("/settings/rules/orders", json=RULE, method="PUT")
        consumer = cluster.start_consumer(f"{webhook.url}/hook")

        def has_alerted():
            cluster[1].request("PRODUCE|metrics/shop/x||95")
            return "orders" in str(webhook.texts("/hook"))

        try:
            wait_for(has_alerted, 60, interval=0.5)
        finally:
            consumer.kill()

    def test_a_backup_saves_the_rest_and_names_what_is_missing(self, cluster, processes, aklight, tmp_path):
        missing = f"of the stream {cluster.offline_topic}"
        assert missing in cluster.admin("backup", "--cluster", tmp_path / "backup", status=3, fails=True, timeout=60)

        copy = Cluster(processes, aklight, auth=True)
        assert missing in run(
            aklight, "restore", tmp_path / "backup", f"--dir={copy[1].data_dir}", "--node-id=1", status=3, fails=True
        )
        assert copy.start()[1].values("last_over_time(m[1h])") == [1]
        assert "no other replica" in copy[1].request(f"FETCH|{cluster.offline_topic}|0")

        partition = copy[1].request("PRODUCE|logs||kept").split("|")[-1]
        copy[1].stop()
        flags = [f"--dir={copy[1].data_dir}", "--node-id=1", "--replace", "--yes"]
        assert "may have the only copy" in run(aklight, "restore", tmp_path / "backup", *flags, fails=True)
        assert "kept" in str(copy.start()[1].listing(f"FETCH|logs|0|{partition}|10|0"))

    def test_each_will_is_stored_once(self, cluster):
        cluster[3].start()
        cluster.wait_until_ready()
        assert len(wait_for(lambda: cluster[3].records(cluster.offline_topic))) == 1
        assert len(cluster[1].records("status/b")) == 1


def test_a_consumer_that_cannot_read_its_position_reports_that_alerting_is_down(start_cluster, webhook, tmp_path):
    store = tmp_path / "objects"
    store.mkdir()
    cluster = start_cluster(1, f"--object-store={store}", "--local-retention-size=1MiB", "--partitions=1", auth=True)
    broker = cluster[1]
    broker.http("/settings/rules/orders", json=RULE, method="PUT")
    consumer = cluster.start_consumer(f"{webhook.url}/hook")
    wait_for(lambda: "alerting active" in consumer.output())
    consumer.stop()

    for _ in range(30):
        broker.request("PRODUCE|metrics/shop/x||" + json.dumps({"value": 1, "note": os.urandom(50_000).hex()}))
    wait_for(lambda: broker.http("/streams/default").json()["partitions"][0]["remote_bytes"] > 1_000_000)
    store.rename(tmp_path / "away")
    store.touch()
    broker.request("PRODUCE|metrics/shop/x||95")

    cluster.start_consumer(f"{webhook.url}/hook", "--watchdog-timeout=10s")
    wait_for(lambda: "stored samples cannot be read" in str(webhook.texts("/hook")), 60)
    assert broker.http("/readyz", check=False).status == 503
    store.unlink()
    (tmp_path / "away").rename(store)
    wait_for(lambda: "orders" in str(webhook.texts("/hook")), 60)


def test_a_kafka_request_waits_for_its_own_timeout(start_cluster):
    cluster = start_cluster(3, "--self-scrape-interval=0", auth=True, kafka=True)
    [partition] = cluster.add_stream("t", "t")
    producer = kafka_clients.producer(cluster, kafka_clients.login(cluster.key))
    producer.produce("t", "0")
    assert producer.flush(30) == 0

    followers = [broker for broker in cluster if broker.id != cluster[1].leader(partition["id"])]
    for broker in followers:
        broker.process.send_signal(signal.SIGSTOP)
    # The stall is longer than the five seconds that a record of the line protocol waits.
    for number in range(1, 80):
        producer.produce("t", str(number))
        time.sleep(0.1)
    for broker in followers:
        broker.process.send_signal(signal.SIGCONT)

    assert producer.flush(60) == 0
    assert [int(record.payload) for record in cluster[1].records("t")] == [*range(80)]


@pytest.mark.parametrize("partitioner", ["murmur2_random", "consistent_random"])
def test_a_key_has_one_partition_in_all_protocols(start_cluster, partitioner):
    cluster = start_cluster(1, auth=True, kafka=True)
    cluster.add_stream("t", "t", 4, cleanup="compact")
    keys = [f"key{number}" for number in range(100)]

    def produce_with(partitioner):
        errors = []
        producer = kafka_clients.producer(cluster, kafka_clients.login(cluster.key) | {"partitioner": partitioner})
        for key in keys:
            producer.produce("t", "value", key, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(30) == 0
        return any(errors)

    assert not produce_with(partitioner)
    with cluster[1].connect() as connection:
        assert all(connection.request(f"PRODUCE_WITH||t|{key}|\\0").startswith("ACK") for key in keys)
    assert len({(record.key, record.partition) for record in cluster[1].records("t")}) == len(keys)
    assert produce_with("fnv1a_random")
    assert not produce_with(partitioner)


def test_no_tombstone_misses_a_key_that_kafka_has_moved_between_older_partitions(start_cluster):
    cluster = start_cluster(1, auth=True, kafka=True)
    cluster.add_stream("t", "t", 2, cleanup="compact")
    cluster.admin("stream", "set", "t", "--partitions=3")
    keys = [f"key{number}" for number in range(100)]

    producer = kafka_clients.producer(cluster, kafka_clients.login(cluster.key) | {"partitioner": "murmur2_random"})
    for key in keys:
        producer.produce("t", "value", key)
    assert producer.flush(30) == 0
    with cluster[1].connect() as connection:
        for key in keys:
            connection.request(f"PRODUCE_WITH||t|{key}|\\0")
    assert len({(record.key, record.partition) for record in cluster[1].records("t")}) == len(keys)
