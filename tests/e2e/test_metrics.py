"""Tests the ingestion of metrics with real senders, and compares the results of PromQL with those of Prometheus.

It needs Debian's packages prometheus and prometheus-node-exporter. `pytest -s` shows the measurements.
"""

import json
import re
import socket
import statistics
import sys
import time
from collections import Counter

import pytest
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2 as otlp

from support import ROOT, free_port, run, wait_for
from support.prometheus import (
    PROTOBUF,
    Exporter,
    api,
    compare,
    dashboard_queries,
    remote_write,
    remote_write_2,
    results,
    scrape_config,
    start_prometheus,
    values,
)

RECORDED_RESULTS = ROOT / "crates/promql/tests/it/expected_results.txt"
FIRST_SAMPLE_SECONDS = 1_700_000_000
# It reports the number of each export, so that a lost or duplicated one is visible.
APPLICATION = """
import itertools, time
from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.metrics import Observation
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
from opentelemetry.sdk.metrics.view import ExponentialBucketHistogramAggregation, View
views = [View(instrument_name="size", aggregation=ExponentialBucketHistogramAggregation())]
reader = PeriodicExportingMetricReader(OTLPMetricExporter(timeout=60), 500, 60_000)
meter, exports = MeterProvider([reader], views=views).get_meter("shop"), itertools.count(1)
meter.create_observable_counter("exports", [lambda _: [Observation(next(exports))]])
wait, size = meter.create_histogram("order.wait", unit="ms"), meter.create_histogram("size", unit="By")
for value in (20, 20, 20, 400):
    wait.record(value, {"http.route": "/pay"})
    size.record(value)
time.sleep(3600)
"""


@pytest.fixture
def application(broker, processes):
    """An application that exports metrics to the broker with OpenTelemetry's SDK."""
    settings = {"EXPORTER_OTLP_ENDPOINT": broker.url, "EXPORTER_OTLP_COMPRESSION": "gzip", "SERVICE_NAME": "shop"}
    environment = {f"OTEL_{name}": value for name, value in settings.items()}
    return processes.start("application", sys.executable, "-c", APPLICATION, env=environment)


def start_node_exporter(processes):
    """Returns the process and its port."""
    port = free_port()
    return processes.start("node", "prometheus-node-exporter", f"--web.listen-address=127.0.0.1:{port}"), port


def format_result(prometheus, query):
    """Returns a query and its result in the format of `RECORDED_RESULTS`."""
    response = api(prometheus, "query", query=query, time=FIRST_SAMPLE_SECONDS + 300.001)
    rows = [(sorted(series["metric"].items()), series["value"][1]) for series in results(response)]
    if not query.startswith("sort"):
        rows.sort(key=lambda row: row[0])
    lines = [f"{','.join(map('='.join, labels))} {value}" for labels, value in rows]
    if "errorType" in response:
        lines = [response["errorType"]]
    return f"query {query}\n" + "".join(f"  {line}\n" for line in lines)


def test_queries_return_what_prometheus_returns(start_cluster, processes, pytestconfig):
    broker = start_cluster(1, "--series-retention=0", "--self-scrape-interval=0")[1]
    text = RECORDED_RESULTS.read_text()
    prometheus = start_prometheus(processes)
    series = []
    for labels, row in re.findall(r"^series (\S+) (.*)", text, re.M):
        samples = [
            ((FIRST_SAMPLE_SECONDS + 15 * n) * 1000, value) for n, value in enumerate(row.split()) if value != "_"
        ]
        series.append((dict(pair.split("=") for pair in labels.split(",")), samples))
    for url in (prometheus, broker.url):
        assert remote_write(url, series).status == 204
    queries = re.findall(r"^query (.*)", text, re.M)
    assert series and queries
    recording = text[: text.index("\nquery ") + 1] + "".join(format_result(prometheus, query) for query in queries)
    if pytestconfig.getoption("record_promql"):
        RECORDED_RESULTS.write_text(recording)
    assert recording == RECORDED_RESULTS.read_text()
    differences = {
        query: compare(
            prometheus, broker.url, query, FIRST_SAMPLE_SECONDS - 20, FIRST_SAMPLE_SECONDS + 650, 7
        ).difference
        for query in [*queries, "temperature[1m]", "odd[1m:20s]", "'text'"]
    }
    assert {query: difference for query, difference in differences.items() if difference} == {}
    for path in ("series", "labels", "label/job/values"):
        selector = {"match[]": '{__name__=~"build|odd"}'}
        expected, actual = (api(url, path, "GET", **selector)["data"] for url in (prometheus, broker.url))
        assert expected and sorted(actual, key=str) == sorted(expected, key=str), path


