"""Checks the promise of compatibility in docs/guarantees.md, with what each release has left in tests/fixtures.

`pytest tests/e2e/test_released_formats.py -k write --write-fixtures` adds the fixtures of the current version.
"""

import json
import re
import shutil
import tarfile
import time
import tomllib

import pytest
from confluent_kafka import TopicPartition

from support import ROOT, TIMEOUT, Cluster, kafka_clients, run, wait_for
from support.logs import Line, stdout, texts, write_lines
from support.prometheus import api, remote_write

FIXTURES = ROOT / "tests/fixtures/releases"
RELEASES = sorted(path.name for path in FIXTURES.glob("*"))
OPENAPI = ROOT / "crates/http/openapi.json"

# The fixtures are read for years, so nothing in them may expire.
BROKER_FLAGS = ["--retention=100y", "--series-retention=100y", "--consumer-expiry=0"]
DAY_MS = 86_400_000
CENTURY_MS = 36_500 * DAY_MS
ORDERS = [f"order {number}" for number in range(100)]
UNUSED_ADDRESS = "127.0.0.1:1"
PASSWORD = "a password of ada"


def new_cluster(processes, aklight):
    return Cluster(processes, aklight, 1, *BROKER_FLAGS, auth=True, kafka=True, mqtt=True)


def client(cluster, *arguments):
    return run(
        cluster.program, *arguments, f"--brokers={cluster.addresses}", f"--cluster-secret-file={cluster.secret_file}"
    )


def mosquitto(program, cluster, *flags):
    return run(program, "-p", cluster[1].mqtt_port, "-u", "root", "-P", cluster.key, "-q", 1, *flags, timeout=TIMEOUT)


def start_producer(cluster, brokers):
    flags = [f"--brokers={brokers}", f"--spool-dir={cluster.directory}/spool", "--id=nas", "--docker=off"]
    return cluster.processes.start("producer", cluster.program, "producer", *flags, env={"AKLIGHT_KEY": cluster.key})


def list_options():
    """Returns a line for each command, flag and variable of the generated reference."""
    options = set()
    for page in ("cli.md", "settings.md"):
        text = (ROOT / "docs/reference" / page).read_text()
        for command, section in re.findall(r"(?ms)^##+ ([^\n]+)(.*?)(?=^##|\Z)", text):
            first_cells = " ".join(re.findall(r"(?m)^\| (.*?) \| ", section))
            names = re.findall(r"`(--?[\w-]+|[A-Z_0-9]+)", first_cells)
            options |= {command, *(f"{command}: {name}" for name in names)}
    return options


def list_api(document):
    """Returns a line for each route, parameter and field of an OpenAPI document."""
    items = set()
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            names = [parameter["name"] for parameter in operation.get("parameters", [])]
            items |= {f"{method.upper()} {path}", *(f"{method.upper()} {path}: {name}" for name in names)}
    for name, schema in document["components"]["schemas"].items():
        items |= {f"{name}.{field}" for field in schema.get("properties", {})}
    return items


def write_records(cluster):
    """Stores records with every protocol, and in every form that the log has."""
    broker = cluster[1]
    login = kafka_clients.login(cluster.key)
    with broker.connect() as connection:
        assert connection.request("REGISTER_PRODUCER|script") == "OK"
        assert connection.request("PRODUCE_ONCE|1|notes/once|k|stored once").startswith("ACK|")

    cluster.add_stream("orders", "orders", 2, retention_ms=CENTURY_MS)
    kafka_clients.produce(cluster, "orders", ORDERS, login | {"compression.type": "zstd", "linger.ms": 100})
    reader = kafka_clients.consumer(cluster, "billing", login)
    reader.commit(offsets=[TopicPartition("orders", 0, 7)], asynchronous=False)
    reader.close()

    cluster.add_stream("ledger", "ledger", retention_ms=CENTURY_MS)
    writer = kafka_clients.transactional_producer(cluster, "bookkeeper")
    kafka_clients.begin(writer, "ledger", "aborted").abort_transaction(TIMEOUT)
    kafka_clients.begin(writer, "ledger", "debit", "credit").commit_transaction(TIMEOUT)

    cluster.add_stream("prices", "prices", cleanup="compact", compaction_lag_ms_max=0)
    for price in ("1", "2"):
        assert broker.request(f"PRODUCE|prices|apple|{price}").startswith("ACK|")

    def is_compacted():
        # Only a segment that is followed by another one is compacted.
        broker.request("PRODUCE|prices|pear|3")
        return [record.payload for record in broker.records("prices") if record.key == "apple"] == ["2"]

    wait_for(is_compacted, interval=1)
    mosquitto("mosquitto_pub", cluster, "--retain", "-t", "garden/gate", "-m", "open")

    for message in ("done", "waiting"):
        client(cluster, "queue", "send", "images", message)
    assert "done" in client(cluster, "queue", "receive", "images")
    write_lines(broker, [Line(stdout("web"), "ERROR no disk")])


