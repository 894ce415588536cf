"""Checks that the web UI, `top`, the consumer and PromQL report deploy/docker/sample-containers.yml correctly.

Those containers run beside docker-compose.yml, and each has a different problem, or none. With
`--screenshots docs/pictures`, the pictures of the README are taken at the end.
"""

import json
import os
import re
import shlex
import time
import urllib.parse
from pathlib import Path
from typing import NamedTuple

import pytest
from playwright.sync_api import expect

from support import ROOT, browser, run, wait_for
from support.browser import NAMES, ROWS, container_table, expect_connection, wait_for_js
from support.compose import FIRING, ClusterProject, Project
from support.terminal import Terminal

# The tests measure CPU use, and compare all containers of the engine.
pytestmark = [pytest.mark.full, pytest.mark.exclusive]

# The maximum time until a value is shown. Values are measured once a second, drawn twice a second, and vary.
DISPLAY_SECONDS = 30
# The maximum time until an alert fires. A rule may wait for a minute, and labels are sent once a minute.
ALERT_SECONDS = 180
MIB = 1 << 20
UNITS = {"B": 1, "KiB": 1 << 10, "MiB": MIB, "GiB": 1 << 30, "kB": 1e3, "MB": 1e6, "GB": 1e9}


class Row(NamedTuple):
    """What the web UI or `top` shows about a container: percent of one CPU, bytes, and bytes per second."""

    state: str
    cpu: float | None
    memory: float | None
    limit: float | None
    received: float | None
    sent: float | None
    written: float | None
    restarts: float | None


EXPECTED_ROWS = {
    "idle": lambda row: row.state == "running" and row.cpu < 1,
    "busy": lambda row: row.state == "running" and row.cpu > 2,
    "limited": lambda row: 3 < row.cpu < 24 and 80 * MIB < row.memory < 100 * MIB and row.limit == 128 * MIB,
    "throttled": lambda row: 2 < row.cpu < 8,
    "flapping": lambda row: row.state in ("running", "restarting", "exited code 1") and row.restarts >= 3,
    "leaky": lambda row: row.restarts >= 1 and row.limit == 48 * MIB,
    "unhealthy": lambda row: row.state == "unhealthy",
    "healthy": lambda row: row.state == "healthy" and row.cpu < 5,
    "sender": lambda row: row.sent > 50e3 and row.sent > 5 * row.received,
    "listener": lambda row: row.received > 50e3 and row.received > 5 * row.sent,
    "writer": lambda row: row.state == "running" and row.written > 100e3,
    "crashed": lambda row: row.state == "exited code 3" and row.cpu is None,
    "done": lambda row: row.state == "exited code 0" and row.cpu is None,
}
# The rule, the container, and a pattern for the rest of the line in the consumer's log.
EXPECTED_ALERTS = [
    ("container-failed", "leaky", r"was OOM-killed.*memory \d+\.\d %"),
    ("container-restarting", "leaky", r"was OOM-killed.*memory \d+\.\d %"),
    ("container-failed", "flapping", r"stopped with exit code 1\b"),
    ("container-failed", "crashed", r"exit code 3"),
    ("container-unhealthy", "unhealthy", r"is unhealthy"),
    ("container-restarting", "flapping", r"restarted \d+ times in 10 minutes"),
    ("container-throttled", "throttled", r"limit > 50, for 1m"),
    ("label-memory", "limited", r"is [67]\d\.\d %, limit > 60, for 1\ds"),
]


@pytest.fixture(scope="module")
def project(oldest_compose, new_checkout):
    env = {"AKLIGHT_SAMPLES": "false"}
    with ClusterProject(oldest_compose, new_checkout(), "aklight-e2e-states", env=env) as project:
        project.start()
        project.wait_until_in_sync()
        yield project


def enable_disk_accounting():
    """With cgroup v1, some kernels count the writes to a disk only after a container had a limit for it."""
    disks = [f"/dev/{device.parent.name}" for device in Path("/sys/block").glob("*/device")]
    limits = [f"--device-write-bps={disk}:1gb" for disk in disks]
    run("docker", "run", "--rm", "--network=none", *limits, "debian:bookworm-slim", "true")


@pytest.fixture(scope="module")
def samples(oldest_compose, project):
    enable_disk_accounting()
    # A longer project name would be truncated in `top`.
    with Project(oldest_compose, ROOT, "akl-e2e", "deploy/docker/sample-containers.yml") as samples:
        samples.started = time.time()
        samples.start()
        wait_for_intended_states(samples)
        yield samples


@pytest.fixture(scope="module")
def names(samples):
    """The name of each sample container, by its service."""
    return {service: samples.container(service) for service in [*EXPECTED_ROWS, "private"]}


