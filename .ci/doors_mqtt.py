"""The cases of .ci/doors for MQTT clients."""
import re
import resource
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from paho.mqtt import client as paho
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from doors_site import case, run, slow, wait_for


class Client:
    """A client of Eclipse Paho that stays with its session, and connects to the next broker when its own fails."""

    def __init__(self, site, name, broker=1, will=None, version=paho.MQTTv5):
        self.received, self.connects, self.acks, self.subscribed = [], [], [], threading.Event()
        lasting = {} if version == paho.MQTTv5 else {"clean_session": False}
        self.paho = paho.Client(paho.CallbackAPIVersion.VERSION2, name, protocol=version, **lasting)
        self.paho.on_message = lambda _, __, message: self.received.append(message)
        self.paho.on_connect = lambda _, __, flags, code, ___: code == 0 and self.connects.append((time.monotonic(), flags.session_present))
        self.paho.on_publish = lambda _, __, id, code, ___: self.acks.append(code)
        self.paho.on_subscribe = lambda *_: self.subscribed.set()
        self.paho.on_disconnect = self.paho.on_connect_fail = lambda *_: self.move(site)
        self.paho.reconnect_delay_set(0.05, 0.05)
        if will:
            self.paho.will_set(will, "gone", 1)
        self.broker, self.moves = broker, True
        if version == paho.MQTTv5:
            lasting = {"clean_start": False, "properties": Properties(PacketTypes.CONNECT)}
            lasting["properties"].SessionExpiryInterval = 3600
        self.paho.connect("127.0.0.1", site.mqtt[broker], **(lasting if version == paho.MQTTv5 else {}))
        self.paho.loop_start()
        wait_for("CONNACK", lambda: self.connects)

    def move(self, site):
        if self.moves:
            self.broker = self.broker % len(site.mqtt) + 1
            self.paho._port = site.mqtt[self.broker]

    def subscribe(self, filter, qos):
        self.subscribed.clear()
        self.paho.subscribe(filter, qos)
        wait_for("SUBACK", self.subscribed.is_set)
        return self

    def numbers(self, topic=None):
        return [int(message.payload) for message in self.received if topic in (None, message.topic)]

    def end(self):
        self.paho.disconnect()
        self.paho.loop_stop()


def text(value):
    return len(value).to_bytes(2) + value.encode()


def bare(port, name, expiry=0):
    """Connects without a library, which would need a thread for each client. Returns the socket."""
    body = text("MQTT") + bytes([5, 0, 0, 0, 5, 0x11]) + expiry.to_bytes(4) + text(name)
    connection = socket.create_connection(("127.0.0.1", port), 60)
    connection.sendall(bytes([0x10, len(body)]) + body)
    answer = connection.recv(999)
    assert answer[0] == 0x20 and answer[3] == 0, answer
    return connection


def subscribe(connection, filter):
    body = bytes([0, 1, 0]) + text(filter) + b"\1"
    connection.sendall(bytes([0x82, len(body)]) + body)
    assert connection.recv(999)[-1] == 1


@case
def mosquitto_clients_work_in_each_version(site):
    site.start()
    port, line = ["-p", site.mqtt[1]], site.cluster.connect(1)
    for version in ("31", "311", "5"):
        session = [*port, "-V", version, "-c", "-i", version, "-q", 2, "-t", f"/v{version}/+"]
        run("mosquitto_sub", *session, "-E")
        for qos in range(3):
            run("mosquitto_pub", *port, "-V", version, "-q", qos, "-t", f"/v{version}/a|b", "-m", qos)
            wait_for("it is stored", lambda: line.listing(f"LAST|%/v{version}/a%7Cb")[0].endswith(f"|{qos}"))
        got = run("mosquitto_sub", *session, "-C", 3, "-F", "%t %q %p").splitlines()
        assert sorted(got) == [f"/v{version}/a|b {qos} {qos}" for qos in range(3)], got
    run("mosquitto_pub", *port, "-V", 5, "-q", 1, "-t", "p", "-m", "1", "-D", "publish", "user-property", "unit", "°C")
    assert run("kcat", "-b", site.bootstrap, "-C", "-t", "p", "-e", "-f", "%h") == "unit=°C"
    for value in "12":
        assert line.ask(f"PRODUCE|metrics/docker/web/cpu||{value}").startswith("ACK")
    newest = run("mosquitto_sub", *port, "-t", "$last/metrics/docker/+/cpu", "-C", 1, "-F", "%t %r %p")
    assert newest == "$last/metrics/docker/web/cpu 1 2\n", newest


