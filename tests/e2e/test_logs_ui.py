"""Logs, incidents and searches of messages in the web UI, with authentication.

The tests share a broker and a consumer. Each writes the lines that it reads, for containers of its own.
"""

import json
import re
import time
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from support import Cluster, wait_for
from support import sample_data as data
from support.browser import (
    PHONE,
    RECONNECT_ERRORS,
    accessibility_violations,
    chart,
    drag_over,
    expect_status,
    logged_in_page,
    open_view,
    press,
    row,
    submit,
    use_dialog,
)
from support.logs import SECOND_NS, Line, stdout, write_lines
from support.receiver import Receiver

pytestmark = pytest.mark.xdist_group("logs-ui")

MARKUP = "<img src=/icon.svg onload=alert(1)>"
# The limit of web/lib/log_window.js.
LINES_MAX = 1000


@pytest.fixture(scope="module")
def system(module_processes, aklight):
    # A search stops early only between segments or blocks, so these are small.
    cluster = Cluster(module_processes, aklight, 1, "--segment-size=1MiB", auth=True).start()
    broker = cluster[1]
    wait_for(lambda: broker.http("/streams/log-lines"))
    for name, role in (("ada", "admin"), ("vic", "viewer")):
        broker.http("/auth/register", json={"username": name, "permissions": [role]})
    with Receiver("127.0.0.1") as receiver:
        cluster.start_consumer(f"{receiver.url}/hook", f"--public-url={broker.url}")
        yield SimpleNamespace(cluster=cluster, broker=broker, receiver=receiver)


@pytest.fixture
def page(chromium, system):
    yield from logged_in_page(chromium, system.broker, "ada", RECONNECT_ERRORS)


@pytest.fixture
def phone(chromium, system):
    yield from logged_in_page(chromium, system.broker, "ada", viewport=PHONE, is_mobile=True, has_touch=True)


@pytest.fixture
def viewer(chromium, system):
    yield from logged_in_page(chromium, system.broker, "vic")


def stderr(container):
    return f"$logs/docker/nas/{container}/stderr"


def seconds_ago(seconds):
    return time.time_ns() - seconds * SECOND_NS


def texts(page):
    return page.locator(".log-text")


def scroll_lines(page, top):
    page.locator(".log-scroll").evaluate("(element, top) => { element.scrollTop = top }", top)


def notification_link(system, rule):
    """Waits for the notification of a rule, and returns its link."""
    text = wait_for(lambda: [text for text in system.receiver.texts("hook") if f"/alerts/of/{rule}/" in text])[0]
    return json.loads(text)["link"]


def test_lines_are_merged_and_searched_and_only_their_colors_have_an_effect(page, system):
    hostile = (
        f"\x1b[1;31mred\x1b[0m \x1b[8;30;40mshown\x1b[m \x1b]8;;javascript:alert(1)\x07link\x1b]8;;\x07 "
        f"\x1b]0;title\x07\x1b[2J\x1b[1A\r\u202e{MARKUP}"
    )
    structured = f'{{"level":"error","msg":"card declined","order":9007199254740993,"{MARKUP}":"\\u001b[2Jx"}}'
    projects = [data.container(name, "shop:1", 1, 1, project="store") for name in ("front", "back")]
    died = {"ts": data.now_ms() - 45_000, "event": "die", "exit_code": 3, "failed": 1}
    records = [*(data.info(spec, "nas") for spec in projects), ("history/events/docker/nas/back", "nas", died)]
    data.send(system.broker, [*records, data.info(projects[1], "nas", value=0)], key=system.cluster.key)
    write_lines(
        system.broker,
        [
            Line(stdout("front"), hostile, seconds_ago(60)),
            Line(stdout("front"), "GET /Cart 200", seconds_ago(40), "truncated=2048"),
            Line(stdout("front"), "too many lines", seconds_ago(30), "skipped=1200"),
            # This line arrives after newer ones.
            Line(stderr("back"), structured, seconds_ago(50)),
            Line("$logs/otlp/billing/1", "cart is paid", seconds_ago(20), "level=WARN"),
        ],
    )

    open_view(page, "#/logs")
    sources = page.get_by_role("navigation", name="Sources")
    expect(sources.get_by_role("listitem").filter(has_text="back")).to_contain_text("removed")
    sources.get_by_role("link", name="store").click()
    expected = [
        f"front red shown link \ufffd\ufffd{MARKUP}",
        f"back card declined level=error order=9007199254740993 {MARKUP}=x",
        "back Container exited with code 3",
        "front GET /Cart 200 truncated by 2.00 KiB",
        "front 1,200 skipped too many lines",
    ]
    patterns = [re.compile(r"\s*".join(map(re.escape, text.split()))) for text in expected]
    expect(page.locator(".log-scroll li")).to_have_text(patterns)
    expect(page.locator(".ansi-red.ansi-bold")).to_have_text("red")
    expect(page.locator(".log-text :not(span)")).to_have_count(0)
    error = page.locator(".log-line[data-level=critical]", has=page.get_by_role("img", name="stderr"))
    error.click()
    expect(error.locator("dd").nth(2)).to_have_text("9007199254740993")
    expect(page.locator(".histogram .legend li")).to_have_text(["lines 4", "errors 1"])
    assert not accessibility_violations(page)

    with page.expect_download() as download:
        press(page, "Download 4 lines")
    assert f"Z front red shown link \ufffd\ufffd{MARKUP}\n" in download.value.path().read_text()
    for count in (1, 4):
        press(page, "stderr only")
        expect(texts(page)).to_have_count(count)

    sources.get_by_label("Include billing").check()
    page.get_by_label("Search lines").fill("cart")
    expect(page.locator("mark")).to_have_text(["Cart", "cart"])
    press(page, "Match case")
    expect(page.locator("mark")).to_have_text(["cart"])
    press(page, "Regular expression")
    page.get_by_label("Search lines").fill(r"[cC]ar[dt]")
    page.get_by_label("Exclude").fill("paid$")
    for _ in ("live", "reloaded"):
        expect(page.locator("mark")).to_have_text(["card", "Cart"])
        page.reload()

    texts(page).last.click()
    page.get_by_role("link", name="Show context").click()
    expect(texts(page)).to_have_count(3)
    expect(page.locator(".log-line[aria-current]")).to_contain_text("GET /Cart")
    page.get_by_label("Search lines").fill("(")
    press(page, "Regular expression")
    expect(page.get_by_role("alert")).to_contain_text("regex: ")


