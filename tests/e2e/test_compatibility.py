"""Checks the tables of docs/reference/compatibility.md against the programs."""

import json
import re
import struct
from functools import partial
from importlib.resources import files

from confluent_kafka import KafkaError, KafkaException, admin

from support import ROOT, http, wait_for
from support.hostile.kafka import API_VERSIONS, frame, has_frames
from support.hostile.values import exchange
from support.kafka_clients import admin_client
from support.prometheus import UNSTABLE, Page, PageServer, api, start_producer

# A value for each field of a job, other than its default. Each kind of discovery that is missing here gets `[{}]`.
JOB_FIELDS = {
    "job_name": "job_name",
    "scrape_interval": "2s",
    "scrape_timeout": "500ms",
    "scheme": "http",
    "metrics_path": "/metrics",
    "params": {},
    "file_sd_configs": [{"files": ["*.json"]}],
    "dns_sd_configs": [{"names": []}],
    "docker_sd_configs": [{"host": "unix:///var/run/docker.sock", "filters": [{"name": "name", "values": ["^none$"]}]}],
    "relabel_configs": [{"target_label": "a", "replacement": "b"}],
    "metric_relabel_configs": [{"target_label": "a", "replacement": "b"}],
    "scrape_protocols": ["PrometheusText0.0.4"],
    "fallback_scrape_protocol": "PrometheusText0.0.4",
    "metric_name_validation_scheme": "legacy",
    "metric_name_escaping_scheme": "dots",
    "body_size_limit": "1MB",
    "native_histogram_min_bucket_factor": 1.1,
    "scrape_failure_log_file": "failures.log",
    "basic_auth": {"username": "a", "password": "b"},
    "authorization": {"credentials": "a"},
    "bearer_token": "a",
    "bearer_token_file": "/etc/hostname",
    "http_headers": {"X-Tenant": {"secrets": ["7"]}},
    "tls_config": {"min_version": "TLS12"},
    "no_proxy": "example.com",
    "oauth2": {"client_id": "a", "token_url": "http://127.0.0.1:1"},
    "proxy_connect_header": {"X-Tenant": ["7"]},
    **dict.fromkeys(
        ["honor_timestamps", "proxy_from_environment", "follow_redirects", "enable_http2", "enable_compression"], False
    ),
    **dict.fromkeys(
        ["honor_labels", "track_timestamps_staleness", "extra_scrape_metrics", "always_scrape_classic_histograms"], True
    ),
    **dict.fromkeys(["scrape_native_histograms", "convert_classic_histograms_to_nhcb"], True),
}

# A value for each setting of a topic that is no number. It differs from Kafka's default, where another one can hold.
TOPIC_SETTINGS = {
    "cleanup.policy": "compact",
    "message.timestamp.type": "LogAppendTime",
    "min.insync.replicas": "1",
    "remote.storage.enable": "false",
    "local.retention.bytes": "-2",
    "compression.type": "zstd",
    "min.cleanable.dirty.ratio": "0.1",
    "message.format.version": "2.8",
    "leader.replication.throttled.replicas": "*",
    "follower.replication.throttled.replicas": "*",
    **dict.fromkeys(["preallocate", "message.downconversion.enable", "unclean.leader.election.enable"], "true"),
    **dict.fromkeys(["remote.log.copy.disable", "remote.log.delete.on.disable"], "true"),
}


def documented(heading):
    """Returns whether each name in the first table of a section is accepted."""
    section = (ROOT / "docs/reference/compatibility.md").read_text().split(f"\n## {heading}\n")[1].split("\n#")[0]
    rows = re.findall(r"^\| (`.*?) \| (supported|stored|refused) \|", section, re.M)
    return {name: status != "refused" for names, status in rows for name in re.findall(r"`(.*?)`", names)}


def test_the_fields_of_a_job(start_cluster, tmp_path):
    cluster = start_cluster(1, auth=True)
    fields = documented("Scrape jobs")
    # The program has the names of its packages. Those of some vendors have several kinds, or another name.
    kinds = set(re.findall(rb"prometheus/discovery/([a-z]+)\.\(\*SDConfig\)", (UNSTABLE / "prometheus").read_bytes()))
    assert {b"file", b"dns", b"kubernetes"} <= kinds
    assert (
        not {f"{kind.decode()}_sd_configs" for kind in kinds - {b"aws", b"moby", b"xds", b"zookeeper"}} - fields.keys()
    )

    pages = {"/metrics": Page("a 1\n"), "/sd": Page("[]", "application/json")}
    with PageServer(pages) as server:
        pages[f"http://{server.address}/metrics"] = pages["/metrics"]
        static = {"static_configs": [{"targets": [server.address]}]}
        examples = (
            JOB_FIELDS
            | static
            | {"proxy_url": f"http://{server.address}", "http_sd_configs": [{"url": f"http://{server.address}/sd"}]}
        )
        jobs = [
            {"job_name": field} | static | {field: examples.get(field, [{}] if field.endswith("_configs") else 100)}
            for field in fields
        ]
        (tmp_path / "all.yml").write_text(json.dumps({"global": {"scrape_interval": "1s"}, "scrape_configs": jobs}))
        start_producer(cluster, "--docker=off", f"--scrape-config={tmp_path}/all.yml")

        def check():
            targets = api(cluster[1].url, "targets", "GET", cluster.key)["data"]["activeTargets"]
            assert len(targets) == len(fields)
            assert {target["scrapePool"]: target["health"] == "up" for target in targets} == fields
            return targets

        for target in wait_for(check):
            assert target["health"] == "up" or f"{target['scrapePool']} is not supported" in target["lastError"]


def test_the_routes(broker):
    routes = documented("Prometheus API")
    own = {path for path in broker.http("/openapi.json").json()["paths"] if re.match("/api/v1/|/federate|/-/", path)}
    assert own == {route for route, is_supported in routes.items() if is_supported}
    for route in routes.keys() - own:
        assert [http(broker.url + route, body, check=False).status for body in (None, b"")] == [404, 404], route


def test_the_requests_of_kafka(start_cluster):
    broker = start_cluster(kafka=True)[1]
    requests = documented("Kafka requests")
    names = {}
    for file in (files("kafka") / "protocol/schemas/resources").iterdir():
        if file.name.endswith("Request.json"):
            names[int(re.search(r'"apiKey": *(\d+)', file.read_text())[1])] = file.name.removesuffix("Request.json")
    assert set(names.values()) <= requests.keys()

    response = exchange(broker.kafka_port, (frame(API_VERSIONS, 0, b""), partial(has_frames, 1)))
    offered = {names[key] for key, _, _ in struct.iter_unpack(">hhh", response[14:])}
    assert offered == {name for name, is_supported in requests.items() if is_supported}


def test_the_settings_of_a_topic(start_cluster):
    client = admin_client(start_cluster(kafka=True))

    def is_accepted(name):
        topic = admin.NewTopic("orders", 1, config={name: TOPIC_SETTINGS.get(name, "100000")})
        try:
            client.create_topics([topic], validate_only=True)["orders"].result()
        except KafkaException as error:
            assert error.args[0].code() == KafkaError.INVALID_CONFIG
            return False
        return True

    settings = documented("Kafka topic settings")
    assert {name: is_accepted(name) for name in settings} == settings
