"""The brokers for one case of .ci/doors."""
import json
import re
import shutil
import signal
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

from cluster import PATIENCE, Cluster, new_secret
from ports import free_ports

CASES = []


def case(function=None, *, when=lambda options: True):
    """Registers a case. It gets a `Site`, and may return a sentence with what it has measured."""
    return CASES.append((function, when)) if function else lambda function: case(function, when=when)


def slow(function):
    case(function, when=lambda options: options.full)


def run(*command, stdin="", check=True, seconds=PATIENCE):
    """Returns the output of a program. With check=False, it must fail, and its errors are returned."""
    ran = subprocess.run([*map(str, command)], input=stdin, capture_output=True, text=True, timeout=seconds)
    assert (ran.returncode == 0) == check, f"{command} ended with {ran.returncode}: {ran.stdout} {ran.stderr}"
    return ran.stdout if check else ran.stderr


def wait_for(what, holds, seconds=PATIENCE):
    deadline = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < deadline, f"not within {seconds} s: {what() if callable(what) else what}"
        time.sleep(0.01)


class Site:
    def __init__(self, options):
        self.options, self.is_full = options, options.full
        self.folder = tempfile.mkdtemp(prefix="aklight-doors-")
        self.cluster, self.others = None, []

    def start(self, brokers=1, *flags, closed=False, doors=("kafka", "mqtt")):
        self.cluster, self.flags, self.doors = Cluster(self.folder, brokers), list(flags), doors
        self.kafka, self.mqtt = (dict(enumerate(free_ports(brokers), 1)) for _ in range(2))
        self.bootstrap = ",".join(f"127.0.0.1:{port}" for port in self.kafka.values())
        self.secret = f"{self.folder}/cluster.secret"
        if closed:
            self.cluster.key = new_secret(self.secret)
            self.flags += ["--closed", "--cluster-secret-file", self.secret]
        for broker in self.kafka:
            self.start_one(broker)
        self.settle()

    def start_one(self, broker):
        doors = [f"--{door}-listen=127.0.0.1:{getattr(self, door)[broker]}" for door in self.doors]
        self.cluster.start(broker, [self.options.aklight, "broker", *doors, *self.flags])

    def settle(self):
        def knows_all(broker):
            lines = self.cluster.connect(broker).listing("CLUSTER")
            return sum("|alive" in line for line in lines) == len(self.kafka)

        self.cluster.wait_until("the brokers agree", lambda: self.cluster.agrees() and all(map(knows_all, self.kafka)))

    def kill(self, broker):
        self.cluster.stop(broker, signal.SIGKILL)

    def get(self, broker, path):
        return urllib.request.urlopen(f"http://127.0.0.1:{self.cluster.http[broker]}{path}").read().decode()

    def coordinator(self):
        return json.loads(self.get(1, "/cluster"))["groups"][0]["leader"]

    def memory_mb(self, broker=1):
        """Returns the broker's own memory, without its program and the files that it has mapped."""
        status = Path(f"/proc/{self.cluster.processes[broker].pid}/status").read_text()
        return int(re.search(r"RssAnon:\s+(\d+)", status)[1]) * 1024 / 1e6

    def key(self, name, *rights):
        """Creates a key with these rights."""
        login = ["--cluster-secret-file", self.secret, "--http", f"127.0.0.1:{self.cluster.http[1]}"]
        said = run(self.options.aklight, "keys", "add", name, *(f"--right={right}" for right in rights), *login)
        return re.search(rf"{name}\.[\w-]{{20,}}", said)[0]

    def spawn(self, *command, **more):
        self.others.append(subprocess.Popen([*map(str, command)], **more))
        return self.others[-1]

    def warnings(self):
        lines = (line for log in Path(self.folder).glob("*.log") for line in log.read_text().splitlines()[-40:])
        return "\n".join(line for line in lines if re.search("WARN|ERROR|panicked", line))

    def end(self):
        for process in self.others:
            process.kill()
            process.wait()
        if self.cluster:
            self.cluster.end()
        shutil.rmtree(self.folder)
