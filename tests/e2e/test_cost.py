"""Checks compressed batches, and the costs that do not depend on the host's speed: bytes and the number of syncs.

tools/bench/scripts/cost.py measures the same workloads beside other systems.
"""

import json
import random
import re
import signal
import time

import confluent_kafka
import pytest
import snappy
import zstandard

from support import Cluster, kafka_clients, wait_for
from support.fleet import FAILED, Agent, Host, batch_line
from support.flood import SMALL_RETENTION, SMALL_SEGMENTS
from support.prometheus import remote_write

shares_cluster = pytest.mark.xdist_group("cost")
INTERVAL_MS = 2000


@pytest.fixture(scope="module")
def cluster(module_processes, aklight):
    flags = ["--self-scrape-interval=0", "--compression=none"]
    return Cluster(module_processes, aklight, 1, *flags, auth=True, kafka=True, mqtt=True).start()


def partitions(cluster, stream):
    return cluster[1].http(f"/streams/{stream}").json()["partitions"]


def log_bytes(cluster, stream):
    """Returns the bytes that the first broker has written to a stream's segments, without the preallocated space."""
    logs = [cluster[1].data_dir / f"partition_{partition['id']}.log" for partition in partitions(cluster, stream)]
    return sum(len(file.read_bytes().rstrip(b"\0")) for log in logs for file in log.glob("*.log"))


def send_measurements(agents, count):
    start_ms = int(time.time() * 1000) - count * INTERVAL_MS
    for time_ms in range(start_ms, start_ms + count * INTERVAL_MS, INTERVAL_MS):
        for agent in agents:
            agent.send(time_ms)
    for agent in agents:
        agent.wait()
    return start_ms


@shares_cluster
def test_a_measurement_takes_few_bytes_and_each_protocol_reads_it(cluster, mqtt_client):
    subscriber = mqtt_client(cluster[1], "reader", key=cluster.key)
    subscriber.subscribe("metrics/docker/host1/cpu", 1)
    agent = Agent(Host(1, 30, INTERVAL_MS), cluster[1].port, cluster.key)
    start_ms = send_measurements([agent], 9)

    twin = Host(1, 30, INTERVAL_MS)
    remote_write_bytes = sum(len(snappy.compress(twin.write_request(start_ms))) for _ in range(9))
    assert agent.sent_bytes < 0.5 * remote_write_bytes
    assert log_bytes(cluster, "containers") < 1.2 * agent.sent_bytes

    twin = Host(1, 30, INTERVAL_MS)
    commands = b"".join(twin.commands(start_ms + n * INTERVAL_MS) for n in range(9)).decode()
    sent = [tuple(line.split("|")[2:]) for line in commands.splitlines()]
    assert [(record.topic, record.key, record.payload) for record in cluster[1].records("+/docker/#")] == sent

    cpu = [payload for topic, _, payload in sent if topic == "metrics/docker/host1/cpu"]
    reader = kafka_clients.consumer(cluster, "reader", kafka_clients.login(cluster.key))
    reader.subscribe(["metrics.docker.host1.cpu"])
    assert [record.value().decode() for record in kafka_clients.consume(reader, 9)] == cpu
    reader.close()
    wait_for(lambda: [message.payload.decode() for message in subscriber.messages] == cpu)
    assert cluster[1].values('count(container_memory_working_set_bytes{host="host1"})') == [30]


@shares_cluster
def test_a_bad_batch_is_refused_whole(cluster):
    good = b"PRODUCE|refused/a||1\n" * 50
    without_size = zstandard.ZstdCompressor(write_content_size=False).compress(b"PRODUCE|refused/a||1\n")
    batches = {
        batch_line(good)[:-5] + b"\n": "bad_command",
        batch_line(good + b"FETCH|#|0\n"): "bad_command",
        batch_line(good + b"PRODUCE|refused/a||unfinished"): "bad_command",
        batch_line(good + batch_line(good)): "bad_command",
        b"BATCH|" + without_size.replace(b"\n", b"\\n").replace(b"|", b"\\p") + b"\n": "bad_command",
        batch_line(good * 200): "too_large",
        batch_line(good + b"PRODUCE|refused/a||" + bytes(100 << 20) + b"\n"): "too_large",
    }
    with cluster[1].connect() as connection:
        for line, code in batches.items():
            connection.socket.sendall(line)
            assert connection.receive().startswith(f"ERR|{code}|no record of this batch is stored")
        assert connection.records("refused/#") == []

    # Permissions apply to each record, as without a batch.
    with cluster[1].connect(key=cluster.key_with("narrow", "write allowed/#")) as connection:
        connection.socket.sendall(batch_line(b"PRODUCE|refused/a||1\nPRODUCE|allowed/a||1\n"))
        assert [connection.receive().split("|")[:2] for _ in range(3)] == [
            ["OK"],
            ["ERR", "forbidden"],
            ["ACK", "allowed/a"],
        ]


