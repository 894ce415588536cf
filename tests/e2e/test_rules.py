"""Tests PromQL rules with a real consumer, producer, node_exporter and webhook, with authentication."""

import contextlib
import json
import signal
import time
import tomllib
from pathlib import Path

import pytest

from support import free_port, run, wait_for
from support.prometheus import api, remote_write, results
from support.receiver import Receiver

# The recording rules that node_exporter's authors publish. Debian installs them.
PUBLISHED_RULES = Path("/usr/share/doc/prometheus-node-exporter/examples/example-rules.yml")
FILESYSTEM_RULES = """
groups:
  - name: filesystems
    interval: 1s
    labels: {team: storage}
    rules:
      - record: mount:available:ratio
        # A scrape that times out on a busy host must not resolve the alert.
        expr: >
          last_over_time(node_filesystem_avail_bytes{mountpoint="MOUNT"}[5m])
          / last_over_time(node_filesystem_size_bytes[5m])
      - alert: FilesystemFull
        expr: mount:available:ratio < 0.1
        for: 2s
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.mountpoint }} has {{ $value | humanizePercentage }} left'
          description: |
            Delete files,
              or add a disk.
"""
# The join fails while two series have the same instance.
FAILING_RULES = """
groups:
  - name: joins
    interval: 1s
    rules:
      - alert: Hot
        expr: temperature * on (instance) sensor_info > 50
      - record: instance:temperature
        expr: temperature * on (instance) sensor_info
      - alert: RecordedHot
        expr: instance:temperature > 50 and timestamp(instance:temperature) > time() - 2
"""
EDITED_RULES = """
groups:
  - name: edited
    interval: 1s
    rules:
      - record: r
        expr: vector(1)
        labels: {team: a}
      - alert: Used
        expr: used > 90
        annotations:
          summary: 'at {{ $value }}, {{ with query "free" }}{{ . | first | value }}{{ end }} free'
"""
OUTAGE_RULES = """
groups:
  - name: alerts
    interval: 1s
    rules:
      - {alert: Hot, expr: celsius > 50, for: 2s}
      - {alert: RecordedHot, expr: fahrenheit > 122, for: 2s}
      - {alert: Slow, expr: "slow > 50 and on () vector(time()) > OUTAGE + 1", for: 2s}
      - {alert: Stopped, expr: "stopped > 50 and on () vector(time()) > OUTAGE + 1", for: 2s}
      - {alert: Silent, expr: "absent_over_time(celsius[2s]) and on () max(celsius) == 21"}
      - {alert: Unmeasured, expr: "unknown or vector(time()) > OUTAGE + 4 < OUTAGE + 8"}
  - name: records
    interval: 1s
    rules:
      - {record: fahrenheit, expr: scaled + 32}
      - {record: scaled, expr: celsius * 1.8}
"""
# The last group needs no partition, so its evaluation ends an outage.
OFFLINE_RULES = """
groups:
  - name: alerts
    interval: 1s
    rules:
      - {record: fahrenheit, expr: celsius * 1.8 + 32}
      - {alert: Hot, expr: celsius > 50, for: 2s}
      - {alert: RecordedHot, expr: fahrenheit > 122, for: 2s}
  - name: constant
    interval: 1s
    rules:
      - {record: one, expr: vector(1)}
"""


