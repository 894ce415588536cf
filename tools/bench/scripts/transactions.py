#!/usr/bin/env python3
"""Measures what Kafka's transactions cost, with confluent-kafka.

One producer writes to six partitions as fast as it can: with idempotence, and with a commit every 100 ms. The two
alternate, and the table has the medians of the rounds. Then producers finish many transactions of one record, of which
they abort every second, and the table shows the memory of a broker.
"""

import argparse
import concurrent.futures
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/e2e"))
from support import ROOT, TIMEOUT, Cluster, Processes, kafka_clients, wait_for

PARTITIONS = 6
COMMIT_SECONDS = 0.1
ROUND_SECONDS = 3
# The clock is read once for this many records.
CHUNK_RECORDS = 250
MEMORY_PRODUCERS = 16
MEMORY_STEPS = 8


def start(processes, program, size):
    cluster = Cluster(processes, program, size, auth=True, kafka=True, default_timeouts=True).start()
    wait_for(lambda: cluster[1].http("/streams/state"))
    body = {"name": "t", "topics": ["t"], "partitions": PARTITIONS, "settings": {"retention_bytes": 600 << 20}}
    cluster[1].http("/streams", json=body)
    cluster.wait_until_balanced()
    return cluster


class Round(NamedTuple):
    """The records per second, and the CPU time of all brokers for each record in microseconds."""

    rate: float
    cost: float


def measure_round(cluster, producer, payload, is_transactional):

    def cpu_seconds():
        return sum(broker.process.cpu_seconds() for broker in cluster)

    before = cpu_seconds()
    started = time.monotonic()
    count = 0
    while (began := time.monotonic()) < started + ROUND_SECONDS:
        if is_transactional:
            producer.begin_transaction()
        while time.monotonic() < began + COMMIT_SECONDS:
            for _ in range(CHUNK_RECORDS):
                while True:
                    try:
                        producer.produce("t", payload)
                        break
                    except BufferError:
                        producer.poll(0.001)
            count += CHUNK_RECORDS
            producer.poll(0)
        if is_transactional:
            producer.commit_transaction(TIMEOUT)
    assert producer.flush(TIMEOUT) == 0
    return Round(rate=count / (time.monotonic() - started), cost=(cpu_seconds() - before) / count * 1e6)


def measure_throughput(cluster, payload_bytes, rounds):
    errors = []
    payload = os.urandom(payload_bytes)
    settings = kafka_clients.login(cluster.key) | {"enable.idempotence": True, "delivery.report.only.error": True}
    settings["on_delivery"] = lambda error, _: errors.append(error)
    idempotent_producer = kafka_clients.producer(cluster, settings)
    transactional_producer = kafka_clients.transactional_producer(cluster, "b", settings)

    idempotent = []
    transactional = []
    for _ in range(rounds + 1):
        idempotent.append(measure_round(cluster, idempotent_producer, payload, is_transactional=False))
        transactional.append(measure_round(cluster, transactional_producer, payload, is_transactional=True))
    assert not errors, errors[0]
    # The first round only connects, and fills the caches.
    del idempotent[0], transactional[0]

    ratios = [result.rate / baseline.rate for result, baseline in zip(transactional, idempotent)]
    rates = [statistics.median(result.rate for result in results) for results in (idempotent, transactional)]
    costs = [statistics.median(result.cost for result in results) for results in (idempotent, transactional)]
    print(
        f"{len(cluster.brokers):>7}{payload_bytes:>7}{rates[0]:>14,.0f}{rates[1]:>17,.0f}"
        f"{statistics.median(ratios):>7.2f} ({min(ratios):.2f} to {max(ratios):.2f}){costs[0]:>9.2f}{costs[1]:>7.2f}",
        flush=True,
    )


def measure_memory(cluster, transactions):
    def run(producer):
        for number in range(transactions // MEMORY_STEPS // MEMORY_PRODUCERS):
            kafka_clients.begin(producer, "t", number)
            if number % 2:
                producer.abort_transaction(TIMEOUT)
            else:
                producer.commit_transaction(TIMEOUT)

    producers = [
        kafka_clients.transactional_producer(cluster, f"m{n}", {"linger.ms": 0}) for n in range(MEMORY_PRODUCERS)
    ]
    print("transactions  a second  MiB")
    with concurrent.futures.ThreadPoolExecutor(MEMORY_PRODUCERS) as executor:
        for step in range(1, MEMORY_STEPS + 1):
            started = time.monotonic()
            count = transactions // MEMORY_STEPS
            list(executor.map(run, producers))
            rate = count / (time.monotonic() - started)
            memory = cluster[1].process.memory() / 2**20
            print(f"{step * count:>12,}{rate:>10,.0f}{memory:>6.1f}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--brokers", type=int, nargs="*", default=[1, 3], metavar="N")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--transactions", type=int, default=400_000, help="for the memory; 0 skips that")
    parser.add_argument("--programs", type=Path, default=ROOT / "target/release", metavar="DIR")
    options = parser.parse_args()
    print("brokers  bytes  idempotent/s  transactional/s  ratio                 µs of the brokers")
    for size in options.brokers:
        with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
            cluster = start(processes, options.programs / "aklight", size)
            for payload_bytes in (100, 1000):
                measure_throughput(cluster, payload_bytes, options.rounds)
    if options.transactions:
        with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
            measure_memory(start(processes, options.programs / "aklight", 1), options.transactions)


if __name__ == "__main__":
    main()
