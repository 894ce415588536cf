#!/usr/bin/env python3
"""Measures what monitoring costs, beside the current Prometheus and VictoriaMetrics.

It needs root, because each system gets an ext4 device of its own, and the peers of Debian unstable:
.ci/run --call install_unstable prometheus victoria-metrics prometheus-node-exporter

All systems listen on loopback. AKLight requires keys, and syncs each request before it responds; the peers do neither.
VictoriaMetrics runs without its cache of results.

  idle          one host with 14 sleeping containers, beside each peer with node_exporter
  quiet-logs    30 containers that print nothing, with and without the collector of logs
  fleet         100 hosts with 30 containers each, measured every 2 s, and queries about them
  scale-out     the same fleet on three brokers and on six
  sizing        1, 10, 100 and 1,000 hosts, measured every 10 s; a container fails in each fleet
  history       the size of the blocks of a day
  kafka         compressed batches of librdkafka
  remote-write  an hour of 20,000 series, dashboard queries over it, and a restart
  month         dashboard queries over 30 days with churn
"""

import argparse
import contextlib
import json
import os
import random
import re
import shutil
import statistics
import struct
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, dataclass
from pathlib import Path

import psutil
import requests
import snappy

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/e2e"))
from support import ROOT, Cluster, Processes, free_port, http, kafka_clients, run, wait_for
from support.fleet import Agent, Host
from support.prometheus import PROTOBUF, UNSTABLE, encode_field, encode_labels, encode_varint, results
from support.receiver import Receiver

CONTAINERS = 30
HOUR = 3600
DAY = 86400
# Queries that take less CPU time than this, in milliseconds, count as taking this long when the worst is determined.
QUERY_MS_MIN = 10


@dataclass
class Cost:
    """What a system has used: CPU seconds, bytes on its open connections, and the bytes and flushes of its device."""

    cpu: float
    network: int
    written: int
    flushes: int

    def __sub__(self, other):
        return Cost(*(after - before for after, before in zip(astuple(self), astuple(other))))


class System:
    """Processes whose data is on a new ext4 device. Their logs are not."""

    def __init__(self, stack, name):
        self.name = name
        self.key = None
        self.roots = []
        self.session = stack.enter_context(requests.Session())
        self.session.trust_env = False
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        run("truncate", "--size=40G", directory / "image")
        run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", directory / "image")
        self.device = run("losetup", "--find", "--show", directory / "image").strip()
        stack.callback(run, "losetup", "--detach", self.device)
        self.data = directory / "data"
        self.data.mkdir()
        run("mount", self.device, self.data)
        stack.callback(run, "umount", "--lazy", self.data)
        self.processes = stack.enter_context(Processes(directory))

    def start(self, name, *command, **options):
        self.roots.append(self.processes.start(name, *command, **options))
        return self.roots[-1]

    def family(self):
        """Returns the running processes with their descendants."""
        roots = [psutil.Process(root.pid) for root in self.roots if root.poll() is None]
        return [process for root in roots for process in (root, *root.children(recursive=True))]

    def cpu_seconds(self):
        # The CPU clock of a process has a finer resolution than /proc. Source of the id: clock_getcpuclockid(3).
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in self.family())

    def cost(self):
        run("sync", "--file-system", self.data)
        # Source: Documentation/block/stat.rst of Linux.
        stat = [*map(int, Path(f"/sys/block/{Path(self.device).name}/stat").read_text().split())]
        # The connections that the first process has accepted or opened.
        sockets = [line for line in run("ss", "-tipOH").splitlines() if f"pid={self.roots[0].pid}," in line]
        network = sum(map(int, re.findall(r"bytes_(?:sent|received):(\d+)", "".join(sockets))))
        return Cost(self.cpu_seconds(), network, stat[6] * 512, stat[15])

    def memory_mib(self):
        return sum(process.memory_full_info().pss for process in self.family()) / 2**20

    def wait_until_idle(self):
        before = -1
        while self.cpu_seconds() - before > 0.1:
            before = self.cpu_seconds()
            time.sleep(2)

    def write(self, body):
        self.request("POST", "write", data=body)

    def request(self, method, path, **options):
        """Sends a request on a connection that stays open, as Grafana and Prometheus do."""
        headers = PROTOBUF | {"Accept-Encoding": "identity"}
        if self.key:
            headers["Authorization"] = f"Bearer {self.key}"
        response = self.session.request(method, f"{self.url}/api/v1/{path}", headers=headers, **options)
        assert response.ok, f"{self.name}: {response.text[:500]}"
        return response

    def query(self, path, **fields):
        response = self.request("GET", path, params=fields).json()
        return response["data"] if path.startswith("label") else results(response)

    def wait_until_ready(self):
        wait_for(lambda: self.query("query", query="1"), timeout=300, what=f"{self.name} is ready", interval=0.05)