class Installation:
    """A broker that requires keys, a consumer with the role `consumer`, and the receiver of its webhook."""

    def __init__(self, cluster, receiver):
        self.cluster = cluster
        self.broker = cluster[1]
        self.receiver = receiver
        self.rules = cluster.directory / "rules"
        self.key = cluster.add_key("alerting", "--role=consumer")
        self.rules.mkdir()

    def start_consumer(self, directory="offsets"):
        flags = [f"--brokers={self.broker.address}", f"--offsets-dir={self.cluster.directory / directory}"]
        flags += [f"--rules={self.rules}", "--group-wait=0s"]
        environment = {"AKLIGHT_KEY": self.key, "AKLIGHT_WEBHOOK_URL": f"{self.receiver.url}/hook"}
        return self.cluster.processes.start("consumer", self.cluster.program, "consumer", *flags, env=environment)

    def api(self, path, **fields):
        return api(self.broker.url, path, "GET", key=self.cluster.key, **fields)

    def rule(self, name):
        rules = [rule for group in self.api("rules")["data"]["groups"] for rule in group["rules"]]
        return next((rule for rule in rules if rule["name"] == name and "ALERTS" not in rule["query"]), {})

    def notified(self):
        """Returns the alerts of all notifications so far."""
        return [alert for text in self.receiver.texts("hook") for alert in json.loads(text)["alerts"]]

    def wait_for_alert(self, rule, state):
        def find():
            return next((alert for alert in self.notified() if (alert["rule"], alert["state"]) == (rule, state)), None)

        return wait_for(find, what=f"a notification that {rule} is {state}")

    def command(self, *arguments, **options):
        login = [f"--brokers={self.broker.address}", f"--cluster-secret-file={self.cluster.secret_file}"]
        return run(self.cluster.program, *arguments, *login, **options)


@pytest.fixture
def installation(start_cluster):
    with Receiver("127.0.0.1") as receiver:
        yield Installation(start_cluster(1, "--self-scrape-interval=1s", auth=True), receiver)


@contextlib.contextmanager
def small_filesystem(mount):
    mount.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=1m", "small", mount)
    try:
        yield
    finally:
        run("umount", "--lazy", mount)


def test_a_rule_file_notifies_a_webhook_when_a_file_system_fills(installation, processes, aklight, tmp_path):
    mount = tmp_path / "mount"
    port = free_port()
    (installation.rules / "published.yml").symlink_to(PUBLISHED_RULES)
    (installation.rules / "own.yml").write_text(FILESYSTEM_RULES.replace("MOUNT", str(mount)))
    with small_filesystem(mount):
        flags = [f"--web.listen-address=127.0.0.1:{port}", "--collector.filesystem.mount-points-exclude=^$"]
        flags += ["--collector.disable-defaults", "--collector.cpu", "--collector.filesystem"]
        processes.start("node", "prometheus-node-exporter", *flags)
        flags = [
            f"--brokers={installation.broker.address}",
            "--id=here",
            "--docker=off",
            f"--spool-dir={tmp_path}/spool",
        ]
        flags += [f"--scrape=node=http://127.0.0.1:{port}/metrics", "--scrape-interval=1s"]
        key = installation.cluster.add_key("here", "--role=producer")
        processes.start("producer", aklight, "producer", *flags, env={"AKLIGHT_KEY": key})
        installation.start_consumer()
        wait_for(lambda: results(installation.api("query", query='mount:available:ratio{team="storage"} == 1')))
        wait_for(lambda: installation.rule("instance:node_cpus:count").get("health") == "ok")

        (mount / "large").write_bytes(bytes(1000 << 10))
        alert = installation.wait_for_alert("FilesystemFull", "firing")
        assert (alert["severity"], alert["annotations"]["summary"]) == ("critical", f"{mount} has 2.344% left")
        assert alert["text"].endswith("; Delete files, or add a disk.")

        # A notification does not wait until the broker has stored its alert.
        wait_for(lambda: installation.rule("FilesystemFull").get("state") == "firing")
        listed = installation.api("alerts")["data"]["alerts"]
        [labels] = [entry["labels"] for entry in listed if entry["labels"]["alertname"] == "FilesystemFull"]
        assert alert["labels"] == labels | {"host": "here"}
        wait_for(lambda: results(installation.api("query", query='ALERTS{alertname="FilesystemFull", team="storage"}')))
        (mount / "large").unlink()
        installation.wait_for_alert("FilesystemFull", "ok")
    lines = installation.command("rules", "test", installation.rules / "own.yml", "--from=10m").splitlines()
    assert [line.split()[1] for line in lines if "FilesystemFull" in line] == ["FIRING", "RESOLVED"], lines


