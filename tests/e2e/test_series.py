"""Tests that the series store gives the results of Prometheus for a week of data, whatever happens to its files.

`pytest -s` shows how many values were compared.
"""

import collections
import contextlib
import random
import threading
import time

from support import Broker, Cluster, run, wait_for
from support.prometheus import api, compare_responses, remote_write, start_prometheus

HOUR = 3600
DAY = 86400
# The seconds between two samples.
INTERVAL = 240
HOSTS = 12
QUERIES = [
    'up{instance=~"host[01]"}',
    "count(queue_length)",
    "sum by (instance) (increase(requests_total[1d]))",
    'rate(requests_total{instance="host3"}[20m])',
    "sum(resets(requests_total[1d]))",
    'max_over_time(temperature{instance=~"host1.*"}[1d])',
    "min_over_time(up[6h]) + count_over_time(up[6h]) + avg_over_time(up[6h])",
    'quantile_over_time(0.9, temperature{instance="host2"}[3h])',
    'topk(3, sum_over_time(queue_length{instance="host5"}[1d]))',
    'timestamp(temperature{instance="host4", sensor="0"})',
]


def generate(start, end):
    """Returns labels and samples of 324 series, with counter resets, outages, gaps, churn and staleness markers."""
    rng = random.Random(46)
    series = {}
    for host in range(HOSTS):
        totals = [1000.0] * 6
        down_until = 0
        gap_until = 0
        previous = {}
        for second in range(start, end, INTERVAL):
            if rng.random() < 0.004:
                down_until = second + rng.randint(1, 9) * INTERVAL
                totals = [1000.0] * 6
            if rng.random() < 0.002:
                gap_until = second + rng.randint(1, 30) * INTERVAL
            if second < gap_until:
                continue
            current = {("up", "", ""): float(second >= down_until)}
            if second >= down_until:
                totals = [total + rng.randint(100, 100 + 50 * n) for n, total in enumerate(totals)]
                current |= {("requests_total", "path", str(n)): total for n, total in enumerate(totals)}
                current |= {("temperature", "sensor", str(n)): round(rng.gauss(40, 9), n * 4) for n in range(5)}
                current[("queue_length", "pod", str((second - start + host * HOUR) // (12 * HOUR)))] = rng.random()
            time_ms = second * 1000 + 100 + host * 50 + rng.randint(0, 9)
            for key, value in (dict.fromkeys(previous, "stale") | current).items():
                series.setdefault((host, *key), []).append((time_ms, value))
            previous = current
    return [
        ({"__name__": name, "job": "shop", "instance": f"host{host}"} | ({label: value} if label else {}), samples)
        for (host, name, label, value), samples in series.items()
    ]


def split(series, batch_of):
    """Divides the samples into batches of series. `batch_of` returns the key of a batch for a time in seconds."""
    batches = collections.defaultdict(list)
    for labels, samples in series:
        samples_by_batch = collections.defaultdict(list)
        for time_ms, value in samples:
            samples_by_batch[batch_of(time_ms // 1000)].append((time_ms, value))

        for key, batch_samples in samples_by_batch.items():
            batches[key].append((labels, batch_samples))
    return dict(batches)


def send(url, series, key=None):
    assert remote_write(url, series, key).status == 204


def block_files(broker):
    return {path for path in broker.data_dir.glob("partition_*/*") if ".block" in path.name or "partial" in path.name}


def kill_while_blocks_are_written(broker, path):
    """Sends a request, kills the broker as soon as that has created a file, and starts it again."""
    before = block_files(broker)
    responses = []

    def request():
        with contextlib.suppress(OSError):
            responses.append(broker.http(path, b""))

    thread = threading.Thread(target=request)
    thread.start()
    wait_for(lambda: block_files(broker) - before, interval=0.001, what="a new block")
    broker.kill()
    thread.join()
    assert not responses, "the work had already ended"
    broker.cluster.start()


def test_a_week_of_samples_gives_the_results_of_prometheus(processes, aklight, tmp_path):
    end = int(time.time()) // HOUR * HOUR - HOUR
    start = end - 7 * DAY
    series = generate(start, end)
    assert len(series) >= 200
    # While it moves samples from its head to blocks, Prometheus 2.42 can leave some of them out of a result.
    prometheus = start_prometheus(
        processes, extra_flags=["--storage.tsdb.min-block-duration=14d", "--storage.tsdb.max-block-duration=14d"]
    )
    hours = split(series, lambda seconds: seconds // HOUR)
    for hour in sorted(hours):
        send(prometheus, hours[hour])
    requests = [("query_range", dict(query=query, start=start, end=end + HOUR, step=2 * HOUR + 7)) for query in QUERIES]
    requests += [("query", dict(query=query, time=end)) for query in ('{instance="host7"}[7d]', "changes(up[7d])")]
    expected = [api(prometheus, path, **fields) for path, fields in requests]

    def check(broker, situation):
        count = 0
        for (path, fields), response in zip(requests, expected):
            comparison = compare_responses(response, api(broker.url, path, key=cluster.key, **fields))
            assert comparison.difference is None and comparison.count > 0, f"{situation}: {fields['query']}"
            count += comparison.count
        print(f"{situation}: {count} values are equal")

    cluster = Cluster(processes, aklight, 1, "--segment-size=1MiB", "--self-scrape-interval=0", auth=True).start()
    first = cluster[1]

    def day_or_late(seconds):
        if seconds // INTERVAL % 50 < 3:
            return "late"
        return (seconds - start) // DAY

    batches = split(series, day_or_late)
    for day in range(7):
        send(first.url, batches[day], cluster.key)
    kill_while_blocks_are_written(first, "/api/series/flush")
    first.http("/api/series/flush", b"")
    send(first.url, batches["late"], cluster.key)
    check(first, "after a kill during a flush, with late samples in the head")
    first.http("/api/series/flush", b"")
    kill_while_blocks_are_written(first, "/api/series/flush?compact=true")
    check(first, "after a kill during a compaction")

    first.http("/streams/series", json={"retention_ms": 1000}, method="PATCH")

    def is_purged():
        first.request(f"PRODUCE|metrics/series/filler/-||{'x' * 500_000}")
        return first.listing("TOPICS|metrics/series/shop/#")[0].startswith("END")

    wait_for(is_purged, interval=1)
    first.kill()
    second = cluster.brokers[2] = Broker(cluster, 2)
    first.start()
    wait_for(lambda: cluster.admin("cluster", "add", f"2@127.0.0.1:{second.peer_port}") or True)
    second.start()
    cluster.wait_until_ready()
    check(first, "after the purge")
    wait_for(lambda: api(second.url, "query", key=cluster.key, query="up")["status"] == "success")
    check(second, "on a broker that joined after the purge")
    login = f"--cluster-secret-file={cluster.secret_file}"
    samples = sum(len(samples) for _, samples in series)
    assert f" {samples} samples compared" in run(aklight, "debug", "verify", f"--brokers={cluster.addresses}", login)

    for broker in cluster:
        assert broker.stop() == 0
    block = max(block_files(second), key=lambda path: path.stat().st_size)
    block.write_bytes(bytes(100) + block.read_bytes()[100:])
    assert block.name in run(aklight, "debug", "verify", second.data_dir, status=1)
    cluster.start()
    everything = dict(query='count_over_time({job="shop"}[8d]) + stddev_over_time({job="shop"}[8d]) > 0', time=end)
    wait_for(
        lambda: api(second.url, "query", key=cluster.key, **everything) and "is replaced by" in second.process.output(),
        what="the block is repaired",
    )
    check(second, "after the repair of a corrupt block")


def test_a_backup_has_the_blocks_and_the_head(start_cluster, aklight, tmp_path):
    broker = start_cluster()[1]
    now_ms = int(time.time()) * 1000
    for age_days in (300, 0):
        remote_write(broker.url, [({"__name__": "m"}, [(now_ms - age_days * DAY * 1000, age_days + 1)])])
        if age_days:
            broker.http("/api/series/flush", b"")
    run(aklight, "backup", tmp_path / "backup.tar.gz", f"--dir={broker.data_dir}")
    assert broker.stop() == 0
    broker.data_dir = tmp_path / "restored"
    run(aklight, "restore", tmp_path / "backup.tar.gz", f"--dir={broker.data_dir}")
    assert block_files(broker)
    broker.cluster.start()
    assert api(broker.url, "query", query="sum_over_time(m[1y])")["data"]["result"][0]["value"][1] == "302"
