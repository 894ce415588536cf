"""Compares the routes and commands for operators, regular expressions and templates with Prometheus 3."""

import json
import struct
import time
from urllib.parse import urlencode

import snappy

from support import http, wait_for
from support.prometheus import (
    PROTOBUF,
    api,
    by_labels,
    compare_responses,
    encode_field,
    encode_labels,
    encode_varint,
    remote_write,
    start_prometheus,
)

DAY_MS = 86_400_000

TEXTS = [
    "",
    "a",
    "aa",
    "A",
    "é",
    "É",
    "a.b",
    "a\nb",
    "a{",
    "a{,2}",
    "a{01}",
    "/orders/{id}",
    "[",
    "]",
    "a&b",
    "-",
    "<",
    "٣",
    " ",
    "\v",
    "α",
    "~",
]
PATTERNS = r"""
    /orders/{id}.* a{ a{,2} a{01} a{2} a{1,} a{1,2}? {id} .*} ] [[] []a] [^]a] [a&&b]+ [a~~b] [a-] [-a] [+--]
    [\w-.]+ [a-c-e] [\d] \d \D \s \S [\S] [^\S] \w+ \W \pL \p{Greek} \p{^Greek} \PL [\p{Lu}]
    [[:alpha:]] [[:^alpha:]] \Qa.b\E \Qa. \101 \x41 \x{e9}
    \v \< \_ \~ a.b (?-s:a.b) (?i)é (?i:a)a (?P<n>a) (?<n>a) (?U)a+ \ba\b \Aa\z ^a$ (?m)a$.^b a| (|a) (?i)[^a]
    a)|(b (a [a a{1001} \1 \y (?x)a (?=a) [b-a] \p{Nope} *a \
""".split()

TEMPLATES = [
    '{{ with query "free" }}{{ . | first | value }} {{ . | first | label "mount" }}{{ end }}',
    '<{{ query "free" | first | strvalue }}>',
    '{{ range query "free" | sortByLabel "mount" }}{{ .Labels.mount }}={{ .Value }}{{ end }}',
    '{{ (index (query "free") 0).Value }} {{ index $labels "mount" }} {{ len $labels }}',
    '{{ define "pair" }}{{ .arg0 }}:{{ .arg1 }}{{ end }}{{ template "pair" (args $labels.mount 2) }}',
    '{{ "db1.example.com:9100" | stripDomain }} {{ "10.0.0.1:9100" | stripDomain }}',
    '{{ "a.b" | stripDomain }} {{ "[::1]:80" | stripPort }}',
    '{{ "1h30m" | parseDuration }} {{ 1435065584.128 | toTime }} {{ 1435065584.128 | humanizeTimestamp }}',
    '{{ "a{b=~\\"c d\\"}" | graphLink }} {{ "a+b" | tableLink }} {{ "<b>" | safeHtml }} {{ pathPrefix }}',
    '{{ reReplaceAll "/(.*){x}?" "${1}-$1x" "/data{x}" }}',
    '{{ match "^/d[[:alpha:]]+$" $labels.mount }} {{ title "ab cd" }}',
    "{{ $value | humanize }} {{ $value | humanize1024 }} {{ $value | humanizeDuration }}",
    '{{ printf "%.1f %g" $value $value }} {{ $value }} {{ $small := 0.00001 }}{{ $small }}',
]


def write_both(prometheus, cluster, series):
    remote_write(prometheus, series)
    remote_write(cluster[1].url, series, cluster.key)


def test_regular_expressions_match_what_they_match_in_go(start_cluster, processes):
    cluster = start_cluster(1, auth=True)
    prometheus = start_prometheus(processes)
    now_ms = int(time.time() * 1000)
    names = [f"pod-{index:026}" for index in range(3000)]
    series = [({"__name__": "a", "text": text, "n": str(index)}, [(now_ms, 1)]) for index, text in enumerate(TEXTS)]
    write_both(prometheus, cluster, series + [({"__name__": "b", "pod": name}, [(now_ms, 1)]) for name in names[:1000]])

    queries = [f"a{{text=~{json.dumps(pattern)}}}" for pattern in PATTERNS]
    queries += [
        'label_replace(a, "id", "$1-${n}", "text", "/(.*)/(?P<n>{id})")',
        f'count(b{{pod=~"({"|".join(names)})"}})',
    ]
    differences = {}
    for query in queries:
        responses = [
            api(url, "query", key=key, query=query, time=now_ms / 1000)
            for url, key in [(prometheus, None), (cluster[1].url, cluster.key)]
        ]
        if difference := compare_responses(*responses).difference:
            differences[query[:80]] = difference
    assert not differences


