"""Replicas on some of the brokers: growing, shrinking, rebuilding, and the backup of a running cluster."""

import collections
import concurrent.futures
import itertools
import json
import os
import re
import shutil
import threading
import time

import pytest
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from support import Cluster, kafka_clients, run, wait_for
from support.namespaces import NamespaceNetwork
from support.prometheus import api, remote_write, results

DAY_MS = 86_400_000


def create_stream(cluster, name, *flags):
    cluster.admin("stream", "add", name, f"{name}/#", *flags)


def produce(broker, lines):
    with broker.connect() as connection:
        for line in lines:
            wait_for(lambda: connection.request(line).startswith("ACK"))


def records(broker, pattern):
    with broker.connect() as connection:
        return connection.records(pattern)


def send_samples(broker, days=3):
    """Writes a sample for each hour of some series, and returns a function that queries all of them at a broker."""
    now_ms = int(time.time()) * 1000
    samples = [(ms, ms % 997) for ms in range(now_ms - days * DAY_MS, now_ms, 3_600_000)]
    remote_write(broker.url, [({"__name__": "m", "job": f"j{n}"}, samples) for n in range(8)], broker.cluster.key)

    def query(broker):
        response = api(broker.url, "query", key=broker.cluster.key, query="sum_over_time(m[1y])", time=now_ms / 1000)
        assert response["status"] == "success", response
        return sorted((series["metric"]["job"], series["value"][1]) for series in results(response))

    assert len(query(broker)) == 8
    return query


def replicas_of(broker, stream):
    return [partition["replicas"] for partition in broker.http(f"/streams/{stream}").json()["partitions"]]


def test_any_broker_serves_a_partition_and_an_unreachable_one_is_an_error(start_cluster, aklight, mqtt_client):
    cluster = start_cluster(4, auth=True, kafka=True, mqtt=True)
    create_stream(cluster, "one", "--replicas=1", "--partitions=4")
    assert "from 1 to the number of brokers" in cluster.admin("stream", "set", "one", "--replicas=5", fails=True)
    assert sorted(replicas_of(cluster[1], "one")) == [[1], [2], [3], [4]]
    with cluster[4].connect() as subscriber:
        assert subscriber.request("SUBSCRIBE|one/#") == "OK"
        produce(cluster[1], [f"PRODUCE|one/{n % 3}|k{n}|{n}" for n in range(40)])
        assert sorted(int(subscriber.receive().split("|")[-1]) for _ in range(40)) == list(range(40))
    expected = records(cluster[1], "one/+")
    query = send_samples(cluster[2])
    assert len(expected) == 40 and len({record.partition for record in expected}) == 4
    for broker in cluster:
        assert (records(broker, "one/+"), query(broker)) == (expected, query(cluster[1]))
        assert len(broker.listing("TOPICS|one/#")) == 4
    settings = kafka_clients.login_flags(cluster.key)
    assert len(kafka_clients.kcat(cluster, *settings, "-C", "-t", "one.0", "-e").split()) == 14
    topics = {f"one/mqtt{n}": n for n in range(12)}
    subscriber = mqtt_client(cluster[2], "subscriber", key=cluster.key).subscribe("one/+", 1)
    publisher = mqtt_client(cluster[1], "publisher", key=cluster.key)
    for topic, count in topics.items():
        publisher.publish(topic, count, 1, retain=True)
    wait_for(lambda: sorted(subscriber.numbers()) == [*topics.values()])
    late = mqtt_client(cluster[4], "late", key=cluster.key).subscribe("one/+", 1)
    wait_for(lambda: sorted(late.numbers()) == [*topics.values()], what="the retained messages arrive")

    cluster[3].kill()
    wait_for(lambda: "under-replicated" in cluster.admin("cluster"))
    assert "warning: under-replicated partitions" in cluster[1].http("/readyz?exclude=alerting").text
    assert "under-replicated" in cluster.admin("doctor", check=False)
    verify = [
        aklight,
        "debug",
        "verify",
        f"--brokers={cluster.addresses}",
        f"--cluster-secret-file={cluster.secret_file}",
    ]
    gauge = lambda: re.search(r"(?m)^aklight_under_replicated_partitions\S* (\d+)", cluster[1].http("/metrics").text)[1]  # noqa: E731
    assert gauge() != "0"
    assert cluster[1].listing("TOPICS|one/#")[-1].startswith("ERR|unavailable")
    assert cluster[1].request("REGISTER_CONSUMER|new|persistent").startswith("OK|")
    assert cluster[1].http("/api/last?match=one/%23", check=False).status == 503
    assert query(cluster[1]) == query(cluster[4])
    for command in ("remove", "decommission"):
        assert "partition" in cluster.admin("cluster", command, 3, "--yes", fails=True)

    cluster[3].start()
    cluster.admin("stream", "set", "one", "--replicas=4")
    wait_for(lambda: all(len(replicas) == 4 for replicas in replicas_of(cluster[1], "one")))
    assert "the stream one" in cluster.admin("cluster", "decommission", 3, "--yes", fails=True)
    wait_for(lambda: run(*verify))
    wait_for(lambda: gauge() == "0")


