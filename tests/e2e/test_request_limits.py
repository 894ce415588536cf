"""One request or one account cannot take a broker's time, memory or disk, nor what another account has stored."""

import contextlib
import gzip
import json
import os
import re
import resource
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


def test_comparing_new_samples_does_not_read_the_history_between_them(start_cluster):
    cluster = start_cluster(2, "--self-scrape-interval=0", auth=True)
    [partition] = cluster.add_stream("shop", "metrics/series/shop/#", 1, replicas=1)
    [replica] = partition["replicas"]
    cluster[replica].limit_memory(1 << 30)
    other_broker = cluster[3 - replica]
    key = cluster.key_with("shop", "write metrics/series/shop/#")

    labels = {"__name__": "m", "job": "shop"}
    start_ms = now_ms() - 60_000
    samples = [(start_ms + ms, 1) for ms in range(20_000)]
    remote_write(other_broker.url, [(labels, samples)], key)

    # The samples between the two would take 3 GB.
    remote_write(other_broker.url, [(labels, [samples[0], samples[-1]])] * 10_000, key)
    assert "another point" in remote_write(other_broker.url, [(labels, [(start_ms, 2)])], key, check=False).text


def test_pipelined_records_reserve_their_series(start_cluster):
    cluster = start_cluster(1, "--max-series=5000", "--max-source-series=100", "--self-scrape-interval=0", auth=True)
    broker = cluster[1]
    with broker.connect(key=cluster.key_with("web1", "host web1")) as connection:
        scrape = produce("metrics/series/node/web1", {f"m{n}": 1 for n in range(1000)})
        refusal = connection.request(scrape)
        connection.send(*(produce(f"metrics/docker/web1/{n}", {f"f{n}": 1 for n in range(100)}) for n in range(300)))
        accepted = sum(connection.receive().startswith("ACK") for _ in range(300))

    assert 3000 <= 100 * accepted <= 5000
    assert "--max-source-series" in refusal
    other = cluster.key_with("db1", "host db1")
    assert broker.request(produce("metrics/docker/db1/app/state", {"value": 0}), other).startswith("ACK")


