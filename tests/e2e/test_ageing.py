"""Ages the recommended installation, and checks that its memory, open files and disk use level off.

    pytest tests/e2e/test_ageing.py -m full -s --ageing-minutes 120 --programs target/ci/release/bin

The server gets 400 days of history, and its streams are filled to their limits. It then runs under mixed load with
faults, and is restarted, backed up and restored. The test prints the figures that the documents state.
"""

import base64
import itertools
import random
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPException
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest
from confluent_kafka import KafkaException
from paho.mqtt import MQTTException
from paho.mqtt.publish import multiple as mqtt_publish

from support import Connection, http, kafka_clients, prometheus, run, wait_for
from support.fleet import Agent, Host

pytestmark = [pytest.mark.full, pytest.mark.exclusive, pytest.mark.needs_option("ageing_minutes")]

MIB = 1 << 20
DAY_MS = 86_400_000
HISTORY_DAYS = 400
# At the agent's own interval, generating the history would take days.
HISTORY_INTERVAL_MS = 300_000
CONTAINERS = 30
# The default limit of each partition of the streams that the test fills.
STREAM_BYTES = {"default": 4096 * MIB, "log-lines": 2048 * MIB, "containers": 1024 * MIB}
PREFIX = "aklight-ageing"
IMAGE = "debian:bookworm-slim"
# What a client gets while the server is stopped or restarted.
CLIENT_ERRORS = (OSError, AssertionError, HTTPException, KafkaException, MQTTException)


class Usage(NamedTuple):
    """What the two containers of the installation use together."""

    memory_mib: float
    open_files: float
    disk_mib: float


# How much the last sixth of the run may exceed the sixth before it. Retention deletes whole segments of 64 MiB.
GROWTH_MAX = Usage(memory_mib=16, open_files=16, disk_mib=192)


class Installation:
    """deploy/single.yml, as `Cluster` describes a server to the clients of `support`."""

    url = "http://127.0.0.1:7070"
    port = 7000
    kafka_addresses = "127.0.0.1:9092"

    def __init__(self, shell, compose):
        self.shell = shell
        self.compose = f"{compose} -f deploy/single.yml"
        self.key = self.admin("secret", "root-key").strip()

    def admin(self, *arguments):
        return run("docker", "exec", "aklight", "aklight", *arguments)

    def connect(self):
        return Connection(self.port, self.key)

    def query(self, query):
        return [float(series["value"][1]) for series in self.api("query", query=query)]

    def api(self, path, **fields):
        response = prometheus.api(self.url, path, key=self.key, **fields)
        assert response["status"] == "success", response
        return prometheus.results(response)

    def flush_series(self):
        http(f"{self.url}/api/series/flush", b"", key=self.key, timeout=3600)

    def wait_until_ready(self):
        wait_for(lambda: http(f"{self.url}/readyz"), timeout=600, what="the server is ready")

    def processes(self):
        pids = run("docker", "inspect", "--format={{.State.Pid}}", "aklight", "aklight-collector").split()
        return [process for pid in pids for process in psutil.Process(int(pid)).children(recursive=True)]

    def kill(self, word):
        """Kills the process whose command line has this word."""
        (process,) = [process for process in self.processes() if word in " ".join(process.cmdline()).split()[:2]]
        process.kill()

    def usage(self):
        processes = self.processes()
        statuses = [Path(f"/proc/{process.pid}/status").read_text() for process in processes]
        volumes = run(
            "docker", "volume", "inspect", "--format={{.Mountpoint}}", "aklight-data", "aklight-collector-spool"
        )
        # `du` fails if a file is deleted meanwhile.
        sizes = run("du", "--summarize", "--block-size=1M", *volumes.split(), check=False).splitlines()
        return Usage(
            memory_mib=sum(int(status.split("RssAnon:")[1].split()[0]) for status in statuses) / 1024,
            open_files=sum(process.num_fds() for process in processes),
            disk_mib=sum(int(line.split()[0]) for line in sizes),
        )


