"""A soak test: hostile clients must not affect legitimate ones. Use optimized programs.

Three brokers, a producer, a consumer with a webhook and the web UI run on loopback. Hostile clients keep idle
connections on every port, subscribe and read nothing, subscribe with expensive patterns, store malformed records, and
send huge numbers. Meanwhile probes store 10 records/s, request /livez each second, and fire one alert per minute.
"""

import contextlib
import itertools
import json
import random
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPException

import pytest

from support import Connection, browser, run, wait_for
from support.receiver import Receiver

pytestmark = [pytest.mark.full, pytest.mark.exclusive]

ATTACK_SECONDS = 1800
# The memory of the brokers is measured after they have run for this long with full caches.
WARM_UP_SECONDS = 20
# An ACK waits until two brokers have synced, on a host that is loaded on purpose. Clients abandon a request after
# eight seconds.
ACK_SECONDS_MAX = 3
LIVEZ_SECONDS_MAX = 3
# Alerts are grouped for a second. The rest is for storing the record, evaluating the rule and calling the webhook.
ALERT_SECONDS_MAX = 15
SAMPLE_GAP_MS_MAX = 3000
MEMORY_RATIO_MAX = 1.5
# A broker accepts 4,096 clients. The attackers open more connections than that.
IDLE_CLIENTS = 4500
IDLE_HTTP_CLIENTS = 300
IDLE_PEERS = 500
U64_MAX = 2**64 - 1
MALFORMED_PAYLOADS = [
    '{"state":"firing","rule":"r","topic":5,"ts":1}',
    '{"ts":1e999,"value":95}',
    '{"ts":-1,"value":"x","unit":7}',
    '{"value":1e308,"ts":18446744073709551615}',
    '{"ts":1,"value":NaN}',
    '{"id":{},"image":[],"value":1}',
    '{"event":5,"last_cpu":"x","ts":{}}',
    '{"a":1,"a":2}',
    *("[" * 100_000, "x" * 100_000, "null", "[]", '""', "\\\\ud800"),
]
INTERPRETED_TOPICS = [
    "metrics/docker/evil/cpu",
    "metrics/docker/evil/web/state",
    "info/docker/evil/web",
    "events/docker/evil/web",
    "alerts/evil/metrics/docker/evil/cpu",
    "deliveries/evil/webhook",
]


def connect(port, timeout=5):
    return socket.create_connection(("127.0.0.1", port), timeout)


