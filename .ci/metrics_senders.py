"""Prometheus, a small exporter, and a client of the Prometheus API, for the checks of .ci/metrics."""
import http.server
import json
import math
import struct
import threading
import urllib.error
import urllib.parse
import urllib.request

from jobs_deployment import until
from ports import free_ports

# The maximum relative difference between two answers.
TOLERANCE = 1e-9
STALE = struct.pack("<Q", 0x7FF0000000000002)


def post(url, body, kind="application/x-protobuf"):
    """Returns the status and the body of the answer. Without a body, the request is a GET."""
    try:
        with urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": kind}), timeout=60) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()


def ask(url, path, method="POST", **fields):
    """Asks as Grafana does. The answer is empty if the server does not run yet."""
    url, form = f"{url}/api/v1/{path}", urllib.parse.urlencode(fields)
    try:
        _, body = post(url, form.encode(), "application/x-www-form-urlencoded") if method == "POST" else post(f"{url}?{form}", None)
        return json.loads(body)
    except (OSError, ValueError):
        return {}


def points(answer):
    """Returns the values of an answer by their labels and their time."""
    kind, result = answer["data"]["resultType"], answer["data"]["result"]
    result = [{"metric": {}, "value": result}] if kind in ("scalar", "string") else result
    return {(kind, tuple(sorted(it["metric"].items())), at): value for it in result for at, value in it.get("values") or [it["value"]]}


def differences(theirs_url, ours_url, query, start, end, step):
    """Compares an instant query, and a range query if there is a step.

    Returns the first difference or None, the number of values, and their largest relative difference."""
    requests, count, largest = [("query", {"time": (start + end) / 2})], 0, 0
    for path, fields in requests + [("query_range", {"start": start, "end": end, "step": step})] * bool(step):
        theirs, ours = (ask(url, path, query=query, **fields) for url in (theirs_url, ours_url))
        if theirs["status"] != "success" or ours["status"] != "success":
            if theirs.get("errorType") != ours.get("errorType"):
                return f"{path}: {str(theirs)[:200]}, but here {str(ours)[:200]}", count, largest
            continue
        theirs, ours = points(theirs), points(ours)
        for key in sorted(theirs.keys() | ours.keys()):
            one, other, count = theirs.get(key), ours.get(key), count + 1
            if one != other:
                gap = abs(float(one) - float(other)) / max(abs(float(one)), abs(float(other)), 1e-300) if one and other else math.nan
                if not gap < TOLERANCE:
                    return f"{key}: {one}, but here {other}", count, largest
                largest = max(largest, gap)
    return None, count, largest


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def write_request(series):
    """Encodes pairs of labels and samples for remote write. The Snappy block is one literal."""
    field = lambda tag, content: bytes([tag << 3 | 2]) + varint(len(content)) + content
    label = lambda name, value: field(1, field(1, name.encode()) + field(2, value.encode()))
    sample = lambda ms, value: field(2, b"\x09" + (STALE if value == "stale" else struct.pack("<d", float(value))) + b"\x10" + varint(ms))
    body = b"".join(field(1, b"".join([*(label(*it) for it in sorted(labels.items())), *(sample(*it) for it in samples)]))
                    for labels, samples in series)
    return varint(len(body)) + b"\xfc" + struct.pack("<I", len(body) - 1) + body


class Prometheus:
    """It scrapes once a second, and sends everything to `remote`.

    A job is a name, a port, and optionally further settings. With the port None, Prometheus scrapes itself."""

    def __init__(self, site, name, jobs, remote=None):
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        scrape = lambda job, at, more={}: {"job_name": job, "honor_labels": True, "static_configs": [{"targets": [f"127.0.0.1:{at or port}"]}]} | more
        write = {"url": f"{remote}/api/v1/write", "queue_config": {"batch_send_deadline": "200ms", "max_backoff": "500ms", "max_shards": 1}}
        config = {"global": {"scrape_interval": "1s"}, "scrape_configs": [scrape(*job) for job in jobs], "remote_write": [write] * bool(remote)}
        (site.folder / f"{name}.yml").write_text(json.dumps(config))
        site.spawn(name, "prometheus", f"--config.file={site.folder}/{name}.yml", f"--storage.tsdb.path={site.folder}/{name}",
                   f"--web.listen-address=127.0.0.1:{port}", "--web.enable-remote-write-receiver")
        until("Prometheus answers", lambda: ask(self.url, "query", query="1").get("status") == "success")


class Exporter:
    """Answers each scrape with what `text` returns for its number."""

    def __init__(self, text):
        self.text, self.count, exporter = text, 0, self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                exporter.count += 1
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + exporter.text(exporter.count).encode())

        server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
        self.port = server.server_port
        threading.Thread(target=server.serve_forever, daemon=True).start()
