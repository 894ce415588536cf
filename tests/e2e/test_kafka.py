"""Tests the Kafka protocol with other projects' clients, against real brokers, some of which are killed.

The tests marked `full` use large sizes. `pytest -s` shows their measurements.
"""

import asyncio
import os
import re
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import aiokafka
import confluent_kafka as confluent
import kafka
import pytest
from confluent_kafka import admin

from support import ROOT, TIMEOUT, Cluster, free_port, run, wait_for
from support.kafka_clients import CODECS, admin_client, consume, consumer, create_topic, kcat, produce, producer

# Clients send a batch uncompressed if compression does not make it smaller.
VALUES = [f"{n:04} {'compressible ' * 8}" for n in range(500)]
# These need Kafka's shell tools, or what docs/reference/kafka.md excludes. 0041 fails only on an overloaded host.
LIBRDKAFKA_FAILING = {"0041", "0052", "0077", "0081", "0085", "0092", "0103", "0109", "0115", "0119", "0129"}
shares_cluster = pytest.mark.xdist_group("kafka")


@pytest.fixture
def single_broker(start_cluster):
    """A cluster of one broker."""
    return start_cluster(kafka=True, mqtt=True)


@pytest.fixture
def cluster(start_cluster):
    """A cluster of three brokers, which the test may kill."""
    return start_cluster(3, kafka=True, mqtt=True, default_timeouts=True)


@pytest.fixture(scope="module")
def shared_cluster(module_processes, aklight):
    """A cluster of three brokers, in which each test has topics and groups of its own."""
    return Cluster(module_processes, aklight, 3, kafka=True).start()


def test_kcat_writes_and_reads_with_each_compression(single_broker):
    for codec in CODECS:
        flags = [
            "-b",
            single_broker.kafka_addresses,
            "-P",
            "-t",
            f"k.{codec}",
            f"-Xcompression.codec={codec}",
            "-d",
            "msg",
        ]
        debug = subprocess.run(["kcat", *flags], input="\n".join(VALUES), capture_output=True, text=True, check=True)
        assert codec == "none" or f"{codec})" in debug.stderr
        assert sorted(kcat(single_broker, "-C", "-t", f"k.{codec}", "-e").splitlines()) == VALUES
    in_group = ["-G", "g", "-X", "auto.offset.reset=earliest", "-e", "k._any_"]
    assert len(kcat(single_broker, *in_group).splitlines()) == len(CODECS) * len(VALUES)
    assert kcat(single_broker, *in_group) == ""
    assert 'topic "k.zstd" with 2 partitions' in kcat(single_broker, "-L")


def test_kafka_reads_records_written_with_any_protocol(single_broker):
    assert single_broker[1].request("PRODUCE|metrics/docker/my.app/cpu||1").startswith("ACK")
    run("mosquitto_pub", "-p", single_broker[1].mqtt_port, "-q", 1, "-t", "metrics/docker/web/cpu", "-m", "2")
    kcat(single_broker, "-P", "-t", "metrics.docker.db.cpu", "-K:", input="key:3")
    for name in ("metrics.docker._any_.cpu", "metrics/docker/+/cpu", "metrics._all_"):
        assert sorted(kcat(single_broker, "-C", "-t", name, "-e", "-f", "%s %k %h\n").splitlines()) == [
            "1  aklight.topic=metrics/docker/my.app/cpu",
            "2  aklight.topic=metrics/docker/web/cpu",
            "3 key aklight.topic=metrics/docker/db/cpu",
        ]
    assert kcat(single_broker, "-C", "-t", "metrics.docker.my_x2e_app.cpu", "-e") == "1\n"
    assert single_broker[1].listing("LAST|metrics/docker/db/cpu")[0].endswith("|key|3")


