"""Simulated hosts with containers. They send what the producer sends, or the same numbers by remote write.

A third of the containers are in light use, and the others are idle services. The payloads are those of
docs/reference/monitoring.md.
"""

import json
import random
import re
import struct
import time

import zstandard

from support.network import Connection
from support.prometheus import encode_field, encode_labels, encode_varint
from support.wait import TIMEOUT

# In these payloads, each `%d` and `%.2f` is a number that changes.
CPU = '"value":%.2f,"unit":"percent","cpus":8,"limit_cpus":8,"limit_percent":%.2f,"usage_us":%d'
MEMORY = '"value":%.2f,"unit":"percent","bytes":%d,"limit_bytes":17179869184,"rss_bytes":%d'
DISK = '"value":%d,"unit":"bytes/s","read_bytes_s":0,"written_bytes_s":%d,"read_bytes":8192000,"written_bytes":%d'
NETWORK = (
    '"value":%d,"unit":"bytes/s","rx_bytes_s":%d,"tx_bytes_s":%d,"rx_bytes":%d,"tx_bytes":%d,'
    '"rx_errors":0,"tx_errors":0,"rx_dropped":0,"tx_dropped":0'
)
USAGE = {"cpu": CPU, "memory": MEMORY, "disk": DISK, "network": NETWORK}
STATE = '"value":1,"unit":"state","state":"running","health":"none","exit_code":0,"oom_killed":0,"failed":0,"ended":0'
FAILED = '"value":0,"unit":"state","state":"exited","health":"none","exit_code":1,"oom_killed":0,"failed":1,"ended":0'
LOW_FREQUENCY = {
    "pids": '"value":12,"unit":"count"',
    "throttling": '"value":0,"unit":"percent","throttled_us":0',
    "pressure": '"value":0,"unit":"percent","cpu":0,"memory":0,"io":0',
    "restarts": '"value":0,"unit":"count"',
}
# The producer measures these metrics at the first multiple of its interval that is at least this long.
LOW_FREQUENCY_MS = 5000
# The names that cAdvisor has for the fields that the benchmark queries.
SERIES_NAMES = {
    "cpu_usage_us": "container_cpu_usage_seconds_total",
    "memory_bytes": "container_memory_working_set_bytes",
}
ESCAPES = {b"\\": b"\\\\", b"|": b"\\p", b"\n": b"\\n", b"\r": b"\\r"}


def batch_line(commands):
    """Returns the BATCH command that holds whole lines of other commands."""
    frame = zstandard.compress(commands, 1)
    for byte, escape in ESCAPES.items():
        frame = frame.replace(byte, escape)
    return b"BATCH|" + frame + b"\n"


class Usage:
    """The changing numbers of a host or a container."""

    def __init__(self, rng, is_busy):
        self.random = rng.random
        self.is_busy = is_busy
        self.usage_us = rng.randrange(10**9)
        self.pages = rng.randrange(5_000, 200_000)
        self.written = rng.randrange(10**6) * 4096
        self.received = rng.randrange(10**9)
        self.sent = rng.randrange(10**9)

    def measure(self, seconds):
        """Returns the numbers for the payloads of `USAGE`, as one tuple for each."""
        draw = self.random
        is_active = self.is_busy or draw() < 0.05
        used_us = int(draw() * seconds * (40_000 if is_active else 400))
        self.usage_us += used_us
        percent = used_us / seconds / 10_000

        write_rate = receive_rate = send_rate = 0
        if is_active:
            self.pages += int(draw() * 41) - 20
            write_rate = 4096 * int(draw() * 1.3)
            receive_rate = int(draw() * 20_000)
            send_rate = int(draw() * 50_000)
            self.written += int(write_rate * seconds)
            self.received += int(receive_rate * seconds)
            self.sent += int(send_rate * seconds)
        return (
            (percent, percent / 8, self.usage_us),
            (self.pages / 41943.04, self.pages * 4096, self.pages * 3072),
            (write_rate, write_rate, self.written),
            (receive_rate + send_rate, receive_rate, send_rate, self.received, self.sent),
        )


