#!/usr/bin/env python3
"""Compares the series store with Prometheus and VictoriaMetrics.

It needs those of Debian unstable: .ci/run --call install_unstable prometheus victoria-metrics

The three run on loopback, and are sent the same samples. AKLight syncs each request before it
responds; the other two do not. VictoriaMetrics runs without its cache of results.

  record    writes recordings of node_exporter and of this host's containers to DIR; the other parts read them
  size      bytes for each recorded sample, after a flush and a full compaction
  ingest    CPU time for each sample of remote write, from 20 copies of the node_exporter, with the final flush
  memory    memory for each of 100,000 series, and AKLight alone with a million
  queries   CPU time of queries over a day of generated samples
"""

import argparse
import contextlib
import itertools
import json
import math
import re
import statistics
import struct
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import snappy

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/e2e"))
from support import ROOT, Cluster, Processes, free_port, http, sample_data, wait_for
from support.prometheus import PROTOBUF, UNSTABLE, api, encode_field, encode_labels, encode_varint, results

SYSTEMS = ["AKLight", "Prometheus", "VictoriaMetrics"]
# The default of Prometheus's `max_samples_per_send`.
BATCH_SAMPLES = 2000
# CPU times are the median of this many rounds, in which the systems take turns: the speed of a shared host varies.
ROUNDS = 3
SCRAPE_MS = 15_000
DAY_MS = 86_400_000


class Server:
    """One of `SYSTEMS`, with an empty directory."""

    def __init__(self, name, processes, options):
        self.name = name
        self.data = processes.directory / "data"
        address = f"127.0.0.1:{free_port()}"
        self.url = f"http://{address}"
        if name == "AKLight":
            self.broker = Cluster(processes, options.programs / "aklight", 1, "--self-scrape-interval=0").start()[1]
            self.process = self.broker.process
            self.url = self.broker.url
            self.data = self.broker.data_dir
        elif name == "Prometheus":
            flags = ["--config.file=/dev/null", f"--storage.tsdb.path={self.data}", f"--web.listen-address={address}"]
            flags += ["--web.enable-remote-write-receiver", "--web.enable-admin-api"]
            self.process = processes.start(name, UNSTABLE / "prometheus", *flags)
        else:
            flags = [f"-storageDataPath={self.data}", f"-httpListenAddr={address}", "-search.disableCache"]
            self.process = processes.start(name, UNSTABLE / "victoria-metrics", *flags, "-search.latencyOffset=0s")
        wait_for(lambda: api(self.url, "query", query="1")["status"] == "success")

    def write(self, bodies):
        for body in bodies:
            http(f"{self.url}/api/v1/write", body, headers=PROTOBUF)

    def flush(self):
        """Writes all samples to files, and merges these."""
        paths = {
            "AKLight": ["/api/series/flush?compact=true"],
            "Prometheus": ["/api/v1/admin/tsdb/snapshot"],
            "VictoriaMetrics": ["/internal/force_flush", "/internal/force_merge"],
        }
        for path in paths[self.name]:
            self.wait_until_idle()
            http(self.url + path, b"")
        self.wait_until_idle()

    def wait_until_idle(self):
        before = -math.inf
        while self.process.cpu_seconds() - before > 0.05:
            before = self.process.cpu_seconds()
            time.sleep(2)

    def stored_bytes(self):
        """Returns the size of the samples with their index."""
        patterns = {"AKLight": "*/*.block", "Prometheus": "snapshots/**/*", "VictoriaMetrics": "[di]*/**/*"}
        if self.name == "VictoriaMetrics":
            self.process.stop()
        return sum(path.stat().st_size for path in self.data.glob(patterns[self.name]) if path.is_file())


@contextlib.contextmanager
def start_server(name, options):
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        yield Server(name, processes, options)


def servers(options, names=SYSTEMS):
    for name in names:
        with start_server(name, options) as server:
            yield server


def write_requests(scrapes):
    """Yields bodies of remote write. A scrape is a time, and a list of pairs of encoded labels and a value."""
    parts = []
    for time_ms, samples in scrapes:
        suffix = b"\x10" + encode_varint(time_ms)
        prefix = bytes([0x12, 9 + len(suffix), 0x09])
        for labels, value in samples:
            parts.append(encode_field(1, labels + prefix + struct.pack("<d", value) + suffix))
            if len(parts) == BATCH_SAMPLES:
                yield snappy.compress(b"".join(parts))
                parts.clear()
    if parts:
        yield snappy.compress(b"".join(parts))


