"""The tasks of an operator in the web UI: three brokers with authentication, a consumer, a producer and containers.

The tests share one cluster, and some use what earlier ones have created. test_readme.py runs Add host and Connect in
the installation that the README recommends.
"""

import os
import re
import time
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from support import Cluster, free_port, kafka_clients, run, wait_for
from support.browser import (
    CONTEXT_OPTIONS,
    PHONE,
    accessibility_violations,
    chart,
    expect_connection,
    expect_status,
    open_page,
    open_view,
    press,
    row,
    screenshot_views,
    submit,
    unexpected_errors,
    use_dialog,
)
from support.receiver import Receiver

pytestmark = pytest.mark.xdist_group("console")

HOSTILE = "<img src=x onerror=alert(1)>"
PROJECT = f"shop{os.getpid()}"
WEB, REPORT = f"{PROJECT}-web", f"{PROJECT}-report"
ALERT_LINK = "#/alerts/of/orders-high/metrics/shop/orders"
VIEWS = {
    "overview": "#/",
    "host": "#/h/web1",
    "container": f"#/c/web1/{REPORT}",
    **{f"alerts-{part}": f"#/alerts/{part}" for part in ("active", "history", "silences", "deliveries", "rules")},
    "rule": "#/alerts/rules/edit/orders-high",
    "alert": ALERT_LINK,
    "explore": "#/explore?expr=container_cpu_usage",
    "sql": "#/explore/sql",
    "messages": "#/topics/messages?match=shop/%23",
    "stream": "#/streams/default",
    "consumer": "#/consumers/kafka/billing",
    "queue": "#/queues/mails",
    "dead-letters": "#/queues/mails.dead",
    **{name: f"#/{name}" for name in ("topics", "streams", "consumers", "queues", "jobs", "connect", "cluster")},
    **{part: f"#/settings/{part}" for part in ("channels", "targets", "retention")},
    **{part: f"#/access/{part}" for part in ("users", "keys", "account", "audit")},
}


@pytest.fixture(scope="module")
def system(module_processes, aklight):
    cluster = Cluster(module_processes, aklight, 3, auth=True, kafka=True).start()
    broker, directory = cluster[1], module_processes.directory
    for name, role in (("ada", "admin"), ("vic", "viewer")):
        broker.http("/auth/register", json={"username": name, "permissions": [role]})
    env = {"AKLIGHT_KEY": cluster.add_key("alerts", "--role=consumer"), "AKLIGHT_BROKERS": cluster.addresses}
    flags = [f"--offsets-dir={directory}/offsets", "--group-wait=0s", f"--public-url={broker.url}"]
    module_processes.start("consumer", aklight, "consumer", *flags, env=env)
    env = {"AKLIGHT_JOIN": cluster.admin("hosts", "add", "web1", f"--address={cluster.addresses}").strip()}
    flags = [f"--spool-dir={directory}/spool", f"--include={PROJECT}-*", "--scrape-interval=1s"]
    module_processes.start("producer", aklight, "producer", *flags, env=env)
    start = ["docker", "run", "--detach", "--network=none", f"--label=com.docker.compose.project={PROJECT}"]
    try:
        run(*start, f"--name={WEB}", f"--label=aklight.note={HOSTILE}", "debian:bookworm-slim", "sleep", "1d")
        wait_for(lambda: broker.http("/api/overview").json()["containers"]["items"])
        script = f"sleep 2; echo '{HOSTILE}'; exit 3"
        run(*start, f"--name={REPORT}", "debian:bookworm-slim", "sh", "-c", script)
        with Receiver("127.0.0.1") as receiver:
            yield SimpleNamespace(cluster=cluster, broker=broker, receiver=receiver)
    finally:
        run("docker", "rm", "--force", WEB, REPORT, check=False)


def logged_in_page(chromium, broker, name, **options):
    with chromium.new_context(**CONTEXT_OPTIONS | options) as context:
        link = broker.http("/auth/links", json={"username": name}).json()["link"]
        page = open_page(context, f"{broker.url}/#{link.partition('#')[2]}")
        expect_connection(page, "live")
        yield page
        assert not unexpected_errors(page, [f"status of {status}" for status in (400, 403, 404, 409)])
        expect(page.locator("main img, dialog img")).to_have_count(0)