def add_series(broker, key, prefix, count):
    """Writes records of a hundred new series each. Returns the number of series that were accepted."""
    fields = {f"f{number}": 1 for number in range(100)}
    with broker.connect(key=key) as connection:
        replies = [connection.request(produce(f"{prefix}/{number}", fields)) for number in range(count // 100)]
    return 100 * sum(reply.startswith("ACK") for reply in replies)


def test_an_account_does_not_get_its_share_of_series_again_at_each_broker(start_cluster):
    cluster = start_cluster(3, "--max-series=3000", "--self-scrape-interval=0", auth=True)
    [partition] = cluster.add_stream("shop", "metrics/series/shop/#", 1, replicas=2)
    key = cluster.key_with("shop", "write metrics/series/shop/#")
    assert add_series(cluster[partition["replicas"][0]], key, "metrics/series/shop", 3000) >= 2000

    # The limits are checked before the time. So this record is always refused, and reserves nothing.
    fields = {"ts": now_ms() - 999 * DAY_MS} | {f"f{number}": 1 for number in range(300)}
    record = produce("metrics/series/shop/other", fields)
    wait_for(lambda: all("has new series" in broker.request(record, key) for broker in cluster))


def test_a_host_can_report_a_new_container_while_others_exceed_the_limit_of_series(start_cluster):
    cluster = start_cluster(1, "--self-scrape-interval=0", auth=True)
    broker = cluster[1]
    shop = cluster.key_with("shop", "write metrics/series/#")
    assert add_series(broker, shop, "metrics/series/shop", 2000) == 2000
    broker.kill()
    broker.start("--max-series=1000")
    cluster.wait_until_ready()
    assert broker.values("count(f0)") == [20]

    # The broker counts the series of its log soon after its start.
    record = produce("metrics/series/shop/new", {f"f{number}": 1 for number in range(1000)})
    wait_for(lambda: "has reached its limit of 1000" in broker.request(record, shop))
    other = cluster.key_with("bank", "write metrics/series/bank/#")
    assert add_series(broker, other, "metrics/series/bank", 100) == 0
    assert re.search('aklight_quota_exceeded.*account="bank"', broker.http("/metrics").text)

    host = cluster.key_with("db1", "host db1")
    assert broker.request(produce("metrics/docker/db1/app/state", {"value": 0}), host).startswith("ACK")


def test_the_series_of_alerts_lock_out_no_host(start_cluster):
    cluster = start_cluster(1, "--max-series=500", "--self-scrape-interval=1s", auth=True)
    broker = cluster[1]
    with broker.connect() as connection:
        connection.send(*(produce(f"alerts/errors/shop/{number}", {"state": "firing"}) for number in range(600)))
        assert all(connection.receive().startswith("ACK") for _ in range(600))
    wait_for(lambda: broker.values("aklight_series_active > 600"))
    assert add_series(broker, cluster.key_with("db1", "host db1"), "metrics/docker/db1/app", 100) == 100


def test_series_in_a_shared_topic_count_for_the_account_that_adds_them(start_cluster):
    cluster = start_cluster(1, "--max-series=1000", "--self-scrape-interval=0", auth=True)
    host = cluster.key_with("web1", "host web1")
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

    def test_a_record_that_repeats_a_series_is_refused(self, broker):
        assert "more than once" in broker.request('PRODUCE|metrics/series/j/i|k|{"a":1,"b":1,"a{}":2}')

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
        wait_for(lambda: all(finding in broker.http("/api/diagnostics").text for finding in findings), 60)

    def test_the_stored_retention_refuses_older_samples(self, broker):
        broker.http("/settings/retention/default", json={"series_ms": 2 * DAY_MS}, method="PUT")
        assert "older than the retention" in write_days(broker, {"__name__": "old"}, 30, check=False).text
        assert "retention" in broker.request(produce("metrics/shop/old", {"ts": now_ms() - 9 * DAY_MS, "value": 1}))


def test_doctor_reports_a_conflict_between_partitions_on_different_brokers(start_cluster):
    cluster = start_cluster(3, "--self-scrape-interval=1s", auth=True)
    partitions = cluster.add_stream("spread", "metrics/shop/#", 3, replicas=1)
    ms = now_ms()

    # Each broker writes to its own partition, and so cannot know the other value.
    for value, partition in enumerate(partitions[:2]):
        broker = cluster[partition["replicas"][0]]
        suffix = f"|{partition['id']}"
        key = next(n for n in range(99) if broker.request(f"PRODUCE|metrics/shop/x|{n}|text").endswith(suffix))
        for source, fields in {"same": {"ts": ms, "value": 1}, "twin": {"ts": ms, "value": value}}.items():
            assert broker.request(f"PRODUCE|metrics/shop/{source}|{key}|{json.dumps(fields)}").endswith(suffix)

    wait_for(lambda: "metrics/shop/twin" in cluster[1].http("/api/diagnostics").text, 60)
    assert "metrics/shop/same" not in cluster[1].http("/api/diagnostics").text


def test_stored_records_of_many_small_objects_exhaust_no_view(start_cluster):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    key = cluster.key_with("web1", "host web1")
    # Parsed into a tree, each of these records takes 80 MB.
    fields = {"text": [{"": 0}] * 100_000}
    for number in range(30):
        assert broker.request(produce(f"metrics/docker/web1/disk/fs/{number}", fields), key).startswith("ACK")

    broker.limit_memory(2 << 30)
    assert broker.http("/api/diagnostics").json()["findings"]
    assert broker.http("/api/last?match=metrics/docker/web1/%23&limit=3").json()["records"][0]["payload"] == fields

    for number in range(30):
        assert broker.request(produce(f"metrics/docker/host{number}/disk", fields)).startswith("ACK")
    assert "the request was stopped" in broker.http("/api/diagnostics", check=False).text


class TestConsumer:
    """What one account writes does not keep the consumer from alerting for another."""

    @pytest.fixture
    def connection(self, cluster, webhook):
        consumer = cluster.start_consumer(f"{webhook.url}/hook")
        resource.prlimit(consumer.pid, resource.RLIMIT_DATA, (512 << 20, 512 << 20))
        cluster[1].http(
            "/settings/rules/hot", json={"match": "metrics/series/bank/+/hot/+", "fire": "> 90"}, method="PUT"
        )

        def is_alerting(instance):
            cluster[1].request(produce(f"metrics/series/bank/{instance}", {"hot": 95}))
            return instance in str(webhook.texts("/hook"))

        wait_for(lambda: is_alerting("before"))
        with cluster[1].connect(key=cluster.key_with("shop", "write metrics/series/shop/#")) as connection:
            yield connection
        wait_for(lambda: is_alerting("after"))

    def test_the_header_of_a_scrape_is_not_multiplied_by_its_samples(self, connection):
        fields = {"error": "x" * 900_000} | {f'up{{n="{number}"}}': 1 for number in range(3000)}
        assert connection.request(produce("metrics/series/shop/app", fields)).startswith("ACK")

    def test_a_series_is_evaluated_once_for_each_record(self, cluster, connection):
        payload = f'{{"ts":{now_ms()},"interval_ms":1000' + ',"up":0,"up":1' * 100 + "}"
        assert connection.request(f"PRODUCE|metrics/series/shop/app|k|{payload}").startswith("ACK")
        assert connection.request(produce("metrics/series/shop/last", {"up": 0})).startswith("ACK")
        wait_for(lambda: cluster[1].records("alerts/target-down/metrics/series/shop/last/#"))
        assert len(cluster[1].records("alerts/target-down/metrics/series/shop/app/#")) == 1

    def test_the_changes_of_a_flapping_alert_are_stored_in_order(self, cluster, connection):
        count = 5000
        start_ms = now_ms() - count
        fields = ({"ts": start_ms + number, "up": number % 2} for number in range(count))
        connection.send(*(produce("metrics/series/shop/app", sample) for sample in fields))
        assert all(connection.receive().startswith("ACK") for _ in range(count))

        pattern = "alerts/target-down/metrics/series/shop/#"
        wait_for(lambda: len(cluster[1].records(pattern)) == count)
        states = [json.loads(record.payload)["state"] for record in cluster[1].records(pattern)]
        assert states == ["pending", "ok"] * (count // 2)


def test_the_subscriptions_of_all_connections_of_an_account_are_limited(cluster):
    key = cluster.key_with("shop", "read shop/#")
    patterns = [f"shop/{number}" + "/a" * 30 for number in range(10_000)]

    def subscribe(connection, patterns):
        connection.send(*(f"SUBSCRIBE|{pattern}" for pattern in patterns))
        return {connection.receive() for _ in patterns}

    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(cluster[1].connect(key=key)) for _ in range(3)]
        assert "quota" in str([subscribe(connection, patterns) for connection in connections])
        assert cluster[1].request("SUBSCRIBE|bank/#", cluster.key_with("bank", "read bank/#")) == "OK"
    wait_for(lambda: cluster[1].request(f"SUBSCRIBE|{patterns[0]}", key) == "OK")


def test_the_words_of_a_search_are_limited(cluster):
    for route in ("/messages/tree?", "/api/last?match=a&", "/api/series?match=metrics/a&", "/api/overview?"):
        assert "16 words" in cluster[1].http(f"{route}search={'a+' * 17}", check=False).text