def test_the_list_follows_pauses_and_scrolls_back_without_gaps_or_repeats(page, system):
    def write(numbers):
        write_lines(system.broker, [Line((stdout, stderr)[n % 2]("tail"), str(n)) for n in numbers])

    def shown_numbers():
        numbers = [int(text) for text in texts(page).all_text_contents()]
        assert numbers == list(range(numbers[0], numbers[-1] + 1)) and len(numbers) <= LINES_MAX
        return numbers

    def scroll_until(top, index, number):
        wait_for(lambda: scroll_lines(page, top) or texts(page).nth(index).text_content() == str(number))
        return shown_numbers()

    write(range(1300))
    open_view(page, "#/c/nas/tail/logs")
    write([1300])
    expect(texts(page).get_by_text("1300")).to_be_in_viewport()

    page.route("**/api/records?*", lambda route: route.abort("connectionreset"))
    expect(page.locator(".log-status")).to_contain_text("cannot connect")
    write(range(1301, 1310))
    page.unroute("**/api/records?*")
    expect(texts(page).get_by_text("1309")).to_be_in_viewport()
    assert shown_numbers()[0] == 1100

    scroll_lines(page, 1000)
    expect(page.locator(".log-status")).to_contain_text("Paused")
    write(range(1310, 1320))
    assert scroll_until(0, 0, 0)[-1] == LINES_MAX - 1
    assert scroll_until(10**6, -1, 1319)[0] == 1320 - LINES_MAX

    scroll_lines(page, 1000)
    press(page, "Newest")
    expect(page.locator(".log-status .badge")).to_have_text("Live")
    write(range(1320, 2500))
    expect(texts(page).get_by_text("2499")).to_be_in_viewport()
    shown_numbers()


def test_a_search_that_stops_early_says_so_and_continues(page, system):
    order = '{"id":117,"total":9007199254740993,"items":[]}'
    for topic, oldest in ((stdout("hay"), "needle"), ("shop/orders", order)):
        write_lines(system.broker, [Line(topic, oldest), *(Line(topic, "hay " * 250) for _ in range(6000))])
    page.route("**/api/records?*contains=*", lambda route: route.fallback(url=f"{route.request.url}&time_limit=0"))

    def continue_until(match):
        notice = page.locator(".stopped")
        expect(notice).to_contain_text(re.compile(r"stopped early, at \d+:\d+:\d+"))
        while not match.count():
            with page.expect_response("**/api/records?*contains=*"):
                press(notice, "Continue")
            expect(notice.or_(match).first).to_be_attached()

    open_view(page, "#/logs?source=docker/nas/hay&search=needle")
    expect(page.locator("main")).not_to_contain_text("No matching lines")
    continue_until(page.locator(".log-text mark"))

    open_view(page, "#/topics/messages?match=shop/orders")
    page.get_by_label("Search keys and values").fill('"id":117')
    continue_until(page.locator(".payload mark"))
    page.locator(".payload").click()
    indented = '{\n  "id": 117,\n  "total": 9007199254740993,\n  "items": []\n}'
    wait_for(lambda: page.locator(".records pre").text_content() == indented)


