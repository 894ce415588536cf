"""The cases of .ci/doors for Kafka clients."""
import asyncio
import logging
import os
import re
import signal
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import aiokafka
import confluent_kafka as confluent
import kafka
from confluent_kafka import admin

from doors_site import case, run, slow, wait_for
from ports import free_ports

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
# Clients send a batch uncompressed if compression does not make it smaller.
VALUES = [f"{n:04} {'compressible ' * 8}" for n in range(500)]
logging.getLogger().addHandler(logging.NullHandler())


def producer(site, **more):
    return confluent.Producer({"bootstrap.servers": site.bootstrap, "log_level": 0, **more})


def consumer(site, group, **more):
    return confluent.Consumer({
        "bootstrap.servers": site.bootstrap, "group.id": group, "auto.offset.reset": "earliest", "log_level": 0,
        "heartbeat.interval.ms": 300, "fetch.wait.max.ms": 100, **more,
    })


def take(reader, count):
    found = []
    wait_for(lambda: f"{count} records, of which {len(found)} came", lambda: (
        found.extend(reader.consume(min(count - len(found), 10000), 0.1)) or len(found) >= count))
    assert not any(record.error() for record in found), [record.error() for record in found if record.error()]
    return found


def send(site, topic, values, **more):
    writer, errors = producer(site, **more), []
    for n, value in enumerate(values):
        writer.produce(topic, value, partition=n % 2, on_delivery=lambda error, _: errors.append(error))
    assert writer.flush(60) == 0 and not any(errors), set(map(str, errors))


def kcat(site, *flags, **more):
    return run("kcat", "-b", site.bootstrap, *flags, **more)


@case
def kcat_writes_and_reads_with_each_compression(site):
    site.start()
    for codec in CODECS:
        sent = subprocess.run(
            ["kcat", "-b", site.bootstrap, "-P", "-t", f"k.{codec}", "-X", f"compression.codec={codec}", "-d", "msg"],
            input="\n".join(VALUES), capture_output=True, text=True, check=True)
        assert codec == "none" or f"{codec})" in sent.stderr, sent.stderr
        assert sorted(kcat(site, "-C", "-t", f"k.{codec}", "-e", "-X", "fetch.wait.max.ms=50").splitlines()) == VALUES
    in_group = kcat(site, "-G", "g", "-X", "auto.offset.reset=earliest", "-e", "k._any_")
    assert len(in_group.splitlines()) == len(CODECS) * len(VALUES)
    assert kcat(site, "-G", "g", "-X", "auto.offset.reset=earliest", "-e", "k._any_") == ""
    assert 'topic "k.zstd" with 2 partitions' in kcat(site, "-L")


@case
def the_protocols_share_their_records(site):
    site.start()
    line = site.cluster.connect(1)
    assert line.ask("PRODUCE|metrics/docker/my.app/cpu||1").startswith("ACK")
    run("mosquitto_pub", "-p", site.mqtt[1], "-q", 1, "-t", "metrics/docker/web/cpu", "-m", "2")
    kcat(site, "-P", "-t", "metrics.docker.db.cpu", "-K:", stdin="key:3")
    for name in ("metrics.docker._any_.cpu", "metrics/docker/+/cpu", "metrics._all_"):
        assert sorted(kcat(site, "-C", "-t", name, "-e", "-f", "%s %k %h\n").splitlines()) == [
            "1  aklight.topic=metrics/docker/my.app/cpu",
            "2  aklight.topic=metrics/docker/web/cpu",
            "3 key aklight.topic=metrics/docker/db/cpu",
        ]
    assert kcat(site, "-C", "-t", "metrics.docker.my_x2e_app.cpu", "-e") == "1\n"
    assert line.listing("LAST|metrics/docker/db/cpu")[0].endswith("|key|3")


