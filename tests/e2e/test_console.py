"""The tasks of an operator in the web UI: a broker with authentication, a consumer, a producer and containers.

The tests share the broker. Each creates the data that it changes, under names of its own. test_readme.py runs Add host
and Connect in the installation that the README recommends.
"""

import os
import re
import time
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from support import Cluster, free_port, kafka_clients, run, wait_for
from support.browser import (
    PHONE,
    accessibility_violations,
    chart,
    expect_status,
    logged_in_page,
    message_row,
    open_view,
    press,
    row,
    screenshot_views,
    submit,
    use_dialog,
)
from support.receiver import Receiver

pytestmark = pytest.mark.xdist_group("console")

HOSTILE = "<img src=x onerror=alert(1)>"
PROJECT = f"shop{os.getpid()}"
WEB = f"{PROJECT}-web"
REPORT = f"{PROJECT}-report"
# The fixture `examples` creates what these views show.
VIEWS = {
    "overview": "#/",
    "hosts": "#/hosts",
    "containers": "#/containers",
    "host": "#/h/web1",
    "container": f"#/c/web1/{REPORT}",
    "container-logs": f"#/c/web1/{REPORT}/logs",
    "logs": "#/logs",
    **{f"alerts-{part}": f"#/alerts/{part}" for part in ("active", "history", "silences", "deliveries", "rules")},
    "rule": "#/alerts/rules/edit/stock",
    "alert": "#/alerts/of/stock/metrics/stock",
    "checks": "#/checks",
    "check": "#/checks/console",
    "heartbeat": "#/checks/nightly",
    "explore": "#/explore?expr=container_cpu_usage",
    "sql": "#/explore/sql",
    "messages": "#/topics/messages?match=sales/%23",
    "stream": "#/streams/default",
    "consumer": "#/consumers/kafka/accounting",
    "queue": "#/queues/exports",
    "dead-letters": "#/queues/exports.dead",
    **{name: f"#/{name}" for name in ("topics", "streams", "consumers", "queues", "jobs", "connect", "cluster")},
    **{part: f"#/settings/{part}" for part in ("channels", "targets", "retention")},
    **{part: f"#/access/{part}" for part in ("users", "keys", "account", "audit")},
}


@pytest.fixture(scope="module")
def system(module_processes, aklight):
    cluster = Cluster(module_processes, aklight, 1, "--self-scrape-interval=5s", auth=True, kafka=True).start()
    broker = cluster[1]
    directory = module_processes.directory
    for name, role in (("ada", "admin"), ("vic", "viewer")):
        broker.http("/auth/register", json={"username": name, "permissions": [role]})
    env = {"AKLIGHT_KEY": cluster.add_key("alerts", "--role=consumer"), "AKLIGHT_BROKERS": cluster.addresses}
    flags = [f"--offsets-dir={directory}/offsets", "--group-wait=0s", f"--public-url={broker.url}"]
    module_processes.start("consumer", aklight, "consumer", *flags, env=env)
    env = {"AKLIGHT_JOIN": cluster.admin("hosts", "add", "web1", "--token", f"--address={cluster.addresses}").strip()}
    flags = [f"--spool-dir={directory}/spool", f"--include={PROJECT}-*", "--scrape-interval=2s"]
    module_processes.start("producer", aklight, "producer", *flags, env=env)
    start = ["docker", "run", "--detach", "--network=none", f"--label=com.docker.compose.project={PROJECT}"]
    try:
        run(*start, f"--name={WEB}", f"--label=aklight.note={HOSTILE}", "debian:bookworm-slim", "sleep", "1d")
        script = f"until [ -e /test/fail ]; do sleep 0.2; done; echo '{HOSTILE}'; exit 3"
        wait_for(lambda: last_payloads(broker, f"metrics/docker/web1/{WEB}/cpu"))
        wait_for(lambda: last_payloads(broker, "consumers/%23"), what="the consumer runs")
        run(*start, f"--name={REPORT}", f"--volume={directory}:/test:ro", "debian:bookworm-slim", "sh", "-c", script)
        wait_for(lambda: last_payloads(broker, f"metrics/docker/web1/{REPORT}/cpu"))
        (directory / "fail").touch()
        with Receiver("127.0.0.1") as receiver:
            yield SimpleNamespace(cluster=cluster, broker=broker, receiver=receiver)
    finally:
        run("docker", "rm", "--force", WEB, REPORT, check=False)


