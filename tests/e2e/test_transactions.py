"""Kafka's transactions with real clients and authentication: under faults, in other protocols, and in operation."""

import asyncio
import collections
import contextlib
import itertools
import json
import math
import os
import random
import re
import shutil
import signal
import socket
import struct
import sys
import time
from pathlib import Path

import aiokafka
import kafka
import pytest
from confluent_kafka import OFFSET_BEGINNING, KafkaException, TopicPartition

from support import ROOT, TIMEOUT, Cluster, kafka_clients, run, wait_for
from support.kafka_clients import begin, transactional_producer
from support.namespaces import NamespaceNetwork

PARTITIONS = 4
ACCOUNTS = 40
TRANSFERS_PER_SECOND = 100


def create_topic(cluster, name, partitions=1, **fields):
    body = {"name": name, "topics": [name], "partitions": partitions} | fields
    cluster[1].http("/streams", json=body)


def payloads(broker, topic):
    with broker.connect() as connection:
        return [record.payload for record in connection.records(topic)]


def read_with_kcat(cluster, topic, isolation="read_committed"):
    flags = [*kafka_clients.login_flags(cluster.key), f"-Xisolation.level={isolation}"]
    return kafka_clients.kcat(cluster, *flags, "-C", "-t", topic, "-e").splitlines()


def open_transactions(cluster):
    return [
        (transaction["account"], transaction["id"])
        for transaction in json.loads(cluster.admin("transactions", "--output=json"))
    ]


class Bank:
    """Runs instances of applications/bank.py, sends transfers, and checks each entry as soon as it can be read."""

    def __init__(self, cluster, generator, max_pending):
        permissions = [
            f"--permission={permission}"
            for permission in ("read #", "write #", "consumer bank", "consumer bank-restore")
        ]
        key = cluster.add_key("bank", *permissions)
        for topic in ("transfers", "entries"):
            create_topic(cluster, topic, PARTITIONS)
        create_topic(cluster, "balances", PARTITIONS, settings={"cleanup": "compact", "compaction_lag_ms_max": 5000})
        self.cluster = cluster
        self.generator = generator
        self.started = time.monotonic()
        self.settings = kafka_clients.login(key) | {"bootstrap.servers": cluster.kafka_addresses}
        settings = self.settings | {"socket.timeout.ms": 3000, "reconnect.backoff.max.ms": 200}
        self.producer = kafka_clients.producer(cluster, settings | {"enable.idempotence": True})
        self.reader = kafka_clients.consumer(cluster, "bank-restore", settings | {"enable.auto.commit": False})
        topics = ("entries", "balances")
        self.reader.assign(
            [TopicPartition(topic, partition, OFFSET_BEGINNING) for topic in topics for partition in range(PARTITIONS)]
        )
        self.instances = {f"bank-{n}": None for n in range(2)}
        self.starts = 0
        # The entries that were not read yet, by transfer.
        self.sent = 0
        self.pending = {}
        self.max_pending = max_pending
        self.balances = {}
        self.expected_balances = collections.Counter()

    def send(self):
        due = (time.monotonic() - self.started) * TRANSFERS_PER_SECOND
        while self.sent < due and len(self.pending) < self.max_pending:
            (source, target) = self.generator.sample(range(ACCOUNTS), 2)
            amount = self.generator.randint(1, 1000)
            transfer = {"number": self.sent, "source": source, "target": target, "amount": amount}
            self.producer.produce("transfers", json.dumps(transfer), partition=source % PARTITIONS)
            self.pending[self.sent] = {(source, -amount), (target, amount)}
            self.expected_balances.update({source: -amount, target: amount})
            self.sent += 1
        self.producer.poll(0)

    def supervise_and_read(self):
        for name, process in self.instances.items():
            if process is None or process.poll() is not None:
                command = [sys.executable, ROOT / "tests/e2e/applications/bank.py", name]
                env = {"SETTINGS": json.dumps(self.settings)}
                self.instances[name] = self.cluster.processes.start(name, *command, env=env)
                self.starts += 1
        for record in self.reader.consume(10_000, 0.1):
            if record.error():
                continue
            value = json.loads(record.value())
            if record.topic() == "balances":
                self.balances[int(record.key())] = value
                continue
            entries = self.pending.get(value["transfer"], ())
            entry = (value["account"], value["amount"])
            if entry not in entries:
                pytest.fail(f"an aborted or repeated entry at {record.partition()}:{record.offset()}: {value}")
            entries.remove(entry)
            if not entries:
                del self.pending[value["transfer"]]

    def wait_for_progress(self):
        """Sends transfers until those of the next second, and all earlier ones, are booked."""
        self.send()
        target = self.sent + TRANSFERS_PER_SECOND

        def is_booked():
            self.send()
            self.supervise_and_read()
            return next(iter(self.pending), self.sent) >= target

        wait_for(is_booked, what=lambda: f"transfer {next(iter(self.pending))} is booked", interval=0.01)

    def verify(self):
        def is_balanced():
            self.supervise_and_read()
            return not self.pending and self.balances == dict(self.expected_balances)

        wait_for(is_balanced, what=lambda: f"{self.balances} are {dict(self.expected_balances)}", interval=0.01)
        self.reader.close()
        entries = payloads(self.cluster[2], "entries")
        assert len(entries) == len(set(entries)) == 2 * self.sent