def test_batches_that_wait_for_their_replies_take_little_memory(start_cluster):
    cluster = start_cluster(auth=True)
    cluster[1].limit_memory(1 << 30)
    before = cluster[1].process.memory("VmHWM")
    with cluster[1].connect(key=cluster.key_with("reader", "read x/#")) as connection:
        connection.send("FETCH|x/#|0|0|1|1000")
        connection.socket.sendall(batch_line(b"PRODUCE|x||" + b"x" * 2_000_000 + b"\n") * 100)
        assert [connection.receive()[:3] for _ in range(201)] == ["END", *["OK", "ERR"] * 100]
    assert cluster[1].process.memory("VmHWM") - before < 50 << 20


@shares_cluster
def test_a_batch_with_a_duplicate_is_still_stored_compressed(cluster):
    cluster.add_stream("repeats", "repeats")
    with cluster[1].connect() as connection:
        assert connection.request("REGISTER_PRODUCER|repeater") == "OK"
        for sequence in (2, 3):
            commands = f"PRODUCE_ONCE|1|repeats||first\nPRODUCE_ONCE|{sequence}|repeats||{'x' * 100_000}\n"
            connection.socket.sendall(batch_line(commands.encode()))
            assert [connection.receive()[:3] for _ in range(3)] == ["OK", "ACK", "ACK"]
        assert len(connection.records("repeats")) == 3
    assert log_bytes(cluster, "repeats") < 1000


@shares_cluster
@pytest.mark.parametrize("codec", kafka_clients.CODECS[1:])
def test_a_kafka_batch_is_stored_and_fetched_as_it_was_produced(cluster, codec):
    statistics = {}

    def settings(name):
        record = {"stats_cb": lambda text: statistics.update({name: json.loads(text)}), "statistics.interval.ms": 50}
        return kafka_clients.login(cluster.key) | record

    values = kafka_clients.json_records(2000)
    cluster.add_stream(codec, codec)
    batching = {"compression.type": codec, "batch.num.messages": 250, "linger.ms": 5000, "enable.idempotence": True}
    writer = kafka_clients.producer(cluster, settings("producer") | batching)
    writer.list_topics(codec)
    for value in values:
        writer.produce(codec, value, partition=0)
    assert writer.flush(90) == 0
    reader = kafka_clients.consumer(cluster, codec, settings("consumer"))
    reader.assign([confluent_kafka.TopicPartition(codec, 0, 0)])
    assert [record.value() for record in kafka_clients.consume(reader, len(values))] == values

    def is_reported():
        writer.poll(0)
        reader.poll(0)
        return len(statistics) == 2 and statistics["producer"]["txmsgs"] == statistics["consumer"]["rxmsgs"] == 2000

    wait_for(is_reported)
    produced = statistics["producer"]["tx_bytes"]
    assert produced < sum(map(len, values)) / 2
    assert statistics["consumer"]["rx_bytes"] < 1.1 * produced
    assert log_bytes(cluster, codec) < 1.1 * produced

    # The deleted records of a batch must not be sent, and the others keep their offsets.
    cluster[1].http(f"/streams/{codec}/records?before=110", method="DELETE")
    reader.assign([confluent_kafka.TopicPartition(codec, 0, confluent_kafka.OFFSET_BEGINNING)])
    records = kafka_clients.consume(reader, len(values) - 110)
    assert [(record.offset(), record.value()) for record in records] == [*enumerate(values)][110:]
    reader.close()
    [partition] = partitions(cluster, codec)
    assert cluster[1].listing(f"FETCH|{codec}|300|{partition['id']}|1|0")[0].endswith(values[300].decode())


@shares_cluster
def test_a_sample_of_remote_write_takes_few_bytes_in_the_log(cluster):
    rng = random.Random(1)
    now_ms = int(time.time() * 1000)
    labels = {"__name__": "cpu_seconds_total", "job": "node", "instance": "a"}
    series = [
        (labels | {"cpu": str(cpu), "mode": mode}, [(now_ms, rng.randrange(10**7) / 100)])
        for cpu in range(250)
        for mode in ("idle", "iowait", "system", "user")
    ]
    before = log_bytes(cluster, "series")
    remote_write(cluster[1].url, series, cluster.key)
    # Prometheus 3 writes 8.7 bytes.
    assert 0 < (log_bytes(cluster, "series") - before) / len(series) < 12


