"""Sends hostile values in each field of each request, with a narrow key, while another account writes and alerts.

The requests come from the protocols' documents (see `support.hostile`), so a new one is covered without a change here.
The short version sends one value for each field, which `--seed` chooses. The long one sends all of them.
"""

import random
import re
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import groupby
from pathlib import Path

import pytest

from support import wait_for
from support.hostile import http, kafka, line, mqtt, samples
from support.hostile.values import OTHER, OWN, hostile_values, part, paths, replaced
from support.prometheus import api, write_days

PROTOCOLS = {
    "http": http.route_requests,
    "sqs": http.sqs_requests,
    "line": line.requests,
    "kafka": kafka.requests,
    "mqtt": mqtt.requests,
    "otlp": samples.otlp_requests,
    "remote_write": samples.remote_write_requests,
}
SECRET = "Lovelace"
RESIDENT_BYTES_MAX = 512 << 20


def add_account(cluster, name):
    topics = [f"{name}/#", f"metrics/{name}/#", f"metrics/series/{name}/#", f"$queue/{name}", f"$logs/otlp/{name}/#"]
    permissions = [f"{permission} {topic}" for permission in ("read", "write", "admin") for topic in topics]
    return cluster.key_with(f"{name}-key", *permissions, f"work {name}", f"producer {name}*", f"consumer {name}*")


class Target:
    """A broker, as the hostile account uses it."""

    def __init__(self, broker):
        self.broker = broker
        self.key = add_account(broker.cluster, OWN)
        self.status = Path(f"/proc/{broker.process.pid}/status")
        write_days(broker, {"__name__": "m", "job": OWN}, 2, self.key)

    def prepare(self):
        """Creates the account's data, which an earlier request may have deleted."""
        self.broker.http("/streams", json={"name": OWN, "topics": [OWN]}, key=self.key, check=False)
        with self.broker.connect(key=self.key) as connection:
            for topic in (OWN, f"$queue/{OWN}", f"$logs/otlp/{OWN}/x"):
                connection.request(f"PRODUCE|{topic}||{'x' * 50_000}")
            connection.request(f"PRODUCE|metrics/{OWN}/x||1")

    def send(self, request, fields, description, **options):
        response = request.send(self.broker, self.key, fields, **options)
        description = f"{request.name}: {description}"
        assert self.broker.process.poll() is None, description
        assert "panicked" not in self.broker.process.output(), description
        assert SECRET.encode() not in response, description
        assert not response.startswith(b"HTTP/1.1 500"), description
        assert self.peak_bytes() < RESIDENT_BYTES_MAX, description
        return response

    def peak_bytes(self):
        return int(re.search(r"VmHWM:\s*(\d+)", self.status.read_text())[1]) << 10

    def is_idle(self):
        """Whether no thread wants the CPU, which does not depend on the load of the host."""
        return not any("\tR " in path.read_text() for path in self.status.parent.glob("task/*/status"))


def write_until(stop, broker, key):
    """Writes records as the other account. Returns their number."""
    count = 0
    while not stop.wait(0.2):
        with broker.connect(key=key) as connection:
            assert connection.request(f"PRODUCE|{OTHER}||{SECRET}").startswith("ACK")
            assert connection.request(f"PRODUCE|metrics/{OTHER}/{SECRET}||1").startswith("ACK")
        count += 1
    return count


@pytest.fixture
def target(start_cluster, webhook):
    """Checks in the end that the other account has lost nothing, and still gets its alerts."""
    cluster = start_cluster(1, "--max-logins=100000", auth=True, kafka=True, mqtt=True)
    broker = cluster[1]
    broker.limit_memory(4 * RESIDENT_BYTES_MAX)
    key = add_account(cluster, OTHER)
    broker.http("/streams", json={"name": OTHER, "topics": [OTHER]}, key=key)
    for topic in (f"{OTHER}/{SECRET}", f"$queue/{OTHER}"):
        assert broker.request(f"PRODUCE|{topic}|{SECRET}|{SECRET}", key).startswith("ACK")
    write_days(broker, {"__name__": "m", "job": OTHER, "customer": SECRET}, 2, key)

    rules = {
        "early-query": {"expr": f'last_over_time(m{{job="{OTHER}"}}[1d])', "interval": "1s"},
        "late-query": {"expr": f'late{{job="{OTHER}"}}', "interval": "1s"},
        "late-threshold": {"match": f"metrics/{OTHER}/#", "fire": "> 90"},
    }
    for name, rule in rules.items():
        broker.http(f"/settings/rules/{name}", json=rule, method="PUT")
    cluster.start_consumer(f"{webhook.url}/hook")
    wait_for(lambda: SECRET in str(webhook.texts("/hook")))

    target = Target(broker)
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        written = pool.submit(write_until, stop, broker, key)
        yield target
        stop.set()

    assert written.result() == len(broker.records(OTHER))
    assert broker.values(f'count_over_time(m{{job="{OTHER}"}}[3d])') == [2]
    assert SECRET in broker.request(f"RECEIVE|{OTHER}|1|0|1000", key)
    broker.http("/streams", json={"name": f"{OTHER}2", "topics": [f"{OTHER}/new"]}, key=key)

    write_days(broker, {"__name__": "late", "job": OTHER}, 1, key)
    assert broker.request(f"PRODUCE|metrics/{OTHER}/late||95", key).startswith("ACK")
    wait_for(lambda: all(name in str(webhook.texts("/hook")) for name in rules), 60)
    wait_for(target.is_idle, what="the work of the clients that have left ends")
    assert "panicked" not in broker.process.output()
    assert target.peak_bytes() < RESIDENT_BYTES_MAX


