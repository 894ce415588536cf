"""Three brokers, jobs servers and workers as real processes, for the checks of .ci/jobs."""
import contextlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path

from cluster import Cluster
from ports import free_ports

PATIENCE = 180


def until(what, holds):
    """Waits until `holds` returns something true, and returns that."""
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        if found := holds():
            return found
        time.sleep(0.05)
    raise AssertionError(f"not within {PATIENCE} s: {what}")


class Deployment:
    """Everything runs in `folder`, which is also the folder of the programs and files of jobs."""

    def __init__(self, folder, aklight, jobs):
        self.folder, self.program, self.jobs_program = Path(folder), aklight, jobs
        self.cluster, self.processes = Cluster(folder), {}
        (self.s3_port,) = free_ports(1)
        self.env = os.environ | {
            "PATH": os.pathsep.join([str(aklight.parent), str(jobs.parent), str(Path(sys.executable).parent), os.environ["PATH"]]),
            "AKLIGHT_BROKERS": ",".join(f"127.0.0.1:{port}" for port in self.cluster.client.values()),
            "AKLIGHT_JOBS_PROGRAM": str(jobs),
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.s3_port}",
            "AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test", "AWS_REGION": "us-east-1",
            "SHOP_DIR": str(folder),
        }
        for broker in self.cluster.client:
            self.start_broker(broker)
        self.cluster.wait_until("a cluster", self.cluster.agrees)

    def start_broker(self, number):
        self.cluster.start(number, [self.program, "broker"])

    def spawn(self, name, *command):
        with open(self.folder / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(command, env=self.env, cwd=self.folder, stdout=log, stderr=log)

    def start(self, name, *flags):
        """Starts a server or a worker, as the name begins."""
        own = ["server", "--listen=127.0.0.1:0", "--files=."] if name.startswith("server") else ["worker", "--slots=1", "--work-dir=work"]
        self.spawn(name, self.jobs_program, *own, f"--id={name}", "--programs=.", *flags)

    def kill(self, name):
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def only(self, *names):
        """Makes exactly these servers and workers run, and waits until the lease says so."""
        for name in [name for name in self.processes if name not in names]:
            process = self.processes.pop(name)
            process.terminate()
            assert process.wait(PATIENCE) == 0 or name == "s3", f"{name} has not ended cleanly"
        for name in set(names) - set(self.processes):
            self.start(name)
        workers = sorted(name for name in names if name.startswith("worker"))

        def is_so():
            server = self.server()
            return server and server["server"] in names and [it["name"] for it in server["workers"]] == workers
        until(f"only {names}", is_so if names else lambda: not self.server())

    def end(self):
        for name in list(self.processes):
            self.kill(name)
        self.cluster.end()

    def begin(self, *args):
        """Starts `aklight`. `finish` waits for it."""
        pipe = subprocess.PIPE
        return subprocess.Popen([self.program, *args], env=self.env, cwd=self.folder, stdin=pipe, stdout=pipe, stderr=pipe, text=True)

    @staticmethod
    def finish(process, fails=False, feed=None):
        """Returns the output of a command, or its error if it must fail."""
        try:
            out, errors = process.communicate(feed, PATIENCE)
        finally:
            process.kill()
        assert (process.returncode != 0) == fails, f"{process.args[1:]} ended with {process.returncode}: {errors}{out[:500]}"
        return errors if fails else out

    def aklight(self, *args, **options):
        return self.finish(self.begin(*args), **options)

    def rows(self, sql):
        return [json.loads(line) for line in self.aklight("sql", "--json", sql).splitlines()]

    def server(self):
        return json.loads(self.aklight("job", "status", "--output=json"))["server"]

    def status(self, name):
        found = self.last(f"jobs/status/{name}")
        return found and json.loads(found)

    def last(self, topic):
        lines = self.listing(f"LAST|{topic}")
        return lines[0].split("|", 5)[5].replace("\\p", "|").replace("\\\\", "\\") if len(lines) > 1 else None

    def listing(self, line):
        """Returns the answer to a command. A broker that has just started or lost its leader is asked again."""
        def ask():
            with contextlib.suppress(OSError), contextlib.closing(self.cluster.connect(1)) as connection:
                lines = connection.listing(line)
                return lines[-1].startswith("END") and lines
        return until(line, ask)

    def payloads(self, topic):
        """Returns all payloads of a topic that a job has written. They are in one partition."""
        found, offset = [], 0
        partition = self.listing(f"LAST|{topic}")[0].split("|")[3]
        while (lines := self.listing(f"FETCH|{topic}|{offset}|{partition}|100000|0"))[:-1]:
            found += [line.split("|", 5)[5] for line in lines[:-1]]
            offset = lines[-1].split(":")[1]
        return found

    def produce(self, topic, lines, key=""):
        self.aklight("produce", topic, key, "-", feed="".join(f"{line}\n" for line in lines))

    def file(self, name, text):
        """Writes a file. It is executable if it is a script."""
        (self.folder / name).write_text(text)
        (self.folder / name).chmod(0o755 if text.startswith("#!") else 0o644)
        return name