class Peer(System):
    """Prometheus or VictoriaMetrics, which scrapes the given jobs."""

    def __init__(self, stack, name, jobs=()):
        super().__init__(stack, name)
        address = f"127.0.0.1:{free_port()}"
        self.url = f"http://{address}"
        config = self.processes.directory / "prometheus.yml"
        config.write_text(json.dumps({"scrape_configs": jobs}))
        if name == "Prometheus":
            self.command = [UNSTABLE / "prometheus", f"--config.file={config}", f"--web.listen-address={address}"]
            self.command += [f"--storage.tsdb.path={self.data}/db", "--web.enable-remote-write-receiver"]
        else:
            self.command = [UNSTABLE / "victoria-metrics", f"-promscrape.config={config}", f"-httpListenAddr={address}"]
            self.command += [f"-storageDataPath={self.data}/db", "-search.disableCache", "-search.latencyOffset=0s"]
            self.command.append("-retentionPeriod=100d")
        self.restart()

    def restart(self):
        self.start(self.name, *self.command)
        self.wait_until_ready()

    def flush(self):
        if self.name == "VictoriaMetrics":
            http(f"{self.url}/internal/force_flush", b"")


class AKLight(System):
    """A cluster, and a consumer with the default settings if there is a `webhook`."""

    def __init__(self, stack, options, size=1, webhook=None, **listeners):
        super().__init__(stack, "AKLight")
        program = options.programs / "aklight"
        self.cluster = Cluster(self.processes, program, size, auth=True, default_timeouts=True, **listeners)
        for broker in self.cluster:
            broker.data_dir = self.data / f"broker{broker.id}"
        self.cluster.start()
        self.roots += [broker.process for broker in self.cluster]
        self.broker = self.cluster[1]
        self.url = self.broker.url
        self.key = self.cluster.key
        if webhook:
            flags = [f"--brokers={self.cluster.addresses}", f"--offsets-dir={self.data}/offsets"]
            environment = {"AKLIGHT_KEY": self.key, "AKLIGHT_WEBHOOK_URL": webhook}
            consumer = self.start("consumer", program, "consumer", *flags, env=environment)
            wait_for(lambda: "subscribing to" in consumer.output())

    def restart(self):
        self.broker.start()
        self.roots.append(self.broker.process)
        self.wait_until_ready()

    def flush(self):
        self.broker.http("/api/series/flush?compact=true", b"", timeout=600)

    def agents(self, options, hosts, interval_ms):
        brokers = [*self.cluster]
        return [
            Agent(Host(n, CONTAINERS, interval_ms), brokers[n % len(brokers)].port, self.key, not options.plain)
            for n in range(hosts)
        ]


def report(system, cost, seconds):
    print(
        f"{system.name}: {cost.cpu / seconds:.2%} of a core, {system.memory_mib():.0f} MiB PSS, "
        f"network {cost.network / seconds / 1000:.1f} kB/s, "
        f"device {cost.written / seconds * HOUR / 1e6:.1f} MB an hour, "
        f"{cost.flushes / seconds:.2f} flushes a second",
        flush=True,
    )


@contextlib.contextmanager
def measured(*systems):
    """Reports what the systems use during the `with` block."""
    before = [system.cost() for system in systems]
    started = time.monotonic()
    yield
    seconds = time.monotonic() - started
    for system, cost in zip(systems, before):
        report(system, system.cost() - cost, seconds)