def test_templates_expand_as_in_prometheus(start_cluster, processes, webhook, tmp_path):
    cluster = start_cluster(1, auth=True)
    annotations = {f"text{index}": template for index, template in enumerate(TEMPLATES)}
    group = {"name": "g", "interval": "1s", "rules": [{"alert": "A", "expr": "free", "annotations": annotations}]}
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [group]}))
    prometheus = start_prometheus(processes, rule_files=["rules.yml"])
    write_both(prometheus, cluster, [({"__name__": "free", "mount": "/data"}, [(int(time.time() * 1000), 1234567.5)])])
    cluster.start_consumer(f"http://127.0.0.1:{webhook.server_port}/hook", f"--rules={tmp_path}/rules.yml")

    def expanded(url, key=None):
        alerts = api(url, "alerts", "GET", key)["data"]["alerts"]
        return next((alert["annotations"] for alert in alerts if alert["labels"]["alertname"] == "A"), None)

    assert wait_for(lambda: expanded(cluster[1].url, cluster.key)) == wait_for(lambda: expanded(prometheus))


def test_federation_cardinality_and_metadata_are_those_of_prometheus(start_cluster, processes):
    cluster = start_cluster(1, "--self-scrape-interval=0", auth=True)
    broker = cluster[1]
    prometheus = start_prometheus(processes)
    now_ms = int(time.time() * 1000)
    series = [
        ({"__name__": "orders_total", "job": "shop", "town": f't"{index}'}, [(now_ms - 9, 1), (now_ms - 5, index)])
        for index in range(3)
    ]
    series += [({"__name__": "ended", "job": "other", "instance": "a"}, [(now_ms - 9, 1), (now_ms - 5, "stale")])]
    write_both(prometheus, cluster, series)

    path = "/federate?" + urlencode([("match[]", '{job="shop"}'), ("match[]", '{__name__=~"ended|orders_total"}')])
    lines = [sorted(response.body.splitlines()) for response in (http(prometheus + path), broker.http(path))]
    assert lines[0] == lines[1] and len(lines[0]) == 4

    expected = api(prometheus, "status/tsdb", "GET")["data"]
    actual = api(broker.url, "status/tsdb", "GET", cluster.key)["data"]
    assert actual["headStats"]["numSeries"] == expected["headStats"]["numSeries"]
    for name in (
        "seriesCountByMetricName",
        "labelValueCountByLabelName",
        "seriesCountByLabelValuePair",
        "memoryInBytesByLabelName",
    ):
        assert sorted(actual[name], key=str) == sorted(expected[name], key=str), name
    assert "3  orders_total" in cluster.admin("series", "cardinality")

    # Remote write 1.0 sends metadata in requests of its own, which name no job.
    narrow = cluster.key_with("shop", "write metrics/series/shop/#", "read metrics/series/shop/#")
    metadata = encode_field(3, b"\x08\x01" + encode_field(2, b"orders_total") + encode_field(4, b"Orders."))
    broker.http("/api/v1/write", snappy.compress(metadata), headers=PROTOBUF, key=narrow)
    assert api(broker.url, "metadata", key=narrow)["data"] == {
        "orders_total": [{"type": "counter", "unit": "", "help": "Orders."}]
    }
    assert api(broker.url, "status/tsdb", "GET", narrow)["data"]["headStats"]["numSeries"] == 3


def test_the_attributes_that_form_the_instance_of_an_otlp_resource_are_labels_too(broker):
    names = {"k8s.namespace.name": "x", "k8s.pod.name": "web"}
    resource = {"attributes": [{"key": name, "value": {"stringValue": value}} for name, value in names.items()]}
    metric = {"name": "size", "gauge": {"dataPoints": [{"asDouble": 7, "timeUnixNano": str(time.time_ns())}]}}
    export = {"resourceMetrics": [{"resource": resource, "scopeMetrics": [{"metrics": [metric]}]}]}
    broker.http("/v1/metrics", json=export)

    assert broker.values('size{instance="x:web", k8s_namespace_name="x", k8s_pod_name="web"}') == [7]