def last_payloads(broker, pattern):
    return [record["payload"] for record in broker.http(f"/api/last?match={pattern}").json()["records"]]


def add_setting(broker, kind, name, value):
    """Stores a channel or a rule, and waits until the consumer uses it."""

    def is_applied():
        settings = broker.http(f"/settings/{kind}").json()["settings"]
        return any(setting["name"] == name and setting["applied_by"] for setting in settings)

    broker.http(f"/settings/{kind}/{name}", method="PUT", json=value)
    wait_for(is_applied, what=f"{name} is applied")


def add_channel(system, name):
    add_setting(system.broker, "channels", name, {"type": "webhook", "url": f"{system.receiver.url}/{name}"})


def fire_alert(broker, name):
    """Adds a rule for the topic metrics/NAME, and waits until it fires."""

    def is_firing():
        broker.http(f"/metrics/{name}", b"99")
        return [alert["state"] for alert in last_payloads(broker, f"alerts/{name}/%23")] == ["firing"]

    add_setting(broker, "rules", name, {"match": f"metrics/{name}", "fire": "> 50"})
    wait_for(is_firing, interval=0.5)


def add_lagging_group(system, group, topic):
    """Writes 61 messages, of which a Kafka group reads 11."""
    system.broker.http(f"/messages/messages/topic/{topic}", json=[{"data": HOSTILE}] * 61)
    options = [*kafka_clients.login_flags(system.cluster.key), "-Xauto.offset.reset=earliest"]
    kafka_clients.kcat(system.cluster, *options, "-c", "11", "-G", group, topic.replace("/", "."))


def open_transactions(system, topic, *transactional_ids):
    system.broker.http("/messages/topics", json={"name": topic})
    for transactional_id in transactional_ids:
        kafka_clients.begin(kafka_clients.transactional_producer(system.cluster, transactional_id), topic, 1)


@pytest.fixture(scope="module")
def examples(system):
    """Gives each of `VIEWS` something to show. No test changes these."""
    broker = system.broker
    target = {"host": "web1", "url": f"http://127.0.0.1:{free_port()}/metrics"}
    broker.http("/settings/targets/database", method="PUT", json=target)
    broker.http("/settings/charts/usage", method="PUT", json={"title": "Usage", "expr": "container_cpu_usage"})
    broker.http("/settings/checks/console", method="PUT", json={"hosts": ["web1"], "url": f"{broker.url}/livez"})
    broker.http("/settings/checks/nightly", method="PUT", json={"type": "heartbeat", "schedule": "30 2 * * *"})
    add_channel(system, "chat")
    fire_alert(broker, "stock")
    add_lagging_group(system, "accounting", "sales/receipts")
    open_transactions(system, "bookings", "booking")

    broker.http("/messages/queues", json={"name": "exports", "max_attempts": 1})
    path = "/messages/messages/queue/exports"
    for _ in range(2):
        broker.http(path, json={"data": HOSTILE})
    [message] = broker.http(f"{path}?max=1&wait=20").json()["messages"]
    broker.http(f"{path}/{message['receipt']}/return", json={"reason": HOSTILE})
    wait_for(lambda: broker.http("/messages/queues/exports.dead").json()["counts"]["ready"])


@pytest.fixture
def page(chromium, system):
    yield from logged_in_page(chromium, system.broker, "ada")


@pytest.fixture
def phone(chromium, system):
    yield from logged_in_page(chromium, system.broker, "ada", viewport=PHONE, is_mobile=True, color_scheme="dark")