@case
def a_sleeping_client_misses_nothing(site):
    site.start()
    count = 1_000_000 if site.is_full else 5000
    session = ["-p", site.mqtt[1], "-c", "-i", "sleeper", "-q", 1, "-t", "missed/#"]
    run("mosquitto_sub", *session, "-E")
    values = "".join(f"{n:0100}\n" for n in range(count))
    run("kcat", "-b", site.bootstrap, "-P", "-p", 0, "-t", "missed.a", stdin=values)
    # A new process shows the memory that the delivery needs, without what the writing has left behind.
    site.cluster.stop(1)
    site.start_one(1)
    site.settle()
    before = peak = site.memory_mb()
    with ThreadPoolExecutor() as pool:
        started, reading = time.monotonic(), pool.submit(run, "mosquitto_sub", *session, "-C", count, seconds=600)
        while not reading.done():
            peak = max(peak, site.memory_mb())
            time.sleep(0.02)
    assert reading.result() == values
    return f"{count} messages in {time.monotonic() - started:.1f} s, memory of the broker +{peak - before:.1f} MB"


@case
def sessions_survive_kills_of_their_broker(site):
    site.start(3)
    # Both are at the same broker, and move on together.
    reader, writer = Client(site, "reader").subscribe("q/+", 2), Client(site, "writer", version=paho.MQTTv311)
    sent, pauses, is_over = [0], [], threading.Event()

    def write():
        while not is_over.wait(0.002):
            if 2 * sent[0] - len(writer.acks) < 100:
                for qos in (1, 2):
                    writer.paho.publish(f"q/{qos}", str(sent[0]), qos)
                sent[0] += 1

    thread = threading.Thread(target=write, daemon=True)
    thread.start()
    for _ in range(15 if site.is_full else 3):
        before = len(reader.received)
        wait_for("messages flow", lambda: len(reader.received) > before + 200)
        broker, connects = reader.broker, len(reader.connects)
        site.kill(broker)
        killed = time.monotonic()
        wait_for("the session is at another broker", lambda: len(reader.connects) > connects)
        pauses.append(reader.connects[connects][0] - killed)
        site.start_one(broker)
        site.settle()
    is_over.set()
    thread.join()
    wanted = list(range(sent[0]))
    wait_for("all have come", lambda: len(set(reader.numbers("q/1"))) >= sent[0] <= len(set(reader.numbers("q/2"))))
    assert sorted(reader.numbers("q/2")) == wanted and sorted(set(reader.numbers("q/1"))) == wanted
    assert all(is_present for _, is_present in reader.connects[1:] + writer.connects[1:])
    reader.end()
    writer.end()
    return (f"{len(pauses)} kills, present again after {min(pauses):.2f} to {max(pauses):.2f} s; {sent[0]} messages each, "
            f"{len(reader.numbers('q/1')) - sent[0]} twice with QoS 1, none with QoS 2")


@case
def a_will_is_published_when_its_broker_dies(site):
    site.start(3)
    watcher, device = Client(site, "watcher", 2).subscribe("status/#", 1), Client(site, "device", 1, "status/device")
    polite = Client(site, "polite", 1, "status/polite")
    polite.end()
    # The broker has released the session when it closes the connection of the next client with that id.
    with bare(site.mqtt[1], "polite") as again:
        again.sendall(b"\xe0\0")
        again.recv(1)
    device.moves = False
    site.kill(1)
    killed = time.monotonic()
    wait_for("the will", lambda: watcher.received)
    assert [(message.topic, message.payload) for message in watcher.received] == [("status/device", b"gone")]
    watcher.end()
    device.end()
    return f"after {time.monotonic() - killed:.1f} s"


@case
def a_shared_subscription_spans_brokers_and_loses_nothing(site):
    site.start(3)
    members = [Client(site, f"member{broker}", broker).subscribe("$share/g/work/#", 1) for broker in (1, 2, 3)]
    writer = Client(site, "writer", 2)

    def numbers():
        return sorted(number for member in members for number in member.numbers())

    for n in range(900):
        writer.paho.publish(f"work/{n % 7}", str(n), 1)
    wait_for("all have come", lambda: len(numbers()) >= 900)
    shares = [len(member.received) for member in members]
    assert numbers() == list(range(900)) and min(shares) > 0, shares
    members[0].moves = False
    site.kill(1)
    for n in range(900, 1200):
        writer.paho.publish("work/later", str(n), 1)
    wait_for("the others get the rest", lambda: set(numbers()) == set(range(1200)))
    for client in [*members, writer]:
        client.end()
    return f"shares of 900 messages: {shares}"


