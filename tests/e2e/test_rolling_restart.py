"""Restarts three brokers one at a time under load, as an upgrade or a change of their settings does."""

import contextlib
import itertools
import socket
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka
import pytest

from support import TIMEOUT, Cluster, Connection, Record, kafka_clients, new_secret, wait_for
from support.flood import SMALL_RETENTION, SMALL_SEGMENTS, flood

pytestmark = [pytest.mark.full, pytest.mark.exclusive]

# The longest time between two ACKs. A broker that stops transfers its leaderships, and an election takes a second.
ACK_GAP_SECONDS_MAX = 10


class FailoverConnection:
    """A line-protocol connection that fails over to the next broker when its own fails. It sends `handshake` first."""

    def __init__(self, cluster, key, handshake="PING|x"):
        self._brokers = itertools.cycle(cluster)
        self._key = key
        self._handshake = handshake
        self._connection = None

    def call(self, method, line):
        """Returns the result of `Connection.request` or `Connection.listing`, or None if the connection has failed."""
        try:
            if not self._connection:
                self._connection = Connection(next(self._brokers).port, self._key)
                if (response := self._connection.request(self._handshake)).startswith("ERR"):
                    raise ConnectionError(response)
            return method(self._connection, line)
        except OSError:
            self._connection = None
            return None

    def request(self, line):
        """Returns the fields of the response. After a failure, the only field is empty."""
        return (self.call(Connection.request, line) or "").split("|")


class RecordLoad:
    """Sends numbered records one at a time. A record that is not acknowledged is not sent again."""

    def __init__(self, cluster, key):
        self.cluster = cluster
        self.key = key
        self.connection = FailoverConnection(cluster, key)
        self.sent = 0
        self.positions = {}
        self.ack_times = [time.monotonic()]

    def step(self):
        self.sent += 1
        response = self.connection.request(f"PRODUCE|rolling/load|{self.sent % 50}|{self.sent}")
        if response[0] == "ACK":
            self.positions[self.sent] = (int(response[3]), int(response[2]))
            self.ack_times.append(time.monotonic())

    def progress(self):
        return len(self.positions)

    def verify(self):
        """Each acknowledged record is stored once, where its ACK says, and records were accepted all the time."""
        gap = max(later - earlier for earlier, later in itertools.pairwise([*self.ack_times, time.monotonic()]))
        print(f"records: {len(self.positions)} of {self.sent} acknowledged, at most {gap:.1f} s apart")
        assert self.positions
        for broker in self.cluster:
            stored = defaultdict(list)
            with Connection(broker.port, self.key) as connection:
                for record in connection.records("rolling/load"):
                    stored[int(record.payload)].append((record.partition, record.offset))
            assert [number for number, position in self.positions.items() if stored[number] != [position]] == []
        assert gap < ACK_GAP_SECONDS_MAX


class ConsumerLoad:
    """A persistent consumer of a `RecordLoad`. In each step, it resumes at the next broker and acks some records."""

    BATCH_SIZE = 10

    def __init__(self, records, name):
        self.records = records
        self.name = name
        self.brokers = itertools.cycle(records.cluster)
        self.received = set()
        self.acked = set()
        self.received_after_ack = []
        assert records.cluster[1].request(f"REGISTER_CONSUMER|{name}|1").startswith("OK|")

    def step(self):
        with contextlib.suppress(OSError), Connection(next(self.brokers).port, self.records.key, timeout=3) as client:
            for line in (f"REGISTER_CONSUMER|{self.name}|1", "SUBSCRIBE|rolling/load"):
                if not client.request(line).startswith("OK"):
                    return
            numbers = set()
            while len(numbers) < self.BATCH_SIZE:
                if not (line := client.receive()).startswith("MESSAGE"):
                    return
                record = Record.parse(line)
                number = int(record.payload)
                self.received_after_ack += [number] if number in self.acked else []
                self.received.add(number)
                numbers.add(number)
                client.send(f"ACK|{record.topic}|{record.offset}|{record.partition}")
            # PONG confirms that the ACKs are durable.
            line = client.request("PING|x")
            while line.startswith("MESSAGE"):
                line = client.receive()
            if line == "PONG|x":
                self.acked |= numbers

    def progress(self):
        return len(self.acked)

    def verify(self):
        """Its offsets have moved neither forward nor back: it got every record, and none again after a durable ACK."""
        numbers = self.records.positions.keys()
        wait_for(lambda: self.step() or self.received >= numbers, what=f"{self.name} has all records", interval=0.01)
        assert self.acked and self.received_after_ack == []


