"""Injects faults into the brokers of docker-compose.yml with Docker commands, while they are under load.

`aklight-chaos --against` sends the load. At the end, it compares the responses that its clients received with the
records of each broker. A seed determines the faults, and each is healed before the next one.
"""

import json
import random
import socket
import time

import pytest

from support import Connection, wait_for
from support.compose import BROKERS, ClusterProject

pytestmark = [pytest.mark.full, pytest.mark.exclusive]

# `aklight-chaos` expects the HTTP port this far above the port of the line protocol.
HTTP_PORT_OFFSET = 70
# How long faults are injected.
FAULT_SECONDS = 105
# The load lasts this much longer, so that the cluster is healthy for the final check.
RECOVERY_SECONDS = 15
# How long `aklight-chaos` may take after the load, to wait for the cluster, read all records and check them.
FINAL_CHECK_SECONDS = 420


def free_port_pairs():
    """Yields free ports for the line protocol and HTTP, below the ports of outgoing connections."""
    for port in range(17000, 30000, 3):
        with socket.socket() as line, socket.socket() as http:
            try:
                line.bind(("127.0.0.1", port))
                http.bind(("127.0.0.1", port + HTTP_PORT_OFFSET))
            except OSError:
                continue
        yield port, port + HTTP_PORT_OFFSET


@pytest.fixture
def project(oldest_compose, new_checkout):
    directory = new_checkout()
    # `aklight-chaos` does not log in. The brokers still have the secret, so they use TLS between each other.
    services = {broker: {"environment": {"AKLIGHT_INSECURE": "true"}} for broker in BROKERS}
    (directory / "insecure.yml").write_text(json.dumps({"services": services}))
    with ClusterProject(oldest_compose, directory, "aklight-e2e-chaos", "insecure.yml") as project:
        for broker, ports in zip(project.brokers, free_port_pairs()):
            broker.port, broker.http_port = ports
        project.start(*BROKERS)
        wait_for_leaders(project)
        yield project


def wait_for_leaders(project):
    """Waits until each broker knows a leader of every partition."""

    def knows_leaders(broker):
        with Connection(broker.port, timeout=8) as connection:
            leaders = [line.split("|")[2] for line in connection.listing("CLUSTER") if line.startswith("PARTITION")]
        return leaders and "-" not in leaders

    wait_for(lambda: all(map(knows_leaders, project.brokers)), what="every partition has a leader")


def disconnect(project, rng, brokers):
    (broker,) = brokers
    project.docker(f"network disconnect {project.name}_default", broker)
    time.sleep(rng.uniform(3, 9))
    project.docker(f"network connect --alias {broker} {project.name}_default", broker)


def kill(project, rng, brokers):
    project.docker("kill", *brokers)
    time.sleep(rng.uniform(0, 3))


def pause(project, rng, brokers):
    # If every core is busy, runc sometimes fails to freeze a container.
    wait_for(lambda: project.docker("pause", *brokers), 30)
    time.sleep(rng.uniform(3, 6))
    project.docker("unpause", *brokers)


def restart(project, _, brokers):
    project.docker("restart -t 20", *brokers)


# Each fault, and the number of brokers that it affects.
FAULTS = [(disconnect, 1), (disconnect, 1), (kill, 1), (kill, 1), (kill, 3), (pause, 1), (restart, 1), (restart, 3)]


def test_no_record_is_lost_or_duplicated(project, programs, processes, pytestconfig, scaled):
    seconds = scaled(FAULT_SECONDS) + RECOVERY_SECONDS
    seed = pytestconfig.getoption("seed") or random.randrange(1_000_000)
    print(f"--seed={seed}")
    addresses = ",".join(f"127.0.0.1:{broker.port}" for broker in project.brokers)
    flags = [f"--against={addresses}", f"--duration={seconds}s", f"--seed={seed}", "--records-per-second=300"]
    load = processes.start("chaos", programs / "aklight-chaos", *flags)
    rng = random.Random(seed)
    started = time.monotonic()
    while load.poll() is None and time.monotonic() - started < seconds - RECOVERY_SECONDS:
        fault, count = rng.choice(FAULTS)
        brokers = rng.sample(BROKERS, count)
        time.sleep(rng.uniform(0.5, 3))
        print(f"{time.monotonic() - started:8.1f} s  {fault.__name__} {' '.join(brokers)}")
        fault(project, rng, brokers)
        project.docker("start", *BROKERS)
        wait_for_leaders(project)
    assert load.wait(seconds + FINAL_CHECK_SECONDS) == 0, load.output()