@shares_cluster
def test_confluent_kafka_writes_and_reads_with_each_compression(shared_cluster):
    for codec in CODECS:
        produce(shared_cluster, f"c.{codec}", VALUES, {"compression.type": codec, "enable.idempotence": True})
        reader = consumer(shared_cluster, codec)
        reader.assign([confluent.TopicPartition(f"c.{codec}", 1, confluent.OFFSET_BEGINNING)])
        assert [record.value().decode() for record in consume(reader, 250)] == VALUES[1::2]
        reader.close()
    sent = [
        (None, None, None),
        (b"", b"", [("a", b"1"), ("a", b""), ("b", None)]),
        (b"\0\xff", b"\n|" * 400_000, None),
    ]
    writer = producer(shared_cluster)
    reader = consumer(shared_cluster, "edge")
    started_ms = time.time_ns() // 1_000_000
    for key, value, headers in sent:
        writer.produce("edge", value, key, partition=0, headers=headers)
    assert writer.flush(TIMEOUT) == 0
    reader.subscribe(["^edg+"])
    records = consume(reader, 3)
    assert [(record.key(), record.value(), record.headers()) for record in records] == sent
    kind, time_ms = records[0].timestamp()
    assert kind == confluent.TIMESTAMP_CREATE_TIME and started_ms <= time_ms <= time.time() * 1000
    assert reader.offsets_for_times([confluent.TopicPartition("edge", 0, time_ms)])[0].offset == records[0].offset()
    reader.close()


@shares_cluster
def test_a_group_shares_partitions_and_its_offsets_can_be_reset(shared_cluster):
    client = admin_client(shared_cluster)
    other_groups = [group.group_id for group in client.list_consumer_groups().result().valid]
    for strategy in ("range", "cooperative-sticky"):
        create_topic(shared_cluster, strategy, 2)
        members = [consumer(shared_cluster, strategy, {"partition.assignment.strategy": strategy}) for _ in range(2)]
        for member in members:
            member.subscribe([strategy])
        wait_for(
            lambda: all([not member.poll(0.05) and len(member.assignment()) == 1 for member in members]),
            what="each member has a partition",
            interval=0.01,
        )
        produce(shared_cluster, strategy, VALUES)
        assert sorted(record.value().decode() for member in members for record in consume(member, 250)) == VALUES
        members.pop().close()
        produce(shared_cluster, strategy, ["x", "y"])
        assert sorted(record.value() for record in consume(members[0], 2)) == [b"x", b"y"]
        members[0].close()
    groups = client.list_consumer_groups().result().valid
    assert sorted(group.group_id for group in groups if group.group_id not in other_groups) == [
        "cooperative-sticky",
        "range",
    ]
    assert client.describe_consumer_groups(["range"])["range"].result().state == confluent.ConsumerGroupState.EMPTY
    reset = confluent.ConsumerGroupTopicPartitions("range", [confluent.TopicPartition("range", 0, 0)])
    client.alter_consumer_group_offsets([reset])["range"].result()
    reader = consumer(shared_cluster, "range")
    reader.subscribe(["range"])
    assert [record.value().decode() for record in consume(reader, 251)] == [*VALUES[::2], "x"]
    description = client.describe_consumer_groups(["range"])["range"].result()
    assert len(description.members[0].assignment.topic_partitions) == 2
    assert client.delete_consumer_groups(["range"])["range"].exception().args[0].name() == "NON_EMPTY_GROUP"
    reader.close()
    client.delete_consumer_groups(["range"])["range"].result()
    offsets = client.list_consumer_group_offsets([confluent.ConsumerGroupTopicPartitions("range")])
    assert offsets["range"].result().topic_partitions == []


