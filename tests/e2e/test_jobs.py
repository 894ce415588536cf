"""Tests SQL and jobs as a user runs them, with servers and workers that are killed.

The results are compared with DuckDB's, and S3 is moto's server. The deployment `small` has one broker. `large` has
three, and the example's 1.86 million transactions. With optimized programs, `pytest -s` then shows the times.
"""

import bz2
import gzip
import json
import lzma
import random
import re
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import duckdb
import grpc
import pytest
import zstandard
from playwright.sync_api import expect

from support import ROOT, Connection, Processes, browser, http, kafka_clients, run, wait_for
from support.jobs import JOB_TIMEOUT, JobsDeployment

pytestmark = [pytest.mark.jobs, pytest.mark.xdist_group("jobs")]

SHOP = ROOT / "examples/coffee-shop"
QUERIES = ["q1", "q2a", "q2b", "q3", "q4"]
TABLES = ["stores", "products", "users", "transactions", "items"]
WITH_WORKERS = ("server1", "worker1", "worker2")

MAP = """#!/usr/bin/env python3
import sys
for line in sys.stdin:
    fields = line.split(",")
    sys.stdout.write(f"{fields[1]}\\t{round(float(fields[3]) * 100)}\\n")
"""
REDUCE = """#!/usr/bin/awk -f
NR > 1 && $1 != key { printf "%s\\t%.0f\\n", key, sum; sum = 0 }
{ key = $1; sum += $2 }
END { if (NR) printf "%s\\t%.0f\\n", key, sum }
"""
# Records which process runs it, and waits until the file `resume` exists or that process has died.
BLOCKING_MAP = """#!/bin/sh
echo $PPID >> started
while [ ! -e resume ] && kill -0 $PPID; do sleep 0.05; done
cut -d, -f1
"""


@pytest.fixture(scope="module", params=["small", pytest.param("large", marks=pytest.mark.full)])
def deployment(request, module_processes, aklight, jobs_program):
    directory = module_processes.directory / request.param
    directory.mkdir()
    is_large = request.param == "large"
    with Processes(directory) as processes:
        deployment = JobsDeployment(processes, aklight, jobs_program, size=3 if is_large else 1)
        deployment.is_large = is_large
        yield deployment


@pytest.fixture(scope="module")
def shop(deployment, pytestconfig):
    """Loads the coffee shop's data. The example's script compares its five results with DuckDB's."""
    # The transactions of each of three months. With fewer, some results would have fewer rows.
    transactions = max(20_000, round(620_000 * pytestconfig.getoption("scale")) if deployment.is_large else 0)
    deployment.run_only()
    print(run(SHOP / "run", f"--transactions={transactions}", env=deployment.environment, timeout=1200))


def uses_shop(test):
    """These tests form a group of their own, so that the others can run beside them without loading the data."""
    return pytest.mark.xdist_group("shop")(pytest.mark.usefixtures("shop")(test))


@pytest.fixture
def jobs(deployment):
    """The shared deployment. Each test chooses its servers and workers; without a server, `aklight` runs the query."""
    yield deployment
    # pytest shows this only after a failure.
    print(deployment.processes.log_tails(), file=sys.stderr)


@contextmanager
def timed(description):
    started = time.monotonic()
    yield
    print(f"{description}: {time.monotonic() - started:.2f} s")


def wait_for_job(condition, what):
    return wait_for(condition, JOB_TIMEOUT, what=what)


def reference(jobs, query):
    return (jobs.directory / f"{query}.reference").read_text()


def assert_reference_results(jobs, description, *flags, small=QUERIES):
    """Runs all five queries, or in the deployment `small` only those of that parameter."""
    queries = QUERIES if jobs.is_large else small
    with timed(f"{len(queries)} queries {description}"):
        for query in queries:
            with timed(f"  {query}"):
                assert jobs.sql(*flags, "-f", SHOP / f"{query}.sql") == reference(jobs, query), query


def create_table(name, columns, file_format, location):
    return f"CREATE OR REPLACE EXTERNAL TABLE {name} {columns} STORED AS {file_format} LOCATION '{location}'; "


@uses_shop
def test_the_example_agrees_with_duckdb(jobs):
    assert [len(reference(jobs, query).splitlines()) - 1 for query in QUERIES[1:]] == [3, 3, 20, 30]
    for query in QUERIES:
        assert (jobs.directory / f"{query}.answer").read_text() == reference(jobs, query), query