@pytest.fixture
def viewer(chromium, system):
    yield from logged_in_page(chromium, system.broker, "vic")


@pytest.fixture
def cluster(start_cluster):
    """Three brokers of the test's own."""
    return start_cluster(3, auth=True)


@pytest.fixture
def cluster_page(chromium, cluster):
    """A page of the first broker, which forwards changes to the leader of the metadata."""
    cluster[1].http("/auth/register", json={"username": "ada", "permissions": ["admin"]})
    yield from logged_in_page(chromium, cluster[1], "ada")


def follow(page, name):
    page.get_by_role("link", name=name, exact=True).first.click()


def expect_audit_entry(page, subject):
    open_view(page, "#/access/audit?search=ada&last=15")
    expect(page.get_by_role("row").filter(has=page.get_by_role("cell", name=subject)).first).to_contain_text("allowed")


def test_a_failed_container_comes_first_and_its_page_says_why(page):
    expect(page.locator(".containers .group th, .containers th.name a")).to_have_text(
        ["Need attention", REPORT, PROJECT, WEB]
    )
    follow(page, REPORT)
    expect(page.locator(".alerts")).to_contain_text("container-failed")
    expect(page.locator(".events")).to_contain_text("exited with code 3")
    page.get_by_role("link", name="Last log lines").click()
    expect(page.locator(".log-panel")).to_contain_text(HOSTILE)
    page.go_back()
    expect(chart(page, "CPU").locator(".legend li")).to_have_text(["start", "exit", "alert"])
    follow(page, "web1")
    expect(page.locator(".processes tbody tr")).to_have_count(16)
    expect(page.locator(".properties")).to_contain_text(os.uname().release)
    used = int(run("df", "--output=pcent", "/").split()[-1].rstrip("%"))
    root = page.locator(".file-systems").get_by_role("rowheader", name=re.compile(r"^\W(\s|$)")).locator("..")
    assert abs(float(root.locator("b").inner_text().rstrip("%")) - used) < 2


def test_a_channel_is_added_and_tested_and_its_secret_is_not_shown(page, system):
    open_view(page, "#/settings/channels")
    use_dialog(page, "Add channel", "Save", {"Name": "phone", "URL of the topic": "ntfy.sh"})
    expect(page.locator("dialog .error")).to_contain_text("URL of the topic: ")
    expect(page.get_by_label("URL of the topic")).to_be_focused()
    assert not accessibility_violations(page)
    submit(page, "Send a test", {"URL of the topic": f"{system.receiver.url}/s3cret"})
    expect_status(page, "The test notification is sent")
    assert "not saved yet" in system.receiver.texts("/s3cret")[0]
    assert "phone" not in system.broker.http("/settings/channels").text
    submit(page, "Save", {"Gets": "Critical alerts"})
    expect(row(page, "phone")).to_contain_text(re.compile("ntfy.*Critical alerts"))
    press(row(page, "phone"), "Test")
    expect_status(page, "Test notification through phone: delivered")
    press(row(page, "phone"), "Edit")
    assert "s3cret" not in page.content() + system.broker.http("/settings/channels").text
    submit(page, "Save", {"Service": "Webhook with JSON", "URL": f"{system.receiver.url}/s3cret"})
    expect(row(page, "phone")).to_contain_text("JSON")
    press(row(page, "phone"), "Test")
    wait_for(lambda: any('"severity"' in text for text in system.receiver.texts("/s3cret")))
    expect_audit_entry(page, "channel phone")
    assert "s3cret" not in page.content()