def medians(figures):
    return {name: statistics.median(rounds) for name, rounds in figures.items()}


def report(title, figures, peer="VictoriaMetrics"):
    cells = ", ".join(f"{name} {figure:.3g}" for name, figure in figures.items())
    print(f"{title}: {cells}; {figures['AKLight'] / figures[peer]:.2f} × {peer}", flush=True)


def record(options):
    options.recordings.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        broker = Cluster(processes, options.programs / "aklight").start()[1]
        port = free_port()
        flags = [f"--brokers={broker.address}", f"--spool-dir={directory}/spool", "--interval=2s"]
        processes.start("producer", broker.cluster.program, "producer", *flags)
        processes.start("node", "prometheus-node-exporter", f"--web.listen-address=127.0.0.1:{port}")
        start_ms = sample_data.now_ms() + SCRAPE_MS
        with open(options.recordings / "node.txt", "w") as file:
            for time_ms in range(start_ms, start_ms + options.minutes * 60_000, SCRAPE_MS):
                time.sleep(max(0, time_ms / 1000 - time.time()))
                lines = http(f"http://127.0.0.1:{port}/metrics").text.splitlines()
                file.writelines(f"{line} {time_ms}\n" for line in lines if not line.startswith("#"))
        with open(options.recordings / "containers.txt", "w") as file, broker.connect() as connection:
            file.writelines(f"{sample.topic} {sample.payload}\n" for sample in connection.records("metrics/docker/#"))


def node_scrapes(options):
    """Returns the recording of node_exporter: for each time, pairs of labels and a value."""
    scrapes = defaultdict(list)
    for line in (options.recordings / "node.txt").read_text().splitlines():
        series, value, time_ms = line.rsplit(" ", 2)
        labels = dict(re.findall(r'(\w+)="([^"]+)"', series), __name__=series.partition("{")[0], job="node")
        scrapes[int(time_ms)].append((tuple(labels.items()), float(value)))
    return scrapes


def with_instances(scrapes, count):
    """Yields the scrapes for `write_requests`, each from `count` instances."""
    encoded = defaultdict(dict)
    for (time_ms, samples), instance in itertools.product(scrapes, range(count)):
        known = encoded[instance]
        for labels in (labels for labels, _ in samples if labels not in known):
            known[labels] = encode_labels(dict(labels, instance=f"host{instance}:9100"))
        yield time_ms + instance, [(known[labels], value) for labels, value in samples]


def size(options):
    records = []
    containers = defaultdict(list)
    for line in (options.recordings / "containers.txt").read_text().splitlines():
        topic, payload = line.split(" ", 1)
        records.append((topic, "key", payload.encode()))
        (source, _, metric) = topic.rpartition("/")
        fields = json.loads(payload)
        for field in (name for name, value in fields.items() if name != "ts" and type(value) in (int, float)):
            labels = {"__name__": re.sub(r"\W", "_", f"{metric}_{field}"), "container": source}
            containers[fields["ts"]].append((encode_labels(labels), fields[field]))
    recordings = {"node_exporter": list(with_instances(node_scrapes(options).items(), 1))}
    for title, scrapes in (recordings | {"containers": sorted(containers.items())}).items():
        count = sum(len(samples) for _, samples in scrapes)
        figures = {}
        for server in servers(options):
            if title == "containers" and server.name == "AKLight":
                sample_data.send(server.broker, *(records[n : n + 1000] for n in range(0, len(records), 1000)))
            else:
                server.write(write_requests(scrapes))
            server.flush()
            figures[server.name] = server.stored_bytes() / count
        minutes = (scrapes[-1][0] - scrapes[0][0]) // 60_000
        report(f"bytes a sample, {title} ({count:,} samples in {minutes} minutes)", figures)


def ingest(options):
    scrapes = list(with_instances(node_scrapes(options).items(), 20))
    first = list(write_requests(scrapes[:20]))
    bodies = list(write_requests(scrapes[20:]))
    count = sum(len(samples) for _, samples in scrapes[20:])
    figures = defaultdict(list)
    for server in servers(options, SYSTEMS * ROUNDS):
        server.write(first)
        before = server.process.cpu_seconds()
        server.write(bodies)
        server.flush()
        figures[server.name].append((server.process.cpu_seconds() - before) / count * 1e6)
    report(f"CPU µs a sample, {20 * len(scrapes[0][1]):,} series", medians(figures))


