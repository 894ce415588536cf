"""The views of the web UI, in Chromium, against a real broker that receives generated records."""

import json
import re
import time

import pytest
from playwright.sync_api import expect

from support import Cluster, free_port, http, run, wait_for
from support import sample_data as data
from support.browser import (
    NAMES,
    RECONNECT_ERRORS,
    ROWS,
    chart,
    drag_over,
    expect_connection,
    expect_status,
    go_to,
    open_page,
    open_view,
    press,
    row,
    screenshot_views,
    submit,
    unexpected_errors,
    use_dialog,
    wait_for_js,
)
from support.logs import write_lines
from support.prometheus import remote_write
from support.sample_data import PRODUCER, now_ms, send

# Anyone who may start a container can put such text into its labels and the name of its image.
HOSTILE = data.container("<img src=x onerror=alert(1)>", "<script>alert(2)<!-- script>", 1, 10)
SHORT_LIVED = data.container("short-lived", "debian:bookworm-slim", 5, 20)
CONTAINER_ROWS = ".containers tbody tr:not(.group)"
TABLE_TEXT = f"{ROWS}.map(r => r.innerText).join()"
# These tests share a broker, because its history takes long to store.
uses_history = pytest.mark.xdist_group("ui-history")


@pytest.fixture
def containers(broker):
    """The containers whose samples `broker` receives."""
    containers = [*data.CONTAINERS, HOSTILE, SHORT_LIVED]
    with data.live_samples(broker, containers):
        yield containers


def checked_page(context, broker, containers):
    """Yields the overview, and fails if a script has thrown or the content security policy was violated."""
    page = open_page(context, broker.url)
    expect(page.locator(CONTAINER_ROWS)).to_have_count(len(containers))
    expect_connection(page, "live")
    yield page
    assert not unexpected_errors(page)


@pytest.fixture
def page(context, broker, containers):
    yield from checked_page(context, broker, containers)


@pytest.fixture(scope="module")
def history_broker(module_processes, aklight, screenshots):
    broker = Cluster(module_processes, aklight).start()[1]
    # Only the pictures need the history of all containers.
    tested = [spec for spec in data.CONTAINERS if spec["name"] in ("api", "postgres", "redis", "worker")]
    data.send_history(broker, data.CONTAINERS if screenshots else tested)
    with data.live_samples(broker):
        yield broker


@pytest.fixture
def history_page(context, history_broker):
    yield from checked_page(context, history_broker, data.CONTAINERS)


def expect_at_least(locator, count):
    expect(locator.nth(count - 1)).to_be_attached()


def expect_firing(page, count):
    expect(page).to_have_title(re.compile(rf"^\({count}\)"))


def select_range(page, label, minutes):
    """Selects a time range, and returns the charts when it is loaded."""
    page.get_by_role("button", name=label, exact=True).click()
    charts = page.locator(f'.charts[data-minutes="{minutes}"]:not([aria-busy])')
    expect(charts).to_be_visible()
    return charts


def last_action(broker):
    [record] = broker.http("/api/last?match=actions/alerts").json()["records"]
    return record["payload"]


def send_series(broker):
    points = [
        dict(timeUnixNano=time.time_ns(), asDouble=value, attributes=[{"key": "town", "value": {"stringValue": town}}])
        for town, value in (("Ipoh", 0.004), ("<b>Kuching", 3))
    ]
    metric = {"name": "queue.wait", "unit": "s", "gauge": {"dataPoints": points}}
    broker.http("/v1/metrics", json={"resourceMetrics": [{"scopeMetrics": [{"metrics": [metric]}]}]})


def send_queue_and_workers(broker):
    report = dict(ts=now_ms(), breaker="open", jobs=4, running=1, done=7, failed=5, reason="<b>no disk", ended=False)
    workers = {"web": report, "gone": report | {"ended": True}, "malformed": {"breaker": [1]}}
    messages = [("$queue/jobs", "", n) for n in range(3)]
    send(broker, messages, [(f"workers/jobs/{name}", "", payload) for name, payload in workers.items()])


def test_a_new_broker_shows_setup_instructions(context, broker):
    page = open_page(context, broker.url)
    warning = page.locator("#alerting-warning")
    expect(warning).to_contain_text("Alerting inactive: no consumer is running")
    expect(page.locator(".empty")).to_contain_text("aklight producer --brokers")
    with data.live_samples(broker):
        expect(page.locator(".totals")).to_contain_text("12 containers")
        expect(warning).to_be_hidden()
    assert not unexpected_errors(page)


def test_under_docker_inactive_alerting_points_to_the_log_of_the_container(context, start_cluster):
    broker = start_cluster(1, "--cli-command=docker exec -i aklight aklight")[1]
    page = open_page(context, broker.url)
    expect(page.locator("#alerting-warning")).to_contain_text("See: docker logs aklight")