@pytest.mark.parametrize("named", [1, 2], ids=["through-another-broker", "through-itself"])
def test_a_decommission_ends_only_when_no_group_depends_on_the_broker(start_cluster, named):
    cluster = start_cluster(4, auth=True)
    cluster.wait_until_balanced()
    flags = [f"--cluster-secret-file={cluster.secret_file}", f"--http=127.0.0.1:{cluster[named].http_port}"]
    assert "is decommissioned" in run(cluster.program, "cluster", "decommission", 2, "--yes", *flags)
    # Only a group's leader knows its members at once, so one view without the broker is enough.
    views = [cluster[node_id].http("/cluster").json() for node_id in (1, 3, 4)]
    dependent = [
        {group["group"] for group in view["groups"] if 2 in group["voters"] + group["learners"]} for view in views
    ]
    assert not set.intersection(*dependent)


def test_a_new_broker_gets_its_data_at_the_rate_and_a_decommission_can_be_cancelled(start_cluster):
    cluster = start_cluster(3, "--rebalance-rate=2MiB")
    create_stream(cluster, "logs", "--partitions=4")
    produce(
        cluster[1], [f"PRODUCE|{topic}|k{n}|{os.urandom(50_000).hex()}" for n in range(80) for topic in ("logs/a", "a")]
    )
    started = time.monotonic()
    new = cluster.add(4)
    cluster.wait_until_balanced()
    wait_for(lambda: all(4 in group["voters"] for group in new.http("/cluster").json()["groups"][:3]))
    # Three replicas of `logs` and the stream `default` are 14 MB. A slow host can only take longer.
    assert time.monotonic() - started > 5
    cluster.admin("cluster", "decommission", 1, "--yes", "--no-wait")
    cluster.admin("cluster", "decommission", 1, "--cancel")
    assert not any(broker["decommissioning"] for broker in cluster.wait_until_balanced()["brokers"])
    assert len(records(cluster[1], "logs/a")) == 80


@pytest.mark.filterwarnings("ignore:alter_configs has been deprecated")
def test_a_replication_factor_outlives_changes_of_kafka_settings(start_cluster):
    cluster = start_cluster(3, kafka=True)
    admin = AdminClient({"bootstrap.servers": cluster.kafka_addresses})
    admin.create_topics([NewTopic("two", 1, 2)])["two"].result()
    resource = ConfigResource("topic", "two", set_config={"min.insync.replicas": "2"})
    admin.alter_configs([resource])[resource].result()
    wait_for(lambda: "min.insync.replicas" in cluster[1].http("/streams/two").text)
    assert cluster[1].http("/streams/two").json()["replicas"] == 2
    assert "min.insync.replicas" in cluster.admin("stream", "set", "two", "--replicas=1", fails=True)
    cluster.brokers.pop(replicas_of(cluster[1], "two")[0][0]).kill()
    wait_for(lambda: "dead" in cluster.admin("cluster"))
    cluster.admin("stream", "remove", "two", "--yes")


def test_the_limit_on_replicas_applies_to_each_broker(processes, aklight):
    flags = ["--max-replicas=1000", "--listen=127.0.0.1:0", f"--data-dir={processes.directory}/other"]
    assert "ulimit" in run("prlimit", "--nofile=2000", aklight, "broker", *flags, fails=True)
    cluster = Cluster(processes, aklight, 4, "--max-replicas=20").start()
    wait_for(lambda: cluster.admin("stream", "add", "wide", "wide", "--replicas=1", "--partitions=24"))
    assert "open files for 20" in cluster.admin("stream", "set", "wide", "--replicas=3", fails=True)
    assert "open files for 20" in cluster.admin("stream", "add", "more", "more", "--partitions=16", fails=True)


