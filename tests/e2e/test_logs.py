"""Tests the search of logs, their permissions, other shippers than the agent, and log rules, with authentication."""

import json
import os
import random
import re
import socket
import time

import pytest
from opentelemetry.exporter.otlp.proto.grpc.log_exporter import OTLPLogExporter as GrpcExporter
from opentelemetry.exporter.otlp.proto.http.log_exporter import OTLPLogExporter as HttpExporter
from opentelemetry.sdk.logs import LoggerProvider
from opentelemetry.sdk.logs.export import BatchLogRecordProcessor
from opentelemetry.sdk.resources import Resource
from test_tiering import S3Server

from support import Cluster, free_port, kafka_clients, run, wait_for
from support import sample_data as data
from support.logs import SECOND_NS, Line, pages, search, stdout, texts, write_lines
from support.prometheus import start_producer

CONTAINERS = ["web", "db", "cache", "cron"]
WORDS = "error Error ERROR warn timeout pool GET POST /api/v1 user=17 user=170 Größe größe 10.0.0.7 (a+b) [x]".split()
EXPRESSIONS = [
    r"user=17\b",
    r"^[0-9]*7 ",
    "error.*timeout",
    "(GET|POST) /api",
    r"[0-9]+\.0\.",
    "pool$",
    "Gr..e",
    "a\\+b",
]
SECRET = "password=Lovelace"


def generated_lines(rng, count, first_ns):
    """Returns lines of several hosts, a millisecond apart. `cron` prints rarely."""
    lines = []
    for number in range(count):
        container = rng.choices(CONTAINERS, weights=[60, 30, 10, 0.2])[0]
        topic = f"$logs/docker/host{len(container)}/{container}/{rng.choice(['stdout', 'stderr'])}"
        text = " ".join([str(number), rng.randbytes(150).hex(), *rng.choices(WORDS, k=rng.randrange(1, 6))])
        lines.append(Line(topic, text, first_ns + number * 10**6))
    return lines


