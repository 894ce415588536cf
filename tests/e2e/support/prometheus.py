"""A Prometheus server, a small exporter, and a client of the Prometheus API that compares two servers."""

import json
import math
import struct
import threading
import urllib.parse
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import NamedTuple

from support import free_port, http, wait_for

# The maximum relative difference between two values that count as equal.
TOLERANCE = 1e-9
STALE_MARKER = struct.pack("<Q", 0x7FF0000000000002)
PROTOBUF = {"Content-Type": "application/x-protobuf"}


def api(url, path, method="POST", **fields):
    """Calls /api/v1/PATH as Grafana does, and returns the JSON of the response, also that of an error."""
    url, form = f"{url}/api/v1/{path}", urllib.parse.urlencode(fields)
    response = http(url, form.encode(), check=False) if method == "POST" else http(f"{url}?{form}", check=False)
    assert response.body.startswith(b"{"), f"{url}: {response.status} {response.body[:500]}"
    return response.json()


def results(response):
    """Returns the series of a query's response, or none after an error. A scalar is a series without labels."""
    data = response.get("data", {"resultType": "vector", "result": []})
    return [{"metric": {}, "value": data["result"]}] if data["resultType"] in ("scalar", "string") else data["result"]


def values(url, query):
    """Returns the values of an instant query."""
    return [float(series["value"][1]) for series in results(api(url, "query", query=query))]


def _points(response):
    """Returns the values of a response by its type, their labels and their time."""
    return {
        (response["data"]["resultType"], tuple(sorted(series["metric"].items())), time): value
        for series in results(response)
        for time, value in series.get("values") or [series["value"]]
    }


class Comparison(NamedTuple):
    """The first difference or None, the number of values compared, and their largest relative difference."""

    difference: str | None
    count: int
    deviation: float


def compare(reference_url, url, query, start, end, step=None):
    """Compares the results of an instant query, and of a range query if there is a `step`."""
    requests, count, largest = {"query": {"time": (start + end) / 2}}, 0, 0
    if step:
        requests["query_range"] = {"start": start, "end": end, "step": step}
    for path, fields in requests.items():
        expected, actual = (api(server, path, query=query, **fields) for server in (reference_url, url))
        if expected["status"] != "success" or actual["status"] != "success":
            if expected.get("errorType") != actual.get("errorType"):
                return Comparison(f"{path}: {expected!s:.200}, but got {actual!s:.200}", count, largest)
            continue
        expected, actual = _points(expected), _points(actual)
        for key in sorted(expected.keys() | actual.keys()):
            a, b, count = expected.get(key), actual.get(key), count + 1
            if a != b:
                deviation = math.nan
                if a and b:
                    deviation = abs(float(a) - float(b)) / max(abs(float(a)), abs(float(b)), 1e-300)
                if not deviation < TOLERANCE:
                    return Comparison(f"{key}: {a}, but got {b}", count, largest)
                largest = max(largest, deviation)
    return Comparison(None, count, largest)


def _varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)


def _field(tag, content):
    return bytes([tag << 3 | 2]) + _varint(len(content)) + content


def remote_write(url, series):
    """Sends pairs of labels and samples (milliseconds, value), and returns the response."""
    body = b""
    for labels, samples in series:
        parts = [_field(1, _field(1, name.encode()) + _field(2, labels[name].encode())) for name in sorted(labels)]
        for time_ms, value in samples:
            double = STALE_MARKER if value == "stale" else struct.pack("<d", float(value))
            parts.append(_field(2, b"\x09" + double + b"\x10" + _varint(time_ms)))
        body += _field(1, b"".join(parts))
    # A Snappy block that consists of one literal.
    block = _varint(len(body)) + b"\xfc" + struct.pack("<I", len(body) - 1) + body
    return http(f"{url}/api/v1/write", block, headers=PROTOBUF)


def scrape_config(job, port, **settings):
    """Returns the configuration of a job whose target is on loopback."""
    return {"job_name": job, "honor_labels": True, "static_configs": [{"targets": [f"127.0.0.1:{port}"]}]} | settings


def start_prometheus(processes, scrape_configs=(), remote_url=None, port=None):
    """Starts a Prometheus that scrapes once a second and writes all samples to `remote_url`. Returns its URL."""
    address, config_file = f"127.0.0.1:{port or free_port()}", processes.directory / "prometheus.yml"
    config = {"global": {"scrape_interval": "1s"}, "scrape_configs": scrape_configs}
    if remote_url:
        queue = {"batch_send_deadline": "200ms", "max_backoff": "500ms", "max_shards": 1}
        config["remote_write"] = [{"url": f"{remote_url}/api/v1/write", "queue_config": queue}]
    config_file.write_text(json.dumps(config))
    flags = [f"--config.file={config_file}", f"--storage.tsdb.path={processes.directory}/prometheus"]
    flags += [f"--web.listen-address={address}", "--web.enable-remote-write-receiver"]
    processes.start("prometheus", "prometheus", *flags)
    wait_for(lambda: values(f"http://{address}", "1"), what="Prometheus is ready")
    return f"http://{address}"


class Exporter(HTTPServer):
    """Responds to each scrape with what the function `text` returns for the scrape's number."""

    def __init__(self, text):
        super().__init__(("127.0.0.1", 0), _ExporterHandler)
        self.text, self.scrapes = text, 0
        threading.Thread(target=self.serve_forever, daemon=True).start()


class _ExporterHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.scrapes += 1
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + self.server.text(self.server.scrapes).encode())
