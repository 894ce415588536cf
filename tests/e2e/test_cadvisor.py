"""Compares the series of hosts and containers with those of cAdvisor and node_exporter, which Prometheus 3 scrapes."""

import json
import os
import re
import time

import pytest

from support import free_port, run, wait_for
from support.prometheus import (
    api,
    dashboard_queries,
    results,
    scrape_config,
    start_cadvisor,
    start_producer,
    start_prometheus,
)

PREFIX = f"aklight-cadvisor-{os.getpid()}-"
OWN = f'container_label_test_run="{PREFIX}"'
# The labels that identify a container in both systems. cAdvisor keeps a container's first name.
IDENTITY = "id, image, container_label_test_run, container_label_org_example_team"

# cAdvisor 0.38 lacks the first. It has the others only with a quota, or after a disk was used.
OPTIONAL = {
    "container_oom_events_total",
    "container_cpu_cfs_periods_total",
    "container_cpu_cfs_throttled_periods_total",
    "container_cpu_cfs_throttled_seconds_total",
    "container_fs_reads_bytes_total",
    "container_fs_writes_bytes_total",
}
OPENTELEMETRY_NAMES = "container_(cpu_usage|cpu_time_seconds_total|uptime_seconds|network_io_.*|disk_io_.*)"

# The fields that are no series of their own, because they follow from others, or are the same under another name.
DERIVED_FIELDS = {
    "ts", "interval_ms", "late", "limit_percent", "read_bytes_s", "written_bytes_s", "rx_bytes_s", "tx_bytes_s",
    "fs_bytes", "fs_limit_bytes", "fs_inodes_percent", "uptime_s",
}  # fmt: skip


class Servers:
    """Queries Prometheus and AKLight alike."""

    def __init__(self, prometheus, cluster):
        self.prometheus = prometheus
        self.cluster = cluster

    def query(self, query, **fields):
        """Returns the series of each, as dictionaries from the JSON of the labels to the value."""
        responses = [
            api(self.prometheus, "query", query=query, **fields),
            api(self.cluster[1].url, "query", key=self.cluster.key, query=query, **fields),
        ]
        assert all(response["status"] == "success" for response in responses), responses
        return [
            {json.dumps(series["metric"], sort_keys=True): float(series["value"][1]) for series in results(response)}
            for response in responses
        ]

    def assert_close(self, query, absolute=0.0, relative=0.0, **fields):
        """Returns the number of series, plus 1."""
        expected, actual = self.query(query, **fields)
        assert actual == pytest.approx(expected, abs=absolute, rel=relative), f"{query}: {actual} is not {expected}"
        return len(expected) + 1


@pytest.fixture
def servers(start_cluster, processes, request):
    """With the parameter `True`, the producer scrapes node_exporter too."""
    cluster = start_cluster(1, auth=True)
    node_port = free_port()
    processes.start("node", "prometheus-node-exporter", f"--web.listen-address=127.0.0.1:{node_port}")
    jobs = [scrape_config("cadvisor", start_cadvisor(processes)), scrape_config("node", node_port)]
    prometheus = start_prometheus(processes, jobs, **{"global": {"scrape_interval": "2s"}})
    scrapes = [f"--scrape=node=http://127.0.0.1:{node_port}"] if getattr(request, "param", False) else []
    start_producer(cluster, f"--include={PREFIX}*", *scrapes)
    yield Servers(prometheus, cluster)

    names = run("docker", "ps", "--all", "--quiet", f"--filter=name={PREFIX}").split()
    if names:
        run("docker", "rm", "--force", "--volumes", *names)


def start_container(name, *flags):
    """Starts a container that uses some CPU time and file cache, and then sleeps."""
    script = "head -c 30m /dev/urandom > /data/file; sync /data/file; exec sleep 600"
    labels = [f"--label=test.run={PREFIX}", "--label=org.example-team=shop"]
    flags = [f"--name={PREFIX}{name}", "--mount=type=volume,target=/data", "--stop-timeout=0", *labels, *flags]
    run("docker", "run", "--detach", *flags, "debian:bookworm-slim", "sh", "-c", script)


