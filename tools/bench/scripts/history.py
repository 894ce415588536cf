#!/usr/bin/env python3
"""Measures how long the charts of a container take, with a day of records of many containers.

A broker stores a day of samples and rollups. Its wall clock runs fast (apt-get install faketime), so that every record
gets the time at which it would have arrived. Then the broker runs with the right clock, and is sent the web UI's
requests for one container, for ranges from five minutes to a day. For each range, the table shows the response time,
the broker's CPU time, the time in Chromium from the click on the range until the charts are drawn, and the steps and
bytes of a response. PromQL over all containers is timed too, and so is SQL if aklight-jobs is built.

With 50 containers it takes about ten minutes and eight gigabytes of disk space.
"""

import argparse
import glob
import json
import statistics
import sys
import tempfile
import time
import urllib.parse
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/e2e"))
from support import ROOT, Cluster, Processes, browser, run, sample_data

DAY_SECONDS = 86400
RANGES = [(5, "5 min"), (15, "15 min"), (60, "1 h"), (360, "6 h"), (1440, "24 h")]
REPEATS = 20
# The fields and the number of points that the web UI requests.
FIELDS, POINTS = "value,rx_bytes_s,tx_bytes_s,read_bytes_s,written_bytes_s", 289
# A placeholder for a time, with as many digits.
PLACEHOLDER_MS = 1111111111111
# Returns the milliseconds from the click on a range to the frame that shows it.
CLICK_RANGE = """async ([index, minutes]) => {
    const started = performance.now();
    document.querySelectorAll('.ranges button')[index].click();
    const charts = document.querySelector('.charts');
    const isDrawn = () => charts.dataset.minutes === String(minutes) && !charts.hasAttribute('aria-busy');
    while (!isDrawn()) await new Promise(requestAnimationFrame);
    await new Promise((done) => requestAnimationFrame(() => setTimeout(done)));
    return performance.now() - started;
}"""


def template(records):
    """Returns a function that gives the lines of these records for another time than `PLACEHOLDER_MS`."""
    lines = (f"PRODUCE|{topic}|{key}|{json.dumps(payload, separators=(',', ':'))}\n" for topic, key, payload in records)
    text, placeholder = "".join(lines).encode(), b"%d" % PLACEHOLDER_MS
    return lambda time_ms: text.replace(placeholder, b"%d" % time_ms)


def send_day(connection, containers, start_ms, speed):
    """Sends the records of each second of a day when the broker's clock has reached it. Returns their number."""
    connection.request("REGISTER_PRODUCER|p|cumulative")
    samples = template(sample_data.records_at(PLACEHOLDER_MS, containers))
    rollups = {
        minutes * 60_000: template(sample_data.rollups(minutes, PLACEHOLDER_MS, containers)) for minutes in (1, 5)
    }
    started, sent = time.monotonic(), 0
    for second in range(DAY_SECONDS):
        time_ms = start_ms + second * 1000
        lines = samples(time_ms)
        for length_ms, rollup in rollups.items():
            if time_ms % length_ms == 0 and second > 0:
                lines += rollup(time_ms - length_ms)
        time.sleep(max(0.0, second / speed - (time.monotonic() - started)))
        connection.socket.sendall(lines)
        unacknowledged = lines.count(b"\n")
        sent += unacknowledged
        while unacknowledged > 0:
            if not (response := connection.receive()).startswith("ACKS|"):
                sys.exit(f"not stored: {response}")
            unacknowledged -= int(response[5:])
        if second % 3600 == 0:
            print(f"\rhour {second // 3600} of 24, {sent:,} records", end="", file=sys.stderr, flush=True)
            if (lag := time.monotonic() - started - second / speed) > 2:
                sys.exit(f"the broker's clock is {lag * speed:.0f} s ahead: this host needs a lower --speed")
    print("\r", end="", file=sys.stderr)
    return sent


def time_calls(count, function, *arguments):
    """Returns the milliseconds of each call, and the last result."""
    times = []
    for _ in range(count):
        started = time.monotonic()
        result = function(*arguments)
        times.append((time.monotonic() - started) * 1000)
    return times, result


def measure_sql(broker, jobs_program, container, end_ms):
    """Times `aklight sql` over one container's CPU, from the start of the command to its end."""
    hours_ago = {hours: f"to_timestamp_millis({end_ms - hours * 3_600_000})" for hours in (1, 12, 13)}
    for title, condition in [
        ("the last hour", f"time >= {hours_ago[1]}"),
        ("an hour half a day ago", f"time >= {hours_ago[13]} and time < {hours_ago[12]}"),
        ("the whole day", "true"),
    ]:
        query = f"select count(*), max(value) from metrics.cpu where container = '{container}' and {condition}"
        flags = [f"--jobs-program={jobs_program}", f"--brokers={broker.address}"]
        times, output = time_calls(5, run, broker.cluster.program, "sql", query, *flags)
        print(f"SQL, {title}: {statistics.median(times):.0f} ms, {output.splitlines()[1].split(',')[0]} samples")