@case
def confluent_kafka_writes_and_reads_with_each_compression(site):
    site.start(3)
    for codec in CODECS:
        send(site, f"c.{codec}", VALUES, **{"compression.type": codec, "enable.idempotence": True})
        reader = consumer(site, codec)
        reader.assign([confluent.TopicPartition(f"c.{codec}", 1, confluent.OFFSET_BEGINNING)])
        assert [record.value().decode() for record in take(reader, 250)] == VALUES[1::2]
        reader.close()
    sent = [(None, None, None), (b"", b"", [("a", b"1"), ("a", b""), ("b", None)]), (b"\0\xff", b"\n|" * 400_000, None)]
    writer, reader = producer(site), consumer(site, "odd")
    for key, value, headers in sent:
        writer.produce("odd", value, key, partition=0, headers=headers)
    writer.flush()
    reader.subscribe(["^od+"])
    records = take(reader, 3)
    assert [(record.key(), record.value(), record.headers()) for record in records] == sent
    kind, time_ms = records[0].timestamp()
    assert kind == confluent.TIMESTAMP_LOG_APPEND_TIME and abs(time_ms / 1000 - time.time()) < 60
    assert reader.offsets_for_times([confluent.TopicPartition("odd", 0, time_ms)])[0].offset == records[0].offset()
    reader.close()


@case
def a_group_shares_partitions_and_its_offsets_go_back(site):
    site.start(3)
    for strategy in ("range", "cooperative-sticky"):
        members = [consumer(site, strategy, **{"partition.assignment.strategy": strategy}) for _ in range(2)]
        for member in members:
            member.subscribe([strategy])
        wait_for("each has a partition", lambda: all([not m.poll(0.05) and len(m.assignment()) == 1 for m in members]))
        send(site, strategy, VALUES)
        halves = [take(member, 250) for member in members]
        assert sorted(record.value().decode() for half in halves for record in half) == VALUES
        members.pop().close()
        send(site, strategy, ["x", "y"])
        assert sorted(record.value() for record in take(members[0], 2)) == [b"x", b"y"]
        members[0].close()
    tool = admin.AdminClient({"bootstrap.servers": site.bootstrap})
    assert sorted(group.group_id for group in tool.list_consumer_groups().result().valid) == ["cooperative-sticky", "range"]
    assert tool.describe_consumer_groups(["range"])["range"].result().state == confluent.ConsumerGroupState.EMPTY
    back = confluent.ConsumerGroupTopicPartitions("range", [confluent.TopicPartition("range", 0, 0)])
    tool.alter_consumer_group_offsets([back])["range"].result()
    reader = consumer(site, "range")
    reader.subscribe(["range"])
    assert [record.value().decode() for record in take(reader, 251)] == [*VALUES[::2], "x"]
    described = tool.describe_consumer_groups(["range"])["range"].result()
    assert len(described.members[0].assignment.topic_partitions) == 2
    assert tool.delete_consumer_groups(["range"])["range"].exception().args[0].name() == "NON_EMPTY_GROUP"
    reader.close()
    tool.delete_consumer_groups(["range"])["range"].result()
    offsets = tool.list_consumer_group_offsets([confluent.ConsumerGroupTopicPartitions("range")])
    assert offsets["range"].result().topic_partitions == []


@case
def tools_manage_topics_and_transactions_are_refused_at_once(site):
    site.start()
    tool = admin.AdminClient({"bootstrap.servers": site.bootstrap})
    tool.create_topics([admin.NewTopic("new.one", 7, 1)])["new.one"].result()
    assert tool.create_topics([admin.NewTopic("new.one", 1)])["new.one"].exception().args[0].name() == "TOPIC_ALREADY_EXISTS"
    assert len(tool.list_topics().topics["new.one"].partitions) == 2
    (settings,) = tool.describe_configs([admin.ConfigResource("topic", "new.one")]).values()
    assert settings.result()["message.timestamp.type"].value == "LogAppendTime"
    send(site, "new.one", ["old"])
    tool.delete_topics(["new.one"])["new.one"].result()
    assert "new.one" not in tool.list_topics().topics and kcat(site, "-C", "-t", "new.one", "-e") == ""
    try:
        producer(site, **{"transactional.id": "t"}).init_transactions(30)
        raise AssertionError("a transaction has begun")
    except confluent.KafkaException as error:
        assert error.args[0].fatal() and "no transactions" in error.args[0].str(), error