def run_fleet(senders, interval_ms, seconds):
    """Calls each sender once in each interval with the time, spread over the interval. Returns the largest delay."""
    start = time.time()
    delay = 0
    for step in range(int(seconds * 1000 / interval_ms) * len(senders)):
        due = start + step * interval_ms / 1000 / len(senders)
        time.sleep(max(0, due - time.time()))
        delay = max(delay, time.time() - due)
        senders[step % len(senders)](int(due * 1000))
    return delay


def compare_queries(systems, queries):
    """Prints the CPU time of each query, and how the first system compares with the best of the others."""
    ratios = []
    worst = 0
    for title, (path, fields) in queries.items():
        figures = {}
        for system in systems:
            assert system.query(path, **fields), f"{system.name}: {title}"
            before = system.cpu_seconds()
            started = time.monotonic()
            count = 0
            while count < 2 or time.monotonic() - started < 0.5:
                system.query(path, **fields)
                count += 1
            figures[system.name] = (system.cpu_seconds() - before) / count * 1000
        own, *peers = figures.values()
        ratios.append(own / min(peers))
        worst = max(worst, own / max(min(peers), QUERY_MS_MIN))
        cells = ", ".join(f"{name} {figure:.3g}" for name, figure in figures.items())
        print(f"CPU ms, {title}: {cells}; {ratios[-1]:.2f} ×", flush=True)
    print(f"geometric mean {statistics.geometric_mean(ratios):.2f} ×, the worst {worst:.2f} ×")


def idle(stack, options):
    for _ in range(14):
        container = run("docker", "run", "--detach", "--rm", "--init", "debian:bookworm-slim", "sleep", DAY).strip()
        stack.callback(run, "docker", "kill", container)

    systems = []
    # The peers do not measure containers. An installed server measures every two seconds.
    for name, settings in (("AKLight", {}), ("AKLight without containers", {"AKLIGHT_DOCKER": "off"})):
        own = System(stack, name)
        flags = [f"--dir={own.data}/db", f"--listen=127.0.0.1:{free_port()}", f"--listen-http=127.0.0.1:{free_port()}"]
        environment = settings | {"AKLIGHT_INTERVAL": "2s"}
        # Two processes of one file would share its pages.
        program = shutil.copy(options.programs / "aklight", own.processes.directory)
        stack.callback(own.start("serve", program, "serve", *flags, env=environment).stop)
        systems.append(own)
    for name in ("Prometheus", "VictoriaMetrics"):
        address = f"127.0.0.1:{free_port()}"
        job = {"job_name": "node", "scrape_interval": "15s", "static_configs": [{"targets": [address]}]}
        systems.append(Peer(stack, name, [job]))
        exporter = shutil.copy(UNSTABLE / "prometheus-node-exporter", systems[-1].processes.directory)
        systems[-1].start("node", exporter, f"--web.listen-address={address}")

    time.sleep(40)
    with measured(*systems):
        time.sleep(options.seconds or 600)


def quiet_logs(stack, options):
    for _ in range(CONTAINERS):
        container = run("docker", "run", "--detach", "--rm", "--init", "debian:bookworm-slim", "sleep", DAY).strip()
        stack.callback(run, "docker", "kill", container)

    systems = []
    agents = {}
    for name, has_logs in (("with logs", "true"), ("without logs", "false")):
        own = System(stack, name)
        address = f"127.0.0.1:{free_port()}"
        flags = [f"--data-dir={own.data}/db", f"--listen={address}", f"--listen-http=127.0.0.1:{free_port()}"]
        own.start("broker", options.programs / "aklight", "broker", *flags)
        flags = [f"--brokers={address}", f"--spool-dir={own.data}/spool", f"--container-output={has_logs}"]
        program = shutil.copy(options.programs / "aklight-agent", own.processes.directory)
        agents[name] = psutil.Process(own.start("agent", program, "--interval=2s", *flags).pid)
        systems.append(own)

    time.sleep(40)
    with measured(*systems):
        time.sleep(options.seconds or 600)
    for name, agent in agents.items():
        pss = sum(process.memory_full_info().pss for process in (agent, *agent.children()))
        print(f"the PSS of the agent {name}: {pss / 1e6:.1f} MB")


