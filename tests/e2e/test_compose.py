"""Tests docker-compose.yml, from `up --build` to a WhatsApp notification.

The tests share the deployment. They restart and kill every broker, and compare the records that the consumer processed
with those in the log.
"""

import contextlib
import json
import re
import threading
import time
from collections import Counter
from itertools import pairwise

import pytest

from support import Connection, run, wait_for
from support.compose import BROKERS, FIRING, HOST_TOPICS, RESOLVED, ClusterProject
from support.twilio import NO_RESPONSE, OUTSIDE_WINDOW, FakeTwilio

# test_readme.py runs the same deployment for every change, with fewer faults.
pytestmark = [pytest.mark.full, pytest.mark.exclusive]

SERVICES = (*BROKERS, "producer1", "producer2", "consumer1")
# A producer measures once a second, and a busy host delays a sample a little. A gap of two seconds is a lost sample.
SAMPLE_GAP_MS_MAX = 1900
# The maximum time until a broker responds with `unavailable`. It first waits for a leader.
UNAVAILABLE_SECONDS_MAX = 8
# An election takes about a second. Slow hosts, and clients that have to find another broker, add to that.
FAILOVER_SECONDS_MAX = 30
# How long all brokers are down: long enough that many samples are spooled.
OUTAGE_SECONDS = 10
CPU_ALERT = "stress1: CPU use"


@pytest.fixture(scope="module")
def twilio(host_address):
    with FakeTwilio(host_address) as server:
        yield server


@pytest.fixture(scope="module")
def project(oldest_compose, new_checkout, twilio):
    with ClusterProject(oldest_compose, new_checkout(), "aklight-e2e-compose", env=twilio.env) as project:
        project.start()
        project.login_link()
        logs = [project.logs(service, "-t") for service in ("keys", "login", *SERVICES)]
        project.startup_log = sorted(line for log in logs for line in log.splitlines())
        yield project


@pytest.fixture(autouse=True)
def running_services(project):
    """Starts the services that another test has stopped, and waits for new samples of both producers."""
    before = len(project.consumed())
    project.docker("start", *SERVICES)
    project.wait_until_in_sync()
    wait_for(lambda: HOST_TOPICS <= {topic for _, _, topic in project.consumed()[before:]}, what="new samples")


@pytest.fixture
def stress(project, twilio):
    """Starts stress1, and waits until the load at its start and the alert about it have ended."""
    project.compose("--profile=stress", "up", "--detach", "--build", "--no-deps", "stress1")
    wait_for(lambda: any(topic == "metrics/docker/stress1/cpu" for _, _, topic in project.consumed()))
    wait_for(lambda: "./stress cpu" not in project.exec("stress1", "ps", "-eo", "args"), interval=1)
    wait_for(lambda: len(project.alerts(RESOLVED, CPU_ALERT)) == len(project.alerts(FIRING, CPU_ALERT)))
    wait_for(lambda: notified_states(twilio)[-1:] != ["FIRING"], what=lambda: twilio.posts)


@contextlib.contextmanager
def stress_load(project, mode, megabytes=""):
    """Runs `./stress` in stress1 until the end of the block."""
    pid = project.exec("stress1", "sh", "-c", f"./stress {mode} 3600 {megabytes} >/dev/null 2>&1 & echo $!")
    try:
        yield
    finally:
        project.exec("stress1", "sh", "-c", f"kill {pid}")


def notified_states(twilio):
    """Returns the state in each notification about `CPU_ALERT` that was accepted."""
    alerts = []
    for form in twilio.accepted():
        # A notification about several alerts has a line for each.
        alerts += re.findall(r"(?m)^(?:FIRING|RESOLVED) \[.*", form["Body"]) or [form["Body"]]
    return ["RESOLVED" if "RESOLVED" in alert else "FIRING" for alert in alerts if CPU_ALERT in alert]