def test_two_taps_lead_from_the_notification_of_a_bad_update_to_its_error(phone, page, system):
    def deploy(version, age_s, mib):
        spec = data.container("api", f"shop/api:{version}", 5, mib)
        started = data.now_ms() - age_s * 1000
        info = data.info(spec, "nas", ts=started, started=started, id=f"c{version}", image_id=f"i{version}")
        times = range(started + 1000, started + 170_000, 5000)
        samples = [record for ts in times for record in data.container_records(spec, ts, "nas")]
        data.send(system.broker, data.as_late([info, *samples]), key=system.cluster.key)
        return spec

    def is_notified():
        data.send(system.broker, data.records_at(data.now_ms(), [leaking], "nas"), key=system.cluster.key)
        return any("/alerts/of/leak/" in text for text in system.receiver.texts("hook"))

    deploy(1, 360, 50)
    leaking = deploy(2, 180, 600)
    lines = [Line(stdout("api"), f"GET /orders/{age}", seconds_ago(age)) for age in range(350, 0, -1)]
    lines += [Line(stderr("api"), "ERROR no favicon", seconds_ago(age)) for age in (300, 170)]
    lines += [
        Line(stderr("api"), f"\x1b[31mERROR\x1b[0m pool exhausted after {n} s", seconds_ago(n)) for n in (160, 90)
    ]
    write_lines(system.broker, sorted(lines, key=lambda line: line.time_ns))
    rule = {"match": "metrics/docker/+/api/memory", "field": "bytes", "fire": "> 500000000"}
    system.broker.http("/settings/rules/leak", json=rule, method="PUT")
    wait_for(is_notified, interval=0.5)

    phone.goto(notification_link(system, "leak"))
    error = phone.get_by_role("link", name="ERROR pool exhausted after 160 s")
    expect(error).to_be_in_viewport(ratio=1)
    expect(phone.locator(".new-errors li")).to_have_count(1)
    expect(chart(phone, "Memory of api").locator(".limit-label")).to_have_text("threshold 477 MiB")
    expect(phone.locator(".log-event")).to_contain_text("Alert leak began")
    assert not accessibility_violations(phone)
    error.tap()
    expect(phone.locator(".log-line[aria-current]")).to_contain_text("ERROR pool exhausted after 160 s")
    expect(phone.locator(".log-line[aria-current]")).to_be_in_viewport(ratio=1)
    expect(phone.locator("#sidebar :is(a, button):visible:not(.skip-link)")).to_have_text(
        [re.compile(title) for title in ("Overview", "Alerts", "Logs", "More")]
    )
    assert phone.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]

    open_view(page, "#/c/nas/api")
    drag_over(chart(page, "Memory"), 0.85, 0.95)
    expect(page.get_by_role("region", name="Logs of this time").locator(".log-text").first).to_contain_text("GET")
    page.go_back()
    expect(page.locator(".log-list")).to_have_count(0)
    chart(page, "Memory").locator(".plot .mark.update").click(force=True)
    page.locator("dialog").get_by_role("link", name="2 times").click()
    expect(texts(page)).to_have_text([f"ERROR pool exhausted after {n} s" for n in (160, 90)])


def test_a_search_becomes_a_rule_whose_alert_shows_its_line_to_those_who_may_read_it(page, viewer, system):
    write_lines(system.broker, [Line(stdout("cron"), text) for text in ("starting", "PANIC: disk (sda)", "exiting")])
    open_view(page, "#/logs?source=docker/nas/cron&search=disk+(sda)")
    page.get_by_role("link", name="Alert me").click()
    press(page, "Preview the last week")
    expect(page.locator("main")).to_contain_text("It would have fired 1 time")
    submit(page, "Save", {"Within": "10m"})
    expect(row(page, "cron-log")).to_contain_text(r"(?i)disk \(sda\)> 0 lines in 10m of $logs/docker/nas/cron/#")

    write_lines(system.broker, [Line(stdout("cron"), text) for text in ("again", "Disk (sda) is gone", "the end")])
    page.goto(link := notification_link(system, "cron-log"))
    expect(page.locator(".quoted-line mark")).to_be_visible()
    expect(page.locator(".log-line[aria-current]")).to_contain_text(page.inner_text(".quoted-line"))
    expect(texts(page)).to_have_count(6)
    expect(page.locator(".histogram .current-value")).to_have_text("total 2")

    for view in (f"#{link.partition('#')[2]}", "#/c/nas/cron/logs", "#/logs?source=docker/nas/cron"):
        open_view(viewer, view)
        expect(viewer.locator("main")).to_contain_text("read $logs/#")
        expect(viewer.locator(".log-line, .quoted-line")).to_have_count(0)
    open_view(page, "#/access/users")
    use_dialog(page, "Edit", "Save", {"Logs": "May read all logs"}, within=row(page, "vic"))
    expect_status(page, "vic is changed")
    viewer.reload()
    expect(texts(viewer)).to_have_count(6)
