"""Port reservation, and clients for the line protocol and HTTP."""

import json as jsonlib
import re
import socket
import urllib.error
import urllib.request
from email.message import Message
from typing import NamedTuple

from support.wait import TIMEOUT

_reservations = []


def free_port(address="127.0.0.1"):
    """Reserves a port until this process exits. crates/app/src/port_reservation.rs explains the method."""
    reservation = socket.socket()
    reservation.bind((address, 0))
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    _reservations.append(reservation)
    return reservation.getsockname()[1]


class Record(NamedTuple):
    """A record that a broker has sent. The key and the payload are unescaped."""

    topic: str
    offset: int
    partition: int
    key: str
    payload: str

    @classmethod
    def parse(cls, line):
        """Parses a MESSAGE line."""
        _, topic, offset, partition, key, payload = line.split("|", 5)
        escapes = {"p": "|", "n": "\n", "r": "\r", "\\": "\\"}
        key, payload = (re.sub(r"\\([pnr\\])", lambda match: escapes[match[1]], text) for text in (key, payload))
        return cls(topic, int(offset), int(partition), key, payload)


class Connection:
    """A connection that speaks the line protocol. With a `key`, it authenticates first."""

    def __init__(self, port, key=None, host="127.0.0.1", timeout=TIMEOUT):
        self.socket = socket.create_connection((host, port), timeout=timeout)
        self._reader = self.socket.makefile("rb")
        if key and (response := self.request(f"AUTH|{key}")) != "OK":
            self.close()
            raise ConnectionError(response)

    def send(self, *lines):
        """Sends lines without waiting for their responses."""
        self.socket.sendall("".join(f"{line}\n" for line in lines).encode())

    def receive(self):
        """Returns the next line. Raises `ConnectionError` if the broker has closed the connection."""
        line = self._reader.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the broker closed the connection")
        # The keys and payloads of other clients may be binary.
        return line[:-1].decode(errors="replace")

    def request(self, line):
        """Sends a line, and returns the first line of the response."""
        self.send(line)
        return self.receive()

    def listing(self, line):
        """Sends a line, and returns the lines of the response, including the final END or ERR."""
        lines = [self.request(line)]
        while not lines[-1].startswith(("END", "ERR")):
            lines.append(self.receive())
        return lines

    def records(self, pattern):
        """Returns every stored `Record` whose topic matches, partition by partition."""
        records = []
        for partition in [line.split("|")[1] for line in self.listing("CLUSTER") if line.startswith("PARTITION")]:
            offset = 0
            while True:
                *lines, end = self.listing(f"FETCH|{pattern}|{offset}|{partition}|10000|0")
                assert end.startswith("END|"), end
                if not lines:
                    break
                records += map(Record.parse, lines)
                offset = end.split("|")[2].split(":")[1]
        return records

    def close(self):
        self._reader.close()
        self.socket.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


class Response(NamedTuple):
    """An HTTP response."""

    status: int
    headers: Message
    body: bytes

    @property
    def text(self):
        return self.body.decode()

    def json(self):
        return jsonlib.loads(self.body)


def http(url, body=None, *, json=None, method=None, headers=None, key=None, check=True, timeout=TIMEOUT):
    """Sends a GET, or a POST if there is a `body` (bytes) or `json`. `key` is sent as a bearer token.

    The status must be below 400, unless `check` is false.
    """
    headers = ({"Authorization": f"Bearer {key}"} if key else {}) | (headers or {})
    if json is not None:
        body = jsonlib.dumps(json).encode()
        headers = {"Content-Type": "application/json"} | headers
    try:
        stream = urllib.request.urlopen(urllib.request.Request(url, body, headers, method=method), timeout=timeout)
    except urllib.error.HTTPError as error:
        stream = error
    with stream:
        response = Response(stream.status, stream.headers, stream.read())
    assert not check or response.status < 400, f"{url}: {response.status} {response.body[:500]}"
    return response
