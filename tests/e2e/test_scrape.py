"""Lets Prometheus 3 and a producer scrape the same exporters with the same file, and compares what they store."""

import json
import os
import signal
import time

import pytest

from support import free_port, http, run, wait_for
from support.prometheus import (
    Page,
    PageServer,
    api,
    by_labels,
    start_cadvisor,
    start_producer,
    start_prometheus,
)

OPENMETRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8"
# The series that AKLight has without a scrape.
SCRAPED = 'job!~"aklight|hosts|containers", instance!="nas", topic="", __name__!="ALERTS"'
# Two scrapes do not take the same time. Only AKLight counts the samples that both drop.
COMPARABLE = f'{SCRAPED}, __name__=~".+", __name__!~"scrape_duration_seconds|scrape_samples_refused"'

TEXT = r"""
# HELP wait_seconds How long, with a \\ and a\nnew line.
# TYPE wait_seconds histogram
wait_seconds_bucket{le="0.00001"} 1
wait_seconds_bucket{le="1"} 3
wait_seconds_bucket{le="1000000"} 4
wait_seconds_bucket{le="+Inf"} 5
wait_seconds_sum 1.5e3
wait_seconds_count 5
# TYPE size summary
size{quantile="0"} NaN
size{quantile=".50"} -Inf
# TYPE plain untyped
plain{le="1", empty="", text="a\"b\\c\nd é",} 7
conflict{job="inner", instance="inner", exported_job="third", rack="9"} 1
{"dotted.name", "dotted.label"="a"} 1
route{path="/orders/{id}/items"} 1
twice 1
twice 2
ts 1
tabs		2
"""

OPEN = r"""# TYPE orders counter
# HELP orders With \"quotes\".
orders_total{town="Ipoh"} 42 # {trace="a"} 1
orders_created{town="Ipoh"} 1.7e9
# TYPE build info
build_info{version="1"} 1
# TYPE valve stateset
valve{valve="open"} 1
# TYPE queue_bytes gaugehistogram
# UNIT queue_bytes bytes
queue_bytes_bucket{le="+Inf"} 2
queue_bytes_gcount 2
queue_bytes_gsum 3
"""


def echo_headers(headers):
    names = {"tenant": "X-Tenant", "accept": "Accept", "login": "Authorization"}
    labels = ",".join(f'{label}="{headers[name]}"' for label, name in names.items())
    return Page(f"request{{{labels}}} 1\n")


def generated_pages(now_ms):
    """Returns an exposition for each way in which a scrape has differed from Prometheus, or could."""
    many_labels = ",".join(f'label_{index}="{"v" * 80}"' for index in range(50))
    empty_labels = ",".join(f'container_label_{index:042}=""' for index in range(300))
    return {
        "/text": Page(TEXT),
        "/open": Page(f"{OPEN}stamped 1 {now_ms // 1000}.5\n# EOF\n", OPENMETRICS),
        "/stamped": Page(f"cached 1 {now_ms - 7000}\nold 1 {now_ms - 9000}\nold 2 {now_ms - 8000}\ncurrent 1\n"),
        "/labels": Page(f"proxy{{{many_labels}}} 1\nmemory{{{empty_labels}}} 7\n"),
        "/pushed": Page('pushed{job="batch",instance=""} 1\nown 1\n'),
        "/invalid": Page("a 1\nb one\n"),
        "/repeated-label": Page('a{b="1",b="2"} 1\n'),
        "/unfinished": Page("a 1\n", OPENMETRICS),
        "/untyped": Page("a 1\n", ""),
        "/empty": Page(""),
        "/error": Page("a 1\n", status=500),
        "/params?a=1&a=2&b=x+y": Page("a 1\n"),
        "/headers": echo_headers,
    }