@case
def kafka_python_writes_and_reads_with_each_compression(site):
    site.start(3)
    for codec in CODECS:
        writer = kafka.KafkaProducer(bootstrap_servers=site.bootstrap, compression_type=None if codec == "none" else codec)
        for sent in [writer.send(f"p.{codec}", value.encode()) for value in VALUES]:
            sent.get(30)
        writer.close()
    for group in (None, "g"):
        reader = kafka.KafkaConsumer(
            *(f"p.{codec}" for codec in CODECS), bootstrap_servers=site.bootstrap, group_id=group,
            auto_offset_reset="earliest", consumer_timeout_ms=30000)
        assert sorted(next(reader).value.decode() for _ in range(len(VALUES) * 5)) == sorted(VALUES * 5)
        ends = reader.end_offsets(list(reader.assignment()))
        assert all(reader.position(partition) == end for partition, end in ends.items())
        reader.close()
    tool = kafka.KafkaAdminClient(bootstrap_servers=site.bootstrap)
    assert "p.lz4" in tool.list_topics()
    tool.close()


@case
def aiokafka_writes_and_reads_with_each_compression(site):
    async def session():
        for codec in CODECS:
            settings = {"compression_type": None if codec == "none" else codec, "enable_idempotence": True}
            async with aiokafka.AIOKafkaProducer(bootstrap_servers=site.bootstrap, **settings) as writer:
                await asyncio.gather(*[await writer.send(f"a.{codec}", value.encode()) for value in VALUES])
        for group in (None, "g"):
            settings = {"group_id": group, "auto_offset_reset": "earliest"}
            async with aiokafka.AIOKafkaConsumer("a._all_", bootstrap_servers=site.bootstrap, **settings) as reader:
                values = [(await reader.getone()).value.decode() for _ in range(len(VALUES) * 5)]
                assert sorted(values) == sorted(VALUES * 5)

    site.start(3)
    asyncio.run(asyncio.wait_for(session(), 60))


@slow
def sarama_writes_and_reads_with_each_compression(site):
    """Needs Debian's golang-go and golang-github-shopify-sarama-dev."""
    site.start(3)
    os.environ.update(GO111MODULE="off", GOPATH="/usr/share/gocode")
    return run("go", "run", Path(__file__).with_name("doors_sarama.go"), site.bootstrap, seconds=600).strip()


@case
def a_quiet_topic_ends_after_its_own_last_record(site):
    site.start()
    send(site, "busy", ["x"] * 3000)
    send(site, "quiet", ["1", "2"])
    send(site, "busy", ["x"] * 3000)
    started = time.monotonic()
    assert sorted(kcat(site, "-C", "-t", "quiet", "-e").split()) == ["1", "2"]
    seconds, reader = time.monotonic() - started, consumer(site, "g")
    reader.subscribe(["quiet"])
    take(reader, 2)
    lags = [reader.get_watermark_offsets(it)[1] - it.offset for it in reader.position(reader.assignment())]
    assert lags == [0, 0], lags
    reader.close()
    return f"kcat -e ended after {seconds:.2f} s, lag {lags}"


@case
def a_closed_broker_takes_keys_by_sasl_over_tls(site):
    site.start(1, closed=True)
    authority = f"{site.folder}/ca.pem"
    Path(authority).write_text(run(site.options.aklight, "secret", "ca", "--cluster-secret-file", site.secret))
    key = site.key("shop", "write shop/#", "read shop/public/#", "consumer shop-readers")

    def login(password, user="shop"):
        return ["-X", "security.protocol=SASL_SSL", "-X", f"ssl.ca.location={authority}", "-X", "sasl.mechanism=PLAIN",
                "-X", f"sasl.username={user}", "-X", f"sasl.password={password}"]

    for topic in ("shop.public.a", "shop.private"):
        kcat(site, *login(key, "anybody"), "-P", "-t", topic, stdin=topic)
    in_group = ["-X", "auto.offset.reset=earliest", "-e", "-G"]
    assert kcat(site, *login(key.split(".")[1]), *in_group, "shop-readers", "_all_") == "shop.public.a\n"
    assert "shop.private" not in kcat(site, *login(key), "-L")
    assert "Topic authorization failed" in kcat(site, *login(key), "-P", "-t", "other", stdin="x", check=False)
    assert "Topic authorization failed" in kcat(site, *login(key), "-C", "-t", "shop.private", "-e", check=False)
    assert "Group authorization failed" in kcat(site, *login(key), *in_group, "others", "shop.public.a", check=False)
    assert "the key is wrong" in kcat(site, *login("shop.wrong"), "-L", "-m", 1, check=False)
    kcat(site, "-L", "-m", 1, check=False)
    mqtt = ["-h", "localhost", "-p", site.mqtt[1], "--cafile", authority, "-u", "shop", "-V", 5, "-q", 1]
    run("mosquitto_pub", *mqtt, "-P", key, "-t", "shop/public/b", "-m", "kept", "-r")
    assert run("mosquitto_sub", *mqtt, "-P", key, "-t", "#", "-C", 1) == "kept\n"


