"""One request or one account cannot take a broker's time, memory or disk, nor what another account has stored."""

import gzip
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support import Cluster, run, wait_for
from support.prometheus import api, encode_field, remote_write, write_days

DAY_MS = 86_400_000
DEEP_TEMPLATE = "{{if 0}}" + "{{else if 0}}" * 2400 + "{{end}}"
DOUBLING_TEMPLATE = '{{$x := "aaaaaaaa"}}{{range 28}}{{$x = print $x $x}}{{end}}'
SLOW_TEMPLATE = '{{range 9000000}}{{$x := printf "%9000d" 1}}{{end}}'


def now_ms():
    return int(time.time() * 1000)


def produce(topic, fields):
    return f"PRODUCE|{topic}|k|" + json.dumps(fields).replace("\\", "\\\\")


@pytest.fixture
def cluster(start_cluster):
    cluster = start_cluster(1, "--self-scrape-interval=1s", auth=True)
    cluster[1].limit_memory(1 << 30)
    return cluster


@pytest.mark.parametrize("template", [DEEP_TEMPLATE, DOUBLING_TEMPLATE, SLOW_TEMPLATE], ids=["depth", "bytes", "steps"])
def test_a_template_beyond_its_limits_fails_the_preview(cluster, template):
    write_days(cluster[1], {"__name__": "m", "job": "shop"}, 2)
    key = cluster.key_with("shop", "read metrics/series/shop/#")
    rule = {"expr": "vector(1)", "summary": template}
    response = cluster[1].http("/api/alerts/preview", json={"rule": rule}, key=key, check=False)
    assert response.status in (400, 409) and "template" in response.text, response


def test_a_stored_rule_fails_alone_and_its_error_has_no_labels(cluster, webhook):
    broker = cluster[1]
    for name in "ab":
        write_days(broker, {"__name__": name, "job": "bank", "customer": "Ada Lovelace"}, 1)
    rules = {
        "doubling": {"expr": "vector(1)", "summary": DOUBLING_TEMPLATE.replace("28", "22")},
        "duplicate": {"expr": 'abs({job="bank"})'},
        "working": {"expr": "vector(1)"},
    }
    for name, rule in rules.items():
        broker.http(f"/settings/rules/{name}", json=rule | {"interval": "1s"}, method="PUT")
    cluster.start_consumer(f"{webhook.url}/hook")

    def published():
        return str(broker.records("consumers/#"))

    wait_for(lambda: "working" in str(webhook.texts("/hook")) and "several series" in published())
    assert "Lovelace" not in published()
    assert "a template was stopped" in published()


def test_a_regular_expression_is_never_matched_with_the_labels_of_other_accounts(cluster):
    broker = cluster[1]
    series = [({"__name__": "m", "job": "bank", "id": os.urandom(32).hex()}, [(now_ms(), 1)]) for _ in range(5000)]
    remote_write(broker.url, series, cluster.key)
    key = cluster.key_with("shop", "read metrics/series/shop/#")
    write_days(broker, {"__name__": "m", "job": "shop", "id": "x"}, 1)

    # Matching these labels would take minutes.
    response = api(broker.url, "query", key=key, query='{id=~"(?:.*[0-7].{20})*' + ".*" * 1000 + 'x"}')
    assert len(response["data"]["result"]) == 1
    assert "too large" in api(broker.url, "query", key=key, query='{id=~"' + ".*" * 15_000 + 'x"}')["error"]


@pytest.mark.parametrize("days_ahead", [0, 1])
def test_an_account_that_fills_the_history_loses_only_its_own_samples(start_cluster, days_ahead):
    cluster = start_cluster(1, "--series-retention-size=16MiB", "--partitions=1", "--self-scrape-interval=0", auth=True)
    broker = cluster[1]
    key = cluster.key_with("db", "write metrics/db/#")
    for day in range(30):
        assert broker.request(produce("metrics/db/m", {"ts": now_ms() - day * DAY_MS, "value": 1}), key)[:3] == "ACK"

    with broker.connect(key=cluster.key_with("shop", "write metrics/shop/#")) as connection:
        for _ in range(22):
            fields = {"ts": now_ms() + days_ahead * DAY_MS, "note": os.urandom(450_000).hex()}
            assert connection.request(produce("metrics/shop/x", fields)).startswith("ACK")
    broker.http("/api/series/flush", json={})

    wait_for(lambda: sum(path.stat().st_size for path in broker.data_dir.glob("*/*.block")) <= 16 << 20)
    assert broker.values("count_over_time(aklight_value[40d])") == [30]


