#!/usr/bin/env python3
"""Measures what many idle partitions cost in a cluster, and how fast they recover from the death of a broker.

Each partition gets one record. When the brokers are idle, the table shows for each its share of one core, its threads,
its open files, its memory (PSS) and its disk space. Then the broker that leads most partitions is killed with SIGKILL.
Each of the first 1,000 partitions has its own client, which sends a record through a surviving broker until it is
acknowledged. When all partitions have a leader, the killed broker is started again. It is ready when /readyz says so.

With --nats, the table also shows three NATS servers, with one JetStream stream of three replicas for each partition.
"""

import argparse
import asyncio
import collections
import contextlib
import itertools
import json
import math
import re
import resource
import secrets
import socket
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/e2e"))
from support import ROOT, Cluster, Processes, free_port, wait_for

MEASURE_SECONDS = 20
# The servers count as idle when their CPU time in such an interval has stopped falling. A broker applies retention
# every ten seconds, so each interval includes that once.
IDLE_INTERVAL_SECONDS = 10
IDLE_RATIO = 0.9
# The limit for a step that concerns all partitions.
TIMEOUT = 600
RETRY_SECONDS = 0.05
# More than a broker has of the built-in streams.
BUILT_IN_REPLICAS_MAX = 20
ACTIVE_PARTITIONS_MAX = 390
FAILOVER_CLIENTS_MAX = 1000


def cpu_shares(servers, seconds):
    """Returns the share of one core that each process uses in the next seconds."""
    before = [process.cpu_seconds() for process in servers]
    started = time.monotonic()
    time.sleep(seconds)
    return [(process.cpu_seconds() - cpu) / (time.monotonic() - started) for process, cpu in zip(servers, before)]


def disk_bytes(directory):
    """Returns the allocated space, which includes preallocated blocks and directories."""
    return sum(path.stat().st_blocks * 512 for path in directory.rglob("*"))


def measure_idle(name, servers):
    """Prints a row for each process. `servers` maps the processes to their data directories."""
    previous = math.inf
    while (share := sum(cpu_shares(servers, IDLE_INTERVAL_SECONDS))) < previous * IDLE_RATIO:
        previous = share
    shares = cpu_shares(servers, MEASURE_SECONDS)
    print(f"{'':<10}{'CPU %':>8}{'threads':>9}{'files':>8}{'PSS MiB':>9}{'disk MiB':>10}")
    for number, ((process, directory), share) in enumerate(zip(servers.items(), shares), 1):
        if process.poll() is not None:
            sys.exit(f"{name} {number} has exited: {process.output()[-2000:]}")
        proc = Path(f"/proc/{process.pid}")
        threads = len(list((proc / "task").iterdir()))
        files = len(list((proc / "fd").iterdir()))
        pss_kib = int(re.search(r"Pss:\s+(\d+)", (proc / "smaps_rollup").read_text())[1])
        print(
            f"{f'{name} {number}':<10}{share * 100:>8.1f}{threads:>9}{files:>8}{pss_kib / 1024:>9.0f}"
            f"{disk_bytes(directory) / 2**20:>10.0f}",
            flush=True,
        )


def keys_of_partitions(count):
    """Returns a key for each partition of a stream. docs/reference/protocol.md defines the hash."""
    keys = {}
    while len(keys) < count:
        # Consecutive numbers would miss some partitions if their count is a multiple of 33.
        key = secrets.token_urlsafe(9)
        digest = 5381
        for byte in key.encode():
            digest = (digest * 33 + byte) % 2**32
        keys.setdefault(digest % count, key)
    return [keys[index] for index in range(count)]


def quiescent_replicas(broker):
    return int(re.search(r"(?m)^aklight_quiescent_partitions (\d+)", broker.http("/metrics").text)[1])


def create_streams(cluster, partitions, streams):
    """Writes a record to each new partition. Returns a PRODUCE line for each, by the partition's id."""
    wait_for(lambda: cluster[1].http("/streams/state"), what="the cluster supports streams")
    lines = {}
    quiescent = 0
    for number in range(streams):
        name = f"s{number}"
        count = len(range(number, partitions, streams))
        stream = cluster[1].http("/streams", json={"name": name, "topics": [name], "partitions": count}).json()
        keys = zip(stream["partitions"], keys_of_partitions(count), strict=True)
        new = {partition["id"]: f"PRODUCE|{name}|{key}|x\n".encode() for partition, key in keys}
        asyncio.run(write_to_all(list(cluster), new))
        lines |= new
        # Active partitions send heartbeats. All brokers share this host, which cannot carry those of thousands.
        if len(lines) - quiescent >= ACTIVE_PARTITIONS_MAX:
            quiescent = len(lines)
            replicas = quiescent * min(len(cluster.brokers), 3)
            wait_for(lambda: sum(map(quiescent_replicas, cluster)) >= replicas, TIMEOUT, interval=1)
    return lines