@pytest.fixture(scope="module")
def top(project, aklight, tmp_path_factory):
    """The command that runs `top`."""
    key_file = tmp_path_factory.mktemp("top") / "key"
    key_file.touch(0o600)
    key_file.write_text(project.key)
    brokers = ",".join(broker.address for broker in project.brokers)
    http = ",".join(f"127.0.0.1:{broker.http_port}" for broker in project.brokers)
    return [str(aklight), "top", f"--brokers={brokers}", f"--http={http}", f"--key-file={key_file}"]


@pytest.fixture(scope="module")
def logged_in_context(project, samples, names, top, screenshots, tmp_path_factory):
    fragment = re.search(r"#login=\S+", project.exec("broker1", "aklight", "users", "login-link"))[0]
    url = f"http://localhost:{project.brokers[0].http_port}/"
    with browser.launch() as context:
        page = browser.open_page(context, url + fragment)
        expect_connection(page, "live")
        page.close()
        yield context
        if screenshots:
            # After this time, the lines in charts of five minutes reach from edge to edge.
            time.sleep(max(0, samples.started + 330 - time.time()))
            browser.screenshot_views(context, url, screenshots, {"leaky": f"#/c/producer1/{names['leaky']}"})
            with open_top(top, tmp_path_factory.mktemp("tmux")) as terminal:
                # Rates and charts need a few frames.
                time.sleep(5)
                terminal.screenshot(context, screenshots / "top.png")
                open_container_in_top(terminal, names["leaky"], "oom")
                time.sleep(3)
                terminal.screenshot(context, screenshots / "top-container.png")


@pytest.fixture
def page(project, logged_in_context):
    """A new tab with the overview."""
    with browser.open_page(logged_in_context, f"http://localhost:{project.brokers[0].http_port}/") as page:
        expect_connection(page, "live")
        wait_for_js(page, f"{ROWS}.length > {len(EXPECTED_ROWS)}")
        yield page
        assert not browser.unexpected_errors(page, browser.RECONNECT_ERRORS)


def open_top(top, directory):
    # The window has room for the containers of both projects.
    return Terminal(directory, shlex.join(top), lines=32)


def open_container_in_top(terminal, name, *texts):
    terminal.press("/", *name, "Enter", "Enter")
    terminal.wait_for(lambda screen: "reading" not in screen and all(text in screen for text in ("Charts", *texts)))


def parse_bytes(text, prefix=""):
    """Returns the first number of bytes after a prefix: 406000 for `sent 406 kB/s`."""
    match = re.search(rf"{prefix}\s*([\d.]+)\s?([kKMGi]*B)", text)
    return match and float(match[1]) * UNITS[match[2]]


def parse_number(text):
    return float(text.replace(",", "")) if re.fullmatch(r"[\d.,]+", text) else None


def parse_web_ui_row(cells):
    state, _, detail = cells["state"].partition("\n")
    code = re.search(r"code \d+", detail)
    return Row(
        f"{state} {code[0]}" if state == "exited" and code else state,
        parse_number(cells["cpu"].partition("%")[0]),
        parse_bytes(cells["memory"]),
        parse_bytes(cells["memory"], "of"),
        parse_bytes(cells["network"], "received"),
        parse_bytes(cells["network"], "sent"),
        parse_bytes(cells["disk"], "written"),
        parse_number(cells["restarts"]),
    )


def parse_top_row(row):
    state = row["health"] if row["state"] == "running" and row["health"] != "none" else row["state"]
    fields = ("cpu_percent", "memory_bytes", "memory_limit_bytes", "rx_bytes_s", "tx_bytes_s", "written_bytes_s")
    state = f"exited code {row['exit_code']}" if state == "exited" else state
    return Row(state, *(row[field] for field in fields), row["restarts"])


def assert_rows(read_rows, names):
    """Waits until each container has its expected `Row` among those that `read_rows` returns by name."""

    def has_expected_row(service):
        row = read_rows().get(names[service])
        try:
            assert row and EXPECTED_ROWS[service](row), row
        except TypeError:
            raise AssertionError(f"a value is missing: {row}") from None
        return True

    for service in EXPECTED_ROWS:
        wait_for(lambda: has_expected_row(service), DISPLAY_SECONDS, what=service, interval=0.5)
    assert names["private"] not in read_rows()


def query(project, promql):
    """Returns the labels and the value of each series of an instant query."""
    response = project.brokers[0].http("/api/v1/query?" + urllib.parse.urlencode({"query": promql}))
    return [(series["metric"], float(series["value"][1])) for series in response.json()["data"]["result"]]