# Three unoptimized brokers and the bank need both cores of a slow host. Starved brokers take each other for dead.
@pytest.mark.exclusive
@pytest.mark.parametrize("seconds", [0, pytest.param(1200, marks=pytest.mark.full)])
def test_balances_are_exact_while_brokers_and_instances_are_killed_and_paused(start_cluster, request, scaled, seconds):
    seed = request.config.getoption("seed") or random.randrange(1 << 32)
    print(f"--seed={seed}")
    cluster = start_cluster(3, auth=True, kafka=True, default_timeouts=True)
    generator = random.Random(seed)
    # Unoptimized brokers on a slow host cannot keep the rate. Without a limit, their backlog grows with each fault.
    bank = Bank(cluster, generator, max_pending=math.inf if seconds else 4 * TRANSFERS_PER_SECOND)
    faults = collections.Counter()

    def coordinator():
        return wait_for(lambda: cluster.brokers.get(cluster[1].http("/cluster").json()["groups"][0]["leader"]))

    def fail_broker(broker, fault):
        broker.process.send_signal(fault)
        bank.wait_for_progress()
        if fault == signal.SIGKILL:
            broker.start()
        else:
            broker.process.send_signal(signal.SIGCONT)
        cluster.wait_until_ready()

    def fail_instance(name, fault):
        def is_in_transaction():
            bank.send()
            bank.supervise_and_read()
            return any(
                transaction["id"] == name
                for transaction in cluster[1].http("/messages/transactions").json()["transactions"]
            )

        # It may not have any partitions yet.
        wait_for(is_in_transaction, interval=0.01)
        process = bank.instances[name]
        process.send_signal(fault)
        bank.wait_for_progress()
        process.send_signal(signal.SIGCONT)

    bank.wait_for_progress()
    while not faults or time.monotonic() - bank.started < scaled(seconds):
        for fault in (signal.SIGKILL, signal.SIGSTOP):
            fail_broker(generator.choice(list(cluster)) if faults.total() % 8 >= 4 else coordinator(), fault)
            fail_instance(generator.choice(list(bank.instances)), fault)
            faults[fault.name] += 2
    bank.wait_for_progress()
    bank.verify()
    aborted = len(read_with_kcat(cluster, "entries", "read_uncommitted")) - 2 * bank.sent
    print(f"{bank.sent} transfers, {aborted} aborted entries, {dict(faults)}, {bank.starts} starts of instances")
    assert aborted > 0