def test_a_rule_is_previewed_on_a_week_of_samples_and_then_notifies(page, system, screenshots):
    add_channel(system, "pager")
    hour = 3_600_000
    now = int(time.time() * 1000)
    samples = [f'{{"ts":{now - n * hour},"value":{90 if n in (30, 31, 100) else 5}}}\n' for n in range(160, 0, -1)]
    login = [f"--cluster-secret-file={system.cluster.secret_file}", f"--brokers={system.cluster.addresses}"]
    run(system.cluster.program, "produce", "metrics/shop/orders", "k", "-", *login, input="".join(samples))
    open_view(page, "#/explore")
    follow(page, "metrics/shop/orders")
    follow(page, "Create rule")
    submit(page, "Save", {"Name": "orders-high", "Fires if": "about 50"})
    expect(page.locator("#rule .error")).to_contain_text("Fires if: ")
    submit(page, "Preview the last week", {"Fires if": "> 50"})
    expect(page.get_by_role("heading", name="It would have fired 2 times in the last week")).to_be_visible()
    expect(page.locator(".periods td:last-child")).to_have_text(["2 h", "1 h"])
    if screenshots:
        page.screenshot(path=screenshots / "rule-light.png")
    press(page, "Save")
    expect(row(page, "orders-high")).to_contain_text("active")

    def is_notified():
        system.broker.http("/metrics/shop/orders", b"99")
        link = f"{system.broker.url}/#/alerts/of/orders-high/metrics/shop/orders"
        return any(link in text for text in system.receiver.texts("/pager"))

    wait_for(is_notified, interval=1)
    expect_audit_entry(page, "rule orders-high")


def test_the_link_of_a_notification_changes_nothing_until_a_tap(phone, system):
    fire_alert(system.broker, "oven")
    open_view(phone, "#/alerts/of/oven/metrics/oven")
    expect(phone.locator(".single-alert")).to_contain_text("firing for")
    actions = system.broker.http("/api/records?match=actions/alerts").json()["records"]
    assert "oven" not in [action["payload"].get("rule") for action in actions]
    for button, note in (("Acknowledge", "acknowledged by ada"), ("Silence for 8 h", "silenced until")):
        press(phone, button)
        expect(phone.locator(".single-alert")).to_contain_text(note)
    press(phone, "End silence")
    expect(phone.locator(".single-alert")).not_to_contain_text("silenced")
    press(phone, "More")
    follow(phone, "Queues")
    expect(phone.locator("h1")).to_have_text("Queues")


def test_an_alert_is_set_up_at_a_chart_and_silenced_by_its_project(page, system):
    add_channel(system, "memory")
    open_view(page, f"#/c/web1/{WEB}")
    chart = page.locator(".chart", has=page.get_by_role("heading", name="Memory", exact=True))
    use_dialog(page, "Alert me", "Save", {"Above": "4KiB", "For at least": "1s"}, within=chart)
    expect(chart).to_contain_text(f"{WEB}-memory")
    wait_for(lambda: any(f"{WEB} on web1: used memory is" in text for text in system.receiver.texts("/memory")))
    open_view(page, f"#/alerts/of/{WEB}-memory/metrics/docker/web1/{WEB}/memory")
    expect(chart).to_contain_text(f"{WEB}-memory")
    expect(page.locator("main")).to_contain_text("It has not fired before.")
    open_view(page, f"#/c/web1/{WEB}")

    use_dialog(
        page,
        "Silence",
        "Silence",
        {"Scope": "A Compose project", "Project": PROJECT},
        within=page.locator(".heading").first,
    )
    open_view(page, "#/")
    expect(page.locator(".summary")).to_contain_text("2 alerts silenced.")
    open_view(page, "#/alerts/silences")
    press(page.get_by_role("row").filter(has_text=f'project="{PROJECT}"'), "End silence")

    use_dialog(page, "New silence", "Silence", {"Scope": "Everything"})
    open_view(page, "#/")
    expect(page.locator(".summary")).to_contain_text("All notifications are off until")
    press(page.locator(".summary"), "End silence")
    expect(page.locator(".summary")).to_have_count(0)
    system.broker.http(f"/settings/rules/{WEB}-memory", method="DELETE")


