"""Injects five faults into deploy/single.yml, one after another, and checks the notifications that reach a webhook.

It uses the default timeouts, so it takes about twenty minutes, and runs only in the full tier. It needs root, a loop
device, strace and iptables. With `pytest -s`, it prints every fault and every notification with its time.
"""

import contextlib
import json
import os
import signal
import subprocess
import time

import pytest

from support import run, wait_for

pytestmark = [pytest.mark.full, pytest.mark.exclusive]

# The longest time from a fault to its notification, as docs/guides/alerts.md promises.
NOTIFICATION_TIMEOUT = 180
# The load and the other containers of the host that runs this test are not faults of AKLight.
RULES = '[[rule]]\nname = "cpu-high"\nenabled = false\n'


def report(text, when=None):
    print(time.strftime("%H:%M:%S", time.gmtime(when)), text, flush=True)


@pytest.fixture(scope="class")
def disk(tmp_path_factory):
    """A file system of 1 GiB for AKLight's data."""
    directory = tmp_path_factory.mktemp("disk")
    image = directory / "image"
    mount = directory / "mount"
    mount.mkdir()
    run("mkfs.ext4", "-q", "-m0", image, "1G")
    run("mount", "-o", "loop", image, mount)
    (mount / "lost+found").rmdir()
    yield mount
    run("umount", "--lazy", mount)
    image.unlink()


def pids(role):
    """Returns the ids of the processes that run `aklight ROLE` in the container."""
    rows = [line.split() for line in run("docker", "top", "aklight", "-o", "pid,args").splitlines()[1:]]
    return [int(row[0]) for row in rows if row[2:3] == [role]]


def exit_status(*command):
    """Runs a command in the container."""
    return subprocess.run(["docker", "exec", "aklight", *command], capture_output=True).returncode


def is_ready():
    return exit_status("aklight-health") == 0


@pytest.fixture(scope="class")
def notifications(disk, server, receiver, compose):
    """Starts AKLight. Returns a function that lists the notifications so far."""
    (server.directory / "deploy/own/rules.toml").write_text(RULES)
    settings = [
        "COMPOSE_PROJECT_NAME=aklight",
        f"AKLIGHT_WEBHOOK_URL=ntfy+{receiver.url}/faults",
        f"AKLIGHT_HEARTBEAT_URL={receiver.url}/heartbeat",
        "AKLIGHT_RULES=/etc/aklight/own/rules.toml",
        "AKLIGHT_INCLUDE=aklight",
        "AKLIGHT_DISK_INCLUDE=/",
    ]
    (server.directory / "deploy/.env").write_text("\n".join(settings))
    options = {"type": "none", "o": "bind", "device": str(disk)}
    volumes = {"data": {"name": "aklight-data", "driver_opts": options}}
    (server.directory / "deploy/disk.yml").write_text(json.dumps({"volumes": volumes}))
    server.run(f"{compose} -f deploy/single.yml -f deploy/disk.yml up -d --build", timeout=900)
    wait_for(lambda: receiver.texts("/heartbeat"))
    yield lambda: receiver.texts("/faults")
    for request in receiver.requests:
        if request.path == "/faults":
            report(request.text.replace("\n", " "), request.time)


@contextlib.contextmanager
def outage(name, notifications):
    """Yields a function that says whether the outage was reported. After the block, waits for the recovery."""
    wait_for(is_ready)
    before = len(notifications())

    def new_notifications(state):
        return [text for text in notifications()[before:] if state in text and "alerting-down" in text]

    def is_reported():
        if not new_notifications("FIRING"):
            return False
        assert not is_ready()
        assert exit_status("aklight", "doctor") != 0
        return True

    report(f"fault: {name}")
    yield is_reported
    report("fault removed")
    wait_for(lambda: new_notifications("RESOLVED"), NOTIFICATION_TIMEOUT)
    assert (len(new_notifications("FIRING")), len(new_notifications("RESOLVED"))) == (1, 1)
    assert not [text for text in notifications() if "container-unhealthy" in text]


class TestFaults:
    def test_the_broker_is_killed(self, notifications):
        # `aklight serve` restarts the broker at once, so one kill is no outage.
        def kill():
            for pid in pids("broker"):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

        with outage("kill -9 of each broker process", notifications) as is_reported:
            wait_for(lambda: kill() or is_reported(), NOTIFICATION_TIMEOUT)

    def test_the_disk_is_full(self, notifications, disk):
        with outage("full disk", notifications) as is_reported:
            assert "No space" in run("dd", "if=/dev/zero", f"of={disk}/filler", "bs=1M", fails=True)
            # Alerting works until the space that is preallocated for the stream `state` is used. Large batches are
            # refused while small ones still fit.
            produce = "base64 -w 4000 | timeout 10 aklight produce consumers/filler/notified/0"
            fill = f"for size in 12M 64K 300; do while head -c $size /dev/urandom | {produce}; do :; done; done"
            run("docker", "exec", "aklight", "timeout", "120", "sh", "-c", fill, check=False, timeout=180)
            wait_for(is_reported, NOTIFICATION_TIMEOUT)
            (disk / "filler").unlink()

    def test_an_fsync_fails(self, notifications):
        wait_for(is_ready)
        (broker,) = pids("broker")
        report("fault: EIO from fdatasync")
        command = ["strace", "-f", f"-p{broker}", "-etrace=fdatasync", "-einject=fdatasync:error=EIO:when=1"]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as strace:
            assert any("INJECTED" in line for line in strace.stderr)
            strace.terminate()
        wait_for(lambda: any("broker-disk-error" in text for text in notifications()), NOTIFICATION_TIMEOUT)
        wait_for(is_ready)

    def test_the_packets_of_the_consumer_are_dropped(self, notifications):
        iptables = ["nsenter", "--net", f"--target={pids('serve')[-1]}", "iptables"]
        rule = ["INPUT", "-i", "lo", "-p", "tcp", "--dport", "7000", "-j", "DROP"]
        with outage("packets to the broker are dropped", notifications) as is_reported:
            run(*iptables, "-I", *rule)
            wait_for(is_reported, NOTIFICATION_TIMEOUT)
            run(*iptables, "-D", *rule)

    def test_the_key_of_the_consumer_is_revoked(self, notifications, disk):
        assert exit_status("aklight", "keys", "remove", "consumer") == 1
        with outage("the consumer's key is revoked", notifications) as is_reported:
            # The broker would otherwise give the consumer its new key within seconds.
            run("chattr", "-R", "+i", disk / "keys/consumer")
            run("docker", "exec", "aklight", "aklight", "keys", "renew", "consumer")
            wait_for(is_reported, NOTIFICATION_TIMEOUT)
            run("chattr", "-R", "-i", disk / "keys/consumer")