def test_an_admin_client_manages_topics(single_broker):
    client = admin_client(single_broker)
    resource = admin.ConfigResource("topic", "new.one")

    def result(futures):
        (future,) = futures.values()
        return future.result()

    def error(futures):
        (future,) = futures.values()
        return future.exception().args[0]

    result(client.create_topics([admin.NewTopic("new.one", 7, 1, config={"retention.ms": "60000"})]))
    assert error(client.create_topics([admin.NewTopic("new.one", 1)])).name() == "TOPIC_ALREADY_EXISTS"
    refused = error(client.create_topics([admin.NewTopic("new.two", 1, config={"min.insync.replicas": "2"})]))
    assert refused.name() == "INVALID_CONFIG" and "majority" in refused.str()
    assert len(client.list_topics().topics["new.one"].partitions) == 7
    result(client.create_partitions([admin.NewPartitions("new.one", 9)]))
    assert len(client.list_topics().topics["new.one"].partitions) == 9
    change = admin.ConfigEntry("retention.bytes", "1000000", incremental_operation=admin.AlterConfigOpType.SET)
    result(client.incremental_alter_configs([admin.ConfigResource("topic", "new.one", incremental_configs=[change])]))
    settings = result(client.describe_configs([resource]))
    names = ("retention.ms", "retention.bytes", "message.timestamp.type")
    assert [(settings[name].value, settings[name].is_default) for name in names] == [
        ("60000", False),
        ("1000000", False),
        ("CreateTime", True),
    ]
    assert result(client.describe_configs([admin.ConfigResource("broker", "1")]))["num.partitions"].value == "2"
    produce(single_broker, "new.one", ["0", "1", "2"])
    assert result(client.delete_records([confluent.TopicPartition("new.one", 0, 1)])).low_watermark == 1
    assert sorted(kcat(single_broker, "-C", "-t", "new.one", "-e").split()) == ["1", "2"]
    result(client.delete_topics(["new.one"]))
    assert "new.one" not in client.list_topics().topics
    assert "Unknown topic" in kcat(single_broker, "-C", "-t", "new.one", "-e", fails=True)


@shares_cluster
def test_a_topic_with_one_partition_has_a_total_order(shared_cluster):
    create_topic(shared_cluster, "ordered", 1)
    writer = producer(shared_cluster)
    reader = consumer(shared_cluster, "ordered")
    assert len(writer.list_topics("ordered", TIMEOUT).topics["ordered"].partitions) == 1
    for n in range(20):
        writer.produce("ordered", str(n), f"key{n}")
        assert writer.flush(TIMEOUT) == 0
    reader.subscribe(["ordered"])
    assert [(record.offset(), int(record.value())) for record in consume(reader, 20)] == [(n, n) for n in range(20)]
    reader.close()


def test_unlimited_retention_keeps_a_record_while_another_topic_fills_the_log(start_cluster):
    flags = ("--segment-size=1MiB", "--retention-size=2MiB", "--compression=none")
    single_broker = start_cluster(1, *flags, kafka=True)
    create_topic(single_broker, "kept", 1, {"retention.ms": "-1", "retention.bytes": "-1"})
    produce(single_broker, "kept", ["first"])
    reader = consumer(single_broker, "g")
    # The first topic is in the stream default, and the second has a stream of its own.
    for topic in ("metrics.flood", "flood"):
        produce(single_broker, topic, ["x" * 100_000] * 100)
        wait_for(lambda: reader.get_watermark_offsets(confluent.TopicPartition(topic, 0), TIMEOUT)[0] > 0)
    reader.close()
    assert kcat(single_broker, "-C", "-t", "kept", "-e") == "first\n"


def test_the_lag_of_a_group_counts_only_the_records_of_its_topic(single_broker):
    produce(single_broker, "orders", ["1"])
    reader = consumer(single_broker, "g")
    partition = confluent.TopicPartition("orders", 0)
    reader.subscribe(["orders"])
    reader.commit(consume(reader, 1)[0], asynchronous=False)
    produce(single_broker, "other", ["x"] * 5000)
    produce(single_broker, "orders", ["2"])
    assert reader.get_watermark_offsets(partition, TIMEOUT)[1] - reader.committed([partition], TIMEOUT)[0].offset == 1
    reader.close()


