"""Compares the producer's values with those of `docker stats`, on five containers under different loads.

The test polls the engine's counters several times a second, interpolates them, and computes what `docker stats` would
show for the second of each sample. With `pytest -s`, it prints both values.
"""

import datetime
import http.client
import json
import os
import socket
import threading
import time
from collections import defaultdict
from itertools import pairwise
from statistics import mean

import pytest

from support import TIMEOUT, Record, run, wait_for

pytestmark = [pytest.mark.full, pytest.mark.exclusive]

SAMPLES = 20
POLL_SECONDS = 0.1
# The containers allocate their memory in this time, and are measured afterwards.
WARM_UP_SECONDS = 5
# The largest difference of the means in percentage points: of one CPU, or of the memory limit.
TOLERANCE = 2.0
PREFIX = f"aklight-stats-{os.getpid()}-"


@pytest.fixture
def containers(programs):
    third = "while :; do timeout 0.33 sh -c 'while :; do :; done'; sleep 0.67; done"
    # Much of this container's memory is page cache.
    files = "while :; do head -c 50m /dev/zero > /tmp/x; cat /tmp/x > /dev/null; sleep 0.5; done"
    stress = ["--cpus=0.5", "--memory=256m", f"--volume={programs / 'stress'}:/stress:ro"]
    definitions = {
        "idle": ([], ["sleep", "3600"]),
        "busy": ([], ["sh", "-c", "while :; do :; done"]),
        "third": (["--memory=128m"], ["sh", "-c", third]),
        "files": (["--memory=512m"], ["sh", "-c", files]),
        "stress": (stress, ["/stress", "both", "3600", "150"]),
    }
    names = [PREFIX + name for name in definitions]
    try:
        for name, (flags, command) in zip(names, definitions.values()):
            run("docker", "run", "--detach", "--name", name, *flags, "debian:bookworm-slim", *command)
        time.sleep(WARM_UP_SECONDS)
        yield names
    finally:
        run("docker", "rm", "--force", *names, check=False)


class EngineConnection(http.client.HTTPConnection):
    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(TIMEOUT)
        self.sock.connect("/var/run/docker.sock")


class StatsPoller(threading.Thread):
    """Polls the engine for the counters of one container."""

    def __init__(self, container):
        super().__init__(daemon=True)
        self.container = container
        self.readings = []
        self.stopped = threading.Event()
        self.start()

    def run(self):
        engine = EngineConnection("engine")
        while not self.stopped.wait(POLL_SECONDS):
            engine.request("GET", f"/containers/{self.container}/stats?stream=false&one-shot=true")
            stats = json.load(engine.getresponse())
            cpu = stats["cpu_stats"]
            memory = stats["memory_stats"]
            inactive = memory["stats"].get("total_inactive_file", memory["stats"].get("inactive_file", 0))
            working_set = memory["usage"] - inactive if inactive < memory["usage"] else memory["usage"]
            self.readings.append(
                {
                    "ts": datetime.datetime.fromisoformat(stats["read"]).timestamp() * 1000,
                    "used": cpu["cpu_usage"]["total_usage"],
                    "elapsed": cpu["system_cpu_usage"] / cpu["online_cpus"],
                    "memory": working_set / memory["limit"] * 100,
                }
            )

    def interpolate(self, ts):
        before, after = next(pair for pair in pairwise(self.readings) if pair[0]["ts"] <= ts <= pair[1]["ts"])
        fraction = (ts - before["ts"]) / (after["ts"] - before["ts"])
        return {key: before[key] + (after[key] - before[key]) * fraction for key in before}

    def percentages(self, start_ms, end_ms):
        """Returns CPU and memory use as `docker stats` shows them at the end of an interval."""
        start = self.interpolate(start_ms)
        end = self.interpolate(end_ms)
        return {
            "cpu": (end["used"] - start["used"]) / (end["elapsed"] - start["elapsed"]) * 100,
            "memory": end["memory"],
        }


def test_cpu_and_memory_agree_with_docker_stats(containers, broker, processes, aklight, tmp_path):
    pollers = {name: StatsPoller(name) for name in containers}
    flags = [f"--brokers={broker.address}", f"--spool-dir={tmp_path / 'spool'}", f"--include={PREFIX}*"]
    processes.start("producer", aklight, "producer", "--id=p", *flags)
    samples = {name: defaultdict(dict) for name in containers}
    with broker.connect() as connection:
        connection.send("REGISTER_CONSUMER|c|0", "SUBSCRIBE|metrics/docker/p/+/+")
        deadline = time.monotonic() + SAMPLES + TIMEOUT
        while any(len(by_time) <= SAMPLES + 2 for by_time in samples.values()):
            assert time.monotonic() < deadline, samples
            if (line := connection.receive()).startswith("MESSAGE"):
                record = Record.parse(line)
                (name, metric) = record.topic.split("/")[3:]
                sample = json.loads(record.payload)
                if metric in ("cpu", "memory"):
                    samples[name][sample["ts"]][metric] = sample["value"]
    differences = {}
    for name, poller in pollers.items():
        times = sorted(ts for ts, values in samples[name].items() if len(values) == 2)[-SAMPLES - 1 :]
        wait_for(lambda: poller.readings[-1]["ts"] >= times[-1])
        poller.stopped.set()
        poller.join()
        for metric in ("cpu", "memory"):
            actual = mean(samples[name][ts][metric] for ts in times[1:])
            expected = mean(poller.percentages(*interval)[metric] for interval in pairwise(times))
            print(f"{name.removeprefix(PREFIX):8}{metric:8}producer {actual:6.2f} %, docker stats {expected:6.2f} %")
            differences[name, metric] = actual - expected
    assert not {key: points for key, points in differences.items() if abs(points) > TOLERANCE}