def test_the_overview_shows_containers_and_their_alerts(page):
    expect(page.locator("#account, #logout, #first-user, #insecure")).to_have_count(0)
    expect_at_least(page.locator(".containers .sparkline-line[d]"), 10)
    # The running container `worker` has only an alert. Critical alerts come first.
    first = ["Need attention", "mailer", "report", "importer", "worker", "grafana", "shop", "api"]
    names = page.locator(".containers .group th, .containers th.name a")
    wait_for(lambda: names.all_inner_texts()[:8] == first, what=names.all_inner_texts)
    expect(row(page, "worker")).to_contain_text("container-memory")
    expect(row(page, "worker")).to_have_attribute("data-level", "warning")
    expect(page.locator(".alerts b")).to_have_text(["container-oom", "container-unhealthy", "container-memory"])
    expect(page.locator(".hosts b[data-level=critical]")).to_have_text("95.0%")
    assert HOSTILE["name"] in page.evaluate(NAMES)
    expect(page.locator("main img, main script")).to_have_count(0)


def show_sample(page, broker, pids):
    key = f"{PRODUCER}/manual"
    send(broker, [(f"metrics/docker/{key}/pids", key, {"ts": now_ms(), "value": pids, "unit": "count"})])
    wait_for_js(page, f"document.querySelector('.containers').innerText.includes('{pids:,}')")


def test_a_new_sample_is_shown_without_a_reload(page, broker):
    for pids in (4711, 4712):
        show_sample(page, broker, pids)


@pytest.mark.full
@pytest.mark.exclusive
def test_a_sample_is_shown_within_two_seconds(page, broker):
    for pids in (4711, 4712, 4713):
        start = time.monotonic()
        show_sample(page, broker, pids)
        assert time.monotonic() - start < 2


def test_the_table_can_be_sorted(page):
    # Containers without a value come last in both orders.
    for order, first in (("descending", "postgres"), ("ascending", "idle")):
        page.click(".containers th.memory button")
        expect(page.locator(".containers th.memory")).to_have_attribute("aria-sort", order)
        expect(page.locator(".containers th.name a").first).to_have_text(first)
    page.click(".containers th.name button")
    wait_for(lambda: page.evaluate(NAMES) == sorted(page.evaluate(NAMES)))


def test_the_table_can_be_filtered(page, containers):
    page.keyboard.press("/")
    expect(page.locator("#filter")).to_be_focused()
    page.keyboard.insert_text("metrics/docker/+/web-#")
    wait_for(lambda: sorted(page.evaluate(NAMES)) == ["web-1", "web-2"])
    page.keyboard.press("Escape")
    expect(page.locator(CONTAINER_ROWS)).to_have_count(len(containers))
    page.keyboard.type("unhealthy")
    expect(page.locator(".containers th.name a")).to_have_text(["mailer"])
    page.reload()
    expect(page.locator(".containers th.name a")).to_have_text(["mailer"])
    expect(page.locator("#filter")).to_have_value("unhealthy")


def test_a_project_has_totals_and_collapses(page, broker, containers):
    blog = [data.container(f"blog-{index}", "ghost:6", 0, 100, project="blog") for index in range(8)]
    send(broker, map(data.info, blog))
    containers += blog
    page.set_viewport_size({"width": 1440, "height": 900})
    page.click("nav a[data-view=containers]")
    expect(page.locator(CONTAINER_ROWS)).to_have_count(len(containers))
    expect(page.locator(CONTAINER_ROWS).nth(19)).to_be_in_viewport(ratio=1)
    expect(row(page, "blog")).to_contain_text(re.compile(r"8 of 8 running0\.0%[78]\d\d MiB"))

    press(page, "blog")
    for _ in ("live", "reloaded"):
        expect(page.locator(CONTAINER_ROWS)).to_have_count(len(containers) - 8)
        page.reload()
    page.click("nav a[data-view=hosts]")
    expect(page.locator(".hosts th a")).to_have_text([PRODUCER])


def test_the_finder_opens_a_container(page):
    page.keyboard.press("Control+k")
    page.keyboard.insert_text("postgr")
    expect(page.locator(".finder a").first).to_contain_text(f"container on {PRODUCER}")
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_have_text("postgres")


@uses_history
def test_a_container_has_charts_with_limits_and_a_cursor(history_page):
    page = history_page
    page.evaluate("scrollTo(0, 300)")
    # A real click would scroll the link into view.
    page.get_by_role("link", name="worker", exact=True).dispatch_event("click")
    expect(page.locator(".plot:visible")).to_have_count(6)
    expect_at_least(page.locator(".plot path.line"), 6)
    expect(page.locator("h1")).to_be_in_viewport()
    expect(page.locator(".alerts b")).to_have_text(["container-memory"])
    expect(page.locator(".plot .mark.alert")).to_have_count(6)
    expect(chart(page, "CPU").locator(".limit-label")).to_have_text("limit 0.5 CPU")
    expect(chart(page, "Memory").locator(".current-value")).to_have_text(
        re.compile(r"^2\d\d MiB · \d+\.\d% of 256 MiB$")
    )

    cursors = page.locator(".plot:visible .cursor")
    page.locator(".plot").first.hover()
    expect(cursors).to_have_count(6)
    page.mouse.move(2, 2)
    expect(page.locator(".cursor")).to_have_count(0)
    page.locator(".plot").first.press("ArrowLeft")
    expect(cursors).to_have_count(6)
    expect(page.locator(".current-value").first).to_have_text(re.compile(r"^\d+:\d+:\d+"))