def test_other_protocols_and_rules_see_only_committed_records(start_cluster, processes, mqtt_client, tmp_path):
    cluster = start_cluster(3, auth=True, kafka=True, mqtt=True)
    create_topic(cluster, "load")
    rule = '[[rule]]\nname = "{}"\nmatch = "{}"\nfire = "> 100"\n'
    (tmp_path / "rules.toml").write_text(rule.format("load-high", "load") + rule.format("hot", "metrics/temperature"))
    env = {"AKLIGHT_KEY": cluster.key, "AKLIGHT_BROKERS": cluster.addresses}
    flags = [f"--offsets-dir={tmp_path}/offsets", f"--rules={tmp_path}/rules.toml", "--group-wait=0s"]
    processes.start("consumer", cluster.program, "consumer", *flags, env=env)
    subscriber = mqtt_client(cluster[2], "subscriber", key=cluster.key).subscribe("load", 1)
    url = f"{cluster[3].url}/messages/messages/topic/load?from=start"
    token = f"Authorization: Bearer {cluster.key}"
    events = processes.start("events", "curl", "--silent", "--no-buffer", "--header", token, url)

    def is_hot():
        return cluster[1].request("PRODUCE|metrics/temperature||200") and payloads(cluster[1], "alerts/hot/#")

    writer = transactional_producer(cluster, "meter")
    begin(writer, "load", 901).abort_transaction()
    begin(writer, "load", 1, 2).commit_transaction()
    begin(writer, "load", 902)
    assert cluster[1].request("PRODUCE|load||3").startswith("ACK")
    wait_for(is_hot, what="an alert fires while a transaction is open")
    wait_for(lambda: subscriber.numbers() == [1, 2])
    wait_for(lambda: all(payloads(broker, "load") == ["1", "2"] for broker in cluster))
    writer.abort_transaction()
    begin(writer, "load", 555).commit_transaction()
    alerts = wait_for(lambda: payloads(cluster[1], "alerts/load-high/#"))
    assert json.loads(alerts[0])["value"] == 555
    wait_for(lambda: subscriber.numbers() == [1, 2, 3, 555])
    lines = wait_for(lambda: '"555"' in events.output() and events.output().splitlines())
    assert [json.loads(line[5:])["data"] for line in lines if "offset" in line] == ["1", "2", "3", "555"]
    assert read_with_kcat(cluster, "load") == ["1", "2", "3", "555"]
    assert read_with_kcat(cluster, "load", "read_uncommitted") == ["901", "1", "2", "902", "3", "555"]


def test_transactional_ids_belong_to_accounts_and_an_administrator_aborts_a_transaction(start_cluster):
    cluster = start_cluster(1, auth=True, kafka=True)
    create_topic(cluster, "orders")
    keys = {name: cluster.add_key(name, "--permission=write orders") for name in ("shop", "market")}
    writers = {name: transactional_producer(cluster, "app", kafka_clients.login(key)) for name, key in keys.items()}
    for name, writer in writers.items():
        begin(writer, "orders", name)
    assert open_transactions(cluster) == [("market", "app"), ("shop", "app")]
    own = cluster[1].http("/messages/transactions", key=keys["shop"]).json()["transactions"]
    assert [(transaction["account"], transaction["status"], transaction["topics"]) for transaction in own] == [
        ("shop", "open", ["orders"])
    ]
    denied = cluster[1].http("/messages/transactions/abort", json={"id": "app"}, key=keys["shop"], check=False)
    assert denied.status == 403
    assert "give the account" in cluster.admin("transactions", "abort", "app", "--yes", fails=True)
    assert "no open transaction" in cluster.admin("transactions", "abort", "other", "--yes", fails=True)
    cluster.admin("transactions", "abort", "app", "--account=shop", "--yes")
    with pytest.raises(KafkaException, match="fenced"):
        writers["shop"].commit_transaction(TIMEOUT)
    writers["market"].commit_transaction(TIMEOUT)
    assert payloads(cluster[1], "orders") == ["market"] and not open_transactions(cluster)
    assert "abort the transaction" in "".join(payloads(cluster[1], "$SYS/audit"))

    reader = cluster.add_key("reader", "--permission=read #")
    with pytest.raises(KafkaException, match="TRANSACTIONAL_ID_AUTHORIZATION_FAILED"):
        transactional_producer(cluster, "app", kafka_clients.login(reader))
    with pytest.raises(KafkaException, match="1 to 512 bytes"):
        transactional_producer(cluster, "x" * 513)