class Load:
    """Produces records one after another, through any broker that accepts them, and keeps each ACK."""

    def __init__(self, project):
        self.project = project
        self.acks = []
        self.sent = 0
        self.stopped = threading.Event()
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self):
        while not self.stopped.is_set():
            for broker in self.project.brokers:
                try:
                    with Connection(broker.port, self.project.key, timeout=10) as connection:
                        self._produce(connection)
                except OSError:
                    self.stopped.wait(0.1)

    def _produce(self, connection):
        while not self.stopped.is_set():
            self.sent += 1
            response = connection.request(f"PRODUCE|ci/load||{self.sent}").split("|")
            if response[0] != "ACK":
                # It is not known whether the record is stored, so it is not retried.
                return
            self.acks.append(((int(response[3]), int(response[2])), str(self.sent)))

    def stop(self):
        self.stopped.set()
        self.thread.join()

    def assert_acknowledged_records_are_stored(self):
        """Stops the load. Every broker must have each record at the offset that its ACK names."""
        self.stop()
        assert len(self.acks) > 50
        assert len(dict(self.acks)) == len(self.acks), "an offset was assigned twice"
        self.project.wait_until_in_sync()
        for broker in self.project.brokers:
            stored = {position: record.payload for position, record in fetch(broker, "ci/load").items()}
            lost = [position for position, payload in self.acks if stored.get(position) != payload]
            assert not lost, f"broker {broker.id} lost {len(lost)} of {len(self.acks)} records: {lost[:5]}"


@pytest.fixture
def load(project):
    load = Load(project)
    yield load
    load.stop()


@pytest.fixture
def since_ms():
    """The Unix time at the start of the test."""
    return time.time() * 1000


def fetch(broker, pattern="metrics/docker/#"):
    """Returns the stored records by partition and offset."""
    with broker.connect() as connection:
        return {(record.partition, record.offset): record for record in connection.records(pattern)}


def assert_consumed_exactly_once(project):
    """The consumer must have processed every record since its start once, and in order."""
    broker = project.brokers[0]
    last_offsets = {partition: offset for partition, offset in sorted(wait_for(lambda: fetch(broker)))}
    assert set(last_offsets) == {0, 1}

    def has_caught_up():
        consumed = {partition: offset for partition, offset, _ in sorted(project.consumed())}
        return all(consumed.get(partition, -1) >= offset for partition, offset in last_offsets.items())

    wait_for(has_caught_up, 60, what="the consumer reaches the end of the log")
    consumed = [(partition, offset) for partition, offset, _ in project.consumed()]
    assert not [position for position, count in Counter(consumed).items() if count > 1], "processed twice"
    stored = sorted(fetch(broker))
    for partition in last_offsets:
        offsets = [offset for consumed_partition, offset in consumed if consumed_partition == partition]
        expected = [
            offset
            for stored_partition, offset in stored
            if stored_partition == partition and offsets[0] <= offset <= offsets[-1]
        ]
        assert not set(expected) - set(offsets), f"records of partition {partition} were missed"
        assert offsets == expected


def assert_no_sample_is_lost(project, since_ms, late_min=0):
    """No series of a host has a gap or a duplicate since `since_ms`, and each has `late_min` late samples.

    A rejected sample is retried after a backoff, so a later one may be stored first. Only a gap that stays
    is a loss. The series of containers are ignored, because the tests kill containers.
    """

    def complete_series():
        series = {topic: [] for topic in HOST_TOPICS}
        for record in fetch(project.brokers[0], "metrics/docker/+/+").values():
            if record.topic in series:
                series[record.topic].append(json.loads(record.payload))
        for topic, samples in series.items():
            samples[:] = [sample for sample in samples if sample["ts"] >= since_ms]
            times = [since_ms, *sorted(sample["ts"] for sample in samples), time.time() * 1000 - SAMPLE_GAP_MS_MAX]
            gap, start = max((later - earlier, earlier) for earlier, later in pairwise(times))
            assert gap <= SAMPLE_GAP_MS_MAX, f"{topic} has no sample for {gap:.0f} ms after {start}"
        return series

    for topic, samples in wait_for(complete_series, 60, interval=0.5).items():
        assert len({sample["ts"] for sample in samples}) == len(samples), f"{topic}: a sample is stored twice"
        assert sum(sample.get("late", False) for sample in samples) >= late_min, topic