@pytest.mark.parametrize("kills", [1, pytest.param(3, marks=pytest.mark.full)])
def test_three_senders_lose_and_duplicate_nothing_when_the_broker_is_killed(
    broker, application, processes, aklight, kills
):
    url = broker.url
    exporter = Exporter(lambda scrape: f"scrapes_total {scrape}\n")
    statsd_port = free_port()
    node_exporter, node_port = start_node_exporter(processes)
    flags = [f"--brokers={broker.address}", "--id=here", "--docker=off", f"--spool-dir={processes.directory}/spool"]
    flags += [f"--scrape=scraped=http://127.0.0.1:{node_port}/metrics", f"--statsd=127.0.0.1:{statsd_port}"]
    flags += [f"--scrape=counting=http://127.0.0.1:{exporter.server_port}", "--scrape-interval=2s"]
    processes.start("producer", aklight, "producer", *flags)
    prometheus = start_prometheus(processes, [scrape_config("node", node_port)], url)

    def wait_for_new_samples():
        minimums = {counter: sum(values(url, counter)) + 1 for counter in ("exports_total", "scrapes_total")}
        minimums |= {f'timestamp(node_load1{{job="{job}"}})': time.time() for job in ("node", "scraped")}
        for query, minimum in minimums.items():
            wait_for(lambda: sum(values(url, query)) > minimum, what=f"{query} > {minimum}")

    wait_for_new_samples()
    for _ in range(kills):
        broker.kill()
        scrapes = exporter.scrapes
        wait_for(lambda: exporter.scrapes > scrapes, what="a scrape without a broker")
        broker.cluster.start()
        wait_for(lambda: values(url, "1"), what="the broker serves queries")
        wait_for_new_samples()
    with broker.connect() as connection:
        samples = [(record.topic, json.loads(record.payload)) for record in connection.records("metrics/series/#")]
    header = ("ts", "interval_ms", "late", "metadata")
    samples = [
        (topic, fields["ts"], *field) for topic, fields in samples for field in fields.items() if field[0] not in header
    ]
    counts = Counter(sample[:3] for sample in samples)
    assert max(counts.values()) == 1, counts.most_common(3)

    def stored(job, metric):
        of_job = [sample for sample in samples if sample[0].startswith(f"metrics/series/{job}/")]
        return [value for _, _, field, value in of_job if field.partition("{")[0] == metric and value != "stale"]

    exports = stored("shop", "exports_total")
    assert exports == list(range(1, exports[-1] + 1))
    # On a busy host a scrape may time out. It is then stored as `up` 0, and only its number may be missing.
    scrapes = stored("counting", "scrapes_total")
    assert scrapes == sorted(set(scrapes))
    assert scrapes[-1] - len(scrapes) <= stored("counting", "up").count(0)
    written_until = values(url, 'timestamp(up{job="node"})')[0] - 1
    comparison = compare(prometheus, url, '{job="node"}[10m]', written_until, written_until)
    assert comparison.difference is None and comparison.count > 100
    print(f"{len(samples)} samples, each once; {comparison.count} are those of Prometheus")

    assert values(url, 'histogram_quantile(0.5, order_wait_milliseconds_bucket{job="shop", http_route="/pay"})') == [20]
    assert values(url, "round(histogram_quantile(0.5, size_bytes))") == [20]
    assert values(url, "histogram_sum(size_bytes)") == [460]
    assert values(url, 'target_info{telemetry_sdk_language="python"}') == [1]
    assert api(url, "metadata", "GET", metric="exports_total")["data"]["exports_total"][0]["type"] == "counter"
    with socket.socket(type=socket.SOCK_DGRAM) as statsd:
        statsd.sendto(b"paid:2|c|#town:Ipoh\npaid:3|c|#town:Ipoh", ("127.0.0.1", statsd_port))
    wait_for(lambda: values(url, 'paid_total{town="Ipoh", instance="here"}') == [5], what="StatsD is stored")
    node_exporter.kill()
    query = 'up{job="scraped"} or node_load1{job="scraped"}'
    wait_for(lambda: values(url, query) == [0], what="a target that is down has no other values")


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_opentelemetry_exports_over_grpc_on_the_http_port(start_cluster, processes, aklight, tmp_path, scheme):
    cluster = start_cluster(auth=True)
    ca_file = tmp_path / "ca.pem"
    ca_file.write_text(run(aklight, "secret", "ca", f"--cluster-secret-file={cluster.secret_file}"))
    key = cluster.add_key("shop", "--permission=write metrics/series/shop/#")
    settings = {
        "ENDPOINT": f"{scheme}://localhost:{cluster[1].http_port}",
        "COMPRESSION": "gzip",
        "CERTIFICATE": str(ca_file),
    }
    settings["HEADERS"] = f"authorization=Bearer%20{key}"
    environment = {f"OTEL_EXPORTER_OTLP_{name}": value for name, value in settings.items()}
    script = APPLICATION.replace("proto.http", "proto.grpc")
    processes.start("application", sys.executable, "-c", script, env=environment | {"OTEL_SERVICE_NAME": "shop"})
    wait_for(lambda: results(api(cluster[1].url, "query", key=cluster.key, query="exports_total > 2")))