def test_commands_that_an_open_transaction_would_undo_are_refused(start_cluster):
    cluster = start_cluster(1, auth=True, kafka=True)
    create_topic(cluster, "orders")
    login = kafka_clients.login(
        cluster.add_key("shop", "--permission=write #", "--permission=read #", "--permission=consumer g")
    )
    writer = transactional_producer(cluster, "app", login)
    group = kafka_clients.consumer(cluster, "g", login).consumer_group_metadata()
    for offset in (1, 2):
        begin(writer, "orders", offset).send_offsets_to_transaction([TopicPartition("orders", 0, offset)], group)
        if offset == 1:
            writer.commit_transaction(TIMEOUT)
    assert cluster[1].request("PRODUCE|orders||3").startswith("ACK")
    commands = ["stream delete-records orders --yes", "consumers reset g --to=earliest", "consumers remove g --yes"]
    for command in commands:
        assert "open transaction" in cluster.admin(*command.split(), fails=True)
    assert re.search(r"^aklight_partition_unstable_records.* 2(\.0)?$", cluster[1].http("/metrics").text, re.M)
    wait_for(lambda: "the transaction of 'app'" in cluster[1].http("/api/diagnostics").text)
    cluster.admin("keys", "remove", "shop", "--yes")
    wait_for(lambda: payloads(cluster[1], "orders") == ["1", "3"])
    for command in commands:
        cluster.admin(*command.split())


def test_an_open_transaction_in_one_partition_keeps_the_records_of_all_from_deletion(start_cluster):
    cluster = start_cluster(1, auth=True, kafka=True)
    create_topic(cluster, "orders", 2)
    writer = begin(transactional_producer(cluster, "app"), "orders", "kept")
    writer.produce("orders", "kept", partition=1)
    writer.commit_transaction(TIMEOUT)
    writer.begin_transaction()
    writer.produce("orders", "open", partition=1)
    assert writer.flush(TIMEOUT) == 0
    assert "open transaction" in cluster.admin("stream", "delete-records", "orders", "--yes", fails=True)
    assert payloads(cluster[1], "orders") == ["kept", "kept"]


def test_an_open_transaction_does_not_take_the_disk_from_other_streams(processes, aklight):
    cluster = Cluster(processes, aklight, 1, "--compression=none", auth=True, kafka=True)
    broker = cluster[1]
    record = random.randbytes(250_000).hex()
    broker.data_dir.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=256m", "small", broker.data_dir)
    try:
        cluster.start()
        create_topic(cluster, "small", settings={"retention_bytes": 1 << 20})
        create_topic(cluster, "other")
        with broker.connect() as connection:
            assert connection.request(f"PRODUCE|other||{record}").startswith("ACK")
            writer = begin(transactional_producer(cluster, "app"), "small", "open")
            # The disk is checked once a second, and must not be filled between two checks.
            send = lambda: connection.request(f"PRODUCE|small||{record}")  # noqa: E731
            wait_for(lambda: "open transaction" in send(), interval=0.01)
            writer.abort_transaction(TIMEOUT)
            wait_for(lambda: send().startswith("ACK"))
        assert broker.request("LAST|other").endswith(record)
    finally:
        run("umount", "--lazy", broker.data_dir)