@uses_history
def test_each_time_range_of_a_container_has_a_line_for_each_direction(history_page):
    page = history_page
    go_to(page, f"#/c/{PRODUCER}/worker")
    for label, minutes in (("5 min", 5), ("15 min", 15), ("1 h", 60), ("6 h", 360), ("24 h", 1440), ("1 y", 525600)):
        expect_at_least(select_range(page, label, minutes).locator(".plot path.line"), 4)
        for title in ("Network", "Disk I/O"):
            expect_at_least(chart(page, title).locator("path.line.series-0"), 1)
            expect_at_least(chart(page, title).locator("path.line.series-1"), 1)
            expect(chart(page, title).locator(".legend .series-2")).to_have_count(0)


def test_the_exit_of_a_container_is_listed_with_its_last_minute(page):
    go_to(page, f"#/c/{PRODUCER}/report")
    expect(page.locator(".events")).to_contain_text("exited with code 137, OOM-killed")
    page.locator(".events summary").first.click()
    expect_at_least(page.locator(".bar-chart rect:visible"), 60)
    expect(select_range(page, "1 h", 60).locator(".mark.start").first).to_be_attached()


def test_a_tiny_memory_use_fills_its_chart(page, broker):
    """772 KiB are 0.00% of a large host, so the chart must use the bytes."""
    key = "large/small"
    payload = data.percent(0, bytes=772 * 1024, limit_bytes=24 << 30)
    send(
        broker, [(f"metrics/docker/{key}/memory", key, {"ts": now_ms() - age, **payload}) for age in (120000, 60000, 0)]
    )
    go_to(page, f"#/c/{key}")
    for label, minutes in (("1 h", 60), ("5 min", 5)):
        expect(page.locator("h1")).to_have_text("small")
        select_range(page, label, minutes)
        expect(chart(page, "Memory").locator(".current-value")).to_have_text("772 KiB")
        expect(chart(page, "Memory").locator(".tick", has_text="768 KiB")).to_be_visible()


@uses_history
def test_a_host_shows_its_usage_by_container_in_a_selected_range(history_page):
    page = history_page
    lines = history_page.locator(".plot path.line")
    # The host uses about 186% of one CPU, and has eight.
    assert 10 < float(page.inner_text(".hosts .cpu b").rstrip("%")) < 40
    page.click(f".hosts a[href='#/h/{PRODUCER}']")
    expect(chart(page, "CPU").locator(".current-value")).to_have_text(re.compile(r"^[123]\d\.\d% of 8 CPU$"))
    expect_at_least(lines, 4)
    expect_at_least(page.locator(".plot path.stacked-area"), 3)
    means = [float(text.rstrip("%")) for text in page.locator("table.usage td:nth-child(2)").all_inner_texts()]
    assert len(means) > 3 and means[0] > 0 and means == sorted(means, reverse=True)

    file_systems = [r"^/mnt/media.*95\.0%.*in (5 d|4 d 2\d h)", r"^/63\.4%183 GiB500 GiB.*not growing"]
    expect(page.locator(".file-systems tbody tr")).to_have_text([re.compile(text) for text in file_systems])
    expect(chart(page, "Disk space used").locator(".legend li")).to_have_text(["/ 63.4%", "/mnt/media 95.0%"])
    expect(chart(page, "Temperatures").locator(".legend")).to_contain_text(re.compile(r"nvme 4\d.* °C"))
    expect(chart(page, "Swap")).to_contain_text("212 MiB of 4.00 GiB")
    expect(page.locator(".properties")).to_contain_text(re.compile("Uptime1 d 2 h.*Load.*Agent0.1.0 · CPU 0.6%"))
    expect(page.locator(".processes")).to_contain_text("postgres211434.0%910 MiB")

    drag_over(chart(page, "CPU"), 0.6, 0.9)
    expect(page.locator(".custom-range")).not_to_be_empty()
    selected = page.inner_text(".custom-range")
    page.reload()
    expect(page.locator(".custom-range")).to_have_text(selected)
    expect_at_least(lines, 4)

    page.go_back()
    expect(page.locator(".custom-range")).to_have_count(0)

    expect(chart(page, "CPU").locator(".plot .mark.start")).to_have_count(0)
    select_range(page, "30 d", 43200)
    expect(chart(page, "CPU").locator(".plot .mark.start")).to_have_count(1)
    assert max(lines.evaluate_all("all => all.map(p => p.getBBox().width / p.closest('svg').clientWidth)")) > 0.8