def test_containers_have_the_series_of_cadvisor_from_their_start_to_their_end(servers):
    start_container("web", "--cpus=0.5", "--memory=200m", "--pids-limit=50")
    start_container("db")
    seen = f"max by ({IDENTITY}) (container_last_seen{{{OWN}}})"
    wait_for(lambda: len(servers.query(f"container_spec_cpu_period{{{OWN}}}")[1]) == 2)

    selector = f'{{{OWN}, __name__=~"container_.*", __name__!~"{OPENTELEMETRY_NAMES}"}}'
    names = set(
        api(servers.cluster[1].url, "label/__name__/values", key=servers.cluster.key, **{"match[]": selector})["data"]
    )
    assert len(names) >= 28
    for name in sorted(names):
        # cAdvisor has 0 for a container without a limit on threads.
        theirs_exists = f"sum by ({IDENTITY}) ({name}{{{OWN}}})" + (" > 0" if name == "container_threads_max" else "")
        tolerance = 3e5 if "memory" in name or "bytes" in name else 0.05 if "cpu_" in name else 5

        def compare(query=theirs_exists, tolerance=tolerance, name=name):
            expected, actual = servers.query(query)
            if name in OPTIONAL:
                actual = {labels: actual.get(labels) for labels in expected}
            assert actual == pytest.approx(expected, abs=tolerance), query
            return True

        wait_for(compare)
    assert (
        servers.query(f"min(container_memory_usage_bytes{{{OWN}}} - container_memory_working_set_bytes)")[1]["{}"] > 2e7
    )

    # A rename neither ends a container nor doubles it.
    run("docker", "rename", f"{PREFIX}db", f"{PREFIX}postgres")
    wait_for(lambda: servers.query(f'container_memory_usage_bytes{{name="{PREFIX}postgres"}}')[1])
    servers.assert_close(f"count by ({IDENTITY}) (container_memory_usage_bytes{{{OWN}}})")
    servers.assert_close(f"count by ({IDENTITY}) (container_last_seen{{{OWN}}})")

    # The series stay for five minutes after a stop, except for the specification.
    run("docker", "stop", f"{PREFIX}web")
    wait_for(lambda: [len(side) for side in servers.query(f"time() - {seen} > 15")] == [1, 1])
    servers.assert_close(seen, absolute=5)
    wait_for(lambda: servers.assert_close(f"count by ({IDENTITY}) (container_spec_memory_limit_bytes{{{OWN}}})") == 2)
    stopped = min(servers.query(seen)[1].values())
    present = (
        f'count by ({IDENTITY}) ({{{OWN}, name="{PREFIX}web", __name__=~"container_last_seen|container_memory_cache"}})'
    )
    assert servers.assert_close(present, time=stopped + 285) == 2
    assert servers.assert_close(present, time=stopped + 310) == 1

    # A restart continues the series, and another container of the name has new ones.
    run("docker", "start", f"{PREFIX}web")
    wait_for(lambda: servers.query(f"time() - {seen} > 10") == [{}, {}])
    assert servers.assert_close(seen, absolute=5) == 3
    run("docker", "rm", "--force", "--volumes", f"{PREFIX}web", f"{PREFIX}postgres")
    start_container("web")
    wait_for(lambda: servers.assert_close(seen, absolute=5) == 4)


@pytest.mark.needs_option("dashboard")
@pytest.mark.parametrize("servers", [True], indirect=True, ids=["with_node_exporter"])
def test_the_container_queries_of_dashboards_return_data_as_with_cadvisor(servers, pytestconfig):
    """As docs/guides/from-prometheus.md says, node_exporter stays, and the job of cAdvisor gets its new name."""
    start_container("web", "--cpus=0.5", "--memory=200m", "--label=com.docker.compose.project=shop")
    start_container("db")
    wait_for(lambda: all(servers.query(f"count_over_time(container_memory_cache{{{OWN}}}[1m]) > 10")))

    def has_data(query):
        query = re.sub(r"\[\$\w+\]", "[1m]", query)
        query = re.sub(r'=~?"\$\w+"', '=~".*"', query)
        return [bool(side) for side in servers.query(query.replace('job="cadvisor"', 'job=~"cadvisor|containers"'))]

    print("dashboard, queries, with data from cAdvisor, of those with data from the producer")
    expected = []
    missing = []
    for file in pytestconfig.getoption("dashboard"):
        queries = set(dashboard_queries(json.loads(file.read_text())))
        outcomes = {query: has_data(query) for query in queries if re.search(r"\b(container|machine)_", query)}
        theirs = [query for query, (is_in_cadvisor, _) in outcomes.items() if is_in_cadvisor]
        empty = [query for query in theirs if not outcomes[query][1]]
        print(file.name, len(outcomes), len(theirs), len(theirs) - len(empty), sep=", ")
        expected += theirs
        missing += empty

    print("without data:", *sorted(missing), sep="\n")
    assert expected and len(missing) <= len(expected) * 0.05


