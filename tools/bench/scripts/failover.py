#!/usr/bin/env python3
"""Measures how long a cluster of three sends no ACK after a leader was killed with SIGKILL.

In each round, a client sends records one at a time through a broker that survives, and the leader of the partition is
killed. The result is the time from the kill to the next ACK. Then the killed broker is started again, and the round
ends when all three brokers agree on the leader. The brokers have default settings, so every acknowledged record is on
the disks of two brokers. docs/operations/cluster.md quotes the last line, which is the distribution of the results.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/e2e"))
from support import ROOT, Cluster, Processes


def measure(cluster, round_number):
    """Runs one round, and returns its result in milliseconds."""
    leader = cluster[cluster[1].leader()]
    survivor = next(broker for broker in cluster if broker is not leader)
    with survivor.connect() as connection:
        for n in range(20):
            response = connection.request(f"PRODUCE|failover/before|k|{round_number}.{n}")
            assert response.startswith("ACK|"), response
        killed, rejected = time.monotonic(), 0
        leader.kill()
        while not connection.request(f"PRODUCE|failover/after|k|{round_number}").startswith("ACK|"):
            rejected += 1
        milliseconds = (time.monotonic() - killed) * 1000
    print(
        f"{round_number:3}: broker {leader.id} killed, ACK through broker {survivor.id} after "
        f"{milliseconds:6.0f} ms, {rejected} rejected",
        flush=True,
    )
    leader.start()
    cluster.wait_until_ready()
    return milliseconds


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--programs", type=Path, default=ROOT / "target/release", metavar="DIR")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        cluster = Cluster(processes, options.programs / "aklight", 3, default_timeouts=True).start()
        results = sorted(measure(cluster, number) for number in range(1, options.rounds + 1))
    median, p90 = (results[int(len(results) * quantile)] for quantile in (0.5, 0.9))
    print(
        f"{len(results)} rounds: min {results[0]:.0f} ms, median {median:.0f} ms, "
        f"p90 {p90:.0f} ms, max {results[-1]:.0f} ms"
    )


if __name__ == "__main__":
    main()