def test_each_restart_of_a_host_is_marked_once(page, broker):
    # A point covers five minutes of a day. The first two restarts begin adjacent points, and the last is within one.
    first = now_ms() // 300_000 * 300_000 - data.HOUR // 2
    starts = [data.BOOT_MS, first, first + 300_000, first + 1_050_000]
    for ts in range(first - 600_000, now_ms(), 30_000):
        uptime = {"uptime_s": min(ts - start for start in starts if start <= ts) // 1000}
        records = [(topic, key, payload | uptime) for topic, key, payload in data.records_at(ts, [], "restarted")]
        send(broker, data.as_late(records))
    go_to(page, "#/h/restarted?last=1440")
    expect(chart(page, "CPU").locator(".plot .mark.start")).to_have_count(3)


@uses_history
def test_explore_lists_custom_metrics(history_page, history_broker, screenshots):
    send(history_broker, data.custom_metrics(minutes=60))
    go_to(history_page, "#/explore")
    expect(history_page.locator(".custom-metrics")).to_contain_text("metrics/shop/orders")
    # The pictures of the documents.
    if screenshots:
        host = f"#/h/{PRODUCER}"
        views = {"overview": "#/", "container": f"#/c/{PRODUCER}/worker?last=5", "host": f"{host}?last=5"}
        views |= {"alerts": "#/alerts", "logs": "#/logs"}
        write_lines(history_broker, data.log_lines(minutes=60))
        views |= {"month": f"{host}?last=43200", "metrics": "#/explore?topic=metrics/shop/orders"}
        screenshot_views(history_page.context, f"{history_broker.url}/", screenshots, views)


def test_the_alerts_view_shows_consumers_silences_history_and_notifications(page, broker):
    open_view(page, "#/alerts")
    status = "Alerting active: alerts, 12 containers on 1 host, 12 rules; channels: console, webhook"
    expect(page.locator(".consumers")).to_contain_text(status)
    expect(page.get_by_role("region", name="Pending")).to_contain_text("container-cpu")
    open_view(page, "#/alerts/silences")
    expect(row(page, "All rules")).to_contain_text("anna")
    press(row(page, "All rules"), "End silence")
    expect_status(page, "ended")
    assert last_action(broker)["action"] == "unsilence"
    open_view(page, "#/alerts/deliveries")
    delivery = row(page, "container-unhealthy").filter(has=page.get_by_role("cell", name="webhook"))
    expect(delivery).to_contain_text("ntfy returned 502")
    expect(delivery.locator(".badge")).to_have_attribute("data-level", "critical")
    press(page, "Send test notification")
    expect_status(page, "Test notification requested")


def test_firing_alerts_are_shown_among_many_others(page, broker):
    for state in ("ok", "pending"):
        alert = {"ts": now_ms(), "state": state, "rule": state}
        send(broker, [(f"alerts/{state}/t/{n}", "t", alert | {"topic": f"t/{n}"}) for n in range(1100)])
    open_view(page, "#/alerts")
    expect(page.locator("main")).to_contain_text("101 older alerts are not shown")
    expect(page.locator(".alerts").first.locator("li")).to_have_count(3)


def test_a_custom_metric_shows_its_last_value_however_old(page, broker):
    samples = [{"ts": now_ms() - age, "value": value} for age, value in ((602000, 42), (601000, 50), (600000, 38))]
    send(broker, [("metrics/shop/orders", "k", sample) for sample in samples])
    open_view(page, "#/explore?last=5")
    page.get_by_role("link", name="metrics/shop/orders").click()
    expect(chart(page, "metrics/shop/orders")).to_contain_text(re.compile("No data.*Last value: 38"))


def test_counters_are_rates_and_histograms_are_quantiles(page, broker):
    def scrape(minutes_ago):
        count = 600 * (5 - minutes_ago)
        series = {"requests_total": count, "latency_count": count, "latency_sum": count}
        series |= {f'latency_bucket{{le="{le}"}}': count * share for le, share in ((1, 0.5), (2, 1), ("+Inf", 1))}
        return "metrics/series/shop/web1", "k", {"ts": now_ms() - minutes_ago * 60000, **series}

    send(broker, [scrape(minutes) for minutes in range(5, -1, -1)])
    open_view(page, "#/explore")
    expect(page.locator(".metrics tbody tr > *").first).to_have_text("latency")
    expect(row(page.locator(".metrics"), "latency")).to_have_text("latencyhistogram")
    for name, value in (("requests_total", r"^(9\.\d+|10(\.\d+)?)$"), ("latency", r"^1\.9$")):
        page.get_by_role("link", name=name, exact=True).click()
        expect(page.locator(".series td").last).to_have_text(re.compile(value))
    press(page, "p50")
    page.reload()
    expect(page.locator(".series td").last).to_have_text("1")


def test_promql_is_completed_and_its_error_is_shown(page, broker):
    send_series(broker)
    open_view(page, "#/explore")
    expect(page.locator(".metrics")).to_contain_text("queue_wait_seconds")
    editor = page.get_by_label("PromQL expression")
    for text, option in (("queue_w", "queue_wait_seconds"), ("{to", 'town="'), ("Ip", 'Ipoh"')):
        editor.press_sequentially(text)
        expect(page.get_by_role("option").first).to_have_text(option)
        editor.press("Tab")
    editor.press("Enter")
    expect(page.locator("main .error")).to_be_visible()
    editor.fill(editor.input_value() + "}")
    editor.press("Enter")
    expect(page.locator(".series td").last).to_have_text("4 ms")
    assert not unexpected_errors(page, ["status of 400"])
    page.errors.clear()


def test_explore_shows_the_largest_of_many_series_and_isolates_one(context, broker):
    now = now_ms()
    # The largest series is the last one in the order of the labels.
    sizes = {f"api-{index:03}": index for index in range(1, 400)} | {"leaky": 900}
    series = [
        ({"__name__": "heap_bytes", "name": name, "id": f"0ca4546b3260-{mib}"}, [(now - 240_000, mib << 20)])
        for name, mib in sizes.items()
    ]
    remote_write(broker.url, series)
    page = open_page(context, f"{broker.url}/#/explore?expr=heap_bytes&last=5")
    entries = page.locator(".legend li")
    lines = page.locator(".plot path.line")
    expect(lines).to_have_count(300)
    expect(entries.first).to_have_text("leaky 900 MiB")
    expect(entries.last).to_have_text("api-101 101 MiB")
    expect(page.locator(".chart")).to_contain_text("Only the largest 300 series")

    box = page.locator(".plot").bounding_box()
    page.mouse.move(box["x"] + box["width"] / 2, box["y"] + 30, steps=2)
    expect(page.locator(".tooltip span")).to_have_text(["leaky", *(f"api-{399 - rank}" for rank in range(9))])
    page.mouse.down()
    page.mouse.up()
    expect(lines).to_have_count(1)
    expect(page.locator(".legend [aria-pressed=true] span")).to_have_text(["leaky"])
    entries.nth(1).get_by_role("button").click(modifiers=["Shift"])
    expect(lines).to_have_count(2)
    for count in (1, 300):
        entries.nth(1).get_by_role("button").click()
        expect(lines).to_have_count(count)
    assert not unexpected_errors(page)


def test_the_unit_of_an_expression_is_shown_only_where_it_is_certain(context, broker):
    page = open_page(context, broker.url)
    expected = {
        'sum by (name) (heap_bytes{path=~"/a.*"})': "2.00 KiB",
        "max(rate(sent_bytes_total[5m] offset 1d)) # 2 * 3": "2.05 kB/s",
        "histogram_quantile(0.95, sum by (le) (rate(wait_milliseconds_bucket[5m])))": "2.05 s",
        "size_bytes - free_bytes > 1e6": "2.00 KiB",
        "free_bytes / size_bytes": "2048",
        "count(heap_bytes)": "2048",
        "rate(cpu_seconds_total[5m])": "2048",
        "rate(wait_seconds_count[5m])": "2048",
        "start_time_seconds": "2048",
        "a_constructor": "2048",
    }
    script = "async expr => (await import('./page/lib/units.js')).unitOf(expr).format(2048)"
    assert {expr: page.evaluate(script, expr) for expr in expected} == expected


def test_a_time_range_is_typed_moved_and_widened(context, broker):
    page = open_page(context, f"{broker.url}/#/explore")
    use_dialog(page, "From and to", "Show", {"From": "2025-03-04T03:00", "To": "2025-03-04T02:00"})
    expect(page.locator("dialog .error")).to_have_text("To: it must be later than From")
    submit(page.locator("dialog"), "Show", {"To": "2025-03-04T03:30"})
    expect(page.locator(".custom-range")).to_have_text("4 Mar 03:00:00 to 4 Mar 03:30:00")
    for button, start, end in (
        ("Earlier", "02:45", "03:15"),
        ("Zoom out", "02:30", "03:30"),
        ("Later", "03:00", "04:00"),
    ):
        press(page, button)
        expect(page.locator(".custom-range")).to_have_text(f"4 Mar {start}:00 to 4 Mar {end}:00")


@pytest.mark.parametrize(("minutes", "forecast"), [(20, "too little history"), (120, "not growing")])
def test_one_large_file_gives_no_forecast(context, broker, minutes, forecast):
    records = []
    for age in range(minutes, -1, -1):
        ts = now_ms() - age * 60_000
        disk = {"ts": ts, "value": 0, "fs_used_percent": 96 if age < 14 else 20}
        records += [("metrics/docker/nas/disk", "nas", disk), ("metrics/docker/nas/cpu", "nas", data.percent(1, ts=ts))]
    send(broker, data.as_late(records))
    page = open_page(context, f"{broker.url}/#/h/nas")
    expect(page.locator(".file-systems td").last).to_have_text(forecast)


def test_a_view_shows_that_it_is_loading_or_has_failed(page):
    requests = []
    page.route("**/messages/queues", lambda route: requests.append(route))
    go_to(page, "#/queues")
    expect(page.locator(".loading")).to_be_visible()
    # Playwright delivers events only during a call.
    wait_for(lambda: page.evaluate("true") and requests)
    requests[0].fulfill(status=503, json={"error": "no leader"})
    expect(page.get_by_role("alert")).to_have_text("Error: no leader")
    page.unroute("**/messages/queues")
    expect(page.locator(".empty")).to_be_visible()
    assert not unexpected_errors(page, ["status of 503"])
    page.errors.clear()


def test_the_cluster_view_shows_brokers_partitions_and_throughput(page):
    open_view(page, "#/cluster")
    for text in ("alive", "partition 1", "Replica lag", re.compile(r"[1-9]\d* messages/s")):
        expect(page.locator("main")).to_contain_text(text)


def test_the_cluster_view_names_streams_and_limits_its_rows(page, broker):
    broker.http("/streams", json={"name": "clicks", "topics": ["clicks/#"], "partitions": 60})
    open_view(page, "#/cluster")
    streams = page.locator(".partitions tbody td:nth-child(2)")
    expect(streams).to_have_text(
        ["–", "default", "default", "audit", "state", "history", "containers", "series", "log-lines", *["clicks"] * 41]
    )
    expect(page.locator("main")).to_contain_text("metadata, 68 partitions")
    expect(page.locator(".more")).to_contain_text("19 more")
    page.get_by_label("Search partitions and streams").fill("clicks 64")
    expect(page.locator(".partitions tbody th")).to_have_text(["partition 64"])
    broker.http("/streams/clicks", method="DELETE")
    expect(page.locator("main")).to_contain_text("No matching partitions")


def test_the_queues_view_shows_counts_and_running_workers(page, broker):
    open_view(page, "#/queues")
    expect(page.locator(".empty:visible")).to_contain_text("aklight queue send")
    send_queue_and_workers(broker)
    expect(page.locator(".queues tbody tr > :nth-child(-n+7)")).to_have_text(["jobs", "3", "0", "0", "0", "0", "3"])
    worker = ["web", "jobs", re.compile("^open"), "1 of 4", "7", "5", "<b>no disk"]
    expect(page.locator(".workers tbody tr > *")).to_have_text(worker)


def test_a_container_becomes_stale_and_disappears_when_it_is_removed(page, broker, containers):
    containers.remove(SHORT_LIVED)
    expect(row(page, "short-lived")).to_contain_text("stale")
    send(broker, [data.info(SHORT_LIVED, value=0, ts=now_ms() + 5000)])
    expect(row(page, "short-lived")).to_have_count(0)


def test_a_stale_host_can_be_removed_until_it_reports_again(page, broker):
    card = row(page, "retired")
    topic = "metrics/docker/retired/cpu"

    def report(alert_state):
        alert = {"ts": now_ms(), "state": alert_state, "rule": "hot", "topic": topic, "severity": "warning"}
        send(broker, [(f"alerts/hot/{topic}", "hot", alert), (topic, "retired", data.percent(200, ts=now_ms()))])

    report("firing")
    expect_firing(page, 4)
    expect(card).to_have_attribute("data-level", "critical")
    use_dialog(page, "Remove", "Remove", within=card)
    for _ in ("live", "reloaded"):
        expect_connection(page, "live")
        expect(card).to_have_count(0)
        page.reload()
    report("ok")
    expect(card).to_be_visible()
    cost = {"ts": now_ms(), "value": 1, "engine_error": "permission denied"}
    send(broker, [("metrics/docker/retired/cost", "retired", cost)])
    expect(card).to_contain_text("not monitored: permission denied")


def test_the_page_reloads_if_a_script_fails_to_load(page, containers):
    page.route("**/page/lib/session.js", lambda route: route.abort(), times=1)
    page.reload()
    expect_connection(page, "live")
    expect(page.locator(CONTAINER_ROWS)).to_have_count(len(containers))
    assert page.errors and not unexpected_errors(page, ["net::ERR_FAILED"])
    page.errors.clear()


def test_a_failed_request_is_retried(page):
    page.route("**/api/history*", lambda route: route.abort())
    with page.expect_event("requestfailed"):
        go_to(page, f"#/c/{PRODUCER}/api")
    page.unroute("**/api/history*")
    expect(page.locator(".plot path.line").nth(5)).to_be_attached()
    assert page.errors and not unexpected_errors(page, ["net::ERR_FAILED"])
    page.errors.clear()


def test_the_page_reconnects_after_a_crash_of_the_broker(context, broker):
    with data.live_samples(broker):
        page = open_page(context, broker.url)
        expect(page.locator(CONTAINER_ROWS)).to_have_count(len(data.CONTAINERS))
        expect_connection(page, "live")

    broker.kill()
    expect_connection(page, "reconnecting")
    expect(page.locator("#notice")).to_be_visible()

    broker.cluster.start()
    expect_connection(page, "live")
    expect(page.locator("#notice")).to_be_hidden()
    with data.live_samples(broker, [SHORT_LIVED]):
        expect(row(page, "short-lived")).to_be_visible()
    assert not unexpected_errors(page, RECONNECT_ERRORS)


def test_tabs_beyond_the_connection_limit_stay_live(page, broker):
    """A browser opens at most six connections to a broker, so no tab may hold one."""

    def set_visibility(state):
        # Playwright keeps all pages visible.
        page.evaluate(f"Object.defineProperty(document, 'visibilityState', {{value: '{state}', configurable: true}})")
        page.evaluate("document.dispatchEvent(new Event('visibilitychange', {bubbles: true}))")

    set_visibility("hidden")
    for _ in range(7):
        expect_connection(open_page(page.context, broker.url), "live")
    set_visibility("visible")
    wait_for_js(page, f"{TABLE_TEXT} !== {json.dumps(page.evaluate(TABLE_TEXT))}")
    expect_connection(page, "live")


def test_hosts_with_clock_skew_are_not_stale(page, broker):
    skews = {"slow": -180_000, "fast": 7_200_000, "exact": 0}
    container = data.container("timed", "clock:1", 5, 10)

    def send_and_check(check):
        send(broker, *(data.records_at(now_ms() + skew, [container], host) for host, skew in skews.items()))
        return check()

    def cards():
        return {host: "".join(row(page.locator(".hosts"), host).all_inner_texts()) for host in skews}

    wait_for(lambda: send_and_check(lambda: "clock 3 min behind" in cards()["slow"]), interval=0.5)
    wait_for(lambda: send_and_check(lambda: "clock 2 h ahead" in cards()["fast"]), interval=0.5)
    wait_for(
        lambda: send_and_check(lambda: all(text and "no data" not in text for text in cards().values())), interval=0.5
    )
    lines = page.locator('.charts[data-minutes="5"] .plot path.line')
    for host in skews:
        go_to(page, f"#/c/{host}/timed?last=5")
        page.reload()
        wait_for(lambda: send_and_check(lambda: lines.count() >= 4), interval=0.5)
        # All samples are less than two minutes old, so the line begins in the right half.
        # `evaluate` would find the element in a separate step, and a new sample may replace it in between.
        assert lines.evaluate_all("([p]) => p.getBBox().x > p.closest('svg').clientWidth / 2")
        wait_for(lambda: send_and_check(lambda: "stale" not in page.inner_text("main")), interval=0.5)


def malformed_records():
    """Yields each kind of record with values of every wrong type in each field, and with payloads that are not JSON.

    The last record of a topic is malformed too, so that a new page receives it.
    """
    values = [None, True, "text", "", -1, 0, 1e300, -1e300, 2**64 - 1, [], {}, [[1]], [None], {"a": {"b": 1}}]
    values += ["\0\n<b>"]
    texts = [b"", b"null", b"5", b'"text"', b"[]", b"[1,{}]", b"{", b"NaN", b'{"ts":1e999}', b'{"value":1e999,"ts":1}']
    texts += [b'{"state":"\\ud800"}', b'{"state":"firing","state":"ok"}', b"\xff\xfe", b'{"value":"\xff"}', b"\0"]
    texts += [b'{"__proto__":{"value":1},"value":1}']
    now = now_ms()
    container = data.container("thing", "odd:1", 5, 10)
    event = dict(ts=now, value=1, event="die", exit_code=1, oom_killed=1, failed=1, restarts=1, last_ts=now)
    event |= dict(last_cpu=[1, 2], last_memory=[1, 2], last_memory_bytes=[1, 2])
    valid = [
        *data.records_at(now, [container], "odd"),
        data.info(container, "odd"),
        ("metrics/docker/odd/__proto__", "", {"ts": now, "value": 1}),
        *data.with_history([("events/docker/odd/thing", "", event)]),
        *data.alerts("odd"),
        ("actions/alerts", "", dict(ts=now, action="silence", rule="odd", match="odd/#", by="odd", until=now + 1000)),
        ("consumers/odd", "", {"ts": now, "until": now}),
    ]
    for topic, _, payload in valid:
        # Alerts get a topic for each case, so that each of these records is the newest of its topic.
        is_alert = topic.startswith("alerts/")
        # The broker refuses an action of over 4,400 bytes.
        length, depth = (4000, 1400) if topic == "actions/alerts" else (5000, 100000)
        nested = [b"[" * depth + b"]" * depth, b'{"a":' * (depth // 2) + b"1" + b"}" * (depth // 2)]
        for name in payload:
            yield from ((topic, "k", payload | {name: value}) for value in [*values, "x" * length])
            yield f"{topic}-{name}" if is_alert else topic, "k", payload | {name: 5}
        yield from ((f"{topic}{n}" if is_alert else topic, "k", text) for n, text in enumerate(nested + texts))
    yield "alerts/x", "k", {"state": "firing", "rule": "r", "topic": 5, "ts": 1}
    # A matcher that backtracks would never finish with this topic and this pattern.
    yield "alerts/long", "k", {"ts": now, "state": "firing", "rule": "long", "topic": "a" * 3000}
    yield "actions/alerts", "k", dict(ts=now, action="silence", rule="+", match="+a" * 30 + "b", until=now + data.HOUR)


def test_malformed_records_do_not_affect_valid_ones(page, broker):
    has_all = f"{json.dumps([spec['name'] for spec in data.CONTAINERS])}.every(name => {NAMES}.includes(name))"
    send(broker, malformed_records())
    page.reload()
    expect_connection(page, "live")
    wait_for_js(page, has_all)
    for column in ("name", "memory", "network", "disk", "restarts", "uptime", "cpu"):
        page.click(f".containers th.{column} button")
    send(broker, malformed_records())
    go_to(page, "#/c/odd/thing")
    expect(page.locator(".events")).to_be_visible()
    for view in ("h/odd", "alerts/history", "alerts/silences", "topics/messages?match=%23", "explore", "cluster"):
        open_view(page, f"#/{view}")
    for view, text in (("?search=report", "container-oom"), ("/deliveries?deliveries-rows=500", "ntfy returned 502")):
        go_to(page, f"#/alerts{view}")
        expect(page.locator("main")).to_contain_text(text)
    go_to(page, "#/")
    wait_for_js(page, has_all)
    # A truncated URL.
    go_to(page, "#/c/%E0%A4%A/x")
    expect(page.locator("h1")).to_have_text("x")


@pytest.mark.parametrize(
    ("names", "metrics"),
    [("otel", ["container_cpu_usage{"]), ("cadvisor", ["container_cpu_usage_seconds_total{", "container_last_seen{"])],
    ids=["otel", "cadvisor"],
)
def test_promtool_accepts_the_metrics_of_all_these_records(start_cluster, names, metrics):
    broker = start_cluster(1, f"--metric-names={names}")[1]
    with data.live_samples(broker, [*data.CONTAINERS, HOSTILE]):
        send(broker, malformed_records(), data.custom_metrics(minutes=1))
        send_series(broker)
        send_queue_and_workers(broker)
        wait_for(lambda: all(metric in broker.http("/metrics").text for metric in metrics))
        # promtool reports warnings on standard error.
        assert run("sh", "-c", "promtool check metrics 2>&1", input=broker.http("/metrics").text) == ""


FORWARD = "location / { proxy_pass BROKER; }"
KEEP_HOST = "location / { proxy_pass BROKER; proxy_set_header Host $http_host; }"


@pytest.fixture
def open_through_proxy(context, broker, containers, processes, tmp_path):
    """Returns a function that starts nginx with the given locations, and opens a path through it."""

    def start(locations, path="/", host="127.0.0.1"):
        port = free_port()
        config = tmp_path / "nginx.conf"
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        config.write_text(f"""
            daemon off; master_process off; pid {tmp_path}/nginx.pid; error_log stderr; events {{}}
            http {{
                access_log off; {"".join(f"{kind}_temp_path {tmp_path}/{kind};" for kind in kinds)}
                server {{ listen 127.0.0.1:{port}; {locations.replace("BROKER", broker.url)} }}
            }}""")
        processes.start("nginx", "/usr/sbin/nginx", "-c", config, "-e", "stderr")
        wait_for(lambda: http(f"http://127.0.0.1:{port}{path}"))
        return open_page(context, f"http://{host}:{port}{path}")

    return start


def silence_first_alert(page):
    open_view(page, "#/alerts")
    page.get_by_role("button", name="Silence for 1 h").first.click()


@pytest.mark.parametrize(
    ("locations", "path"),
    [(FORWARD, "/"), (KEEP_HOST, "/"), ("location /mon/ { proxy_pass BROKER/; }", "/mon/")],
    ids=["plain", "host-header-kept", "path-prefix"],
)
def test_the_ui_works_behind_a_proxy(open_through_proxy, locations, path):
    page = open_through_proxy(locations, path)
    expect_connection(page, "live")
    expect_at_least(page.locator(CONTAINER_ROWS), 1)
    silence_first_alert(page)
    expect_status(page, "Silenced for 1 h")


def test_an_unknown_host_name_is_reported_with_the_flag_that_allows_it(open_through_proxy):
    page = open_through_proxy(KEEP_HOST, host="mon.example.com")
    expect(page.locator("#notice")).to_contain_text("--http-hosts mon.example.com")


def test_an_unknown_origin_can_read_and_its_rejected_action_is_explained(open_through_proxy):
    page = open_through_proxy(FORWARD, host="mon.example.com")
    expect_connection(page, "live")
    silence_first_alert(page)
    expect_status(page, "--http-hosts mon.example.com")


def test_a_proxy_that_requires_a_login_is_reported(open_through_proxy):
    page = open_through_proxy(FORWARD + "location /api/ { default_type text/html; return 401 '<h1>Log in</h1>'; }")
    expect(page.locator("#notice")).to_contain_text("status 401")


def test_a_script_that_never_loads_is_reported_and_reloading_stops(context, open_through_proxy):
    # The page schedules each reload with a timer. Playwright's clock would hide which script has failed.
    context.add_init_script("""{
        const schedule = window.setTimeout;
        window.timers = 0;
        window.setTimeout = (callback, delay) => { window.timers += 1; return schedule(callback, delay / 4); };
    }""")
    page = open_through_proxy(FORWARD + "location /page/lib/session.js { return 502; }")
    expect(page.locator("#notice")).to_contain_text(re.compile(r"Failed to load \S+/session\.js"))
    assert page.evaluate("window.timers") == 0


def test_a_proxy_that_buffers_the_stream_is_reported_unless_the_stream_works(open_through_proxy):
    page = open_through_proxy("location / { proxy_pass BROKER; proxy_ignore_headers X-Accel-Buffering; }")
    expect_at_least(page.locator(CONTAINER_ROWS), 1)
    go_to(page, "#/topics/messages?match=metrics/%23&mode=live")
    expect(page.locator("main")).to_contain_text(re.compile("Live: the newest|must not buffer"))