def fleet(stack, options):
    receiver = stack.enter_context(Receiver("127.0.0.1"))
    own = AKLight(stack, options, webhook=receiver.url)
    peers = [Peer(stack, "VictoriaMetrics"), Peer(stack, "Prometheus")]
    agents = own.agents(options, 100, 2000)
    request_bytes = []

    def sender(agent, host):
        def send(time_ms):
            agent.send(time_ms)
            body = snappy.compress(host.write_request(time_ms))
            request_bytes.append(len(body))
            for peer in peers:
                peer.write(body)

        return send

    senders = [sender(agent, Host(n, CONTAINERS, 2000)) for n, agent in enumerate(agents)]
    run_fleet(senders, 2000, 12)
    with measured(own, *peers):
        run_fleet(senders, 2000, options.seconds or 300)
    sent = sum(agent.sent_bytes for agent in agents)
    print(f"bytes from producers: {sent / sum(request_bytes):.2f} × those of remote write")

    peers[0].flush()
    now = time.time()
    memory = 'container_memory_working_set_bytes{host="host7",name="project0-service3-1"}'
    rate = 'rate(container_cpu_usage_seconds_total{host="host7"}[1m])'
    queries = {
        "one container's memory now": ("query", dict(query=memory, time=now)),
        "rate of one host's containers": ("query_range", dict(query=rate, start=now - 300, end=now, step=15)),
        "values of name": ("label/name/values", dict(start=now - HOUR, end=now)),
    }
    compare_queries([own, *peers], queries)


def scale_out(_, options):
    written = {}
    for size in (3, 6):
        with contextlib.ExitStack() as stack:
            own = AKLight(stack, options, size)
            own.cluster.wait_until_balanced()
            agents = own.agents(options, 100, 2000)
            brokers = [psutil.Process(broker.process.pid) for broker in own.cluster]
            run_fleet([agent.send for agent in agents], 2000, 4)
            before = [broker.io_counters().write_bytes for broker in brokers]
            with measured(own):
                run_fleet([agent.send for agent in agents], 2000, options.seconds or 60)
            each = [broker.io_counters().write_bytes - start for broker, start in zip(brokers, before)]
            print(f"MB that each of {size} brokers has written: {[round(count / 1e6) for count in each]}")
            written[size] = statistics.mean(each)
    print(f"each of six brokers writes {written[6] / written[3]:.2f} × the bytes of each of three")


def sizing(stack, options):
    receiver = stack.enter_context(Receiver("127.0.0.1"))
    seconds = options.seconds or 600
    fleets = {}
    for hosts in (1, 10, 100, 1000):
        system = AKLight(stack, options, webhook=f"{receiver.url}/{hosts}")
        system.name = f"{hosts} hosts"
        fleets[system] = system.agents(options, hosts, 10_000)

    def run_all(duration):
        with ThreadPoolExecutor() as pool:
            runs = [
                pool.submit(run_fleet, [agent.send for agent in agents], 10_000, duration) for agents in fleets.values()
            ]
            return max(result.result() for result in runs)

    run_all(20)
    with measured(*fleets):
        print(f"the largest delay of a measurement: {run_all(seconds):.1f} s")

    # The first host is measured at the start of the interval.
    for agents in fleets.values():
        agents[0].host.failed.add("project0-service1-1")
    with measured(*fleets):
        failed = time.time()
        run_all(20)
    for system, agents in fleets.items():
        notifications = [request for request in receiver.requests if request.path == f"/{len(agents)}"]
        assert len(notifications) == 1 and "container-failed" in notifications[0].text, notifications
        series = system.query("query", query="count(container_memory_working_set_bytes)")[0]["value"][1]
        print(f"{system.name}: {sum(len(agent.errors) for agent in agents)} measurements were sent again")
        print(f"{system.name}, {series} containers: notified {notifications[0].time - failed:.1f} s after the failure")