class QueueLoad:
    """Sends numbered messages to a queue, and acks them. A backlog stays in the queue across every restart."""

    BACKLOG = 10

    def __init__(self, cluster, key):
        self.connection = FailoverConnection(cluster, key, "REGISTER_PRODUCER|rolling")
        self.sent = 0
        self.ids = defaultdict(set)
        self.acked = set()
        self.received_after_done = []

    def step(self):
        if self.connection.request(f"PRODUCE_ONCE|{self.sent + 1}|$queue/rolling||{self.sent}")[0] == "ACK":
            self.sent += 1
        if self.sent - len(self.ids) > self.BACKLOG:
            self.receive_and_ack()

    def receive_and_ack(self):
        lines = self.connection.call(Connection.listing, "RECEIVE|rolling|5|0|5000") or []
        for _, _, receipt, _, _, number in (line.split("|") for line in lines[:-1]):
            self.ids[int(number)].add(receipt.split(".")[0])
            if int(number) in self.acked:
                self.received_after_done.append(number)
            if wait_for(lambda: self.ack(receipt), what="DONE is accepted or rejected") == "OK":
                self.acked.add(int(number))

    def ack(self, receipt):
        """Returns OK, or `stale_receipt` if the message will be received again, or None if DONE must be retried."""
        return next(
            (field for field in self.connection.request(f"DONE|rolling|{receipt}") if field in ("OK", "stale_receipt")),
            None,
        )

    def progress(self):
        return len(self.acked)

    def verify(self):
        """Each acknowledged message was stored once and is acked, and none was received after its DONE."""
        numbers = set(range(self.sent))
        wait_for(lambda: self.receive_and_ack() or self.acked >= numbers, what="the queue is drained", interval=0.01)
        print(f"queue: {self.sent} messages")
        assert {number: ids for number, ids in self.ids.items() if len(ids) > 1} == {}
        assert self.received_after_done == []


class KafkaLoad:
    """An idempotent producer, a group that reads and commits all the time, and one that pauses after ten records."""

    def __init__(self, cluster, key):
        self.cluster = cluster
        self.sent = 0
        self.errors = []
        self.received = []
        self.settings = kafka_clients.login(key) | {"reconnect.backoff.max.ms": 200}
        self.producer = kafka_clients.producer(cluster, self.settings | {"enable.idempotence": True})
        for _ in range(10):
            self.produce()
        # The producer creates the topic, and a consumer that is earlier gets an error.
        assert self.producer.flush(TIMEOUT) == 0
        paused = self.join("paused")
        kafka_clients.consume(paused, 10)
        paused.close()
        self.consumer = self.join("active")

    def join(self, group):
        consumer = kafka_clients.consumer(self.cluster, group, self.settings | {"auto.commit.interval.ms": 500})
        consumer.subscribe(["rolling.kafka"])
        return consumer

    def produce(self):
        def on_delivery(error, _):
            self.errors += [error] if error else []

        self.producer.produce("rolling.kafka", str(self.sent), partition=self.sent % 2, on_delivery=on_delivery)
        self.sent += 1
        self.producer.poll(0)

    def step(self):
        self.produce()
        self.received += [int(record.value()) for record in self.consumer.consume(100, 0) if not record.error()]

    def progress(self):
        return len(self.received)

    def verify(self):
        """Both groups get each record once, in the order of its partition, and the committed offsets have survived."""
        assert self.producer.flush(TIMEOUT) == 0 and self.errors == []
        rest = kafka_clients.consume(self.consumer, self.sent - len(self.received))
        self.received += [int(record.value()) for record in rest]
        self.consumer.close()
        paused = self.join("paused")
        resumed = [int(record.value()) for record in kafka_clients.consume(paused, self.sent - 10)]
        print(f"Kafka: {self.sent} records")
        for partition in (0, 1):
            assert [n for n in self.received if n % 2 == partition] == list(range(partition, self.sent, 2))
            assert [n for n in resumed if n % 2 == partition] == list(range(10 + partition, self.sent, 2))
        active = kafka_clients.consumer(self.cluster, "active", self.settings)
        partitions = [confluent_kafka.TopicPartition("rolling.kafka", partition) for partition in (0, 1)]
        for committed in active.committed(partitions, TIMEOUT):
            assert committed.offset == paused.get_watermark_offsets(committed, TIMEOUT)[1]
        active.close()
        paused.close()


