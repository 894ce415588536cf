#!/usr/bin/env python3
"""Measures how long each view of the web UI takes on a large installation, and whether a tab's memory grows.

A broker with authentication and a consumer receive the samples and the log lines of generated hosts and containers,
and further topics.
A view counts as usable when it has drawn all its responses. Each is opened five times: in the running page, and by
loading its URL with a warm cache. The delay of a line is the time from sending it to the broker until the Logs view has
painted it; it does not include an agent. The memory is that of the JavaScript heap after a garbage collection.
"""

import argparse
import itertools
import json
import multiprocessing
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/e2e"))
from support import ROOT, Cluster, Connection, Processes, browser
from support import sample_data as data
from support.logs import Line, stdout, write_lines

VIEWS = [
    *("", "?search=web-1", "?sort=cpu", "h/host7", "c/host7/api-2", "alerts", "alerts/history", "alerts/deliveries"),
    *("alerts/rules", "explore", "explore?expr=topk(5,container_cpu_usage)", "topics", "topics?parent=devices/site7"),
    *("topics?search=sensor42", "topics/messages?match=devices/site7/sensor7", "streams", "consumers", "queues"),
    *("jobs", "settings/channels", "settings/targets", "settings/retention", "connect", "access/audit", "cluster"),
    *("hosts", "containers", "explore?expr=container_memory_working_set_bytes", "logs", "logs?search=orders/4711"),
    *("logs?errors=true", "logs?source=docker/host7&project=shop", "c/host7/api-2/logs"),
    "alerts/of/container-failed/metrics/docker/host10/report-8/state",
]
REPETITIONS = 5
DELAY_REPETITIONS = 30
# Resolves with the milliseconds since `start` when the view has been painted without a loading state.
WAIT_UNTIL_USABLE = """async ([hash, start]) => {
    if (hash !== null) {
        start = performance.now();
        location.hash = hash;
        await new Promise(resolve => setTimeout(resolve, 5));
    }
    const isUsable = () => document.querySelector('main h1') && !document.querySelector('.loading');
    do await new Promise(requestAnimationFrame); while (!isUsable());
    return performance.now() - start;
}"""
# Resolves with the time, in Unix milliseconds, at which a line with a text has been painted.
WAIT_FOR_LINE = """async text => {
    const isShown = () => document.querySelector('.log-scroll').textContent.includes(text);
    do await new Promise(requestAnimationFrame); while (!isShown());
    return Date.now();
}"""


def containers_of(host, count):
    """Returns the containers of a host. Every tenth host has some that fail."""
    kinds = data.CONTAINERS if host % 10 == 0 else data.CONTAINERS[:5]
    return [spec | {"name": f"{spec['name']}-{n}"} for n, spec in zip(range(count), itertools.cycle(kinds))]