@pytest.fixture
def page(chromium, system):
    yield from logged_in_page(chromium, system.broker, "ada")


@pytest.fixture
def phone(chromium, system):
    yield from logged_in_page(chromium, system.broker, "ada", viewport=PHONE, is_mobile=True, color_scheme="dark")


@pytest.fixture
def viewer(chromium, system):
    yield from logged_in_page(chromium, system.broker, "vic")


def follow(page, name):
    page.get_by_role("link", name=name, exact=True).first.click()


def test_a_failed_container_comes_first_and_its_page_says_why(page):
    expect(page.locator(".containers .group, .containers th.name a")).to_have_text(
        ["Need attention", REPORT, PROJECT, WEB]
    )
    follow(page, REPORT)
    expect(page.locator(".alerts")).to_contain_text("container-failed")
    expect(page.locator(".events")).to_contain_text(re.compile(f"exited with code 3.*{re.escape(HOSTILE)}"))
    expect(chart(page, "CPU").locator(".legend li")).to_have_text(["start", "alert"])
    follow(page, "web1")
    expect(page.locator(".processes tbody tr")).to_have_count(16)
    expect(page.locator(".properties")).to_contain_text(os.uname().release)
    used = int(run("df", "--output=pcent", "/").split()[-1].rstrip("%"))
    assert (
        abs(float(page.locator(".file-systems tr", has_text=re.compile(r"^/\d")).locator("b").inner_text()[:-1]) - used)
        < 2
    )


def test_a_channel_is_added_and_tested_and_its_secret_is_not_shown(page, system):
    open_view(page, "#/settings/channels")
    use_dialog(page, "Add channel", "Save", {"Name": "phone", "URL": "ntfy.sh"})
    expect(page.locator("dialog .error")).to_contain_text("URL: ")
    expect(page.get_by_label("URL", exact=True)).to_be_focused()
    assert not accessibility_violations(page)
    submit(page, "Save", {"URL": f"{system.receiver.url}/s3cret", "Service": "ntfy"})
    press(row(page, "phone"), "Test")
    expect_status(page, "Test notification through phone: delivered")
    press(row(page, "phone"), "Edit")
    assert "s3cret" not in page.content() + system.broker.http("/settings/channels").text
    submit(page, "Save", {"Service": "json"})
    press(row(page, "json"), "Test")
    wait_for(lambda: any('"severity"' in text for text in system.receiver.texts("/s3cret")))


def test_a_rule_is_previewed_on_a_week_of_samples_and_then_notifies(page, system, screenshots):
    hour, now = 3_600_000, int(time.time() * 1000)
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
        return any(f"{system.broker.url}/{ALERT_LINK}" in text for text in system.receiver.texts("/s3cret"))

    wait_for(is_notified, interval=1)


def test_the_link_of_a_notification_changes_nothing_until_a_tap(phone, system):
    open_view(phone, ALERT_LINK)
    expect(phone.locator(".single-alert")).to_contain_text("firing for")
    actions = system.broker.http("/api/records?match=actions/alerts").json()["records"]
    assert {action["payload"]["action"] for action in actions} == {"test"}
    for button, note in (("Acknowledge", "acknowledged by ada"), ("Silence for 8 h", "silenced until")):
        press(phone, button)
        expect(phone.locator(".single-alert")).to_contain_text(note)
    press(phone, "End silence")
    expect(phone.locator(".single-alert")).not_to_contain_text("silenced")
    press(phone, "More")
    follow(phone, "Queues")
    expect(phone.locator("h1")).to_have_text("Queues")


def test_a_silence_and_a_change_of_a_built_in_rule_take_effect(page):
    open_view(page, "#/alerts/silences")
    use_dialog(page, "New silence", "Silence", {"Rule": "orders-high", "Duration": "soon", "Reason": HOSTILE})
    expect(page.locator("dialog .error")).to_contain_text("Duration: write a duration")
    submit(page.locator("dialog"), "Silence", {"Duration": "2h"})
    press(row(page, HOSTILE), "End silence")
    expect(row(page, HOSTILE)).to_have_count(0)

    open_view(page, "#/alerts/rules/edit/disk-full")
    submit(page, "Save", {"Fires if": "> 97"})
    expect(row(page, "changed by ada")).to_contain_text(re.compile("> 97 for 1m.*active"))
    use_dialog(page, "Restore", "Restore")
    expect(row(page, "disk-full").first).to_contain_text("> 90")
    for button, status in (("Disable", "disabled"), ("Enable", "built in")):
        press(row(page, "memory-high"), button)
        expect(row(page, "memory-high")).to_contain_text(status)