def send_hostile_values(target, protocol, choose):
    """Sends the values that `choose` takes from a list, in each field of each request."""
    # An earlier protocol has changed the stream.
    target.broker.http(f"/streams/{OWN}", method="DELETE", key=target.key, check=False)
    covered = set()
    count = 0
    for _, requests in groupby(PROTOCOLS[protocol](target.broker), lambda request: request.name):
        target.prepare()
        for request in requests:
            for path in paths(request.example):
                if (request.name, path) in covered:
                    continue
                values = list(hostile_values(part(request.example, path)).items())
                if not values:
                    continue
                covered.add((request.name, path))
                for name, value in choose(values):
                    target.send(request, replaced(request.example, path, value), f"{name} in {path}")
                    count += 1
        target.send(request, request.example, "the example")

    assert len(covered) > 40, "the document was not understood"
    assert target.broker.request("PING|x", target.key) == "PONG|x", "the key is no longer valid"
    print(f"{protocol}: {count} requests for {len(covered)} fields, at most {target.peak_bytes() >> 20} MiB")


def test_one_hostile_value_in_each_field(target, pytestconfig):
    rng = random.Random(pytestconfig.getoption("seed") or 1)
    for protocol in PROTOCOLS:
        send_hostile_values(target, protocol, lambda values: [rng.choice(values)])


@pytest.mark.full
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_every_hostile_value_in_each_field(target, protocol):
    send_hostile_values(target, protocol, list)


def random_value(rng, value):
    """Returns a value that is close to a valid one, or now and then a hostile one."""
    if isinstance(value, list) and rng.random() < 0.99:
        return value * rng.randrange(4)
    if type(value) in (int, float) and rng.random() < 0.5:
        return type(value)(rng.randrange(-10, 70))
    if isinstance(value, str) and rng.random() < 0.9:
        return rng.choice(["", "le", "job", "instance", "__name__", "1", "é.-/", '{a="\\', "By/s", "_total"])
    return rng.choice([value, *hostile_values(value).values()])


def corrupt(rng, content):
    """Replaces a few bytes by random ones, or by a copy of others."""
    start, source = (rng.randrange(len(content) + 1) for _ in range(2))
    new = rng.choice([rng.randbytes(1), content[source : source + rng.randrange(20)]])
    return content[:start] + new + content[start + rng.choice([0, len(new), len(new)]) :]


@pytest.mark.full
@pytest.mark.parametrize("protocol", ["otlp", "remote_write"])
def test_fuzzed_samples_are_refused_or_can_be_queried(target, protocol, pytestconfig, scaled):
    seed = pytestconfig.getoption("seed") or random.randrange(2**32)
    rng = random.Random(seed)
    requests = list(PROTOCOLS[protocol](target.broker))
    statuses = Counter()
    deadline = time.monotonic() + scaled(600)
    while time.monotonic() < deadline:
        request = rng.choice(requests)
        fields = request.example
        # The deepest fields come first, so that the other paths remain valid.
        for path in sorted(rng.sample(list(paths(fields)), rng.randrange(1, 5)), key=len, reverse=True):
            fields = replaced(fields, path, random_value(rng, part(fields, path)))
        options = {"corrupt": partial(corrupt, rng)} if rng.random() < 0.4 else {}
        response = target.send(request, fields, f"request {statuses.total()} of seed {seed}", **options)
        statuses[response[9:12]] += 1

        if statuses.total() % 200 == 0:
            name = rng.choice([OWN, "exponential.*"])
            query = f'histogram_quantile(0.5, sum(rate({{job="{OWN}", __name__=~"{name}"}}[10s])))'
            api(target.broker.url, "query", key=target.key, query=query)

    target.broker.http("/api/series/flush", json={})
    print(f"{protocol}: {statuses}, at most {target.peak_bytes() >> 20} MiB")
    assert statuses[b"200"] + statuses[b"204"] > statuses.total() / 20