def generated_jobs(address):
    def job(name, path=None, **settings):
        static = [{"targets": [address], "labels": {"rack": "4"}}]
        return {"job_name": name, "metrics_path": path or f"/{name}", "static_configs": static} | settings

    rules = [
        {"source_labels": ["path"], "regex": "/orders/{id}/(.*)", "target_label": "rest", "replacement": "${1}_$1x"},
        {"source_labels": ["__name__", "le"], "action": "hashmod", "modulus": 7, "target_label": "shard"},
        {"source_labels": ["__name__"], "action": "uppercase", "target_label": "upper"},
        {"action": "labelmap", "regex": "exported_(.+)", "replacement": "was_$1"},
        {"action": "labeldrop", "regex": "rack|exported_.*"},
        {"source_labels": ["__name__"], "regex": r"size|wait_\w+_sum", "action": "drop"},
    ]
    login = {"basic_auth": {"username": "a", "password": "b"}, "http_headers": {"X-Tenant": {"values": ["7"]}}}
    plain = [
        "text",
        "open",
        "stamped",
        "labels",
        "invalid",
        "repeated-label",
        "unfinished",
        "untyped",
        "empty",
        "error",
    ]
    return [
        *(job(name) for name in plain),
        job("relabeled", "/text", metric_relabel_configs=rules),
        job("restamped", "/stamped", honor_timestamps=False),
        job("tracked", "/stamped", track_timestamps_staleness=True),
        job("pushed", honor_labels=True),
        job("fallback", "/untyped", fallback_scrape_protocol="PrometheusText0.0.4"),
        job("params", params={"a": ["1", "2"], "b": ["x y"]}),
        job("headers", **login),
        job("protocols", "/headers", scrape_protocols=["PrometheusText0.0.4", "PrometheusText1.0.0"]),
        job("sample-limit", "/text", sample_limit=3),
        job("label-limit", "/labels", label_limit=20),
        job("value-limit", "/labels", label_value_length_limit=70),
        job("body-limit", "/labels", body_size_limit="1KB"),
        job("legacy", "/text", metric_name_validation_scheme="legacy", metric_name_escaping_scheme="underscores"),
    ]


def snapshot(port):
    """Returns a page with one response of an exporter, so that both sides get the same values."""
    response = http(
        f"http://127.0.0.1:{port}/metrics", headers={"Accept": "application/openmetrics-text;version=1.0.0"}
    )
    text = response.body.decode()
    return Page(text, OPENMETRICS) if text.endswith("# EOF\n") else Page(text)


def assert_same(expected, actual):
    differences = [
        (key, expected.get(key), actual.get(key)) for key in expected | actual if expected.get(key) != actual.get(key)
    ]
    assert not differences, f"{len(differences)} differences:\n" + "\n".join(map(str, differences[:20]))
    return len(expected)


def active_targets(url, key=None):
    """Returns the targets without their parameters, which AKLight does not show."""
    found = {}
    for target in api(url, "targets", "GET", key)["data"]["activeTargets"]:
        discovered = target["discoveredLabels"]
        discovered |= {name: "<secret>" for name in discovered if name.startswith("__param_")}
        fields = ["labels", "discoveredLabels", "health", "scrapeInterval", "scrapeTimeout"]
        found[target["scrapePool"], target["scrapeUrl"].split("?")[0]] = [target[field] for field in fields]
    return found


@pytest.fixture
def container():
    """The name of a running container with two ports, and with labels as for a proxy."""
    name = f"aklight-scrape-{os.getpid()}"
    labels = [f"--label=proxy.http.routers.web-{index}.rule={'x' * 70}" for index in range(40)]
    flags = [f"--name={name}", "--expose=81", "--publish=127.0.0.1::82", *labels]
    run("docker", "run", "--detach", *flags, "debian:bookworm-slim", "sleep", "600")
    yield name
    run("docker", "rm", "--force", name)


