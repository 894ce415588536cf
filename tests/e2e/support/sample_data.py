"""Generates the records of a host with containers in various states, as docs/reference/monitoring.md describes them."""

import json
import math
import random
import threading
import time
from contextlib import contextmanager
from functools import partial

from support.logs import Line
from support.network import Connection

PRODUCER = "docker-host-1"
MIB = 1 << 20
HOUR = 3600 * 1000


def now_ms():
    return int(time.time() * 1000)


BOOT_MS = now_ms() - 26 * HOUR


def container(name, image, cpu, memory, **fields):
    """Describes a container. `cpu` is in percent, `memory` in MiB, `net` and `disk` in bytes per second."""
    usage = dict(cpu=cpu, memory=memory, limit_cpus=0, limit_bytes=0, net=4e3, disk=0, pids=9, throttled=0.0)
    state = dict(state="running", health="none", exit_code=0, oom=False, failed=0, restarts=0)
    return dict(name=name, image=image) | usage | state | fields


shop = partial(container, project="shop")
healthy = partial(shop, health="healthy")
failed = partial(shop, cpu=0, memory=0, failed=1)
CONTAINERS = [
    healthy("web-1", "nginx:1.29", 12, 48, limit_bytes=256 * MIB, net=840e3),
    healthy("web-2", "nginx:1.29", 9, 45, limit_bytes=256 * MIB, net=790e3),
    healthy("api", "shop/api:2.14", 71, 412, limit_cpus=1, limit_bytes=512 * MIB, net=1.3e6, pids=38),
    healthy("postgres", "postgres:18", 34, 910, limit_bytes=1024 * MIB, disk=2.4e6, net=600e3, pids=27),
    shop("redis", "redis:8", 3.2, 61, net=210e3, pids=6),
    shop("worker", "shop/worker:2.14", 49.7, 233, limit_cpus=0.5, limit_bytes=256 * MIB, throttled=86, pids=14),
    shop("mailer", "shop/mailer:1.3", 0.1, 38, health="unhealthy"),
    failed("importer", "shop/importer:0.9", state="restarting", exit_code=1, restarts=41),
    failed("report", "shop/report:0.4", state="exited", exit_code=137, oom=True, restarts=3, limit_bytes=128 * MIB),
    shop("migrate", "shop/api:2.14", 0, 0, state="exited"),
    container("grafana", "grafana/grafana:12.2", 1.4, 122, health="starting"),
    container("idle", "debian:bookworm-slim", 0, 0.6, pids=1),
]