def write_samples(cluster, now_ms):
    """Stores one sample in a block, and one that is only in the log."""
    broker = cluster[1]
    remote_write(broker.url, [({"__name__": "sales", "job": "shop"}, [(now_ms - 2 * DAY_MS, 1)])], cluster.key)
    broker.http("/api/series/flush", b"")
    remote_write(broker.url, [({"__name__": "sales", "job": "shop"}, [(now_ms, 2)])], cluster.key)


def write_settings_and_alert(cluster, webhook):
    """Stores accounts, a rule and a channel with its encrypted URL. Leaves a consumer's state with a notified alert."""
    broker = cluster[1]
    cluster.admin("users", "add", "ada", "--with-password", input=PASSWORD)
    broker.http("/settings/rules/full", json={"match": "tank", "fire": "> 80"}, method="PUT")
    broker.http("/settings/channels/hook", json={"type": "webhook", "url": f"http://{UNUSED_ADDRESS}/"}, method="PUT")

    consumer = cluster.start_consumer(f"{webhook.url}/hook", "--id=alerts")
    wait_for(lambda: broker.request('PRODUCE|tank||{"value":90}') and webhook.texts("hook"), interval=1)
    assert consumer.stop() == 0


@pytest.mark.needs_option("write_fixtures")
def test_write_the_fixtures_of_this_version(processes, aklight, webhook):
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    cluster = new_cluster(processes, aklight).start()
    broker = cluster[1]
    now_ms = int(time.time() * 1000)
    wait_for(lambda: broker.http("/streams/log-lines"))
    for stream in ("containers", "series", "log-lines", "audit"):
        cluster.admin("stream", "set", stream, "--retention=100y")

    write_records(cluster)
    write_samples(cluster, now_ms)
    write_settings_and_alert(cluster, webhook)
    facts = {"root_key": cluster.key, "key": cluster.key_with("reader", "read notes/#"), "written_ms": now_ms}

    producer = start_producer(cluster, UNUSED_ADDRESS)
    wait_for(lambda: any(b"/cpu" in path.read_bytes() for path in (cluster.directory / "spool").glob("*.spool")))
    producer.kill()
    facts["spooled_ms"] = int(time.time() * 1000)

    target = FIXTURES / version
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(parents=True)
    client(cluster, "backup", "--cluster", target / "cluster-backup.tar.gz", f"--http={broker.host}:{broker.http_port}")
    run(aklight, "backup", target / "directory-backup.tar.gz", f"--dir={broker.data_dir}")
    assert broker.stop() == 0
    with tarfile.open(target / "directories.tar.gz", "w:gz") as archive:
        for path in (broker.data_dir, cluster.directory / "offsets", cluster.directory / "spool", cluster.secret_file):
            archive.add(path, path.name)

    (target / "facts.json").write_text(json.dumps(facts, indent=2) + "\n")
    for name, lines in {"options.txt": list_options(), "api.txt": list_api(json.loads(OPENAPI.read_text()))}.items():
        (target / name).write_text("".join(f"{line}\n" for line in sorted(lines)))


