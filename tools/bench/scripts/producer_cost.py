#!/usr/bin/env python3
"""Measures the CPU time and the memory of the producer and of other programs, on one host with the same containers.

The programs run one after another, and each measures once a second: AKLight's producer (with a broker that receives
its samples), `docker stats`, node_exporter (which does not measure containers, and gets a request once a second), and
netdata. The table names programs that are not installed (apt-get install prometheus-node-exporter netdata).

For each program, all of its processes are measured from /proc: CPU time in percent of one CPU; memory as PSS, in which
a page that processes share counts once, and as the sum of RSS, in which it counts for each process. The CPU time of the
engine (dockerd, containerd) is shown too, less what it takes without requests, because part of the work is done there.
"""

import argparse
import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/e2e"))
from support import ROOT, Cluster, Processes, free_port, http, run

IMAGE = "debian:bookworm-slim"
# How long each program runs before it is measured.
WARM_UP_SECONDS = 15


def read_proc(pid, file):
    """Returns a file of /proc/PID, or nothing if the process has exited."""
    try:
        return Path(f"/proc/{pid}/{file}").read_text()
    except OSError:
        return ""


def stat(pid):
    return read_proc(pid, "stat").rpartition(")")[2].split()


def all_pids():
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def process_tree(root):
    """Returns a process and all of its descendants."""
    parents = {pid: int(fields[1]) for pid in all_pids() if (fields := stat(pid))}
    pids = [root]
    for pid in pids:
        pids += [child for child, parent in parents.items() if parent == pid]
    return pids


def cpu_seconds(pids, with_exited_children):
    last = 15 if with_exited_children else 13
    return sum(int(ticks) for pid in pids for ticks in stat(pid)[11:last]) / os.sysconf("SC_CLK_TCK")


def memory_mib(pids, file, field):
    return sum(int(kib) for pid in pids for kib in re.findall(rf"(?m)^{field}:\s+(\d+)", read_proc(pid, file))) / 1024


def cpu_percent(seconds, process=None, each_second=None):
    """Returns the CPU use of the engine and of a process with its descendants, in percent of one CPU."""

    def totals():
        engine = [pid for pid in all_pids() if read_proc(pid, "comm").strip() in ("dockerd", "containerd")]
        return cpu_seconds(engine, False), cpu_seconds(process_tree(process.pid), True) if process else 0

    def wait(seconds):
        for _ in range(seconds):
            next_second = time.monotonic() + 1
            if each_second:
                with contextlib.suppress(OSError):
                    each_second()
            time.sleep(max(0, next_second - time.monotonic()))

    wait(WARM_UP_SECONDS)
    started, before = time.monotonic(), totals()
    wait(seconds)
    elapsed = time.monotonic() - started
    return [(end - start) / elapsed * 100 for start, end in zip(before, totals())]


# Each of these starts a program, and returns its process and a function to call each second, or None.


def start_producer(processes, program):
    broker = Cluster(processes, program.with_name("aklight")).start()[1]
    flags = ["--id=p", f"--brokers={broker.address}", f"--spool-dir={processes.directory}/spool"]
    return processes.start("producer", program, *flags), None


def start_docker_stats(processes, program):
    return processes.start("stats", program, "stats", stdout=subprocess.DEVNULL), None


def start_node_exporter(processes, program):
    address = f"127.0.0.1:{free_port()}"
    process = processes.start("node", program, f"--web.listen-address={address}")
    return process, lambda: http(f"http://{address}/metrics", timeout=10)


def start_netdata(processes, program):
    config = f"[global]\nrun as user = root\n[db]\nupdate every = 1\n[web]\nbind to = 127.0.0.1:{free_port()}\n"
    config += "[directories]\n"
    for name in ("cache", "lib", "log"):
        (processes.directory / name).mkdir()
        config += f"{name} = {processes.directory / name}\n"
    (processes.directory / "netdata.conf").write_text(config)
    return processes.start("netdata", program, "-D", "-c", processes.directory / "netdata.conf"), None


def compare(options):
    idle_engine, _ = cpu_percent(options.seconds)
    print(f"{options.containers} containers, {options.seconds} s each; idle engine: {idle_engine:.2f} % of a CPU\n")
    print(f"{'':<30}{'CPU %':>7}{'engine %':>10}{'PSS MiB':>9}{'RSS MiB':>9}{'processes':>11}")
    for title, program, start in [
        ("AKLight producer", options.programs.resolve() / "aklight-producer", start_producer),
        ("docker stats", "docker", start_docker_stats),
        ("node_exporter (no containers)", "prometheus-node-exporter", start_node_exporter),
        ("netdata", "netdata", start_netdata),
    ]:
        if not shutil.which(program):
            print(f"{title:<30}   not installed")
            continue
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory, Processes(directory) as processes:
            process, each_second = start(processes, program)
            engine, cpu = cpu_percent(options.seconds, process, each_second)
            pids = process_tree(process.pid)
            pss, rss = memory_mib(pids, "smaps_rollup", "Pss"), memory_mib(pids, "status", "VmRSS")
            # netdata stops its plugins only if it can exit by itself.
            process.stop()
        print(f"{title:<30}{cpu:>7.2f}{engine - idle_engine:>+10.2f}{pss:>9.1f}{rss:>9.1f}{len(pids):>11}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--containers", type=int, default=50)
    parser.add_argument("--seconds", type=int, default=60, help="for each program")
    parser.add_argument("--programs", type=Path, default=ROOT / "target/release", metavar="DIR")
    options = parser.parse_args()
    names = [f"akt-docker-cost-{os.getpid()}-{n}" for n in range(options.containers)]
    try:
        for name in names:
            run("docker", "run", "--detach", "--name", name, IMAGE, "sleep", "36000")
        compare(options)
    finally:
        for first in range(0, len(names), 10):
            run("docker", "rm", "--force", *names[first : first + 10], check=False)


if __name__ == "__main__":
    main()
