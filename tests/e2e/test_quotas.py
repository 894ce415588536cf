"""One key presses against each shared limit in turn, while another account must notice nothing.

With `pytest -s`, it prints the refusal of each limit, the longest time of the other account's requests, and the memory.
"""

import contextlib
import itertools
import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support import Connection, wait_for
from support.prometheus import api, remote_write, results
from support.receiver import Receiver

# The longest time from a sample to its critical notification, in seconds.
ALERT_SECONDS = 10
RULES = '[[rule]]\nname = "down"\nmatch = "metrics/docker/+/+/down"\nfire = "> 0"\nseverity = "critical"\n'
SMALL_LIMITS = ["--max-series=30000", "--max-connections=60", "--retention-size=32MiB", "--segment-size=1MiB"]


class SlowReceiver(Receiver):
    """A webhook that takes a second, as those of chat services do."""

    def finish_request(self, *arguments):
        time.sleep(1)
        super().finish_request(*arguments)


class Attacker:
    def __init__(self, broker):
        permissions = ["write hog/#", "write $queue/hog", "write metrics/series/hog/#", "admin hog/#", "host web1"]
        self.key = broker.cluster.add_key("hog", *(f"--permission={permission}" for permission in permissions))
        self.broker = broker
        self.numbers = itertools.count()

    def send_until_refused(self, line, batch=500):
        """Sends the lines that `line` returns for new numbers, and returns the first error."""
        with Connection(self.broker.port, self.key) as connection:
            while True:
                connection.send(*(line(next(self.numbers)) for _ in range(batch)))
                responses = [connection.receive() for _ in range(batch)]
                if error := next((response for response in responses if response.startswith("ERR")), None):
                    return error

    def report_containers(self, count, is_down):
        with Connection(self.broker.port, self.key) as connection:
            for first in range(0, count, 1000):
                connection.send(*(f"PRODUCE|metrics/docker/web1/c{first + n}/down||{is_down:d}" for n in range(1000)))
                assert all(connection.receive().startswith("ACK") for _ in range(1000))

    def connections(self, while_held):
        with contextlib.ExitStack() as stack, pytest.raises(ConnectionError) as refusal:
            try:
                while True:
                    stack.enter_context(Connection(self.broker.port, self.key))
            finally:
                while_held()
        return str(refusal.value)

    def series(self):
        while True:
            labels = {"__name__": "m", "job": "hog", "instance": str(next(self.numbers))}
            series = [(labels | {"n": str(n)}, [(int(time.time() * 1000), 1)]) for n in range(5000)]
            try:
                remote_write(self.broker.url, series, self.key)
            except AssertionError as error:
                return str(error)

    def partitions(self):
        while True:
            name = f"hog{next(self.numbers)}"
            stream = {"name": name, "topics": [f"hog/{name}/#"], "partitions": 16}
            if (response := self.broker.http("/streams", json=stream, key=self.key, check=False)).status >= 400:
                return response.text

    def queue_bytes(self):
        return self.send_until_refused(lambda _: f"PRODUCE|$queue/hog||{'x' * 10_000}", 20)

    def stored_bytes(self):
        return self.send_until_refused(lambda _: f"PRODUCE|hog/large|k|{'x' * 100_000}", 10)

    def queue_entries(self):
        return self.send_until_refused(lambda n: f"PRODUCE|$queue/hog|{n}|")

    def topics(self):
        return self.send_until_refused(lambda n: f"PRODUCE|hog/{n}|k|")


class Victim:
    def __init__(self, broker, receiver):
        permissions = [
            "write shop/#",
            "write metrics/shop/#",
            "write $queue/mails",
            "work mails",
            "read #",
            "host db1",
        ]
        self.key = broker.cluster.add_key("shop", *(f"--permission={permission}" for permission in permissions))
        self.broker = broker
        self.receiver = receiver
        self.numbers = itertools.count()
        self.longest_request = self.longest_alert = 0

    def work(self):
        """Writes new topics and a new series, queries, uses a queue, and fires an alert."""
        n = next(self.numbers)
        started = time.time()
        topic = f"metrics/docker/db1/c{n}/down"
        with Connection(self.broker.port, self.key) as connection:
            for line in [
                f"{topic}||1",
                f"metrics/shop/{n}||1",
                *(f"shop/{n}|{key}|x" for key in "jk"),
                "$queue/mails||x",
            ]:
                assert (response := connection.request(f"PRODUCE|{line}")).startswith("ACK"), response
            receipt = connection.listing("RECEIVE|mails|1|20000|30000")[0].split("|")[2]
            assert connection.request(f"DONE|mails|{receipt}").startswith("OK")
        assert results(api(self.broker.url, "query", key=self.key, query=f'aklight_value{{topic="metrics/shop/{n}"}}'))
        self.longest_request = max(self.longest_request, time.time() - started)
        request = wait_for(
            lambda: next((received for received in self.receiver.requests if topic in received.text), None), what=topic
        )
        self.longest_alert = max(self.longest_alert, request.time - started)