def test_all_series_are_those_that_prometheus_stores(start_cluster, processes, container):
    cluster = start_cluster(1, auth=True)
    ports = {"cadvisor": start_cadvisor(processes), "node": free_port(), "prometheus": free_port()}
    processes.start("node", "prometheus-node-exporter", f"--web.listen-address=127.0.0.1:{ports['node']}")
    wait_for(lambda: f'name="{container}"' in snapshot(ports["cadvisor"]).body)
    now_ms = int(time.time() * 1000)

    with PageServer(generated_pages(now_ms)) as server:
        jobs = generated_jobs(server.address)
        # The containers of other tests come and go.
        only_own = [{"source_labels": ["name"], "regex": container, "action": "keep"}]
        for name, port in ports.items():
            live = {"job_name": f"live-{name}", "static_configs": [{"targets": [f"localhost:{port}"]}]}
            copy = {"job_name": name, "metrics_path": f"/{name}", "static_configs": [{"targets": [server.address]}]}
            jobs += [live | {"metric_relabel_configs": only_own if name == "cadvisor" else []}, copy]
        settings = {"global": {"scrape_interval": "3s"}}
        prometheus = start_prometheus(processes, jobs, port=ports["prometheus"], **settings)
        server.pages |= {f"/{name}": wait_for(lambda port=port: snapshot(port)) for name, port in ports.items()}
        start_producer(cluster, "--docker=off", f"--scrape-config={processes.directory}/prometheus.yml")

        def both(query):
            return by_labels(prometheus, query), by_labels(cluster[1].url, query, cluster.key)

        def compare_values():
            # What is counted of a failed scrape depends on how far each parser has read.
            failed = "on (job) (up == 0)"
            count = assert_same(*both(f'{{{COMPARABLE}, job!~"live-.*"}} unless {failed}'))
            return count + assert_same(*both(f'{{{COMPARABLE}, __name__!~"scrape_.*"}} and {failed}'))

        def compare_live_series():
            return assert_same(*(dict.fromkeys(side, True) for side in both(f'{{{COMPARABLE}, job=~"live-.*"}}')))

        wait_for(lambda: [len(side) for side in both("up")] == [len(jobs)] * 2)
        assert wait_for(lambda: all(side.keys() for side in both('machine_cpu_cores{job="cadvisor"}')))
        assert wait_for(compare_values) > 1000
        assert wait_for(compare_live_series) > 1000
        wait_for(lambda: assert_same(active_targets(prometheus), active_targets(cluster[1].url, cluster.key)))

        def samples(url, key=None):
            query = (
                '{job=~"stamped|open|cadvisor", __name__=~"cached|old|stamped|container_(cpu|memory|network)_.*"}[1h]'
            )
            found = api(url, "query", key=key, query=query)["data"]["result"]
            return {json.dumps(series["metric"], sort_keys=True): series["values"] for series in found}

        assert assert_same(samples(prometheus), samples(cluster[1].url, cluster.key)) > 30

        def compare_metadata():
            expected = api(prometheus, "metadata", "GET")["data"]
            actual = api(cluster[1].url, "metadata", "GET", cluster.key)["data"]
            differences = {
                name: actual[name] for name in expected if name in actual and actual[name][0] not in expected[name]
            }
            assert not differences
            return {
                "orders",
                "build",
                "valve",
                "queue_bytes",
                "wait_seconds",
                "node_load1",
            } <= expected.keys() & actual.keys()

        wait_for(compare_metadata)

        # Series end, a target fails, and another recovers.
        server.pages |= {
            "/text": Page("plain 8\n"),
            "/stamped": Page("current 2\n"),
            "/node": Page("", status=503),
            "/invalid": Page("a 1\nb 1\n"),
        }
        wait_for(lambda: all(side.keys() for side in both('b and on () current == 2 and on () up{job="node"} == 0')))
        wait_for(compare_values)
        assert len(both("cached")[1]) == 1


def test_large_scrapes_are_stored_whole(start_cluster, processes):
    cluster = start_cluster(1, auth=True)
    pages = {
        "/long": Page("".join(f'long{{id="{index:0500}"}} 1\n' for index in range(9000))),
        "/many": Page("".join(f'many{{id="{index}"}} 1\n' for index in range(25_000))),
        "/noise": Page("".join(f'noise{{id="{index}"}} 1\n' for index in range(45_000)) + "wanted 1\n"),
    }
    drop = [{"source_labels": ["__name__"], "regex": "noise", "action": "drop"}]
    with PageServer(pages) as server:
        common = {"static_configs": [{"targets": [server.address]}], "metric_relabel_configs": drop}
        jobs = [{"job_name": path, "metrics_path": path} | common for path in pages]
        (processes.directory / "large.yml").write_text(json.dumps({"scrape_configs": jobs}))
        start_producer(cluster, "--docker=off", f"--scrape-config={processes.directory}/large.yml")
        wait_for(lambda: cluster[1].values("sum(up)") == [3])

    assert [cluster[1].values(f"count({name})") for name in ("long", "many", "wanted")] == [[9000], [25_000], [1]]