def test_saving_a_rule_keeps_the_fields_that_were_not_changed(page, system):
    rule = {"match": "metrics/kept", "fire": "> 1", "repeat": "6h", "notify": [], "severity": "info"}
    system.broker.http("/settings/rules/kept", method="PUT", json=rule)
    open_view(page, "#/alerts/rules/edit/kept")
    submit(page, "Save", {"Options": "basic", "Fires if": "> 2"})
    expect(row(page, "metrics/kept")).to_contain_text("> 2")
    rules = system.broker.http("/settings/rules").json()["settings"]
    assert [item["value"] for item in rules if item["name"] == "kept"] == [rule | {"fire": "> 2"}]


def test_a_target_shows_its_error_and_its_metric_is_pinned_and_gets_a_rule(page, module_processes, host_address):
    # For the producer, this is another host.
    address = f"{host_address}:{free_port()}"
    open_view(page, "#/settings/targets")
    use_dialog(page, "Add target", "Save", {"Name": "node", "URL": f"http://{address}/metrics"})
    expect(page.locator(".targets")).to_contain_text(re.compile("down.*refused"))
    flags = [f"--web.listen-address={address}", "--collector.disable-defaults", "--collector.loadavg"]
    module_processes.start("exporter", "prometheus-node-exporter", *flags)
    expect(page.locator(".targets .badge")).to_have_text("up")
    use_dialog(page, "Add target", "Save", {"Name": "twin", "URL": f"http://{address}/other", "Job": "node"})
    expect(page.locator("dialog .error")).to_contain_text("Job: the target node has the same host, address and job")
    press(page.locator("dialog"), "Cancel")

    open_view(page, "#/explore?search=load1")
    follow(page, "node_load1")
    use_dialog(page, "Pin to overview", "Pin", {"Title": HOSTILE})
    follow(page, "Create rule")
    submit(page, "Preview the last week", {"Name": "loaded", "PromQL expression": "node_load1 >= 0"})
    expect(page.get_by_role("heading", name=re.compile("in the last week"))).to_be_visible()
    press(page, "Save")
    expect(row(page, "loaded")).to_contain_text("1 firing", timeout=90_000)
    use_dialog(page, "Delete", "Delete", within=row(page, "loaded"))
    open_view(page, "#/")
    expect(chart(page, HOSTILE).locator(".line, .point").first).to_be_attached()


def test_the_retention_of_all_brokers_is_changed(page, system):
    open_view(page, "#/settings/retention")
    use_dialog(page, "Change limits", "Save", {"Keep metrics for": "90s"})
    expect(page.locator("dialog .error")).to_contain_text("Keep metrics for: the limit must be at least one day")
    submit(page, "Save", {"Keep metrics for": "90d", "Keep messages for": "3d"})
    expect(page.locator("main")).to_contain_text(re.compile("Metrics are kept for90 d.*Messages are kept for3 d"))
    wait_for(lambda: system.cluster[3].http("/streams/default").json()["effective"]["retention_ms"] == 3 * 86_400_000)


def test_messages_are_published_and_read_by_time_by_offset_and_live(page, system):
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
    partition, offset = re.findall(r"\d+", row(page, "order 7").locator("small").inner_text())
    press(page, "By offset")
    submit(page, "Show", {"Partition": partition, "From offset": offset})
    page.reload()
    expect(page.locator(".payload").first).to_have_text("order 7")

    open_view(page, "#/topics")
    expect(page.locator(".topics th a")).to_have_text(["metrics/", "shop/"])
    follow(page, "shop/")
    expect(page.locator(".topics tbody tr")).to_have_text(["orders061Messages"])


def test_a_lagging_kafka_group_is_found_and_reset(page, system):
    options = [*kafka_clients.login_flags(system.cluster.key), "-Xauto.offset.reset=earliest"]
    kafka_clients.kcat(system.cluster, *options, "-c", "11", "-G", "billing", "shop.orders")
    open_view(page, "#/consumers")
    expect(row(page, "billing").locator("td").first).to_have_text("50")
    follow(page, "billing")
    expect(chart(page, "Lag in messages").locator(".current-value")).to_have_text("50", timeout=90_000)
    use_dialog(page, "Reset offsets", "Reset", {"Continue at": "earliest"})
    expect_status(page, "The lag is now 61")