def test_a_new_rule_replaces_no_other_and_one_without_data_says_so(page, system):
    open_view(page, "#/alerts/rules/new")
    page.get_by_role("link", name="Memory of a container").click()
    expect(page.get_by_label("Name")).to_have_value("container-memory-2")
    submit(page, "Save", {"Name": "container-memory"})
    expect(page.locator(".error")).to_contain_text("a rule of this name exists")

    submit(page, "Save", {"Name": "misspelled", "Topics": "metrics/docker/+/cpuu"})
    expect(row(page, "misspelled")).to_contain_text("no data")
    system.broker.http("/settings/rules/misspelled", method="DELETE")


def test_every_view_shows_a_channel_that_fails(page, system):
    system.receiver.statuses["/revoked"] = 401
    add_channel(system, "revoked")
    open_view(page, "#/streams")
    banner = page.locator("#channel-warning")
    expect(banner).to_contain_text("The channel revoked fails: the webhook returned 401")
    banner.get_by_role("link", name="Channels").click()
    expect(row(page, "revoked")).to_contain_text("failing")
    assert not accessibility_violations(page)

    del system.receiver.statuses["/revoked"]
    press(banner, "Retry now")
    expect(banner).to_have_count(0)
    assert any(REPORT in text for text in system.receiver.texts("/revoked"))


def test_a_silence_and_a_change_of_a_built_in_rule_take_effect(page):
    open_view(page, "#/alerts/silences")
    use_dialog(
        page,
        "New silence",
        "Silence",
        {"Scope": "Everything", "Rule": "disk-full", "Duration": "soon", "Reason": HOSTILE},
    )
    expect(page.locator("dialog .error")).to_contain_text("Duration: write a duration")
    submit(page.locator("dialog"), "Silence", {"Duration": "2h"})
    expect(row(page, "disk-full")).to_contain_text(HOSTILE)
    press(row(page, "disk-full"), "End silence")
    expect(row(page, "disk-full")).to_have_count(0)

    open_view(page, "#/alerts/rules/edit/disk-full")
    submit(page, "Save", {"Fires if": "> 97"})
    expect(row(page, "disk-full")).to_contain_text(re.compile("changed by ada.*> 97 for 1m.*active"))
    use_dialog(page, "Restore", "Restore", within=row(page, "disk-full"))
    expect(row(page, "disk-full")).to_contain_text("> 90")
    for button, status in (("Disable", "disabled"), ("Enable", "built in")):
        press(row(page, "memory-high"), button)
        expect(row(page, "memory-high")).to_contain_text(status)


def test_saving_a_rule_keeps_the_fields_that_were_not_changed(page, system):
    rule = {"match": "metrics/kept", "fire": "> 1", "repeat": "6h", "notify": [], "severity": "info"}
    system.broker.http("/settings/rules/kept", method="PUT", json=rule)
    open_view(page, "#/alerts/rules/edit/kept")
    submit(page, "Save", {"Options": "basic", "Fires if": "> 2"})
    expect(row(page, "kept")).to_contain_text("> 2")
    rules = system.broker.http("/settings/rules").json()["settings"]
    assert [item["value"] for item in rules if item["name"] == "kept"] == [rule | {"fire": "> 2"}]


