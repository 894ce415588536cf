"""Tests an outage of the broker of over two minutes, during which a real container fails and recovers."""

import json
import os
import time
from itertools import pairwise

import pytest

from support import run, wait_for
from support.compose import FIRING
from support.twilio import FakeTwilio

pytestmark = [pytest.mark.full, pytest.mark.exclusive]

# It is longer than the timeout of the watchdog.
OUTAGE_SECONDS = 150
# There is one sample per second. A busy host delays it a little.
SAMPLE_GAP_MS_MAX = 1900
# The built-in rule stays firing for 12 minutes after a crash, so it would notify when the outage ends.
RULES = """
[[rule]]
name = "container-failed"
enabled = false

[[rule]]
name = "failed"
match = "metrics/docker/p/+/state"
field = "failed"
fire = "== 1"
"""


@pytest.fixture
def container():
    name = f"aklight-outage-{os.getpid()}"
    run("docker", "run", "--detach", "--name", name, "--init", "debian:bookworm-slim", "sleep", "infinity")
    yield name
    run("docker", "rm", "--force", name)


@pytest.fixture
def twilio():
    with FakeTwilio("127.0.0.1") as server:
        yield server


def crash(container):
    """Kills the container's processes from inside. After `docker kill`, the exit would be a requested one."""
    run("docker", "exec", container, "sh", "-c", "kill -KILL -1", check=False)


def test_late_samples_are_stored_and_their_alert_is_reported_as_past(broker, processes, aklight, container, twilio):
    def payloads(pattern):
        with broker.connect() as connection:
            return [json.loads(record.payload) for record in connection.records(pattern)]

    def start(role, *flags, **options):
        return processes.start(role, aklight, role, f"--brokers={broker.address}", *flags, cwd=directory, **options)

    directory = processes.directory
    state_topic = f"metrics/docker/p/{container}/state"
    (directory / "rules.toml").write_text(RULES)
    start("producer", "--id=p", "--spool-dir=spool", f"--include={container}")
    flags = ["--id=c", "--offsets-dir=offsets", "--rules=rules.toml", "--samples"]
    consumer = start("consumer", *flags, env=twilio.env | {"NO_COLOR": "1"})
    wait_for(lambda: payloads(state_topic))
    # A consumer that first connects after the outage would begin at the end of the log.
    wait_for(lambda: state_topic in consumer.output())

    # The durations are what is tested, so there is no condition to wait for.
    broker.kill()
    down_at = time.time()
    time.sleep(3)
    crash(container)
    time.sleep(15)
    run("docker", "start", container)
    time.sleep(max(0, down_at + OUTAGE_SECONDS - time.time()))
    broker.cluster.start()
    up_at = time.time()
    wait_for(lambda: any(sample["ts"] > (up_at + 2) * 1000 for sample in payloads(state_topic)))

    for metric in ("cpu", f"{container}/cpu", f"{container}/state"):
        samples = payloads(f"metrics/docker/p/{metric}")
        gaps = sorted(later - earlier for earlier, later in pairwise(sorted(sample["ts"] for sample in samples)))
        # A container has no CPU samples while it does not run.
        assert gaps[-2 if metric == f"{container}/cpu" else -1] <= SAMPLE_GAP_MS_MAX, metric
        assert gaps[0] > 0, f"{metric}: a sample is stored twice"
        spooled = [sample for sample in samples if down_at * 1000 < sample["ts"] < up_at * 1000]
        assert sum(not sample.get("late") for sample in spooled) <= 2, metric
    wait_for(lambda: {"firing", "ok"} <= {event["state"] for event in payloads("alerts/failed/#")})
    assert any(FIRING in line and container in line for line in consumer.output().splitlines())

    # The watchdog reports the outage and its end. Of the container's past failure, only the resolution is sent.
    wait_for(lambda: len(twilio.posts) >= 3)
    (text,) = [form["Body"] for form in twilio.accepted() if "alerting-down" not in form["Body"]]
    assert "RESOLVED" in text and container in text and "before it could be reported" in text, text
    crash(container)
    wait_for(lambda: len(twilio.posts) > 3)
    assert len(twilio.posts) == 4, twilio.posts