@case
def an_idempotent_producer_survives_kills_of_leaders(site):
    site.start(3)
    writer = producer(site, **{"enable.idempotence": True, "linger.ms": 1, "reconnect.backoff.max.ms": 200})
    sent, errors, is_over = [0], [], threading.Event()

    def write():
        while not is_over.is_set():
            for n in range(sent[0], sent[0] + 20):
                writer.produce("kills", str(n), partition=n % 2, on_delivery=lambda e, _: e and errors.append(e))
            sent[0] += 20
            writer.poll(0)
            time.sleep(0.004)

    thread, kills = threading.Thread(target=write, daemon=True), 30 if site.is_full else 3
    thread.start()
    for n in range(kills):
        wait_for("the producer has caught up", lambda: sent[0] > 0 and len(writer) < 200)
        leader = site.cluster.leader(1, n % 2) or 1
        site.kill(leader)
        before = sent[0]
        wait_for("records are stored again", lambda: sent[0] - len(writer) > before + 1000)
        site.start_one(leader)
        site.settle()
    is_over.set()
    thread.join()
    assert writer.flush(60) == 0 and not errors, errors[:3]
    for partition in (0, 1):
        stored = kcat(site, "-C", "-t", "kills", "-p", partition, "-e").split()
        assert stored == [str(n) for n in range(partition, sent[0], 2)], f"{len(stored)} of {sent[0] // 2}"
    return f"{kills} kills, {sent[0]} records, each once and in order"


@case
def a_group_reads_on_when_its_coordinator_is_killed(site):
    site.start(3)
    assigned, pauses = [], []
    reader = confluent.Consumer({"bootstrap.servers": site.bootstrap, "group.id": "g", "auto.offset.reset": "earliest",
                                 "enable.auto.commit": False, "log_level": 0})
    reader.subscribe(["t"], on_assign=lambda *_: assigned.append(1))
    for _ in range(5 if site.is_full else 1):
        send(site, "t", ["1", "2"])
        take(reader, 2)
        reader.commit(asynchronous=False)
        coordinator = site.coordinator()
        site.kill(coordinator)
        killed, line = time.monotonic(), site.cluster.connect(coordinator % 3 + 1)
        for key in ("a", "b"):
            wait_for("a record is stored", lambda: line.ask(f"PRODUCE|t|{key}|x").startswith("ACK"))
        take(reader, 2)
        read = time.monotonic() - killed
        reader.commit(asynchronous=False)
        pauses.append(f"{read:.1f}/{time.monotonic() - killed:.1f}")
        site.start_one(coordinator)
        site.settle()
    assert len(assigned) == 1, "the group had to join again"
    reader.close()
    return f"seconds until it read/committed again: {' '.join(pauses)}"


@slow
def one_confluent_client_writes_and_reads_fast(site):
    site.start(3)
    count, value, rates = 2_000_000, b"x" * 100, []
    for settings in ({}, {"enable.idempotence": True}):
        writer = producer(site, acks="all", **{"queue.buffering.max.messages": count}, **settings)
        topic, started = f"fast{len(rates)}", time.monotonic()
        for _ in range(count):
            writer.produce(topic, value)
        assert writer.flush(120) == 0
        rates.append(count / (time.monotonic() - started))
    reads = []
    for _ in range(5):
        # By default, librdkafka pauses for a second whenever 100,000 records wait in its queue.
        reader, read = consumer(site, "g", **{"fetch.queue.backoff.ms": 10, "enable.auto.commit": False}), 0
        reader.assign([confluent.TopicPartition("fast0", partition, 0) for partition in (0, 1)])
        started, own = time.monotonic(), time.process_time()
        while read < count:
            # With 10,000 records a call, Python's garbage collector halves the rate.
            read += len(reader.consume(min(500, count - read), 1))
        reads.append((count / (time.monotonic() - started), (time.process_time() - own) / count * 1e6))
        reader.close()
    rate, client_us = sorted(reads)[2]
    return (f"records of 100 bytes a second: {rates[0]:,.0f} written, {rates[1]:,.0f} with idempotence, {rate:,.0f} read "
            f"(median of {' '.join(f'{it:,.0f}' for it, _ in reads)}; the client takes {client_us:.2f} µs a record)")