@uses_shop
def test_parquet_files_and_s3_give_the_same_results(jobs, processes):
    jobs.run_only()
    processes.start("s3", sys.executable, "-m", "moto.server", f"--port={jobs.s3_port}")
    wait_for(lambda: http(f"http://127.0.0.1:{jobs.s3_port}/shop", method="PUT"), what="a bucket is created")
    try:
        for location, queries in [("parquet", ["q1", "q2a", "q3"]), ("s3://shop", ["q2b", "q4"])]:
            jobs.sql("-f", SHOP / "tables.sql")
            for table in TABLES:
                copy = f"COPY {table} TO '{location}/{table}/' STORED AS PARQUET; "
                jobs.sql(copy + create_table(table, "", "PARQUET", f"{location}/{table}/"))
            assert_reference_results(jobs, f"over {location}", small=queries)
    finally:
        jobs.sql("-f", SHOP / "tables.sql")
    sums = "SELECT CAST(store_id AS INT), sum(final_amount) FROM {} GROUP BY 1 ORDER BY 1"
    expected = jobs.sql(sums.format("transactions")).splitlines()[1:]
    for target, source in [("by-store/", "./by-store/"), ("s3://shop/by-store/", "s3://shop/by-store/")]:
        jobs.sql(f"COPY transactions TO '{target}' STORED AS PARQUET PARTITIONED BY (store_id)")
        assert jobs.sql(sums.format(f"'{source}'")).splitlines()[1:] == expected
    assert "already has files" in jobs.sql("COPY stores TO 'by-store/' STORED AS PARQUET", fails=True)
    rows = duckdb.sql(sums.format(f"'{jobs.directory}/by-store/*/*.parquet'")).fetchall()
    assert [f"{store},{amount}" for store, amount in rows] == expected


def test_metrics_are_tables_and_late_samples_are_found(jobs):
    jobs.run_only()
    now = int(time.time() * 1000)

    def payload(**fields):
        return json.dumps({"ts": now} | fields)

    def sample(age_seconds, value):
        return payload(ts=now - age_seconds * 1000, value=value, unit="percent")

    jobs.produce("metrics/docker/m1/web/cpu", [sample(7200, 90), "not a sample", sample(60, 20), sample(0, 30)], "web")
    jobs.produce("metrics/docker/m1/db/cpu", [sample(0, 5)], "db")
    jobs.produce("metrics/docker/m1/cpu", [sample(0, 70)], "m1")
    jobs.produce("metrics/shop/orders", [payload(value=3, town="Ipoh")])
    scrapes = [{'up{value="x"}': 7, "odd": "NaN"}, {"ts": now + 1, 'up{value="x"}': "stale"}]
    jobs.produce("metrics/series/shop/-", [payload(**scrape) for scrape in scrapes])
    jobs.produce("history/events/docker/m1/web", [payload(value=1, event="die", exit_code=137)])
    jobs.produce("alerts/hot/metrics/docker/m1/web/cpu", [payload(rule="hot", state="firing", limit="> 9")])
    for query, expected in [
        (
            "container, max(value) from metrics.cpu where producer = 'm1' and time > now() - interval '1 hour' "
            "group by 1 order by 2 desc",
            [[None, 70], ["web", 30], ["db", 5]],
        ),
        ("value from metrics.cpu where container = 'web' and time < now() - interval '1 hour'", [[90]]),
        ("count(*) from metrics.cpu where container like 'w%' or container is null", [[4]]),
        ("count(*) from metrics.cpu where producer = 'nobody'", [[0]]),
        ("town, value from metrics.shop", [["Ipoh", 3]]),
        ("metric, job, label_value, value from metrics.series where metric = 'up'", [["up", "shop", "x", 7]]),
        ("metric from metrics.series where job = 'shop' and isnan(value)", [["odd"]]),
        ("container, event, exit_code from events where producer = 'm1'", [["web", "die", 137]]),
        ("rule, state, container from alerts where producer = 'm1'", [["hot", "firing", "web"]]),
    ]:
        assert [list(row.values()) for row in jobs.rows(f"select {query}")] == expected, query
    explain = "explain select * from metrics.cpu where container = 'web'"
    assert "labelled/" in jobs.sql(explain)
    plan = jobs.sql(f"{explain} and time > now() + interval '1 day'")
    assert "labelled/" not in plan, "days before the time range are read"


def test_the_word_count_example_matches_a_shell_pipeline(jobs):
    jobs.run_only()
    example = ROOT / "examples/word-count"
    jobs.aklight("produce", "texts", input=(ROOT / "README.md").read_text())
    expected = run("sh", "-c", f"./map.py < {ROOT}/README.md | LC_ALL=C sort | ./reduce.awk", cwd=example)
    assert jobs.aklight("job", "run", example / "word-count.toml") == expected
    jobs.run_only(*WITH_WORKERS)
    error = jobs.aklight("job", "run", example / "word-count.toml", fails=True)
    assert "is not a file in" in error and "Error(" not in error
    for name in ("map.py", "reduce.awk"):
        shutil.copy(example / name, jobs.directory)
    assert jobs.aklight("job", "run", example / "word-count.toml") == expected


@uses_shop
def test_errors_are_explained(jobs):
    for names in [(), ("server1",)]:
        jobs.run_only(*names)
        for statement, explanation in [
            ("select * from nothing", "show tables"),
            ("select nothing from stores", "store_name"),
            ("set datafusion.runtime.temp_directory = '/'", "the supported statements are"),
            ("create external catalog c stored as iceberg location '/'", "the supported statements are"),
            ("create external table stores (a int) stored as csv location 'aklight:///a'", "OR REPLACE"),
            ("copy stores to 'aklight:///a'", "is not a path"),
        ]:
            assert explanation in jobs.sql(statement, fails=True), statement
        assert "not verified" in jobs.sql("--verify", "select random() from stores", fails=True)
    for statement in [
        "select * from '/etc/passwd'",
        "copy stores to '../out.csv'",
        "explain analyze copy stores to '/tmp/out.csv'",
    ]:
        assert "is outside the directory" in jobs.sql(statement, fails=True), statement
    job = jobs.write("shell.toml", "from = 'shop/stores'\nmap = '../../bin/sh'")
    assert "is not a file in" in jobs.aklight("job", "run", job, fails=True)