def test_a_target_shows_its_error_and_its_metric_is_pinned_and_gets_a_rule(page, module_processes, host_address):
    # For the producer, this is another host.
    address = f"{host_address}:{free_port()}"
    open_view(page, "#/settings/targets")
    use_dialog(page, "Add target", "Save", {"Name": "node", "URL": f"http://{address}/metrics"})
    target = row(page.locator(".targets"), "node")
    expect(target).to_contain_text(re.compile("down.*refused"))
    flags = [f"--web.listen-address={address}", "--collector.disable-defaults", "--collector.loadavg"]
    module_processes.start("exporter", "prometheus-node-exporter", *flags)
    expect(target.locator(".badge")).to_have_text("up")
    use_dialog(page, "Add target", "Save", {"Name": "twin", "URL": f"http://{address}/other", "Job": "node"})
    expect(page.locator("dialog .error")).to_contain_text("Job: the target node has the same host, address and job")
    press(page.locator("dialog"), "Cancel")

    open_view(page, "#/explore?search=load1")
    follow(page, "node_load1")
    use_dialog(page, "Pin to overview", "Pin", {"Title": HOSTILE})
    follow(page, "Create rule")
    rule = {"Name": "loaded", "PromQL expression": 'node_load1{job="node"} >= 0', "Options": "all", "Interval": "2s"}
    submit(page, "Preview the last week", rule)
    expect(page.get_by_role("heading", name=re.compile("in the last week"))).to_be_visible()
    press(page, "Save")
    expect(row(page, "loaded")).to_contain_text("1 firing")
    use_dialog(page, "Delete", "Delete", within=row(page, "loaded"))
    open_view(page, "#/")
    expect(chart(page, HOSTILE).locator(".line, .point").first).to_be_attached()
    expect_audit_entry(page, "target node")


def test_a_check_is_added_and_edited_without_losing_its_secret(page, system):
    open_view(page, "#/checks")
    url = f"{system.broker.url}/api/server"
    use_dialog(page, "Add check", "Save", {"Name": "api", "URL": url, "Every": "soon"})
    expect(page.locator("dialog .error")).to_contain_text("Every: write a duration")
    submit(page.locator("dialog"), "Save", {"Every": "2s"})
    expect(row(page, "web1")).to_contain_text("HTTP status 401")

    use_dialog(page, "Edit", "Save", {"Options": "all", "Headers": f"Authorization: Bearer {system.cluster.key}"})
    expect(row(page, "web1").locator(".badge")).to_have_text("up")
    page.reload()
    use_dialog(page, "Edit", "Save", {"Response must contain": "no such text"})
    expect(row(page, "web1")).to_contain_text("does not match the regular expression")
    expect(page.locator(".uptime b")).to_contain_text("%")
    use_dialog(page, "Delete", "Delete")
    expect(page.get_by_role("heading", name="Sites and services")).to_be_visible()
    expect(page.get_by_role("link", name="api", exact=True)).to_have_count(0)


def test_a_heartbeat_shows_the_command_for_its_job_and_then_its_failure(page):
    open_view(page, "#/checks")
    use_dialog(page, "Add heartbeat", "Save", {"Name": "dump", "The job runs": "schedule", "Cron expression": "@daily"})
    command = page.locator(".copy-box code").filter(has_text="curl").inner_text()
    run("sh", "-c", f"(exit 3); {command} --data '{HOSTILE}'")
    expect(page.locator(".properties")).to_contain_text("it ended with exit code 3")
    expect(page.locator(".alerts")).to_contain_text("job dump is down")
    expect(page.locator(".output")).to_have_text(HOSTILE)
    use_dialog(page, "Delete", "Delete")


def test_the_retention_of_all_brokers_is_changed(cluster_page, cluster):
    page = cluster_page
    open_view(page, "#/settings/retention")
    use_dialog(page, "Change limits", "Save", {"Keep metrics for": "90s"})
    expect(page.locator("dialog .error")).to_contain_text("Keep metrics for: the limit must be at least one day")
    submit(page, "Save", {"Keep metrics for": "90d", "Keep messages for": "3d"})
    expect(page.locator("main")).to_contain_text(re.compile("Metrics are kept for90 d.*Messages are kept for3 d"))
    wait_for(lambda: cluster[3].http("/streams/default").json()["effective"]["retention_ms"] == 3 * 86_400_000)
    expect_audit_entry(page, "retention")

    open_view(page, "#/cluster")
    expect(page.get_by_role("cell", name="alive", exact=True)).to_have_count(3)
    assert not accessibility_violations(page)