@slow
def collectd_and_rsyslog_write_while_brokers_restart(site):
    """Needs Debian's collectd-core and rsyslog-kafka."""
    site.start(3)
    folder, (port,) = Path(site.folder), free_ports(1)
    (folder / "collectd.conf").write_text(f"""
        BaseDir "{folder}"\nPIDFile "{folder}/collectd.pid"\nHostname "here"\nInterval 1
        LoadPlugin uptime\nLoadPlugin write_kafka
        <Plugin write_kafka>\nProperty "metadata.broker.list" "{site.bootstrap}"
        <Topic "collectd.here">\nFormat Graphite\n</Topic>\n</Plugin>\n""")
    (folder / "rsyslog.conf").write_text(f"""
        module(load="imtcp") module(load="omkafka") input(type="imtcp" address="127.0.0.1" port="{port}")
        template(name="text" type="string" string="%msg%")
        action(type="omkafka" broker="{site.bootstrap}" topic="syslog.here" template="text" partitions.auto="on")""")
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    writers = [site.spawn("collectd", "-f", "-C", folder / "collectd.conf", **quiet),
               site.spawn("rsyslogd", "-n", "-f", folder / "rsyslog.conf", "-i", folder / "rsyslog.pid", **quiet)]
    wait_for("rsyslog listens", lambda: socket.socket().connect_ex(("127.0.0.1", port)) == 0)
    syslog, lines, restarts = socket.create_connection(("127.0.0.1", port)), 6000, 0
    for n in range(lines):
        syslog.sendall(f"<14>Jan  1 00:00:00 here test: {n}\n".encode())
        time.sleep(0.1)
        if n % 200 == 100:
            site.cluster.stop(restarts % 3 + 1)
        elif n % 200 == 130:
            site.start_one(restarts % 3 + 1)
            restarts += 1
    for writer in writers:
        writer.send_signal(signal.SIGTERM)
        writer.wait()
    logged = [int(n) for n in kcat(site, "-C", "-t", "syslog.here", "-e").split()]
    times = {int(line.split()[2]) for line in kcat(site, "-C", "-t", "collectd.here", "-e").splitlines() if line.strip()}
    missed = max(times) - min(times) + 1 - len(times)
    assert set(logged) == set(range(lines)) and len(times) >= 590 and missed == 0, (len(logged), len(times), missed)
    return f"{restarts} restarts; rsyslog: {lines} lines, {len(logged) - lines} twice; collectd: {len(times)} seconds, none missing"


@case(when=lambda options: options.librdkafka)
def the_tests_of_librdkafka_run(site):
    """Runs each test that needs a broker, and keeps its output in librdkafka's folder. docs/kafka.md explains the failures."""
    site.start(3, "--partitions", "4")
    root = Path(site.options.librdkafka).resolve()
    (root / "tests/test.conf").write_text(f"bootstrap.servers={site.bootstrap}\n")
    listed = re.findall(r"^\s+_TEST\((0\d{3})_\w+,([^)]*)", (root / "tests/test.c").read_text(), re.M)
    numbers = os.environ.get("TESTS", "").split() or sorted({number for number, flags in listed if "LOCAL" not in flags})

    def outcome(number):
        environment = dict(os.environ, TESTS=number, LD_LIBRARY_PATH=f"{root}/src:{root}/src-cpp")
        with open(root / f"tests/{number}.log", "w+") as log:
            # The requests that this broker offers are those of Kafka 2.3.
            command = ["timeout", "300", "./test-runner", "-V", "2.3.0", "-L", "-Q"]
            subprocess.run(command, cwd=root / "tests", env=environment, stdout=log, stderr=log)
        # The exit code says nothing, because the runner of 2.15 crashes after its last line.
        said = Path(log.name).read_text(errors="replace")
        return "failed" if "ALL TESTS PASSED" not in said else "passed" if re.search(rf"Test {number}_\w+ PASSED", said) else "skipped"

    with ThreadPoolExecutor(8) as pool:
        outcomes = dict(zip(numbers, pool.map(outcome, numbers)))
    lists = {kind: [number for number in numbers if outcomes[number] == kind] for kind in ("passed", "skipped", "failed")}
    return "; ".join(f"{len(found)} {kind}: {' '.join(found)}" for kind, found in lists.items())