def start_from(release, source, processes, aklight):
    """Starts a broker of the current version with a release's directories, or with one of its backups."""
    cluster = new_cluster(processes, aklight)
    broker = cluster[1]
    with tarfile.open(FIXTURES / release / "directories.tar.gz") as archive:
        archive.extractall(cluster.directory, filter="data")
    facts = json.loads((FIXTURES / release / "facts.json").read_text())
    cluster.key = facts["root_key"]

    if source != "directories":
        restored = cluster.directory / "restored"
        run(aklight, "restore", FIXTURES / release / f"{source}.tar.gz", f"--dir={restored}")
        broker.data_dir = next(restored.rglob("broker.json")).parent
    return cluster.start(), facts


@pytest.mark.parametrize("source", ["directories", "directory-backup", "cluster-backup"])
@pytest.mark.parametrize("release", RELEASES)
def test_the_data_of_a_release_is_read(release, source, processes, aklight):
    cluster, facts = start_from(release, source, processes, aklight)
    broker = cluster[1]
    login = kafka_clients.login(cluster.key)

    with broker.connect() as connection:
        assert connection.request("REGISTER_PRODUCER|script") == "OK"
        assert connection.request("PRODUCE_ONCE|1|notes/once|k|stored once").startswith("ACK|")
    assert [record.payload for record in broker.records("notes/once")] == ["stored once"]
    assert [record.payload for record in broker.records("ledger")] == ["debit", "credit"]
    assert {record.key: record.payload for record in broker.records("prices")} == {"apple": "2", "pear": "3"}
    assert mosquitto("mosquitto_sub", cluster, "-t", "garden/#", "-C", 1) == "open\n"
    assert "waiting" in client(cluster, "queue", "receive", "images")
    assert texts(broker) == ["ERROR no disk"]

    orders = kafka_clients.kcat(cluster, *kafka_clients.login_flags(cluster.key), "-C", "-t", "orders", "-e")
    assert sorted(orders.splitlines()) == sorted(ORDERS)
    reader = kafka_clients.consumer(cluster, "billing", login)
    assert reader.committed([TopicPartition("orders", 0)], TIMEOUT)[0].offset == 7
    reader.close()

    samples = api(broker.url, "query", key=cluster.key, query="sales[3d]", time=facts["written_ms"] / 1000)
    assert [value for _, value in samples["data"]["result"][0]["values"]] == ["1", "2"]

    assert broker.request("LAST|notes/once", key=facts["key"]).startswith("MESSAGE|")
    assert broker.request("PRODUCE|notes/once||x", key=facts["key"]).startswith("ERR|forbidden")
    broker.http("/auth/login", json={"username": "ada", "password": PASSWORD}, key=None)
    assert "full" in cluster.admin("rules", "list") and "hook" in cluster.admin("channels", "list")


@pytest.mark.parametrize("release", RELEASES)
def test_a_consumer_and_a_producer_continue_with_the_state_of_a_release(release, processes, aklight, webhook):
    cluster, facts = start_from(release, "directories", processes, aklight)
    broker = cluster[1]

    start_producer(cluster, cluster.addresses)
    oldest = wait_for(lambda: broker.records("metrics/docker/nas/cpu"))[0]
    assert json.loads(oldest.payload)["ts"] < facts["spooled_ms"]

    consumer = cluster.start_consumer(f"{webhook.url}/hook", "--id=alerts")
    wait_for(lambda: broker.request('PRODUCE|tank||{"value":10}') and webhook.texts("hook"), interval=1)
    assert "tank is back at 10" in webhook.texts("hook")[0]
    # The consumer has decrypted the URL of the stored channel.
    wait_for(lambda: 'to="hook" reason=the webhook cannot be reached' in consumer.output())
    assert "corrupt" not in consumer.output()


@pytest.mark.parametrize("release", RELEASES)
def test_the_commands_settings_and_routes_of_a_release_still_exist(release):
    current = {"options.txt": list_options(), "api.txt": list_api(json.loads(OPENAPI.read_text()))}
    for name, items in current.items():
        released = (FIXTURES / release / name).read_text().splitlines()
        assert len(released) > 100 and not set(released) - items