def test_remote_write_2_counts_what_it_stores_and_names_what_it_refuses(broker):
    now_ms = int(time.time() * 1000)
    good = {"__name__": "http.requests", "job": "shop"}, [(now_ms - 1000, 1), (now_ms, 2)]
    response = remote_write_2(broker.url, [good, ({"__name__": "future"}, [(2 * now_ms, 1)])])
    assert (response.status, response.headers["X-Prometheus-Remote-Write-Samples-Written"]) == (400, "2")
    assert "future" in response.text
    assert values(broker.url, 'sum_over_time({"http.requests"}[1h])') == [3]
    assert api(broker.url, "metadata", "GET", metric="http.requests")["data"]["http.requests"][0]["type"] == "counter"


def test_a_rule_fires_on_a_metric_of_opentelemetry(broker, application, processes, aklight, tmp_path):
    processes.start("consumer", aklight, "consumer", f"--brokers={broker.address}", f"--offsets-dir={tmp_path}/offsets")

    def rules():
        return {
            rule["name"]: rule for group in api(broker.url, "rules", "GET")["data"]["groups"] for rule in group["rules"]
        }

    wait_for(rules, what="the consumer reports its rules")
    wait_for(lambda: values(broker.url, "exports_total > 2"), what="the application exports")
    rule = {"match": "metrics/series/shop/+/exports_total/+", "fire": "> 2"}
    started = time.monotonic()
    assert broker.http("/settings/rules/busy", json=rule, method="PUT").status == 200
    wait_for(lambda: rules().get("busy", {}).get("state") == "firing", what="the rule fires")
    summary = rules()["busy"]["alerts"][0]["annotations"]["summary"]
    print(f"{time.monotonic() - started:.1f} s after it was added: {summary}")
    assert values(broker.url, 'ALERTS{alertname="busy", alertstate="firing"}') == [1]


def test_prometheus_authenticates_with_each_of_its_methods(start_cluster, processes, aklight, tmp_path):
    cluster = start_cluster(auth=True)
    ca_file = tmp_path / "ca.pem"
    key = cluster.add_key("watch", "--role=viewer")
    port = cluster[1].http_port
    secret = key.removeprefix("watch.")
    ca_file.write_text(run(aklight, "secret", "ca", f"--cluster-secret-file={cluster.secret_file}"))
    tls = {"tls_config": {"ca_file": str(ca_file), "server_name": "broker.aklight.invalid"}}
    methods = {
        "authorization": {"credentials": key},
        "basic_auth": {"username": "watch", "password": secret},
        "oauth2": {"client_id": "watch", "client_secret": secret, "token_url": f"https://127.0.0.1:{port}/oauth/token"}
        | tls,
    }
    jobs = [scrape_config(name, port, scheme="https", **tls, **{name: settings}) for name, settings in methods.items()]
    prometheus = start_prometheus(processes, [*jobs, scrape_config("anonymous", port, scheme="https", **tls)])

    def only_the_anonymous_scrape_fails():
        up = {series["metric"]["job"]: series["value"][1] for series in results(api(prometheus, "query", query="up"))}
        assert up == dict.fromkeys(methods, "1") | {"anonymous": "0"}
        return True

    wait_for(only_the_anonymous_scrape_fails)


def missing_series(prometheus, queries):
    """Returns a series, in the exposition format, for each selector of the queries that matches nothing."""
    selector = r'(?<![\w"])([a-zA-Z]+_\w+|ALERTS)\b(?!\s*[(=!])\s*(\{[^}]*\})?'
    missing = set()
    for name, matchers in {match for query in queries for match in re.findall(selector, query)}:
        response = api(prometheus, "query", query=name + matchers)
        if response["status"] == "success" and not results(response):
            labels = {*re.findall(r'\w+="[^"]+"', matchers), 'name="a"', 'image="b"'}
            missing.add(name + "{" + ",".join(sorted(labels)) + "}")
    return sorted(missing)