def wait_for_samples(project, count, timeout):
    """Waits until the consumer has processed more than `count` further samples."""
    before = len(project.consumed())
    wait_for(lambda: len(project.consumed()) > before + count, timeout, what="new samples", interval=0.5)


def test_every_broker_is_healthy(project):
    for service in BROKERS:
        wait_for(lambda: project.inspect(service, "{{.State.Health.Status}}") == "healthy", 60, what=service)


def test_the_last_line_of_the_log_at_the_start_is_a_login_link(project):
    # Samples are logged all the time. A busy host may cause alerts and warnings at any time.
    ignored = r"\(p\d+@\d+\)|THRESHOLD|RESOLVED|WARN|is alive"
    lines = [line for line in project.startup_log if not re.search(ignored, line)]
    assert re.search(r"#login=\S+$", lines[-1]), "\n".join(lines[-10:])


def test_the_link_in_the_log_logs_in_once(project):
    # The first link may have expired.
    first = project.login_link()
    project.docker("restart", "login")
    wait_for(lambda: project.login_link() != first, what="a new link")

    url, token = project.login_link().split("#login=")
    assert url == f"http://localhost:{project.brokers[0].http_port}/"
    responses = [broker.http("/auth/link", json={"token": token}, key=None, check=False) for broker in project.brokers]
    assert [response.status for response in responses] == [200, 401, 401]
    assert project.brokers[1].http("/cluster", key=responses[0].json()["access_token"]).status == 200


def test_the_brokers_form_one_cluster_that_rejects_fault_injection(project):
    views = [broker.http("/cluster").json() for broker in project.brokers]
    assert len({view["cluster"] for view in views}) == 1
    for view in views:
        members = [(member["id"], member["state"], member["voter"], member["address"]) for member in view["brokers"]]
        assert members == [(node_id, "alive", True, f"broker{node_id}:7000") for node_id in (1, 2, 3)]
    response = project.brokers[0].http("/fault", json={"broker": 2, "fault": "dead"}, check=False)
    assert response.status == 403 and "--allow-faults" in response.json()["error"]


def test_every_published_port_requires_authentication(project):
    for broker in project.brokers:
        for line in ("PRODUCE|ci/unauthenticated||x", "LAST|#", f"AUTH|root.{'A' * 40}"):
            with Connection(broker.port) as connection:
                assert connection.request(line).startswith("ERR|unauthorized|"), line
        for path in ("/cluster", "/metrics", "/api/last?match=%23", "/auth/keys"):
            assert broker.http(path, key=None, check=False).status == 401, path
        assert broker.http("/cluster/remove", json={"broker": 3}, key=None, check=False).status == 401
        assert broker.http("/readyz?exclude=alerting", key=None).status == 200


def test_kafka_and_mqtt_clients_get_the_addresses_of_their_network(project):
    settings = ["security.protocol=SASL_PLAINTEXT", "sasl.mechanism=PLAIN", "sasl.username=ci"]
    kcat = ["kcat", *(f"-X{setting}" for setting in settings), f"-Xsasl.password={project.key}"]
    published = [f"127.0.0.1:{broker.kafka_port}" for broker in project.brokers]
    internal = project.inspect("broker2", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}") + ":9092"
    for address, expected in ((published[1], published), (internal, [f"{name}:9092" for name in BROKERS])):
        advertised = re.findall(r"broker \d at (\S+)", run(*kcat, "-b", address, "-L", "-t", "metrics._all_"))
        assert sorted(advertised) == sorted(expected)
    login = ["-p", project.brokers[2].mqtt_port, "-u", "ci", "-P", project.key]
    run("mosquitto_pub", *login, "-q", "1", "-t", "ci/mqtt", "-m", "hello")
    assert run(*kcat, "-b", published[0], "-C", "-t", "ci.mqtt", "-c", "1", "-q", timeout=120) == "hello\n"


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("users login-link", "#login="),
        ("users", "NAME"),
        ("keys", "consumer"),
        ("topics", "/cpu"),
        ("top --once", "producer1"),
    ],
)
def test_commands_in_the_container_of_a_broker_need_no_flags(project, command, expected):
    assert expected in project.exec("broker1", "aklight", *command.split())