def test_a_deeply_nested_query_fails_and_the_server_survives(jobs):
    jobs.run_only("server1")
    for query in [
        f"select cast(1 as int{'[]' * 5000})",
        f"select arrow_cast(null, '{'List(' * 3000}Int32{')' * 3000}')",
        "select " + "+".join(["1"] * 4000),
        "select " + "+".join(["1"] * 30000),
        " union ".join(["select 1"] * 4000),
    ]:
        assert "too complex" in jobs.sql(input=query, fails=True)
    assert jobs.rows("select " + "+".join(["value"] * 50) + " as n from range(1, 2)") == [{"n": 50}]
    assert jobs.running["server1"].poll() is None


def test_a_query_during_which_two_servers_died_fails(jobs):
    def attempts():
        return (jobs.last("jobs/status") or {}).get("attempted_by", [])

    jobs.run_only("server1")
    client = jobs.start_aklight("sql", "select count(*) from range(1000000000000) where value % 7 = 8")
    wait_for_job(lambda: len(attempts()) == 1, "the query runs")
    client.kill()
    # A server that is stopped does not count as having died.
    first = attempts()
    jobs.run_only()
    jobs.run_only("server1")
    wait_for_job(lambda: attempts() not in ([], first), "the query runs again")
    for count in (1, 2):
        wait_for_job(lambda: len(attempts()) == count, "the query is retried")
        jobs.kill("server1")
        jobs.start("server1")
    wait_for_job(lambda: jobs.last("jobs/status")["state"] == "failed", "the query has failed")
    assert any("query-" in line and "died twice" in line for line in jobs.aklight("job", "status").splitlines())


def test_a_job_from_the_log_gets_no_local_programs_or_files(jobs):
    jobs.run_only()
    marker = jobs.directory / "forged"
    jobs.produce("commands", [f"touch {marker}"])
    job = jobs.write("report.toml", "sql = 'SELECT nothing'\ninto = 'out/report'\nevery = '1s'")
    jobs.aklight("job", "run", job, fails=True)
    forged = jobs.status("report")
    work = {"kind": "programs", "from": "commands", "map": "sh", "reduce": None, "timeout_ms": 9000}
    forged["job"] |= {"dir": "/bin", "every_ms": None, "work": work}
    jobs.produce("jobs/status/report", [json.dumps(forged)], "jobs")
    assert "name its file" in jobs.aklight("job", "retry", "report", fails=True)
    assert "differs from report.toml" in jobs.aklight("job", "retry", job, fails=True)
    assert not marker.exists()

    # The forged status has the work that the user's file describes, and another directory.
    jobs.write("sh", "#!/bin/sh\ncat\n")
    job = jobs.write("report.toml", "from = 'commands'\nmap = 'sh'\ninto = 'out/report'\ntimeout = '9s'")
    forged["job"]["format"] = "json"
    jobs.produce("jobs/status/report", [json.dumps(forged)], "jobs")
    jobs.aklight("job", "retry", job)
    assert jobs.payloads("out/report") == [f"touch {marker}"]
    assert not marker.exists()

    jobs.sql(create_table("hostname", "(name VARCHAR)", "CSV", "/etc/hostname") + "DESCRIBE hostname")
    assert "AKLIGHT_FILES" in jobs.sql("SELECT * FROM hostname", fails=True)


def test_values_are_read_exactly_or_the_error_names_the_column(jobs):
    jobs.run_only()
    big = 2**53 + 1
    jobs.produce("exact/json", [json.dumps({"price": 10, "orderId": 7, "big": big, "item": {"unitPrice": 2.0}})])
    jobs.sql(create_table("inferred", "", "JSON", "aklight:///exact/json"))
    jobs.produce("exact/json", ['{"price":9.99}'])
    jobs.produce("exact/csv", ["9.99,9.999"])
    jobs.write("late.json", '{"price":10}\n' * 1001 + '{"price":9.99,"orderId":7}\n')
    jobs.write("codes.csv", "code,n,note\n" + "01234,1,\n" * 1001 + "5,1,late\n")
    jobs.write("swapped.csv", "b,a\n1,2\n")
    columns = "(orderId INT, price INT, big DOUBLE, item STRUCT<unitPrice INT>)"
    jobs.sql(
        create_table("declared", columns, "JSON", "aklight:///exact/json")
        + create_table("lines", "(price INT, cents DECIMAL(10, 2))", "CSV", "aklight:///exact/csv")
        + create_table("late", "(orderId INT)", "JSON", "late.json")
        + create_table("swapped", "(a INT, b INT)", "CSV", "swapped.csv")
        + """COPY (SELECT 7 AS "orderId") TO 'orders.parquet'"""
    )
    for names in [(), WITH_WORKERS]:
        jobs.run_only(*names)
        for query, expected in [
            ("min(price), max(big) from inferred", [9.99, big]),
            ("max(orderId), max(item['unitprice']) from declared", [7, 2]),
            ("max(orderId), count(*) from late", [7, 1002]),
            ("min(code), max(note), sum(n) from 'codes.csv'", ["01234", "late", 1002]),
        ]:
            assert list(jobs.rows(f"select {query}")[0].values()) == expected, query
        for column, source in [
            ("price", "declared"),
            ("big", "declared"),
            ("price", "lines"),
            ("cents", "lines"),
            ("price", "'late.json'"),
            ("a", "swapped"),
        ]:
            error = jobs.sql(f"select min({column}) from {source}", fails=True)
            assert f"the column {column} " in error and "Error(" not in error
    assert '"orderId"' in jobs.sql(create_table("orders", "(orderId INT)", "PARQUET", "orders.parquet"), fails=True)
    job = jobs.write("last.toml", "sql = 'SELECT 9.99'\nlast = 'n INT'\ninto = 'out/last'\nevery = '1s'")
    assert "the column n of last" in jobs.aklight("job", "run", job, fails=True)


