"""The conventions of the command line: contexts, JSON, confirmation, and errors in place of empty results."""

import json
import os
import re
import shlex

import pytest

from support import Cluster, free_port, run, wait_for
from support import sample_data as data
from support.terminal import Terminal

pytestmark = pytest.mark.xdist_group("cli")

# These commands have no result to print: they run until they are stopped.
WITHOUT_JSON = {"serve", "up", "broker", "producer", "work"}
WITHOUT_JSON |= {f"stress-{mode}" for mode in ("cpu", "memory", "spike", "both")}


@pytest.fixture(scope="module")
def cluster(module_processes, aklight):
    return Cluster(module_processes, aklight, auth=True).start()


@pytest.fixture(scope="module")
def cli(cluster):
    """Runs `aklight` without flags, in a context for `cluster`."""
    env = os.environ | {"XDG_CONFIG_HOME": str(cluster.directory / "config")}

    def cli(*arguments, **options):
        return run(cluster.program, *arguments, **{"env": env, "input": ""} | options)

    (cluster.directory / "root.key").write_text(cluster.key)
    addresses = [f"--brokers={cluster.addresses}", f"--http=127.0.0.1:{cluster[1].http_port}"]
    cli("context", "add", "prod", *addresses, "--key-file=root.key", cwd=cluster.directory)
    cli("context", "use", "prod")
    return cli


def test_a_context_is_used_unless_an_address_is_given(cli, cluster):
    cli("context", "add", "down", f"--brokers=127.0.0.1:{free_port()}", "--key=a.b")
    listed = json.loads(cli("context", "list", "-o", "json"))
    assert [(context["name"], context["current"]) for context in listed] == [("down", False), ("prod", True)]
    assert (cluster.directory / "config/aklight/contexts.toml").stat().st_mode & 0o007 == 0
    assert json.loads(cli("query", "1 + 1", "-o", "json"))["result"][1] == "2"
    assert "no broker responds" in cli("fetch", "a", "--context=down", fails=True)
    assert "the contexts are: down, prod" in cli("topics", "--context=stage", fails=True)
    # The key of the context is not sent to an address that a flag names.
    assert "Give a key" in cli("topics", f"--brokers={cluster.addresses}", fails=True)
    assert "Give a key" in cli("keys", f"--http=127.0.0.1:{cluster[1].http_port}", fails=True)


def test_topics_are_created_described_and_deleted(cli):
    cli("topic", "create", "shop/orders", "--partitions=2", "--retention=1d")
    for topic in ("shop/orders", "notes/a"):
        cli("produce", topic, "k", "hello")
    assert cli("topics", "list", "shop/#") == cli("topics", "shop/#")
    topic = json.loads(cli("topics", "describe", "shop/orders", "-o", "json"))
    assert (topic["records"], len(topic["stream"]["partitions"])) == (1, 2)
    record = json.loads(cli("fetch", "shop/orders", "-o", "json"))
    assert record["timestamp"] == topic["newest"]["time"]
    assert "did you mean shop/orders" in cli("fetch", "shop.orders", fails=True)
    assert "shares the partitions" in cli("topics", "delete", "notes/a", fails=True)
    cli("topics", "delete", "shop/orders")
    assert "there is no topic" in cli("topics", "describe", "shop/orders", fails=True)


def test_a_purge_asks_on_a_terminal_and_prints_the_count(cli, cluster, tmp_path):
    cli("queue", "send", "mails", input="a\nb\n")
    assert "did you mean mails" in cli("queue", "receive", "mials", fails=True)
    purge = shlex.join([f"XDG_CONFIG_HOME={cluster.directory}/config", str(cluster.program), "queue", "purge", "mails"])
    with Terminal(tmp_path, f"for n in 1 2; do {purge}; echo status $?; done; {purge} --yes; sleep 1d") as terminal:
        terminal.wait_for(lambda screen: "(messages: 2)? [y/N]" in screen)
        terminal.press("Enter")
        terminal.wait_for(lambda screen: "status 1" in screen and screen.count("[y/N]") == 2)
        assert [message["data"] for message in json.loads(cli("queue", "peek", "mails", "-o", "json"))] == ["a", "b"]
        terminal.press("y", "Enter")
        terminal.wait_for(lambda screen: re.search(r"(?s)from mails: 2.*status 0.*from mails: 0", screen))


def test_settings_are_listed_and_a_wrong_one_is_an_error(cli):
    assert "fire: " in cli("rules", "add", "hot", "--match=oven", "--fire=warm", fails=True)
    cli("rules", "add", "hot", "--expr=up == 0", "--for=5m")
    assert json.loads(cli("rules", "list", "-o", "json"))[0]["value"] == {"expr": "up == 0", "for": "5m"}
    cli("rules", "remove", "hot")
    assert "there is no stored rule" in cli("rules", "remove", "hot", fails=True)
    assert "host: " in cli("targets", "add", "db", "--host=nowhere", "--url=http://db:9187", fails=True)
    for flag in ("--metrics=90d", "--records=2d"):
        cli("retention", "set", flag)
    limits = json.loads(cli("retention", "show", "-o", "json"))["retention"]
    assert (limits["series_ms"], limits["log_ms"]) == (90 * 86_400_000, 2 * 86_400_000)


def test_status_and_containers_name_what_has_problems(start_cluster):
    cluster = start_cluster(1)
    assert "no consumer" in cluster.admin("status").lower()
    hostile = data.container("idle-2", "a\x1b[2Jb", 1, 10)
    with data.live_samples(cluster[1], [*data.CONTAINERS, hostile]):
        wait_for(lambda: "Containers: 13, of which 10 running and 4 with problems" in cluster.admin("status"))
        status = cluster.admin("status")
        assert re.search(rf"critical +report on {data.PRODUCER}: OOM-killed \(.*137.*\); firing: container-oom", status)
        assert "Firing alerts: 3" in status and "Alerting active" in status
        assert json.loads(cluster.admin("status", "-o", "json"))["containers"]["with_problems"] == 4

        listing = cluster.admin("ps")
        assert len(listing.splitlines()) == 14 and "\x1b" not in listing
        assert re.search(r"(?m)^postgres +\S+ +healthy.* 0 +\d+\.\d % +[\d.]+ MiB +1day +postgres:18$", listing)
        assert re.search(r"(?m)^migrate .* 0 +- +- +- +shop/api", listing)
        assert [line.split()[0] for line in cluster.admin("containers", "shop", "nginx").splitlines()[1:]] == [
            "web-1",
            "web-2",
        ]
    assert run(cluster.program, "version") == run(cluster.program, "--version")


def test_every_command_with_a_result_has_the_flag_for_json(aklight, tmp_path):
    run(aklight, "man", tmp_path)
    pages = {page.stem.removeprefix("aklight-"): page.read_text() for page in tmp_path.glob("aklight-*.1")}
    leaves = {name for name, text in pages.items() if ".SH SUBCOMMANDS" not in text}
    assert {name for name in leaves if r"\-o\fR, " not in pages[name]} == WITHOUT_JSON


def test_the_roles_and_services_of_the_web_ui_are_accepted(cli):
    user = json.loads(cli("users", "add", "bob", "--role=operator", "--with-password", "-o", "json", input="s3cret-pw"))
    assert user["permissions"] == ["viewer", "write actions/alerts"]

    cli("channels", "add", "phone", "--type=ntfy", "--url-file=/dev/stdin", input="http://127.0.0.1:1/topic")
    [channel] = json.loads(cli("channels", "list", "-o", "json"))
    assert (channel["value"]["type"], channel["value"]["service"]) == ("webhook", "ntfy")