def test_an_account_cannot_fill_the_table_of_transactions(start_cluster):
    cluster = start_cluster(1, auth=True, kafka=True)
    create_topic(cluster, "input", 50)
    permissions = [f"--permission={permission}" for permission in ("read #", "write #", "consumer g")]
    logins = {name: kafka_clients.login(cluster.add_key(name, *permissions)) for name in ("greedy", "modest")}
    offsets = [TopicPartition("input", n, 1, "x" * 4000) for n in range(50)]
    group = kafka_clients.consumer(cluster, "g", logins["modest"]).consumer_group_metadata()

    def hold(account, transactional_id, kilobytes):
        writer = transactional_producer(cluster, transactional_id, logins[account])
        begin(writer, "input").send_offsets_to_transaction(offsets[: kilobytes // 4], group, TIMEOUT)
        return writer

    with pytest.raises(KafkaException, match="POLICY_VIOLATION"):
        for number in range(40):
            hold("greedy", str(number), 200)
    # Two thirds of 8 MiB.
    assert number in range(22, 28)
    for kilobytes in (100, 52, 28, 16, 8, 4):
        with contextlib.suppress(KafkaException):
            hold("greedy", f"rest-{kilobytes}", kilobytes)
    with pytest.raises(KafkaException, match="greedy has used its quota"):
        for number in range(10):
            transactional_producer(cluster, f"empty-{number}", logins["greedy"])
    hold("modest", "0", 200).commit_transaction(TIMEOUT)
    assert re.search(r"aklight_quota_exceeded.*greedy.*transactions", cluster[1].http("/metrics").text)


@pytest.mark.parametrize("brokers", [1, 3])
def test_a_backup_has_each_transaction_completely_or_not_at_all(start_cluster, processes, aklight, tmp_path, brokers):
    def write_pair(writer, value):
        writer.begin_transaction()
        for partition in (0, partitions - 1):
            writer.produce("wide", value, partition=partition)
        writer.commit_transaction(TIMEOUT)

    # Several transactions fit between the copies of the first and the last partition.
    old = start_cluster(brokers, auth=True, kafka=True)
    archive = tmp_path / "backup.tar.gz"
    partitions = 150 // brokers**2
    create_topic(old, "wide", partitions)
    create_topic(old, "held")
    writer, holder = (transactional_producer(old, name, {"linger.ms": 0}) for name in ("writer", "holder"))
    begin(holder, "held", "aborted").abort_transaction()
    begin(holder, "held", "open")
    assert old[1].request("PRODUCE|held||after").startswith("ACK")
    write_pair(writer, "0")
    flags = ["--cluster", f"--cluster-secret-file={old.secret_file}", f"--http={old[1].host}:{old[1].http_port}"]
    flags = flags if brokers > 1 else [f"--dir={old[1].data_dir}"]
    backup = processes.start("backup", aklight, "backup", archive, *flags)
    numbers = itertools.count(1)
    while backup.poll() is None:
        write_pair(writer, str(next(numbers)))
    assert backup.returncode == 0
    for broker in old:
        broker.kill()
        shutil.rmtree(broker.data_dir)

    new = Cluster(processes, aklight, 1, kafka=True)
    new.has_auth = True
    new.key = old.key
    run(aklight, "restore", archive, f"--dir={new[1].data_dir}", *(["--node-id=1"] if brokers > 1 else []))
    new.start()
    transactional_producer(new, "holder")
    wait_for(lambda: payloads(new[1], "held") == ["after"])
    write_pair(transactional_producer(new, "writer"), "last")
    counts = wait_for(lambda: (it := collections.Counter(payloads(new[1], "wide")))["last"] == 2 and it)
    assert counts == dict.fromkeys(["0", *map(str, range(len(counts) - 1)), "last"], 2)


def test_open_and_aborted_transactions_stay_invisible_through_tiering_and_a_move(start_cluster, tmp_path):
    (objects := tmp_path / "objects").mkdir()
    cluster = start_cluster(3, f"--object-store={objects}", "--local-retention-size=1MiB", auth=True, kafka=True)
    create_topic(cluster, "logs", replicas=1)
    partition = lambda: next(iter(cluster)).http("/streams/logs").json()["partitions"][0]  # noqa: E731
    writer, holder = (transactional_producer(cluster, name) for name in ("writer", "holder"))
    expected = []

    def write_megabytes():
        for _ in range(20):
            aborted, committed = (random.randbytes(100_000).hex() for _ in range(2))
            begin(writer, "logs", aborted).abort_transaction()
            begin(writer, "logs", committed).commit_transaction()
            expected.append(committed)

    write_megabytes()
    begin(holder, "logs", "aborted after the move")
    write_megabytes()
    wait_for(lambda: partition()["remote_bytes"])
    source = partition()["leader"]
    cluster.add(4)
    cluster.admin("cluster", "decommission", source, "--yes")
    cluster.brokers.pop(source)
    broker = cluster[4]
    wait_for(lambda: payloads(broker, "logs") == expected[:20])
    uploaded = partition()["remote_bytes"]
    cluster.admin("transactions", "abort", "holder", "--yes")
    wait_for(lambda: partition()["remote_bytes"] > uploaded + 1_000_000, what="the rest is uploaded")
    assert payloads(broker, "logs") == expected and read_with_kcat(cluster, "logs") == expected


def is_coordinator(broker):
    """Sends DescribeGroups to one broker. A library would send it only to the coordinator."""
    token = f"\0root\0{broker.cluster.key}".encode()
    sasl_handshake = (17, 1, b"\0\5PLAIN")
    sasl_authenticate = (36, 0, struct.pack(">i", len(token)) + token)
    describe_groups = (15, 0, struct.pack(">ih1s", 1, 1, b"g"))
    with socket.create_connection((broker.host, broker.kafka_port), TIMEOUT) as connection:
        responses = connection.makefile("rb")
        for key, version, body in (sasl_handshake, sasl_authenticate, describe_groups):
            connection.sendall(struct.pack(">ihhih", 10 + len(body), key, version, 0, 0) + body)
            response = responses.read(int.from_bytes(responses.read(4)))
    _correlation_id, _groups, error_code = struct.unpack_from(">iih", response)
    return error_code == 0


# A change of the host's networks would abort the requests of the browsers in other tests.
@pytest.mark.exclusive
def test_brokers_that_cannot_reach_each_other_agree_on_one_coordinator(processes, aklight):
    with NamespaceNetwork() as network:
        cluster = Cluster(processes, aklight, 3, auth=True, network=network)
        cluster[1].start()
        cluster.has_kafka = True
        others = [cluster[2], cluster[3]]
        for broker in others:
            broker.start()
        cluster.wait_until_ready()
        # The leader of the metadata would coordinate, but it has no Kafka listener.
        wait_for(lambda: cluster.admin("cluster", "transfer-leader", "metadata", 1))
        run(*cluster[2].prefix, "ip", "route", "add", "blackhole", cluster[3].host)
        for broker in others:
            wait_for(lambda: sum("|alive" in line for line in broker.listing("CLUSTER")) == 2)
        coordinator = wait_for(lambda: next(filter(is_coordinator, others), None))
        others.remove(coordinator)
        assert not is_coordinator(others[0]) and is_coordinator(coordinator)
        run(*coordinator.prefix, "ip", "route", "add", "blackhole", cluster[1].host)
        run(*cluster[2].prefix, "ip", "route", "delete", "blackhole", cluster[3].host)
        wait_for(lambda: is_coordinator(others[0]) and not is_coordinator(coordinator))


def test_a_transaction_continues_after_the_removal_of_its_coordinator(start_cluster):
    cluster = start_cluster(3, auth=True, kafka=True)
    create_topic(cluster, "t", replicas=2)
    wait_for(lambda: cluster.admin("cluster", "transfer-leader", "metadata", 2))
    group = kafka_clients.consumer(cluster, "g", kafka_clients.login(cluster.key)).consumer_group_metadata()
    writer = transactional_producer(cluster, "w")

    def commit(offset):
        begin(writer, "t", offset).send_offsets_to_transaction([TopicPartition("t", 0, offset)], group, TIMEOUT)
        writer.commit_transaction(TIMEOUT)

    commit(1)
    cluster.admin("cluster", "decommission", 2, "--yes")
    assert cluster.brokers.pop(2).process.wait(TIMEOUT) == 1
    # librdkafka would wait for a coordinator that it has cached, and that this list lacks.
    assert sorted(writer.list_topics(timeout=TIMEOUT).brokers) == [1, 2, 3]
    commit(2)
    assert payloads(cluster[1], "t") == ["1", "2"]


def test_the_position_of_a_consumer_passes_aborted_records_at_the_end(start_cluster):
    """Stream processors restore their state until the position is the high watermark."""
    cluster = start_cluster(kafka=True)
    create_topic(cluster, "changelog")
    writer = transactional_producer(cluster, "app")
    reader = kafka_clients.consumer(cluster, "g")
    begin(writer, "changelog", 1).commit_transaction()
    begin(writer, "changelog", 2, 3).abort_transaction()
    reader.assign([partition := TopicPartition("changelog", 0)])
    assert kafka_clients.consume(reader, 1)[0].value() == b"1"
    wait_for(lambda: reader.poll(0.1) is None and reader.position([partition])[0].offset == 3)
    reader.close()


def test_the_threads_of_a_broker_share_few_arenas_of_the_allocator(start_cluster):
    """Each arena keeps the free memory of the checkpoints that it was used for, so more arenas take more memory."""
    cluster = start_cluster(1, kafka=True)
    begin(transactional_producer(cluster, "app"), "orders", 1).commit_transaction(TIMEOUT)
    # Each arena of glibc but the first is an anonymous mapping at a multiple of 64 MiB, followed by reserved space.
    maps = Path(f"/proc/{cluster[1].process.pid}/maps").read_text()
    arenas = re.findall(r"(?m)^\w+[048c]000000-\w+ rw-p .*\n\w+-\w+[048c]000000 ---p", maps)
    assert 1 <= len(arenas) <= max(2, os.cpu_count())


def test_a_transaction_commits_the_offsets_of_a_pattern(start_cluster):
    cluster = start_cluster(1, auth=True, kafka=True)
    writer = transactional_producer(cluster, "app")
    settings = kafka_clients.login(cluster.key)
    assert cluster[1].request("PRODUCE|sensors/a||21").startswith("ACK")

    def process_next(finish):
        reader = kafka_clients.consumer(cluster, "g", settings | {"enable.auto.commit": False})
        reader.subscribe(["sensors._all_"])
        [record] = kafka_clients.consume(reader, 1)
        offset = TopicPartition(record.topic(), record.partition(), record.offset() + 1)
        writer.begin_transaction()
        writer.send_offsets_to_transaction([offset], reader.consumer_group_metadata())
        finish(TIMEOUT)
        reader.close()
        return record.value()

    assert process_next(writer.abort_transaction) == process_next(writer.commit_transaction) == b"21"
    assert cluster[1].request("PRODUCE|sensors/a||22").startswith("ACK")
    assert process_next(writer.commit_transaction) == b"22"


def test_kafka_python_and_aiokafka_commit_abort_and_read_committed_records(start_cluster):
    cluster = start_cluster(1, auth=True, kafka=True)
    create_topic(cluster, "events")
    settings = {"bootstrap_servers": cluster.kafka_addresses, "security_protocol": "SASL_PLAINTEXT"}
    settings |= {"sasl_mechanism": "PLAIN", "sasl_plain_username": "root", "sasl_plain_password": cluster.key}
    reading = settings | {"isolation_level": "read_committed", "auto_offset_reset": "earliest"}
    writer = kafka.KafkaProducer(**settings, transactional_id="sync")
    writer.init_transactions()
    for value, end in ((b"aborted", writer.abort_transaction), (b"1", writer.commit_transaction)):
        writer.begin_transaction()
        writer.send("events", value).get(TIMEOUT)
        end()
    writer.close()

    async def session():
        async with aiokafka.AIOKafkaProducer(**settings, transactional_id="async") as writer:
            for value, offset, commits in ((b"2", 1, True), (b"aborted", 3, False)):
                await writer.begin_transaction()
                await writer.send_and_wait("events", value)
                await writer.send_offsets_to_transaction({aiokafka.TopicPartition("events", 0): offset}, "g")
                await (writer.commit_transaction() if commits else writer.abort_transaction())
        async with aiokafka.AIOKafkaConsumer("events", **reading, group_id="g") as reader:
            assert await reader.committed(aiokafka.TopicPartition("events", 0)) == 1
            assert [(await reader.getone()).value for _ in range(2)] == [b"1", b"2"]
            # The position passes the aborted record at the end.
            while await reader.position(aiokafka.TopicPartition("events", 0)) < 4:
                assert not await reader.getmany(timeout_ms=100)

    asyncio.run(asyncio.wait_for(session(), TIMEOUT))
    reader = kafka.KafkaConsumer("events", **reading, consumer_timeout_ms=TIMEOUT * 1000)
    assert [next(reader).value for _ in range(2)] == [b"1", b"2"]
    wait_for(lambda: not reader.poll(100) and reader.position(kafka.TopicPartition("events", 0)) == 4)
    reader.close()