def test_replicas_follow_the_racks_and_are_drained_and_rebuilt(processes, aklight):
    cluster = Cluster(processes, aklight, 3, "--replica-rebuild-delay=5s", auth=True)
    for broker in cluster:
        broker.start(f"--rack=r{broker.id % 3}")
    cluster.wait_until_ready()
    create_stream(cluster, "logs", "--partitions=6")
    produce(cluster[1], [f"PRODUCE|logs/a|k{n}|{n}" for n in range(60)])
    expected = records(cluster[1], "logs/#")
    query = send_samples(cluster[1])
    samples = query(cluster[1])
    cluster[1].http("/api/series/flush", b"")
    for node_id in (4, 5, 6):
        cluster.add(node_id, f"--rack=r{node_id % 3}")
    cluster.wait_until_balanced()
    assert all(sorted(node_id % 3 for node_id in replicas) == [0, 1, 2] for replicas in replicas_of(cluster[6], "logs"))

    def has_one_log_for_each_replica():
        # The members of a group are those of its last heartbeat, which can be from before the end of a move.
        replicas = sum(
            len(group["voters"]) + len(group["learners"]) for group in cluster.wait_until_balanced()["groups"][1:]
        )
        return sum(len(list(broker.data_dir.glob("partition_*"))) for broker in cluster) == replicas

    wait_for(has_one_log_for_each_replica)

    assert "is decommissioned" in cluster.admin("cluster", "decommission", 2, "--yes")
    assert cluster.brokers.pop(2).process.wait(60) is not None
    cluster.brokers.pop(3).kill()
    wait_for(lambda: not {2, 3} & set(itertools.chain(*replicas_of(cluster[1], "logs"))))
    assert all(len(replicas) == 3 for replicas in replicas_of(cluster[1], "logs"))
    for broker in cluster:
        wait_for(lambda: (records(broker, "logs/#"), query(broker)) == (expected, samples))


@pytest.mark.parametrize(("before", "after"), [(4, 1), (3, 5)])
def test_the_backup_of_a_running_cluster_restores_to_another_size(processes, aklight, tmp_path, before, after):
    objects = tmp_path / "objects"
    objects.mkdir()
    tiering = [f"--object-store={objects}", "--local-retention-size=1MiB", "--local-series-retention=0s"]
    old = Cluster(processes, aklight, before, *tiering, auth=True).start()
    create_stream(old, "logs", "--partitions=2", "--replicas=3")
    key = old.add_key("reader", "--permission=read logs/#")
    query = send_samples(old[1])
    produce(old[1], [f"PRODUCE|logs/a|k{n}|{os.urandom(20_000).hex()}" for n in range(100)])
    produce(old[1], [f"PRODUCE|$queue/work||{n}" for n in range(3)])
    with old[2].connect() as connection:
        receipt = connection.listing("RECEIVE|work")[0].split("|")[2]
        assert connection.request(f"DONE|work|{receipt}") == "OK"
    for broker in old:
        broker.http("/api/series/flush", b"")
    wait_for(lambda: all(list(objects.rglob(pattern)) for pattern in ("*.base", "*.block")))
    wait_for(lambda: all(partition["remote_bytes"] for partition in old[1].http("/streams/logs").json()["partitions"]))
    expected = records(old[1], "logs/#")
    samples = query(old[1])
    backup = tmp_path / "backup.tar.gz"
    old[before].kill()
    assert old[1].http("/cluster/backup", json={"request": "metadata"}, key=key, check=False).status == 403
    assert "needs --cluster" in old.admin("backup", backup, fails=True)
    assert "omit --dir" in old.admin("backup", "--cluster", backup, f"--dir={tmp_path}", fails=True)
    old.admin("backup", "--cluster", backup, env=os.environ | {"AKLIGHT_DIR": str(tmp_path)})
    for broker in old:
        broker.kill()
        shutil.rmtree(broker.data_dir)
    shutil.rmtree(objects)

    new = Cluster(processes, aklight, after)
    new.has_auth = True
    new.key = old.key
    truncated = tmp_path / "truncated.tar.gz"
    truncated.write_bytes(backup.read_bytes()[:-2000])
    assert "nothing was changed" in run(aklight, "restore", truncated, f"--dir={new[1].data_dir}", fails=True)
    for broker in new:
        peers = [f"--peers={new.peers}"] if after > 1 else []
        run(aklight, "restore", backup, f"--dir={broker.data_dir}", f"--node-id={broker.id}", *peers)
    new.start()
    for broker in new:
        wait_for(lambda: (records(broker, "logs/#"), query(broker)) == (expected, samples))
    assert all(len(replicas) == min(after, 3) for replicas in replicas_of(new[1], "logs"))
    assert new[after].http("/streams/logs", key=key)
    assert [line.split("|")[-1] for line in new[1].listing("RECEIVE|work|10")[:-1]] == ["1", "2"]
    produce(new[after], ["PRODUCE|logs/a|k|new"])
    new.add(after + 1) if after > 1 else create_stream(new, "more")
    new.wait_until_balanced()
    assert len(records(new[1], "logs/#")) == len(expected) + 1