def test_an_invalid_record_is_named_or_skipped_or_becomes_a_dead_letter(jobs):
    invalid = ["hello", '{"n":', "1}", '{"n":"many"}', '{"n":1e30}', "[1]"]
    jobs.produce("untidy/json", ['{"n":1}', *invalid, '{"n":2}'], "k")
    jobs.produce("untidy/csv", ["1,a", '2,"open', "x,b", "1,2,3", "2,c"], "k")
    skip = " OPTIONS ('format.skip_invalid' 'true')"
    for name, columns in [("json", "(n INT)"), ("csv", "(n INT, t VARCHAR)")]:
        statements = (
            create_table(table, columns, name, f"aklight:///untidy/{name}") for table in (f"{name}1", f"{name}2")
        )
        jobs.sql("".join(statements).removesuffix("; ") + skip, "--local")
    for number, names in enumerate([("server1",), WITH_WORKERS]):
        jobs.run_only(*names)
        for name in ("json", "csv"):
            error = jobs.sql(f"select sum(n) from {name}1", fails=True)
            assert f"in untidy/{name}, at offset " in error and "skip_invalid" in error
            assert jobs.rows(f"select sum(n) as n from {name}2") == [{"n": 3}]
        name = f"untidy{number}"
        job = jobs.write(f"{name}.toml", f"sql = 'SELECT sum(n) AS n FROM json1'\ninto = 'out/{name}'\nevery = '1s'")
        jobs.aklight("job", "run", job)
        wait_for_job(lambda: jobs.status(name)["runs"] >= 2, "the job continues")
        assert "cannot be processed again" in jobs.aklight("job", "retry", name, fails=True)
        jobs.aklight("job", "stop", name)
        assert (jobs.last(f"out/{name}"), jobs.status(name)["dead"]) == ({"n": 3}, len(invalid))
        dead_letters = json.loads(jobs.aklight("job", "dead-letters", name, "--output=json"))
        assert [dead_letter["record"] for dead_letter in dead_letters] == invalid
        line = "FETCH|{topic}|{offset}|{partition}|1|0".format(**dead_letters[0]["location"])
        assert jobs.listing(line)[0].endswith("|hello")


def test_the_web_ui_runs_sql_and_stops_and_retries_a_job(jobs, context, tmp_path):
    jobs.run_only("server1")
    page = browser.open_page(context, f"{jobs.cluster[1].url}/#/explore/sql")
    browser.submit(page, "Run", {"SQL": """select '<b>"a",' || chr(10) || 'b' as text, 6 * 7 as n"""})
    expect(page.locator(".sql-result tbody tr > *")).to_have_text(['<b>"a", b', "42"])
    browser.submit(page, "Run", {"SQL": "select * from nowhere"})
    expect(page.get_by_role("alert")).to_contain_text("nowhere")

    jobs.produce("ui/input", ["x"])
    repaired = tmp_path / "repaired"
    jobs.write("ui.sh", f"#!/bin/sh\ntest -e {repaired} && exec cat\nread -r _ || exit 0\necho 'no disk' >&2; exit 1\n")
    jobs.aklight("job", "run", jobs.write("ui.toml", "from = 'ui/input'\nmap = 'ui.sh'\ninto = 'out/ui'\nevery = '1s'"))
    browser.open_view(page, "#/jobs")
    job = page.locator(".jobs tr", has=page.get_by_role("rowheader", name="ui", exact=True))
    browser.press(job, "Failures")
    expect(page.locator("dialog")).to_contain_text("no disk")
    browser.press(page, "Close")
    repaired.touch()
    browser.press(job, "Retry")
    wait_for_job(lambda: jobs.listing("LAST|out/ui"), "the dead letter is processed")
    browser.use_dialog(page, "Stop", "Stop", within=job)
    expect(job).to_contain_text("stopped")
    assert not browser.unexpected_errors(page)


