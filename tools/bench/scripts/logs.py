#!/usr/bin/env python3
"""Compares the disk space of logs with `zstd -3`, and the CPU time of their search with `rg -z`.

Each `*.log` file of the directory is one container, such as the samples of https://github.com/logpai/loghub. Their
lines are interleaved, and repeated as needed. Both peers get one file with the time, the name and the text of each
line, in frames of 256 KiB. The disk space is that of the sealed segments with their indexes.
"""

import argparse
import hashlib
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from datetime import UTC, datetime
from itertools import groupby
from pathlib import Path

import zstandard

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/e2e"))
from support import ROOT, Cluster, Processes, wait_for
from support.logs import SECOND_NS, Line, pages, stdout, write_lines

FRAME_BYTES = 256 << 10
BATCH_INTERVAL_NS = SECOND_NS // 2
ROUNDS = 7
# The searches, with the flags of ripgrep that do the same.
SEARCHES = [
    ({"contains": "no such text"}, ["-F", "no such text"]),
    ({"regex": "(?i)error"}, ["-i", "error"]),
    ({"regex": r"[0-9]+\.[0-9]+ seconds"}, [r"[0-9]+\.[0-9]+ seconds"]),
]


def interleaved_lines(directory, count, lines_per_second):
    texts = {path.stem: path.read_text(errors="replace").splitlines() for path in sorted(directory.glob("*.log"))}
    positions = dict.fromkeys(texts, 0)
    rng = random.Random(1)
    time_ns = time.time_ns() - 2 * count * SECOND_NS // lines_per_second
    lines = []
    for name in rng.choices(list(texts), k=count):
        time_ns += int(rng.expovariate(lines_per_second) * SECOND_NS)
        lines.append(Line(stdout(name), texts[name][positions[name] % len(texts[name])], time_ns))
        positions[name] += 1
    return lines


def write_compressed(path, lines):
    def format_line(line):
        seconds, fraction = divmod(line.time_ns, SECOND_NS)
        return f"{datetime.fromtimestamp(seconds, UTC):%FT%T}.{fraction:09}Z {line.topic.split('/')[3]} {line.text}\n"

    text = "".join(map(format_line, lines)).encode()
    frames = (zstandard.compress(text[start : start + FRAME_BYTES], 3) for start in range(0, len(text), FRAME_BYTES))
    path.write_bytes(b"".join(frames))


def write_as_agent(broker, lines):
    """Stores the lines with the headers, the sequence numbers and the batches that an agent would give them."""
    with broker.connect() as connection:
        key_id = broker.cluster.key.split(".")[0]
        connection.send(f"REGISTER_PRODUCER|{key_id}:nas.0123456789abcdef")
        assert connection.receive() == "OK"

        for _, batch in groupby(enumerate(lines, 1), key=lambda numbered: numbered[1].time_ns // BATCH_INTERVAL_NS):
            commands = []
            for sequence, line in batch:
                container_id = hashlib.sha256(line.topic.encode()).hexdigest()[:12]
                text = line.text.replace("\\", "\\\\")
                commands.append(
                    f"PRODUCE_ONCE_WITH|{sequence}|id={container_id}&ts={line.time_ns}|{line.topic}||{text}"
                )
            connection.send(*commands)
            for _ in commands:
                assert connection.receive().startswith("ACK")


def fill_and_seal(broker, lines):
    """Stores the lines, and returns the bytes that they take once their segments are compressed."""
    write_as_agent(broker, lines)

    (partition,) = broker.http("/streams/log-lines").json()["partitions"]
    directory = broker.data_dir / f"partition_{partition['id']}.log"
    # A record that is larger than a segment begins a new one.
    broker.http("/streams/log-lines", json={"segment_bytes": 65536}, method="PATCH")
    open_segment = max(directory.glob("0*.log"))
    wait_for(
        lambda: write_lines(broker, [Line("$logs/end", "x" * 70_000)]) or max(directory.glob("0*.log")) > open_segment
    )

    sealed = [path for path in directory.glob("0*.log") if path <= open_segment]
    wait_for(lambda: all(path.read_bytes().startswith(b"LZAK") for path in sealed), timeout=600)
    return sum(file.stat().st_size for path in sealed for file in directory.glob(f"{path.stem}.*"))


def median_cpu_ms(cpu_seconds, work, repetitions=1):
    times = []
    for _ in range(ROUNDS):
        before = cpu_seconds()
        for _ in range(repetitions):
            work()
        times.append((cpu_seconds() - before) * 1000 / repetitions)
    return statistics.median(times)


def children_cpu_seconds():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def compare_searches(broker, compressed):
    print("\n| search | matching lines | AKLight, CPU ms | `rg -z`, CPU ms |\n|---|---|---|---|")
    for query, flags in SEARCHES:

        def count(query=query):
            return sum(sum(page["counts"]) for page in pages(broker, "/api/records/counts", **query))

        def ripgrep(flags=flags):
            return int(subprocess.run(["rg", "-zc", *flags, compressed], capture_output=True).stdout or 0)

        assert count() == ripgrep()
        own_ms = median_cpu_ms(broker.process.cpu_seconds, count)
        print(f"| `{flags[-1]}` | {count()} | {own_ms:.0f} | {median_cpu_ms(children_cpu_seconds, ripgrep):.0f} |")

    (container, *_) = broker.http("/api/last?match=$logs/docker/%23").json()["records"]
    last_lines = lambda: next(pages(broker, match=container["topic"], limit=100))  # noqa: E731
    print(f"\nthe last 100 lines of a container: {median_cpu_ms(broker.process.cpu_seconds, last_lines, 50):.1f} ms")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--program", type=Path, default=ROOT / "target/release/aklight")
    parser.add_argument("--lines", type=int, default=500_000)
    parser.add_argument("--lines-per-second", type=int, default=50, help="decides the size of the batches")
    options = parser.parse_args()

    lines = interleaved_lines(options.directory, options.lines, options.lines_per_second)
    with tempfile.TemporaryDirectory() as directory, Processes(Path(directory)) as processes:
        compressed = Path(directory) / "lines.zst"
        write_compressed(compressed, lines)
        broker = Cluster(processes, options.program, 1, "--fsync=never", auth=True).start()[1]
        wait_for(lambda: broker.http("/streams/log-lines"))

        own_bytes = fill_and_seal(broker, lines) / len(lines)
        peer_bytes = compressed.stat().st_size / len(lines)
        print(f"bytes a line: {own_bytes:.1f}; `zstd -3`: {peer_bytes:.1f}; ratio: {own_bytes / peer_bytes:.2f}")
        compare_searches(broker, compressed)


if __name__ == "__main__":
    main()
