"""Attacks the five ports of a broker that requires authentication, without a credential. Use optimized programs.

The attackers send valid requests, mutated requests and noise, in plain text and inside TLS, and keep connections open
in the middle of a request. The tests share one broker, so that its memory and its log include the failed logins.
"""

import collections
import random
import socket
import ssl
import statistics
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support import Cluster

pytestmark = [pytest.mark.full, pytest.mark.exclusive]

LOGINS = 1000
ATTACK_SECONDS = 600
REQUEST_SECONDS_MAX = 30
ONE_PORT_MIB_MAX = 64
ALL_PORTS_MIB_MAX = 128
# Startup logs about ten lines. Attackers add to them only on the ports of Kafka and MQTT, whose clients often show no
# errors themselves: at most one line in ten seconds for each.
STARTUP_LINES_MAX = 20
LINES_PER_MINUTE_MAX = 12
# The medians of the two kinds of login may differ by this fraction. Skipping the hash would make one of them 99 %
# shorter.
LOGIN_DIFFERENCE_MAX = 0.02
# The attackers keep this many connections open on each port. Five times as many must fit into `ulimit -n`.
OPEN_CONNECTIONS_MAX = 3500
EXTREMES = [b"0", b"-1", b"4294967295", b"18446744073709551615", b"9" * 40, b"\xff" * 4, b"\x7f\xff\xff\xff", b"\0" * 8]
TOKEN = b"eyJhbGciOiJFZERTQSIsImtpZCI6IngifQ.eyJzdWIiOiJyb290In0." + b"A" * 86

unverified_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
unverified_tls.check_hostname = False
unverified_tls.verify_mode = ssl.CERT_NONE


def tls_inputs():
    """Returns a ClientHello, and the beginning of a long handshake message, which a server must buffer."""
    hello = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        unverified_tls.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="broker.aklight.invalid").do_handshake()
    header = b"\x16\x03\x01\x40\x00"
    return [hello.read(), header + b"\x01\x00\xff\x00" + b"\3" * 16380 + (header + b"\3" * 16384) * 2]