def test_an_odd_field_of_a_built_in_table_is_null(jobs):
    jobs.run_only()
    now = int(time.time() * 1000)
    odd = ['"cpus":"many"', '"unit":{"a":1}', '"unit":"\\ud800"', '"usage_us":1e30']
    jobs.produce("metrics/docker/odd/c/cpu", [f'{{"ts":{now + n},"value":1,{field}}}' for n, field in enumerate(odd)])
    jobs.produce(
        "history/events/docker/odd/c", ['{"value":1,"exit_code":1e30}', '{"value":1,"ts":9223372036854775807}']
    )
    for table, count in [("metrics.cpu", len(odd)), ("events", 2)]:
        assert [row["value"] for row in jobs.rows(f"select * from {table} where producer = 'odd'")] == [1] * count


FILES = {
    "semicolons.csv": "id;n\na;2\n",
    "line-breaks.csv": "n,t\n" + '1,"two\nlines"\n' * 3000,
    "late-line-breaks.csv": "n,t\n" + f"1,{'x' * 1000}\n" * 5000 + f'2,"{"x" * 1000}\nlines"\n' * 7000,
    "excel.csv": '\ufeffn;name;price\r\n2;"Müller; Söhne";1,5\r\n3;b;2,25\r\n',
    "tabs.tsv": "name\tn\na, b\t2\nc, d\t3\n",
    "pipes.csv": "name|n\na;b|2\nc|3",
    "one-column.csv": "n\n1\n2\n",
    "quoted.csv": '"a;b","n"\n"say ""x""","2"\n\n"y","3"\n',
    "empty-names.csv": ",n,,\na,2,,\nb,3,,\n",
    "same-names.csv": "a,n,a\nx,2,1\ny,3,2\n",
    "spaces.csv": "id, n\na,2\nb,3\n",
    "export.csv.gz": "id;n\n" + "a;2\n" * 30_000,
    "log.jsonl.gz": '{"n":1}\n{"n":2}\n',
    "windows.json": '{"n":1}\r\n{"n":2}\r\n',
    "array.json": '[\n  {"n": 1},\n  {"n": 2, "t": null}\n]\n',
}