def history(stack, options):
    for interval_ms in (10_000, 2000):
        own = AKLight(stack, options)
        agent = own.agents(options, 1, interval_ms)[0]
        # A block covers a day. With the short interval, a part of the day stands for all of it.
        count = DAY * 1000 // 10_000
        start_ms = (int(time.time()) // DAY - 1) * DAY * 1000
        for step in range(count):
            agent.send(start_ms + step * interval_ms + random.randrange(3))
        agent.wait()
        own.wait_until_idle()
        own.flush()
        stored = sum(path.stat().st_size for path in own.data.glob("**/*.block")) * 10_000 / interval_ms
        print(f"blocks of a host that is measured every {interval_ms} ms: {stored / 1e6:.2f} MB a day")


def kafka(stack, options):
    own = AKLight(stack, options, kafka=True)
    login = kafka_clients.login(own.key)
    values = kafka_clients.json_records(100_000)
    for codec in kafka_clients.CODECS:
        topic = f"events.{codec}"
        own.cluster.add_stream(codec, f"events/{codec}", 6)
        before = own.cost()
        settings = {"compression.type": codec, "batch.num.messages": 250, "linger.ms": 100, "enable.idempotence": True}
        writer = kafka_clients.producer(own.cluster, login | settings | {"queue.buffering.max.messages": 0})
        for n, value in enumerate(values):
            writer.produce(topic, value, partition=n // 250 % 6)
        assert writer.flush(300) == 0
        own.wait_until_idle()
        produced = own.cost()

        reader = kafka_clients.consumer(own.cluster, codec, login)
        reader.subscribe([topic])
        kafka_clients.consume(reader, len(values))
        produce, fetch = produced - before, own.cost() - produced
        # The bytes of a closed connection would no longer be counted.
        stack.callback(reader.close)
        stack.callback(writer.flush)
        print(
            f"{codec}: {produce.network / 1e6:.0f} MB produced; written {produce.written / produce.network:.2f} ×, "
            f"fetched {fetch.network / produce.network:.2f} ×; "
            f"CPU s to produce {produce.cpu:.2f}, to fetch {fetch.cpu:.2f}",
            flush=True,
        )


def write_request(series):
    """Returns a body of remote write. Each series is its encoded labels, and pairs of an encoded time and a value."""
    parts = []
    for labels, samples in series:
        encoded = [b"\x12%c\x09%b\x10%b" % (10 + len(at), struct.pack("<d", value), at) for at, value in samples]
        parts.append(encode_field(1, labels + b"".join(encoded)))
    return snappy.compress(b"".join(parts))


def graph(query, end, seconds):
    """Returns the request of a panel that is 240 points wide."""
    return ("query_range", dict(query=query, start=end - seconds, end=end, step=seconds // 240))


def remote_write(stack, options):
    receiver = stack.enter_context(Receiver("127.0.0.1"))
    systems = [AKLight(stack, options, webhook=receiver.url), Peer(stack, "VictoriaMetrics"), Peer(stack, "Prometheus")]
    modes = ["idle", "iowait", "irq", "nice", "softirq", "steal", "system", "user"]
    rng = random.Random(1)
    series = [
        encode_labels({"__name__": "cpu_seconds_total", "job": "node", "instance": f"host{host}:9100"} | labels)
        for host in range(40)
        for labels in ({"cpu": str(cpu), "mode": mode} for cpu in range(64) for mode in modes)
    ]
    totals = [rng.randrange(10**7) for _ in series]
    end = int(time.time()) - 60
    scrapes = range((end - HOUR) * 1000, end * 1000, 15_000)

    before = [system.cost() for system in systems]
    for time_ms in scrapes:
        # Three of the eight modes do not advance.
        totals = [total + (n % 8 not in (2, 3, 5)) * int(rng.random() * 300) for n, total in enumerate(totals)]
        at = encode_varint(time_ms)
        samples = [(labels, [(at, total / 100)]) for labels, total in zip(series, totals)]
        for start in range(0, len(samples), 2048):
            body = write_request(samples[start : start + 2048])
            for system in systems:
                system.write(body)
    systems[1].flush()
    count = len(series) * len(scrapes)
    for system, start in zip(systems, before):
        system.wait_until_idle()
        cost = system.cost() - start
        print(
            f"{system.name}: {cost.cpu / count * 1e6:.2f} µs of CPU and {cost.written / count:.1f} bytes to the device "
            f"for each sample, {system.memory_mib():.0f} MiB PSS"
        )

    host = 'cpu_seconds_total{instance="host3:9100"}'
    queries = {
        "one series now": ("query", dict(query=host[:-1] + ',cpu="1",mode="user"}', time=end)),
        "rates of a host's 64 CPUs": graph(f'rate({host[:-1]},mode="user"}}[5m])', end, HOUR),
        "sum by mode of a host's 512 rates": graph(f"sum by (mode) (rate({host}[5m]))", end, HOUR),
        "sum by mode of all rates": graph("sum by (mode) (rate(cpu_seconds_total[5m]))", end, HOUR),
        "top 5 hosts now": ("query", dict(query="topk(5, sum by (instance) (rate(cpu_seconds_total[5m])))", time=end)),
        "values of instance": ("label/instance/values", {"match[]": "cpu_seconds_total", "start": end - HOUR}),
    }
    compare_queries(systems, queries)

    for system in systems:
        system.roots[0].kill()
        others = system.cpu_seconds()
        system.restart()
        wait_for(lambda: system.query("query", **queries["one series now"][1]), interval=0.05)
        print(f"{system.name}: {system.cpu_seconds() - others:.2f} CPU s from SIGKILL to the first result")


def month(stack, options):
    # Prometheus would compact its blocks for longer than the rest of this benchmark takes.
    systems = [AKLight(stack, options), Peer(stack, "VictoriaMetrics")]
    sources = [{"job": "kubelet", "instance": f"node{n % 5}"} for n in range(125)]
    stable = [encode_labels(sources[n] | {"__name__": "requests_total", "path": f"/{n}"}) for n in range(125)]
    rng = random.Random(1)
    end = int(time.time()) - 60
    totals = [0] * 125

    def advance(index, times):
        for at in times:
            totals[index] += int(rng.random() * 100)
            yield at, totals[index]

    # Every two hours, 125 pods are replaced.
    for period, start in enumerate(range(end - 30 * DAY, end, 2 * HOUR)):
        times = [encode_varint(second * 1000) for second in range(start, start + 2 * HOUR, 60)]
        series = [(labels, [*advance(n, times)]) for n, labels in enumerate(stable)]
        for n in range(125):
            labels = encode_labels(sources[n] | {"__name__": "pod_seconds_total", "pod": f"app{n}-{period:x}"})
            series.append((labels, [(at, step * (n + 1) + int(rng.random() * n)) for step, at in enumerate(times)]))
        body = write_request(series)
        for system in systems:
            system.write(body)
    for system in systems:
        system.wait_until_idle()
        system.flush()
        system.wait_until_idle()
        # Source: /proc/PID/clear_refs in proc(5).
        Path(f"/proc/{system.roots[0].pid}/clear_refs").write_text("5")

    queries = {
        "one rate": graph('rate(requests_total{path="/7"}[3h])', end, 30 * DAY),
        "sum of 125 rates": graph("sum(rate(requests_total[3h]))", end, 30 * DAY),
        "sum of the rates of 45,000 short-lived series": graph("sum(rate(pod_seconds_total[3h]))", end, 30 * DAY),
        "a regular expression on their label": graph('sum(rate(pod_seconds_total{pod=~"app7-.*"}[3h]))', end, 30 * DAY),
        "values of their label": ("label/pod/values", dict(start=end - 30 * DAY, end=end)),
    }
    compare_queries(systems, queries)
    for system in systems:
        print(f"{system.name}: peak memory of these queries {system.roots[0].memory('VmHWM') / 2**20:.0f} MiB")


def main():
    functions = (idle, quiet_logs, fleet, scale_out, sizing, history, kafka, remote_write, month)
    parts = {function.__name__.replace("_", "-"): function for function in functions}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=parts)
    parser.add_argument("--seconds", type=int, help="the length of the parts that run in real time")
    parser.add_argument("--plain", action="store_true", help="the simulated hosts do not compress")
    parser.add_argument("--programs", type=Path, default=ROOT / "target/release", metavar="DIR")
    options = parser.parse_args()
    for name in [name for name in os.environ if name.startswith("AKLIGHT_")]:
        del os.environ[name]
    for part in options.parts:
        print(f"== {part}", flush=True)
        with contextlib.ExitStack() as stack:
            parts[part](stack, options)


if __name__ == "__main__":
    main()