def http_inputs(routes):
    sigv4 = (
        b"Authorization: AWS4-HMAC-SHA256 Credential=root/20260101/r/s/aws4_request, SignedHeaders=host, "
        b"Signature=" + b"0" * 64 + b"\r\nX-Amz-Date: 20260101T000000Z\r\n"
    )
    headers = [
        b"",
        b"Authorization: Bearer " + TOKEN + b"\r\n",
        b"Authorization: Basic cm9vdDp4\r\n",
        b"Cookie: aklight_x=" + TOKEN + b"\r\n",
        b"Transfer-Encoding: chunked\r\n",
        sigv4,
        b"X: " + b"x" * 70000 + b"\r\n",
    ]
    bodies = [
        b"42",
        b'{"username":"ada","password":"a wrong password"}',
        b'{"token":"' + TOKEN + b'"}',
        b"[" * 3000,
        b"grant_type=client_credentials&client_id=root&client_secret=x",
    ]
    requests = [
        b"%s %s?match=%%23 HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n%sContent-Length: %d\r\n\r\n%s"
        % (method.upper().encode(), path.replace("{", "").replace("}", "").encode(), header, len(body), body)
        for path, methods in routes.items()
        for method in methods
        for header in headers
        for body in bodies
    ]
    post = b"POST %s HTTP/1.1\r\nHost: x\r\n%s\r\n\r\n%s"
    large = [
        post % (b"/", sigv4 + b"Content-Length: 3000000", b"x" * 3_000_000),
        post % (b"/auth/login", b"Transfer-Encoding: chunked", (b"1" + b" " * 8000 + b"\r\nx\r\n") * 400),
    ]
    return requests + tls_inputs() * (len(requests) // 8) + large * (len(requests) // 50)


def kafka_request(api_key, version, body):
    return struct.pack(">ihhih", 10 + len(body), api_key, version, 1, 0) + body


def corpus(routes):
    """Returns, for each port, the inputs that the attackers mutate."""
    line = [
        b"AUTH|root." + b"A" * 40 + b"\nPRODUCE|attack||1\n",
        b"AUTH|" + TOKEN + b"\n",
        b"PRODUCE|attack||1\n",
        b"SUBSCRIBE|#\nFETCH|#|0|*|1000|300000\n",
        b"PRODUCE_WITH|a=%ff|attack|k|" + b"x" * 70000,
    ]
    http2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
    peer = [http2, http2 + b"\xff\xff\xff\1\4\0\0\0\1" + b"\x82" * 70000]
    # ApiVersions, a login with SASL/PLAIN, Metadata without a login, and the longest frame allowed before a login.
    kafka = [
        kafka_request(18, 0, b""),
        kafka_request(17, 1, b"\0\5PLAIN") + kafka_request(36, 0, b"\0\0\0\7\0root\0x"),
        kafka_request(3, 1, b"\xff" * 4),
        kafka_request(36, 0, b"\0" * 32700),
    ]
    # CONNECT with a password and a message after it, and the longest CONNECT.
    mqtt = [
        b"\x10\x16\0\4MQTT\4\xc2\0\0\0\1c\0\4root\0\1x\x30\x09\0\6attack1",
        b"\x10\x80\xff\1\0\4MQTT\5" + b"\0" * 32633,
    ]
    tls = tls_inputs()
    return {
        "line": line + tls,
        "http": http_inputs(routes),
        "peer": peer + tls,
        "kafka": kafka + tls,
        "mqtt": mqtt + tls,
    }


def mutate(rng, data):
    data = bytearray(data)
    for _ in range(rng.choice([0, 1, 1, 2, 8])):
        index = rng.randrange(min(len(data), rng.choice([16, 300, 1 << 20])) + 1)
        length = rng.choice([0, 1, 1, 4, 40, len(data)])
        noise = rng.randbytes(rng.choice([1, 1, 4, 200]))
        data[index : index + length] = rng.choice([noise, rng.choice(EXTREMES), b"", data[index : index + 40] * 100])
    return bytes(data)


def attack(rng, port, inputs, stop):
    """Attacks a port until `stop` is set, and returns the number of connections."""
    kept_open = collections.deque()
    count = 0
    while not stop.is_set():
        count += 1
        connection = socket.socket()
        # A reset frees the local port at once. Otherwise the attacker would run out of ports.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.settimeout(0.2)
        try:
            connection.bind((f"127.0.1.{rng.randrange(1, 250)}", 0))
            connection.connect(("127.0.0.1", port))
            if rng.random() < 0.2:
                connection = unverified_tls.wrap_socket(connection)
            data = mutate(rng, rng.choice(inputs))
            if rng.random() < 0.5:
                connection.sendall(data[: -rng.choice([1, 1, 40])])
                kept_open.append(connection)
                connection = kept_open.popleft() if len(kept_open) > OPEN_CONNECTIONS_MAX else None
            else:
                connection.sendall(data)
                connection.settimeout(0.005)
                connection.recv(4096)
        except OSError:
            pass
        if connection:
            connection.close()
    return count


@pytest.fixture(scope="module")
def broker(open_files_limit, module_processes, aklight):
    """A broker with the user `ada`."""
    cluster = Cluster(module_processes, aklight, 1, "--max-logins=100000", auth=True, kafka=True, mqtt=True)
    # A single broker opens its peer port only if --peers is given.
    broker = cluster.start(f"--peers=1@127.0.0.1:{cluster[1].peer_port}")[1]
    assert broker.http("/auth/register", json={"username": "ada", "password": "correct horse"}).status == 201
    return broker


def test_the_time_of_a_failed_login_does_not_reveal_whether_the_user_exists(broker, scaled):
    milliseconds = {"ada": [], "eve": []}
    # With fewer logins, the medians would differ by chance.
    for _ in range(max(200, scaled(LOGINS))):
        for name in random.sample(list(milliseconds), 2):
            form = {"username": name, "password": "a wrong password"}
            started = time.perf_counter()
            response = broker.http("/auth/login", json=form, key=None, check=False)
            milliseconds[name].append((time.perf_counter() - started) * 1000)
            assert response.status == 401
    for name, times in milliseconds.items():
        print(
            f"{len(times)} logins of {name}: quartiles",
            *(f"{quartile:.2f}" for quartile in statistics.quantiles(times)),
            "ms",
        )
    known, unknown = map(statistics.median, milliseconds.values())
    assert abs(known / unknown - 1) <= LOGIN_DIFFERENCE_MAX


def test_attackers_store_nothing_and_exhaust_nothing(broker, scaled, pytestconfig):
    seconds = scaled(ATTACK_SECONDS)
    seed = pytestconfig.getoption("seed") or random.randrange(1 << 32)
    print("seed", seed)
    ports = {"line": broker.port} | {
        name: getattr(broker, f"{name}_port") for name in ("http", "peer", "kafka", "mqtt")
    }
    if only := pytestconfig.getoption("attack_port"):
        ports = {only: ports[only]}
    inputs = corpus(broker.http("/openapi.json", key=None).json()["paths"])
    stop = threading.Event()
    with ThreadPoolExecutor(len(ports)) as pool:
        attacks = {
            name: pool.submit(attack, random.Random(f"{seed} {name}"), port, inputs[name], stop)
            for name, port in ports.items()
        }
        try:
            deadline = time.monotonic() + seconds
            while (started := time.monotonic()) < deadline:
                # A client with a key is served every time.
                assert broker.request("PRODUCE|legitimate||1").startswith("ACK|")
                assert time.monotonic() - started < REQUEST_SECONDS_MAX
                assert broker.http("/cluster", timeout=REQUEST_SECONDS_MAX).status == 200
                time.sleep(0.5)
        finally:
            stop.set()
    print("hostile connections:", {name: future.result() for name, future in attacks.items()})
    assert [line.split("|")[1] for line in broker.listing("TOPICS|#")[:-1]] == ["legitimate"]
    peak_mib = broker.process.memory("VmHWM") / 2**20
    log = broker.process.output().split("serves clients", 1)[1].splitlines()[1:]
    print(f"the broker used at most {peak_mib:.1f} MiB, and logged {len(log)} lines")
    assert peak_mib <= (ONE_PORT_MIB_MAX if only else ALL_PORTS_MIB_MAX)
    assert len(log) <= STARTUP_LINES_MAX + LINES_PER_MINUTE_MAX * seconds // 60
    assert "panicked" not in broker.process.output()