def test_a_reader_reaches_the_end_although_compaction_has_removed_the_last_records(single_broker):
    config = {"cleanup.policy": "compact", "segment.ms": "1", "delete.retention.ms": "0"}
    create_topic(single_broker, "table", 1, config)
    writer = producer(single_broker)
    for key, value in (("a", "old"), ("a", "new"), ("b", "old"), ("b", None)):
        writer.produce("table", value, key)
    assert writer.flush(TIMEOUT) == 0
    # kcat ends only when its position is the high watermark.
    wait_for(lambda: kcat(single_broker, "-C", "-t", "table", "-e", "-f", "%o %s\n") == "1 new\n", interval=1)
    reader = kafka.KafkaConsumer(bootstrap_servers=single_broker.kafka_addresses, auto_offset_reset="earliest")
    partition = kafka.TopicPartition("table", 0)
    reader.assign([partition])
    wait_for(lambda: not reader.poll(100) and reader.position(partition) == 4)
    reader.close()


@shares_cluster
def test_kafka_python_writes_and_reads_with_each_compression(shared_cluster):
    servers = {"bootstrap_servers": shared_cluster.kafka_addresses}
    for codec in CODECS:
        writer = kafka.KafkaProducer(**servers, compression_type=None if codec == "none" else codec)
        for future in [writer.send(f"p.{codec}", value.encode()) for value in VALUES]:
            future.get(TIMEOUT)
        writer.close()
    for group in (None, "kafka-python"):
        settings = {"group_id": group, "auto_offset_reset": "earliest", "consumer_timeout_ms": TIMEOUT * 1000}
        reader = kafka.KafkaConsumer(*(f"p.{codec}" for codec in CODECS), **servers, **settings)
        assert sorted(next(reader).value.decode() for _ in range(len(VALUES) * 5)) == sorted(VALUES * 5)
        ends = reader.end_offsets(list(reader.assignment()))
        assert len(ends) == 2 * len(CODECS)
        assert all(reader.position(partition) == end for partition, end in ends.items())
        reader.close()
    client = kafka.KafkaAdminClient(**servers)
    assert "p.lz4" in client.list_topics()
    client.close()


@shares_cluster
def test_aiokafka_writes_and_reads_with_each_compression(shared_cluster):
    servers = {"bootstrap_servers": shared_cluster.kafka_addresses}

    async def session():
        for codec in CODECS:
            settings = {"compression_type": None if codec == "none" else codec, "enable_idempotence": True}
            async with aiokafka.AIOKafkaProducer(**servers, **settings) as writer:
                await asyncio.gather(*[await writer.send(f"a.{codec}", value.encode()) for value in VALUES])
        for group in (None, "aiokafka"):
            settings = {"group_id": group, "auto_offset_reset": "earliest"}
            async with aiokafka.AIOKafkaConsumer("a._all_", **servers, **settings) as reader:
                values = [(await reader.getone()).value.decode() for _ in range(len(VALUES) * 5)]
                assert sorted(values) == sorted(VALUES * 5)

    asyncio.run(asyncio.wait_for(session(), TIMEOUT))