class Host:
    """A host that is measured every `interval_ms`."""

    def __init__(self, number, containers, interval_ms):
        rng = random.Random(number)
        self.name = f"host{number}"
        self.containers = [f"project{n // 5}-service{n}-1" for n in range(containers)]
        self.interval_ms = interval_ms
        self.failed = set()
        self._period = -(-LOW_FREQUENCY_MS // interval_ms)
        self._usages = {name: Usage(rng, n % 3 == 0) for n, name in enumerate(["", *self.containers])}
        self._count = 0
        self._sequence = 0
        self._series = {}

    def rename_last_container(self, name):
        self._usages[name] = self._usages.pop(self.containers[-1])
        self.containers[-1] = name

    def measure(self):
        """Returns the next records, each as the container or "", the metric, the payload and its numbers."""
        records = []
        for container, usage in self._usages.items():
            if container not in self.failed:
                numbers = usage.measure(self.interval_ms / 1000)
                records += [(container, *item, own) for item, own in zip(USAGE.items(), numbers)]
            if container:
                records.append((container, "state", FAILED if container in self.failed else STATE, ()))
            if container and self._count % self._period == 0:
                records += [(container, *item, ()) for item in LOW_FREQUENCY.items()]
        self._count += 1
        return records

    def commands(self, time_ms):
        """Returns the lines that store the next measurement. The first also describes the containers."""
        lines = []
        for n, container in enumerate(self.containers if self._count == 0 else []):
            info = {"ts": time_ms, "value": 1, "unit": "present", "id": f"{n:012x}", "image": f"service{n}:1"}
            lines.append(f"info/docker/{self.name}/{container}|{self.name}/{container}|{json.dumps(info)}")
        for container, metric, payload, numbers in self.measure():
            key = f"{self.name}/{container}" if container else self.name
            interval_ms = self.interval_ms * (self._period if metric in LOW_FREQUENCY else 1)
            fields = f'"ts":{time_ms},{payload % numbers},"interval_ms":{interval_ms}'
            lines.append(f"metrics/docker/{key}/{metric}|{key}|{{{fields}}}")

        first = self._sequence + 1
        self._sequence += len(lines)
        return "".join(f"PRODUCE_ONCE|{n}|{line}\n" for n, line in enumerate(lines, first)).encode()

    def write_request(self, time_ms):
        """Returns the numbers of the next measurement as an uncompressed request of remote write."""
        suffix = b"\x10" + encode_varint(time_ms)
        pack = struct.Struct("<d").pack
        parts = []
        for container, metric, payload, numbers in self.measure():
            key = (container, metric)
            if key not in self._series:
                self._series[key] = self._encode_series(container, metric, payload, len(suffix))
            changing, constant = self._series[key]
            for prefix, number in zip(changing, numbers):
                parts += (prefix, pack(round(number, 2)), suffix)
            for prefix in constant:
                parts += (prefix, suffix)
        return b"".join(parts)

    def _encode_series(self, container, metric, payload, suffix_bytes):
        """Returns the changing series of a payload up to their values, and the constant ones up to their times."""
        changing = []
        constant = []
        for field, text in re.findall(r'"(\w+)":(%|\d+)', payload):
            name = f"{metric}_{field}"
            labels = {"__name__": SERIES_NAMES.get(name, name) if container else f"host_{name}", "host": self.name}
            sample = bytes([0x12, 9 + suffix_bytes, 0x09]) + struct.pack("<d", 0 if text == "%" else int(text))
            series = encode_labels(labels | ({"name": container} if container else {})) + sample
            prefix = encode_field(1, series + bytes(suffix_bytes))[:-suffix_bytes]
            if text == "%":
                changing.append(prefix[:-8])
            else:
                constant.append(prefix)
        return changing, constant


class Agent:
    """The connection of a `Host` to a broker. `sent_bytes` counts its commands, and `errors` has the temporary ones."""

    def __init__(self, host, port, key=None, compresses=True):
        self.host = host
        self.compresses = compresses
        self.sent_bytes = 0
        self.errors = []
        # The bytes and the number of the records that have no reply yet.
        self._pending = None
        self._connection = Connection(port, key)
        assert self._connection.request(f"REGISTER_PRODUCER|{host.name}|cumulative") == "OK"

    def send(self, time_ms):
        """Sends the next measurement, after the previous one was acknowledged."""
        commands = self.host.commands(time_ms)
        self.wait()
        self._pending = (batch_line(commands) if self.compresses else commands, commands.count(b"\n"))
        self._write()

    def _write(self):
        data, _ = self._pending
        self._connection.socket.sendall(data)
        self.sent_bytes += len(data)

    def wait(self):
        """Waits until every record is acknowledged. After a temporary error, the measurement is sent again."""
        deadline = time.monotonic() + TIMEOUT
        while self._pending:
            _, remaining = self._pending
            error = None
            while remaining:
                response = self._connection.receive()
                if response.startswith("ACKS|"):
                    remaining -= int(response[5:])
                elif response != "OK":
                    assert response.startswith(("ERR|unavailable", "ERR|busy")) and time.monotonic() < deadline, (
                        response
                    )
                    error = response
                    remaining -= 1
            if error:
                self.errors.append(error)
                self._write()
            else:
                self._pending = None

    def close(self):
        self._connection.close()
