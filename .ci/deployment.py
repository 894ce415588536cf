"""Starts docker-compose.yml under a project name of its own. The tests of the containers share this module."""
import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
BASES = ["debian:bookworm-slim", "rust:1.95-slim-bookworm"]
# The producer that measures this host and its containers.
HOST = "producer1"
BROKERS = ["broker1", "broker2", "broker3"]
# No optimization, because the tests store few records, and optimizing takes most of the time of a build.
QUICK_BUILD = ["CARGO_PROFILE_RELEASE_OPT_LEVEL=0", "CARGO_PROFILE_RELEASE_LTO=off"]


class Unable(Exception):
    """This machine cannot run containers; the text says why."""


def run(*command, check=True, timeout=120, env=None):
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=timeout, env=env)
    if check and done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: exit code {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout + done.stderr


def until(what, seconds, condition):
    """Waits until a condition gives a true value, and returns it. On a timeout, the error names the last value."""
    deadline = time.monotonic() + seconds
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {seconds} s: {what} (last: {value!r})")
        time.sleep(0.5)


class Broker:
    """A client of a broker, with the parts of the line protocol and of HTTP that the tests need.
    It logs in with `key`. Without one, it is a stranger."""

    def __init__(self, port, http_port, key=None):
        self.port, self.http_port, self.key = port, http_port, key

    def request(self, path, body=None):
        headers = {"Content-Type": "application/json"} if body else {}
        if self.key:
            headers["Authorization"] = f"Bearer {self.key}"
        return urllib.request.Request(f"http://127.0.0.1:{self.http_port}{path}", body, headers)

    @contextlib.contextmanager
    def connect(self, timeout):
        """Opens a connection and logs in. Yields the socket, and a file of its answers."""
        with socket.create_connection(("127.0.0.1", self.port), timeout=timeout) as connection:
            with connection.makefile("rb") as answers:
                if self.key:
                    connection.sendall(f"AUTH|{self.key}\n".encode())
                    answer = answers.readline()
                    if answer != b"OK\n":
                        raise ConnectionError(f"AUTH: {answer!r}")
                yield connection, answers

    def get(self, path):
        """Returns the status and the body, which is decoded if it is JSON."""
        try:
            with urllib.request.urlopen(self.request(path), timeout=5) as answer:
                body = answer.read()
                return answer.status, json.loads(body) if body[:1] in b"[{" else body
        except urllib.error.HTTPError as error:
            return error.code, None
        except OSError:
            return None, None

    def post(self, path, order):
        """Returns the status and the answer to a POST request."""
        try:
            with urllib.request.urlopen(self.request(path, json.dumps(order).encode()), timeout=60) as answer:
                return answer.status, json.load(answer)
        except urllib.error.HTTPError as error:
            return error.code, json.load(error)

    def first_line(self, line):
        """Returns the answer to a command that is answered by one line, which may be an error."""
        with self.connect(15) as (connection, answers):
            connection.sendall(line.encode() + b"\n")
            return answers.readline().decode().rstrip("\n").split("|")

    def ask(self, line):
        with self.connect(10) as (connection, answers):
            connection.sendall(line.encode() + b"\n")
            answer = []
            for raw in answers:
                fields = raw.decode().rstrip("\n").split("|")
                if fields[0] == "ERR":
                    raise RuntimeError(f"{line}: {'|'.join(fields)}")
                answer.append(fields)
                if fields[0] in ("END", "PONG"):
                    return answer
        raise RuntimeError(f"{line}: the broker closed the connection")

    def answers(self):
        try:
            return self.ask("PING|ci")[-1] == ["PONG", "ci"]
        except (OSError, RuntimeError):
            return False

    def ends(self):
        """Returns the next offset of each partition."""
        return {int(p[1]): int(p[4]) for p in self.ask("CLUSTER") if p[0] == "PARTITION"}

    def records(self, pattern="metrics/docker/#"):
        """Returns every record that matches: {(partition, offset): (topic, payload)}."""
        found = {}
        for partition, end in self.ends().items():
            at = 0
            while at < end:
                answer = self.ask(f"FETCH|{pattern}|{at}|{partition}|10000|0")
                for message in answer[:-1]:
                    found[int(message[3]), int(message[2])] = (message[1], json.loads(message[5]))
                at = dict(map(int, pair.split(":")) for pair in answer[-1][2].split(","))[partition]
        return found


class Deployment:
    """docker-compose.yml, started under a project of its own."""

    def __init__(self, compose, project, settings=None):
        self.compose_command, self.project = compose, project
        self.brokers = [Broker(free_port(7000 + n), free_port(7070 + n)) for n in range(len(BROKERS))]
        self.env = dict(os.environ, **(settings or {}))
        for name, broker in zip(BROKERS, self.brokers):
            self.env[f"{name.upper()}_PORT"] = str(broker.port)
            self.env[f"{name.upper()}_HTTP_PORT"] = str(broker.http_port)
        for n, name in enumerate(BROKERS):
            self.env[f"{name.upper()}_KAFKA_PORT"] = str(free_port(9092 + n))
            self.env[f"{name.upper()}_MQTT_PORT"] = str(free_port(1883 + n))

    def build(self):
        """Builds the images without optimization, or from the programs in the folder that PREBUILT_PROGRAMS names."""
        started, programs = time.monotonic(), os.environ.get("PREBUILT_PROGRAMS")
        if programs:
            with tempfile.TemporaryDirectory() as context:
                prebuilt_context(Path(context), ROOT / programs)
                self.compose("-f", f"{context}/docker-compose.yml", "--profile", "stress", "build", timeout=600)
        else:
            quick = [word for setting in QUICK_BUILD for word in ("--build-arg", setting)]
            self.compose("--profile", "stress", "build", *quick, timeout=1400)
        print(f"built from {programs or 'the sources'} in {time.monotonic() - started:.0f} s", flush=True)

    def up(self, **options):
        self.compose("up", "-d", "--no-build", **options)
        if not self.brokers[0].key:
            key = self.exec("broker1", "aklight", "secret", "root-key").strip()
            for broker in self.brokers:
                broker.key = key

    def login_link(self):
        """Returns the link that the service `login` has printed."""
        return until("a login link", 90, lambda: re.findall(r"http\S+#login=\S+", self.logs("login")))[-1]

    def remove(self, *more):
        """Removes containers, network and volumes, and the images too with `--rmi local`."""
        self.compose("--profile", "stress", "down", "-v", "--remove-orphans", *more, timeout=180)

    @property
    def broker(self):
        """Any broker that answers."""
        return until("a broker that answers", 60, lambda: next(filter(Broker.answers, self.brokers), None))

    def signal(self, how, *services):
        """Runs Docker's kill, stop or start for all of these services at once."""
        run("docker", *how, *(self.any_container(service) for service in services))

    def any_container(self, service):
        """Returns the container of a service, even if it does not run."""
        labels = [f"com.docker.compose.project={self.project}", f"com.docker.compose.service={service}"]
        return run("docker", "ps", "-aq", *(part for label in labels for part in ("--filter", f"label={label}"))).strip()

    def whole(self):
        """Waits until all brokers are ready and no copy lags."""

        def is_whole():
            views = [broker.get("/cluster")[1] for broker in self.brokers]
            ready = all(broker.get("/readyz?exclude=alerting")[0] == 200 for broker in self.brokers)
            view = views[0]
            return ready and view and all(
                group["leader"] and len(group["replicas"]) == len(BROKERS) and all(r["behind"] < 50 for r in group["replicas"])
                for group in view["groups"]
            )

        until("all brokers are ready and no copy lags", 90, is_whole)

    def compose(self, *arguments, **options):
        return run(*self.compose_command, "-p", self.project, *arguments, env=self.env, **options)

    def exec(self, service, *command, **options):
        return self.compose("exec", "-T", service, *command, **options)

    def container(self, service):
        return self.compose("--profile", "stress", "ps", "-q", service).strip()

    def logs(self, service):
        return run("docker", "logs", self.container(service))

    def inspect(self, service, what):
        return run("docker", "inspect", "-f", what, self.container(service)).strip()

    def processed(self):
        """Returns the records that the consumer has processed, in order, from its log: [(partition, offset, topic)]."""
        lines = re.findall(r"(metrics/docker/\S+) .*\(p(\d+)@(\d+)\)", self.logs("consumer1"))
        return [(int(partition), int(offset), topic) for topic, partition, offset in lines]


def prebuilt_context(context, programs):
    """Fills a folder from which the images are built as usual, except that the first stage only copies the programs."""
    for name in ("config", "docker", "examples"):
        shutil.copytree(ROOT / name, context / name)
    for file in (ROOT / "docker-compose.yml", ROOT / "LICENSE", programs / "aklight", programs / "stress"):
        shutil.copy(file, context)
    dockerfile = (ROOT / "Dockerfile").read_text()
    later_stages = dockerfile[dockerfile.index(f"FROM {BASES[0]} AS runtime") :]
    (context / "Dockerfile").write_text(f"FROM scratch AS build\nCOPY aklight stress /src/target/release/\n{later_stages}")


def free_port(wanted):
    for port in (wanted, 0):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("0.0.0.0", port))
                return probe.getsockname()[1]
            except OSError:
                continue
    raise RuntimeError("no free port")