@contextmanager
def timed(title):
    started = time.monotonic()
    yield
    print(f"{title}: {time.monotonic() - started:.1f} s", flush=True)


def random_text(size):
    return base64.b64encode(random.randbytes(size * 3 // 4)).decode()


def produce(installation, commands):
    with installation.connect() as connection:
        connection.send(*commands)
        for _ in commands:
            response = connection.receive()
            assert response.startswith("ACK"), response


def write_history(installation, host):
    """Stores the samples of a host, on which a container is replaced by one with a new name every day."""
    agent = Agent(host, installation.port, installation.key)
    now_ms = int(time.time() * 1000)
    # The oldest samples reach the end of their retention during the run.
    times = range(now_ms - HISTORY_DAYS * DAY_MS + 3_600_000, now_ms, host.interval_ms)
    for day, times_of_day in itertools.groupby(times, lambda time_ms: time_ms // DAY_MS):
        host.rename_last_container(f"job-{day}")
        for time_ms in times_of_day:
            agent.send(time_ms)
    agent.wait()
    agent.close()
    installation.flush_series()


def write_records(installation, count, topic="ageing/records"):
    produce(installation, [f"PRODUCE|{topic}|{number}|{random_text(16_384)}" for number in range(count)])


def write_log_lines(installation, count):
    produce(installation, [f"PRODUCE|$logs/ageing/lines||{random_text(1024)}" for _ in range(count)])


def fill_streams(installation, limits):
    """Writes more than the limits allow. Random text in Base64 is compressed to three quarters."""
    for _ in range(2 * limits["default"] * 3 // 2 // (4 * MIB) + 1):
        write_records(installation, 256)
    # The history has far fewer samples in a day than an agent sends. No rule reads this topic.
    for _ in range(limits["containers"] * 3 // 2 // (4 * MIB) + 1):
        write_records(installation, 256, "metrics/docker/ageing/filler/records/random")
    for _ in range(limits["log-lines"] * 3 // 2 // MIB + 1):
        write_log_lines(installation, 1024)


class Load:
    """Each public method but `repeat` is one round of a client."""

    def __init__(self, installation, host, receiver):
        self.installation = installation
        self.receiver = receiver
        self.stop = threading.Event()
        self.numbers = itertools.count()
        self.host = host
        # The values of the transactions that were committed.
        self.committed = []
        # The containers that have crashed without a notification.
        self.missed_crashes = []

    def repeat(self, client, pause_seconds):
        """Returns the numbers of the rounds that have succeeded and failed."""
        succeeded = failed = 0
        while not self.stop.wait(pause_seconds):
            try:
                client()
                succeeded += 1
            except CLIENT_ERRORS:
                failed += 1
        return succeeded, failed

    def samples(self):
        agent = Agent(self.host, self.installation.port, self.installation.key)
        agent.send(int(time.time() * 1000))
        agent.wait()
        agent.close()

    def remote_write(self):
        """Each of 20 instances is replaced every five minutes."""
        now = time.time()
        series = [
            (
                {"__name__": f"metric_{metric}", "job": "app", "instance": f"{pod}-{now // 300:.0f}"},
                [(int(now * 1000), now)],
            )
            for pod in range(20)
            for metric in range(50)
        ]
        prometheus.remote_write(self.installation.url, series, key=self.installation.key)

    def records(self):
        write_records(self.installation, 16)
        write_log_lines(self.installation, 100)

    def transactions(self):
        """A new transactional id commits 20 transactions, and aborts one."""
        writer = kafka_clients.transactional_producer(
            self.installation, f"ledger-{next(self.numbers)}", {"transaction.timeout.ms": 30_000}
        )
        for _ in range(20):
            value = next(self.numbers)
            kafka_clients.begin(writer, "ledger", value).commit_transaction(60)
            self.committed.append(value)
        kafka_clients.begin(writer, "ledger", "aborted").abort_transaction(60)

    def queue(self):
        produce(self.installation, [f"PRODUCE|$queue/ageing||{number}" for number in range(20)])
        with self.installation.connect() as connection:
            *tasks, _end = connection.listing("RECEIVE|ageing|100|1000|10000")
            receipts = ",".join(task.split("|")[2] for task in tasks)
            assert connection.request(f"DONE|ageing|{receipts}") == "OK"

    def mqtt(self):
        key = self.installation.key
        messages = [(f"ageing/sensors/{number}", "21.5", 1, True) for number in range(20)]
        auth = {"username": key.partition(".")[0], "password": key}
        mqtt_publish(messages, "127.0.0.1", client_id=f"sensor-{next(self.numbers)}", auth=auth)

    def queries(self):
        installation = self.installation
        now = time.time()
        for days in (1, HISTORY_DAYS):
            query = "sum by (name) (container_memory_working_set_bytes)"
            installation.api("query_range", query=query, start=now - days * 86400, end=now, step=days * 300)
        for path in ("overview", "records?match=%24logs%2F%23&contains=absent"):
            http(f"{installation.url}/api/{path}", key=installation.key)

    def container(self):
        script = "for line in $(seq 100); do echo line $line; sleep 0.2; done"
        self._start_container(f"{PREFIX}-job-{next(self.numbers)}", script, "--rm")

    def crash(self):
        name = f"{PREFIX}-crash-{next(self.numbers)}-x"
        self._start_container(name, "sleep 10; echo giving up; exit 3")
        self.missed_crashes.append(name)
        wait_for(lambda: any(name in text for text in self.receiver.texts("ageing")), timeout=300, interval=1)
        self.missed_crashes.remove(name)
        run("docker", "rm", name)

    def _start_container(self, name, script, *flags):
        run("docker", "run", "--detach", "--network=none", f"--name={name}", *flags, IMAGE, "sh", "-c", script)

    def schedule(self):
        """Returns each client with the seconds between its rounds."""
        return {
            self.samples: 2,
            self.remote_write: 15,
            self.records: 1,
            self.transactions: 5,
            self.queue: 1,
            self.mqtt: 1,
            self.queries: 15,
            self.container: 10,
            self.crash: 30,
        }


def restarting_faults(installation):
    """These end processes, so they come first: a restart would hide a leak."""
    return [
        lambda: installation.kill("broker"),
        lambda: installation.kill("consumer"),
        lambda: installation.kill("log_collector"),
        lambda: run("docker", "restart", "--time=0", "aklight-collector"),
        lambda: run("docker", "restart", "--time=0", "aklight"),
    ]


def interrupt(begin, end):
    run("docker", *begin)
    time.sleep(15)
    run("docker", *end)


LATER_FAULTS = [
    lambda: interrupt(["pause", "aklight"], ["unpause", "aklight"]),
    lambda: interrupt(["pause", "aklight-collector"], ["unpause", "aklight-collector"]),
    lambda: interrupt(
        ["network", "disconnect", "aklight", "aklight-collector"],
        ["network", "connect", "aklight", "aklight-collector"],
    ),
]


def run_with_faults(installation, minutes):
    """Divides the time into 120 steps, and returns the usage after each."""
    restarts = restarting_faults(installation)
    faults = dict(zip(range(2, 120, 2), restarts)) | dict(zip(range(15, 120, 10), itertools.cycle(LATER_FAULTS)))
    started = time.monotonic()
    usages = []
    for step in range(1, 121):
        time.sleep(max(0, started + step * minutes / 2 - time.monotonic()))
        installation.wait_until_ready()
        usages.append(wait_for(installation.usage))
        print(f"{(time.monotonic() - started) / 60:5.1f} min: {usages[-1]}", flush=True)
        if step in faults:
            faults[step]()
        # New samples stay in memory for up to two hours. The last sixths are comparable if they begin without any.
        if step in (60, 80, 100):
            installation.flush_series()
    return usages


def median_usage(usages):
    return Usage(*map(statistics.median, zip(*usages)))


def read_ledger(installation):
    """Returns the values that a reader of committed transactions gets, up to one that is written now."""
    writer = kafka_clients.transactional_producer(installation, "last")
    end = f"end-{time.time_ns()}"
    kafka_clients.begin(writer, "ledger", end).commit_transaction(60)

    reader = kafka_clients.consumer(installation, end, kafka_clients.login(installation.key))
    reader.subscribe(["ledger"])
    values = []

    def has_end():
        values.extend(record.value().decode() for record in reader.consume(10_000, 0.1))
        return end in values

    wait_for(has_end, timeout=600, interval=0.01)
    reader.close()
    return values


def check_data(installation, committed):
    values = read_ledger(installation)
    assert "aborted" not in values and len(values) == len(set(values))
    assert set(map(str, committed)) <= set(values)

    query = 'count(last_over_time(container_memory_working_set_bytes{name=~"job-.*"}[395d]))'
    assert installation.query(query)[0] >= 395


@pytest.fixture
def installation(server, compose, receiver):
    settings = server.directory / "deploy/.env"
    settings.write_text(f"COMPOSE_PROJECT_NAME=aklight\nAKLIGHT_WEBHOOK_URL={receiver.url}/ageing\n")
    settings.chmod(0o600)
    server.run("deploy/install.sh --public-host ''", timeout=900)
    yield Installation(server, compose)
    containers = run("docker", "ps", "--all", "--quiet", f"--filter=name={PREFIX}-").split()
    run("docker", "rm", "--force", *containers, check=False)


def test_an_old_and_full_server_levels_off(installation, receiver, scaled, pytestconfig, tmp_path):
    limits = {stream: scaled(size) for stream, size in STREAM_BYTES.items()}
    installation.admin("retention", "set", f"--records-size={limits['default']}", "--yes")
    for stream in ("log-lines", "containers"):
        installation.admin("stream", "set", stream, f"--retention-size={limits[stream]}")
    installation.admin("topics", "create", "ledger", "--partitions=1")
    host = Host(0, CONTAINERS, min(HISTORY_INTERVAL_MS * 1000 // scaled(1000), DAY_MS))
    with timed("writing the history"):
        write_history(installation, host)
    with timed("filling the streams"):
        fill_streams(installation, limits)

    host.interval_ms = 2000
    load = Load(installation, host, receiver)
    with ThreadPoolExecutor(16) as pool:
        clients = {
            client.__name__: pool.submit(load.repeat, client, pause) for client, pause in load.schedule().items()
        }
        try:
            usages = run_with_faults(installation, pytestconfig.getoption("ageing_minutes"))
        finally:
            load.stop.set()
    rounds = {name: client.result() for name, client in clients.items()}
    print(f"rounds that have succeeded and failed: {rounds}")
    assert [name for name, (succeeded, failed) in rounds.items() if succeeded <= 2 * failed] == []
    assert load.missed_crashes == []

    shell = installation.shell
    backup = tmp_path / "backup.tar.gz"
    print(installation.admin("retention", "show"), installation.admin("stream", "list"))
    with timed("backup"):
        shell.run(f"docker exec aklight aklight backup - >{backup}", timeout=3600)
    print(f"the backup has {backup.stat().st_size // MIB} MiB")
    run("docker", "kill", "aklight")
    with timed("start after a crash"):
        run("docker", "start", "aklight")
        installation.wait_until_ready()
    check_data(installation, load.committed)

    shell.run(f"{installation.compose} stop")
    with timed("restore"):
        shell.run(f"{installation.compose} run --rm -T aklight restore --replace - <{backup}", timeout=3600)
    backup.unlink()
    with timed("start after the restore"):
        shell.run(f"{installation.compose} up -d")
        installation.wait_until_ready()
    check_data(installation, load.committed)

    before = median_usage(usages[-40:-20])
    after = median_usage(usages[-20:])
    print(f"the fifth sixth: {before}\nthe last sixth: {after}")
    assert all(now - earlier <= limit for earlier, now, limit in zip(before, after, GROWTH_MAX))