def wait_for_intended_states(samples):
    def has_intended_states():
        assert int(samples.inspect("flapping", "{{.RestartCount}}")) >= 3
        for health in ("unhealthy", "healthy"):
            assert samples.inspect(health, "{{.State.Health.Status}}") == health
        return True

    def exit_codes():
        period = [f"--since={samples.started:.3f}", f"--until={time.time():.3f}"]
        filters = [f"--filter=container={samples.container('leaky')}", "--filter=event=die"]
        return run("docker", "events", *period, *filters, "--format={{.Actor.Attributes.exitCode}}").split()

    wait_for(lambda: "137" in exit_codes(), 180, interval=2)
    wait_for(has_intended_states, 180, interval=2)


def test_the_web_ui_shows_each_container(page, names):
    def read_rows():
        return {name: parse_web_ui_row(cells) for name, cells in container_table(page).items()}

    # Records every state that the table shows, because some are shown only for a second.
    page.evaluate("""() => {
        window.states = {};
        const record = () => document.querySelectorAll('.containers tbody tr:not(.group)').forEach((row) => {
            const name = row.querySelector('a').textContent;
            (window.states[name] ??= new Set()).add(row.querySelector('td.state').innerText);
        });
        const changes = { subtree: true, childList: true, characterData: true };
        new MutationObserver(record).observe(document.querySelector('main'), changes);
    }""")
    assert_rows(read_rows, names)
    table = container_table(page)
    assert "of 0.2 CPU" in table[names["limited"]]["cpu"]
    assert "of 0.05 CPU" in table[names["throttled"]]["cpu"]
    assert "throttled" in table[names["throttled"]]["state"]
    # An engine may restart a container within a tenth of a second. The web UI then shows an exit, and no restart.
    for service, pattern in (("leaky", "OOM-killed"), ("flapping", "restarting|exited")):
        wait_for_js(page, f"[...window.states['{names[service]}']].some(text => /{pattern}/.test(text))", ALERT_SECONDS)


@pytest.mark.parametrize(("column", "field", "share"), [("memory", "MemUsage", 0.9), ("cpu", "CPUPerc", 0.5)])
def test_the_web_ui_sorts_as_docker_stats_does(page, column, field, share):
    def the_largest_is_first():
        lines = run("docker", "stats", "--no-stream", "--format={{.Name}} {{." + field + "}}").splitlines()
        texts = dict(line.split(" ", 1) for line in lines)
        values = {name: parse_bytes(text) or parse_number(text.rstrip("%")) or 0 for name, text in texts.items()}
        first = page.evaluate(f"{NAMES}[0]")
        assert values.get(first, 0) >= share * max(values.values()), (first, values)
        return True

    sorted_column = page.locator(f".containers thead th.{column}")
    sorted_column.locator("button").click()
    wait_for(the_largest_is_first, DISPLAY_SECONDS)
    expect(sorted_column).to_have_attribute("aria-sort", "descending")


def test_the_web_ui_filters_by_pattern_and_by_word(page, names):
    expected = sorted(names[service] for service in ("limited", "leaky", "listener"))
    page.keyboard.press("/")
    expect(page.locator("#filter")).to_be_focused()
    page.keyboard.insert_text(f"metrics/docker/producer1/{os.path.commonprefix(expected)}#")
    wait_for(lambda: sorted(page.evaluate(NAMES)) == expected, DISPLAY_SECONDS)
    page.keyboard.press("Escape")
    page.keyboard.insert_text("unhealthy")
    wait_for(lambda: page.evaluate(NAMES) == [names["unhealthy"]], DISPLAY_SECONDS)
    page.keyboard.press("Escape")
    wait_for_js(page, f"{ROWS}.length > {len(EXPECTED_ROWS)}")


def test_the_web_ui_shows_the_limits_and_the_rule_of_a_container(page, names):
    # The rows are sorted again all the time, so a click at a position could hit another one.
    page.locator(".containers tbody a", has_text=names["limited"]).dispatch_event("click")
    expect(page.locator(".plot:visible")).to_have_count(6)
    wait_for_js(page, "document.querySelectorAll('.plot path.line').length >= 6")
    for limit in ("limit 0.2 CPU", "limit 128 MiB"):
        wait_for(lambda: limit in page.locator(".limit-label").all_text_contents(), DISPLAY_SECONDS, what=limit)
    expect(page.locator(".properties")).to_contain_text("> 60 for 10s clear < 50")


def test_the_web_ui_shows_the_last_minute_before_an_oom_kill(page, names):
    browser.go_to(page, f"#/c/producer1/{names['leaky']}")
    event = page.locator(".events li", has_text="exited with code 137, OOM-killed").last
    expect(event).to_be_visible()
    expect(page.locator(".events")).to_contain_text("out of memory")
    event.locator("summary").click()
    chart = event.locator(".bar-chart", has_text=re.compile(r"^Memory.*%")).first
    wait_for(lambda: chart.locator("rect").count() >= 10, DISPLAY_SECONDS)
    assert float(re.search(r"max ([\d.]+) ?%", chart.inner_text())[1]) > 80


