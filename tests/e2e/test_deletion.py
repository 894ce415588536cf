"""Data is deleted only for a committed reason, and lost data is reported as lost. See docs/internals/deletion.md."""

import json
import os
import re
import shutil
import threading

import pytest

from support import Cluster, Processes, kafka_clients, run, wait_for
from support.sample_data import now_ms


def tiering_flags(directory):
    (directory / "objects").mkdir(exist_ok=True)
    return [f"--object-store={directory}/objects", "--local-retention-size=1MiB", "--self-scrape-interval=0"]


def objects(directory):
    return set(directory.glob("objects/*/*/*.base"))


def write_until_uploaded(broker, count=30):
    """Writes 3 MB to the topic `logs`, and waits until the broker has replaced more of its log by objects."""

    def remote_bytes():
        return broker.http("/streams/logs").json()["partitions"][0]["remote_bytes"]

    before = remote_bytes()
    with broker.connect() as connection:
        for _ in range(count):
            assert connection.request(f"PRODUCE|logs||{os.urandom(50_000).hex()}").startswith("ACK")
    wait_for(lambda: remote_bytes() > before + 1_000_000)


@pytest.fixture
def other_processes(tmp_path):
    """The processes of a second cluster."""
    (tmp_path / "other").mkdir()
    with Processes(tmp_path / "other") as processes:
        yield processes


@pytest.fixture
def tiered(start_cluster, tmp_path):
    """A single broker whose stream `logs` has 30 records, mostly in objects, and the directory of its partition."""
    cluster = start_cluster(1, *tiering_flags(tmp_path), auth=True)
    [partition] = cluster.add_stream("logs", "logs")
    write_until_uploaded(cluster[1])
    return cluster[1], cluster[1].data_dir / f"partition_{partition['id']}.log"


def test_a_replica_that_keeps_less_deletes_no_object_and_is_not_backed_up(
    processes, other_processes, aklight, tmp_path
):
    cluster = Cluster(processes, aklight, 3, *tiering_flags(tmp_path), auth=True).start()
    [partition] = cluster.add_stream("logs", "logs")
    write_until_uploaded(cluster[1])
    uploaded = objects(tmp_path)

    short = cluster[partition["replicas"][0]]
    short.stop()
    short.start("--retention=1s")
    cluster.wait_until_ready()
    wait_for(lambda: short.leader(partition["id"]) == short.id, 90)
    wait_for(lambda: short.request("FETCH|logs|0").startswith("ERR|offset_out_of_range"), 90)

    backup = tmp_path / "backup"
    run(aklight, "backup", "--cluster", backup, f"--http=127.0.0.1:{short.http_port}", f"--key={cluster.key}")
    copy = Cluster(other_processes, aklight, auth=True)
    run(aklight, "restore", backup, f"--dir={copy[1].data_dir}", "--node-id=1")
    assert len(copy.start()[1].records("logs")) == 30
    assert uploaded <= objects(tmp_path)


def test_a_restored_copy_deletes_no_object_of_the_original(tiered, other_processes, aklight, tmp_path):
    original, _ = tiered
    run(aklight, "backup", tmp_path / "backup", f"--dir={original.data_dir}")
    write_until_uploaded(original)
    uploaded = objects(tmp_path)

    copy = Cluster(other_processes, aklight, 1, *tiering_flags(tmp_path), auth=True)
    run(aklight, "restore", tmp_path / "backup", f"--dir={copy[1].data_dir}")
    write_until_uploaded(copy.start()[1])
    copy[1].http("/streams/logs", method="DELETE")
    # This upload follows the round in which the objects of the deleted stream would be deleted.
    copy.add_stream("logs", "logs")
    write_until_uploaded(copy[1])

    assert uploaded <= objects(tmp_path)
    assert len(original.records("logs")) == 60


def test_two_restores_with_the_same_addresses_share_no_objects(start_cluster, other_processes, aklight, tmp_path):
    original = start_cluster(1, auth=True)
    original.add_stream("logs", "logs")
    original.admin("backup", "--cluster", tmp_path / "backup")

    copy = Cluster(other_processes, aklight, 2, *tiering_flags(tmp_path), auth=True)
    for _ in range(2):
        for broker in copy:
            target = [f"--dir={broker.data_dir}", f"--node-id={broker.id}", f"--peers={copy.peers}"]
            run(aklight, "restore", tmp_path / "backup", *target)
        write_until_uploaded(copy.start()[1])
        for broker in copy:
            broker.kill()
        # The directory of the objects outlasts a restart.
        copy.start()
        wait_for(lambda: len(copy[2].records("logs")) == 30)
        for broker in copy:
            broker.kill()
            shutil.rmtree(broker.data_dir)

    assert len({path.parent for path in objects(tmp_path)}) == 2


