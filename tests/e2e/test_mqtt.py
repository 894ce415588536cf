"""Tests MQTT with other projects' clients, against real brokers, some of which are killed.

The tests marked `full` use large sizes. `pytest -s` shows their measurements.
"""

import re
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from paho.mqtt.client import MQTTv311

from support import TIMEOUT, run, wait_for
from support.kafka_clients import kcat

DISCONNECT = b"\xe0\0"


@pytest.fixture
def broker(start_cluster):
    return start_cluster(kafka=True, mqtt=True)[1]


@pytest.fixture
def cluster(start_cluster):
    """Three brokers, which the test may kill."""
    return start_cluster(3, kafka=True, mqtt=True, default_timeouts=True)


def encode_string(value):
    return len(value).to_bytes(2) + value.encode()


def raw_connect(broker, client_id, expiry_seconds=0):
    """Connects without a library, which would need a thread for each client. Returns the socket."""
    body = encode_string("MQTT") + bytes([5, 0, 0, 0, 5, 0x11]) + expiry_seconds.to_bytes(4) + encode_string(client_id)
    connection = socket.create_connection(("127.0.0.1", broker.mqtt_port), TIMEOUT)
    connection.sendall(bytes([0x10, len(body)]) + body)
    connack = connection.recv(999)
    assert connack[0] == 0x20 and connack[3] == 0, connack
    return connection


def raw_subscribe(connection, topic_filter):
    body = bytes([0, 1, 0]) + encode_string(topic_filter) + b"\1"
    connection.sendall(bytes([0x82, len(body)]) + body)
    assert connection.recv(999)[-1] == 1


def raw_disconnect(connection):
    """Disconnects, and waits until the broker has closed the connection."""
    with connection:
        connection.sendall(DISCONNECT)
        connection.recv(1)


def memory_mb(broker):
    return broker.process.memory() / 1e6


def test_mosquitto_clients_work_in_each_version(broker):
    def mosquitto(program, *flags):
        return run(f"mosquitto_{program}", "-p", broker.mqtt_port, *flags, timeout=TIMEOUT)

    for version in ("31", "311", "5"):
        session = ["-V", version, "-c", "-i", version, "-q", 2, "-t", f"/v{version}/+"]
        mosquitto("sub", *session, "-E")
        for qos in range(3):
            mosquitto("pub", "-V", version, "-q", qos, "-t", f"/v{version}/a|b", "-m", qos)
            wait_for(lambda: broker.listing(f"LAST|%/v{version}/a%7Cb")[0].endswith(f"|{qos}"), what="it is stored")
        received = mosquitto("sub", *session, "-C", 3, "-F", "%t %q %p").splitlines()
        assert sorted(received) == [f"/v{version}/a|b {qos} {qos}" for qos in range(3)]
    mosquitto("pub", "-V", 5, "-q", 1, "-t", "p", "-m", "1", "-D", "publish", "user-property", "unit", "°C")
    assert kcat(broker.cluster, "-C", "-t", "p", "-e", "-f", "%h") == "unit=°C"
    for value in "12":
        assert broker.request(f"PRODUCE|metrics/docker/web/cpu||{value}").startswith("ACK")
    newest = mosquitto("sub", "-t", "$last/metrics/docker/+/cpu", "-C", 1, "-F", "%t %r %p")
    assert newest == "$last/metrics/docker/web/cpu 1 2\n"


@pytest.mark.parametrize("count", [5000, pytest.param(1_000_000, marks=pytest.mark.full)])
def test_an_offline_client_misses_nothing(broker, scaled, count):
    count = scaled(count)
    session = ["-p", broker.mqtt_port, "-c", "-i", "offline", "-q", 1, "-t", "missed/#"]
    run("mosquitto_sub", *session, "-E")
    values = "".join(f"{n:0100}\n" for n in range(count))
    kcat(broker.cluster, "-P", "-p", 0, "-t", "missed.a", input=values)
    # A new process shows the memory that the delivery needs, without what the writes have left allocated.
    assert broker.stop() == 0
    broker.cluster.start()
    before = peak = memory_mb(broker)
    with ThreadPoolExecutor() as pool:
        started = time.monotonic()
        received = pool.submit(run, "mosquitto_sub", *session, "-C", count)
        while not received.done():
            peak = max(peak, memory_mb(broker))
            time.sleep(0.02)
    assert received.result().split("\n") == values.split("\n")
    print(f"{count} messages in {time.monotonic() - started:.1f} s, memory of the broker +{peak - before:.1f} MB")


