"""Brokers as real processes on loopback."""

import base64
import hmac
import os
import re
import resource
from urllib.parse import urlencode

from support.network import Connection, free_port, http
from support.processes import run
from support.wait import TIMEOUT, wait_for

# With the default, unoptimized brokers on a busy host would hold elections that no test has caused.
ELECTION_TIMEOUT = "1s"


def new_secret(path):
    """Writes a cluster secret, and returns the key `root` as crates/auth/src/secret.rs derives it."""
    secret = os.urandom(32)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        file.write(base64.b64encode(secret) + b"\n")
    key = b"aklight cluster secret 1"
    # The two steps of HKDF, and then the key's generation and id.
    for message in (secret, b"keys\x01", bytes(8) + b"root"):
        key = hmac.digest(key, message, "sha256")
    return "root." + base64.urlsafe_b64encode(key[:30]).decode()


class Broker:
    """A member of a `Cluster`. Its ports and its data directory stay the same across restarts."""

    def __init__(self, cluster, node_id):
        self.cluster = cluster
        self.id = node_id
        self.process = None
        self.host, self.prefix = cluster.network.add_host(node_id) if cluster.network else ("127.0.0.1", [])
        self.port, self.http_port, self.peer_port, self.kafka_port, self.mqtt_port = (free_port() for _ in range(5))
        self.address = f"{self.host}:{self.port}"
        self.url = f"http://{self.host}:{self.http_port}"
        self.peer = f"{node_id}@{self.host}:{self.peer_port}"
        self.data_dir = cluster.directory / f"broker{node_id}"

    def start(self, *flags, command=None, **options):
        """Starts the process without waiting. `command` replaces `aklight broker`; `options` are those of `Process`."""
        cluster = self.cluster
        if len(cluster.brokers) > 1 and not cluster.has_default_timeouts:
            options["env"] = {"AKLIGHT_ELECTION_TIMEOUT": ELECTION_TIMEOUT} | options.get("env", {})
        flags = [f"--node-id={self.id}", f"--data-dir={self.data_dir}", *cluster.flags, *flags]
        flags += [f"--listen={self.address}", f"--listen-http={self.host}:{self.http_port}"]
        if len(cluster.brokers) > 1:
            flags += [f"--listen-peer={self.host}:{self.peer_port}", f"--peers={cluster.peers}"]
        if cluster.has_auth:
            flags += ["--require-auth", f"--cluster-secret-file={cluster.secret_file}"]
        if cluster.has_kafka:
            flags.append(f"--listen-kafka={self.host}:{self.kafka_port}")
        if cluster.has_mqtt:
            flags.append(f"--listen-mqtt={self.host}:{self.mqtt_port}")
        command = command or [cluster.program, "broker"]
        self.process = cluster.processes.start(f"broker{self.id}", *self.prefix, *command, *flags, **options)

    def stop(self):
        """Sends SIGTERM, and returns the exit status."""
        return self.process.stop()

    def kill(self):
        self.process.kill()

    def connect(self, timeout=TIMEOUT, key=None):
        """Opens a line-protocol connection, as `root` if the cluster requires authentication."""
        return Connection(self.port, key or self.cluster.key, self.host, timeout)

    def records(self, pattern):
        with self.connect() as connection:
            return connection.records(pattern)

    def values(self, query):
        """Returns the values of an instant query, which must succeed."""
        result = self.http("/api/v1/query?" + urlencode({"query": query})).json()["data"]["result"]
        return [float(series["value"][1]) for series in result]

    def limit_memory(self, limit_bytes):
        """Makes the running process abort instead of exhausting the host's memory."""
        resource.prlimit(self.process.pid, resource.RLIMIT_DATA, (limit_bytes, limit_bytes))

    def request(self, line, key=None):
        """Sends one line on a new connection, and returns the first line of the response."""
        with self.connect(key=key) as connection:
            return connection.request(line)

    def listing(self, line):
        """Sends one line on a new connection, and returns all lines of the response."""
        with self.connect() as connection:
            return connection.listing(line)

    def http(self, path, body=None, **options):
        """Sends an HTTP request, as `root` if the cluster requires authentication."""
        return http(self.url + path, body, **{"key": self.cluster.key} | options)

    def leader(self, partition=0):
        """Returns the id of the partition's leader as this broker knows it, or None."""
        match = re.search(rf"^PARTITION\|{partition}\|(\d+)", "\n".join(self.listing("CLUSTER")), re.M)
        return match and int(match[1])