def test_a_missing_partition_is_not_replaced_by_an_empty_one(tiered, tmp_path):
    broker, directory = tiered
    broker.stop()
    uploaded = objects(tmp_path)
    shutil.rmtree(directory)
    broker.start()
    assert broker.process.wait(timeout=20) != 0
    assert f"{directory}.lost" in broker.process.output()

    directory.with_suffix(".log.lost").touch()
    for _ in range(2):
        broker.cluster.start()
        assert int(broker.request("PRODUCE|logs||new").split("|")[2]) >= 30
        assert "no other replica" in broker.request("FETCH|logs|0")
        assert "of the stream logs was lost" in broker.http("/api/diagnostics").text
        write_until_uploaded(broker)
        broker.stop()
    assert uploaded <= objects(tmp_path)


def test_clients_pass_the_offsets_of_a_lost_partition(start_cluster, processes, aklight):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    environment = {"AKLIGHT_BROKERS": cluster.addresses, "AKLIGHT_KEY": cluster.key}
    partition = broker.request("PRODUCE|jobs/status||before").split("|")[3]
    tail = processes.start("tail", aklight, "tail", "jobs/status", "--from-start", env=environment)
    wait_for(lambda: "before" in tail.output())

    broker.stop()
    directory = broker.data_dir / f"partition_{partition}.log"
    shutil.rmtree(directory)
    directory.with_suffix(".log.lost").touch()
    cluster.start()
    assert broker.request("PRODUCE|jobs/status||after").startswith("ACK")

    status = processes.start("status", aklight, "job", "status", env=environment)
    assert status.wait(60) == 0
    wait_for(lambda: "after" in tail.output())
    assert "records were lost" in status.output()
    assert "records were lost" in tail.output()


def test_reads_by_time_report_a_lost_partition(start_cluster):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    [partition] = cluster.add_stream("commits", "jobs/commits/#")
    job = dict(id="sums-1", name="sums", work=dict(kind="sql", sql="SELECT 1", verify=False), into="client")
    job |= dict(format="json", ends=[], dir="/")
    status = dict(ts=1, job=job, command_offset=0, is_retrying=False, state="running", output=[], stages=[])
    status |= dict(runs=0, rows=0, dead=0, retries=0)
    assert broker.request(f"PRODUCE|jobs/status/sums||{json.dumps(status)}").startswith("ACK")

    def preview():
        return broker.http("/api/alerts/preview", json={"rule": {"match": "jobs/commits/#", "fire": "> 80"}}).json()

    def reports():
        search = "/api/records?match=jobs/commits/%23&from=1"
        return [
            "some are lost" in str(preview().get("incomplete")),
            broker.http("/jobs/sums/failures").json().get("is_truncated", False),
            broker.http(f"{search}&order=newest").json()["gaps"],
            broker.http(f"{search}&order=oldest").json()["gaps"],
        ]

    assert broker.request("PRODUCE|jobs/commits/sums-1||1").startswith("ACK")
    assert reports() == [False] * 4

    broker.stop()
    directory = broker.data_dir / f"partition_{partition['id']}.log"
    shutil.rmtree(directory)
    directory.with_suffix(".log.lost").touch()
    cluster.start()
    # The new partition does not know the topic yet.
    assert reports() == [True] * 4
    assert not broker.http(f"/api/records?match=jobs/commits/%23&from={now_ms() + 1}").json()["gaps"]

    assert broker.request("PRODUCE|jobs/commits/sums-1||95").startswith("ACK")
    assert reports() == [True] * 4
    assert len(preview()["periods"]) == 1


