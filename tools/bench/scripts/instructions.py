#!/usr/bin/env python3
"""Counts the instructions per record on each hot path, and compares them with tools/bench/scripts/instructions.toml.

The check fails if a path takes over five percent more instructions. If a path takes over five percent less,
the script asks for an update of the file. Unlike time, the count is the same on a loaded machine: the paths
of aklight-sim (tests/sim/src/microbench) depend neither on random numbers nor on clocks. callgrind counts the
instructions of a run with N rounds and of one with 2 N rounds. The difference is the cost of the records,
without the cost of the program's start.

usage: tools/bench/scripts/instructions.py [--write] [path ...]

--write stores the counts of this tree, after a change that costs more on purpose, or that costs less.
"""

import os
import shutil
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent.parent
KEPT = HERE / "tools/bench/scripts/instructions.toml"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", HERE / "target"))
PROFILES = TARGET / "ci/instructions"

# Rounds of the shorter of the two runs: each run takes a second or two.
ROUNDS = {"parse": 2, "route": 2, "append": 10, "index": 2, "filter": 4, "deliver": 2, "push": 2, "ingest": 2}

TOLERANCE = 0.05

HEAD = """\
# Instructions per record on each hot path (tests/sim/src/microbench), built with the profile dist and counted by callgrind.
# Written by tools/bench/scripts/instructions.py --write, and checked by .ci/run instructions.
"""


def count(path, rounds):
    """Returns how many instructions one run executes, and how many records it processes."""
    profile = PROFILES / f"{path}-{rounds}.callgrind"
    program = TARGET / "release/aklight-sim"
    # The environment is on the program's stack. A fixed one keeps the addresses there the same.
    run = subprocess.run(
        ["valgrind", "--tool=callgrind", f"--callgrind-out-file={profile}", program, "--microbench", path, "--rounds", str(rounds)],
        env={"PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
    )
    if run.returncode != 0:
        sys.exit(f"{path}: {run.stderr[-2000:]}")
    records = next(line.split()[1] for line in run.stdout.splitlines() if line.startswith("records "))
    with open(profile) as lines:
        total = next(line.split()[1] for line in lines if line.startswith(("totals:", "summary:")))
    return int(total), int(records)


def main():
    arguments = sys.argv[1:]
    writes = "--write" in arguments
    paths = [argument for argument in arguments if argument != "--write"] or list(ROUNDS)
    for path in paths:
        if path not in ROUNDS:
            sys.exit(f"unknown path {path}; the paths are: {' '.join(ROUNDS)}")
    if not shutil.which("valgrind"):
        print("valgrind is not installed")
        return 77
    subprocess.run(["cargo", "build", "--release", "--locked", "-p", "aklight-sim"], cwd=HERE, check=True)
    PROFILES.mkdir(parents=True, exist_ok=True)
    kept = tomllib.loads(KEPT.read_text()) if KEPT.exists() else {}

    runs = [(path, rounds) for path in paths for rounds in (ROUNDS[path], 2 * ROUNDS[path])]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        counted = list(pool.map(lambda run: count(*run), runs))
    now = {}
    for path, once, twice in zip(paths, counted[::2], counted[1::2]):
        now[path] = round((twice[0] - once[0]) / (twice[1] - once[1]), 1)

    dearer, cheaper = [], []
    print(f"{'path':8} {'kept':>8} {'now':>8}   instructions per record")
    for path, found in now.items():
        before = kept.get(path)
        change = found / before - 1 if before else 0.0
        print(f"{path:8} {before or '-':>8} {found:>8} {change:+7.1%}")
        if change > TOLERANCE or (before is None and not writes):
            dearer.append(path)
        elif change < -TOLERANCE:
            cheaper.append(path)
    if writes:
        kept = {path: now.get(path, kept.get(path)) for path in ROUNDS}
        lines = [f"{path} = {found}\n" for path, found in kept.items() if found is not None]
        KEPT.write_text(HEAD + "".join(lines))
        print(f"written to {KEPT.relative_to(HERE)}")
        return 0
    for path in cheaper:
        print(f"{path} takes fewer instructions: update the file with tools/bench/scripts/instructions.py --write {path}")
    for path in dearer:
        print(f"{path} takes more instructions than {KEPT.relative_to(HERE)} allows. To see where: callgrind_annotate "
              f"{PROFILES}/{path}-{2 * ROUNDS[path]}.callgrind. If this is intended: tools/bench/scripts/instructions.py --write {path}")
    return 1 if dearer else 0


if __name__ == "__main__":
    sys.exit(main())