def start_consumer(broker, processes, aklight, receiver):
    directory = processes.directory
    (directory / "rules.toml").write_text(RULES)
    key = broker.cluster.add_key("alerting", "--role=consumer")
    environment = {"AKLIGHT_KEY": key, "AKLIGHT_WEBHOOK_URL": receiver.url}
    options = [f"--brokers={broker.address}", f"--offsets-dir={directory}/offsets", f"--rules={directory}/rules.toml"]
    processes.start("consumer", aklight, "consumer", *options, "--group-wait=1s", env=environment)
    wait_for(lambda: len(broker.listing("LAST|consumers/+")) > 1, what="the consumer runs")


@pytest.mark.full
def test_a_host_with_too_many_topics_does_not_silence_another(start_cluster, processes, aklight):
    broker = start_cluster(1, auth=True)[1]
    with Receiver("127.0.0.1") as receiver:
        start_consumer(broker, processes, aklight, receiver)
        attacker = Attacker(broker)
        victim = Victim(broker, receiver)
        # A consumer keeps the state of 250,000 topics.
        attacker.report_containers(251_000, is_down=False)
        victim.work()
        wait_for(lambda: any("alert-state-quota" in text and "web1" in text for text in receiver.texts("")))
    print(f"alert {victim.longest_alert:.2f} s")


@pytest.mark.parametrize(
    "flags, resources, seconds",
    [
        (SMALL_LIMITS, ["series", "queue_bytes", "stored_bytes"], 0),
        pytest.param(
            SMALL_LIMITS[:2],
            ["series", "partitions", "queue_entries", "topics"],
            600,
            marks=[pytest.mark.full, pytest.mark.exclusive],
        ),
    ],
)
def test_one_account_cannot_hurt_another(start_cluster, processes, aklight, scaled, flags, resources, seconds):
    broker = start_cluster(1, "--self-scrape-interval=1s", *flags, auth=True)[1]
    with SlowReceiver("127.0.0.1") as receiver, ThreadPoolExecutor(1) as pool:
        start_consumer(broker, processes, aklight, receiver)
        attacker = Attacker(broker)
        victim = Victim(broker, receiver)
        victim.work()
        attacker.report_containers(3000, is_down=True)
        victim.work()
        refusals = {"connections": attacker.connections(victim.work)}
        deadline = time.time() + scaled(seconds)
        for count, resource in enumerate(itertools.cycle(resources)):
            if count >= len(resources) and time.time() > deadline:
                break
            attack = pool.submit(getattr(attacker, resource))
            while not attack.done():
                victim.work()
            victim.work()
            refusals.setdefault(resource, attack.result())

        def alerts():
            return [alert for text in receiver.texts("") for alert in json.loads(text)["alerts"]]

        print(*refusals.values(), sep="\n")
        for resource in ("connections", *resources):
            expected = "queue hog holds" if resource == "queue_bytes" else "hog has used its quota of the"
            assert expected in refusals[resource]
        wait_for(lambda: any(alert["rule"] == "quota-exceeded" and "hog" in alert["text"] for alert in alerts()))
        assert any("a flood of alerts from web1" in alert["text"] for alert in alerts())
        assert sum("/web1/" in alert["topic"] for alert in alerts()) < 1000
    memory = broker.process.memory("VmHWM") >> 20
    print(f"requests {victim.longest_request:.2f} s, alerts {victim.longest_alert:.2f} s, broker {memory} MiB")
    # Times are compared only with optimized programs.
    assert not seconds or victim.longest_alert < ALERT_SECONDS
