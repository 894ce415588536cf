"""A Prometheus server, a small exporter, and a client of the Prometheus API that compares two servers."""

import json
import math
import struct
import threading
import time
import urllib.parse
from http.server import BaseHTTPRequestHandler, HTTPServer, ThreadingHTTPServer
from typing import NamedTuple

import snappy

from support import ROOT, free_port, http, wait_for

# The programs of Debian unstable, which `.ci/run --call install_unstable PACKAGE` unpacks.
UNSTABLE = ROOT / "target/ci/unstable/usr/bin"
CADVISOR = ROOT / "target/ci/bullseye/usr/bin/cadvisor"
# The maximum relative difference between two values that count as equal.
TOLERANCE = 1e-9
STALE_MARKER = struct.pack("<Q", 0x7FF0000000000002)
PROTOBUF = {"Content-Type": "application/x-protobuf"}


def api(url, path, method="POST", key=None, **fields):
    """Calls /api/v1/PATH as Grafana does, and returns the JSON of the response, also that of an error."""
    url = f"{url}/api/v1/{path}"
    form = urllib.parse.urlencode(fields)
    url, body = (url, form.encode()) if method == "POST" else (f"{url}?{form}", None)
    response = http(url, body, key=key, check=False)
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


def compare_responses(expected, actual):
    """Compares two responses to a query."""
    if expected["status"] != "success" or actual["status"] != "success":
        is_equal = expected.get("errorType") == actual.get("errorType")
        return Comparison(None if is_equal else f"{expected!s:.200}, but got {actual!s:.200}", 0, 0)
    expected = _points(expected)
    actual = _points(actual)
    count = 0
    largest = 0
    for key in sorted(expected.keys() | actual.keys()):
        a = expected.get(key)
        b = actual.get(key)
        count = count + 1
        if a != b:
            deviation = math.nan
            if a and b:
                deviation = abs(float(a) - float(b)) / max(abs(float(a)), abs(float(b)), 1e-300)
            if not deviation < TOLERANCE:
                return Comparison(f"{key}: {a}, but got {b}", count, largest)
            largest = max(largest, deviation)
    return Comparison(None, count, largest)


def compare(reference_url, url, query, start, end, step=None):
    """Compares the results of an instant query, and of a range query if there is a `step`."""
    requests = {"query": {"time": (start + end) / 2}}
    if step:
        requests["query_range"] = {"start": start, "end": end, "step": step}
    differences, counts, deviations = zip(
        *(
            compare_responses(*(api(server, path, query=query, **fields) for server in (reference_url, url)))
            for path, fields in requests.items()
        )
    )
    return Comparison(next(filter(None, differences), None), sum(counts), max(deviations))


def dashboard_queries(value):
    """Yields the queries in a part of a Grafana dashboard."""
    if isinstance(value, dict):
        if "expr" in value:
            yield value["expr"]
        value = list(value.values())
    if isinstance(value, list):
        for part in value:
            yield from dashboard_queries(part)


def encode_varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + encode_varint(number >> 7)


def encode_field(tag, content):
    return bytes([tag << 3 | 2]) + encode_varint(len(content)) + content


def _sample(time_ms, value):
    double = STALE_MARKER if value == "stale" else struct.pack("<d", float(value))
    return encode_field(2, b"\x09" + double + b"\x10" + encode_varint(time_ms))


def encode_labels(labels):
    """Returns the beginning of a series in a request of remote write 1.0."""
    return b"".join(
        encode_field(1, encode_field(1, name.encode()) + encode_field(2, labels[name].encode()))
        for name in sorted(labels)
    )


def remote_write(url, series, key=None, **options):
    """Sends pairs of labels and samples (milliseconds, value), and returns the response."""
    parts = [encode_labels(labels) + b"".join(_sample(*sample) for sample in samples) for labels, samples in series]
    body = snappy.compress(b"".join(encode_field(1, part) for part in parts))
    return http(f"{url}/api/v1/write", body, headers=PROTOBUF, key=key, **options)


def remote_write_2(url, series):
    """Like `remote_write`, in version 2.0. Each metric is described as a counter."""
    symbols = {"": 0}
    parts = []
    for labels, samples in series:
        texts = [text for name in sorted(labels) for text in (name, labels[name])]
        references = b"".join(encode_varint(symbols.setdefault(text, len(symbols))) for text in texts)
        samples = b"".join(_sample(*sample) for sample in samples)
        parts.append(encode_field(5, encode_field(1, references) + samples + encode_field(5, b"\x08\x01")))
    body = snappy.compress(b"".join([encode_field(4, text.encode()) for text in symbols] + parts))
    headers = {"Content-Type": "application/x-protobuf;proto=io.prometheus.write.v2.Request"}
    return http(f"{url}/api/v1/write", body, headers=headers, check=False)


