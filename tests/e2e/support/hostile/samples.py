"""OTLP, with the fields of its descriptors, and remote write 1.0 and 2.0, with those of their specifications."""

import gzip
import json
import struct
import time
from functools import partial

import snappy
from google.protobuf.descriptor import FieldDescriptor as Type
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest

from support.hostile.http import send_http
from support.hostile.values import OWN, Field, Request, varint

PROTOBUF = "application/x-protobuf"
# These values stand for the time of sending, so that a sample does not conflict with that of an earlier request.
NOW_MS = 1_000_001
NOW_NS = 1_000_002


def with_current_time(value):
    match value:
        case dict():
            return {field: with_current_time(part) for field, part in value.items()}
        case list():
            return [with_current_time(item) for item in value]
    return {NOW_MS: time.time_ns() // 10**6, NOW_NS: time.time_ns()}.get(value, value)


def encode(fields):
    return b"".join(encode_field(field, value) for field, value in fields.items())


def encode_field(field, value):
    match value:
        case list():
            return b"".join(encode_field(field, item) for item in value)
        case dict() | str():
            content = encode(value) if isinstance(value, dict) else value.encode()
            wire_type = 2
            content = varint(len(content)) + content
        case float():
            wire_type = 1
            content = struct.pack("<d", value)
        case _ if field.kind in (Type.TYPE_FIXED64, Type.TYPE_SFIXED64):
            wire_type = 1
            content = struct.pack("<Q", value % 2**64)
        case _:
            wire_type = 0
            content = varint(value << 1 ^ value >> 63 if field.kind == Type.TYPE_SINT32 else value)
    return varint(field.number << 3 | wire_type) + content


def otlp_example(descriptor, metric_type):
    """Returns a message with all its fields. Of alternatives, it has the first, or the one named `metric_type`."""
    example = {}
    for field in descriptor.fields:
        choice = field.containing_oneof
        if choice and field.name != (metric_type if choice.name == "data" else choice.fields[0].name):
            continue
        if field.message_type:
            value = otlp_example(field.message_type, metric_type)
        else:
            by_type = {Type.TYPE_STRING: OWN, Type.TYPE_BYTES: "", Type.TYPE_DOUBLE: 1.0, Type.TYPE_BOOL: True}
            by_name = {"key": "service.name", "name": metric_type, "time_unix_nano": NOW_NS, "flags": 0, "count": 3}
            value = by_name.get(field.name, by_type.get(field.type, 1))
        if field.is_repeated:
            value = [1, 2] if field.full_name.endswith(".HistogramDataPoint.bucket_counts") else [value]
        example[Field(field.json_name, field.type, field.number)] = value
    return example


def send_otlp(media_type, broker, key, fields, corrupt=bytes, path="/v1/metrics"):
    fields = with_current_time(fields)
    body = corrupt(encode(fields) if media_type == PROTOBUF else json.dumps(fields).encode())
    headers = {"Content-Type": media_type, "Content-Encoding": "gzip"}
    return send_http(broker, key, "POST", path, headers, gzip.compress(body, 1))


def otlp_requests(_broker):
    descriptor = ExportMetricsServiceRequest.DESCRIPTOR
    metric = descriptor.file.pool.FindMessageTypeByName("opentelemetry.proto.metrics.v1.Metric")
    for media_type in (PROTOBUF, "application/json"):
        for field in metric.oneofs_by_name["data"].fields:
            yield Request(media_type, otlp_example(descriptor, field.name), partial(send_otlp, media_type))
        logs = otlp_example(ExportLogsServiceRequest.DESCRIPTOR, OWN)
        yield Request(f"logs as {media_type}", logs, partial(send_otlp, media_type, path="/v1/logs"))


def message(**fields):
    """Takes the number and the value of each field."""
    signed = ("schema", "offset", "deltas")
    return {
        Field(name, Type.TYPE_SINT32 if name in signed else None, number): value
        for name, (number, value) in fields.items()
    }


def send_remote_write(media_type, broker, key, fields, corrupt=bytes):
    body = snappy.compress(corrupt(encode(with_current_time(fields))))
    return send_http(broker, key, "POST", "/api/v1/write", {"Content-Type": media_type}, body)


def remote_write_requests(_broker):
    sample = message(value=(1, 1.0), time=(2, NOW_MS))
    common = message(sum=(3, 1.0), spans=(11, [message(offset=(1, 0), length=(2, 2))]), time=(15, NOW_MS))
    histograms = [
        common | message(count=(1, 4), schema=(4, 1), zero_width=(5, 0.1), zeros=(6, 1), deltas=(12, [1, 1])),
        common | message(count=(2, 3.0), schema=(4, -53), counts=(13, [1.0, 2.0]), hint=(14, 0), bounds=(16, [1.0])),
    ]

    for point in [sample, *histograms]:
        labels = [message(name=(1, name), value=(2, OWN)) for name in ("__name__", "job")]
        series = message(labels=(1, labels), points=(2 if point is sample else 4, [point]))
        yield Request("1.0", message(series=(1, [series])), partial(send_remote_write, PROTOBUF))

        metadata = message(type=(1, 2), help=(3, 2), unit=(4, 2))
        series = message(
            labels=(1, [1, 2, 3, 2]), points=(2 if point is sample else 3, [point]), metadata=(5, metadata)
        )
        request = message(symbols=(4, ["", "__name__", OWN, "job"]), series=(5, [series]))
        yield Request("2.0", request, partial(send_remote_write, f"{PROTOBUF};proto=io.prometheus.write.v2.Request"))