@pytest.mark.parametrize("kills", [3, pytest.param(15, marks=pytest.mark.full)])
def test_sessions_survive_kills_of_their_broker(cluster, mqtt_client, scaled, kills):
    # Both start at the same broker, and fail over together.
    reader = mqtt_client(cluster[1], "reader").subscribe("q/+", 2)
    writer = mqtt_client(cluster[1], "writer", version=MQTTv311)
    sent = 0
    downtimes = []
    stop = threading.Event()

    def write():
        nonlocal sent
        while not stop.wait(0.002):
            if 2 * sent - len(writer.acks) < 100:
                for qos in (1, 2):
                    writer.publish(f"q/{qos}", sent, qos)
                sent += 1

    thread = threading.Thread(target=write)
    thread.start()
    try:
        for _ in range(scaled(kills)):
            before = len(reader.messages)
            wait_for(lambda: len(reader.messages) > before + 200, what="messages arrive")
            broker = reader.broker
            connacks = len(reader.connacks)
            broker.kill()
            killed_at = time.monotonic()
            wait_for(lambda: len(reader.connacks) > connacks, what="the session has failed over")
            downtimes.append(reader.connacks[connacks].time - killed_at)
            broker.start()
            cluster.wait_until_ready()
    finally:
        stop.set()
        thread.join()
    wait_for(
        lambda: all(len(set(reader.numbers(f"q/{qos}"))) >= sent for qos in (1, 2)), what="all messages have arrived"
    )
    assert sorted(reader.numbers("q/2")) == list(range(sent))
    assert sorted(set(reader.numbers("q/1"))) == list(range(sent))
    assert all(connack.session_present for connack in reader.connacks[1:] + writer.connacks[1:])
    print(f"{len(downtimes)} kills, the session resumed after {min(downtimes):.2f} to {max(downtimes):.2f} s")
    print(f"{sent} messages each, {len(reader.numbers('q/1')) - sent} duplicates with QoS 1, none with QoS 2")


@pytest.mark.parametrize("qos", [0, 2])
def test_a_publisher_keeps_its_order_while_a_stream_claims_its_topics(start_cluster, mqtt_client, qos):
    cluster = start_cluster(3, mqtt=True)
    reader = mqtt_client(cluster[3], "reader").subscribe("edge/#", 1)
    writer = mqtt_client(cluster[2], "writer")
    sent = 0
    with ThreadPoolExecutor() as pool:
        created = pool.submit(cluster[1].http, "/streams", json={"name": "edge", "topics": ["edge/#"]})
        remaining = 200
        while remaining:
            wait_for(lambda: sent - len(reader.messages) < 50, what="messages arrive", interval=0.001)
            writer.publish(f"edge/{sent % 7}", sent, qos)
            sent = sent + 1
            remaining = remaining - created.done()
    assert created.result().status == 201
    wait_for(lambda: len(reader.messages) >= sent, what="all messages have arrived")
    assert reader.numbers() == list(range(sent))
    assert len(writer.connacks) == len(reader.connacks) == 1


def test_a_will_is_published_when_its_broker_is_killed(cluster, mqtt_client):
    subscriber = mqtt_client(cluster[2], "subscriber").subscribe("status/#", 1)
    device = mqtt_client(cluster[1], "device", will="status/device")
    mqtt_client(cluster[1], "graceful", will="status/graceful").close()
    # The broker has released the session when it closes the connection of the next client with that id.
    raw_disconnect(raw_connect(cluster[1], "graceful"))
    device.failover_enabled = False
    cluster[1].kill()
    killed_at = time.monotonic()
    wait_for(lambda: subscriber.messages, what="the will", interval=0.01)
    assert [(message.topic, message.payload) for message in subscriber.messages] == [("status/device", b"gone")]
    print(f"after {time.monotonic() - killed_at:.1f} s")


def test_a_shared_subscription_spans_brokers_and_loses_nothing(start_cluster, mqtt_client):
    # An election before the kill could repeat a message.
    cluster = start_cluster(3, mqtt=True)
    members = [mqtt_client(broker, f"member{broker.id}").subscribe("$share/g/work/#", 1) for broker in cluster]
    writer = mqtt_client(cluster[2], "writer")

    def numbers():
        return sorted(number for member in members for number in member.numbers())

    for n in range(900):
        writer.publish(f"work/{n % 7}", n, 1)
    wait_for(lambda: len(numbers()) >= 900, what="all messages have arrived")
    assert numbers() == list(range(900))
    assert all(member.messages for member in members)
    print("shares of 900 messages:", [len(member.messages) for member in members])
    members[0].failover_enabled = False
    cluster[1].kill()
    for n in range(900, 1200):
        writer.publish("work/later", n, 1)
    wait_for(lambda: set(numbers()) == set(range(1200)), what="the other members receive the rest")