class Attacks:
    """Each method is one round of an attack, which ends early when `stop` is set."""

    def __init__(self, stop):
        self.stop = stop

    def repeat(self, attack, pause_seconds):
        while not self.stop.is_set():
            # A broker may refuse or close a hostile connection.
            with contextlib.suppress(OSError, ValueError):
                attack()
            self.stop.wait(pause_seconds)

    def idle(self, port, count, prefix=b""):
        with contextlib.ExitStack() as connections:
            with contextlib.suppress(OSError):
                for _ in itertools.takewhile(lambda _: not self.stop.is_set(), range(count)):
                    connections.enter_context(connect(port, 2)).sendall(prefix)
            self.stop.wait(20)

    def read_nothing(self, broker):
        with connect(broker.port) as subscriber, connect(broker.http_port) as event_stream:
            subscriber.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            subscriber.sendall(b"SUBSCRIBE|#\nFETCH|#|0|*|100000|0\n" * 3)
            event_stream.sendall(b"GET /messages/messages/topic/%23 HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            self.stop.wait(45)

    def expensive_patterns(self, broker):
        with broker.connect() as connection:
            for number in range(8192):
                connection.send(f"SUBSCRIBE|{'/'.join(random.choices('a+', k=12))}/x{number}")
            connection.socket.settimeout(1)
            for _ in itertools.takewhile(lambda _: not self.stop.is_set(), range(200)):
                connection.send(f"PRODUCE|{'/'.join('a' * 13)}|k|x")
                with contextlib.suppress(TimeoutError):
                    connection.socket.recv(1 << 16)

    def malformed_records(self, broker):
        with broker.connect() as connection:
            for topic, payload in itertools.product(INTERPRETED_TOPICS, MALFORMED_PAYLOADS):
                connection.request(f"PRODUCE|{topic}|k|{payload}")

    def huge_numbers(self, broker):
        for query in (
            f"history?match=fill&from=0&to={U64_MAX}&points=1",
            f"history?match=%23&from={U64_MAX}&to=0&points={U64_MAX}",
            f"last?match=%23&limit={U64_MAX}",
            "history?match=%23&from=-1&to=1e99&points=0",
        ):
            with contextlib.suppress(OSError, HTTPException):
                broker.http(f"/api/{query}", check=False, timeout=10)
        with broker.connect() as connection:
            connection.request("REGISTER_PRODUCER|evil")
            connection.send(
                f"PRODUCE_ONCE|{U64_MAX}|evil/once|k|x", "PRODUCE_ONCE|1|evil/once|k|x", f"ACK|evil|{U64_MAX}|0"
            )
            connection.send(f"PING|{'x' * 900_000}", f"FETCH|#|{U64_MAX}|0|{U64_MAX}|{U64_MAX}")
            self.stop.wait(2)

    def noise(self, port):
        http2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        with connect(port) as connection:
            connection.sendall(random.choice([random.randbytes(65536), http2 + random.randbytes(4096)]))

    def schedule(self, cluster):
        """Returns each attack with the seconds between its rounds."""
        one, two, three = cluster
        return [
            (partial(self.idle, one.port, IDLE_CLIENTS), 1),
            (partial(self.idle, one.http_port, IDLE_HTTP_CLIENTS), 1),
            (partial(self.idle, one.http_port, IDLE_HTTP_CLIENTS, b"GET /livez HTTP/1.1\r\nHost: x"), 1),
            (partial(self.idle, one.peer_port, IDLE_PEERS), 1),
            (partial(self.idle, two.port, IDLE_CLIENTS, b"PRODUCE|a|b|"), 1),
            (partial(self.malformed_records, two), 30),
            (partial(self.huge_numbers, one), 5),
            (partial(self.noise, two.peer_port), 0.5),
            (partial(self.noise, three.port), 0.5),
            *[(partial(self.read_nothing, one), 1)] * 8,
            *[(partial(self.expensive_patterns, one), 5)] * 4,
        ]


class Probes:
    """The legitimate clients."""

    def __init__(self, cluster, webhook, stop):
        self.cluster = cluster
        self.webhook = webhook
        self.stop = stop
        self.brokers = itertools.cycle(cluster)
        self.connection = None

    def repeat(self, probes, pause_seconds):
        """Runs the probes until `stop` is set, and returns the seconds that each run took."""
        durations = []
        while not self.stop.is_set():
            for probe in probes:
                started = time.monotonic()
                probe()
                durations.append(time.monotonic() - started)
            self.stop.wait(pause_seconds)
        return durations

    def store_record(self):
        """After a failure it connects to the next broker, as clients do."""

        def attempt():
            connection = self.connection or Connection(next(self.brokers).port, timeout=10)
            self.connection = None
            response = connection.request("PRODUCE|soak/probe|k|x")
            assert response.startswith("ACK|"), response
            self.connection = connection
            return True

        wait_for(attempt, what="a broker accepts a record", interval=0.01)

    def livez(self):
        self.cluster[1].http("/livez")

    def change_alert(self, value, state):
        previous_count = len(self.webhook.texts("/"))
        payload = json.dumps({"ts": int(time.time() * 1000), "value": value})
        run(self.cluster.program, "produce", "--brokers", self.cluster.addresses, "soak/alert", "k", payload)
        wait_for(
            lambda: any("soak-alert" in text and state in text for text in self.webhook.texts("/")[previous_count:]),
            what=f"the webhook is called with {state}",
        )


@pytest.fixture
def webhook():
    with Receiver("127.0.0.1") as server:
        yield server


def test_hostile_clients_do_not_affect_legitimate_ones(
    open_files_limit, start_cluster, processes, aklight, webhook, scaled
):
    cluster = start_cluster(3, default_timeouts=True)
    directory = processes.directory
    (directory / "rules.toml").write_text('[[rule]]\nname = "soak-alert"\nmatch = "soak/alert"\nfire = "> 80"\n')
    common = ["--id=legitimate", f"--brokers={cluster.addresses}"]
    producer = ["producer", *common, "--docker=off", f"--spool-dir={directory}/spool"]
    consumer = ["consumer", *common, f"--offsets-dir={directory}/offsets", f"--rules={directory}/rules.toml"]
    consumer += ["--patterns=soak/alert", "--group-wait=1s", f"--webhook-url={webhook.url}/"]
    daemons = [processes.start(command[0], aklight, *command) for command in (producer, consumer)]
    daemons += [broker.process for broker in cluster]

    def memory_mib():
        return sum(broker.process.memory("VmRSS") for broker in cluster) / 2**20

    stop = threading.Event()
    probes = Probes(cluster, webhook, stop)
    attacks = Attacks(stop)
    with browser.launch() as context, ThreadPoolExecutor(32) as pool:
        page = browser.open_page(context, cluster[1].url)
        browser.expect_connection(page, "live")
        # A new consumer starts at the end of the log, so it would miss an earlier alert.
        wait_for(lambda: len(cluster[1].listing("LAST|consumers/legitimate")) > 1, what="the consumer runs")
        try:
            fire_and_resolve = [partial(probes.change_alert, 95, "firing"), partial(probes.change_alert, 5, "resolved")]
            measurements = [
                ("ACK", ACK_SECONDS_MAX, pool.submit(probes.repeat, [probes.store_record], 0.1)),
                ("/livez", LIVEZ_SECONDS_MAX, pool.submit(probes.repeat, [probes.livez], 1)),
                ("alert", ALERT_SECONDS_MAX, pool.submit(probes.repeat, fire_and_resolve, 60)),
            ]
            # The caches of the newest records are full on any broker in use. 32 MiB fill those of `default`.
            with cluster[1].connect() as connection:
                for number in range(512):
                    assert connection.request(f"PRODUCE|soak/filling|{number}|{'x' * 65_000}").startswith("ACK|")
            # These records fill those of the built-in streams.
            for _ in range(20):
                attacks.malformed_records(cluster[1])
            time.sleep(WARM_UP_SECONDS)
            before_mib = memory_mib()
            attack_start_ms = time.time() * 1000
            attackers = [pool.submit(attacks.repeat, *attack) for attack in attacks.schedule(cluster)]
            page.wait_for_timeout(scaled(ATTACK_SECONDS) * 1000)
            browser.wait_for_js(page, "document.body.innerText.includes('legitimate')")
            # The broker evicts HTTP connections while the attackers fill its limit. The web UI retries those requests.
            page_errors = browser.unexpected_errors(page, browser.RECONNECT_ERRORS)
        finally:
            stop.set()
    for attacker in attackers:
        attacker.result()
    for name, _, future in measurements:
        print(f"{name}: {len(future.result())} times, {max(future.result()) * 1000:.0f} ms at most")
    assert [name for name, limit, future in measurements if max(future.result()) > limit] == []
    assert page_errors == []
    with cluster[3].connect() as connection:
        times = [json.loads(record.payload)["ts"] for record in connection.records("metrics/docker/legitimate/cpu")]
    times = sorted(ts for ts in times if ts >= attack_start_ms)
    assert max(later - earlier for earlier, later in itertools.pairwise(times)) <= SAMPLE_GAP_MS_MAX
    assert [daemon.args for daemon in daemons if daemon.poll() is not None] == []

    def memory_report():
        return f"the brokers use {memory_mib():.0f} MiB, and used {before_mib:.0f} MiB before the attack"

    wait_for(lambda: memory_mib() <= before_mib * MEMORY_RATIO_MAX, 120, what=memory_report)
    print(memory_report())