def memory(options):
    recording = list(node_scrapes(options).values())
    for series, count, names in ((100_000, 40, SYSTEMS), (1_000_000, 4, SYSTEMS[:1])):
        instances = math.ceil(series / len(recording[0]))
        figures = {}
        times = range(sample_data.now_ms() - count * SCRAPE_MS, sample_data.now_ms(), SCRAPE_MS)
        bodies = list(write_requests(with_instances(zip(times, recording), instances)))
        for server in servers(options, names):
            before = server.process.memory()
            server.write(bodies)
            server.wait_until_idle()
            figures[server.name] = (server.process.memory() - before) / series / 1000
            if len(names) == 1:
                started = time.monotonic()
                response = api(server.url, "query", query='count({job="node"})')
                seconds = time.monotonic() - started
                found = results(response)[0]["value"][1]
                print(f"{found} series: {figures[server.name]:.3g} kB each; counting them takes {seconds:.1f} s")
        if len(names) > 1:
            report(f"kB a series, {series:,} series with {count} samples", figures)


def queries(options):
    end_ms = sample_data.now_ms() // 60_000 * 60_000 - 60_000
    source = {"job": "bench", "instance": "host"}
    containers = [encode_labels(source | {"__name__": "memory_bytes", "name": f"c{n}"}) for n in range(150)]
    counters = [encode_labels(source | {"__name__": "cpu_seconds_total", "cpu": str(n)}) for n in range(280)]
    load = encode_labels(source | {"__name__": "load1"})

    def scrapes():
        for nth, time_ms in enumerate(range(end_ms - DAY_MS, end_ms, 1000)):
            if nth % 2 == 0:
                yield (
                    time_ms,
                    [(labels, 4096 * (9000 + (nth * n * 7919) % 1013)) for n, labels in enumerate(containers)],
                )
            if nth % 15 == 0:
                totals = [(labels, round(nth * n / 280 + (nth * n % 7) / 100, 2)) for n, labels in enumerate(counters)]
                yield time_ms + 1, [(load, nth * 7919 % 400 / 100), *totals]

    end = end_ms / 1000
    bodies = list(write_requests(scrapes()))
    figures = defaultdict(lambda: defaultdict(list))
    requests = {
        "graph of one series over 24 h": ("query_range", dict(query="load1", start=end - 86400, step=300)),
        "rate of 280 series over 1 h": (
            "query_range",
            dict(query="rate(cpu_seconds_total[1m])", start=end - 3600, step=15),
        ),
        "max_over_time[24h] of 150 containers": ("query", dict(query="max_over_time(memory_bytes[24h])", time=end)),
    }
    with contextlib.ExitStack() as stack:
        running = [stack.enter_context(start_server(name, options)) for name in SYSTEMS]
        for server in running:
            server.write(bodies)
            server.flush()
        for (title, (path, fields)), server in itertools.product(requests.items(), running * ROUNDS):
            fields = fields | ({"end": end} if path == "query_range" else {})
            assert results(api(server.url, path, **fields)), f"{server.name}: {title}"
            before = server.process.cpu_seconds()
            started = time.monotonic()
            count = 0
            while time.monotonic() - started < 3:
                count += bool(api(server.url, path, **fields))
            figures[title][server.name].append((server.process.cpu_seconds() - before) / count * 1000)
    figures = {title: medians(rounds) for title, rounds in figures.items()}
    graph, rate, maximum = figures.items()
    for (title, measured), peer in (
        (graph, min(SYSTEMS[1:], key=graph[1].get)),
        (rate, SYSTEMS[1]),
        (maximum, SYSTEMS[2]),
    ):
        report(f"CPU ms, {title}", measured, peer)


def main():
    parts = {part.__name__: part for part in (record, size, ingest, memory, queries)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("recordings", type=Path, metavar="DIR")
    parser.add_argument("parts", nargs="+", choices=parts)
    parser.add_argument("--minutes", type=int, default=60, help="the length of the recordings")
    parser.add_argument("--programs", type=Path, default=ROOT / "target/release", metavar="DIR")
    options = parser.parse_args()
    for part in options.parts:
        parts[part](options)


if __name__ == "__main__":
    main()
