"""The requests that the broker lists in ApiVersions, with their fields from the schemas in kafka-python."""

import json
import re
import struct
from functools import cache, partial
from importlib.resources import files

import lz4.frame
import snappy
import zstandard
from kafka.record.util import calc_crc32c

from support.hostile.http import gzip_bomb
from support.hostile.values import OWN, Field, Request, exchange, integer, varint

SASL_HANDSHAKE = 17
API_VERSIONS = 18
SASL_AUTHENTICATE = 36
OPTIONAL_FIELDS = {"Assignments": [], "Configs": [], "ConfigurationKeys": [], "TransactionalId": OWN}
EXAMPLES = {
    "Acks": -1,
    "Count": 2,
    "GenerationIdOrMemberEpoch": -1,
    "MemberId": "",
    "NumPartitions": 1,
    "ReplicationFactor": 1,
    "ResourceType": 2,
    "CurrentLeaderEpoch": -1,
    "ReplicaId": -1,
}


def includes(versions, version):
    """Whether a range such as `3`, `0-7`, `6+` or `none` has a version."""
    bounds = [int(bound) for bound in re.findall(r"\d+", versions)]
    return bool(bounds) and bounds[0] <= version and (versions.endswith("+") or version <= bounds[-1])


def example(fields, version, is_minimal):
    """A minimal example leaves out what is optional, and so passes more checks."""
    present = (field for field in fields if includes(field["versions"], version) and "tag" not in field)
    return {Field(field["name"], field["type"]): example_value(field, version, is_minimal) for field in present}


def example_value(field, version, is_minimal):
    if is_minimal and field["name"] in OPTIONAL_FIELDS:
        return None if includes(field.get("nullableVersions", ""), version) else OPTIONAL_FIELDS[field["name"]]

    name = field["name"]
    kind = field["type"].removeprefix("[]")
    if "fields" in field:
        value = example(field["fields"], version, is_minimal)
    elif kind == "records":
        parts = {"key": OWN, "value": OWN, "count": 1, "time": 0} | dict.fromkeys(
            ["gzip", "snappy", "lz4", "zstd"], False
        )
        value = {Field(name, "part"): value for name, value in parts.items()}
    elif name.endswith(("TimeoutMs", "MaxBytes")):
        value = 10_000 if name.endswith("Ms") else 2**30
    else:
        value = EXAMPLES.get(name, {"string": OWN, "bytes": OWN, "bool": False}.get(kind, 0))
    return [value] if field["type"].startswith("[]") else value


@cache
def bomb(codec):
    zeros = bytes(1 << 24)
    match codec:
        case "gzip":
            return gzip_bomb()[: len(gzip_bomb()) // 2]
        case "snappy":
            return snappy.compress(zeros)
        case "lz4":
            return lz4.frame.compress(zeros * 8)
    return zstandard.compress(zeros) * 256


@cache
def record_batch(key, value, count, time, **codecs):
    """Encodes a batch with one record. If a codec is set, its records expand to far more than a broker accepts."""
    record = bytes(3) + b"".join(varint(2 * len(text)) + text for text in (key.encode(), value.encode())) + b"\0"
    attributes = 0
    records = varint(2 * len(record)) + record
    for number, (codec, is_set) in enumerate(codecs.items(), 1):
        if is_set:
            attributes = number
            records = bomb(codec)

    no_producer = b"\xff" * 14
    content = integer(attributes, 2) + integer(count - 1, 4) + integer(time, 8) * 2 + no_producer
    content += integer(count, 4) + records
    return struct.pack(">qiibI", 0, len(content) + 9, 0, 2, calc_crc32c(content)) + content


def encode(value, kind, is_flexible=False):
    def length(count, size):
        return varint(count + 1) if is_flexible else integer(count, size)

    if value is None:
        return length(-1, 2 if kind == "string" else 4)
    if kind.startswith("[]"):
        return length(len(value), 4) + b"".join(encode(item, kind[2:], is_flexible) for item in value)
    if kind in ("string", "bytes", "records"):
        content = record_batch(**value) if kind == "records" else value.encode()
        return length(len(content), 2 if kind == "string" else 4) + content
    if isinstance(value, dict):
        return b"".join(encode(part, field.kind, is_flexible) for field, part in value.items()) + bytes(is_flexible)
    return integer(value, 1 if kind == "bool" else int(kind.removeprefix("int")) // 8)


def frame(api, version, body):
    content = struct.pack(">hhi", api, version, 0) + encode(OWN, "string") + body
    return integer(len(content), 4) + content


def has_frames(count, received):
    end = 0
    for _ in range(count):
        end += 4 + int.from_bytes(received[end : end + 4])
    return len(received) >= end


def send(api, version, is_flexible, broker, key, fields):
    name, secret = key.split(".")
    frames = [
        frame(SASL_HANDSHAKE, 1, encode("PLAIN", "string")),
        frame(SASL_AUTHENTICATE, 0, encode(f"\0{name}\0{secret}", "bytes")),
        frame(api, version, bytes(is_flexible) + encode(fields, "request", is_flexible)),
    ]
    return exchange(broker.kafka_port, *((sent, partial(has_frames, count)) for count, sent in enumerate(frames, 1)))


def requests(broker):
    schemas = {}
    for file in (files("kafka") / "protocol/schemas/resources").iterdir():
        if file.name.endswith("Request.json"):
            schema = json.loads(re.sub(r"^\s*//.*", "", file.read_text(), flags=re.M))
            schemas[schema["apiKey"]] = schema

    response = exchange(broker.kafka_port, (frame(API_VERSIONS, 0, b""), partial(has_frames, 1)))
    for api, _, version in struct.iter_unpack(">hhh", response[14:]):
        schema = schemas[api]
        structs = {common["name"]: common["fields"] for common in schema.get("commonStructs", [])}
        for field in schema["fields"]:
            if field["type"][2:] in structs:
                field["fields"] = structs[field["type"][2:]]

        sender = partial(send, api, version, includes(schema["flexibleVersions"], version))
        for is_minimal in (True, False):
            yield Request(schema["name"], example(schema["fields"], version, is_minimal), sender)
