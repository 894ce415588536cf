"""Brokers, jobs servers and workers as real processes."""

import json
import os
import subprocess
import time

from support import Cluster, Record, free_port, run, wait_for

# The limit for a query or a job, in seconds.
JOB_TIMEOUT = 180
# How long clients still use a server after its lease has expired. See `JobsServerLease::GRACE_MS`.
LEASE_GRACE_MS = 5000


class JobsDeployment:
    """Everything runs in the directory of `processes`, which also holds the programs and the files of jobs."""

    def __init__(self, processes, aklight, jobs_program, size=1, auth=False):
        self.processes = processes
        self.directory = processes.directory
        self.program = aklight
        self.jobs_program = jobs_program
        self.cluster = Cluster(processes, aklight, size, auth=auth, kafka=True).start()
        self.s3_port = free_port()
        # The servers and workers that run, by name.
        self.running = {}
        self.environment = os.environ | {
            "PATH": os.pathsep.join([str(aklight.parent), str(jobs_program.parent), os.environ["PATH"]]),
            "AKLIGHT_BROKERS": self.cluster.addresses,
            "AKLIGHT_JOBS_PROGRAM": str(jobs_program),
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.s3_port}",
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_REGION": "us-east-1",
            "SHOP_DIR": str(self.directory),
        }
        if auth:
            self.environment["AKLIGHT_KEY"] = self.cluster.key
        self._options = {"env": self.environment, "cwd": self.directory}

    def start(self, name, *flags):
        """Starts a server if the name begins with `server`, and otherwise a worker."""
        role = ["worker", "--slots=1", "--work-dir=work"]
        if name.startswith("server"):
            role = ["server", "--listen=127.0.0.1:0", "--files=."]
        command = [self.jobs_program, *role, f"--id={name}", "--programs=.", *flags]
        self.running[name] = self.processes.start(name, *command, **self._options)

    def kill(self, name):
        self.running.pop(name).kill()

    def run_only(self, *names):
        """Stops and starts servers and workers so that exactly these run, and waits until the lease lists them."""
        for name in [name for name in self.running if name not in names]:
            assert self.running.pop(name).stop() == 0, f"{name} has not exited cleanly"
        for name in set(names) - set(self.running):
            self.start(name)
        workers = sorted(name for name in names if name.startswith("worker"))

        def is_current():
            if not (server := self.server()):
                return not names
            return server["server"] in names and [worker["name"] for worker in server["workers"]] == workers

        wait_for(is_current, JOB_TIMEOUT, what=f"only {names} run")

    def aklight(self, *arguments, input="", **options):
        """Runs `aklight` with the options of `run`."""
        return run(self.program, *arguments, input=input, timeout=JOB_TIMEOUT, **self._options, **options)

    def start_aklight(self, *arguments, **options):
        """Starts `aklight` in the background, with a pipe for its standard output."""
        options = {"stdout": subprocess.PIPE, "text": True} | self._options | options
        return self.processes.start("client", self.program, *arguments, **options)

    def sql(self, *arguments, **options):
        return self.aklight("sql", *arguments, **options)

    def rows(self, query):
        return [json.loads(line) for line in self.sql("--output=json", query).splitlines()]

    def server(self):
        """Returns the lease of the active server, or None."""
        lease = self.last("jobs/server")
        if lease and lease["valid_ms"] > 0 and time.time() * 1000 < lease["ts"] + lease["valid_ms"] + LEASE_GRACE_MS:
            return lease
        return None

    def listing(self, line):
        """Returns the lines of a response before END. It retries while the broker starts or has no leader."""

        def request():
            lines = self.cluster[1].listing(line)
            assert lines[-1].startswith("END"), lines[-1]
            return lines

        return wait_for(request, what=line)[:-1]

    def last(self, topic):
        """Returns the newest payload of a topic as parsed JSON, or None."""
        lines = self.listing(f"LAST|{topic}")
        return json.loads(Record.parse(lines[0]).payload) if lines else None

    def status(self, job):
        return self.last(f"jobs/status/{job}")

    def payloads(self, topic):
        """Returns all payloads of a topic that a job has written, which are in one partition."""
        with self.cluster[1].connect() as connection:
            records = connection.records(topic)
        assert len({record.partition for record in records}) == 1
        return [record.payload for record in records]

    def produce(self, topic, lines, key=""):
        self.aklight("produce", topic, key, "-", input="".join(f"{line}\n" for line in lines))

    def write(self, name, text):
        """Writes a file, which is executable if it is a script, and returns its name."""
        (self.directory / name).write_text(text)
        (self.directory / name).chmod(0o755 if text.startswith("#!") else 0o644)
        return name
