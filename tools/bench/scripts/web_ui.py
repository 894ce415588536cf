#!/usr/bin/env python3
"""Measures how long each view of the web UI takes on a large installation, and whether a tab's memory grows.

A broker with authentication and a consumer receive the samples of generated hosts and containers, and further topics.
A view counts as usable when it has drawn all its responses. Each is opened five times: in the running page, and by
loading its URL with a warm cache. The memory is that of the JavaScript heap after a garbage collection.
"""

import argparse
import itertools
import json
import multiprocessing
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/e2e"))
from support import ROOT, Cluster, Connection, Processes, browser
from support import sample_data as data

VIEWS = [
    *("", "?search=web-1", "?sort=cpu", "h/host7", "c/host7/api-2", "alerts", "alerts/history", "alerts/deliveries"),
    *("alerts/rules", "explore", "explore?expr=topk(5,container_cpu_usage)", "topics", "topics?parent=devices/site7"),
    *("topics?search=sensor42", "topics/messages?match=devices/site7/sensor7", "streams", "consumers", "queues"),
    *("jobs", "settings/channels", "settings/targets", "settings/retention", "connect", "access/audit", "cluster"),
]
REPETITIONS = 5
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
    """Shows the overview, a host and a live tail in turn, and prints the memory at the overview once a minute."""
    session = page.context.new_cdp_session(page)
    print("\n| minute | heap, MiB | DOM nodes | listeners |\n|---|---|---|---|")
    for minute in range(minutes + 1):
        for view in (f"h/host{minute}", "topics/messages?match=metrics/docker/host7/%23&mode=live", ""):
            browser.open_view(page, f"#/{view}")
            page.wait_for_timeout(20_000)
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
        # The built-in rules of containers fire within this time.
        time.sleep(90)
        broker.http("/auth/register", json={"username": "ada", "permissions": ["admin"]})
        link = broker.http("/auth/links", json={"username": "ada"}).json()["link"]
        with browser.launch() as context:
            page = browser.open_page(context, f"{broker.url}/#{link.partition('#')[2]}")
            browser.expect_connection(page, "live")
            print(page.inner_text(".totals"), end="\n\n")
            measure_views(page)
            if options.minutes:
                measure_memory(page, options.minutes)
        assert sender.is_alive(), "the samples have stopped"
        sender.terminate()


if __name__ == "__main__":
    main()