def test_samples_cannot_take_the_space_that_deleting_them_needs(processes, aklight):
    cluster = Cluster(processes, aklight, 1, auth=True)
    broker = cluster[1]
    broker.data_dir.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", broker.data_dir)
    try:
        cluster.start()
        write_days(broker, {"__name__": "m", "job": "db"}, 3)
        with broker.connect(key=cluster.key_with("shop", "write metrics/shop/#")) as connection:
            for _ in range(150):
                connection.request(produce("metrics/shop/x", {"note": os.urandom(300_000).hex()}))

        for _ in range(20):
            wait_for(lambda: broker.request(f"PRODUCE|other|k|{os.urandom(300_000).hex()}").startswith("ACK"))
        assert "No space left" not in broker.process.output()
        assert broker.values("count_over_time(m[5d])") == [3]
    finally:
        run("umount", "--lazy", broker.data_dir)


def test_pipelined_records_reserve_their_series(start_cluster):
    cluster = start_cluster(1, "--max-series=5000", "--max-source-series=100", "--self-scrape-interval=0", auth=True)
    broker = cluster[1]
    with broker.connect(key=cluster.key_with("web1", "machine web1")) as connection:
        scrape = produce("metrics/series/node/web1", {f"m{n}": 1 for n in range(1000)})
        refusal = connection.request(scrape)
        connection.send(*(produce(f"metrics/docker/web1/{n}", {f"f{n}": 1 for n in range(100)}) for n in range(300)))
        accepted = sum(connection.receive().startswith("ACK") for _ in range(300))

    assert 3000 <= 100 * accepted <= 5000
    assert "--max-source-series" in refusal
    other = cluster.key_with("db1", "machine db1")
    assert broker.request(produce("metrics/docker/db1/app/state", {"value": 0}), other).startswith("ACK")


def test_series_in_a_shared_topic_count_for_the_account_that_adds_them(start_cluster):
    cluster = start_cluster(1, "--max-series=1000", "--self-scrape-interval=0", auth=True)
    host = cluster.key_with("web1", "machine web1")
    assert cluster[1].request(produce("metrics/series/shop/web1", {"up": 1}), host).startswith("ACK")
    with cluster[1].connect(key=cluster.key_with("shop", "write metrics/series/shop/#")) as connection:
        connection.send(*(produce("metrics/series/shop/web1", {f"m{n}": 1}) for n in range(1200)))
        assert [connection.receive() for _ in range(1200)][-1].startswith("ERR")
    assert cluster[1].request(produce("metrics/docker/web1/cpu", {"value": 1}), host).startswith("ACK")


def test_a_series_with_long_labels_counts_as_several(start_cluster):
    cluster = start_cluster(1, "--max-series=700", "--self-scrape-interval=0", auth=True)
    series = [({"__name__": f"m{n}", "long": "x" * 3400}, [(now_ms(), 1)]) for n in range(200)]
    assert "--max-series" in remote_write(cluster[1].url, series, cluster.key, check=False).text
    assert 90 <= cluster[1].values('count({long!=""})')[0] <= 110


def test_a_small_request_with_many_empty_points_is_refused_before_it_is_decoded(cluster):
    metric = encode_field(1, b"m") + encode_field(10, b"\x0a\x00" * 990_000)
    body = gzip.compress(encode_field(1, encode_field(2, encode_field(2, metric))))
    headers = {"Content-Type": "application/x-protobuf", "Content-Encoding": "gzip"}
    assert cluster[1].http("/v1/metrics", body, headers=headers, check=False).status == 413


def test_an_application_cannot_change_what_the_built_in_rules_read(cluster, aklight):
    rules = [line for line in run(aklight, "rules", "defaults").splitlines() if line.startswith("expr =")]
    assert all('job="aklight"' in rule for rule in rules if "aklight_" in rule)

    key = cluster.key_with("app", "producer")
    for labels in (
        {"__name__": "aklight_object_store_failing", "job": "aklight", "instance": "1"},
        {"__name__": "aklight_filesystem_used_percent", "instance": "db1"},
    ):
        assert "only brokers" in write_days(cluster[1], labels, 1, key, check=False).text
    forged = produce("metrics/series/~rules/x", {'aklight_queue_dead_letters{job="aklight",instance="cluster"}': 1})
    assert "only brokers" in cluster[1].request(forged, key)
    write_days(cluster[1], {"__name__": "aklight_up", "job": "aklight", "instance": "broker1:7070"}, 1, key)