@pytest.mark.full
def test_thousands_of_idle_connections_are_served(open_files_limit, start_cluster, scaled):
    # The broker keeps a little more than a third of its file descriptors, and divides the rest among its protocols.
    count = min(scaled(10_000), open_files_limit // 3 - 400)
    broker = start_cluster(1, f"--max-connections={max(count, 10_000)}", mqtt=True)[1]
    before = memory_mb(broker)
    with ThreadPoolExecutor(32) as pool:
        connections = list(pool.map(lambda n: raw_connect(broker, f"device{n}", 3600), range(count)))
        idle = memory_mb(broker)
        list(pool.map(lambda n: raw_subscribe(connections[n], f"devices/{n}/set"), range(count)))
    after = memory_mb(broker)
    assert broker.request(f"PRODUCE|devices/{count - 1}/set||on").startswith("ACK")
    assert connections[-1].recv(99).endswith(b"on")
    print(f"{before:.0f} MB before, {idle:.0f} MB with {count} sessions, {after:.0f} MB with a subscription each")


@pytest.mark.parametrize(
    ("count", "expiry_seconds", "settle_seconds"), [(200, 2, 0), pytest.param(100_000, 60, 20, marks=pytest.mark.full)]
)
def test_expired_sessions_leave_no_state(broker, scaled, count, expiry_seconds, settle_seconds):
    def connect_once(n):
        connection = raw_connect(broker, f"once-{n}", max(2, scaled(expiry_seconds)))
        raw_subscribe(connection, f"once/{n}")
        raw_disconnect(connection)

    def sessions():
        return int(re.search(r"aklight_client_states (\d+)", broker.http("/metrics").text)[1])

    before = memory_mb(broker)
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(connect_once, range(scaled(count))))
    stored = wait_for(sessions, what="the sessions are counted")
    peak = memory_mb(broker)
    wait_for(lambda: sessions() == 0, scaled(expiry_seconds) + 120, what="all sessions have expired")
    # The broker returns memory to the system only after a pause.
    time.sleep(scaled(settle_seconds))
    after = memory_mb(broker)
    assert broker.stop() == 0
    (checkpoint,) = broker.data_dir.glob("metadata.log/checkpoint*")
    assert b"once-" not in checkpoint.read_bytes()
    print(f"{stored} sessions after {scaled(count)} connections, then 0; {before:.0f}, {peak:.0f} and {after:.0f} MB")
    print(f"the checkpoint has {checkpoint.stat().st_size} bytes")


@pytest.mark.needs_option("paho")
def test_the_suite_of_eclipse_paho_passes(start_cluster, pytestconfig):
    # One test expects a limit of 60 s on the keep-alive.
    broker = start_cluster(1, "--mqtt-max-keepalive=60", mqtt=True)[1]
    directory = pytestconfig.getoption("paho") / "interoperability"
    passed = []
    failed = []
    for file in ("client_test.py", "client_test5.py"):
        source = (directory / file).read_text().replace("port = 1883", f"port = {broker.mqtt_port}")
        for name in re.findall(r"^\s+def (test\w+)", source, re.M):
            try:
                run(sys.executable, "-", f"Test.{name}", input=source, cwd=directory, timeout=60)
                passed.append(name)
            except (AssertionError, subprocess.TimeoutExpired):
                failed.append(name)
    print(f"{len(passed)} passed; failed: {failed}")
    assert passed
    # These two expect that an unauthenticated client lacks one permission.
    assert failed == ["test_subscribe_failure"] * 2


@pytest.mark.needs_option("mqtt_conformance")
@pytest.mark.exclusive
def test_the_suite_of_mqtt5_conformance_passes(broker, pytestconfig, tmp_path):
    description = tmp_path / "sut.toml"
    description.write_text(f"""
        name = "aklight"
        address = "mqtt://127.0.0.1:{broker.mqtt_port}"
        [capabilities]
        max_qos = 2
        retain_available = true
        wildcard_subscription_available = true
        subscription_identifier_available = true
        shared_subscription_available = true
        topic_alias_maximum = 64
        server_receive_maximum = 4096
        maximum_packet_size = 1048576
        assigned_client_id_supported = true
        [capabilities.transports]
        tcp = true
    """)
    # The suite's client loses a response that arrives before it has begun to wait, so the broker must not preempt it.
    command = ["taskset", "-c", 0, "chrt", "--fifo", 1, pytestconfig.getoption("mqtt_conformance").resolve()]
    output = run(*command, "--sut", description, check=False, timeout=None)
    summary = re.search(r"(\d+) passed; (\d+) failed; (\d+) ignored", output)
    assert summary and int(summary[1]) >= 0.95 * sum(map(int, summary.groups())), output[-3000:]
    print(summary[0], re.findall(r"(?m)^test (.*?) +[.]+ FAILED", output))