def test_a_stored_target_with_the_job_and_the_port_of_a_flag_is_scraped_unless_it_is_the_same(start_cluster):
    cluster = start_cluster(1, auth=True)
    with PageServer({"/a": Page("orders 1\n"), "/b": Page("orders 2\n")}) as server:
        url = f"http://{server.address}"
        flags = [f"--scrape={job}={url}/a" for job in ("same", "shop")]
        start_producer(cluster, "--docker=off", "--scrape-interval=1s", *flags)
        wait_for(lambda: cluster.admin("targets", "add", "same", "--host=nas", f"--url={url}/a"))
        cluster.admin("targets", "add", "shop", "--host=nas", f"--url={url}/b")

        wait_for(lambda: cluster[1].values('sum(orders{job="shop"})') == [3])
        assert cluster[1].values('orders{target!=""}') == [2]


def test_discovery_finds_the_targets_that_prometheus_finds(start_cluster, processes, container, tmp_path):
    cluster = start_cluster(1, auth=True)

    # Both programs ask the name server of /etc/resolv.conf, which can have no other port.
    name_server = f"127.53.{os.getpid() // 250 % 250}.{os.getpid() % 250 + 1}"
    (tmp_path / "resolv.conf").write_text(f"nameserver {name_server}\nsearch shop.test\n")
    wrapper = [
        "unshare",
        "--mount",
        "sh",
        "-c",
        'mount --bind "$0" /etc/resolv.conf && exec "$@"',
        tmp_path / "resolv.conf",
    ]
    records = ["--host-record=web.shop.test,127.0.0.2,::1", "--mx-host=shop.test,web.shop.test"]
    records += [f"--srv-host=_metrics._tcp.shop.test,web.shop.test,{port}" for port in (1, 2)]
    flags = ["--no-daemon", "--conf-file=", "--no-resolv", "--no-hosts", "--local=/#/", "--bind-interfaces"]
    processes.start("dnsmasq", "dnsmasq", *flags, f"--listen-address={name_server}", *records)

    def group(port, **labels):
        return json.dumps([{"targets": [f"127.0.0.1:{port}"], "labels": labels}])

    (tmp_path / "sd").mkdir()
    (tmp_path / "sd/a.json").write_text(group(1, zone="a", __scrape_interval__="2s", __param_module="x"))
    (tmp_path / "sd/b.yml").write_text("- targets: ['127.0.0.1:2']\n")
    (tmp_path / "more.yml").write_text(
        "scrape_configs: [{job_name: included, static_configs: [{targets: ['localhost:1']}]}]"
    )
    with PageServer({"/sd": Page(group(3, zone="c"), "application/json")}) as server:
        refresh = {"refresh_interval": "1s"}
        queries = [
            {"names": ["_metrics._tcp.shop.test", "missing.test"]},
            {"names": ["shop.test"], "type": "MX", "port": 3},
        ]
        queries += [{"names": ["web"], "type": kind, "port": 4} for kind in ("A", "AAAA")]
        docker = {"host": "unix:///var/run/docker.sock", "filters": [{"name": "name", "values": [container]}]}
        jobs = [
            {"job_name": "files", "file_sd_configs": [{"files": ["sd/*.json", "sd/*.yml"]} | refresh]},
            {"job_name": "http", "http_sd_configs": [{"url": f"http://{server.address}/sd"} | refresh]},
            {"job_name": "dns", "dns_sd_configs": [query | refresh for query in queries]},
            {"job_name": "docker", "docker_sd_configs": [docker | refresh]},
        ]
        prometheus = start_prometheus(processes, jobs, wrapper=wrapper, scrape_config_files=["more.yml"])
        start_producer(cluster, "--docker=off", f"--scrape-config={tmp_path}/prometheus.yml", wrapper=wrapper)

        def compare():
            return assert_same(active_targets(prometheus), active_targets(cluster[1].url, cluster.key))

        wait_for(lambda: compare() == 11)
        (tmp_path / "sd/b.yml").unlink()
        server.pages["/sd"] = Page(group(4), "application/json")
        run("docker", "kill", container)
        wait_for(lambda: compare() == 8 and cluster[1].values('up{instance="127.0.0.1:4"}'))

        # A source that fails keeps its targets, and is reported.
        server.pages["/sd"] = Page("", status=500)
        wait_for(lambda: "the job http on nas has a problem" in cluster.admin("doctor", check=False))
        assert cluster[1].values('count(up{job="http"})') == [2]