async def write_to_all(brokers, lines, before=lambda: None):
    """Connects the clients and calls `before`. Returns the seconds from that call to each partition's ACK, sorted."""

    async def write(partition, reader, writer):
        with contextlib.closing(writer):
            while True:
                writer.write(lines[partition])
                response = (await reader.readline()).decode().rstrip().split("|")
                if response[0] == "ACK" and int(response[3]) == partition:
                    return time.monotonic() - started
                if response[:2] not in (["ERR", "unavailable"], ["ERR", "busy"]):
                    raise RuntimeError(f"partition {partition} got the response {response}")
                await asyncio.sleep(RETRY_SECONDS)

    clients = [
        (partition, *await asyncio.open_connection("127.0.0.1", broker.port))
        for partition, broker in zip(lines, itertools.cycle(brokers))
    ]
    started = time.monotonic()
    before()
    return sorted(await asyncio.wait_for(asyncio.gather(*itertools.starmap(write, clients)), TIMEOUT))


def measure_aklight(processes, program, brokers, partitions, streams):
    replicas = math.ceil(partitions * min(brokers, 3) / brokers) + BUILT_IN_REPLICAS_MAX
    cluster = Cluster(processes, program, brokers, f"--max-replicas={replicas}", default_timeouts=True).start()
    started = time.monotonic()
    lines = create_streams(cluster, partitions, streams)
    print(f"{partitions} partitions in {streams} streams were created in {time.monotonic() - started:.1f} s")
    measure_idle("broker", {broker.process: broker.data_dir for broker in cluster})

    views = (view for stream in cluster[1].http("/streams").json()["streams"] for view in stream["partitions"])
    leaders = collections.Counter(view["leader"] for view in views if view["id"] in lines)
    killed = max(cluster, key=lambda broker: leaders[broker.id])
    survivors = [broker for broker in cluster if broker is not killed]
    started = time.monotonic()
    written = dict(itertools.islice(lines.items(), FAILOVER_CLIENTS_MAX))
    seconds = asyncio.run(write_to_all(survivors, written, killed.kill))
    print(
        f"broker {killed.id}, the leader of {leaders[killed.id]} partitions, was killed: {len(written)} partitions "
        f"accepted a write after {seconds[-1]:.2f} s, and 90 % after {seconds[int(len(seconds) * 0.9)]:.2f} s"
    )

    def all_have_leaders():
        return all(group["leader"] not in (None, killed.id) for group in survivors[0].http("/cluster").json()["groups"])

    wait_for(all_have_leaders, TIMEOUT, interval=1)
    print(f"all partitions had a leader after at most {time.monotonic() - started:.0f} s")
    started = time.monotonic()
    killed.start()
    wait_for(lambda: killed.http("/readyz?exclude=alerting"), TIMEOUT, what="it is ready", interval=RETRY_SECONDS)
    print(f"it was ready {time.monotonic() - started:.2f} s after its restart", flush=True)


def nats_request(port, subject, body):
    """Sends a request of JetStream. Raises `OSError` if the response is late or an error."""
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        options = '{"verbose":false,"headers":true,"no_responders":true}'
        inbox = f"_INBOX.{time.monotonic_ns()}"
        lines = [f"CONNECT {options}", f"SUB {inbox} 1", f"PUB {subject} {inbox} {len(body)}", body, ""]
        connection.sendall("\r\n".join(lines).encode())
        reader = connection.makefile(encoding="utf-8")
        response = next((reader.readline() for line in reader if line.startswith(("MSG", "HMSG"))), "")
    if not response.startswith("{") or "error" in json.loads(response):
        raise OSError(f"{subject}: {response}")
    return True


def measure_nats(processes, program, streams):
    ports = [free_port() for _ in range(3)]
    routes = [f"nats://127.0.0.1:{free_port()}" for _ in range(3)]
    servers = {}
    for number, (port, route) in enumerate(zip(ports, routes), 1):
        name = f"nats{number}"
        directory = processes.directory / f"nats{number}"
        flags = ["--addr=127.0.0.1", f"--port={port}", "--jetstream", f"--store_dir={directory}"]
        flags += [f"--server_name={name}", "--cluster_name=bench", f"--cluster={route}", f"--routes={','.join(routes)}"]
        servers[processes.start(name, program, *flags)] = directory
    started = time.monotonic()
    for name in (f"s{number}" for number in range(streams)):
        config = json.dumps({"name": name, "subjects": [name], "storage": "file", "num_replicas": 3})
        wait_for(lambda: nats_request(ports[0], f"$JS.API.STREAM.CREATE.{name}", config), what=f"{name} is created")
        wait_for(lambda: nats_request(ports[0], name, "x"), what=f"{name} stores a record")
    print(f"{streams} streams of NATS were created and written in {time.monotonic() - started:.1f} s")
    measure_idle("nats", servers)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--brokers", type=int, default=3)
    parser.add_argument("--partitions", type=int, default=1000)
    parser.add_argument("--streams", type=int, help="how many streams share the partitions (default: one for each)")
    parser.add_argument("--programs", type=Path, default=ROOT / "target/release", metavar="DIR")
    parser.add_argument("--nats", type=Path, metavar="PATH", help="nats-server")
    options = parser.parse_args()
    streams = options.partitions if options.streams is None else options.streams
    if not 1 <= streams <= options.partitions:
        parser.error("--streams must be from 1 to the number of partitions")
    # Each partition has its own connection.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        measure_aklight(processes, options.programs / "aklight", options.brokers, options.partitions, streams)
    if options.nats:
        with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
            measure_nats(processes, options.nats, options.partitions)


if __name__ == "__main__":
    main()