def test_a_container_with_long_labels_keeps_its_description(servers):
    broker = servers.cluster[1]
    # As JSON, each of these values is twice as long.
    quotes = '"' * 1000
    start_container("web", *(f"--label=long.{index}={quotes}" for index in range(40)))
    wait_for(lambda: broker.values(f'container_last_seen{{{OWN}, container_label_long_0!=""}}'))

    (container,) = broker.http("/api/overview").json()["containers"]["items"]
    assert container["metrics"]["info"]["image"] == "debian:bookworm-slim"


def test_a_host_has_the_series_of_node_exporter_and_cadvisor(servers):
    broker = servers.cluster[1]
    wait_for(lambda: broker.values("node_load5") and broker.values("aklight_host_agent_memory_bytes"))
    total = broker.values("node_memory_MemTotal_bytes")[0]
    tolerances = {
        "sum(node_memory_MemTotal_bytes)": 0,
        "sum(node_memory_SwapTotal_bytes)": 0,
        "sum(node_boot_time_seconds)": 1,
        "sum(machine_cpu_cores)": 0,
        "sum(machine_memory_bytes)": 0,
        "sum by (release, nodename, sysname) (node_uname_info)": 0,
        'sum by (device, fstype) (node_filesystem_size_bytes{mountpoint="/"})': 0,
        'sum by (device, fstype) (node_filesystem_files{mountpoint="/"})': 0,
        # The two measure at different moments, while other tests run.
        "sum(node_load15)": 1,
        "sum(node_memory_MemAvailable_bytes)": total / 20,
        "sum(node_memory_Cached_bytes)": total / 20,
        'sum(node_filesystem_avail_bytes{mountpoint="/"})': 1e9,
        'sum(container_memory_usage_bytes{id="/"})': total / 10,
        # The kernel divides CPU time differently in /proc/stat and in the root cgroup, which adds up since the boot.
        'sum(container_cpu_user_seconds_total{id="/"})': (20 + time.monotonic() / 100) * os.cpu_count(),
    }
    for query, tolerance in tolerances.items():
        wait_for(
            lambda query=query, tolerance=tolerance: servers.assert_close(query, absolute=tolerance) == 2, what=query
        )


def test_every_number_that_a_producer_measures_is_a_series(servers):
    """Sends each field of a real producer's records with a value of its own, and looks for that value in PromQL."""
    broker = servers.cluster[1]
    start_container("web", "--cpus=0.5", "--memory=200m", "--pids-limit=50")
    wait_for(
        lambda: (
            broker.values("aklight_host_agent_memory_bytes")
            and broker.values("container_cpu_cfs_throttled_seconds_total")
        )
    )

    marks = {}
    with broker.connect() as connection:
        for topic, payload in {
            record.topic: record.payload for record in broker.records("metrics/docker/nas/#")
        }.items():
            sample = json.loads(payload)
            for field, value in sample.items():
                if field not in DERIVED_FIELDS and isinstance(value, (int, float)):
                    sample[field] = marks[topic, field] = 1_000_003 + 2 * len(marks)
            sample["ts"] = int(time.time() * 1000)
            assert connection.request(f"PRODUCE|{topic.replace('/nas/', '/copy/')}||{json.dumps(sample)}").startswith(
                "ACK"
            )

    values = broker.values('{instance="copy"}') + broker.values('aklight_value{topic=~".*/copy/.*"}')
    found = {round(value * scale) for value in values for scale in (1, 100, 1e6) if abs(value) < 1e12}
    missing = {
        (topic.split("/", 3)[3].replace(f"{PREFIX}web", "+"), field)
        for (topic, field), mark in marks.items()
        if mark not in found
    }
    # These repeat a figure of the host, or are a rate of counters.
    repeated = {
        "+/cpu cpus",
        "+/memory limit_bytes",
        "+/disk value",
        "+/network value",
        "+/throttling value",
        "memory rss_bytes",
    }
    assert {f"{topic} {field}" for topic, field in missing if not topic.startswith("disk/fs/")} <= repeated