def test_an_alert_survives_failed_queries_a_reload_and_a_takeover_and_can_be_silenced(installation):
    def write(name, value, **labels):
        samples = [(int(time.time() * 1000), value)]
        remote_write(installation.broker.url, [({"__name__": name, "instance": "a", **labels}, samples)], key)

    def wait_for_evaluations():
        for _ in range(3):
            last = installation.rule("Hot").get("lastEvaluation")
            wait_for(lambda: installation.rule("Hot").get("lastEvaluation") not in (last, None))

    key = installation.cluster.key
    names = ("Hot", "RecordedHot")
    (installation.rules / "joins.yml").write_text(FAILING_RULES)
    write("temperature", 70)
    write("sensor_info", 1, model="old")
    consumer = installation.start_consumer()
    for name in names:
        installation.wait_for_alert(name, "firing")

    write("sensor_info", 1, model="new")
    wait_for(lambda: all(installation.rule(name).get("health") == "err" for name in names))
    wait_for_evaluations()
    (installation.rules / "joins.yml").write_text(FAILING_RULES.replace("> 50", "> 60"))
    consumer.send_signal(signal.SIGHUP)
    wait_for(lambda: "> 60" in installation.rule("Hot").get("query", ""))
    wait_for(lambda: "rule Hot cannot be evaluated" in installation.cluster.admin("doctor", status=1))
    assert consumer.stop() == 0
    installation.start_consumer("another host")
    wait_for_evaluations()
    assert [installation.rule(name)["state"] for name in names] == ["firing", "firing"]
    assert len(installation.notified()) == 2

    installation.cluster.admin("alerts", "silence", "RecordedHot", "--for=1h")
    wait_for(lambda: "RecordedHot" in str(installation.broker.listing("LAST|consumers/+")).split("silences")[1])
    write("sensor_info", "stale", model="old")
    write("temperature", 20)
    labels = {"alertname": "Hot", "instance": "a", "host": "a", "severity": "warning"}
    assert installation.wait_for_alert("Hot", "ok")["labels"] == labels
    wait_for(lambda: installation.rule("RecordedHot").get("state") == "inactive")


def test_a_firing_alert_has_current_values_and_an_edited_recording_rule_ends_its_series(installation):
    def write(name, value):
        samples = [(int(time.time() * 1000), value)]
        remote_write(installation.broker.url, [({"__name__": name, "instance": "a"}, samples)], key)

    def summaries():
        alerts = installation.api("alerts")["data"]["alerts"]
        return [(alert["value"], alert["annotations"]["summary"]) for alert in alerts]

    def teams():
        return [series["metric"]["team"] for series in installation.api("query", query="r")["data"]["result"]]

    key = installation.cluster.key
    (installation.rules / "rules.yml").write_text(EDITED_RULES)
    write("used", 91)
    write("free", 9)
    consumer = installation.start_consumer()
    assert installation.wait_for_alert("Used", "firing")["annotations"]["summary"] == "at 91, 9 free"
    write("used", 99)

    wait_for(lambda: teams() == ["a"])
    (installation.rules / "rules.yml").write_text(EDITED_RULES.replace("team: a", "team: b"))
    consumer.send_signal(signal.SIGHUP)
    wait_for(lambda: teams() == ["b"])
    highest = installation.api("query", query="max_over_time(sum(r)[1m:1s])")["data"]["result"]
    assert highest[0]["value"][1] == "1"

    wait_for(lambda: summaries() == [("99", "at 99, 9 free")], timeout=90)
    assert len(installation.notified()) == 1
    assert len(installation.broker.records("history/alerts/Used/#")) == 1