class Workload:
    """Clients of each kind, which repeat each write at another broker until it is acknowledged."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.stopping = threading.Event()
        self.start_ms = int(time.time()) * 1000 - DAY_MS
        self.acknowledged = collections.Counter()
        self.attempts = itertools.count()

    def broker(self):
        brokers = list(self.cluster)
        return brokers[next(self.attempts) % len(brokers)]

    def numbers(self, kind):
        while not self.stopping.wait(0.03):
            yield self.acknowledged[kind]
            self.acknowledged[kind] += 1

    def line(self, topic):
        def send(n):
            with self.broker().connect(timeout=8) as connection:
                assert connection.request(f"REGISTER_PRODUCER|{topic.split('/')[1]}") == "OK"
                return connection.request(f"PRODUCE_ONCE|{n + 1}|{topic}|k{n}|{n:01000}").startswith("ACK")

        for n in self.numbers(topic):
            wait_for(lambda: send(n), 180, what=f"record {n} of {topic} is acknowledged")

    def kafka(self):
        settings = kafka_clients.login(self.cluster.key) | {"enable.idempotence": True, "socket.timeout.ms": 8000}
        errors = []
        producer = kafka_clients.producer(self.cluster, settings)
        for n in self.numbers("kafka"):
            producer.produce("orders", f"{n:01000}", key=str(n), on_delivery=lambda error, _: errors.append(error))
            producer.poll(0)
        assert producer.flush(180) == 0 and not any(errors), set(map(str, errors))

    def samples(self):
        for n in self.numbers("samples"):
            series = [({"__name__": "live", "job": f"j{n % 8}"}, [(self.start_ms + n * 1000, 1)])]
            wait_for(lambda: remote_write(self.broker().url, series, self.cluster.key, timeout=8), 180)


@pytest.mark.full
@pytest.mark.exclusive
def test_a_cluster_grows_and_shrinks_under_load_and_faults(processes, aklight):
    with NamespaceNetwork() as network, concurrent.futures.ThreadPoolExecutor() as executor:
        flags = ["--rebalance-rate=2MiB", "--replica-rebuild-delay=20s"]
        cluster = Cluster(processes, aklight, 3, *flags, auth=True, kafka=True, network=network, default_timeouts=True)
        cluster.start()
        create_stream(cluster, "logs", "--partitions=6")
        cluster.admin("stream", "add", "orders", "orders", "--partitions=6")
        produce(cluster[1], [f"PRODUCE|logs/old|k{n}|{os.urandom(50_000).hex()}" for n in range(300)])
        query = send_samples(cluster[1], days=30)
        load = Workload(cluster)
        samples = query(cluster[1])
        cluster[1].http("/api/series/flush", b"")
        clients = [executor.submit(load.line, topic) for topic in ("logs/line", "$queue/work")]
        clients += [executor.submit(load.kafka), executor.submit(load.samples)]

        def wait_until_moving():
            wait_for(lambda: "is being moved" in cluster.admin("cluster"))

        def wait_for_progress():
            """Waits until each client has had some more writes acknowledged, and checks the old samples."""
            before = load.acknowledged.copy()
            wait_for(lambda: all(load.acknowledged[kind] > count + 30 for kind, count in before.items()), 180)
            assert wait_for(lambda: query(cluster[1])) == samples

        try:
            for node_id in (4, 5, 6):
                cluster.add(node_id)
            wait_until_moving()
            cluster[2].kill()
            wait_for_progress()
            cluster[2].start()
            network.set_connected(4, False)
            wait_for_progress()
            network.set_connected(4, True)
            cluster.wait_until_balanced(300)

            cluster.admin("cluster", "decommission", 6, "--yes", "--no-wait")
            wait_until_moving()
            cluster[6].kill()
            wait_for_progress()
            cluster[6].start()
            cluster.admin("cluster", "decommission", 6, "--yes")
            del cluster.brokers[6]
            lost = cluster.brokers.pop(3)
            lost.kill()
            shutil.rmtree(lost.data_dir)
            cluster.wait_until_balanced(300)
            cluster.admin("cluster", "remove", 3, "--yes")
            wait_for_progress()
        finally:
            load.stopping.set()
        for client in clients:
            client.result()

        assert [broker["id"] for broker in cluster.wait_until_balanced()["brokers"]] == [1, 2, 4, 5]
        for broker in cluster:
            for topic, kind in [("logs/line",) * 2, ("orders", "kafka"), ("$queue/work",) * 2]:
                numbers = sorted(int(record.payload) for record in records(broker, topic))
                assert numbers == list(range(load.acknowledged[kind])), (broker.id, topic)
            assert len(records(broker, "logs/old")) == 300 and query(broker) == samples
            count = results(api(broker.url, "query", key=cluster.key, query="sum(count_over_time(live[2d]))"))
            assert int(count[0]["value"][1]) == load.acknowledged["samples"]
        assert cluster[5].http("/messages/queues/work").json()["counts"]["ready"] == load.acknowledged["$queue/work"]
        print(json.dumps(load.acknowledged), run(aklight, "debug", "verify", *(broker.data_dir for broker in cluster)))
