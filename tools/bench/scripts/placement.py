#!/usr/bin/env python3
"""Measures what a record costs in clusters of several sizes, and what a rebalance does to the latency of writes.

For each size, a stream with three replicas gets records that cannot be compressed. Each partition has a client at its
leader, which sends one batch at a time. The table shows the CPU time of all brokers together: when idle, for each
record, and for each record without the idle use. It also shows the bytes that they store for each byte of one replica.

Then a fourth broker is added to a cluster of three that holds data, while one client sends one record at a time.
"""

import argparse
import concurrent.futures
import itertools
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/e2e"))
from partitions import cpu_shares, keys_of_partitions

from support import ROOT, Cluster, Processes, wait_for

PARTITIONS = 18
BATCH_RECORDS = 500
PAYLOAD_BYTES = 100
IDLE_SECONDS = LATENCY_SECONDS = 10
QUIESCENCE_SECONDS = 4


def start(processes, program, size, *flags):
    cluster = Cluster(processes, program, size, "--compression=none", *flags, default_timeouts=True).start()
    body = {"name": "s", "topics": ["s"], "partitions": PARTITIONS}
    wait_for(lambda: cluster[1].http("/streams/state") and cluster[1].http("/streams", json=body))
    cluster.wait_until_balanced()
    return cluster


def fill(cluster, batches):
    """Sends this many batches to each partition."""

    def send(partition, key):
        lines = [f"PRODUCE|s|{key}|{os.urandom(PAYLOAD_BYTES // 2).hex()}" for _ in range(BATCH_RECORDS)]
        with cluster[partition["leader"]].connect() as connection:
            for _ in range(batches):
                connection.send(*lines)
                for _ in lines:
                    response = connection.receive()
                    assert response.startswith("ACK"), response

    with concurrent.futures.ThreadPoolExecutor(PARTITIONS) as executor:
        list(executor.map(send, cluster[1].http("/streams/s").json()["partitions"], keys_of_partitions(PARTITIONS)))


def measure_size(processes, program, size, batches):
    cluster = start(processes, program, size)
    servers = [broker.process for broker in cluster]
    # The brokers allocate their caches once, which is no cost of a record.
    fill(cluster, batches // 2)
    time.sleep(QUIESCENCE_SECONDS)

    idle = sum(cpu_shares(servers, IDLE_SECONDS))
    before = sum(server.cpu_seconds() for server in servers)
    started = time.monotonic()
    records = batches * BATCH_RECORDS * PARTITIONS
    fill(cluster, batches)
    seconds = sum(server.cpu_seconds() for server in servers) - before
    above_idle = seconds - idle * (time.monotonic() - started)

    partitions = cluster[1].http("/streams/s").json()["partitions"]
    paths = [[broker.data_dir / f"partition_{partition['id']}.log" for partition in partitions] for broker in cluster]
    sizes = [[sum(file.stat().st_size for file in path.glob("*")) for path in row] for row in paths]
    stored = [sum(row) for row in sizes]
    one_replica = sum(map(max, zip(*sizes)))
    print(
        f"{size:>7}{idle * 100:>12.1f}{seconds / records * 1e6:>13.2f}{above_idle / records * 1e6:>12.2f}"
        f"{sum(stored) / one_replica:>14.2f}{max(stored) / min(stored):>18.2f}"
        f"{statistics.mean(server.memory() for server in servers) / 2**20:>14.0f}",
        flush=True,
    )


def write_until(broker, is_done):
    """Sends one record at a time. Returns the description of their latencies."""
    latencies = []
    errors = 0
    keys = itertools.cycle(keys_of_partitions(PARTITIONS))
    with broker.connect() as connection:
        while not is_done():
            started = time.monotonic()
            line = f"PRODUCE|s|{next(keys)}|{'x' * PAYLOAD_BYTES}"
            while not connection.request(line).startswith("ACK"):
                errors += 1
            latencies.append((time.monotonic() - started) * 1000)
    p50, p99 = (statistics.quantiles(latencies, n=100)[index] for index in (49, 98))
    return (
        f"p50 {p50:.2f} ms, p99 {p99:.2f} ms, at most {max(latencies):.0f} ms; {len(latencies)} writes, {errors} errors"
    )


def measure_rebalance(processes, program, batches, rate):
    cluster = start(processes, program, 3, f"--rebalance-rate={rate}")
    fill(cluster, batches)
    end = time.monotonic() + LATENCY_SECONDS
    print("without a rebalance:", write_until(cluster[1], lambda: time.monotonic() > end))
    started = time.monotonic()
    cluster.add(4)
    with concurrent.futures.ThreadPoolExecutor() as executor:
        balanced = executor.submit(cluster.wait_until_balanced, 600)
        print("during a rebalance: ", write_until(cluster[1], balanced.done))
        moved = balanced.result()["brokers"][-1]["disk_bytes"]
    print(f"{moved / 2**20:.0f} MiB were moved in {time.monotonic() - started:.1f} s")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--brokers", type=int, nargs="*", default=[3, 5, 6, 9], metavar="N")
    parser.add_argument("--batches", type=int, default=400, help="for each partition")
    parser.add_argument("--rebalance-rate", default="64MiB", metavar="SIZE")
    parser.add_argument("--programs", type=Path, default=ROOT / "target/release", metavar="DIR")
    options = parser.parse_args()
    print("brokers  idle CPU %  µs a record  above idle  bytes a byte  largest/smallest  MiB a broker")
    for size in options.brokers:
        with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
            measure_size(processes, options.programs / "aklight", size, options.batches)
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        measure_rebalance(processes, options.programs / "aklight", options.batches, options.rebalance_rate)


if __name__ == "__main__":
    main()