def test_each_client_has_only_its_own_key(project):
    for service, role in (("producer1", "producer"), ("producer2", "producer"), ("consumer1", "consumer")):
        found = project.exec(service, "find", "/app", "-name", "*.key", "-o", "-name", "*.secret")
        assert found.split() == [f"/app/keys/{role}/{role}.key"], service


def test_the_offsets_file_lists_the_topics_of_both_hosts(project):
    def offsets():
        text = project.exec("consumer1", "cat", "/app/offsets/consumer1.offsets")
        return all(f"{topic}|" in text for topic in HOST_TOPICS) and text

    assert re.search(r"metrics/docker/producer2/memory\D+\d+\D+\d+", wait_for(offsets, 30))


def test_both_partitions_grow(project):
    for broker in BROKERS:
        assert {"partition_0.log", "partition_1.log"} <= set(project.exec(broker, "ls", "/app/data/").split())

    # Segments are preallocated and filled with zeros, so only the other bytes count.
    def size(partition):
        command = f"cat /app/data/partition_{partition}.log/*.log | tr -d '\\000' | wc -c"
        return int(project.exec("broker1", "sh", "-c", command))

    for partition in (0, 1):
        before = size(partition)
        wait_for(lambda: size(partition) > before, 20, what=f"partition {partition} grows")


def test_ps_shows_each_process_of_the_producer_once(project):
    lines = project.exec("producer1", "ps", "aux").splitlines()
    for name in ("aklight producer", "cpu_collector", "mem_collector", "disk_collector", "docker_collector"):
        assert sum(name in line for line in lines) == 1, (name, lines)


def test_no_container_has_privileges_and_only_producer1_is_root(project):
    for service in SERVICES:
        assert project.exec(service, "id", "-u").strip() == ("0" if service == "producer1" else "10001"), service
        assert "Read-only" in project.exec(service, "touch", "/app/x", fails=True)
        status = project.exec(service, "cat", "/proc/1/status")
        assert re.search(r"(?m)^CapEff:\s+0+$", status) and re.search(r"(?m)^NoNewPrivs:\s+1$", status), status


def test_a_restarted_consumer_processes_each_record_once(project):
    assert_consumed_exactly_once(project)
    project.compose("restart", "consumer1")
    wait_for_samples(project, 16, 60)
    assert_consumed_exactly_once(project)


def test_a_rolling_restart_loses_no_sample(project, since_ms):
    for service in BROKERS:
        project.compose("restart", service)
        project.wait_until_in_sync()
    assert_no_sample_is_lost(project, since_ms)
    assert_consumed_exactly_once(project)


def test_killing_each_broker_in_turn_loses_no_record(project, since_ms, load):
    for service in BROKERS:
        project.docker("kill", service)
        wait_for_samples(project, 16, FAILOVER_SECONDS_MAX)
        project.docker("start", service)
        project.wait_until_in_sync()
    assert_no_sample_is_lost(project, since_ms)
    load.assert_acknowledged_records_are_stored()
    assert_consumed_exactly_once(project)