def measure_promql(broker, end_seconds):
    queries = ["sum by (name) (rate(container_cpu_usage_seconds_total[2m]))", "container_memory_working_set_bytes"]
    for hours, step in [(24, 300), (24, 60), (6, 15), (1, 15), (0.25, 15)]:
        for query in queries:
            form = {"query": query, "start": end_seconds - hours * 3600, "end": end_seconds, "step": step}
            times, response = time_calls(9, broker.http, "/api/v1/query_range", urllib.parse.urlencode(form).encode())
            series = response.json()["data"]["result"]
            print(
                f"PromQL, {hours} h in steps of {step} s, {query}: {statistics.median(times):.0f} ms, the first "
                f"{times[0]:.0f} ms, {len(series)} series, {sum(len(item['values']) for item in series)} values"
            )


def measure_charts(broker, container, end_ms):
    with browser.launch() as context:
        page = browser.open_page(context, f"{broker.url}/#/c/{sample_data.PRODUCER}/{container}")
        browser.wait_for_js(
            page, "[...document.querySelectorAll('.plot')].filter(p => p.checkVisibility()).length >= 4"
        )
        drawing_ms = [
            statistics.median(page.evaluate(CLICK_RANGE, [index, minutes]) for _ in range(REPEATS))
            for index, (minutes, _) in enumerate(RANGES)
        ]
    print(f"{'':<8}{'median ms':>11}{'longest ms':>12}{'CPU ms':>8}{'UI ms':>9}{'steps':>7}{'KB':>6}   from")
    for (minutes, title), ui_ms in zip(RANGES, drawing_ms):
        parameters = {"match": f"metrics/docker/{sample_data.PRODUCER}/{container}/+", "fields": FIELDS}
        parameters |= {"from": end_ms - minutes * 60_000, "to": end_ms, "points": POINTS}
        path = f"/api/history?{urllib.parse.urlencode(parameters)}"
        broker.http(path)
        cpu_before = broker.process.cpu_seconds()
        times, response = time_calls(REPEATS, broker.http, path)
        cpu_ms = (broker.process.cpu_seconds() - cpu_before) / REPEATS * 1000
        series = response.json()["series"]
        steps, sources = max(len(item["points"]) for item in series), sorted({item["source"] for item in series})
        print(
            f"{title:<8}{statistics.median(times):>11.1f}{max(times):>12.1f}{cpu_ms:>8.1f}{ui_ms:>9.1f}{steps:>7}"
            f"{len(response.body) / 1000:>6.0f}   {', '.join(sources)}"
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--containers", type=int, default=50)
    parser.add_argument("--speed", type=int, default=150, help="how many times faster the broker's clock runs")
    parser.add_argument("--programs", type=Path, default=ROOT / "target/release", metavar="DIR")
    parser.add_argument("--jobs-program", type=Path, default=ROOT / "crates/jobs/target/release/aklight-jobs")
    options = parser.parse_args()
    if not (faketime := glob.glob("/usr/lib/*/faketime/libfaketime.so.1")):
        sys.exit("libfaketime is not installed: apt-get install faketime")
    # The first seven of the sample containers are running.
    specs = (sample_data.CONTAINERS[n % 7] for n in range(options.containers))
    containers = [spec | {"name": f"{spec['name']}-{n}"} for n, spec in enumerate(specs)]
    # The fast clock begins a day ago, and reaches the present time at the end.
    start_seconds = (int(time.time()) - DAY_SECONDS) // 300 * 300
    end_seconds, start = start_seconds + DAY_SECONDS, time.strftime("@%Y-%m-%d %H:%M:%S", time.localtime(start_seconds))
    fast_clock = {
        "LD_PRELOAD": faketime[0],
        "FAKETIME": f"{start} x{options.speed}",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        broker = Cluster(processes, options.programs / "aklight", 1, "--fsync=never").start(env=fast_clock)[1]
        with broker.connect() as connection:
            sent = send_day(connection, containers, start_seconds * 1000, options.speed)
        broker.stop()
        size = sum(path.stat().st_size for path in broker.data_dir.rglob("*"))
        print(f"{options.containers} containers, a day: {sent:,} records, {size / 1e9:.1f} GB\n")
        broker.cluster.start()
        if options.jobs_program.exists():
            measure_sql(broker, options.jobs_program, containers[0]["name"], end_seconds * 1000)
        else:
            print(f"SQL is not measured, because {options.jobs_program} is not built")
        measure_promql(broker, end_seconds)
        measure_charts(broker, containers[0]["name"], end_seconds * 1000)


if __name__ == "__main__":
    main()