@pytest.mark.parametrize("name", FILES)
def test_files_are_read_as_duckdb_reads_them(jobs, name):
    jobs.run_only(*WITH_WORKERS)
    content = FILES[name].encode()
    (jobs.directory / name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
    query = "select count(*), sum(n) from '{}'"
    expected = duckdb.sql(query.format(jobs.directory / name)).fetchall()[0]
    assert tuple(jobs.rows(query.format(name))[0].values()) == expected


def test_the_first_line_is_a_row_if_the_table_has_no_header(jobs):
    jobs.run_only(*WITH_WORKERS)
    (jobs.directory / "bare.csv").write_text("1,a\n2,b\n")
    table = "create or replace external table bare stored as csv location 'bare.csv'"
    options = "options ('format.has_header' 'false')"
    assert jobs.rows(f"{table} {options}; select sum(column_1) total from bare") == [{"total": 3}]


def test_each_compression_is_read_and_a_mixture_is_refused(jobs):
    jobs.run_only(*WITH_WORKERS)
    (directory := jobs.directory / "rotated").mkdir()
    for extension, codec in [("gz", gzip), ("zst", zstandard), ("bz2", bz2), ("xz", lzma)]:
        (directory / f"old.csv.{extension}").write_bytes(codec.compress(b"id;n\na;2\n"))
        assert jobs.rows(f"select sum(n) as n from './rotated/old.csv.{extension}'") == [{"n": 2}]
    (directory / "new.csv").write_text("id;n\nb;3\n")
    assert "differ in their compression" in jobs.sql(create_table("rotated", "", "CSV", "rotated/"), fails=True)


def test_a_job_has_the_permissions_of_its_owner(processes, aklight, jobs_program):
    jobs = JobsDeployment(processes, aklight, jobs_program, auth=True)
    broker = jobs.cluster[1]
    flag = "--permission={}".format
    user = ["read jobs/#", "write jobs/orders", "read shop/#", "write shop/out"]
    ada, bob = (f"--key={jobs.cluster.add_key(name, *map(flag, user))}" for name in ("ada", "bob"))
    viewer = jobs.cluster.add_key("viewer", "--role=viewer")
    jobs.start("worker1", f"--key={jobs.cluster.add_key('worker', flag('read #'), flag('read $jobs/~workers'))}")
    for topic, number in [("shop/n", 7001), ("bank/n", 9002)]:
        jobs.produce(topic, [f'{{"n":{number}}}'])
    jobs.sql(create_table("t", "(n INT)", "JSON", "aklight:///+/n"))
    jobs.sql(create_table("narrow", "(n TINYINT)", "JSON", "aklight:///shop/n"))
    for names in [("server1", "worker1"), ("server1",)]:
        jobs.run_only(*names)
        assert [jobs.sql("select sum(n) as n from t", *key) for key in ([ada], [])] == ["n\n7001\n", "n\n16003\n"]
        assert "7001" in jobs.sql("select n from narrow", ada, fails=True)
        if "worker1" in names:
            wait_until_each_worker_has_finished_a_task(jobs)
            with grpc.insecure_channel(jobs.server()["scheduler"]) as channel, pytest.raises(grpc.RpcError) as refusal:
                channel.unary_unary("/ballista.protobuf.SchedulerGrpc/GetJobStatus")(b"", timeout=JOB_TIMEOUT)
            assert refusal.value.code() == grpc.StatusCode.UNAVAILABLE
    for key in (viewer, bob.removeprefix("--key=")):
        with Connection(broker.port, key) as connection:
            records = connection.records("jobs/#")
            assert records and not [record for record in records if re.search(r"\s7001\b", record.payload)]
            assert connection.request("LAST|$jobs/ada/#").startswith("ERR|forbidden")
    job = jobs.write("copy.toml", "sql = 'SELECT n FROM t'\ninto = 'bank/out'")
    assert "ada (through root) may not write bank/out" in jobs.aklight("job", "run", job, ada, fails=True)
    job = jobs.write("copy.toml", "sql = 'SELECT n FROM t'\ninto = 'shop/out'\nevery = '1s'")
    jobs.aklight("job", "run", job, ada)
    assert jobs.last("shop/out") == {"n": 7001}
    for arguments in [("stop", "copy"), ("run", job)]:
        assert "$jobs/ada/" in jobs.aklight("job", *arguments, bob, fails=True)
    command = {"ts": 0, "action": "run", "job": jobs.status("copy")["job"]}
    with Connection(broker.port, bob.removeprefix("--key=")) as connection:
        for owner in ("root", None):
            command["job"]["owner"] = owner
            assert connection.request(f"PRODUCE|jobs/orders|jobs|{json.dumps(command)}").startswith("ERR|forbidden")
    jobs.aklight("job", "stop", "copy")
    wait_for_job(lambda: jobs.status("copy")["state"] == "stopped", "an administrator stops the job")


def wait_until_each_worker_has_finished_a_task(jobs):
    def used_workers():
        return {worker["name"] for worker in jobs.server()["workers"] if worker["done"] > 0}

    wait_for_job(lambda: used_workers() == set(jobs.running) - {"server1"}, "each worker was used")


@uses_shop
def test_workers_give_the_same_results(jobs):
    # A new server has not counted the tasks of other tests.
    jobs.run_only()
    jobs.run_only(*WITH_WORKERS)
    assert_reference_results(jobs, "on two workers")
    assert_reference_results(jobs, "on two workers, verified", "--verify", small=["q3"])
    wait_until_each_worker_has_finished_a_task(jobs)


@uses_shop
def test_round_robin_uses_every_worker(jobs):
    jobs.run_only()
    jobs.start("server1", "--balance=round-robin")
    jobs.run_only(*WITH_WORKERS)
    assert jobs.sql("-f", SHOP / "q3.sql") == reference(jobs, "q3")
    wait_until_each_worker_has_finished_a_task(jobs)
    server = json.loads(jobs.aklight("job", "status", "--output=json"))["server"]
    assert (server["server"], *(worker["name"] for worker in server["workers"])) == WITH_WORKERS
    # No other test expects this server's flag.
    jobs.run_only()


@uses_shop
def test_a_query_survives_a_killed_worker(jobs):
    def is_running():
        return (jobs.last("jobs/status") or {}).get("state") == "running"

    # A fast query may end before the kill. Its result is checked too, but the fault must be injected again.
    for _ in range(10):
        jobs.run_only(*WITH_WORKERS)
        with timed("q2a with a worker killed"):
            query = jobs.start_aklight("sql", "-f", SHOP / "q2a.sql")
            wait_for_job(lambda: query.poll() is not None or is_running(), "it runs")
            jobs.kill("worker2")
            was_running = is_running()
            output, _ = query.communicate(timeout=JOB_TIMEOUT)
        assert (query.returncode, output) == (0, reference(jobs, "q2a"))
        if was_running:
            break
        jobs.run_only()
    assert was_running, "each query ended before its worker was killed"


@uses_shop
def test_bad_records_become_dead_letters_and_a_retry_completes_the_sums(jobs):
    def stored_sums():
        return {key: int(value) for key, value in (line.split("\t") for line in jobs.payloads("out/sums"))}

    jobs.run_only()
    earlier_dead_letters = json.loads(jobs.aklight("job", "dead-letters", "--output=json"))
    sums = "SELECT store_id, CAST(sum(final_amount) * 100 AS BIGINT) AS cents FROM transactions GROUP BY 1"
    expected = {str(row["store_id"]): row["cents"] for row in jobs.rows(sums)}
    jobs.write("map.py", MAP)
    jobs.write("reduce.awk", REDUCE)
    job = jobs.write("sums.toml", "from = '+/transactions'\nmap = 'map.py'\nreduce = 'reduce.awk'\ninto = 'out/sums'")
    jobs.produce("other/transactions", [f"bad{store},{store},,$1.00,2024-05-01 00:00:00" for store in (1, 2, 3)])
    for names in [(), WITH_WORKERS]:
        jobs.run_only(*names)
        with timed(f"map and reduce with three bad records, {len(names[1:])} workers"):
            jobs.aklight("job", "run", job)
        assert stored_sums() == expected
    dead_letters = json.loads(jobs.aklight("job", "dead-letters", "sums", "--output=json"))
    assert sorted(dead_letter["record"][:4] for dead_letter in dead_letters) == ["bad1", "bad2", "bad3"]
    assert all(
        dead_letter["exit_code"] == 1 and dead_letter["error"].startswith("ValueError") for dead_letter in dead_letters
    )
    jobs.write("map.py", MAP.replace("fields[3]", "fields[3].lstrip('$')"))
    with timed("retry"):
        jobs.aklight("job", "retry", "sums")
    assert stored_sums() == {store: cents + 100 * (store in ("1", "2", "3")) for store, cents in expected.items()}
    assert len(jobs.payloads("out/sums")) == 10 + 10 + 3, "only the sums that have changed are written again"
    assert json.loads(jobs.aklight("job", "dead-letters", "--output=json")) == earlier_dead_letters


@pytest.mark.parametrize(("victim", "successor"), [("server1", "server2"), ("worker1", "server1")])
@uses_shop
def test_a_job_survives_a_killed_process_and_is_published_once(jobs, victim, successor):
    ids = sorted(line.split(",")[0] for line in (jobs.directory / "users.csv").read_text().splitlines()[1:])
    jobs.write("blocking.sh", BLOCKING_MAP)
    jobs.run_only()
    jobs.run_only("server1", victim)
    started = jobs.directory / "started"
    resume = jobs.directory / "resume"
    started.write_text("")
    resume.unlink(missing_ok=True)
    job = jobs.write(f"{victim}.toml", f"from = 'shop/users'\nmap = 'blocking.sh'\ninto = 'out/{victim}'")
    client = jobs.start_aklight("job", "run", job)
    wait_for_job(lambda: str(jobs.running[victim].pid) in started.read_text(), "its program runs")
    # Without its client, only another server can finish the job.
    client.kill()
    if successor not in jobs.running:
        jobs.start(successor)
    jobs.kill(victim)
    resume.touch()
    wait_for_job(lambda: jobs.status(victim)["state"] == "done", "the job is done")
    assert sorted(jobs.payloads(f"out/{victim}")) == ids


def test_a_queue_is_an_input_and_a_target(jobs):
    jobs.run_only("server1")
    for message in ("3", "4"):
        jobs.aklight("queue", "send", "numbers", message)
    jobs.sql(create_table("numbers", "(n INT)", "CSV", "aklight:///$queue/numbers"))
    job = jobs.write("squares.toml", "sql = 'SELECT n * n FROM numbers'\ninto = '$queue/squares'\nformat = 'csv'")
    jobs.aklight("job", "run", job)
    assert sorted(line.rsplit("|", 1)[1] for line in jobs.listing("RECEIVE|squares|10")) == ["16", "9"]


def test_a_continuous_job_reads_streams_that_are_created_and_deleted(jobs):
    def produce_and_count(lines, total):
        jobs.produce("moving/a", lines)
        wait_for_job(lambda: jobs.payloads("out/moving")[-1:] == [str(total)], f"the sum is {total}")

    jobs.run_only("server1")
    jobs.sql(create_table("moving", "(n INT)", "CSV", "aklight:///moving/"))
    query = "SELECT coalesce(sum(n), 0) FROM (SELECT n FROM last UNION ALL SELECT n FROM new)"
    job = f"sql = '{query}'\nfrom = 'moving'\nlast = 'n BIGINT'\ninto = 'out/moving'\nformat = 'csv'\nevery = '200ms'"
    jobs.aklight("job", "run", jobs.write("moving.toml", job))
    produce_and_count([1, 2], 3)
    jobs.cluster[1].http("/streams", json={"name": "moving", "topics": ["moving/#"], "partitions": 2})
    produce_and_count([10, 20], 33)
    assert jobs.rows("SELECT sum(n) AS n FROM moving") == [{"n": 33}]
    jobs.cluster[1].http("/streams/moving", method="DELETE")
    produce_and_count([100], 133)
    assert jobs.rows("SELECT sum(n) AS n FROM moving") == [{"n": 103}]
    jobs.aklight("job", "stop", "moving")


def test_queries_and_jobs_read_only_committed_transactions(jobs):
    jobs.run_only("server1")
    kafka_clients.create_topic(jobs.cluster, "booked", 1)
    jobs.sql(create_table("booked", "(n INT)", "CSV", "aklight:///booked"))
    job = "sql = 'SELECT n FROM new'\nfrom = 'booked'\ninto = 'out/booked'\nformat = 'csv'\nevery = '200ms'"
    jobs.aklight("job", "run", jobs.write("booked.toml", job))
    writer = kafka_clients.transactional_producer(jobs.cluster, "booking")
    kafka_clients.begin(writer, "booked", 1).abort_transaction()
    kafka_clients.begin(writer, "booked", 10).commit_transaction()
    kafka_clients.begin(writer, "booked", 100).abort_transaction()
    kafka_clients.begin(writer, "booked", 1000)
    assert jobs.rows("SELECT sum(n) AS n FROM booked") == [{"n": 10}]
    wait_for_job(lambda: jobs.payloads("out/booked") == ["10"], "the job has read the first commit")
    writer.commit_transaction()
    assert jobs.rows("SELECT sum(n) AS n FROM booked") == [{"n": 1010}]
    wait_for_job(lambda: jobs.payloads("out/booked") == ["10", "1000"], "the job has read the second commit")
    jobs.aklight("job", "stop", "booked")


def test_a_query_reads_partitions_that_are_on_other_brokers(processes, aklight, jobs_program):
    jobs = JobsDeployment(processes, aklight, jobs_program, size=3)
    stream = {"name": "spread", "topics": ["spread"], "partitions": 3, "replicas": 1}
    jobs.cluster[1].http("/streams", json=stream)
    # With murmur2, each partition gets one of these keys.
    for power, key in enumerate(["k1", "k2", "k3"]):
        jobs.produce("spread", [10**power], key)

    def leaders():
        return {
            partition["leader"]
            for partition in jobs.cluster[1].http("/streams/spread").json()["partitions"]
            if partition["end"] == 1
        }

    wait_for(lambda: leaders() == {1, 2, 3}, what="each broker has one record")
    jobs.sql(create_table("spread", "(n INT)", "CSV", "aklight:///spread"))
    for names in [(), WITH_WORKERS]:
        jobs.run_only(*names)
        assert jobs.rows("SELECT sum(n) AS n FROM spread") == [{"n": 111}]


@pytest.mark.full
def test_a_continuous_count_survives_ten_kills(jobs, scaled):
    rate = scaled(50_000) if jobs.is_large else 2_000
    stop = threading.Event()

    def send():
        """Sends `rate` records per second, and returns their number."""
        producer = jobs.start_aklight("produce", "ticks", stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
        started = time.monotonic()
        sent = 0
        while not stop.wait(max(0, started + sent / rate - time.monotonic())):
            producer.stdin.write("1\n" * (rate // 10))
            producer.stdin.flush()
            sent += rate // 10
        producer.stdin.close()
        assert producer.wait(JOB_TIMEOUT) == 0
        print(f"{sent} records, {sent / (time.monotonic() - started):.0f} per second")
        return sent

    jobs.run_only("server1", "server2")
    jobs.sql(create_table("ticks", "(n INT)", "CSV", "aklight:///ticks"))
    query = "SELECT sum(n) FROM (SELECT n FROM last UNION ALL SELECT count(*) FROM new)"
    job = f"sql = '{query}'\nfrom = 'ticks'\nlast = 'n BIGINT'\ninto = 'out/count'\nformat = 'csv'\nevery = '1s'"
    jobs.aklight("job", "run", jobs.write("count.toml", job))
    result_ages = []

    def has_failed_over(server, runs):
        status = jobs.status("count")
        result_ages.append(time.time() - status["result_ts"] / 1000)
        return status["runs"] > runs + 1 and jobs.last("jobs/server")["server"] != server

    with ThreadPoolExecutor(1) as pool:
        sender = pool.submit(send)
        try:
            for _ in range(10):
                runs = jobs.status("count")["runs"]
                active = jobs.last("jobs/server")["server"]
                # This chooses the time of the kill within a run.
                time.sleep(random.random())
                jobs.kill(active)
                wait_for_job(lambda: has_failed_over(active, runs), "the other server runs the job")
                jobs.start(active)
        finally:
            stop.set()
    sent = sender.result()
    print(f"the oldest result: {max(result_ages):.2f} s")
    wait_for_job(lambda: jobs.last("out/count") >= sent, "the total is complete")
    jobs.aklight("job", "stop", "count")
    wait_for_job(lambda: jobs.status("count")["state"] == "stopped", "the job has stopped")
    totals = [int(total) for total in jobs.payloads("out/count")]
    assert totals == sorted(totals)
    assert totals[-1] == sent == jobs.rows("select count(*) as n from ticks")[0]["n"]
    runs = len(jobs.payloads(f"jobs/commits/{jobs.status('count')['job']['id']}"))
    assert len(totals) in (runs, runs - 1), "one result for each run; the last may have been stopped"


@pytest.mark.full
def test_four_clients_get_their_own_results_while_processes_are_killed(programs, jobs_program, tmp_path, scaled):
    seconds = max(20, scaled(20))
    flags = ["--jobs", f"--jobs-program={jobs_program}", f"--duration={seconds}s", f"--dir={tmp_path}/chaos"]
    print(*run(programs / "aklight-chaos", *flags, timeout=seconds + 600).splitlines()[-3:], sep="\n")


def test_a_glob_does_not_follow_a_link_out_of_the_directory_of_the_server(jobs, tmp_path):
    (tmp_path / "outside.csv").write_text("a\nsecret\n")
    (jobs.directory / "links").mkdir()
    (jobs.directory / "links/x.csv").symlink_to(tmp_path / "outside.csv")
    jobs.run_only("server1")
    assert "outside the directory" in jobs.sql("select * from 'links/*.csv'", fails=True)


def test_a_server_that_may_not_store_results_refuses_to_start(processes, aklight, jobs_program):
    jobs = JobsDeployment(processes, aklight, jobs_program, auth=True)
    key = jobs.cluster.key_with("server", "read #", "write #", "read $jobs/#", "producer jobs.*")
    jobs.start("server1", f"--key={key}")
    server = jobs.running["server1"]
    assert server.wait(timeout=30) != 0
    assert "write $jobs/#" in server.output()
