"""A cluster of three real brokers, and a connection to one of them, for the scripts that break one."""
import base64
import hmac
import os
import signal
import socket
import subprocess
import time

from ports import free_ports

PATIENCE = 60


def new_secret(path):
    """Writes a secret, and returns the key `root` as crates/auth/src/secret.rs derives it."""
    secret = os.urandom(32)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        file.write(base64.b64encode(secret) + b"\n")
    key = b"aklight cluster secret 1"
    # The two steps of HKDF, and then the key's generation and id.
    for message in (secret, b"keys\x01", bytes(8) + b"root"):
        key = hmac.digest(key, message, "sha256")
    return "root." + base64.urlsafe_b64encode(key[:30]).decode()


class Connection:
    def __init__(self, port, key=None):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=PATIENCE)
        self.lines = self.socket.makefile("rwb")
        if key and (answer := self.ask(f"AUTH|{key}")) != "OK":
            raise ConnectionError(answer)

    def ask(self, line):
        self.lines.write(line.encode() + b"\n")
        self.lines.flush()
        return self.lines.readline().decode().rstrip("\n")

    def listing(self, line):
        found = [self.ask(line)]
        while not found[-1].startswith("END") and not found[-1].startswith("ERR"):
            found.append(self.lines.readline().decode().rstrip("\n"))
        return found

    def close(self):
        self.socket.close()


class Cluster:
    """Brokers on loopback, with their folders and logs in `folder`."""

    def __init__(self, folder, brokers=3):
        self.folder = folder
        self.client, self.http, self.peer = (dict(enumerate(free_ports(brokers), 1)) for _ in range(3))
        self.processes = {}
        # The key that connections present. Open brokers accept any.
        self.key = None

    def connect(self, broker):
        return Connection(self.client[broker], self.key)

    def start(self, broker, binary):
        peers = ",".join(f"{b}@127.0.0.1:{port}" for b, port in self.peer.items())
        log = open(f"{self.folder}/broker{broker}.log", "ab")
        self.processes[broker] = subprocess.Popen(
            [
                *binary, "--node-id", str(broker),
                "--data-dir", f"{self.folder}/broker{broker}",
                "--listen", f"127.0.0.1:{self.client[broker]}",
                "--listen-http", f"127.0.0.1:{self.http[broker]}",
                "--listen-peer", f"127.0.0.1:{self.peer[broker]}",
                "--peers", peers,
            ],
            stdout=log, stderr=log,
        )

    def stop(self, broker, how=signal.SIGTERM):
        os.kill(self.processes[broker].pid, how)
        return self.processes[broker].wait()

    def end(self):
        for process in self.processes.values():
            process.kill()
            process.wait()

    def leader(self, asked, partition=0):
        for line in self.connect(asked).listing("CLUSTER"):
            fields = line.split("|")
            if fields[0] == "PARTITION" and fields[1] == str(partition):
                return int(fields[2]) if fields[2] != "-" else None
        return None

    def wait_until(self, what, holds):
        deadline = time.monotonic() + PATIENCE
        while time.monotonic() < deadline:
            try:
                if holds():
                    return
            except OSError:
                pass
            time.sleep(0.05)
        raise SystemExit(f"not within {PATIENCE} s: {what}")

    def agrees(self):
        leaders = [self.leader(broker) for broker in self.client]
        alive = sum("|alive" in line for line in self.connect(1).listing("CLUSTER"))
        return leaders[0] is not None and len(set(leaders)) == 1 and alive == len(self.client)