class MqttLoad:
    """A publisher and two subscribers with persistent sessions and QoS 2. One subscriber is offline until the end."""

    def __init__(self, cluster, key, mqtt_client):
        self.connect = lambda name: mqtt_client(cluster[1], name, key=key)
        self.sent = 0
        self.connect("offline").subscribe("rolling/mqtt", 2).close()
        self.subscriber = self.connect("online").subscribe("rolling/mqtt", 2)
        self.publisher = self.connect("publisher")

    def step(self):
        if self.sent - len(self.publisher.acks) < 5:
            self.publisher.publish("rolling/mqtt", self.sent, 2)
            self.sent += 1

    def progress(self):
        return len(self.subscriber.messages)

    def verify(self):
        """Both subscribers get each message once, and every reconnection has resumed its session."""
        offline = self.connect("offline")
        for subscriber in (self.subscriber, offline):
            wait_for(lambda: len(set(subscriber.numbers())) >= self.sent, what="all MQTT messages have arrived")
            assert sorted(subscriber.numbers()) == list(range(self.sent))
        print(f"MQTT: {self.sent} messages, {len(self.subscriber.connacks) - 1} reconnections")
        assert len(self.subscriber.connacks) > 1
        resumed = self.subscriber.connacks[1:] + self.publisher.connacks[1:] + offline.connacks
        assert all(connack.session_present for connack in resumed)


class IdleQueue:
    """A queue that nobody uses during the restarts. One message is finished, one has failed once, and one is new."""

    def __init__(self, cluster):
        self.broker = cluster[1]
        with self.broker.connect() as connection:
            for payload in ("finished", "failed", "new"):
                assert connection.request(f"PRODUCE|$queue/idle||{payload}").startswith("ACK|")
            finished, failed = (line.split("|")[2] for line in connection.listing("RECEIVE|idle|2|5000")[:-1])
            assert connection.request(f"DONE|idle|{finished}") == connection.request(f"RETURN|idle|{failed}") == "OK"

    def verify(self):
        tasks = [line.split("|") for line in self.broker.listing("RECEIVE|idle|10|5000")[:-1]]
        assert [(payload, int(attempt)) for _, _, _, attempt, _, payload in tasks] == [("failed", 2), ("new", 1)]


class RetainedMessages:
    """Retained messages of numbered topics."""

    def __init__(self, cluster, key, mqtt_client):
        self.cluster = cluster
        self.expected = {}
        names = (f"retained{n}" for n in itertools.count())
        self.connect = lambda broker: contextlib.closing(mqtt_client(broker, next(names), key=key))
        self.publish("original", *range(10))

    def publish(self, payload, *numbers):
        """An empty payload clears the retained messages."""
        with self.connect(self.cluster[1]) as client:
            for number in numbers:
                client.publish(f"retained/{number}", payload, 1, retain=True)
                self.expected[f"retained/{number}"] = payload
            wait_for(lambda: len(client.acks) == len(numbers), what="the retained messages are acknowledged")
            assert not any(code.is_failure for code in client.acks)

    def verify(self):
        """A new subscriber of each broker gets the current message of each topic once, and nothing else."""
        expected = sorted((topic, payload) for topic, payload in self.expected.items() if payload)
        for broker in self.cluster:
            with self.connect(broker) as client:
                # This message follows the retained ones.
                client.subscribe("retained/#", 1).publish("retained/end", 0, 1)
                wait_for(lambda: client.numbers("retained/end"), what="the retained messages have arrived")
            retained = [(message.topic, message.payload.decode()) for message in client.messages if message.retain]
            assert sorted(retained) == expected, f"broker {broker.id}"