def test_a_measurement_of_the_producer_causes_one_sync(start_cluster, processes, aklight):
    broker = start_cluster()[1]
    [partition] = partitions(broker.cluster, "containers")
    trace = processes.directory / "trace"
    flags = ["-f", "-y", "-e", "trace=fsync,fdatasync", "-o", trace, "-p", broker.process.pid]
    strace = processes.start("strace", "strace", *flags)
    wait_for(lambda: "attached" in strace.output())

    flags = [f"--brokers={broker.address}", "--id=here", "--interval=2s", f"--spool-dir={processes.directory}/spool"]
    producer = processes.start("producer", aklight, "producer", "--docker=off", *flags)
    wait_for(lambda: len(broker.records("metrics/docker/here/cpu")) >= 8)
    assert producer.stop() == 0
    strace.stop(signal.SIGINT)

    # Each collector that wrote by itself would cause a sync of its own. The start and the end cause a few more.
    syncs = len(re.findall(rf"partition_{partition['id']}\.log/", trace.read_text()))
    measurements = len(broker.records("metrics/docker/here/cpu"))
    assert measurements / 2 < syncs <= measurements + 4


def test_samples_of_containers_spread_over_the_brokers_and_evict_nothing_else(start_cluster):
    cluster = start_cluster(3, *SMALL_SEGMENTS, SMALL_RETENTION)
    for topic in ("orders/first", "history/events/docker/host0/web"):
        assert cluster[1].request(f'PRODUCE|{topic}|key|{{"value":1}}').startswith("ACK")
    # The last sample of a silent host outlives the retention, unless it is too large to be one.
    for host, payload in (("silent", '{"value":1}'), ("large", "x" * 1000)):
        assert cluster[1].request(f"PRODUCE|metrics/docker/{host}/cpu||{payload}").startswith("ACK")
    agents = [Agent(Host(n, 30, INTERVAL_MS), cluster[1].port, compresses=False) for n in range(12)]

    def has_deleted_samples():
        send_measurements(agents, 2)
        return partitions(cluster, "containers")[0]["start"] > 0

    cluster[1].http("/streams/containers", json={"retention_bytes": 2 << 20}, method="PATCH")
    wait_for(has_deleted_samples, interval=1)
    assert len(cluster[1].records("orders/#")) == 1
    assert [len(cluster[1].listing(f"LAST|metrics/docker/{host}/cpu")) for host in ("silent", "large")] == [2, 1]
    assert len(cluster[1].records("history/events/docker/#")) == 1

    cluster.add(4)
    wait_for(lambda: len(partitions(cluster, "containers")) == 4)
    cluster.wait_until_balanced()
    start_ms = send_measurements(agents, 1)
    newest = [line.split("|") for line in cluster[1].listing("LAST|metrics/docker/+/+/cpu")[:-1]]
    assert {json.loads(fields[5])["ts"] for fields in newest} == {start_ms}
    placed = {(fields[1].split("/")[2], fields[3]) for fields in newest}
    assert len(placed) == len(agents) and len({partition for _, partition in placed}) > 2


def test_a_label_makes_the_consumer_read_a_further_metric(start_cluster, webhook):
    cluster = start_cluster(auth=True)
    consumer = cluster.start_consumer(webhook.url)
    wait_for(lambda: "alerting active" in consumer.output())
    assert "metrics/docker/#" not in consumer.output() and "/pids" not in consumer.output()

    # The only sample follows the label at once.
    info = {"value": 1, "unit": "present", "id": "a1", "aklight.alert.pids": "> 100"}
    with cluster[1].connect() as connection:
        connection.send(
            f"PRODUCE|info/docker/nas/web|nas/web|{json.dumps(info)}",
            'PRODUCE|metrics/docker/nas/web/pids|nas/web|{"value":500,"interval_ms":5000}',
        )
        wait_for(lambda: any("Container pids" in request.text for request in webhook.requests))


def test_a_consumer_whose_key_covers_some_containers_alerts_for_them(start_cluster, processes, webhook):
    cluster = start_cluster(auth=True)
    readable = ("metrics/docker/+/web/#", "info/docker/#", "events/docker/#", "actions/#", "consumers/#", "alerts/#")
    writable = ("consumers/#", "alerts/#", "deliveries/#", "history/alerts/#")
    permissions = [*(f"read {pattern}" for pattern in readable), *(f"write {pattern}" for pattern in writable)]
    key = cluster.key_with("team", *permissions, "consumer team", "producer *")
    flags = [f"--brokers={cluster.addresses}", f"--offsets-dir={processes.directory}/offsets", "--group-wait=0s"]
    environment = {"AKLIGHT_KEY": key, "AKLIGHT_WEBHOOK_URL": webhook.url}
    processes.start("consumer", cluster.program, "consumer", "--id=team", *flags, env=environment)

    def is_notified():
        cluster[1].request(f"PRODUCE|metrics/docker/nas/web/state|nas/web|{{{FAILED}}}")
        return any("container-failed" in request.text for request in webhook.requests)

    wait_for(is_notified, interval=0.5)