@slow
def idle_connections_take_little_memory(site):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    # The broker divides its files among its protocols, and keeps some hundred for itself.
    count = min(10_000, resource.getrlimit(resource.RLIMIT_NOFILE)[1] // 2 - 400)
    site.start(1, "--max-connections", "10000", doors=["mqtt"])
    before = site.memory_mb()
    with ThreadPoolExecutor(32) as pool:
        held = list(pool.map(lambda n: bare(site.mqtt[1], f"device{n}", 3600), range(count)))
        idle = site.memory_mb()
        list(pool.map(lambda n: subscribe(held[n], f"devices/{n}/set"), range(count)))
    after, line = site.memory_mb(), site.cluster.connect(1)
    line.ask(f"PRODUCE|devices/{count - 1}/set||on")
    assert held[-1].recv(99).endswith(b"on")
    return f"{before:.0f} MB before, {idle:.0f} MB with {count} connections and sessions, {after:.0f} MB with a subscription each"


@case
def client_ids_that_came_once_leave_nothing_behind(site):
    count, expiry = (100_000, 60) if site.is_full else (200, 2)
    site.start()

    def visit(n):
        with bare(site.mqtt[1], f"once-{n}", expiry) as connection:
            subscribe(connection, f"once/{n}")
            connection.sendall(b"\xe0\0")
            connection.recv(1)

    def states():
        return int(re.search(r"aklight_client_states (\d+)", site.get(1, "/metrics"))[1])

    before = site.memory_mb()
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(visit, range(count)))
    wait_for("the sessions are counted", states)
    most, peak = states(), site.memory_mb()
    wait_for("all sessions have expired", lambda: states() == 0, 120)
    if site.is_full:
        # The broker returns memory to the system after a pause.
        time.sleep(20)
    after = site.memory_mb()
    site.cluster.stop(1)
    (checkpoint,) = Path(site.folder).glob("broker1/metadata.log/checkpoint*")
    assert b"once-" not in checkpoint.read_bytes()
    return f"{most} sessions at the end of {count} visits, then 0; {before:.0f}, {peak:.0f} and {after:.0f} MB; checkpoint {checkpoint.stat().st_size} bytes"


@case(when=lambda options: options.paho)
def the_tests_of_eclipse_paho_pass(site):
    # One test expects a limit of 60 s on the keep-alive. Two expect that a client without a login lacks one right.
    site.start(1, "--mqtt-max-keepalive", "60")
    folder, failed, count = Path(site.options.paho) / "interoperability", [], 0
    for file in ("client_test.py", "client_test5.py"):
        source = (folder / file).read_text().replace("port = 1883", f"port = {site.mqtt[1]}")
        for name in re.findall(r"^\s+def (test\w+)", source, re.M):
            try:
                ran = subprocess.run([sys.executable, "-", f"Test.{name}"], input=source, cwd=folder, text=True, capture_output=True, timeout=60)
                has_passed = ran.returncode == 0
            except subprocess.TimeoutExpired:
                has_passed = False
            count, failed = count + 1, failed + ([] if has_passed else [name])
    assert failed == ["test_subscribe_failure"] * 2, failed
    return f"{count - len(failed)} of {count}; failed: {failed}"


@case(when=lambda options: options.conformance)
def the_tests_of_mqtt5_conformance_pass(site):
    site.start()
    description = Path(site.folder) / "sut.toml"
    available = ("retain", "wildcard_subscription", "subscription_identifier", "shared_subscription")
    description.write_text("\n".join([
        f'name = "aklight"\naddress = "mqtt://127.0.0.1:{site.mqtt[1]}"\n[capabilities]\nmax_qos = 2',
        *(f"{name}_available = true" for name in available),
        "topic_alias_maximum = 64\nserver_receive_maximum = 4096\nmaximum_packet_size = 1048576",
        "assigned_client_id_supported = true\n[capabilities.transports]\ntcp = true\n",
    ]))
    # The suite's client loses an answer that arrives before it has begun to wait. So the broker must not preempt it.
    command = ["taskset", "-c", "0", "chrt", "--fifo", "1", site.options.conformance, "--sut", description]
    ran = subprocess.run(command, capture_output=True, text=True)
    summary = re.search(r"(\d+) passed; (\d+) failed; (\d+) ignored", ran.stdout)
    assert summary and int(summary[1]) >= 0.95 * sum(map(int, summary.groups())), ran.stdout[-3000:] + ran.stderr[-300:]
    return f"{summary[0]}: {re.findall(r'(?m)^test (.*?) +[.]+ FAILED', ran.stdout)}"