def variation(spec, ts, amplitude=0.25):
    """Returns a factor that varies with time. For the same container and time it is always the same."""
    seed = sum(map(ord, spec["name"]))
    slow = math.sin(ts / 47e3 + seed) + 0.6 * math.sin(ts / 13e3 + 2 * seed) + 0.4 * math.sin(ts / 3.1e6 + seed)
    return max(0.0, 1 + amplitude * slow + random.Random(ts // 1000 * 31 + seed).uniform(-amplitude, amplitude) / 2)


def samples(spec, ts):
    """Returns the payloads of one container at a time, by metric."""
    is_running = spec["state"] == "running"
    state = {name: spec[name] for name in ("state", "health", "exit_code", "failed")}
    result = {
        "state": dict(value=int(is_running), unit="state", oom_killed=spec["oom"], **state),
        "restarts": dict(value=spec["restarts"], unit="count"),
    }
    if is_running:
        cpu = spec["cpu"] * variation(spec, ts, 0.05 if spec["throttled"] else 0.25)
        cpus = spec["limit_cpus"] or 8
        used = int(spec["memory"] * MIB * variation(spec, ts, 0.03))
        limit = spec["limit_bytes"] or 16384 * MIB
        tx = spec["net"] * variation(spec, ts) * 0.7
        rx = spec["net"] * variation(spec, ts + 5000) * 0.3
        read = spec["disk"] * variation(spec, ts, 0.6) * 0.2
        written = spec["disk"] * variation(spec, ts + 9000, 0.8)
        total = ts % 10**8
        network = dict(rx_bytes=total, tx_bytes=total * 2, rx_errors=0, tx_errors=0, rx_dropped=0, tx_dropped=0)
        disk = dict(read_bytes=total, written_bytes=total * 3)
        result |= {
            "cpu": percent(cpu, cpus=8, limit_cpus=cpus, limit_percent=cpu / cpus, usage_us=total * 1000),
            "memory": percent(100 * used / limit, bytes=used, limit_bytes=limit, rss_bytes=int(used * 0.8)),
            "network": rate(rx_bytes_s=rx, tx_bytes_s=tx) | network,
            "disk": rate(read_bytes_s=read, written_bytes_s=written) | disk,
            "pids": dict(value=spec["pids"], unit="count", limit=512),
            "throttling": percent(spec["throttled"] * variation(spec, ts, 0.1), throttled_us=total),
            "pressure": percent(spec["throttled"] * 0.6 * variation(spec, ts, 0.3), cpu=0, memory=0, io=0),
        }
    return {metric: {"ts": ts, **payload} for metric, payload in result.items()}


def host_samples(ts):
    cpu, memory, disk, network = (variation({"name": "host"}, ts, amplitude) for amplitude in (0.15, 0.01, 0.5, 0.25))
    root = dict(fs_used_percent=63.4, fs_bytes=317 << 30, fs_limit_bytes=500 << 30)
    # This file system is 95% full, and gains 1% a day.
    used = 95 + (ts - now_ms()) / (24 * HOUR)
    media = dict(
        fs_used_percent=used, mount="/mnt/media", type="ext4", bytes=int(used * 20) << 30, limit_bytes=2000 << 30
    )
    system = dict(load5=1.9, load15=1.7, swap_bytes=212 * MIB, swap_limit_bytes=4096 * MIB, os="Debian GNU/Linux 13")
    system |= dict(uptime_s=(ts - BOOT_MS) % (1000 * HOUR) // 1000, kernel="6.12.43", version="0.1.0")
    sensors = dict(sensor_cpu_package=52 * cpu, sensor_nvme=41 * memory)
    top = [[2114, "postgres", 34.0, 910 * MIB], [3020, "node", 71.2, 412 * MIB], [845, "dockerd", 1.1, 96 * MIB]]
    result = {
        "disk/fs/%2Fmnt%2Fmedia": percent(used, **media),
        "system": dict(value=1.86 * cpu, unit="count", **system),
        "temperature": dict(value=max(sensors.values()), unit="°C", **sensors),
        "processes": dict(value=312, unit="count", top=top),
        "cpu": percent(186 * cpu, cpus=8, limit_cpus=8, limit_percent=23),
        "memory": percent(41.3 * memory, bytes=6766 * MIB, limit_bytes=16384 * MIB),
        "disk": rate(read_bytes_s=0.9e6 * disk, written_bytes_s=2e6 * disk) | root,
        "network": rate(rx_bytes_s=1.2e6 * network, tx_bytes_s=2.6e6 * network),
        "cost": percent(0.62, bytes=19 * MIB, containers=len(CONTAINERS), dropped=0),
    }
    return {metric: {"ts": ts, **payload} for metric, payload in result.items()}


def percent(value, **fields):
    return dict(value=value, unit="percent", **fields)


def rate(**directions):
    return dict(value=sum(directions.values()), unit="bytes/s", **directions)


def info(spec, producer=PRODUCER, **fields):
    """Returns the record that describes a container. With `value=0`, it reports that the container was removed."""
    ts = now_ms()
    key = f"{producer}/{spec['name']}"
    payload = dict(ts=ts, value=1, unit="present", id=f"c0ffee{sum(map(ord, spec['name'])):06}", source="cgroup v2")
    payload |= dict(created=ts - 90 * HOUR, started=ts - 26 * HOUR)
    payload |= {name: spec[name] for name in ("image", "limit_cpus", "limit_bytes")}
    if "project" in spec:
        payload["com.docker.compose.project"] = spec["project"]
        payload["com.docker.compose.service"] = spec["name"].split("-")[0]
    return f"info/docker/{key}", key, payload | fields


def produce(connection, records):
    """Stores (topic, key, payload) records. A payload is sent as JSON, unless it is bytes."""
    lines = []
    for topic, key, payload in records:
        data = payload if isinstance(payload, bytes) else json.dumps(payload).encode()
        data = data.replace(b"\\", b"\\\\").replace(b"\n", b"\\n").replace(b"\r", b"\\r")
        lines.append(f"PRODUCE|{topic}|{key}|".encode() + data + b"\n")
    connection.socket.sendall(b"".join(lines))
    pending = len(lines)
    while pending > 0:
        response = connection.receive()
        if not response.startswith("ACKS|"):
            raise OSError(f"not stored: {response}")
        pending -= int(response.removeprefix("ACKS|"))


def send(broker, *batches, key=None):
    """Stores lists of records over a new connection, and waits until they are acknowledged."""
    with Connection(broker.port, key) as connection:
        connection.request(f"REGISTER_PRODUCER|{PRODUCER}|cumulative")
        for records in batches:
            produce(connection, records)


def container_records(spec, ts, producer=PRODUCER):
    key = f"{producer}/{spec['name']}"
    return [(f"metrics/docker/{key}/{metric}", key, payload) for metric, payload in samples(spec, ts).items()]


def records_at(ts, containers=CONTAINERS, producer=PRODUCER):
    """Returns all records of one second."""
    host = [(f"metrics/docker/{producer}/{metric}", producer, payload) for metric, payload in host_samples(ts).items()]
    return host + [record for spec in containers for record in container_records(spec, ts, producer)]


def as_late(records):
    """Marks records as late, as a producer does that could not send them when they were measured."""
    return [(topic, key, {**payload, "late": True}) for topic, key, payload in records]


def custom_metrics(minutes):
    """Returns records of custom metrics, one every ten seconds until now."""
    times = range(now_ms() - minutes * 60000, now_ms(), 10000)
    return [
        (topic, topic, {"ts": ts, "value": round(mean * variation({"name": "orders"}, ts + mean)), "unit": unit})
        for ts in times
        for topic, mean, unit in (("metrics/shop/orders", 42, "orders"), ("metrics/shop/queue", 7, "jobs"))
    ]


def log_lines(minutes):
    """Returns what some containers have printed until now. `api` has errors in the last five minutes."""
    rng = random.Random(1)
    templates = [
        ("web-1/stdout", '172.18.0.1 "GET /orders/%d HTTP/1.1" 200 1817 "Mozilla/5.0"'),
        ("web-2/stdout", '172.18.0.1 "GET /cart HTTP/1.1" 200 %d "Mozilla/5.0"'),
        ("api/stdout", '{"level":"info","msg":"request handled","path":"/orders/%d","status":200}'),
        ("worker/stdout", "\x1b[32mINFO\x1b[0m job \x1b[36minvoice-%d\x1b[0m is done"),
        ("postgres/stderr", "LOG:  checkpoint complete: wrote %d buffers"),
        ("api/stderr", "ERROR pool exhausted after 30 s: no connection for /orders/%d"),
    ]
    end = now_ms()
    lines = []
    for ts in range(end - minutes * 60000, end, 370):
        weights = [4, 4, 5, 3, 1, 2 * (ts > end - 300_000)]
        [(stream, text)] = rng.choices(templates, weights)
        if rng.random() < 0.5 * variation({"name": "logs"}, ts):
            lines.append(Line(f"$logs/docker/{PRODUCER}/{stream}", text % rng.randrange(1000, 9999), ts * 10**6))
    return lines


def with_history(records):
    """Adds the copies of alerts and container events that consumers and producers write."""
    copied = [record for record in records if record[0].startswith(("alerts/", "events/"))]
    return records + [(f"history/{topic}", key, payload) for topic, key, payload in copied]


def events():
    """Returns the events of the container `report`, which was OOM-killed."""
    now = now_ms()
    key = f"{PRODUCER}/report"
    minute = [round(30 + 1.05 * second + 4 * math.sin(second), 1) for second in range(60)]
    last = dict(last_cpu=minute, last_memory=minute, last_ts=now - 601000)
    died = dict(exit_code=137, oom_killed=True, failed=1, restarts=3)
    payloads = [
        dict(ts=now - HOUR // 2, event="start", image="shop/report:0.4"),
        dict(ts=now - 601000, event="oom", image="shop/report:0.4", **last),
        dict(
            ts=now - 600000,
            event="die",
            last_memory_bytes=[int(memory * 1.28 * MIB) for memory in minute],
            **died,
            **last,
        ),
    ]
    records = [(f"events/docker/{key}", key, dict(value=1, unit="event", **payload)) for payload in payloads]
    return with_history(records)


def alerts(producer=PRODUCER):
    """Returns three firing alerts, a pending and a resolved one, and the deliveries of their notifications."""
    now = now_ms()

    def alert(rule, subject, state, minutes, value, unit, limit, text):
        rule = f"container-{rule}"
        topic = f"metrics/docker/{producer}/{subject}"
        payload = dict(ts=now, state=state, rule=rule, topic=topic, since=now - minutes * 60000, consumer="alerts")
        payload |= dict(severity="critical" if unit == "state" else "warning", value=value, unit=unit, limit=limit)
        payload["text"] = f"{subject.split('/')[0]} on {producer}{text}"
        return f"alerts/{rule}/{topic}", f"alerts/{rule}/{topic}", payload

    def delivery(seconds, channel, status, rule, name, **fields):
        payload = dict(ts=now - seconds * 1000, id=f"{rule}-{seconds}", status=status, rule=rule, state="firing")
        payload |= dict(topic=f"metrics/docker/{producer}/{name}/state", **fields)
        return f"deliveries/alerts/{channel}", f"deliveries/alerts/{channel}", payload

    records = [
        alert("oom", "report/state", "firing", 10, 1, "state", 1, " was OOM-killed; 3 restarts; memory 91.9%"),
        alert("memory", "worker/memory", "firing", 4, 91.4, "percent", 90, ": memory use is 91.4%, limit > 90, for 2m"),
        alert("unhealthy", "mailer/state", "firing", 90, 1, "state", 1, " is unhealthy, for 1m"),
        alert("cpu", "api/cpu", "pending", 1, 93.1, "percent", 90, ": CPU use is 93.1%, limit > 90"),
        alert("restarts", "importer/restarts", "ok", 120, 2, "count", 3, " restarted 3 times in 10 minutes"),
        delivery(590, "whatsapp", "delivered", "container-oom", "report"),
        delivery(5390, "webhook", "failed", "container-unhealthy", "mailer", reason="ntfy returned 502"),
        delivery(5380, "email", "sent", "container-unhealthy", "mailer"),
    ]
    return with_history(records)


def consumer_status():
    """Returns the record that a consumer sends about itself every four seconds."""
    match = f"metrics/docker/{PRODUCER}/importer/#"
    silence = dict(rule="+", match=match, by="anna", until=now_ms() + 2 * HOUR, reason="deploy")
    status = dict(ts=now_ms(), value=1, unit="consumer", state="working", hosts=1, containers=12, rules=12)
    status |= dict(channels=["console", "webhook"], silences=[silence])
    return [("consumers/alerts", "consumers/alerts", status)]


@contextmanager
def live_samples(broker, containers=CONTAINERS):
    """Stores events and alerts, then sends samples and a consumer's status once a second. `containers` may change."""
    send(broker, [*map(info, containers), *events(), *alerts()])
    send(broker, records_at(now_ms() // 1000 * 1000, containers) + consumer_status())
    stopped = threading.Event()

    def run():
        while not stopped.wait(1 - time.time() % 1):
            send(broker, records_at(now_ms(), list(containers)) + consumer_status())

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


def send_history(broker, containers):
    """Stores a month of samples. They are further apart the older they are."""
    for age_hours, until_hours, seconds in ((720, 24, 7200), (24, 1, 300), (1, 1 / 12, 60), (1 / 12, 0, 1)):
        times = range(now_ms() - int(age_hours * HOUR), now_ms() - int(until_hours * HOUR), seconds * 1000)
        send(broker, *(as_late(records_at(ts, containers)) for ts in times))
