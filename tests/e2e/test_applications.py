"""Runs applications of Quix Streams, Faust and Sparkplug B while brokers are killed and another topic is flooded.

By default, Quix Streams and Faust process a record at least once. They may count it twice if they fail before they
have committed it, and may write a result twice. So a broker is killed when all earlier records are committed, the next
ones are sent during the failover, and identical results count as one. A record that is lost or processed twice changes
a count.
"""

import json
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import OFFSET_BEGINNING, TopicPartition

from support import ROOT, TIMEOUT, kafka_clients, wait_for
from support.flood import SMALL_RETENTION, SMALL_SEGMENTS, flood
from support.kafka_clients import CODECS

APPLICATIONS = ROOT / "tests/e2e/applications"
# `.ci/run` installs applications/requirements.txt here.
PYTHON = ROOT / "target/ci/applications/bin/python"
PARTITIONS = (0, 1)
KEYS = 4
# The events are years old and five seconds apart, so the broker's time would put them into other windows.
FIRST_EVENT_MS = 1_500_000_000_000
EVENT_INTERVAL_MS = 5000
WINDOW_MS = 60_000
# It is no multiple of the events in a window, so that each failure finds windows open.
BATCH_SIZE = 50


@pytest.fixture
def cluster(start_cluster):
    return start_cluster(3, *SMALL_SEGMENTS, SMALL_RETENTION, auth=True, kafka=True, mqtt=True)


@pytest.fixture
def key(cluster):
    """The key of the applications, which is not an administrator's."""
    permissions = [f"--permission={text}" for text in ("read #", "write #", "consumer counter")]
    return cluster.add_key("application", *permissions)


@pytest.fixture
def start_application(cluster, key, processes):
    """Returns a function that starts a script of `APPLICATIONS` in a directory, where it keeps its state."""
    assert PYTHON.exists(), f"{PYTHON} does not exist: run `.ci/run e2e` once"

    def start(script, directory, *arguments, port=0, **options):
        cwd = processes.directory / directory
        env = {"BROKERS": cluster.kafka_addresses, "KEY": key, "PORT": str(port)}
        cwd.mkdir(exist_ok=True)
        return processes.start(directory, PYTHON, APPLICATIONS / script, *arguments, cwd=cwd, env=env, **options)

    return start


def flood_and_compact(cluster):
    """Also has each broker compact the changelogs, which it would otherwise do after an hour."""
    streams = [stream for stream in cluster[1].http("/streams").json()["streams"] if "changelog" in stream["name"]]
    assert {stream["effective"]["cleanup"] for stream in streams} == {"compact"}
    for stream in streams:
        cluster[1].http(f"/streams/{stream['name']}", json={"compaction_lag_ms_max": 1}, method="PATCH")
    flood(cluster)

    def has_gaps(broker, partition):
        *records, end = broker.listing(f"FETCH|#|0|{partition['id']}|10000|0")
        assert end.startswith("END|"), end
        return len(records) < partition["end"]

    partitions = [partition for stream in streams for partition in stream["partitions"]]
    for broker in cluster:
        wait_for(lambda: any(has_gaps(broker, partition) for partition in partitions), what="a changelog is compacted")


def restart(broker):
    broker.start()
    broker.cluster.wait_until_ready()