def send_samples(broker, key, options):
    """Sends the samples of all hosts once in each interval. The values repeat, because generating them is slow."""
    templates = []
    for n in range(options.hosts):
        containers = containers_of(n, options.containers // options.hosts)
        data.send(broker, [data.info(spec, f"host{n}") for spec in containers], key=key)
        records = data.records_at(10**12, containers, f"host{n}")
        interval = {"interval_ms": options.interval * 1000}
        lines = [
            f"PRODUCE|{topic}|{key}|{json.dumps(payload | interval, ensure_ascii=False)}\n"
            for topic, key, payload in records
        ]
        templates.append("".join(lines).encode())
    with Connection(broker.port, key) as connection:
        connection.request("REGISTER_PRODUCER|hosts|cumulative")
        for template in itertools.cycle(templates):
            started = time.monotonic()
            connection.socket.sendall(template.replace(b"1000000000000,", b"%d," % data.now_ms()))
            pending = template.count(b"\n")
            while pending:
                pending -= int(connection.receive().removeprefix("ACKS|"))
            time.sleep(max(0, options.interval / options.hosts - (time.monotonic() - started)))


def send_lines(broker, options, has_history):
    """Stores an hour of lines of all containers, sets the event `has_history`, and continues at the same rate."""
    count = options.containers // options.hosts
    topics = [stdout(spec["name"], f"host{n}") for n in range(options.hosts) for spec in containers_of(n, count)]
    rng = random.Random(1)

    def line_at(time_ns):
        level = "ERROR" if rng.random() < 0.01 else "INFO"
        text = (
            f"{level} GET /orders/{rng.randrange(10**5)} took {rng.randrange(900)} ms, trace {rng.randbytes(8).hex()}"
        )
        return Line(rng.choice(topics), text, time_ns)

    now_ns = time.time_ns()
    write_lines(broker, [line_at(ns) for ns in range(now_ns - 3600 * 10**9, now_ns, 10**9 // options.lines)])
    has_history.set()
    while True:
        write_lines(broker, [line_at(None) for _ in range(options.lines)])
        time.sleep(1)


def measure_line_delay(page, broker):
    print("\n| view | delay of a new line, median ms | max |\n|---|---|---|")
    for view in ("logs", "c/host7/api-2/logs"):
        browser.open_view(page, f"#/{view}")
        delays = []
        for _ in range(DELAY_REPETITIONS):
            # Otherwise each line would be sent directly after a request of the page.
            time.sleep(random.random())
            sent_ms = data.now_ms()
            write_lines(broker, [Line(stdout("api-2", "host7"), f"sent at {sent_ms}")])
            delays.append(page.evaluate(WAIT_FOR_LINE, f"sent at {sent_ms}") - sent_ms)
        print(f"| `#/{view}` | {statistics.median(delays):.0f} | {max(delays)} |", flush=True)


def measure_views(page):
    print("| view | in the page, median ms | max | after a load, median ms | max |\n|---|---|---|---|---|")
    for view in VIEWS:
        in_page = []
        loaded = []
        for _ in range(REPETITIONS):
            browser.open_view(page, "#/access/account")
            in_page.append(page.evaluate(WAIT_UNTIL_USABLE, [f"#/{view}", 0]))
            page.reload(wait_until="commit")
            loaded.append(page.evaluate(WAIT_UNTIL_USABLE, [None, 0]))
        assert not (errors := page.locator("main .error").all_inner_texts()), errors
        cells = [f"{summary(times):.0f}" for times in (in_page, loaded) for summary in (statistics.median, max)]
        print(f"| `#/{view}` | {' | '.join(cells)} |", flush=True)


def measure_memory(page, minutes):
    """Shows the overview, a host, live messages and logs in turn, and prints the overview's memory each minute."""
    session = page.context.new_cdp_session(page)
    print("\n| minute | heap, MiB | DOM nodes | listeners |\n|---|---|---|---|")
    for minute in range(minutes + 1):
        for view in (f"h/host{minute}", "topics/messages?match=metrics/docker/host7/%23&mode=live", "logs", ""):
            browser.open_view(page, f"#/{view}")
            page.wait_for_timeout(15_000)
        session.send("HeapProfiler.collectGarbage")
        heap = session.send("Runtime.getHeapUsage")["usedSize"]
        dom = session.send("Memory.getDOMCounters")
        print(f"| {minute} | {heap / 2**20:.1f} | {dom['nodes']} | {dom['jsEventListeners']} |", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=Path, default=ROOT / "target/release/aklight")
    for name, default in (("hosts", 100), ("containers", 3000), ("topics", 100_000), ("minutes", 10)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--interval", type=int, default=2, help="seconds between the samples of a container")
    parser.add_argument("--lines", type=int, default=50, help="log lines a second, of all containers together")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, Processes(Path(directory)) as processes:
        cluster = Cluster(processes, options.program, auth=True).start()
        broker = cluster[1]
        env = {"AKLIGHT_KEY": cluster.add_key("alerts", "--role=consumer")}
        flags = [f"--brokers={broker.address}", f"--offsets-dir={directory}/offsets"]
        processes.start("consumer", options.program, "consumer", *flags, env=env)
        records = [(f"devices/site{n // 1000}/sensor{n % 1000}", "", {"value": n}) for n in range(options.topics)]
        data.send(broker, *(records[n : n + 1000] for n in range(0, len(records), 1000)), key=cluster.key)
        sender = multiprocessing.Process(target=send_samples, args=(broker, cluster.key, options), daemon=True)
        sender.start()
        has_history = multiprocessing.Event()
        printer = multiprocessing.Process(target=send_lines, args=(broker, options, has_history), daemon=True)
        printer.start()
        # The built-in rules of containers fire within this time.
        time.sleep(90)
        assert has_history.wait(600), "the lines were not stored"
        broker.http("/auth/register", json={"username": "ada", "permissions": ["admin"]})
        link = broker.http("/auth/links", json={"username": "ada"}).json()["link"]
        with browser.launch() as context:
            page = browser.open_page(context, f"{broker.url}/#{link.partition('#')[2]}")
            browser.expect_connection(page, "live")
            print(page.inner_text(".totals"), end="\n\n")
            measure_views(page)
            measure_line_delay(page, broker)
            if options.minutes:
                measure_memory(page, options.minutes)
        assert sender.is_alive(), "the samples have stopped"
        assert printer.is_alive(), "the lines have stopped"
        sender.terminate()
        printer.terminate()


if __name__ == "__main__":
    main()