def test_a_backup_without_a_partition_replaces_no_data(start_cluster, aklight, tmp_path):
    broker = start_cluster(1, auth=True)[1]
    for _ in range(2):
        broker.request("PRODUCE|logs||kept")
    broker.stop()
    copy = shutil.copytree(broker.data_dir, tmp_path / "copy", ignore=shutil.ignore_patterns("partition_1.log"))

    backup = tmp_path / "backup"
    assert "partition_1.log is missing" in run(aklight, "backup", backup, f"--dir={copy}", fails=True)
    error = run(aklight, "restore", backup, f"--dir={broker.data_dir}", "--replace", "--yes", fails=True)
    assert "nothing was changed" in error
    assert len(broker.cluster.start()[1].records("logs")) == 2


def test_a_corrupt_index_is_downloaded_again(tiered):
    broker, directory = tiered
    for corrupt in (lambda path: path.write_bytes(path.read_bytes()[::-1]), lambda path: path.unlink()):
        broker.stop()
        corrupt(min(directory.glob("*.base")))
        broker.cluster.start()
        wait_for(lambda: not broker.request("FETCH|logs|0").startswith("ERR|unavailable"))
        assert broker.request("FETCH|logs|0").startswith("MESSAGE")
        assert len(broker.records("logs")) == 30


def test_a_lost_marker_is_not_an_abort(start_cluster):
    cluster = start_cluster(1, auth=True, kafka=True)
    broker = cluster[1]
    [partition] = cluster.add_stream("credit", "credit")
    producer = kafka_clients.transactional_producer(cluster, "bank")
    for number in range(5):
        kafka_clients.begin(producer, "credit", str(number)).commit_transaction()
    wait_for(lambda: len(broker.records("credit")) == 5)
    broker.kill()

    segment = min(broker.data_dir.glob(f"partition_{partition['id']}.log/0*.log"))
    content = bytearray(segment.read_bytes())
    commits = list(re.finditer(rb'"committed":\[\d+', content))
    third = list(dict.fromkeys(commit[0] for commit in commits))[2]
    for commit in [commit for commit in commits if commit[0] == third]:
        content[commit.start()] ^= 1
    segment.write_bytes(content)

    cluster.start()
    assert "outcome of a transaction" in broker.request(f"FETCH|credit|2|{partition['id']}|10|0")
    assert broker.listing(f"FETCH|credit|0|{partition['id']}|10|0")[-1] == f"END|2|{partition['id']}:2"
    assert broker.listing(f"FETCH|credit|3|{partition['id']}|10|0")[-1].startswith("END|2|")


def fail_one(connection, queue):
    """Receives a message and returns it as failed. Returns whether there was one."""
    *tasks, _ = connection.listing(f"RECEIVE|{queue}|1|0|1000")
    for task in tasks:
        connection.request(f"RETURN|{queue}|{task.split('|')[2]}|0|failed")
    return bool(tasks)


@pytest.mark.parametrize("source", ["cluster", "directory"])
def test_a_backup_has_each_message_that_is_moving_between_queues(
    start_cluster, other_processes, aklight, tmp_path, source
):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    # Each queue has its dead letters in the other partition.
    routes = {"a": "b", "d": "c"}
    count = 300
    with broker.connect() as connection:
        for queue, dead in routes.items():
            cluster.admin("queue", "create", queue, "--attempts=1")
            broker.http(f"/messages/queues/{queue}", json={"dead_letter_queue": dead}, method="PATCH")
            connection.send(*(f"PRODUCE|$queue/{queue}||{number}" for number in range(count)))
            assert all(connection.receive().startswith("ACK") for _ in range(count))

    def fail_all(broker, queue):
        with broker.connect() as connection:
            while fail_one(connection, queue):
                pass

    workers = [threading.Thread(target=fail_all, args=(broker, queue)) for queue in routes]
    for worker in workers:
        worker.start()
    wait_for(lambda: broker.records("$queue/b"))
    copy = Cluster(other_processes, aklight, auth=True)
    if source == "cluster":
        cluster.admin("backup", "--cluster", tmp_path / "backup")
        run(aklight, "restore", tmp_path / "backup", f"--dir={copy[1].data_dir}", "--node-id=1")
    else:
        run(aklight, "backup", tmp_path / "backup", f"--dir={broker.data_dir}")
        run(aklight, "restore", tmp_path / "backup", f"--dir={copy[1].data_dir}")
    for worker in workers:
        worker.join()

    restored = copy.start()[1]
    for queue, dead in routes.items():
        fail_all(restored, queue)
        wait_for(
            lambda: sorted(int(record.payload) for record in restored.records(f"$queue/{dead}")) == [*range(count)]
        )
