"""Tiered storage, with a real S3 server."""

import json
import os
import random
import time

import boto3
import botocore

from support import Cluster, free_port, kafka_clients, run, wait_for
from support.prometheus import api, remote_write, results

LOCAL_BYTES = 1 << 20
RECORD_BYTES = 50_000
DAY_MS = 86_400_000
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "aklight", "AWS_SECRET_ACCESS_KEY": "a-secret-for-tests"}


class S3Server:
    """SeaweedFS, with the bucket `data`. It checks the signatures of requests."""

    def __init__(self, processes):
        self.processes = processes
        self.directory = processes.directory / "s3"
        self.ports = {
            f"{part}.port{grpc}": free_port() for part in ("master", "volume", "filer", "s3") for grpc in ("", ".grpc")
        }
        url = f"http://127.0.0.1:{self.ports['s3.port']}"
        (name, secret) = CREDENTIALS.values()
        self.env = CREDENTIALS | {"AWS_ENDPOINT": url, "AWS_ALLOW_HTTP": "true"}
        config = botocore.config.Config(retries={"total_max_attempts": 1})
        self.client = boto3.client(
            "s3", endpoint_url=url, aws_access_key_id=name, aws_secret_access_key=secret, config=config
        )
        self.directory.mkdir()
        identity = {"name": name, "credentials": [{"accessKey": name, "secretKey": secret}], "actions": ["Admin"]}
        (self.directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        self.start()

    def start(self):
        flags = [f"-{name}={port}" for name, port in self.ports.items()]
        flags += ["-ip=127.0.0.1", f"-dir={self.directory}", "-s3", f"-s3.config={self.directory}/s3.json"]
        flags += ["-s3.port.iceberg=0", "-master.volumeSizeLimitMB=64", "-volume.max=40", "-master.telemetry=false"]
        self.process = self.processes.start("s3", "weed", "server", *flags, cwd=self.directory)

        def is_writable():
            try:
                if not self.client.list_buckets()["Buckets"]:
                    self.client.create_bucket(Bucket="data")
                return self.client.put_object(Bucket="data", Key="probe", Body=b"x" * 5000)
            except (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError) as error:
                raise OSError(error) from error

        wait_for(is_writable, what="the S3 server is ready")

    def keys(self, suffix):
        """Returns the size of each object with this suffix, by its key."""
        objects = self.client.list_objects_v2(Bucket="data", Prefix="aklight/").get("Contents", [])
        return {stored["Key"]: stored["Size"] for stored in objects if stored["Key"].endswith(suffix)}


def payload(n):
    """Returns a payload that cannot be compressed."""
    return random.Random(n).randbytes(RECORD_BYTES // 2).hex()


def produce(broker, numbers, topic="logs"):
    with broker.connect() as connection:
        for n in numbers:
            wait_for(lambda: connection.request(f"PRODUCE|{topic}||{payload(n)}").startswith("ACK"))


def assert_readable(broker, numbers, topic="logs"):
    with broker.connect() as connection:
        records = connection.records(topic)
    assert [record.offset for record in records] == list(numbers)
    assert all(record.payload == payload(record.offset) for record in records)


def partition(broker, stream="logs"):
    return broker.http(f"/streams/{stream}").json()["partitions"][0]


def wait_until_uploaded(cluster):
    directory = f"partition_{partition(cluster[1])['id']}.log"
    size = lambda broker: sum(path.stat().st_size for path in (broker.data_dir / directory).glob("0*"))  # noqa: E731
    wait_for(lambda: all(size(broker) < 2.5 * LOCAL_BYTES for broker in cluster), what=lambda: [*map(size, cluster)])


def test_old_records_and_samples_move_to_s3_and_an_outage_loses_nothing(processes, aklight, tmp_path):
    s3 = S3Server(processes)
    flags = ["--object-store=s3://data/aklight", "--local-retention-size=1MiB", "--local-series-retention=2d"]
    cluster = Cluster(processes, aklight, 3, *flags, "--self-scrape-interval=1s", auth=True, kafka=True).start(
        env=s3.env
    )
    cluster.admin("stream", "add", "logs", "logs")
    count = 12 * LOCAL_BYTES // RECORD_BYTES
    produce(cluster[1], range(count))
    now_ms = int(time.time()) * 1000
    remote_write(
        cluster[1].url, [({"__name__": "m"}, [(now_ms - day * DAY_MS, 1) for day in range(9, -1, -1)])], cluster.key
    )
    query = lambda broker, text="count_over_time(m[1y])": api(broker.url, "query", key=cluster.key, query=text)  # noqa: E731
    for broker in cluster:
        assert results(query(broker))[0]["value"][1] == "10"
        broker.http("/api/series/flush", b"")
    wait_until_uploaded(cluster)
    # One more day becomes old if midnight passes during the test.
    old_days = lambda: 7 + int(time.time()) * 1000 // DAY_MS - now_ms // DAY_MS  # noqa: E731
    wait_for(lambda: len(s3.keys(".block")) == old_days(), what="the replicas share one object for each old day")
    old_date = time.strftime("%F", time.gmtime(now_ms / 1000 - 5 * 86_400))
    wait_for(lambda: not list(tmp_path.glob(f"broker*/*/{old_date}*")))
    assert_readable(cluster[2], range(count))
    login = kafka_clients.login_flags(cluster.key)
    assert kafka_clients.kcat(cluster, *login, "-C", "-t", "logs", "-e").split() == [*map(payload, range(count))]

    s3.process.kill()
    cluster[3].kill()
    cluster[3].start(env=s3.env)
    produce(cluster[1], range(count, count + 200))
    wait_for(lambda: results(query(cluster[1], "max(aklight_object_store_failing) == 1")))
    assert "cannot use the object store" in cluster.admin("doctor", status=1)
    cluster.wait_until_ready()
    assert cluster[3].listing(f"FETCH|logs|0|{partition(cluster[1])['id']}|1|0")[0].startswith("ERR|unavailable")
    assert "object store" in query(cluster[3])["error"]

    s3.start()
    wait_until_uploaded(cluster)
    assert max(s3.keys(".base").values()) > 8 << 20, "the backlog is uploaded in parts"
    wait_for(lambda: results(query(cluster[1], "max(aklight_object_store_failing) == 0")))
    for broker in cluster:
        assert_readable(broker, range(count + 200))
        assert results(query(broker))[0]["value"][1] == "10"
    run(aklight, "debug", "verify", *(broker.data_dir for broker in cluster))

    # Objects are deleted as a whole, so this keeps the backlog's.
    cluster.admin("stream", "set", "logs", "--retention-size=4MiB")
    wait_for(lambda: partition(cluster[1])["start"] > count // 2)
    wait_for(lambda: min(int(key.split("/")[-1].split("-")[0]) for key in s3.keys(".base")) > count // 2)
    cluster.admin("stream", "remove", "logs", "--yes")
    wait_for(lambda: not s3.keys(".base"))


def test_a_new_replica_gets_no_uploaded_record_and_a_corrupt_object_is_an_error(processes, aklight, tmp_path):
    objects = tmp_path / "objects"
    assert "--object-store" in run(
        aklight, "broker", f"--object-store={objects}", "--listen=127.0.0.1:0", f"--data-dir={tmp_path}/d", fails=True
    )
    objects.mkdir()
    cluster = Cluster(processes, aklight, 3, f"--object-store={objects}").start()
    cluster.admin("stream", "add", "logs", "logs", "--replicas=1", "--local-retention-size=1MiB")
    for numbers in (range(60), range(60, 100)):
        produce(cluster[1], numbers)
        wait_until_uploaded(cluster)
    cluster.admin("stream", "set", "logs", "--replicas=3")
    wait_for(lambda: len(partition(cluster[1])["replicas"]) == 3)
    wait_until_uploaded(cluster)
    assert len({int(path.name.split("-")[0]) for path in objects.rglob("*.base")}) == len([*objects.rglob("*.base")])

    assert "object store" in cluster.admin(
        "stream", "set", "logs", "--cleanup=compact", "--local-retention-size=0", fails=True
    )

    first, second, *_ = sorted(objects.rglob("*.base"))
    content = first.read_bytes()
    first.write_bytes(os.urandom(100) + content[100:])
    for broker in cluster:
        assert "checksum" in broker.listing(f"FETCH|logs|0|{partition(broker)['id']}|1|0")[0]
    assert cluster[1].request("REGISTER_CONSUMER|reader|persistent").startswith("OK")

    def is_reset_refused():
        reset = cluster[1].http("/messages/consumers/reader/reset", json={"to": "2020-01-01T00:00:00Z"}, check=False)
        return reset.status == 503 and "checksum" in reset.text

    # The status is 409 until the broker has noticed that the consumer's connection is closed.
    wait_for(is_reset_refused)
    first.write_bytes(content)
    for broker in cluster:
        assert_readable(broker, range(100))

    start = int(second.name.split("-")[0]) + 1
    cluster.admin(
        "stream", "delete-records", "logs", f"--partition={partition(cluster[1])['id']}", f"--before={start}", "--yes"
    )
    wait_for(lambda: not first.exists())
    with cluster[2].connect() as connection:
        assert connection.listing(f"FETCH|logs|{start}|{partition(cluster[1])['id']}|1|0")[0].endswith(payload(start))


def test_a_local_retention_size_needs_an_object_store(broker, aklight, tmp_path):
    flags = ["--local-retention-size=1GiB", "--listen=127.0.0.1:0", f"--data-dir={tmp_path}/other"]
    assert "need --object-store" in run(aklight, "broker", *flags, fails=True)
    body = {"name": "logs", "topics": ["logs"], "settings": {"local_retention_bytes": LOCAL_BYTES}}
    assert "--object-store" in broker.http("/streams", json=body, check=False).text
