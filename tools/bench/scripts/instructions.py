#!/usr/bin/env python3
"""Counts the instructions per record on each hot path, and compares them with instructions.toml.

The check fails if a path takes over five percent more instructions. If a path takes over five percent fewer,
the script suggests an update of the file. Unlike time, the count is the same on a loaded host: the paths
of aklight-sim (tests/sim/src/microbench) depend neither on random numbers nor on clocks. callgrind counts the
instructions of a run with N rounds and of one with 2 N rounds. The difference is the cost of the records,
without the cost of the program's start.

With --end-to-end, the script instead counts the instructions and allocations per record of a real broker and of its
client, `aklight-bench load`, and compares their sums with fixed goals. These counts depend on timing, so a missed goal
is not an error. The work of the kernel is never counted.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/e2e"))
from support import Cluster, Processes, run, wait_for

SCRIPT = Path(__file__).resolve()
BASELINE = SCRIPT.with_suffix(".toml")
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", SCRIPT.parents[3] / "target"))
PROFILES = TARGET / "instructions"

# Rounds of the shorter of the two runs: each run takes a second or two.
ROUNDS = {"parse": 2, "route": 2, "append": 10, "index": 2, "filter": 4, "deliver": 2, "push": 2, "ingest": 2}

TOLERANCE = 0.05

HEADER = """\
# Instructions per record on each hot path (tests/sim/src/microbench) of a release build, counted by callgrind.
# Written by instructions.py --write.
"""

# The number of records in the shorter end-to-end run. It is enough to measure 0.001 allocations per record.
END_TO_END_RECORDS = 100_000


class Workload(NamedTuple):
    """An end-to-end workload. One that is reading sends its records once, and reads them repeatedly."""

    key: str
    title: str
    load_flags: list[str]
    is_reading: bool = False


WORKLOADS = [
    Workload("own", "send, one ACK per record", ["--per-record"]),
    Workload("cumulative", "send, one ACKS for many records", ["--cumulative"]),
    Workload("push", "send, one ACKS for many records, and push to a subscriber", ["--cumulative", "--follow"]),
    Workload("read", "read back", ["--cumulative"], is_reading=True),
]


class Metric(NamedTuple):
    """A count in valgrind's log. `goal` is the limit for one record, in the broker and the client together."""

    name: str
    valgrind_flags: list[str]
    log_pattern: str
    goal: float
    decimals: int


METRICS = [
    Metric("instructions", ["--tool=callgrind", "--callgrind-out-file={log}.callgrind"], r"Collected : (\d+)", 1500, 0),
    # memcheck only counts here. Its checks are disabled, because they take most of its time.
    Metric(
        "allocations",
        ["--tool=memcheck", "--undef-value-errors=no", "--leak-check=no"],
        r"total heap usage: ([\d,]+)",
        0.01,
        4,
    ),
]


