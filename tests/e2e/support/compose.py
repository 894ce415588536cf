"""Compose projects, and the cluster of docker-compose.yml."""

import os
import re
import subprocess

from support.cluster import Broker
from support.processes import run
from support.wait import wait_for

BROKERS = ("broker1", "broker2", "broker3")
METRICS = ("cpu", "memory", "disk", "network")
HOST_TOPICS = {f"metrics/docker/producer{n}/{metric}" for n in (1, 2) for metric in METRICS}
FIRING = "*** THRESHOLD EXCEEDED ***"
RESOLVED = "--- RESOLVED ---"

# The projects that are in use. The report of a failure shows their logs.
active_projects = []


class Project:
    """The Compose project `name` of `files` in `directory`. Leaving the `with` block removes it with its volumes."""

    def __init__(self, compose, directory, name, *files, env=None):
        self.directory = directory
        self.name = name
        self.env = dict(env or {})
        self._command = [*compose.split(), "-p", name, *(f"--file={file}" for file in files)]

    def __enter__(self):
        active_projects.append(self)
        return self

    def __exit__(self, *_):
        active_projects.remove(self)
        self.remove()

    def compose(self, *arguments, **options):
        return run(*self._command, *arguments, cwd=self.directory, env=os.environ | self.env, **options)

    def start(self, *services):
        """Removes what an interrupted run has left, builds the images, and starts the services."""
        self.remove()
        self.compose("up", "--detach", "--build", *services)

    def remove(self):
        if containers := self._containers():
            # If the engine restarts a container while it is removed, the container's endpoint may stay in the
            # network. The network then cannot be removed until the engine itself is restarted.
            run("docker", "update", "--restart=no", *containers, check=False)
            self.compose("--profile=stress", "--profile=jobs", "down", "--volumes", "--timeout=1")

    def _containers(self, *labels):
        labels = [f"--filter=label=com.docker.compose.{label}" for label in (f"project={self.name}", *labels)]
        return run("docker", "ps", "--all", "--format={{.Names}}", *labels).split()

    def container(self, service):
        """Returns the name of a service's container, even if it does not run."""
        containers = self._containers(f"service={service}")
        assert len(containers) == 1, f"{service}: {containers}"
        return containers[0]

    def docker(self, command, *services, **options):
        """Runs a Docker command such as `kill` on all of these services at once."""
        return run("docker", *command.split(), *map(self.container, services), **options)

    def exec(self, service, *command, **options):
        return run("docker", "exec", self.container(service), *command, **options)

    def inspect(self, service, template):
        return run("docker", "inspect", "--format", template, self.container(service)).strip()

    def logs(self, service, *flags):
        """Returns the standard output and the standard error of a service."""
        command = ["docker", "logs", *flags, self.container(service)]
        return subprocess.check_output(command, stderr=subprocess.STDOUT, text=True, timeout=120)

    def log_tails(self):
        return self.compose("logs", "--no-color", "--tail=20", check=False)


class ClusterProject(Project):
    """docker-compose.yml. `start` publishes the ports of `brokers`, which are free ones, and sets `key` to `root`'s."""

    def __init__(self, compose, directory, name, *overrides, env=None):
        super().__init__(compose, directory, name, "docker-compose.yml", *overrides, env=env)
        self.key = self.network = None
        self.brokers = [Broker(self, node_id) for node_id in (1, 2, 3)]

    def start(self, *services):
        for broker in self.brokers:
            ports = {"": broker.port, "_HTTP": broker.http_port, "_KAFKA": broker.kafka_port, "_MQTT": broker.mqtt_port}
            self.env |= {f"BROKER{broker.id}{kind}_PORT": str(port) for kind, port in ports.items()}
        super().start(*services)
        self.key = self.exec("broker1", "aklight", "secret", "root-key").strip()

    def wait_until_in_sync(self):
        """Waits until all brokers are ready, every Raft group has a leader, and no replica lags."""

        def is_in_sync():
            for broker in self.brokers:
                broker.http("/readyz?exclude=alerting", timeout=5)
            for group in self.brokers[0].http("/cluster", timeout=5).json()["groups"]:
                assert group["leader"] and len(group["replicas"]) == len(BROKERS), group
                assert all(replica["lag"] < 50 for replica in group["replicas"]), group
            return True

        wait_for(is_in_sync, what="all brokers are ready and in sync")

    def login_link(self):
        """Returns the link that the service `login` prints."""
        return wait_for(lambda: re.findall(r"http\S+#login=\S+", self.logs("login")), what="a login link")[-1]

    def consumed(self):
        """Returns the partition, the offset and the topic of each sample in the consumer's log, in order."""
        samples = re.findall(r"(metrics/docker/\S+) .*\(p(\d+)@(\d+)\)", self.logs("consumer1"))
        return [(int(partition), int(offset), topic) for topic, partition, offset in samples]

    def alerts(self, state, subject):
        """Returns the lines of the consumer's log that contain `subject`, and the state `FIRING` or `RESOLVED`."""
        return [line for line in self.logs("consumer1").splitlines() if state in line and subject in line]