def test_messages_are_published_and_read_by_time_by_offset_and_live(page, system):
    system.broker.http("/metrics/visitors", b"1")
    open_view(page, "#/streams")
    use_dialog(page, "New stream", "Create", {"Name": "shop", "Topics": "shop/#", "Retention": "2d"})
    use_dialog(page, "Edit settings", "Save", {"Retention": "36h"})
    expect(page.locator(".properties")).to_contain_text("Retention1 d 12 h")

    open_view(page, "#/topics")
    # JavaScript's numbers cannot hold this id.
    first = f'{{"id": 9007199254740993, "2": 1.0, "2": 1, "note": "{HOSTILE}"}}'
    use_dialog(page, "Publish", "Publish", {"Topic": "shop/orders", "Message": first, "Headers": f"a={HOSTILE}"})
    expect(page.locator(".payload")).to_have_text([first])
    press(page, "Live")
    expect(page.locator("main")).to_contain_text("Live: the newest")
    system.broker.http("/messages/messages/topic/shop/orders", json=[{"data": f"order {n}"} for n in range(60)])
    expect(page.locator(".payload")).to_have_count(60)
    press(page, "By time")
    follow(page, "Older")
    expect(page.locator(".payload")).to_have_text([*(f"order {n}" for n in range(9, -1, -1)), first])
    partition, offset = re.findall(r"\d+", message_row(page, "order 7").locator("small").inner_text())
    press(page, "By offset")
    submit(page, "Show", {"Partition": partition, "From offset": offset})
    page.reload()
    expect(page.locator(".payload").first).to_have_text("order 7")

    open_view(page, "#/topics")
    # The topics of other tests are listed too, but not those that AKLight itself writes.
    others = re.compile("^(bookings|invoices|refunds|payments/|sales/)$")
    expect(page.locator(".topics th a").filter(has_not_text=others)).to_have_text(["metrics/", "shop/"])
    follow(page, "shop/")
    expect(page.locator(".topics tbody tr")).to_have_text(["orders061Messages"])


def test_a_lagging_kafka_group_is_found_and_reset(page, system):
    add_lagging_group(system, "billing", "payments/cards")
    open_view(page, "#/consumers")
    expect(row(page, "billing").locator("td").first).to_have_text("50")
    follow(page, "billing")
    # A short range is loaded more often.
    press(page, "5 min")
    expect(chart(page, "Lag in messages").locator(".current-value")).to_have_text("50")
    use_dialog(page, "Reset offsets", "Reset", {"Continue at": "earliest"})
    expect_status(page, "The lag is now 61")


def test_partitions_have_the_numbers_that_kafka_clients_use(page, system):
    system.broker.http("/streams", json={"name": "refunds", "topics": ["refunds"], "partitions": 1})
    add_lagging_group(system, "archive", "refunds")
    open_view(page, "#/consumers/kafka/archive")
    expect(page.locator(".offsets tbody td").first).to_have_text("0")

    open_view(page, "#/topics/messages?match=refunds&mode=offset")
    expect(page.locator(".records tbody small").first).to_have_text("partition 0, offset 0")
    expect(page.get_by_label("Partition", exact=True).locator("option")).to_have_text(["0"])


def test_an_open_transaction_is_listed_and_aborted(page, system):
    open_transactions(system, "invoices", HOSTILE, "invoicing")
    open_view(page, "#/consumers")
    expect(row(page, HOSTILE)).to_contain_text("invoices")
    use_dialog(page, "Abort", "Abort", within=row(page, HOSTILE))
    expect_status(page, "is aborted")
    expect(row(page, HOSTILE)).to_have_count(0)
    transactions = system.broker.http("/messages/transactions").json()["transactions"]
    assert [transaction["id"] for transaction in transactions if "invoices" in transaction["topics"]] == ["invoicing"]


