"""The routes of the broker's OpenAPI document, and the actions of SQS as botocore lists them."""

import gzip
import json
import time
from functools import cache, partial
from urllib.parse import quote, urlencode

import botocore.session

from support.hostile.values import OWN, Field, Request, exchange

RULE = {"expr": "m", "for": "1m", "summary": "{{$value}}"}
LOG_RULE = {"match": f"$logs/otlp/{OWN}/#", "lines": "x", "window": "1m", "fire": "> 0"}
# The values with which an example passes the first checks, by the names of their fields.
EXAMPLES = {
    "name": [OWN],
    "match": [f"metrics/{OWN}/#", f"$logs/otlp/{OWN}/#"],
    "cursor": ["0:0"],
    "match[]": ["m"],
    "query": ["m"],
    "start": [int(time.time()) - 3600],
    "end": [int(time.time()) + 3600],
    "step": [60],
    "permissions": [[f"read {OWN}"]],
    "topics": [[f"{OWN}/new/#"]],
    "topic": [f"{OWN}/x"],
    "receipt": ["0.1"],
    "wait": [0],
    "rule": [RULE, {"match": f"metrics/{OWN}/#", "fire": "> 1", "for": "1m"}, LOG_RULE, OWN],
}


@cache
def gzip_bomb():
    """Returns about 1 MB that expands to 1 GiB."""
    return gzip.compress(bytes(1 << 24)) * 64


def send_http(broker, key, method, target, headers, body=b""):
    headers = {"Host": "localhost", "Authorization": f"Bearer {key}", "Connection": "close"} | headers
    lines = [f"{method} {target} HTTP/1.1", f"Content-Length: {len(body)}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    request = "\r\n".join([*lines, "", ""]).encode() + body
    # A stream of events never ends.
    return exchange(broker.http_port, (request, lambda received: b"\ndata:" in received[:100_000]))


def examples(schema, document, name=""):
    """Returns values of a JSON schema that together have each of its fields."""
    if name in EXAMPLES:
        return EXAMPLES[name]
    if "$ref" in schema:
        return examples(document["components"]["schemas"][schema["$ref"].split("/")[-1]], document)
    if "oneOf" in schema:
        return [value for variant in schema["oneOf"] for value in examples(variant, document)]
    if "allOf" in schema:
        first, *others = (examples(variant, document) for variant in schema["allOf"])
        return first + [first[0] | value for values in others for value in values]
    if "enum" in schema:
        return schema["enum"]

    kind = schema.get("type", "string")
    match kind[0] if isinstance(kind, list) else kind:
        case "object":
            fields = {name: examples(field, document, name) for name, field in schema.get("properties", {}).items()}
            return combinations(fields, schema.get("required", []))
        case "array":
            return [[value] for value in examples(schema.get("items") or {}, document)]
        case "null":
            return []
        case kind:
            return [schema.get("example", {"string": OWN, "integer": 1, "number": 1.0, "boolean": False}[kind])]


def combinations(fields, required):
    """Returns an object with the required fields, and one for each other value: fields may exclude each other."""
    base = {name: fields[name][0] for name in required}
    others = (base | {name: value} for name, values in fields.items() for value in values)
    return [base, *(value for value in others if value != base)]


def send_route(method, path, media_type, broker, key, fields):
    target = path.format_map({name: quote(str(value)) for name, value in fields["path"].items()})
    if fields["query"]:
        target += "?" + urlencode(fields["query"], doseq=True)
    if "body" not in fields:
        return send_http(broker, key, method, target, fields["header"])

    headers = {"Content-Type": media_type} | fields["header"]
    if fields["is_bomb"]:
        return send_http(broker, key, method, target, headers | {"Content-Encoding": "gzip"}, gzip_bomb())
    is_form = "urlencoded" in media_type and isinstance(fields["body"], dict)
    body = urlencode(fields["body"], doseq=True) if is_form else json.dumps(fields["body"])
    return send_http(broker, key, method, target, headers, body.encode())


def route_requests(broker):
    document = broker.http("/openapi.json").json()
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            fields = {}
            for place in ("path", "query", "header"):
                parameters = [parameter for parameter in operation.get("parameters", []) if parameter["in"] == place]
                schema = {
                    "type": "object",
                    "properties": {parameter["name"]: parameter["schema"] for parameter in parameters},
                    "required": [parameter["name"] for parameter in parameters if parameter.get("required")],
                }
                fields[Field(place, "part")] = examples(schema, document)

            for media_type, content in operation.get("requestBody", {"content": {"": None}})["content"].items():
                if content:
                    fields |= {"body": examples(content["schema"], document), "is_bomb": [False]}
                send = partial(send_route, method.upper(), path, media_type)
                for example in combinations(fields, fields):
                    yield Request(f"{method.upper()} {path} {media_type}", example, send)


def sqs_examples(shape, name=""):
    match shape.type_name:
        case "structure":
            fields = {name: sqs_examples(member, name) for name, member in shape.members.items()}
            return combinations(fields, shape.required_members)
        case "list":
            return [[value] for value in sqs_examples(shape.member)]
        case "map" if shape.key.enum:
            return [{key: value} for key in shape.key.enum for value in sqs_examples(shape.value)]
        case "map":
            return [{OWN: value} for value in sqs_examples(shape.value)]
        case "integer":
            return [0 if name == "WaitTimeSeconds" else 1]
    if name.endswith("Arn"):
        return [f"arn:aws:sqs:us-east-1:123456789012:{OWN}"]
    return [{"QueueUrl": f"http://localhost/123456789012/{OWN}", "DataType": "String"}.get(name, OWN)]


def send_sqs(action, broker, key, fields):
    headers = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": f"AmazonSQS.{action}"}
    return send_http(broker, key, "POST", "/", headers, json.dumps(fields).encode())


def sqs_requests(_broker):
    model = botocore.session.get_session().get_service_model("sqs")
    for action in model.operation_names:
        for example in sqs_examples(model.operation_model(action).input_shape):
            yield Request(action, example, partial(send_sqs, action))