@pytest.mark.xdist_group("acknowledged_samples")
class TestAcknowledgedSamples:
    @pytest.fixture(scope="class")
    @classmethod
    def broker(cls, module_processes, aklight):
        return Cluster(module_processes, aklight, 1, "--self-scrape-interval=1s", auth=True).start()[1]

    def test_a_second_value_for_a_time_is_refused(self, broker):
        def reply(ms, value):
            return broker.request(produce("metrics/shop/twice", {"ts": ms, "value": value}))[:3]

        ms = now_ms() - 60_000
        assert [reply(ms, 1), reply(ms, 2), reply(ms, 1), reply(ms + 1, 2)] == ["ACK", "ERR", "ACK", "ACK"]
        broker.http("/api/series/flush", json={})
        assert [reply(ms, 2), reply(ms, 1)] == ["ERR", "ACK"]

    @pytest.mark.parametrize(
        ("topic", "fields"),
        [
            ("metrics/series/j/i", {"good": 1, "bad{": 2, "text": "x"}),
            ("metrics/series/j/i", {"job": "other", "good": 1}),
            ("metrics/shop/wide", {f"f{n}": 1 for n in range(299)} | {"value": 1}),
        ],
    )
    def test_a_record_is_refused_if_only_a_part_can_be_stored(self, broker, topic, fields):
        assert broker.request(produce(topic, fields)).startswith("ERR")
        assert broker.request(f"PRODUCE|{topic}|k|no sample").startswith("ACK")

    def test_a_time_in_seconds_is_stored_as_sent(self, broker):
        seconds = int(time.time()) - 7200
        assert broker.request(produce("metrics/shop/late", {"ts": seconds, "value": 1})).startswith("ACK")
        assert broker.values('timestamp(aklight_value{topic="metrics/shop/late"} offset 119m)') == [seconds]

    def test_times_in_microseconds_may_be_out_of_order(self, broker):
        ms = now_ms() - 60_000
        for value in (500, 0):
            assert broker.request(produce("metrics/shop/us", {"ts": (ms + value) * 1000, "value": value}))[:3] == "ACK"
        assert broker.values('aklight_value{topic="metrics/shop/us"}') == [500]

    def test_records_without_a_number_may_share_their_time(self, broker):
        ms = now_ms() - 60_000
        for text in "ab":
            assert broker.request(produce("metrics/shop/log", {"ts": ms, "text": text})).startswith("ACK")

    def test_of_two_concurrent_values_one_is_refused(self, broker):
        def status(ms, value):
            series = [({"__name__": "race"}, [(ms, value)])]
            return remote_write(broker.url, series, broker.cluster.key, check=False).status

        start_ms = now_ms()
        with ThreadPoolExecutor(2) as pool:
            for ms in range(start_ms, start_ms + 30):
                assert sorted(pool.map(status, [ms, ms], [1, 2])) == [204, 400]

    def test_doctor_names_the_hosts_whose_samples_conflict(self, broker):
        ms = now_ms()
        # Records without a key alternate between the partitions.
        keys = {"twin": "k", "keyless": ""}
        for host, key in keys.items():
            for value in (1, 2):
                payload = json.dumps({"ts": ms, "value": value})
                assert broker.request(f"PRODUCE|metrics/docker/{host}/cpu|{key}|{payload}").startswith("ACK")

        findings = [f"metrics/docker/{host}/# has sent samples" for host in keys]
        wait_for(lambda: all(finding in broker.http("/api/diagnostics").text for finding in findings))

    def test_the_stored_retention_refuses_older_samples(self, broker):
        broker.http("/settings/retention/default", json={"series_ms": 2 * DAY_MS}, method="PUT")
        assert "older than the retention" in write_days(broker, {"__name__": "old"}, 30, check=False).text
        assert "retention" in broker.request(produce("metrics/shop/old", {"ts": now_ms() - 9 * DAY_MS, "value": 1}))