def test_an_alert_within_an_outage_is_reported_afterwards(installation):
    def progress():
        with installation.broker.connect() as connection:
            statuses = [json.loads(record.payload) for record in connection.records("consumers/+/rules/+/status")]
        newest_first = sorted((status["progress"] for status in statuses), key=lambda known: -known["evaluated_ms"])
        return next(iter(newest_first), {})

    rules = installation.rules / "outage.yml"
    rules.write_text(OUTAGE_RULES.replace("OUTAGE", "0"))
    consumer = installation.start_consumer()
    wait_for(progress)
    consumer.kill()

    # The duration is what is tested, so there is no condition to wait for.
    start_ms = int(time.time() * 1000)
    rules.write_text(OUTAGE_RULES.replace("OUTAGE", str(start_ms // 1000)))
    time.sleep(12)
    values = {0: 20, 1: 60, 5: 21, 9: 20}
    # The first is measured every few minutes. The second was measured often, until its host has stopped.
    slow = {-200: 60, 9: 20}
    stopped = dict.fromkeys(range(-400, -199, 10), 60) | {9: 20}
    series = [
        (labels, [(start_ms + second * 1000, value) for second, value in samples.items()])
        for labels, samples in [
            ({"__name__": "celsius"}, values),
            ({"__name__": "slow"}, slow),
            ({"__name__": "slow", "instance": "stopped"}, dict.fromkeys(stopped, 20)),
            ({"__name__": "stopped"}, stopped),
            ({"__name__": "stopped", "instance": "new"}, {-220: 20, -210: 20, -200: 20}),
        ]
    ]

    # The samples arrive after the rules have resumed, and the consumer that has found the outage does not replay it.
    consumer = installation.start_consumer()
    wait_for(lambda: "outages" in progress())
    consumer.kill()
    remote_write(installation.broker.url, series, key=installation.cluster.key)
    installation.start_consumer()

    for rule in ("Hot", "RecordedHot"):
        alert = installation.wait_for_alert(rule, "ok")
        assert alert["ts"] - alert["since"] == 4000 and abs(alert["since"] - start_ms - 1500) <= 500, alert
    wait_for(lambda: "outages" not in progress(), timeout=120)
    assert sorted(alert["rule"] for alert in installation.notified()) == ["Hot", "RecordedHot", "Slow"]


def test_an_outage_is_evaluated_when_its_offline_partition_has_returned(start_cluster):
    def statuses():
        return str(cluster[1].records("consumers/+/rules/+/status"))

    cluster = start_cluster(3, auth=True)
    cluster.add_stream("single", "metrics/series/container-check/#", 3, replicas=1)
    with Receiver("127.0.0.1") as receiver:
        installation = Installation(cluster, receiver)
        (installation.rules / "outage.yml").write_text(OFFLINE_RULES)
        consumer = installation.start_consumer()
        wait_for(lambda: '"evaluated_ms":1' in statuses())
        consumer.kill()

        # The duration is what is tested, so there is no condition to wait for.
        start_ms = int(time.time() * 1000)
        time.sleep(10)
        samples = [(start_ms + second * 1000, value) for second, value in {0: 20, 1: 60, 5: 20}.items()]
        remote_write(cluster[1].url, [({"__name__": "celsius"}, samples)], key=cluster.key)

        cluster[3].kill()
        consumer = installation.start_consumer()
        wait_for(lambda: "cannot be evaluated for an outage yet" in consumer.output(), timeout=180)
        assert '"*@*"' in str(wait_for(lambda: cluster[1].listing("CHECKS")))

        cluster[3].start()
        for rule in ("Hot", "RecordedHot"):
            installation.wait_for_alert(rule, "ok")


def test_an_outage_is_evaluated_around_corrupt_blocks_in_the_end(installation):
    def write(job, instance, values):
        """`values` has the minutes since a midnight as its keys."""
        samples = [(midnight_ms + minute * 60_000, value) for minute, value in values.items()]
        labels = {"__name__": "celsius", "job": job, "instance": instance}
        remote_write(broker.url, [(labels, samples)], key=installation.cluster.key)

    def hot_alerts():
        return [alert for alert in installation.notified() if alert["rule"].endswith("Hot")]

    broker = installation.broker
    now_ms = int(time.time() * 1000)
    midnight_ms = (now_ms // 86_400_000 - 2) * 86_400_000

    # A block has the samples of one partition and day.
    installation.cluster.add_stream("lost", "metrics/series/lost/#")
    write("lost", "a", dict.fromkeys([*range(-70, -10), *range(10, 70)], 20) | dict.fromkeys(range(40, 43), 60))
    broker.http("/api/series/flush?compact=true", b"")
    today = time.strftime("%Y-%m-%d", time.gmtime(now_ms // 1000))
    blocks = [path for path in broker.data_dir.glob("partition_*/*.block") if path.name < today]
    write("kept", "before", {-80: 60, -79: 60, -78: 60, -77: 20})
    write("kept", "between", {0: 60, 1: 60, 2: 60, 3: 20})
    # This series ends while its alert fires.
    write("kept", "after", {88: 60, 89: 60})

    # The repair of a block is awaited for an hour, so the test stores an old outage as an earlier consumer would have.
    outage = {"start_ms": midnight_ms - 90 * 60_000, "end_ms": midnight_ms + 90 * 60_000}
    status = json.dumps({"progress": {"evaluated_ms": now_ms, "outages": [outage]}})
    assert broker.request(f"PRODUCE|consumers/consumer1/rules/0/status||{status}").startswith("ACK")

    assert broker.stop() == 0
    originals = {block: block.read_bytes() for block in blocks}
    for block in blocks:
        block.write_bytes(bytes(block.stat().st_size))
    installation.cluster.start()

    rules = [
        {"record": "fahrenheit", "expr": "celsius * 1.8 + 32"},
        {"alert": "Hot", "expr": "celsius > 50", "for": "1m"},
        {"alert": "RecordedHot", "expr": "fahrenheit > 122", "for": "1m"},
        {"record": "sensors", "expr": "count(count_over_time(fahrenheit[18m]))"},
        {"alert": "Crowded", "expr": "sensors > 9"},
    ]
    groups = [{"name": "alerts", "interval": "1m", "rules": rules}]
    (installation.rules / "outage.yml").write_text(json.dumps({"groups": groups}))
    # Each built-in PromQL rule would take half a minute to pass the corrupt blocks.
    built_in = tomllib.loads(run(installation.cluster.program, "rules", "defaults"))["rule"]
    disabled = [f'[[rule]]\nname = "{rule["name"]}"\nenabled = false\n' for rule in built_in if "expr" in rule]
    (installation.rules / "disabled.toml").write_text("".join(disabled))
    consumer = installation.start_consumer()
    wait_for(lambda: len(hot_alerts()) == 6, timeout=180)
    assert all(alert["state"] == "ok" and alert["ts"] < outage["end_ms"] + 600_000 for alert in hot_alerts())
    assert consumer.output().count('rule="Hot" error="its samples cannot be read for the times from') == 2

    # The first attempt has ended when the second one fails.
    wait_for(lambda: 'outage yet rule="fahrenheit" error="the samples of' in consumer.output(), timeout=120)
    assert len(hot_alerts()) == 6 and "finished evaluating" not in consumer.output()
    assert broker.stop() == 0
    for block, content in originals.items():
        block.write_bytes(content)
    installation.cluster.start()
    wait_for(lambda: len([alert for alert in hot_alerts() if "/lost/" in alert["topic"]]) == 2, timeout=180)

    # The window of this time has the last samples that were recorded from the restored block.
    wait_for(lambda: "finished evaluating" in consumer.output())
    sensors = installation.api("query", query="sensors", time=midnight_ms / 1000 + 88 * 60)
    assert results(sensors)[0]["value"][1] == "2"


def test_dead_letters_fire_a_built_in_rule_and_queues_have_a_history(installation):
    broker = installation.broker
    installation.start_consumer()
    broker.http("/messages/queues", json={"name": "jobs", "max_attempts": 1})
    with broker.connect() as connection:
        for number in range(41):
            assert connection.request(f"PRODUCE|$queue/jobs||{number}").startswith("ACK")
        receipt = connection.listing("RECEIVE|jobs|1|20000|60000")[0].split("|")[2]
        assert connection.request(f"RETURN|jobs|{receipt}") == "OK"
    assert "queue jobs.dead holds dead letters: 1" in installation.wait_for_alert("dead-letters", "firing")["text"]
    waiting = installation.api("query", query='sum(aklight_queue_messages{queue="jobs"})')
    assert results(waiting)[0]["value"][1] == "40"
    for name in ("aklight_consumer_lag", "aklight_log_size_bytes", "aklight_disk_free_bytes"):
        wait_for(lambda: results(installation.api("query", query=f'{{__name__=~"{name}.*"}}')), what=name)