@pytest.mark.full
def test_sarama_writes_and_reads_with_each_compression(cluster):
    """Needs Debian's golang-go and golang-github-shopify-sarama-dev."""
    environment = os.environ | {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode"}
    output = run("go", "run", ROOT / "tests/e2e/support/sarama_client.go", cluster.kafka_addresses, env=environment)
    assert output.split() == list(CODECS)


def test_the_end_offset_of_an_idle_topic_follows_its_last_record(single_broker):
    # Topics below metrics/ share their partitions.
    produce(single_broker, "metrics.busy", ["x"] * 3000)
    produce(single_broker, "metrics.idle", ["1", "2"])
    produce(single_broker, "metrics.busy", ["x"] * 3000)
    started = time.monotonic()
    assert sorted(kcat(single_broker, "-C", "-t", "metrics.idle", "-e").split()) == ["1", "2"]
    print(f"kcat -e ended after {time.monotonic() - started:.2f} s")
    reader = consumer(single_broker, "g")
    reader.subscribe(["metrics.idle"])
    consume(reader, 2)
    positions = reader.position(reader.assignment())
    assert [reader.get_watermark_offsets(position)[1] - position.offset for position in positions] == [0, 0]
    reader.close()


def test_keys_authenticate_by_sasl_over_tls(start_cluster, aklight, tmp_path):
    single_broker = start_cluster(auth=True, kafka=True, mqtt=True)
    ca_file = tmp_path / "ca.pem"
    ca_file.write_text(run(aklight, "secret", "ca", "--cluster-secret-file", single_broker.secret_file))
    permissions = ("write shop/#", "read shop/public/#", "consumer shop-readers")
    key = single_broker.add_key("shop", *(f"--permission={permission}" for permission in permissions))

    def kcat_as(user, password, *flags, **options):
        settings = ["security.protocol=SASL_SSL", f"ssl.ca.location={ca_file}", "sasl.mechanism=PLAIN"]
        settings += [f"sasl.username={user}", f"sasl.password={password}"]
        return kcat(single_broker, *(f"-X{setting}" for setting in settings), *flags, **options)

    for topic in ("shop.public.a", "shop.private"):
        kcat_as("anybody", key, "-P", "-t", topic, input=topic)
    in_group = ["-X", "auto.offset.reset=earliest", "-e", "-G"]
    assert kcat_as("shop", key.split(".")[1], *in_group, "shop-readers", "_all_") == "shop.public.a\n"
    assert "shop.private" not in kcat_as("shop", key, "-L")
    assert "Topic authorization failed" in kcat_as("shop", key, "-P", "-t", "other", input="x", fails=True)
    assert "Topic authorization failed" in kcat_as("shop", key, "-C", "-t", "shop.private", "-e", fails=True)
    assert "Group authorization failed" in kcat_as("shop", key, *in_group, "others", "shop.public.a", fails=True)
    # kcat gives up after the seconds of `-m`, even if the broker has not responded yet.
    wait_for(lambda: "the key is wrong" in kcat_as("shop", "shop.wrong", "-L", "-m", 1, fails=True))
    kcat(single_broker, "-L", "-m", 1, fails=True)
    mqtt = ["-h", "localhost", "-p", single_broker[1].mqtt_port, "--cafile", ca_file, "-u", "shop", "-P", key]
    mqtt += ["-V", 5, "-q", 1]
    run("mosquitto_pub", *mqtt, "-t", "shop/public/b", "-m", "retained", "-r")
    assert run("mosquitto_sub", *mqtt, "-t", "#", "-C", 1, timeout=TIMEOUT) == "retained\n"


@pytest.mark.parametrize("kills", [2, pytest.param(30, marks=pytest.mark.full)])
def test_an_idempotent_producer_survives_kills_of_leaders(cluster, scaled, kills):
    writer = producer(cluster, {"enable.idempotence": True, "linger.ms": 1, "reconnect.backoff.max.ms": 200})
    sent = 0
    errors = []
    stop = threading.Event()

    def write():
        nonlocal sent
        while not stop.wait(0.004):
            # The limit bounds the backlog on a busy host.
            if len(writer) < 2000:
                for n in range(sent, sent + 20):
                    writer.produce(
                        "kills", str(n), partition=n % 2, on_delivery=lambda error, _: error and errors.append(error)
                    )
                sent += 20
            writer.poll(0)

    def find_leader(partition):
        return cluster.brokers.get(writer.list_topics("kills", TIMEOUT).topics["kills"].partitions[partition].leader)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        for n in range(scaled(kills)):
            backlog_end = sent
            wait_for(lambda: sent - len(writer) > backlog_end, what="the producer has caught up")
            leader = wait_for(lambda: find_leader(n % 2), what="the partition has a leader")
            leader.kill()
            before = sent
            wait_for(lambda: sent - len(writer) > before + 1000, what="records are stored again")
            leader.start()
            cluster.wait_until_ready()
    finally:
        stop.set()
        thread.join()
    assert writer.flush(TIMEOUT) == 0 and not errors, errors[:3]
    for partition in (0, 1):
        stored = kcat(cluster, "-C", "-t", "kills", "-p", partition, "-e").split()
        assert stored == [str(n) for n in range(partition, sent, 2)]
    print(f"{scaled(kills)} kills, {sent} records, each once and in order")


@pytest.mark.parametrize("kills", [1, pytest.param(5, marks=pytest.mark.full)])
def test_a_group_continues_without_a_rebalance_when_its_coordinator_is_killed(cluster, scaled, kills):
    assignments = []
    # The timeouts are librdkafka's defaults.
    settings = {"enable.auto.commit": False, "heartbeat.interval.ms": 3000, "fetch.wait.max.ms": 500}
    create_topic(cluster, "t", 2)
    reader = consumer(cluster, "g", settings)
    reader.subscribe(["t"], on_assign=lambda _, partitions: assignments.append(partitions))
    for _ in range(scaled(kills)):
        produce(cluster, "t", ["1", "2"])
        consume(reader, 2)
        reader.commit(asynchronous=False)
        coordinator = cluster[cluster[1].http("/cluster").json()["groups"][0]["leader"]]
        coordinator.kill()
        killed_at = time.monotonic()
        survivor = cluster[coordinator.id % 3 + 1]
        for key in ("a", "b"):
            wait_for(lambda: survivor.request(f"PRODUCE|t|{key}|x").startswith("ACK"), interval=0.01)
        consume(reader, 2)
        read_seconds = time.monotonic() - killed_at
        reader.commit(asynchronous=False)
        print(f"read again after {read_seconds:.1f} s, committed after {time.monotonic() - killed_at:.1f} s")
        coordinator.start()
        cluster.wait_until_ready()
    assert len(assignments) == 1
    reader.close()


@pytest.mark.full
@pytest.mark.exclusive
def test_one_confluent_client_writes_and_reads_millions_of_records(cluster, scaled):
    count = scaled(2_000_000)
    value = b"x" * 100
    for is_idempotent in (False, True):
        settings = {"acks": "all", "queue.buffering.max.messages": count, "enable.idempotence": is_idempotent}
        writer = producer(cluster, settings)
        topic = f"fast{is_idempotent:d}"
        started = time.monotonic()
        for _ in range(count):
            writer.produce(topic, value)
        assert writer.flush(120) == 0
        print(f"{count / (time.monotonic() - started):,.0f} records/s written, idempotence {is_idempotent}")
    reads = []
    for _ in range(5):
        # By default, librdkafka pauses for a second whenever 100,000 records wait in its queue.
        reader = consumer(cluster, "g", {"fetch.queue.backoff.ms": 10, "enable.auto.commit": False})
        read = 0
        reader.assign([confluent.TopicPartition("fast0", partition, 0) for partition in (0, 1)])
        started = time.monotonic()
        cpu_before = time.process_time()
        while read < count:
            assert time.monotonic() < started + 600, f"{read} of {count} records arrived"
            # With 10,000 records per call, Python's garbage collector halves the rate.
            read += len(reader.consume(min(500, count - read), 1))
        reads.append((count / (time.monotonic() - started), (time.process_time() - cpu_before) / count * 1e6))
        reader.close()
    rate, client_us = sorted(reads)[2]
    rates = " ".join(f"{rate:,.0f}" for rate, _ in reads)
    print(f"{rate:,.0f} records/s read (median of {rates}); the client takes {client_us:.2f} µs per record")


@pytest.mark.full
def test_collectd_and_rsyslog_write_while_brokers_restart(cluster, processes, tmp_path, scaled):
    """Needs Debian's collectd-core."""
    port = free_port()
    servers = cluster.kafka_addresses
    (tmp_path / "collectd.conf").write_text(f"""
        BaseDir "{tmp_path}"\nPIDFile "{tmp_path}/collectd.pid"\nHostname "here"\nInterval 1
        LoadPlugin uptime\nLoadPlugin write_kafka
        <Plugin write_kafka>\nProperty "metadata.broker.list" "{servers}"
        <Topic "collectd.here">\nFormat Graphite\n</Topic>\n</Plugin>\n""")
    (tmp_path / "rsyslog.conf").write_text(f"""
        module(load="imtcp") module(load="omkafka") input(type="imtcp" address="127.0.0.1" port="{port}")
        template(name="text" type="string" string="%msg%")
        action(type="omkafka" broker="{servers}" topic="syslog.here" template="text" partitions.auto="on")""")
    writers = [
        processes.start("collectd", "collectd", "-f", "-C", tmp_path / "collectd.conf"),
        processes.start("rsyslog", "rsyslogd", "-n", "-f", tmp_path / "rsyslog.conf", "-i", tmp_path / "rsyslog.pid"),
    ]
    syslog = wait_for(lambda: socket.create_connection(("127.0.0.1", port)), what="rsyslog listens")
    # One broker is down for 3 s of each 20 s, in which 200 lines are sent.
    restarts = scaled(30)
    lines = restarts * 200
    for n in range(lines):
        syslog.sendall(f"<14>Jan  1 00:00:00 here test: {n}\n".encode())
        time.sleep(0.1)
        if n % 200 == 100:
            assert cluster[n // 200 % 3 + 1].stop() == 0
        elif n % 200 == 130:
            cluster[n // 200 % 3 + 1].start()
    for writer in writers:
        writer.stop()
    logged = [int(line) for line in kcat(cluster, "-C", "-t", "syslog.here", "-e").split()]
    assert set(logged) == set(range(lines))
    samples = kcat(cluster, "-C", "-t", "collectd.here", "-e").splitlines()
    seconds = {int(line.split()[2]) for line in samples if line.strip()}
    assert len(seconds) >= lines / 10 - 10
    assert seconds == set(range(min(seconds), max(seconds) + 1))
    print(f"{restarts} restarts; rsyslog: {lines} lines, {len(logged) - lines} duplicates; collectd: {len(seconds)} s")


@pytest.mark.needs_option("librdkafka")
def test_the_suite_of_librdkafka_runs(start_cluster, pytestconfig):
    """Runs each test that needs a broker, or those in the variable TESTS.

    The output of each test is kept in librdkafka's directory.
    """
    cluster = start_cluster(3, "--partitions=4", kafka=True)
    root = pytestconfig.getoption("librdkafka").resolve()
    (root / "tests/test.conf").write_text(f"bootstrap.servers={cluster.kafka_addresses}\n")
    listed = re.findall(r"^\s+_TEST\((0\d{3})_\w+,([^)]*)", (root / "tests/test.c").read_text(), re.M)
    numbers = os.environ.get("TESTS", "").split() or sorted(
        {number for number, flags in listed if "LOCAL" not in flags}
    )

    def outcome(number):
        environment = dict(os.environ, TESTS=number, LD_LIBRARY_PATH=f"{root}/src:{root}/src-cpp")
        log = root / f"tests/{number}.log"
        with log.open("w") as file:
            # The broker has the groups and the transactions of Kafka 2.5.
            command = ["timeout", "300", "./test-runner", "-V", "2.5.0", "-L", "-Q"]
            subprocess.run(command, cwd=root / "tests", env=environment, stdout=file, stderr=file)
        # The exit status is useless, because the runner of 2.15 crashes after its last line.
        output = log.read_text(errors="replace")
        if "ALL TESTS PASSED" not in output:
            return "failed"
        return "passed" if re.search(rf"Test {number}_\w+ PASSED", output) else "skipped"

    with ThreadPoolExecutor(8) as pool:
        outcomes = dict(zip(numbers, pool.map(outcome, numbers)))
    for kind in ("passed", "skipped", "failed"):
        matching = [number for number in numbers if outcomes[number] == kind]
        print(f"{len(matching)} {kind}:", *matching)
    assert "passed" in outcomes.values()
    assert {number for number in numbers if outcomes[number] == "failed"} <= LIBRDKAFKA_FAILING