@pytest.mark.needs_option("dashboard")
def test_the_queries_of_dashboards_return_what_prometheus_returns(broker, processes, pytestconfig):
    """Metrics that no exporter here has are synthesized."""
    (_, node_port) = start_node_exporter(processes)
    exporter = Exporter(lambda _: "")
    own_port = free_port()
    variables = {"$node": f"127.0.0.1:{node_port}", "$job": "board", "$__rate_interval": "20s"}
    dashboards = {
        file.name: [
            re.sub(r"\$\w+", lambda name: variables[name[0]], query)
            for query in dashboard_queries(json.loads(file.read_text()))
        ]
        for file in pytestconfig.getoption("dashboard")
    }
    ports = {"board": node_port, "prometheus": own_port, "synthetic": exporter.server_port}
    jobs = [scrape_config(job, port) for job, port in ports.items()]
    prometheus = start_prometheus(processes, jobs, broker.url, own_port)
    wait_for(lambda: len(values(prometheus, "up == 1")) == 3, what="all targets are scraped")
    missing = missing_series(prometheus, [query for queries in dashboards.values() for query in queries])
    exporter.text = lambda scrape: "".join(
        f"{series} {scrape * position * 1.37 + scrape % 3}\n" for position, series in enumerate(missing, 1)
    )
    start = int(time.time())
    last_scrapes = 'timestamp(up{job=~"board|synthetic|prometheus"})'
    wait_for(lambda: min(values(broker.url, last_scrapes), default=0) > start + 62, 180, what="a minute is stored")
    print(f"{len(missing)} series are synthetic")
    print("dashboard, queries, equal, with values, values, largest relative difference")
    unequal = {}
    for name, queries in dashboards.items():
        comparisons = [compare(prometheus, broker.url, query, start, start + 60, 3) for query in queries]
        differences, counts, deviations = zip(*comparisons)
        assert any(counts), f"no query of {name} has a result"
        unequal |= {query: difference for query, difference in zip(queries, differences) if difference}
        row = name, len(queries), differences.count(None), sum(map(bool, counts)), sum(counts), f"{max(deviations):.1e}"
        print(*row, sep=", ")
    assert unequal == {}


@pytest.mark.full
@pytest.mark.exclusive
def test_a_large_batch_is_accepted_and_excess_series_are_rejected(start_cluster, scaled):
    broker = start_cluster(1, "--max-series=100000")[1]

    def export(service, first):
        """Sends 10,000 points, and returns the milliseconds taken and the response's `partial_success`."""
        request = otlp.ExportMetricsServiceRequest()
        resource = request.resource_metrics.add()
        resource.resource.attributes.add(key="service.name").value.string_value = service
        metrics = resource.scope_metrics.add().metrics
        now_ns = time.time_ns()
        for metric in range(100):
            points = metrics.add(name=f"synthetic.{metric}").gauge.data_points
            for n in range(100):
                point = points.add(time_unix_nano=now_ns, as_double=n / 3)
                for key, value in (("n", str(first + n)), ("route", "/pay")):
                    point.attributes.add(key=key).value.string_value = value
        body = request.SerializeToString()
        started = time.monotonic()
        response = broker.http("/v1/metrics", body, headers=PROTOBUF)
        milliseconds = (time.monotonic() - started) * 1000
        assert response.status == 200
        return milliseconds, otlp.ExportMetricsServiceResponse.FromString(response.body).partial_success

    def peak():
        return f"{broker.process.memory('VmHWM') >> 20} MiB at most"

    exports = [export("large", 0) for _ in range(1 + scaled(20))]
    assert not any(response.rejected_data_points for _, response in exports)
    first_ms, *later_ms = (milliseconds for milliseconds, _ in exports)
    print(f"10,000 points: {first_ms:.0f} ms for new series, then {statistics.median(later_ms):.0f} ms; {peak()}")
    # Fewer requests would not exceed the limit.
    requests = max(11, scaled(100))
    for sources in (1, requests):
        responses = [export(f"flood{sources}-{n % sources}", 100 * n)[1] for n in range(requests)]
        rejected = sum(response.rejected_data_points for response in responses)
        print(f"{sources} sources: {rejected} rejected, {peak()}; {responses[-1].error_message[:160]}")
        assert requests * 10_000 - rejected < 100_000