class Cluster:
    """`size` brokers of `program` (an `aklight`) with `flags`. `cluster[1]` is the first; iteration yields all.

    `processes` owns them, and its directory holds their data. With `auth`, clients need a key, and `key` is `root`'s.
    With a `network` (see `support.namespaces`), each broker has a host of its own. Tests of failover and benchmarks set
    `default_timeouts`; other clusters use `ELECTION_TIMEOUT`.
    """

    def __init__(
        self,
        processes,
        program,
        size=1,
        *flags,
        auth=False,
        kafka=False,
        mqtt=False,
        network=None,
        default_timeouts=False,
    ):
        self.processes = processes
        self.directory = processes.directory
        self.program = program
        self.flags = flags
        self.has_auth = auth
        self.has_kafka = kafka
        self.has_mqtt = mqtt
        self.network = network
        self.has_default_timeouts = default_timeouts
        self.secret_file = self.directory / "cluster.secret"
        self.key = new_secret(self.secret_file) if auth else None
        self.brokers = {node_id: Broker(self, node_id) for node_id in range(1, size + 1)}

    @property
    def addresses(self):
        return ",".join(broker.address for broker in self)

    @property
    def kafka_addresses(self):
        return ",".join(f"{broker.host}:{broker.kafka_port}" for broker in self)

    @property
    def peers(self):
        return ",".join(broker.peer for broker in self)

    def __getitem__(self, node_id):
        return self.brokers[node_id]

    def __iter__(self):
        return iter(self.brokers.values())

    def start(self, *flags, **options):
        """Starts all brokers as `Broker.start` does, waits until they are ready, and returns the cluster."""
        for broker in self:
            broker.start(*flags, **options)
        self.wait_until_ready()
        return self

    def wait_until_ready(self):
        """Waits until each broker is ready and sees all brokers alive, and all name the same leader of partition 0."""

        def is_ready():
            for broker in self:
                if broker.process.poll() is not None:
                    raise RuntimeError(f"broker {broker.id} has exited: {broker.process.output()[-2000:]}")
                broker.http("/readyz?exclude=alerting", key=None)
                lines = broker.listing("CLUSTER")
                assert sum("|alive" in line for line in lines) == len(self.brokers), lines
            leaders = {broker.leader() for broker in self}
            return len(leaders) == 1 and None not in leaders

        wait_for(is_ready, what="the brokers are ready")

    def admin(self, *arguments, **options):
        """Runs an `aklight` command that logs in with the cluster secret, such as `keys` or `users`."""
        login = [f"--cluster-secret-file={self.secret_file}"] if self.has_auth else []
        addresses = ",".join(f"{broker.host}:{broker.http_port}" for broker in self)
        return run(self.program, *arguments, *login, f"--http={addresses}", **options)

    def add(self, node_id, *flags):
        """Adds a broker to the running cluster, and starts it without waiting."""
        broker = Broker(self, node_id)
        wait_for(lambda: self.admin("cluster", "add", broker.peer), what=f"broker {node_id} is added")
        self.brokers[node_id] = broker
        broker.start(*flags)
        return broker

    def wait_until_balanced(self, timeout=TIMEOUT):
        """Waits until no replica is missing or moving, and all brokers have about as many. Returns `GET /cluster`."""

        def balanced_view():
            view = next(iter(self)).http("/cluster").json()
            placed = [group for group in view["groups"] if group.get("stream") not in (None, "default", "state")]
            assert not [
                group
                for group in view["groups"]
                if not group["leader"] or group["under_replicated"] or "target_replicas" in group
            ]
            counts = [sum(broker.id in group["voters"] for group in placed) for broker in self]
            assert sum(counts) == sum(len(group["voters"]) for group in placed), placed
            assert max(counts) - min(counts) <= 1 and (len(counts) <= 3 or min(counts) < len(placed)), counts
            return view

        return wait_for(balanced_view, timeout, what="the replicas are balanced")

    def add_key(self, name, *flags):
        """Creates a key with the flags of `aklight keys add`, and returns it."""
        return re.search(rf"{name}\.[\w-]{{20,}}", self.admin("keys", "add", name, *flags))[0]

    def key_with(self, name, *permissions, creator=None):
        """Creates a key with these permissions, and returns it."""
        account = {"id": name, "permissions": permissions}
        return self[1].http("/auth/keys", json=account, key=creator or self.key).json()["key"]

    def add_stream(self, name, topic, partitions=1, **settings):
        """Creates a stream, and returns its partitions as the HTTP API describes them."""
        stream = {"name": name, "topics": [topic], "partitions": partitions, "settings": settings}
        return self[1].http("/streams", json=stream).json()["partitions"]

    def start_consumer(self, webhook_url, *flags):
        """Starts a consumer with the key of `root`, which sends its notifications to a webhook without delay."""
        flags = [f"--brokers={self.addresses}", f"--offsets-dir={self.directory}/offsets", *flags]
        environment = {"AKLIGHT_KEY": self.key, "AKLIGHT_WEBHOOK_URL": webhook_url, "AKLIGHT_GROUP_WAIT": "0s"}
        return self.processes.start("consumer", self.program, "consumer", *flags, env=environment)