def scrape_config(job, port, **settings):
    """Returns the configuration of a job whose target is on loopback."""
    return {"job_name": job, "honor_labels": True, "static_configs": [{"targets": [f"127.0.0.1:{port}"]}]} | settings


def start_prometheus(processes, scrape_configs=(), remote_url=None, port=None, extra_flags=(), wrapper=(), **sections):
    """Starts a Prometheus 3 that scrapes once a second and writes all samples to `remote_url`. Returns its URL.

    Its configuration, with the further `sections`, is prometheus.yml in the directory of `processes`.
    """
    address = f"127.0.0.1:{port or free_port()}"
    config_file = processes.directory / "prometheus.yml"
    config = {"global": {"scrape_interval": "1s"}, "scrape_configs": scrape_configs} | sections
    if remote_url:
        queue = {"batch_send_deadline": "200ms", "max_backoff": "500ms", "max_shards": 1}
        config["remote_write"] = [{"url": f"{remote_url}/api/v1/write", "queue_config": queue}]
    config_file.write_text(json.dumps(config))
    flags = [f"--config.file={config_file}", f"--storage.tsdb.path={processes.directory}/prometheus"]
    flags += [f"--web.listen-address={address}", "--web.enable-remote-write-receiver", *extra_flags]
    processes.start("prometheus", *wrapper, UNSTABLE / "prometheus", *flags)
    wait_for(lambda: values(f"http://{address}", "1"), what="Prometheus is ready")
    return f"http://{address}"


def start_cadvisor(processes):
    """Starts a cAdvisor that measures Docker's containers once a second, and returns its port."""
    port = free_port()
    flags = ["-docker_only", "-housekeeping_interval=1s", "-allow_dynamic_housekeeping=false"]
    # Otherwise it notices only after a minute that a container has stopped.
    flags += ["-global_housekeeping_interval=1s"]
    # Only with cgroups of version 1 does it report each CPU separately.
    flags += ["-disable_metrics=percpu,tcp,advtcp,udp,sched,hugetlb,referenced_memory,cpu_topology,resctrl"]
    processes.start("cadvisor", CADVISOR, "-listen_ip=127.0.0.1", f"-port={port}", *flags)
    wait_for(lambda: http(f"http://127.0.0.1:{port}/metrics"), what="cAdvisor is ready")
    return port


def start_producer(cluster, *flags, wrapper=()):
    """Starts a producer with the name `nas` and a key of its role."""
    flags = [f"--brokers={cluster.addresses}", f"--spool-dir={cluster.directory}/spool", "--id=nas", *flags]
    environment = {"AKLIGHT_KEY": cluster.add_key("nas", "--role=producer")}
    return cluster.processes.start("producer", *wrapper, cluster.program, "producer", *flags, env=environment)


def by_labels(url, query, key=None, **fields):
    """Returns the result of an instant query, which must succeed, as a dictionary from sorted labels to values.

    The values are texts, so that NaN equals itself.
    """
    response = api(url, "query", key=key, query=query, **fields)
    assert response["status"] == "success", response
    return {tuple(sorted(series["metric"].items())): repr(float(series["value"][1])) for series in results(response)}


class Page(NamedTuple):
    """A response of a `PageServer`."""

    body: str
    content_type: str = "text/plain; version=0.0.4"
    status: int = 200
    location: str = ""


class PageServer(ThreadingHTTPServer):
    """Serves `pages`, which has a `Page` for each path, or a function that returns one for the request's headers."""

    def __init__(self, pages):
        super().__init__(("127.0.0.1", 0), _PageHandler)
        self.pages = pages
        self.address = f"127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def handle_error(self, *_):
        """A client may leave in the middle of a response."""


class _PageHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        page = self.server.pages.get(self.path, Page("", status=404))
        if callable(page):
            page = page(self.headers)
        body = page.body.encode()
        self.send_response(page.status)
        if page.content_type:
            self.send_header("Content-Type", page.content_type)
        if page.location:
            self.send_header("Location", page.location)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Exporter(HTTPServer):
    """Responds to each scrape with what the function `text` returns for the scrape's number."""

    def __init__(self, text):
        super().__init__(("127.0.0.1", 0), _ExporterHandler)
        self.text = text
        self.scrapes = 0
        threading.Thread(target=self.serve_forever, daemon=True).start()


class _ExporterHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.scrapes += 1
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + self.server.text(self.server.scrapes).encode())


def write_days(broker, labels, days, key=None, **options):
    """Stores a sample of now, and of the same time on each of the days before. Returns the response."""
    now_ms = int(time.time() * 1000)
    samples = [(now_ms - day * 86_400_000, 1) for day in reversed(range(days))]
    return remote_write(broker.url, [(labels, samples)], key or broker.cluster.key, **options)