def generated_search(rng, lines):
    """Returns the parameters of a search, and the lines that ripgrep finds for them."""
    query = {"ignore_case": rng.choice(["true", "false"]), "time_limit": 0 if rng.random() < 0.05 else 1000}
    container = rng.choice([*CONTAINERS, "+"])
    query["match"] = f"$logs/docker/+/{container}/#"
    first, end = sorted(rng.sample(range(len(lines)), 2))
    if rng.random() < 0.7:
        query |= {"start": lines[first].time_ns // 10**6, "to": lines[end].time_ns // 10**6}
        lines = lines[first:end]

    found = "".join(f"{line.text}\n" for line in lines if container in ("+", line.topic.split("/")[3]))
    conditions = {"contains": (WORDS, ["-F"]), "regex": (EXPRESSIONS, []), "exclude": (EXPRESSIONS, ["-v"])}
    for name in ["contains", *rng.sample(["regex", "exclude"], rng.randrange(3))][rng.random() < 0.3 :] or ["regex"]:
        values, flags = conditions[name]
        query[name] = rng.choice(values)
        case = "-i" if query["ignore_case"] == "true" else "-s"
        found = run("rg", case, *flags, "-e", query[name], input=found, check=False)
    return query, found.splitlines()


@pytest.mark.parametrize("searches", [50, pytest.param(200, marks=pytest.mark.full)])
def test_generated_searches_find_what_ripgrep_finds(processes, aklight, searches):
    s3 = S3Server(processes)
    flags = ["--object-store=s3://data/aklight", "--local-retention-size=1MiB"]
    cluster = Cluster(processes, aklight, 4, *flags, auth=True).start(env=s3.env)
    wait_for(lambda: cluster[1].http("/streams/log-lines"))
    # Two partitions, each of which one broker lacks.
    cluster[1].http("/streams/log-lines/partitions", json={"count": 2}, method="PUT")
    rng = random.Random(1)
    lines = generated_lines(rng, 8000, (time.time_ns() // SECOND_NS - 600) * SECOND_NS)
    write_lines(cluster[1], lines)
    wait_for(lambda: s3.keys(".base"), what="lines are in the object store")

    for _ in range(searches):
        query, expected = generated_search(rng, lines)
        broker = cluster[rng.randint(1, 4)]
        order = rng.choice(["newest", "oldest"])
        records = search(broker, order=order, limit=rng.choice([300, 1000]), **query)
        assert sorted(record["payload"] for record in records) == sorted(expected), query
        for partition in {record["partition"] for record in records}:
            offsets = [record["offset"] for record in records if record["partition"] == partition]
            assert offsets == sorted(offsets, reverse=order == "newest"), query
        if rng.random() < 0.2:
            counted = pages(broker, "/api/records/counts", **query)
            assert sum(sum(page["counts"]) for page in counted) == len(expected), query


def test_a_search_continues_where_it_has_stopped_and_finds_late_lines(start_cluster):
    broker = start_cluster(1, "--segment-size=1MiB", auth=True)[1]
    wait_for(lambda: broker.http("/streams/log-lines"))
    write_lines(broker, [Line(stdout("web"), "needle"), *(Line(stdout("web"), f"hay {n}" * 20) for n in range(9000))])
    segments = lambda: [path.read_bytes()[:24] for path in broker.data_dir.glob("partition_*/*.log")]  # noqa: E731
    wait_for(lambda: any(header[:4] == b"LZAK" and header[20] == 2 for header in segments()), what="zstd is used")

    first, *_, last = all_pages = list(pages(broker, contains="needle", time_limit=0))
    assert (first["records"], first["whole"], first["reached"] > 0) == ([], False, True)
    assert [record["payload"] for record in last["records"]] == ["needle"] and last["whole"]
    assert len(all_pages) > 2

    # An agent that was away sends its lines of an hour ago. Those of a host whose clock is ahead stay in the present.
    hour_ago_ns = time.time_ns() - 3600 * SECOND_NS
    late = [Line(stdout("db"), f"late {n}", hour_ago_ns + n * 100 * SECOND_NS) for n in range(5)]
    write_lines(broker, [*late, Line(stdout("ahead"), "ahead", hour_ago_ns + 7200 * SECOND_NS)])
    start_ms = hour_ago_ns // 10**6
    assert texts(broker, start=start_ms + 50_000, to=start_ms + 250_000) == ["late 1", "late 2"]
    assert texts(broker, start=start_ms + 1_000_000, to=data.now_ms() + 1, exclude="hay") == ["needle", "ahead"]
    (counts,) = pages(broker, "/api/records/counts", start=start_ms, to=start_ms + 600_000, step=200_000)
    assert counts["counts"] == [2, 2, 1]

    assert texts(broker, cursor=first["tail"]) == [*(line.text for line in late), "ahead"]
    refused = broker.http("/api/records?match=nothing&regex=(", check=False)
    assert (refused.status, "regex: " in refused.text) == (400, True)


def test_the_command_merges_searches_and_follows(start_cluster, processes):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    now_ns = time.time_ns()
    hostile = "\x1b[31mtimeout\x1b[0m \x1b]0;title\x07\x1b[2J\rafter\nforged"
    write_lines(broker, [Line(stdout("web"), f"web {n}", now_ns - (2000 - 2 * n) * SECOND_NS) for n in range(150)])
    write_lines(broker, [Line(stdout("db"), "db", now_ns - 1703 * SECOND_NS), Line(stdout("db"), hostile)])

    def logs(*arguments):
        return cluster.admin("logs", "--no-prefix", *arguments).splitlines()

    assert logs("web") == [f"web {n}" for n in range(50, 150)]
    assert logs("web", "db", "--since=1705s", "--until=10m") == ["web 148", "db", "web 149"]
    assert logs("--since=1h", "--grep=^WEB 1.0", "-i", "--exclude=2", "-n2") == ["web 130", "web 140"]
    assert logs("--host=nas", "--contains=timeout") == ["timeout \ufffdafter", "    forged"]
    assert json.loads(cluster.admin("logs", "db", "-n1", "-o", "json"))["payload"] == hostile
    with pytest.raises(Exception, match="no lines of wbe are stored"):
        logs("wbe")
    with pytest.raises(Exception, match="These containers have lines: web$"):
        logs("eb")
    write_lines(broker, [Line(stdout("job"), "Lines are missing", now_ns, "skipped=unknown")])
    assert logs("job") == ["[aklight: Lines are missing]"]
    with pytest.raises(Exception, match="no lines of the host nsa are stored"):
        logs("--host=nsa")

    flags = [f"--http=127.0.0.1:{broker.http_port}", f"--cluster-secret-file={cluster.secret_file}"]
    follower = processes.start("logs", cluster.program, "logs", "web", "-n1", "-f", *flags)
    wait_for(lambda: "web@nas  web 149" in follower.output())
    broker.kill()
    wait_for(lambda: "still trying" in follower.output())
    cluster.start()
    write_lines(broker, [Line(stdout("web"), "after the restart")])
    wait_for(lambda: "after the restart" in follower.output())
    assert follower.output().count("web@nas") == 2


@pytest.mark.parametrize("skew_s", [-3600, 0, 3600])
def test_the_last_lines_before_an_exit_are_found_by_the_clock_of_the_host(broker, skew_s):
    exit_ns = time.time_ns() + skew_s * SECOND_NS
    lines = [Line(stdout("web"), f"line {number}", exit_ns - SECOND_NS) for number in range(12)]
    write_lines(broker, [*lines, Line(stdout("web"), "next run", exit_ns + SECOND_NS // 10)])

    def last_lines(container, time_ns):
        with broker.connect() as connection:
            return re.findall(r'"([^"]*)"', str(connection.listing(f"LAST_LINES|nas|{container}|{time_ns // 10**6}")))

    assert last_lines("web", exit_ns) == [line.text for line in lines[2:]]
    assert last_lines("web", exit_ns - 2 * SECOND_NS) == last_lines("db", exit_ns) == []
    assert broker.request("LAST_LINES|nas|+|1").startswith("ERR|")


def test_a_viewer_and_an_agent_read_no_line_through_any_protocol(start_cluster):
    cluster = start_cluster(1, auth=True, kafka=True, mqtt=True)
    broker = cluster[1]
    keys = [
        cluster.key_with("eve", "viewer"),
        cluster.key_with("nas", "host nas"),
        cluster.key_with("p", "producer"),
    ]
    write_lines(broker, [Line(stdout("web"), SECRET)], key=keys[1])
    count = json.dumps({"pattern": "$logs/#", "regex": ".", "from_ms": 0, "step_ms": 1})

    def read_everywhere(key):
        """Returns what each way of reading prints."""
        outputs = []
        for pattern in ("$logs/#", stdout("web"), "#", "+/#"):
            with broker.connect(key=key) as connection:
                outputs += [str(connection.listing(line)) for line in (f"FETCH|{pattern}|0", f"LAST|{pattern}")]
            for route in ("records", "last"):
                query = pattern.replace("#", "%23").replace("+", "%2B")
                outputs.append(broker.http(f"/api/{route}?match={query}", key=key, check=False).text)
        with broker.connect(key=key) as connection:
            outputs.append(str(connection.listing(f"COUNT|{count}")))
            outputs.append(str(connection.listing(f"LAST_LINES|nas|web|{time.time_ns() // 10**6}")))
        kcat = ["kcat", "-b", cluster.kafka_addresses, *kafka_clients.login_flags(key), "-Ceq", "-t"]
        return [*outputs, run(*kcat, "_x24_logs.docker.nas.web.stdout", check=False)]

    # An administrator gets the line wherever the pattern names `$logs`.
    readable = [SECRET in output for output in read_everywhere(cluster.key_with("root2", "admin"))]
    assert readable == [True] * 8 + [False] * 8 + [True] * 3
    for key in keys:
        assert not [output for output in read_everywhere(key) if SECRET in output]

    def subscriber(key):
        name, secret = key.split(".")
        login = ["-p", str(broker.mqtt_port), "-u", name, "-P", secret]
        topics = ["-t", "$logs/#", "-t", "#"]
        return cluster.processes.start(f"mqtt-{name}", "mosquitto_sub", *login, *topics)

    eve, root = subscriber(keys[0]), subscriber(cluster.key)

    def has_both():
        write_lines(broker, [Line(stdout("web"), SECRET), Line("public", "hello")])
        return SECRET in root.output() and "hello" in eve.output()

    wait_for(has_both)
    assert SECRET not in eve.output()
    assert broker.request(f"PRODUCE|{stdout('web', 'other')}||x", key=keys[1]).startswith("ERR|forbidden")


def test_lines_of_opentelemetry_and_rsyslog_are_found(start_cluster, processes, tmp_path):
    cluster = start_cluster(1, auth=True, kafka=True)
    broker = cluster[1]
    headers = {"authorization": f"Bearer {cluster.key_with('shop', 'write $logs/otlp/shop/#')}"}
    exporters = {
        "http": HttpExporter(f"{broker.url}/v1/logs", headers=headers),
        "grpc": GrpcExporter(broker.url, headers=headers, insecure=True),
    }
    for name, exporter in exporters.items():
        provider = LoggerProvider(Resource.create({"service.name": "shop", "service.instance.id": name}))
        provider.add_log_record_processor(BatchLogRecordProcessor(exporter))
        logger = provider.get_logger("payments")
        logger.emit(body="card 7 was declined", severity_text="ERROR", attributes={"order": 117})
        provider.shutdown()

        (record,) = search(broker, match=f"$logs/otlp/shop/{name}", contains="declined")
        fields = dict(record["headers"])
        assert (record["payload"], fields["level"], fields["scope"]) == ("card 7 was declined", "ERROR", "payments")
        assert json.loads(fields["attributes"])["order"] == 117
    assert cluster.admin("logs", "shop").count("card 7") == 2

    def export(service, record):
        resource = {"attributes": [{"key": "service.name", "value": {"stringValue": service}}]}
        body = {"resourceLogs": [{"resource": resource, "scopeLogs": [{"logRecords": [record]}]}]}
        return broker.http("/v1/logs", json=body, key=None, headers=headers, check=False).status

    structured = {"kvlistValue": {"values": [{"key": "n", "value": {"intValue": "1"}}]}}
    assert export("shop", {"timeUnixNano": "1000000000", "severityNumber": 13, "body": structured}) == 200
    (record,) = search(broker, match="$logs/otlp/shop/-")
    assert (record["payload"], record["time"], dict(record["headers"])["level"]) == ('{"n":1}', 1000, "WARN")
    assert (export("bank", {}), export("shop", {"timeUnixNano": "soon"})) == (403, 400)

    port = free_port()
    login = kafka_clients.login(cluster.key_with("syslog", "write $logs/syslog/#"))
    (tmp_path / "rsyslog.conf").write_text(f"""
        module(load="imtcp") module(load="omkafka") input(type="imtcp" address="127.0.0.1" port="{port}")
        action(type="omkafka" broker="{cluster.kafka_addresses}" topic="_x24_logs.syslog.router"
            confParam={json.dumps([f"{name}={value}" for name, value in login.items()])})""")
    processes.start("rsyslog", "rsyslogd", "-n", "-f", tmp_path / "rsyslog.conf", "-i", tmp_path / "rsyslog.pid")
    with wait_for(lambda: socket.create_connection(("127.0.0.1", port)), what="rsyslog listens") as syslog:
        syslog.sendall(b"<14>Jan  1 00:00:00 router dhcp: no free leases\n")
        wait_for(lambda: texts(broker, match="$logs/syslog/#", contains="no free leases"))
    assert "no free leases" in cluster.admin("logs", "syslog/router")


def test_a_log_rule_quotes_its_line_only_in_the_notification(start_cluster, webhook):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    rule = {"match": "$logs/docker/#", "lines": "(?i)panic", "window": "4s", "fire": "> 1"}
    operator = cluster.key_with("operator", "viewer", "write actions/alerts")
    for method, path, body in [("PUT", "/settings/rules/panic", rule), ("POST", "/api/alerts/preview", {"rule": rule})]:
        assert broker.http(path, json=body, method=method, key=operator, check=False).status == 403
    broker.http("/settings/rules/panic", json=rule, method="PUT")
    consumer = cluster.start_consumer(f"{webhook.url}/hook")
    data.send(broker, data.records_at(data.now_ms(), []), key=cluster.key)

    def notifications(*words):
        return [text for text in webhook.texts("hook") if all(word in text for word in words)]

    write_lines(
        broker,
        [
            *[Line(stdout("aklight"), "FIRING panic", headers="own=1")] * 2,
            Line(stdout("db"), "one panic"),
            Line(stdout("web"), "PANIC the first", time.time_ns() - 3600 * SECOND_NS),
            Line("$logs/docker/nas/web/stderr", f"\x1b[31mpanic\x1b[0m @everyone <b>{SECRET}"),
        ],
    )
    (firing,) = wait_for(lambda: notifications("web on nas printed 2 lines that match"))
    assert "panic @\u200beveryone <\u200bb>password=Lovelace" in json.dumps(json.loads(firing), ensure_ascii=False)
    wait_for(lambda: notifications("web on nas printed no line that matches"))
    assert not notifications("db on nas") and not notifications("aklight on nas")

    stored = search(broker, match="#")
    assert SECRET not in json.dumps(stored)
    assert not [path for path in cluster.directory.glob("offsets/*") if b"Lovelace" in path.read_bytes()]
    alert = next(json.loads(record["payload"]) for record in stored if record["topic"].startswith("alerts/panic/"))
    assert (alert["labels"]["container"], alert["value"]) == ("web", 2)
    position = "partition={partition}&offset={offset}".format(**alert["line"])
    assert SECRET in broker.http(f"/api/records?match=$logs/%23&{position}&limit=1").text
    (period,) = broker.http("/api/alerts/preview", json={"rule": rule}).json()["periods"]
    assert period["topic"] == "$logs/docker/nas/web"

    # Lines that have left the window while no consumer ran are reported all the same.
    consumer.stop()
    write_lines(broker, [Line(stdout("db"), "panic in the night")] * 2)
    written = time.monotonic()
    wait_for(lambda: time.monotonic() > written + 5)
    cluster.start_consumer(f"{webhook.url}/hook")
    wait_for(lambda: notifications("db on nas", "panic in the night"))


def test_the_label_of_a_container_that_is_gone_still_causes_its_alert(start_cluster, webhook):
    cluster = start_cluster(1, auth=True)
    name = f"aklight-log-label-{os.getpid()}"
    start_producer(cluster, f"--include={name}")
    cluster.start_consumer(f"{webhook.url}/hook")
    wait_for(lambda: cluster[1].records("metrics/docker/nas/cpu"))

    label = "--label=aklight.alert.log=(?i)^panic"
    run(
        "docker",
        "run",
        "--rm",
        f"--name={name}",
        label,
        "debian:bookworm-slim",
        "sh",
        "-c",
        "echo PANIC: no disk; sleep 1",
    )
    (text,) = wait_for(lambda: webhook.texts("hook"))
    assert f"{name} on nas printed 1 line that matches" in text and "PANIC: no disk" in text

    def alert():
        return cluster[1].http("/api/last?match=alerts/label-log/%23").json()["records"][0]["payload"]

    cluster.admin("alerts", "silence", "--for=1h", "--container", name)
    wait_for(lambda: "silenced_until" in alert())


def notified(webhook, text):
    return wait_for(lambda: [body for body in webhook.texts("hook") if text in body], what=text)


def test_lines_cause_their_alerts_after_a_takeover_and_after_a_restore(start_cluster, webhook):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    cluster.admin("rules", "add", "panic", "--lines=panic", "--window=2s")
    first = cluster.start_consumer(f"{webhook.url}/hook")
    wait_for(lambda: write_lines(broker, [Line(stdout("web"), "panic at first")]) or webhook.texts("hook"))

    # The line has left the window long before the takeover, and its alert must outlast the wait for a group.
    flags = [f"--brokers={cluster.addresses}", f"--offsets-dir={cluster.directory}/standby"]
    environment = {"AKLIGHT_KEY": cluster.key, "AKLIGHT_WEBHOOK_URL": f"{webhook.url}/hook"}
    standby = cluster.processes.start("standby", cluster.program, "consumer", *flags, env=environment)
    wait_for(lambda: "waiting as standby" in standby.output())
    first.kill()
    write_lines(broker, [Line(stdout("db"), "panic between")])
    notified(webhook, "panic between")

    backup = cluster.directory / "backup.tar.gz"
    run(cluster.program, "backup", f"--dir={broker.data_dir}", backup)
    write_lines(broker, [*[Line(stdout("web"), "hello")] * 3000, Line(stdout("cache"), "panic after the backup")])
    notified(webhook, "panic after the backup")
    broker.stop()
    run(cluster.program, "restore", "--replace", "--yes", f"--dir={broker.data_dir}", backup)
    cluster.start()
    write_lines(broker, [Line(stdout("cron"), "panic after the restore")])
    notified(webhook, "panic after the restore")


def test_a_rule_counts_the_lines_of_the_partitions_that_are_left(start_cluster, webhook):
    cluster = start_cluster(3, auth=True)
    cluster[1].http("/streams", json={"name": "single", "topics": ["$logs/otlp/#"], "partitions": 1, "replicas": 1})
    leader = wait_for(lambda: cluster[1].http("/streams/single").json()["partitions"][0]["leader"])
    broker = next(broker for broker in cluster if broker is not cluster[leader])
    broker.http("/settings/rules/panic", json={"lines": "panic"}, method="PUT")
    cluster[leader].kill()

    consumer = cluster.start_consumer(f"{webhook.url}/hook")
    wait_for(lambda: write_lines(broker, [Line(stdout("web"), "panic now")]) or True)
    notified(webhook, "panic now")
    wait_for(lambda: "is unavailable, so only the lines of the others count" in consumer.output())


def test_a_stream_of_logs_does_not_make_the_other_streams_of_its_account_go_first(processes, aklight):
    cluster = Cluster(processes, aklight, 1, "--segment-size=1MiB", "--compression=none", auth=True)
    broker = cluster[1]
    broker.data_dir.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=48m", "aklight-test", broker.data_dir)
    try:
        cluster.start()
        key = cluster.key_with("shop", "admin shop/#", "admin $logs/otlp/shop/#")
        for name, topic in [("orders", "shop/#"), ("shop-logs", "$logs/otlp/shop/#")]:
            broker.http("/streams", json={"name": name, "topics": [topic], "partitions": 1}, key=key)

        def produce(topic):
            wait_for(lambda: broker.request(f"PRODUCE|{topic}||{os.urandom(100_000).hex()}").startswith("ACK"))

        def starts(stream):
            return [partition["start"] for partition in broker.http(f"/streams/{stream}").json()["partitions"]]

        for topic in ["$logs/otlp/shop/a", *["shop/orders"] * 25]:
            produce(topic)
        wait_for(lambda: produce("other") or any(starts("default")), interval=0.02)
        assert starts("orders") == [0]
    finally:
        run("umount", "--lazy", broker.data_dir)