def test_the_secrets_of_a_job_reach_neither_the_log_nor_another_host(start_cluster, tmp_path):
    cluster = start_cluster(1, auth=True)
    group = json.dumps([{"targets": ["redis://:s3cret@db:6379"]}])
    with PageServer({"/": echo_headers}) as other, PageServer({}) as server:
        server.pages["/sd?token=s3cret"] = Page(group, "application/json")
        server.pages["/moved"] = Page("", status=302, location=f"http://{other.address}/")
        rules = [
            {"source_labels": ["__address__"], "target_label": "__param_target"},
            {"target_label": "__address__", "replacement": server.address},
        ]
        discovery = [{"url": f"http://s3cret@{server.address}/sd?token=s3cret"}]
        jobs = [
            {
                "job_name": "redis",
                "params": {"key": ["s3cret"]},
                "http_sd_configs": discovery,
                "relabel_configs": rules,
            },
            {
                "job_name": "moved",
                "metrics_path": "/moved",
                "static_configs": [{"targets": [server.address]}],
                "http_headers": {"X-Tenant": {"secrets": ["s3cret"]}},
            },
        ]
        (tmp_path / "all.yml").write_text(json.dumps({"scrape_configs": jobs}))
        start_producer(cluster, "--docker=off", f"--scrape-config={tmp_path}/all.yml")
        wait_for(lambda: cluster[1].values(f'up{{instance="{server.address}"}}') == [0, 0])

    assert "s3cret" not in str(cluster[1].records("metrics/series/#"))


def test_a_reload_keeps_the_series_and_every_problem_is_reported(start_cluster, processes, webhook, tmp_path):
    cluster = start_cluster(1, "--max-source-series=200", "--self-scrape-interval=1s", auth=True)
    pages = {
        "/metrics": Page("a 1\n"),
        "/twice": Page("a 1\na 2\n"),
        "/many": Page("".join(f'many{{id="{index}"}} 1\n' for index in range(300))),
    }
    config = tmp_path / "prometheus.yml"
    with PageServer(pages) as server:

        def job(name, **settings):
            return {"job_name": name, "static_configs": [{"targets": [server.address]}]} | settings

        def write(*jobs):
            config.write_text(json.dumps({"global": {"scrape_interval": "1s"}, "scrape_configs": jobs}))

        def doctor():
            return cluster.admin("doctor", check=False)

        write(job("kept"), job("removed"), job("pods", kubernetes_sd_configs=[{"role": "pod"}]))
        producer = start_producer(cluster, "--docker=off", f"--scrape-config={config}")
        wait_for(lambda: cluster[1].values("count(a)") == [2] and cluster[1].values('up{job="pods"}') == [0])
        assert "kubernetes_sd_configs is not supported: let a Prometheus agent" in doctor()

        config.write_text("scrape_configs: [")
        producer.send_signal(signal.SIGHUP)
        wait_for(lambda: "cannot be loaded, so the jobs stay as they were" in doctor())
        assert cluster[1].values("count(a)") == [2]

        write(job("kept", sample_limit=5), job("twice", metrics_path="/twice"), job("many", metrics_path="/many"))
        producer.send_signal(signal.SIGHUP)
        wait_for(lambda: cluster[1].values('count(up{job!="many"})') == [2] and cluster[1].values('up{job="twice"}'))
        assert not any('"a":"stale"' in str(record) for record in cluster[1].records("metrics/series/kept/+"))
        assert "the job twice loses samples" in doctor()
        wait_for(lambda: "raise --max-source-series" in doctor())

        cluster.start_consumer(f"http://127.0.0.1:{webhook.server_port}/hook")
        for rule in ("series-limit", "samples-refused", "scrape-incomplete"):
            wait_for(lambda rule=rule: cluster[1].values(f'ALERTS{{alertname="{rule}"}}'), 120, what=rule)

        # The alerts of a job end with its problem.
        pages["/twice"] = pages["/metrics"]
        write(job("twice", metrics_path="/twice"), job("pods", kubernetes_sd_configs=[{"role": "pod"}]))
        producer.send_signal(signal.SIGHUP)
        wait_for(lambda: cluster[1].values('ALERTS{alertname="target-down"}'))
        write(job("twice", metrics_path="/twice"))
        producer.send_signal(signal.SIGHUP)
        wait_for(lambda: not cluster[1].values('ALERTS{alertname=~"target-down|scrape-incomplete"}'), 30)
        assert cluster[1].values("aklight_host_agent_crashes_total") in ([], [0])