class Workload:
    """Calls `step` of each load repeatedly, in a thread of its own, until the `with` block ends."""

    def __init__(self, *loads, pause_seconds=0.05):
        self.loads = loads
        self._stop = threading.Event()
        self._pool = ThreadPoolExecutor(len(loads))
        self._futures = [self._pool.submit(self._repeat, load, pause_seconds) for load in loads]

    def _repeat(self, load, pause_seconds):
        while not self._stop.wait(pause_seconds):
            load.step()

    def wait_for_progress(self):
        for load, before in [(load, load.progress()) for load in self.loads]:
            wait_for(lambda: load.progress() > before + 20, what=f"{type(load).__name__} makes progress")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stop.set()
        for future in self._futures:
            future.result(TIMEOUT)


def restart(broker, workload, command=None):
    """Restarts a broker, and waits until it serves and every load has made progress."""
    assert broker.stop() == 0
    assert "panicked" not in broker.process.output()
    broker.start(command=command)
    broker.cluster.wait_until_ready()
    workload.wait_for_progress()


def test_a_rolling_restart_under_load_loses_nothing(aklight, processes, mqtt_client):
    cluster = Cluster(processes, aklight, 3, *SMALL_SEGMENTS, auth=True, kafka=True, mqtt=True, default_timeouts=True)
    cluster.start()
    key = cluster.add_key("load", "--role=admin")
    records = RecordLoad(cluster, key)
    active = ConsumerLoad(records, "active")
    paused = ConsumerLoad(records, "paused")
    loads = [active, QueueLoad(cluster, key), KafkaLoad(cluster, key), MqttLoad(cluster, key, mqtt_client)]
    idle_queue = IdleQueue(cluster)
    retained = RetainedMessages(cluster, key, mqtt_client)
    with Workload(records, *loads) as workload:
        workload.wait_for_progress()
        wait_for(lambda: paused.step() or paused.acked, what="the paused consumer has stored offsets")
        for node_id in (1, 2):
            restart(cluster[node_id], workload)
            with Connection(cluster[node_id].port) as anonymous:
                assert anonymous.request("CLUSTER").startswith("ERR|unauthorized")
        retained.publish("replaced during the restarts", 2, 3)
        retained.publish("", 4, 5)
        retained.verify()

        restart(cluster[3], workload)
        retained.verify()
        retained.publish("replaced after the restarts", 6, 7)
        retained.publish("", 8, 9)
        retained.verify()
        # The producer and the consumers must continue in the partitions of the new stream.
        stream = cluster[3].http("/streams", json={"name": "load", "topics": ["rolling/load"], "partitions": 2}).json()
        workload.wait_for_progress()
    for load in (*workload.loads, paused):
        load.verify()
    assert {partition["id"] for partition in stream["partitions"]} < {id_ for id_, _ in records.positions.values()}

    for broker in cluster:
        assert broker.stop() == 0
        assert "panicked" not in broker.process.output()

    # The stored state must also outlive retention, and what was replaced must not come back.
    flood(cluster.start(SMALL_RETENTION))
    retained.verify()
    idle_queue.verify()
    assert not any("panicked" in broker.process.output() for broker in cluster)


def test_a_running_cluster_gets_a_secret_and_then_requires_authentication(aklight, processes):
    cluster = Cluster(processes, aklight, 3)
    key = new_secret(cluster.secret_file)
    with_secret = [aklight, "broker", f"--cluster-secret-file={cluster.secret_file}"]
    # On loopback, --require-auth makes a broker behave as a reachable one does without --insecure.
    insecure = [*with_secret, "--insecure"]
    secure = [*with_secret, "--require-auth"]

    cluster.start()
    # From here on clients present the key. Brokers without authentication accept any.
    cluster.key = key
    # With so short a pause, a record is nearly always in flight when a broker stops.
    with Workload(RecordLoad(cluster, key), pause_seconds=0.001) as workload:
        for broker in cluster:
            restart(broker, workload, insecure)

        for broker in cluster:
            restart(broker, workload, secure)
            with Connection(broker.port) as anonymous:
                assert anonymous.request("CLUSTER").startswith("ERR|unauthorized")
            with socket.create_connection(("127.0.0.1", broker.peer_port), timeout=10) as plaintext:
                plaintext.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
                assert b"needs the cluster's secret" in plaintext.makefile("rb").read()
    workload.loads[0].verify()