def test_dead_letters_are_inspected_and_redriven_and_a_queue_is_purged(page, system):
    open_view(page, "#/queues")
    use_dialog(page, "New queue", "Create", {"Name": "mails", "Attempts": "1"})
    use_dialog(page, "Send message", "Send", {"Message": HOSTILE})
    expect(page.locator(".payload")).to_have_text([HOSTILE])
    path = "/messages/messages/queue/mails"
    for text in ("b", "c", "d"):
        system.broker.http(path, json={"data": text})
    *failed, done = system.broker.http(f"{path}?max=4").json()["messages"]
    system.broker.http(f"{path}/{done['receipt']}/done", json={})
    for message in failed:
        system.broker.http(f"{path}/{message['receipt']}/return", json={"reason": "the mail server is down"})
    expect(page.locator(".properties")).to_contain_text("Done1Dead-lettered3")
    follow(page, "3 dead letters in mails.dead")
    expect(page.locator("tbody").get_by_text("the mail server is down")).to_have_count(3)
    press(message_row(page, HOSTILE), "Redrive")
    expect(page.locator(".payload")).to_have_text(["b", "c"])
    use_dialog(page, "Redrive all", "Redrive")
    expect_status(page, "2 messages returned")
    open_view(page, "#/queues/mails")
    expect(page.locator(".payload")).to_have_text([HOSTILE, "b", "c"])
    press(page, "Purge")
    expect(page.locator("dialog")).to_contain_text("It has 3 messages")
    press(page.locator("dialog"), "Purge")
    expect_status(page, "3 messages deleted")


def test_a_role_is_edited_and_the_audit_log_has_the_change(page):
    open_view(page, "#/access/users")
    use_dialog(page, "Add user", "Add", {"Username": "olga", "Password": "correct horse"})
    use_dialog(page, "Edit", "Save", {"Role": "operator", "Connections": "5"}, within=row(page, "olga"))
    expect(row(page, "olga")).to_contain_text("viewerwrite actions/alerts5 connections")
    expect_audit_entry(page, "olga")
    open_view(page, "#/cluster")
    expect(page.locator(".findings")).to_contain_text("web1 is reporting")


@pytest.mark.usefixtures("examples")
def test_a_viewer_sees_every_view_and_can_change_nothing(viewer):
    # These buttons only change what is shown.
    harmless = (
        ".choices[role=group]:not([aria-label=Silence]) *, thead *, .group *, .legend *, .more *, #query *, #position *"
    )
    buttons = set()
    for view in VIEWS.values():
        open_view(viewer, view)
        buttons |= set(viewer.locator(f"main button:not({harmless})").all_inner_texts())
    assert buttons == {"Change password", "Revoke"}
    open_view(viewer, "#/alerts/rules")
    expect(row(viewer, "stock")).to_contain_text("1 firing")
    script = "async args => (await import('./page/lib/api.js')).send(...args).catch(error => error.status)"
    for request in (
        *(("PUT", f"settings/{kind}/x", {}) for kind in ("channels", "rules", "targets", "charts", "retention")),
        ("GET", "settings/channels"),
        ("POST", "auth/join-tokens", {"host": "x", "brokers": "x:1"}),
        ("POST", "messages/queues/exports/purge", {}),
        ("GET", "messages/queues/exports/messages"),
        ("POST", "messages/consumers/accounting/reset", {"to": "latest"}),
        ("POST", "messages/transactions/abort", {"id": "booking"}),
    ):
        assert viewer.evaluate(script, list(request)) == 403, request


@pytest.mark.usefixtures("examples")
@pytest.mark.parametrize("device", ["page", "phone"])
def test_every_view_is_accessible_and_fits_the_screen(device, request, system, screenshots):
    page = request.getfixturevalue(device)
    violations = []
    for view in VIEWS.values():
        open_view(page, view)
        expect(page.locator("main .error")).to_have_count(0)
        assert page.evaluate("document.documentElement.scrollWidth") <= page.viewport_size["width"], view
        violations += accessibility_violations(page)
    assert not violations
    if screenshots and device == "page":
        screenshot_views(
            page.context, system.broker.url, screenshots, {f"console-{name}": view for name, view in VIEWS.items()}
        )