def test_an_open_transaction_is_listed_and_aborted(page, system):
    system.broker.http("/messages/topics", json={"name": "invoices"})
    # One stays open for the tests of all views.
    for transactional_id in (HOSTILE, "invoicing"):
        kafka_clients.begin(kafka_clients.transactional_producer(system.cluster, transactional_id), "invoices", 1)
    open_view(page, "#/consumers")
    expect(row(page, HOSTILE)).to_contain_text("invoices")
    use_dialog(page, "Abort", "Abort", within=row(page, HOSTILE))
    expect_status(page, "is aborted")
    expect(row(page, HOSTILE)).to_have_count(0)
    assert [it["id"] for it in system.broker.http("/messages/transactions").json()["transactions"]] == ["invoicing"]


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
    expect(row(page, "the mail server is down")).to_have_count(3)
    press(row(page, HOSTILE), "Redrive")
    expect(page.locator(".payload")).to_have_text(["b", "c"])
    use_dialog(page, "Redrive all", "Redrive")
    expect_status(page, "2 messages returned")
    open_view(page, "#/queues/mails")
    expect(page.locator(".payload")).to_have_text([HOSTILE, "b", "c"])
    press(page, "Purge")
    expect(page.locator("dialog")).to_contain_text("It has 3 messages")
    press(page.locator("dialog"), "Purge")
    expect_status(page, "3 messages deleted")


def test_a_role_is_edited_and_the_audit_log_has_every_change(page, system):
    open_view(page, "#/access/users")
    use_dialog(page, "Add user", "Add", {"Username": "olga", "Password": "correct horse"})
    use_dialog(page, "Edit", "Save", {"Role": "operator", "Connections": "5"}, within=row(page, "olga"))
    expect(row(page, "olga")).to_contain_text("viewerwrite actions/alerts5 connections")
    open_view(page, "#/access/audit?search=ada")
    for subject in ("olga", "channel phone", "rule orders-high", "target node", "retention"):
        expect(row(page, subject).first).to_contain_text("allowed")
    assert "s3cret" not in page.content()
    open_view(page, "#/cluster")
    expect(page.locator(".findings")).to_contain_text("web1 is reporting")


def test_a_viewer_sees_every_view_and_can_change_nothing(viewer, system):
    # These buttons only change what is shown.
    harmless = ".choices[role=group]:not([aria-label=Silence]) *, thead *, .more *, #query *, #position *"
    buttons = set()
    for view in VIEWS.values():
        open_view(viewer, view)
        buttons |= set(viewer.locator(f"main button:not({harmless})").all_inner_texts())
    assert buttons == {"Change password", "Revoke"}
    open_view(viewer, "#/alerts/rules")
    expect(row(viewer, "orders-high")).to_contain_text("1 firing")
    script = "async args => (await import('./page/lib/api.js')).send(...args).catch(error => error.status)"
    for request in (
        *(("PUT", f"settings/{kind}/x", {}) for kind in ("channels", "rules", "targets", "charts", "retention")),
        ("GET", "settings/channels"),
        ("POST", "auth/join-tokens", {"host": "x", "brokers": "x:1"}),
        ("POST", "messages/queues/mails/purge", {}),
        ("GET", "messages/queues/mails/messages"),
        ("POST", "messages/consumers/billing/reset", {"to": "latest"}),
        ("POST", "messages/transactions/abort", {"id": "invoicing"}),
    ):
        assert viewer.evaluate(script, list(request)) == 403, request


@pytest.mark.parametrize("device", ["page", "phone"])
def test_every_view_is_accessible_and_fits_the_screen(device, request, system, screenshots):
    page, violations = request.getfixturevalue(device), []
    for view in VIEWS.values():
        open_view(page, view)
        expect(page.locator("main .error")).to_have_count(0)
        assert page.evaluate("document.documentElement.scrollWidth") <= page.viewport_size["width"], view
        violations += accessibility_violations(page)
    assert not violations
    if screenshots and device == "page":
        screenshot_views(page.context, system.broker.url, screenshots, {f"console-{k}": v for k, v in VIEWS.items()})