def count(program, path, rounds):
    """Returns how many instructions one run executes, and how many records it processes."""
    profile = PROFILES / f"{path}-{rounds}.callgrind"
    valgrind = ["valgrind", "--tool=callgrind", f"--callgrind-out-file={profile}"]
    # The environment is on the program's stack. A fixed one keeps the addresses there the same.
    result = subprocess.run(
        [*valgrind, program, "--microbench", path, "--rounds", str(rounds)],
        env={"PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode != 0:
        sys.exit(f"{path}: {result.stderr[-2000:]}")

    records = next(line.split()[1] for line in result.stdout.splitlines() if line.startswith("records "))
    with profile.open() as lines:
        total = next(line.split()[1] for line in lines if line.startswith(("totals:", "summary:")))
    return int(total), int(records)


def per_record(program, path):
    """Returns the instructions per record of one hot path."""
    short_instructions, short_records = count(program, path, ROUNDS[path])
    long_instructions, long_records = count(program, path, 2 * ROUNDS[path])
    return round((long_instructions - short_instructions) / (long_records - short_records), 1)


def accepts_records(broker):
    """Whether both partitions of a new broker have a leader. Records without a key are distributed round-robin."""
    with broker.connect() as connection:
        return all(connection.request("PRODUCE|info/bench||").startswith("ACK|") for _ in range(2))


def count_end_to_end(args, workload, metric, side, repetitions):
    """Returns the total count of one side, "broker" or "client". Only that side runs under valgrind."""
    log = PROFILES / f"{workload.key}-{side}-{metric.name}-{repetitions}.log"
    valgrind = ["valgrind", f"--log-file={log}", *(flag.format(log=log) for flag in metric.valgrind_flags)]
    broker_command = [args.programs / "aklight", "broker", "--log-level=warn", "--fsync=interval"]
    client_command = [args.programs / "aklight-bench", "load", *workload.load_flags]
    if workload.is_reading:
        client_command += [f"--records={args.records}", f"--read={repetitions}"]
    else:
        client_command += [f"--records={repetitions * args.records}"]
    if side == "broker":
        broker_command = valgrind + broker_command
    else:
        client_command = valgrind + client_command

    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        broker = Cluster(processes, args.programs / "aklight")[1]
        # The user's AKLIGHT_* variables must not configure the broker.
        broker.start(command=["env", "-i", f"PATH={os.environ['PATH']}", *broker_command])
        wait_for(lambda: accepts_records(broker), what="the broker accepts records")
        run(*client_command, f"--broker={broker.address}")
        if broker.stop() != 0:
            sys.exit(f"the broker failed: {broker.process.output()[-2000:]}")

    total = re.search(metric.log_pattern, log.read_text())
    if not total:
        sys.exit(f"valgrind reported no count in {log}")
    return int(total[1].replace(",", ""))


def per_record_end_to_end(args, workload, metric, side):
    once = count_end_to_end(args, workload, metric, side, 1)
    twice = count_end_to_end(args, workload, metric, side, 2)
    # If a record costs nothing, noise can make the first count the higher one.
    return max(twice - once, 0) / args.records


def print_end_to_end(args):
    """Prints the costs of each workload as a Markdown table."""
    for name in ("aklight", "aklight-bench"):
        if not (args.programs / name).is_file():
            sys.exit(f"{args.programs / name} does not exist: run cargo build --release -p {name}")

    titles = [f"{metric.name} per record, broker + client | ≤ {metric.goal:,}" for metric in METRICS]
    print(f"| work | {' | '.join(titles)} |")
    print("|---|" + "---|---|" * len(METRICS))
    for workload in WORKLOADS:
        cells = [workload.title]
        for metric in METRICS:
            broker = per_record_end_to_end(args, workload, metric, "broker")
            client = per_record_end_to_end(args, workload, metric, "client")
            cells.append(f"{broker:,.{metric.decimals}f} + {client:,.{metric.decimals}f}")
            cells.append("met" if broker + client <= metric.goal else "**missed**")
        print(f"| {' | '.join(cells)} |", flush=True)


def check_hot_paths(args, paths):
    """Compares the hot paths with the baseline, or writes it. Returns the exit status."""
    if not args.program.is_file():
        sys.exit(f"{args.program} does not exist: run cargo build --release -p aklight-sim")
    baseline = tomllib.loads(BASELINE.read_text())
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        measured = dict(zip(paths, pool.map(lambda path: per_record(args.program, path), paths), strict=True))

    changes = {
        path: current / baseline[path] - 1 if path in baseline else float("inf") for path, current in measured.items()
    }
    print(f"{'path':8} {'baseline':>8} {'now':>8}   instructions per record")
    for path, change in changes.items():
        print(f"{path:8} {baseline.get(path, '-'):>8} {measured[path]:>8} {change:+7.1%}")
    if args.write:
        BASELINE.write_text(
            HEADER + "".join(f"{path} = {current}\n" for path, current in (baseline | measured).items())
        )
        print(f"written to {BASELINE}")
        return 0
    for path, change in changes.items():
        update = f"{sys.argv[0]} --write {path}"
        if change < -TOLERANCE:
            print(f"{path} takes fewer instructions: update the baseline with {update}")
        elif change > TOLERANCE:
            print(f"{path} takes more instructions than the baseline allows. If this is intended: {update}")
            print(f"  To see where: callgrind_annotate {PROFILES}/{path}-{2 * ROUNDS[path]}.callgrind")
    return int(max(changes.values()) > TOLERANCE)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("paths", nargs="*", metavar="PATH", help=f"{', '.join(ROUNDS)} [default: all]")
    parser.add_argument("--write", action="store_true", help="store the counts as the new baseline")
    parser.add_argument("--program", type=Path, default=TARGET / "release/aklight-sim", help="a release build")
    end_to_end = parser.add_argument_group("a real broker and its client")
    end_to_end.add_argument("--end-to-end", action="store_true", help="measure these instead of the hot paths")
    end_to_end.add_argument("--records", type=int, default=END_TO_END_RECORDS, help="in each workload")
    end_to_end.add_argument("--programs", type=Path, default=TARGET / "release", metavar="DIR")
    args = parser.parse_args()
    paths = args.paths or list(ROUNDS)
    if unknown := set(paths) - set(ROUNDS):
        parser.error(f"unknown path {', '.join(sorted(unknown))}; the paths are: {', '.join(ROUNDS)}")
    if not shutil.which("valgrind"):
        sys.exit("valgrind is not installed")

    PROFILES.mkdir(parents=True, exist_ok=True)
    if args.end_to_end:
        print_end_to_end(args)
        return 0
    return check_hot_paths(args, paths)


if __name__ == "__main__":
    sys.exit(main())
