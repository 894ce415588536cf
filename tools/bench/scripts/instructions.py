#!/usr/bin/env python3
"""Counts the instructions per record on each hot path, and compares them with instructions.toml.

The check fails if a path takes over five percent more instructions. If a path takes over five percent fewer,
the script suggests an update of the file. Unlike time, the count is the same on a loaded host: the paths
of aklight-sim (tests/sim/src/microbench) depend neither on random numbers nor on clocks. callgrind counts the
instructions of a run with N rounds and of one with 2 N rounds. The difference is the cost of the records,
without the cost of the program's start.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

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


def count(program, path, rounds):
    """Returns how many instructions one run executes, and how many records it processes."""
    profile = PROFILES / f"{path}-{rounds}.callgrind"
    valgrind = ["valgrind", "--tool=callgrind", f"--callgrind-out-file={profile}"]
    # The environment is on the program's stack. A fixed one keeps the addresses there the same.
    run = subprocess.run(
        [*valgrind, program, "--microbench", path, "--rounds", str(rounds)],
        env={"PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        check=False,
    )
    if run.returncode != 0:
        sys.exit(f"{path}: {run.stderr[-2000:]}")
    records = next(line.split()[1] for line in run.stdout.splitlines() if line.startswith("records "))
    with profile.open() as lines:
        total = next(line.split()[1] for line in lines if line.startswith(("totals:", "summary:")))
    return int(total), int(records)


def per_record(program, path):
    """Returns the instructions per record of one hot path."""
    once, twice = count(program, path, ROUNDS[path]), count(program, path, 2 * ROUNDS[path])
    return round((twice[0] - once[0]) / (twice[1] - once[1]), 1)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("paths", nargs="*", metavar="PATH", help=f"{', '.join(ROUNDS)} [default: all]")
    parser.add_argument("--write", action="store_true", help="store the counts as the new baseline")
    parser.add_argument("--program", type=Path, default=TARGET / "release/aklight-sim", help="a release build")
    args = parser.parse_args()
    paths = args.paths or list(ROUNDS)
    if unknown := set(paths) - set(ROUNDS):
        parser.error(f"unknown path {', '.join(sorted(unknown))}; the paths are: {', '.join(ROUNDS)}")
    if not shutil.which("valgrind"):
        sys.exit("valgrind is not installed")
    if not args.program.is_file():
        sys.exit(f"{args.program} does not exist: run cargo build --release -p aklight-sim")
    PROFILES.mkdir(parents=True, exist_ok=True)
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


if __name__ == "__main__":
    sys.exit(main())
