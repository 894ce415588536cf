"""Requests, their fields, and the deep, long, repetitive and extreme values that replace a field."""

import json
import math
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

# The name of everything that the hostile account owns, and of everything that the other account owns.
OWN = "shop"
OTHER = "bank"
# A client leaves after this many seconds, so a long poll does not hold up the test.
CLIENT_TIMEOUT = 1.5
REPEATS = 20_000

# Most texts have less than 32 KiB, which is the limit of a string in Kafka's protocol.
TEXTS = {
    "empty": "",
    "long": OWN + "/" + "é" * 15_000,
    "very long": "x" * 900_000,
    "deep topic": OWN + "/a" * 15_000,
    "deep pattern": OWN + "/+" * 100 + "/#",
    "deep expression": "(" * 5000 + "1" + ")" * 5000,
    "deep JSON": '{"a":' * 5000 + "1" + "}" * 5000,
    "deep template": "{{if 0}}" + "{{else if 0}}" * 2400 + "{{end}}",
    "growing template": '{{$x := "aaaaaaaa"}}{{range 40}}{{$x = print $x $x}}{{end}}',
    "long sum": "1+" * 10_000 + "1",
    "long list": f"{OWN}/#," * 4000 + OWN,
    "many objects": json.dumps({"error": [{"": 0}] * 100_000}),
    "many fields": json.dumps({f"f{number}": 1 for number in range(2000)}),
    "long regex": '{job=~"' + ".*" * 7000 + 'x"}',
    "growing regex": '{job=~"((a{100}){100}){100}"}',
    "slow query": "max_over_time(max_over_time(vector(1)[1d:1s])[1d:1s])",
    "growing query": "label_replace(" * 30 + "m" + ',"job","$1$1$1$1","job","(.*)")' * 30,
    "control characters": "\0\x1b\ufeff%zz\\",
    "huge duration": "9" * 18 + "d",
    "all topics": "#",
    "all series": '{__name__=~".+"}',
    "a label's name": "customer",
    "other name": OTHER,
    "other topics": f"{OTHER}/#",
}
NUMBERS = [-(2**63), -1, 0, 2**31 - 1, 2**32 - 1, 2**53, 2**63 - 1, 2**64 - 1]


class Request(NamedTuple):
    """`send(broker, key, fields)` sends a value like `example`, and returns the bytes of the response."""

    name: str
    example: Any
    send: Callable


class Field(str):
    """The name of a field of a binary protocol, with its type and its number on the wire."""

    def __new__(cls, name, kind, number=0):
        field = super().__new__(cls, name)
        field.kind = kind
        field.number = number
        return field


def paths(value, path=()):
    """Yields the keys and indexes that lead to each part of a value."""
    yield path
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield from paths(value[key], (*path, key))


def part(value, path):
    return part(value[path[0]], path[1:]) if path else value


def replaced(value, path, new):
    """Returns a copy of a value in which one part is replaced."""
    if not path:
        return new
    copy = value.copy()
    copy[path[0]] = replaced(value[path[0]], path[1:], new)
    return copy


def numbered(value, number):
    """Returns a copy that differs in its first field."""
    if isinstance(value, dict) and value:
        first = next(iter(value))
        return value | {first: numbered(value[first], number)}
    if isinstance(value, str):
        return f"{value}.{number}"
    return number if isinstance(value, int) else value


def hostile_values(value):
    """Returns the replacements for a value, by their descriptions."""
    match value:
        case bool():
            return {"opposite": not value}
        case int():
            return {str(number): number for number in NUMBERS}
        case float():
            return {str(number): number for number in (math.nan, math.inf, -1.0, 1e308, 5e-324)}
        case str():
            return TEXTS
        case list() if value:
            # Most requests may have one or two megabytes.
            count = min(REPEATS, 2_000_000 // len(repr(value[0])))
            distinct = [numbered(value[0], number) for number in range(count)]
            return {"empty": [], "repeated": value[:1] * count, "distinct": distinct}
        case dict() if value and not any(isinstance(key, Field) for key in value):
            deep = json.loads('{"a":' * 500 + "1" + "}" * 500)
            return {"deep": value | deep, "wide": value | {f"k{number}": "v" for number in range(REPEATS)}}
    return {}


def varint(number):
    """Encodes a number in seven bits for each byte, as Protocol Buffers, Kafka and MQTT do."""
    number %= 2**64
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def integer(number, size):
    """Encodes the low bytes of a number in network order."""
    return (number % 256**size).to_bytes(size)


def exchange(port, *steps):
    """Sends bytes and receives until a condition holds, for each pair of both. Returns all bytes that have arrived."""
    received = bytearray()
    with socket.create_connection(("127.0.0.1", port)) as connection, suppress(TimeoutError, ConnectionError):
        connection.settimeout(CLIENT_TIMEOUT)
        for request, is_complete in steps:
            connection.sendall(request)
            deadline = time.monotonic() + CLIENT_TIMEOUT
            while time.monotonic() < deadline and not is_complete(received) and (chunk := connection.recv(1 << 20)):
                received += chunk
    return bytes(received)
