"""Compares the figures of a producer with those of the host's own tools. Mounting file systems needs root."""

import contextlib
import json
import os
import urllib.parse

import pytest

from support import Record, run, wait_for

KIB = 1 << 10
GIB = 1 << 30


@pytest.fixture
def start_producer(broker, processes, aklight):
    def start(*flags):
        own = [f"--brokers={broker.address}", "--id=here", f"--spool-dir={processes.directory}/spool"]
        return processes.start("producer", aklight, "producer", *own, *flags)

    return start


@pytest.fixture
def mount():
    """Returns a function that mounts a file system until the end of the test."""
    with contextlib.ExitStack() as stack:

        def mount(source, directory, *flags):
            directory.mkdir(parents=True, exist_ok=True)
            run("mount", *flags, source, directory)
            stack.callback(run, "umount", "--lazy", directory)

        yield mount


def newest(broker, topic):
    """Returns the newest payload of a topic below the producer's, or an empty one."""
    *lines, _ = broker.listing(f"LAST|metrics/docker/here/{topic}")
    return json.loads(Record.parse(lines[0]).payload) if lines else {}


def file_system(directory):
    return "disk/fs/" + urllib.parse.quote(str(directory), safe="")


def test_a_file_system_agrees_with_df_and_is_reported_when_it_becomes_read_only(
    broker, start_producer, mount, tmp_path
):
    written = tmp_path / "written"
    archive = tmp_path / "archive"
    for directory, options in [(written, "loop"), (archive, "loop,ro")]:
        run("mkfs.ext4", "-q", f"{directory}.image", "16M")
        mount(f"{directory}.image", directory, "-o", options)
    (written / "file").write_bytes(os.urandom(5000 * KIB))
    os.sync()
    start_producer("--docker=off")
    sample = wait_for(lambda: newest(broker, file_system(written)))
    used, available = map(int, run("df", "-B1", "--output=used,avail", written).split()[2:])
    assert (sample["bytes"], sample["limit_bytes"], sample["fs_read_only"]) == (used, used + available, 0)
    run("mount", "-o", "remount,ro", written)
    wait_for(lambda: newest(broker, file_system(written))["fs_read_only"] == 1)
    assert not newest(broker, file_system(archive))
    assert "has become read-only" in run(
        broker.cluster.program, "doctor", f"--brokers={broker.address}", f"--http={broker.url[7:]}", status=1
    )


def test_zfs_is_measured_by_its_pool_and_without_its_cache(broker, start_producer, mount, tmp_path):
    # This kernel may have no ZFS. A tmpfs has the figures of a dataset: its own data, and the pool's free space.
    root = tmp_path / "host"
    for directory, used in [("tank", 4), ("tank/media", 9600)]:
        mount("dataset", root / directory, "-t", "tmpfs", "-o", f"size={used + 400}k")
        (root / directory / "file").write_bytes(bytes(used * KIB))
    datasets = "2 1 0:2 / /tank rw - zfs tank rw\n3 2 0:3 / /tank/media rw - zfs tank/media rw\n"
    for name, text in {
        "etc/hostname": "nas\n",
        "proc/1/mountinfo": "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n" + datasets,
        "proc/meminfo": f"MemTotal: {32 * GIB // KIB} kB\nMemAvailable: {2 * GIB // KIB} kB\n",
        "proc/spl/kstat/zfs/arcstats": f"name type data\nc_min 4 {GIB}\nsize 4 {24 * GIB}\n",
    }.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    for name in ("stat", "diskstats"):
        (root / "proc" / name).symlink_to(f"/proc/{name}")
    start_producer("--docker=off", f"--host-root={root}")
    assert wait_for(lambda: newest(broker, file_system("/tank")))["value"] == pytest.approx(96, abs=0.1)
    assert wait_for(lambda: newest(broker, "memory"))["value"] == pytest.approx(21.9, abs=0.1)
    assert not newest(broker, file_system("/tank/media"))
    mounts = root / "proc/1/mountinfo"
    (tmp_path / "mountinfo").write_text(mounts.read_text().replace("rw - zfs tank/media rw", "ro - zfs tank/media ro"))
    (tmp_path / "mountinfo").replace(mounts)
    assert wait_for(lambda: newest(broker, file_system("/tank/media")))["fs_read_only"] == 1


@pytest.fixture
def pinned_container():
    name = f"aklight-e2e-pinned-{os.getpid()}"
    # A change of the host's networks would abort the requests of the browsers in other tests.
    flags = [f"--name={name}", "--cpuset-cpus=0", "--network=none"]
    run("docker", "run", "--detach", *flags, "debian:bookworm-slim", "sleep", "600")
    yield name
    run("docker", "rm", "--force", name)


def test_a_cpuset_limits_a_container(broker, start_producer, pinned_container):
    start_producer(f"--include={pinned_container}")
    assert wait_for(lambda: newest(broker, f"{pinned_container}/cpu"))["limit_cpus"] == 1


@pytest.mark.full
@pytest.mark.exclusive
def test_podman_is_found_beside_docker(broker, start_producer, pinned_container, processes, tmp_path, monkeypatch):
    # Podman fails if this directory has no config.json.
    monkeypatch.delenv("DOCKER_CONFIG", raising=False)
    podman = ["podman", f"--root={tmp_path}/storage", "--storage-driver=vfs", "--cgroup-manager=cgroupfs"]
    run("docker", "export", f"--output={tmp_path}/image.tar", pinned_container)
    run(*podman, "import", tmp_path / "image.tar", "local/debian")
    start_producer(f"--include={pinned_container}*")
    wait_for(lambda: newest(broker, f"{pinned_container}/state"))
    os.makedirs("/run/podman", exist_ok=True)
    service = processes.start("podman", *podman, "system", "service", "--time=0", "unix:///run/podman/podman.sock")
    limits = ["--network=none", "--memory=64m", "--ulimit=nofile=1024", "--ulimit=nproc=1024"]
    run(*podman, "run", "--detach", f"--name={pinned_container}", *limits, "local/debian", "sleep", "600")
    try:
        assert wait_for(lambda: newest(broker, f"{pinned_container}@podman/memory"))["limit_bytes"] == 64 << 20
        assert newest(broker, f"{pinned_container}/state")["state"] == "running"
    finally:
        run(*podman, "rm", "--force", "--time=0", pinned_container)
        service.stop()