def test_writes_are_rejected_promptly_without_a_quorum(project, since_ms):
    project.docker("kill", "broker2", "broker3")
    broker = project.brokers[0]
    for key in ("a", "b"):
        started = time.monotonic()
        assert broker.request(f"PRODUCE|ci/refused|{key}|x").startswith("ERR|unavailable|")
        assert time.monotonic() - started <= UNAVAILABLE_SECONDS_MAX
    assert broker.request("PING|ci") == "PONG|ci"
    assert [broker.http(path, check=False).status for path in ("/livez", "/readyz?exclude=alerting")] == [200, 503]
    project.docker("start", "broker2")
    wait_for(lambda: broker.request("PRODUCE|ci/refused|a|x").startswith("ACK|"), FAILOVER_SECONDS_MAX)
    wait_for_samples(project, 16, FAILOVER_SECONDS_MAX)
    project.docker("start", "broker3")
    project.wait_until_in_sync()
    assert_no_sample_is_lost(project, since_ms)
    assert_consumed_exactly_once(project)


def test_killing_all_brokers_at_once_loses_no_record(project, since_ms, load):
    wait_for(lambda: len(load.acks) > 100, 30)
    project.docker("kill", *BROKERS)
    # There is no condition to wait for, because the outage itself is tested.
    time.sleep(OUTAGE_SECONDS)
    project.docker("start", *BROKERS)
    project.wait_until_in_sync()
    before = len(load.acks)
    wait_for(lambda: len(load.acks) > before + 20, FAILOVER_SECONDS_MAX)
    assert_no_sample_is_lost(project, since_ms, late_min=OUTAGE_SECONDS - 4)
    load.assert_acknowledged_records_are_stored()
    assert_consumed_exactly_once(project)


@pytest.mark.usefixtures("stress")
def test_cpu_load_fires_an_alert_that_reaches_whatsapp_once_despite_429_500_and_a_timeout(project, twilio):
    alerts_before = len(project.alerts(FIRING, CPU_ALERT))
    twilio.posts.clear()
    twilio.faults = [429, 500, NO_RESPONSE]
    with stress_load(project, "cpu"):
        wait_for(lambda: "FIRING" in notified_states(twilio), 120, what=lambda: twilio.posts)
    wait_for(lambda: notified_states(twilio)[-1] == "RESOLVED", 120, what=lambda: twilio.posts)

    first = twilio.posts[0]
    assert (first.form["To"], first.form["From"]) == ("whatsapp:+34600000001", "whatsapp:+14155238886")
    assert first.path == "/2010-04-01/Accounts/ACfake/Messages.json"
    assert first.authorization == "Basic QUNmYWtlOnNlY3JldA=="
    assert not twilio.faults

    alerts = len(project.alerts(FIRING, CPU_ALERT))
    assert len(project.alerts(RESOLVED, CPU_ALERT)) == alerts
    # An alert that ends while its notification is retried has only its resolution, or none if it soon fires again.
    notified = " ".join(notified_states(twilio)) + " "
    assert re.fullmatch(f"((FIRING )?RESOLVED ){{1,{alerts - alerts_before}}}", notified), twilio.posts


@pytest.mark.usefixtures("stress")
def test_a_permanently_rejected_notification_is_logged_and_kept(project, twilio, monkeypatch):
    def has_kept_alert():
        lines = project.exec("consumer1", "cat", "/app/offsets/consumer1.offsets").splitlines()
        return any(
            "metrics/docker/stress1/memory" in line and "63016" in line
            for line in lines
            if line.startswith("notified|")
        )

    monkeypatch.setattr(twilio, "outcome", OUTSIDE_WINDOW)
    with stress_load(project, "memory", 600):
        wait_for(lambda: project.alerts(FIRING, "stress1: memory use"))
        wait_for(lambda: "63016" in project.logs("consumer1"))
        wait_for(has_kept_alert)
    wait_for_samples(project, 0, 20)


@pytest.mark.usefixtures("stress")
def test_every_container_exits_cleanly_on_sigterm(project):
    project.compose("--profile=stress", "stop")
    for service in ("keys", "login", "stress1", *SERVICES):
        assert project.inspect(service, "{{.State.ExitCode}}") == "0", service