def test_a_deleted_series_stays_deleted_on_every_broker(start_cluster):
    cluster = start_cluster(3, "--self-scrape-interval=0", auth=True)
    now_ms = int(time.time() * 1000)
    times = [now_ms - days * DAY_MS for days in (3, 2, 1, 0)]
    series = [({"__name__": "a", "user": user}, [(ms, 1) for ms in times]) for user in ("ann", "bob", "eve")]
    remote_write(cluster[1].url, series, cluster.key)
    for broker in cluster:
        wait_for(lambda broker=broker: broker.values("count(a)") == [3])
        broker.http("/api/series/flush", b"")

    def block_bytes():
        return [sum(path.stat().st_size for path in broker.data_dir.glob("*/*.block")) for broker in cluster]

    bytes_before = block_bytes()

    def delete(selector, key=cluster.key, **fields):
        path = "/api/v1/admin/tsdb/delete_series?" + urlencode({"match[]": selector} | fields)
        return cluster[2].http(path, b"", key=key, check=False)

    assert delete("a", cluster.key_with("writer", "write #", "read #")).status == 403
    assert delete("sum(a)").status == 400
    cluster[1].request('PRODUCE|metrics/shop/orders||{"value":1}')
    assert b"cannot delete" in delete('{__name__=~"a.*"}').body
    assert "deleted the samples of 1 series" in cluster.admin("series", "delete", 'a{user="ann"}')
    assert delete('a{user=~"e.*"}', start=times[1] / 1000, end=times[2] / 1000).status == 204

    def check():
        for broker in cluster:
            counts = by_labels(broker.url, "count_over_time(a[10d])", cluster.key)
            assert counts == {(("user", "bob"),): "4.0", (("user", "eve"),): "2.0"}
            assert api(broker.url, "label/user/values", key=cluster.key)["data"] == ["bob", "eve"]
        return True

    check()
    refused = remote_write(cluster[3].url, series[:1], cluster.key, check=False)
    assert refused.status == 400 and b"was deleted" in refused.body

    wait_for(lambda: all(now < before for now, before in zip(block_bytes(), bytes_before)), what="the blocks shrink")
    for broker in cluster:
        broker.kill()
    cluster.start()
    wait_for(check)
    remote_write(cluster[3].url, [(series[0][0], [(int(time.time() * 1000), 5)])], cluster.key)
    assert cluster[1].values('sum_over_time(a{user="ann"}[10d])') == [5]


def test_an_import_continues_after_an_interruption_and_fires_no_alert(start_cluster, processes, webhook, tmp_path):
    cluster = start_cluster(1, auth=True)
    settings = {
        "global": {"external_labels": {"site": "home"}},
        "storage": {"tsdb": {"out_of_order_time_window": "30d"}},
    }
    prometheus = start_prometheus(processes, extra_flags=["--enable-feature=native-histograms"], **settings)
    end_ms = int(time.time() * 1000) - 60_000
    times = range(end_ms - 10 * DAY_MS, end_ms, 1_800_000)
    series = [
        ({"__name__": "up", "job": "shop", "instance": f"web{index}"}, [(ms, 0) for ms in times]) for index in range(10)
    ]
    series += [({"__name__": "ended"}, [(times[-2], "NaN"), (times[-2] + 1000, "stale")])]
    remote_write(prometheus, series)
    histogram = b"\x08\x02\x19" + struct.pack("<d", 3) + b"\x30\x02\x78" + encode_varint(end_ms)
    body = encode_field(1, encode_labels({"__name__": "wait"}) + encode_field(4, histogram))
    http(f"{prometheus}/api/v1/write", snappy.compress(body), headers=PROTOBUF)

    cluster.start_consumer(f"http://127.0.0.1:{webhook.server_port}/hook")
    wait_for(lambda: len(cluster[1].listing("LAST|consumers/+")) > 1, what="the consumer runs")
    progress = tmp_path / "import.json"
    start = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(times[0] / 1000))
    arguments = ["series", "import", prometheus, f"--progress-file={progress}", f"--start={start}"]
    login = [f"--cluster-secret-file={cluster.secret_file}", f"--http={cluster[1].host}:{cluster[1].http_port}"]
    importer = processes.start("import", cluster.program, *arguments, *login)
    wait_for(lambda: cluster[1].values("count_over_time(up[30d]) > 10"), interval=0.01)
    importer.kill()
    assert cluster[1].values("sum(count_over_time(up[30d]))")[0] < 10 * len(times)

    imported = int(cluster.admin(*arguments).split()[1])
    assert 0 < imported < 10 * len(times)
    for query in ("up[30d]", "ended[30d]", "wait[30d]", "ended"):
        at = (times[-2] + 2000 if query == "ended" else end_ms) / 1000
        expected = api(prometheus, "query", query=query, time=at)
        assert api(cluster[1].url, "query", key=cluster.key, query=query, time=at)["data"] == expected["data"], query

    # This sample follows the imported ones, so the consumer has seen them when its alert is pending.
    remote_write(
        cluster[1].url,
        [({"__name__": "up", "job": "live", "instance": "a"}, [(int(time.time() * 1000), 0)])],
        cluster.key,
    )
    alerts = wait_for(lambda: cluster[1].records("alerts/target-down/#"))
    assert all("/live/" in alert.topic for alert in alerts)