class Counter:
    """Sends numbered events to an application that counts them by key, and checks its results."""

    def __init__(self, cluster, key):
        settings = kafka_clients.login(key) | {"reconnect.backoff.max.ms": 200}
        self.cluster = cluster
        self.sent = 0
        self.results = {}
        self.received = 0
        # It does not join the application's group, and only asks for its offsets.
        self.reader = kafka_clients.consumer(cluster, "counter", settings | {"enable.auto.commit": False})
        settings = settings | {"enable.idempotence": True}
        self.producers = [kafka_clients.producer(cluster, settings | {"compression.type": codec}) for codec in CODECS]
        self.producer = self.producers[0]

    def send(self):
        """Sends the next events, an equal part with each codec."""
        errors = []
        for producer in self.producers:
            first = self.sent
            self.sent += BATCH_SIZE // len(CODECS)
            for number in range(first, self.sent):
                producer.produce(
                    "events",
                    json.dumps({"number": number, "note": "compressible " * 20}),
                    str(number % KEYS),
                    partition=number % len(PARTITIONS),
                    timestamp=FIRST_EVENT_MS + number * EVENT_INTERVAL_MS,
                    on_delivery=lambda error, _: errors.append(error),
                )
            assert producer.flush(TIMEOUT) == 0 and not any(errors), errors

    def read(self, *topics):
        """Waits until these topics and the input exist, and begins to read the results."""
        names = {"events", *topics}
        wait_for(lambda: names <= set(self.producer.list_topics(timeout=TIMEOUT).topics), what=f"{names} exist")
        self.results = {topic: set() for topic in topics}
        self.reader.assign(
            [TopicPartition(topic, partition, OFFSET_BEGINNING) for topic in topics for partition in PARTITIONS]
        )

    def expected_counts(self):
        return {(number % KEYS, number, number // KEYS + 1) for number in range(self.sent)}

    def expected_sums(self):
        """A window is final when its key has an event in a later window."""
        sums = {}
        for number in range(self.sent):
            window = (number % KEYS, FIRST_EVENT_MS + number * EVENT_INTERVAL_MS // WINDOW_MS * WINDOW_MS)
            sums[window] = sums.get(window, 0) + number
        open_windows = dict(sums.keys()).items()
        return {(*window, total) for window, total in sums.items() if window not in open_windows}

    def verify(self):
        """Waits until the application has committed all events, and has written exactly the right results."""
        expected = {"counts": self.expected_counts(), "sums": self.expected_sums()}
        fields = {"counts": ("number", "count"), "sums": ("start", "sum")}

        def is_complete():
            for record in self.reader.consume(1000, 0.1):
                if not record.error():
                    topic = record.topic()
                    value = json.loads(record.value())
                    self.received += 1
                    self.results[topic].add((int(record.key()), *(value[field] for field in fields[topic])))
                    if wrong := self.results[topic] - expected[topic]:
                        pytest.fail(f"after {self.sent} events, {topic} has the wrong result {wrong}")
            return all(results == expected[topic] for topic, results in self.results.items())

        def committed():
            partitions = self.reader.committed(
                [TopicPartition("events", partition) for partition in PARTITIONS], TIMEOUT
            )
            return sum(partition.offset for partition in partitions)

        wait_for(is_complete, what=f"the results of {self.sent} events", interval=0.01)
        wait_for(lambda: committed() == self.sent, what=lambda: f"{committed()} of {self.sent} events are committed")

    def send_and_verify(self):
        self.send()
        self.verify()

    def kill_brokers(self):
        """Kills the coordinator of the application's group, and then the leader of a partition of its input."""
        for find_leader in (
            lambda: self.cluster[1].http("/cluster").json()["groups"][0]["leader"],
            lambda: self.producer.list_topics("events", TIMEOUT).topics["events"].partitions[0].leader,
        ):
            broker = wait_for(lambda: self.cluster.brokers.get(find_leader()), what="there is a leader")
            broker.kill()
            self.send_and_verify()
            restart(broker)


@pytest.fixture
def counter(cluster, key):
    counter = Counter(cluster, key)
    yield counter
    counter.reader.close()


# The next test also kills brokers under Quix Streams.
@pytest.mark.parametrize("kills_brokers", [False, pytest.param(True, marks=pytest.mark.full)])
def test_quix_streams_restores_its_counts_and_its_windows_of_event_time(
    cluster, start_application, counter, kills_brokers
):
    first = start_application("quix_counter.py", "first", "at-least-once", "zstd")
    counter.read("counts", "sums")
    counter.send_and_verify()
    if kills_brokers:
        counter.kill_brokers()
    # Compaction needs a later state of each key.
    counter.send_and_verify()
    flood_and_compact(cluster)
    counter.send_and_verify()
    assert first.stop() == 0
    start_application("quix_counter.py", "second", "at-least-once", "snappy")
    counter.send_and_verify()


def test_quix_streams_with_exactly_once_repeats_nothing_when_it_is_killed(cluster, start_application, counter):
    def has_uncommitted_results():
        counter.send()
        first.send_signal(signal.SIGSTOP)
        view = cluster[1].http("/messages/transactions").json()["transactions"]
        if any(transaction["status"] == "open" and "counts" in transaction["topics"] for transaction in view):
            return True
        first.send_signal(signal.SIGCONT)

    def abort_transactions():
        transactions = json.loads(cluster.admin("transactions", "--output=json"))
        for transaction in transactions:
            cluster.admin("transactions", "abort", transaction["id"], "--yes")
        return not transactions

    first = start_application("quix_counter.py", "first", "exactly-once", "lz4")
    counter.read("counts", "sums")
    counter.send_and_verify()
    counter.kill_brokers()
    wait_for(has_uncommitted_results, interval=0.1)
    first.kill()
    # Quix Streams uses a new transactional id at each start, so the old transaction would be open for a minute.
    wait_for(abort_transactions, what="no transaction is open")
    start_application("quix_counter.py", "second", "exactly-once", "gzip")
    counter.send_and_verify()
    assert counter.received == sum(map(len, counter.results.values()))


def test_faust_restores_its_table_and_repeats_nothing_after_a_restart(cluster, start_application, counter):
    def start_worker():
        worker = start_application("faust_counter.py", "faust", "worker", "--without-web", "--loglevel=info")
        # Faust resumes its partitions before it seeks, so it may repeat a record that arrives while it starts.
        wait_for(lambda: "Worker ready" in worker.output(), what="the worker is ready")
        return worker

    # As in Faust's tutorial, the topics are created by their first use.
    for topic in ("events", "counts"):
        wait_for(lambda: counter.producer.list_topics(topic, TIMEOUT).topics[topic].partitions)
    first = start_worker()
    counter.read("counts")
    counter.send_and_verify()
    counter.kill_brokers()
    flood_and_compact(cluster)
    counter.send_and_verify()
    assert first.stop() == 0
    # The table is kept in memory, so the worker restores it from the changelog.
    start_worker()
    counter.send_and_verify()


def test_a_sparkplug_host_sees_no_break_in_the_sequence_of_an_edge_node(cluster, start_application, mqtt_client):
    # MQTT messages are stored in partition 0. They have QoS 0, so a client's own broker is killed only in a pause.
    leader = cluster[wait_for(cluster[1].leader)]
    host_broker, node_broker = (broker for broker in cluster if broker is not leader)
    host = start_application("sparkplug_host.py", "host", port=host_broker.mqtt_port)
    expected = []
    sent = 0

    def expect(*messages):
        expected.extend(messages)
        wait_for(lambda: host.output().count("\n") >= len(expected), what=f"the host has {len(expected)} messages")
        assert [tuple(json.loads(line)) for line in host.output().splitlines()] == expected

    def report(count):
        nonlocal sent
        numbers = range(sent, sent + count)
        sequence = expected[-1][1] + 1
        print(*numbers, sep="\n", file=node.stdin, flush=True)
        expect(*(("DDATA" if n % 3 else "NDATA", (sequence + n - sent) % 256, n) for n in numbers))
        sent += count

    # The host receives its own state when it has subscribed.
    expect(("STATE", None, None))
    node = start_application("sparkplug_node.py", "node", port=node_broker.mqtt_port, stdin=subprocess.PIPE, text=True)
    expect(("NBIRTH", 0, 0), ("DBIRTH", 1, 0), ("DBIRTH", 2, 0))
    report(300)
    leader.kill()
    # A batch that is forwarded to the dead leader has an unknown result, which ends the node's connection.
    wait_for(lambda: node_broker.leader() != leader.id)
    report(300)
    restart(leader)
    with ThreadPoolExecutor() as pool:
        flooded = pool.submit(flood, cluster)
        while not flooded.done():
            report(3)
    flooded.result()
    observer = mqtt_client(host_broker, "observer", key=cluster.key).subscribe("spBv1.0/STATE/host", 1)
    assert json.loads(wait_for(lambda: observer.messages, what="the host's state is retained")[0].payload)["online"]

    node_broker.kill()
    expect(("NDEATH", None, None))
    restart(node_broker)
    # A birth has the last values.
    expect(("NBIRTH", 0, sent - 3), ("DBIRTH", 1, sent - 2), ("DBIRTH", 2, sent - 1))
    report(300)
    node.stdin.close()
    expect(("NDEATH", None, None))