def test_an_acknowledgement_in_the_web_ui_reaches_the_consumer(project, page, names):
    def last(topic):
        return json.loads(project.brokers[0].listing(f"LAST|{topic}")[0].split("|")[5])

    def acknowledged_alert():
        alert = last(f"alerts/container-failed/{topic}")
        assert (alert.get("acknowledged_by"), alert["state"]) == ("root", "firing"), alert
        return alert

    topic = f"metrics/docker/producer1/{names['leaky']}/state"
    page.click("nav a[data-view=alerts]")
    firing = page.locator(".alerts").first.locator("> *")
    failed = firing.filter(has=page.get_by_role("link", name="container-failed", exact=True))
    alert = failed.filter(has_text=names["leaky"]).first
    expect(alert).to_be_visible(timeout=ALERT_SECONDS * 1000)
    alert.locator(".buttons button").first.dispatch_event("click")
    expect(alert).to_contain_text("acknowledged by root")
    action = last("actions/alerts")
    assert (action["action"], action["rule"], action["match"]) == ("acknowledge", "container-failed", topic)
    assert wait_for(acknowledged_alert, DISPLAY_SECONDS)["rule"] == "container-failed"


def test_the_web_ui_reconnects_after_its_broker_was_killed(project, page):
    page.click("nav a[data-view=cluster]")
    expect(page.locator("main td", has_text=re.compile("^alive$"))).to_have_count(3)
    page.click("nav a[data-view=overview]")
    project.docker("kill", "broker1")
    try:
        expect_connection(page, "reconnecting")
        expect(page.locator("#notice")).to_be_visible()
    finally:
        project.docker("start", "broker1")
        project.wait_until_in_sync()
    expect_connection(page, "live", 2 * DISPLAY_SECONDS)
    expect(page.locator("#notice")).to_be_hidden()
    before = container_table(page)
    wait_for(lambda: container_table(page) != before, DISPLAY_SECONDS, what="the values change again")


@pytest.mark.parametrize(
    ("rule", "service", "pattern"), EXPECTED_ALERTS, ids=[f"{rule}-{service}" for rule, service, _ in EXPECTED_ALERTS]
)
def test_the_consumer_fires_an_alert(project, names, rule, service, pattern):
    def lines():
        return project.alerts(FIRING, f" {rule}: {names[service]} on producer1")

    wait_for(lambda: any(re.search(pattern, line) for line in lines()), ALERT_SECONDS, what=lines)


def test_the_consumer_fires_no_alert_for_healthy_or_excluded_containers(project, names):
    # This rule waits longest before it fires.
    wait_for(lambda: project.alerts(FIRING, f"container-throttled: {names['throttled']}"), ALERT_SECONDS)
    for service in ("idle", "healthy", "done"):
        assert not project.alerts(FIRING, f": {names[service]} on producer1")
    assert names["private"] not in project.logs("consumer1")


def test_top_shows_each_container(top, names):
    def read_rows():
        return {row["name"]: parse_top_row(row) for row in json.loads(run(*top, "--once", "--output=json"))}

    assert_rows(read_rows, names)
    table = run(*top, "--once")
    for service, text in (("crashed", "exited 3"), ("unhealthy", "unhealthy"), ("limited", "/ 128M")):
        assert re.search(rf"(?m)^{re.escape(names[service])} .* {text}", table), table


def test_live_top_shows_how_a_container_exited(top, names, tmp_path):
    with open_top(top, tmp_path) as terminal:
        terminal.wait_for(lambda screen: all(names[service] in screen for service in EXPECTED_ROWS))
        open_container_in_top(terminal, names["leaky"], "exit code 137, OOM-killed", "oom")


def test_each_query_of_the_grafana_dashboard_has_values(project, names):
    dashboard = json.loads((ROOT / "deploy/grafana/aklight.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    assert queries
    for promql in queries:
        for variable, value in (("$host", "producer1"), ("$container", ".*"), ("$__rate_interval", "1m")):
            promql = promql.replace(variable, value)
        # Without its default, a query with a wrong name finds nothing.
        wait_for(lambda: query(project, promql.removesuffix(" or vector(0)")), DISPLAY_SECONDS, what=promql)
    ((_, memory),) = query(project, f'container_memory_working_set_bytes{{name="{names["limited"]}"}}')
    assert 80 * MIB < memory < 100 * MIB


def test_a_container_with_a_label_is_scraped(project, samples):
    project.docker(f"network connect {samples.name}_default", "producer1")
    try:
        ((labels, value),) = wait_for(lambda: query(project, "sample_requests"), 2 * DISPLAY_SECONDS)
    finally:
        project.docker(f"network disconnect {samples.name}_default", "producer1")
    assert (labels["job"], value) == ("exporter", 13)