def find_compose():
    if not shutil.which("docker"):
        raise Unable("docker is not installed")
    if subprocess.run(["docker", "info"], capture_output=True).returncode != 0:
        raise Unable("no Docker engine answers")
    for command in (["docker-compose"], ["docker", "compose"]):
        if shutil.which(command[0]) and subprocess.run([*command, "version"], capture_output=True).returncode == 0:
            return command
    raise Unable("neither docker-compose nor `docker compose` is installed")


def find_base_images():
    def missing():
        return [b for b in BASES if subprocess.run(["docker", "image", "inspect", b], capture_output=True).returncode != 0]

    maker = ROOT.parent / "shared/tools/base-images"
    if missing() and maker.exists():
        subprocess.run([maker], timeout=600)
    for base in missing():
        subprocess.run(["docker", "pull", "-q", base], timeout=300)
    if missing():
        raise Unable(f"the base images {', '.join(missing())} are missing and cannot be downloaded")


def check_all(checks, d):
    """Runs the checks, and prints a line for each. Returns how many passed and how many failed."""
    passed, failed = 0, 0
    for check in checks:
        started = time.monotonic()
        name = check.__name__.replace("_", " ")
        try:
            said = check(d)
            passed += 1
            print(f"ok     {name} ({time.monotonic() - started:.0f} s{'; ' + said if said else ''})", flush=True)
        except (AssertionError, RuntimeError, OSError, LookupError, subprocess.SubprocessError) as error:
            failed += 1
            print(f"FAILED {name}: {error or type(error).__name__}", flush=True)
            # Starts what the check has stopped, so that the next checks do not fail because of it.
            d.up(check=False)
    return passed, failed
