"""Tests the agent's collector of logs with real containers, and a key that may only write the topics of its host."""

import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest
from playwright.sync_api import expect

from support import run, wait_for
from support.browser import open_page
from support.engine_proxy import EngineProxy
from support.logs import search, stdout, texts

PREFIX = f"aklight-logs-{os.getpid()}"
IMAGE = "debian:bookworm-slim"
# Prints 20 numbered lines a second, every third to stderr. `docker stop` ends it at once.
COUNTER = r"""$| = 1; $SIG{TERM} = sub { exit };
    while (++$n) { print { $n % 3 ? STDOUT : STDERR } "$ENV{HOSTNAME} line $n\n"; select undef, undef, undef, 0.05 }"""
END_MARK = "The last lines may be missing, because the container was removed as soon as it had stopped"


def full_name(name):
    return f"{PREFIX}-{name}"


def start_container(name, script, *flags, shell=("sh", "-c")):
    run("docker", "run", "--detach", "--network=none", f"--name={full_name(name)}", *flags, IMAGE, *shell, script)


def start_counter(name, *flags):
    start_container(name, COUNTER, *flags, shell=("perl", "-e"))


def print_line(name, text):
    run("docker", "exec", full_name(name), "sh", "-c", f"echo {text} >/proc/1/fd/1")


def printed(name):
    """Returns the lines that the engine has of a container, in the order of their numbers."""
    output = subprocess.run(["docker", "logs", full_name(name)], capture_output=True, text=True, check=True)
    return {"stdout": output.stdout.splitlines(), "stderr": output.stderr.splitlines()}


def log_file(name):
    return Path(run("docker", "inspect", "--format={{.LogPath}}", full_name(name)).strip())


def stored(broker, name, stream="+", **query):
    return search(broker, match=f"$logs/docker/nas/{full_name(name)}/{stream}", **query)


def stored_texts(broker, name, stream="+", **query):
    return [record["payload"] for record in stored(broker, name, stream, **query)]


def is_mark(record):
    return "skipped" in dict(record["headers"])


def stored_lines(broker, name, stream="+"):
    return [record["payload"] for record in stored(broker, name, stream) if not is_mark(record)]


def wait_until_following(broker):
    start_container("earlier", "echo read")
    wait_for(lambda: stored(broker, "earlier"))


def is_removed(name):
    return not run("docker", "ps", "--all", "--quiet", f"--filter=name={full_name(name)}")


def omits_last_lines():
    """Returns whether the engine may end a response before the last lines of a container that stops."""
    return int(run("docker", "version", "--format={{.Server.Version}}").split(".")[0]) < 23


def has_unread_input(broker, client_pid):
    """Returns whether a process has sent bytes that the broker has not read."""
    clients = run("ss", "--tcp", "--numeric", "--processes", "dst", broker.address).splitlines()
    addresses = [line.split()[3] for line in clients if f"pid={client_pid}," in line]
    sockets = [line.split() for line in run("ss", "--tcp", "--numeric", "src", broker.address).splitlines()]
    return any(peer in addresses and queued != "0" for _, queued, _, _, peer, *_ in sockets)


def has_half_closed_connection(broker):
    return "CLOSE-WAIT" in run("ss", "--tcp", "--numeric", "src", broker.address)


class Agent:
    def __init__(self, cluster, *flags, brokers=None):
        self.cluster = cluster
        self.key = cluster.key_with("nas", "host nas")
        self.flags = [f"--spool-dir={cluster.directory}/spool", "--id=nas", *flags]
        self.start(brokers)

    def start(self, brokers=None):
        command = [self.cluster.program, "producer", f"--include={PREFIX}-*", *self.flags]
        command.append(f"--brokers={brokers or self.cluster.addresses}")
        self.process = self.cluster.processes.start("producer", *command, env={"AKLIGHT_KEY": self.key})
        wait_for(lambda: "watching" in self.process.output())

    def collector(self):
        return int(wait_for(lambda: run("pgrep", "--parent", self.process.pid, "log_collector")))

    def kill_collector(self):
        killed = self.collector()
        os.kill(killed, signal.SIGKILL)
        wait_for(lambda: self.collector() != killed)


@pytest.fixture(autouse=True)
def remove_containers():
    yield
    containers = run("docker", "ps", "--all", "--quiet", f"--filter=name={PREFIX}-").split()
    run("docker", "rm", "--force", *containers, check=False)


@pytest.fixture
def proxy():
    # The path of a socket must be shorter than those in `tmp_path`.
    with tempfile.TemporaryDirectory() as directory, EngineProxy(f"{directory}/docker.sock") as proxy:
        yield proxy


def test_each_line_is_stored_once_and_in_order_despite_failures(start_cluster):
    cluster = start_cluster(3, auth=True)
    agent = Agent(cluster)
    # Each file has the lines of a few seconds.
    rotation = ["--log-opt=max-size=8k", "--log-opt=max-file=200"]
    drivers = {f"c{number}": ["json-file", "local"][number % 2] for number in range(20)}
    for name, driver in drivers.items():
        start_counter(name, f"--log-driver={driver}", *rotation)
    expected = {name: {"stdout": [], "stderr": []} for name in drivers}

    def stop(*names):
        run("docker", "stop", *map(full_name, names))
        for name in names:
            for stream, lines in printed(name).items():
                expected[name][stream] += lines

    def wait_for_new_lines(broker):
        since_ms = int(time.time() * 1000)
        for name in drivers:
            wait_for(lambda: stored(broker, name, start=since_ms), what=f"{name} has new lines")

    wait_for_new_lines(cluster[1])
    (partition,) = cluster[1].http("/streams/log-lines").json()["partitions"]
    leader = cluster[1].leader(partition["id"])
    survivor = next(broker for broker in cluster if broker is not cluster[leader])
    cluster[leader].kill()
    agent.kill_collector()
    wait_for_new_lines(survivor)

    # No majority is left. Files are rotated meanwhile, and containers are replaced.
    survivor.kill()
    for name in ["c0", "c1"]:
        stop(name)
        run("docker", "rm", full_name(name))
        start_counter(name, f"--log-driver={drivers[name]}", *rotation)
    wait_for(lambda: len(printed("c1")["stdout"]) > 100)
    survivor.start()
    cluster[leader].start()
    wait_for_new_lines(survivor)

    # These lines are printed while no agent runs.
    agent.process.kill()
    run("docker", "restart", full_name("c2"))
    stop(*drivers)
    agent.start()

    for name, streams in expected.items():
        for stream, lines in streams.items():
            wait_for(lambda: len(stored_lines(survivor, name, stream)) >= len(lines), what=f"the last line of {name}")
            assert stored_lines(survivor, name, stream) == lines, (name, stream)

        marks = [record["payload"] for record in stored(survivor, name) if is_mark(record)]
        is_end_unknown = name in ["c0", "c1"] and omits_last_lines()
        assert marks == [] or (is_end_unknown and marks == [END_MARK]), name


def test_all_forms_of_output_are_stored(start_cluster):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    start_container("before", "echo ERROR printed before the agent started; echo 'open http://a/#login=x.y-z now'")
    agent = Agent(cluster)
    wait_for(lambda: stored_texts(broker, "before") == ["ERROR printed before the agent started", "open http://a/ now"])

    long_lines = r'print "a" x 40000, "\n", "b" x 300000, "\n", "\n", "\e[31m|\\ \xc3\xa4\n", "no break"'
    forms = {"json": ["--log-driver=json-file"], "local": ["--log-driver=local"], "terminal": ["--tty"]}
    for name, flags in forms.items():
        start_container(name, long_lines, *flags, shell=("perl", "-e"))
    start_container("private", "echo swordfish; sleep 1; exit 3", "--label=aklight.logs=false")
    start_container("none", "echo lost; sleep 600", "--log-driver=none")
    start_container("own", "echo FIRING", "--label=aklight.alert.log=off")

    for name in forms:
        wait_for(lambda: "no break" in stored_texts(broker, name), what=name)
        assert stored_texts(broker, name) == ["a" * 40000, "b" * 262144, "", "\x1b[31m|\\ ä", "no break"], name
        assert dict(stored(broker, name)[1]["headers"])["truncated"] == str(300000 - 262144)
    assert "own" in dict(wait_for(lambda: stored(broker, "own"))[0]["headers"])
    events = f"events/docker/nas/{full_name('private')}"
    wait_for(lambda: search(broker, match=events, contains='"die"'))
    assert not stored(broker, "private") and not search(broker, match="#", contains="swordfish")
    assert agent.process.output().count(f"the lines of {full_name('none')} are not stored") == 1

    for metric, count in {"log_lines_total": 2, "log_errors_total": 1, "log_skipped_lines_total": 0}.items():
        wait_for(lambda: broker.values(f'{metric}{{name="{full_name("before")}"}} == {count}'), what=metric)

    assert search(broker, match="history/#", contains='"die"')
    cluster.admin("stream", "delete-records", "history", "--yes")
    assert not search(broker, match="history/#", contains='"die"')

    # The agent notes its progress before it reports the counters.
    cluster.admin("stream", "delete-records", "log-lines", "--yes")
    agent.kill_collector()
    run("docker", "start", "--attach", full_name("before"))
    wait_for(lambda: stored(broker, "before", contains="open"))
    assert len(stored(broker, "before")) == 2


def test_only_the_notification_of_a_crash_has_its_last_lines(start_cluster, webhook, context):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    Agent(cluster)
    cluster.start_consumer(f"{webhook.url}/hook", "--group-wait=5s")
    start_container("running", "echo started; sleep 600", "--stop-timeout=0")
    wait_for(lambda: stored(broker, "running"))

    # The alert of the label comes first in the notification.
    labels = ["--label=aklight.alert.log=^started", "--label=aklight.alert.severity=critical"]
    script = r"echo started; sleep 3; seq 2000; printf '\033[31mfatal:\033[0m hunter2\n\n'; exit 3"
    start_container("crash", script, *labels)
    (text,) = wait_for(lambda: [text for text in webhook.texts("hook") if "exit code 3" in text])
    assert "last log lines: 1999 / 2000 / fatal: hunter2" in text, text

    for pattern in ("alerts/#", "events/#", "history/#"):
        wait_for(lambda: search(broker, match=pattern, contains=full_name("crash")), what=pattern)
    assert not search(broker, match="#", contains="hunter2")

    link = re.search(r"http\S+", cluster.admin("users", "login-link", f"--public-url={broker.url}"))[0]
    page = open_page(context, link)
    page.locator(".containers").get_by_role("link", name=full_name("crash")).click()
    page.get_by_role("link", name="Last log lines").click()
    expect(page).to_have_url(re.compile("#/logs"))
    expect(page.get_by_text("hunter2")).to_be_in_viewport()


def test_a_renamed_container_and_a_corrupt_file_repeat_no_line(start_cluster):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    agent = Agent(cluster)
    start_container("web", "echo old; sleep 600")
    start_container("corrupt", "echo started; echo $(date +%N); exec sleep 600", "--stop-timeout=0")
    wait_for(lambda: stored_texts(broker, "web") and len(stored(broker, "corrupt")) == 2)

    run("docker", "rename", full_name("web"), full_name("former"))
    start_container("web", "echo new; sleep 600")
    wait_for(lambda: stored_texts(broker, "web") == ["old", "new"] and stored_texts(broker, "former"))

    # A power failure leaves zeros in the file, at which the engine stops reading.
    agent.process.stop()
    run("docker", "stop", full_name("corrupt"))
    with log_file("corrupt").open("ab") as file:
        file.write(b"\0" * 100 + b"\n")
    run("docker", "start", full_name("corrupt"))
    wait_for(lambda: len(log_file("corrupt").read_bytes().splitlines()) == 5)
    run("docker", "stop", full_name("corrupt"))
    agent.start()

    wait_for(lambda: len(stored(broker, "corrupt")) == 5)
    assert stored_texts(broker, "corrupt")[::3] == ["started", "started"]
    assert dict(stored(broker, "corrupt")[2]["headers"])["skipped"] == "unknown"
    assert stored_texts(broker, "former") == [f"The container was renamed from {full_name('web')}"]
    assert stored_texts(broker, "web") == ["old", "new"]


def test_a_restart_repeats_and_drops_no_line_of_an_unusual_log(start_cluster):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    cluster.add_stream("warnings", f"$logs/docker/+/{full_name('split')}/stderr")

    # The clock was set back by 30 seconds after the 50th line.
    start_container("clock", "true")
    run("docker", "wait", full_name("clock"))
    start = time.time() - 600
    with log_file("clock").open("w") as file:
        for number in range(1, 61):
            printed_at = datetime.fromtimestamp(start + number - (30.5 if number > 50 else 0), UTC)
            print(json.dumps({"log": f"{number}\n", "stream": "stdout", "time": printed_at.isoformat()}), file=file)

    agent = Agent(cluster)
    start_container("split", "echo warning >&2; sleep 0.1; seq 3")
    start_container("prompt", "echo first; printf 'prompt> '", "--tty")
    expected = {
        "clock": [str(number) for number in range(1, 61)],
        "split": ["warning", "1", "2", "3"],
        "prompt": ["first", "prompt> "],
    }

    def has_expected_lines():
        for name, lines in expected.items():
            assert sorted(stored_texts(broker, name)) == sorted(lines), name
        return True

    wait_for(has_expected_lines)
    agent.process.stop()
    with log_file("clock").open("a") as file:
        print(json.dumps({"log": "61\n", "stream": "stdout", "time": datetime.now(UTC).isoformat()}), file=file)
    for name in ["split", "prompt"]:
        run("docker", "start", "--attach", full_name(name))
        expected[name] *= 2
    expected["clock"].append("61")
    agent.start()

    wait_for(has_expected_lines)
    assert stored_texts(broker, "clock") == expected["clock"]


def test_the_lines_that_an_outage_and_a_removal_have_lost_are_marked(start_cluster):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    Agent(cluster)
    broker.stop()
    script = r'$| = 1; for (1..9000) { print "$_ ", "x" x 200, "\n"; select undef, undef, undef, 0.0005 }'
    start_container("gone", script, "--log-opt=max-size=200k", "--log-opt=max-file=50", shell=("perl", "-e"))
    run("docker", "wait", full_name("gone"))
    run("docker", "rm", full_name("gone"))
    broker.start()
    cluster.wait_until_ready()

    # On a busy host, the collector may not have filled its queue before the broker is back, and then loses nothing.
    def is_complete():
        return [int(line.split()[0]) for line in stored_lines(broker, "gone")] == list(range(1, 9001))

    wait_for(lambda: stored(broker, "gone", regex="(?i)lines may be missing.*removed before") or is_complete())
    assert stored_texts(broker, "gone")[0].startswith("1 x")


def test_a_container_that_is_removed_before_its_log_is_requested_is_marked(start_cluster):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    agent = Agent(cluster)
    wait_until_following(broker)

    collector = agent.collector()
    os.kill(collector, signal.SIGSTOP)
    run("docker", "run", "--rm", "--network=none", f"--name={full_name('job')}", IMAGE, "echo", "unread")
    run("docker", "run", "--rm", "--network=none", f"--name={full_name('never')}", IMAGE, "/missing", check=False)
    os.kill(collector, signal.SIGCONT)

    start_container("later", "echo read")
    wait_for(lambda: stored(broker, "job") and stored(broker, "later"))
    (mark,) = stored(broker, "job")
    assert "removed before" in mark["payload"] and dict(mark["headers"])["skipped"] == "unknown"
    assert not stored(broker, "never")


def test_the_log_of_a_container_with_rm_is_not_requested_after_its_exit(start_cluster, proxy):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    Agent(cluster, f"--docker-host={proxy.address}")
    wait_until_following(broker)

    expected = []
    for number in range(3):
        start_container("job", f"echo run {number}; exec sleep 600", "--rm", "--stop-timeout=0")
        container_id = run("docker", "inspect", "--format={{.Id}}", full_name("job")).strip()
        expected.append(f"run {number}")
        wait_for(lambda: stored_texts(broker, "job") == expected)

        run("docker", "stop", full_name("job"))
        wait_for(lambda: is_removed("job"))
        if omits_last_lines():
            expected.append(END_MARK)
        wait_for(lambda: stored_texts(broker, "job") == expected)
        # Such a request can make Docker fail to remove the container.
        assert len([path for path in proxy.paths if container_id in path and "follow=true" in path]) == 1


def test_the_log_of_a_container_that_exits_at_once_is_requested_before_it_has_started(start_cluster, proxy):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    Agent(cluster, f"--docker-host={proxy.address}")
    wait_until_following(broker)

    proxy.replace = lambda path, chunk: b"" if b'"Action":"start"' in chunk else chunk
    names = [f"job{number}" for number in range(5)]
    for name in names:
        start_container(name, "echo ran", "--rm")
    # On an overloaded host, the collector can be slower than the start of a single container.
    wait_for(lambda: any(stored_lines(broker, name) == ["ran"] for name in names))


def test_a_restart_of_a_container_with_rm_is_no_removal(start_cluster, proxy):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    Agent(cluster, f"--docker-host={proxy.address}")
    wait_until_following(broker)

    # The collector inspects `slow` during the restart, while Docker 20.10 denies that it has `--rm`.
    for name, shutdown in {"quick": "exit", "slow": "seq 20; sleep 2; exit"}.items():
        start_container(name, f"trap '{shutdown}' TERM; echo up; while :; do sleep 0.1; done", "--rm")
        container_id = run("docker", "inspect", "--format={{.Id}}", full_name(name)).strip()
        wait_for(lambda: stored(broker, name))
        run("docker", "restart", full_name(name))
        wait_for(lambda: len(stored(broker, name, contains="up")) == 2)
        assert not any(map(is_mark, stored(broker, name)))

        proxy.paths.clear()
        run("docker", "kill", full_name(name))
        wait_for(lambda: is_removed(name))
        assert not [path for path in proxy.paths if container_id in path and "follow=true" in path]


def test_a_container_that_is_renamed_before_its_start_has_no_line_under_its_first_name(start_cluster, proxy):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    Agent(cluster, f"--docker-host={proxy.address}", f"--exclude={full_name('secret')}")
    wait_until_following(broker)

    # Compose recreates containers like this. Their lines can arrive before the event of the start.
    proxy.replace = lambda path, chunk: b"" if b'"Action":"start"' in chunk else chunk
    for name in ["secret", "web"]:
        run("docker", "create", "--network=none", f"--name={full_name('temporary')}", IMAGE, "echo", name)
        run("docker", "rename", full_name("temporary"), full_name(name))
        run("docker", "start", "--attach", full_name(name))

    wait_for(lambda: search(broker, match="$logs/#", contains="web"))
    assert stored_texts(broker, "web") == ["web"]
    assert not search(broker, match="$logs/#", contains="secret")


def test_a_container_that_is_removed_while_no_agent_runs_is_marked(start_cluster):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    agent = Agent(cluster)
    start_container("exited", "echo complete")
    run("docker", "wait", full_name("exited"))
    start_container("web", "echo old; exec sleep 600")
    wait_for(lambda: stored(broker, "exited") and stored(broker, "web"))

    unfinished = cluster.directory / "spool/log-containers"
    wait_for(lambda: [log["name"] for log in json.loads(unfinished.read_text())] == [full_name("web")])
    agent.process.kill()
    run("docker", "rm", "--force", full_name("exited"), full_name("web"))
    start_container("web", "echo new; exec sleep 600")
    agent.start()

    wait_for(lambda: "new" in stored_texts(broker, "web"))
    old, mark, new = stored(broker, "web")
    assert [old["payload"], dict(mark["headers"])["skipped"], new["payload"]] == ["old", "unknown", "new"]
    assert stored_texts(broker, "exited") == ["complete"]


def test_a_last_line_without_a_line_break_is_stored(start_cluster):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    Agent(cluster)

    # Docker 20.10 usually ends the response before such a line.
    names = [f"job{number}" for number in range(5)]
    for name in names:
        start_container(name, "sleep 2; printf only")
    for name in names:
        wait_for(lambda: stored_texts(broker, name) == ["only"], what=name)


def test_a_batch_that_a_broker_gets_after_the_collector_was_killed_is_stored_once(start_cluster):
    cluster = start_cluster(3, auth=True)
    frozen, leader = cluster[1], cluster[2]
    agent = Agent(cluster, brokers=frozen.address)
    start_container("web", "echo 1; exec sleep 600")
    wait_for(lambda: stored_texts(leader, "web") == ["1"])
    (partition,) = leader.http("/streams/log-lines").json()["partitions"]
    wait_for(lambda: cluster.admin("cluster", "transfer-leader", partition["id"], leader.id))

    # The batch waits in the socket of the frozen broker.
    os.kill(frozen.process.pid, signal.SIGSTOP)
    print_line("web", 2)
    collector = agent.collector()
    wait_for(lambda: has_unread_input(frozen, collector))
    agent.process.kill()
    agent.start(brokers=leader.address)
    print_line("web", 3)
    wait_for(lambda: "3" in stored_texts(leader, "web"))

    os.kill(frozen.process.pid, signal.SIGCONT)
    wait_for(lambda: "3" in stored_texts(frozen, "web") and not has_half_closed_connection(frozen))
    print_line("web", 4)
    wait_for(lambda: "4" in stored_texts(leader, "web"))
    assert stored_texts(leader, "web") == ["1", "2", "3", "4"]


def test_a_pending_batch_does_not_hide_the_lines_that_a_restore_has_lost(start_cluster, tmp_path):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    agent = Agent(cluster)
    start_container("web", "echo 1; exec sleep 600")
    wait_for(lambda: stored(broker, "web"))
    broker.stop()
    backup = shutil.copytree(broker.data_dir, tmp_path / "backup")

    broker.start()
    print_line("web", 2)
    pending = cluster.directory / "spool/log-batch"
    wait_for(lambda: stored_texts(broker, "web") == ["1", "2"] and not pending.exists())
    broker.stop()
    print_line("web", 3)
    wait_for(pending.exists)
    agent.process.kill()

    shutil.rmtree(broker.data_dir)
    backup.rename(broker.data_dir)
    broker.start()
    agent.start()
    wait_for(lambda: "3" in stored_texts(broker, "web"))
    assert stored_texts(broker, "web") == ["1", "2", "3"]


def test_a_burst_that_fills_several_small_files_has_no_unmarked_gap(start_cluster):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    Agent(cluster)
    script = r'$| = 1; print "0\n"; sleep 1 until -e "/go"; print "$_ ", "x" x 200, "\n" for 1..9000; sleep 600'
    start_container("burst", script, "--log-opt=max-size=100k", "--log-opt=max-file=100", shell=("perl", "-e"))
    wait_for(lambda: stored(broker, "burst"))

    run("docker", "exec", full_name("burst"), "touch", "/go")
    wait_for(lambda: stored(broker, "burst", contains="9000 x"))
    numbers = [text.split()[0] for text in stored_texts(broker, "burst")]
    pairs = [pair for pair in itertools.pairwise(numbers) if all(map(str.isdigit, pair))]
    assert [(first, second) for first, second in pairs if int(second) != int(first) + 1] == []


@pytest.mark.parametrize("max_size", ["1m", "10m"])
def test_lines_that_docker_omits_while_it_follows_are_noticed(start_cluster, proxy, max_size):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    # The agent cannot know how full the file of an earlier container is.
    start_container("web", "echo before; exec sleep 600", f"--log-opt=max-size={max_size}", "--stop-timeout=0")
    Agent(cluster, f"--docker-host={proxy.address}")
    wait_for(lambda: stored(broker, "web"))

    # The first response has the whole log, and later ones a tail.
    proxy.replace = lambda path, chunk: b"" if path.endswith("follow=true") and b"omitted" in chunk else chunk
    print_line("web", "$(sleep 0.1)omitted >/proc/1/fd/1; echo after")
    wait_for(lambda: "after" in stored_texts(broker, "web"))
    run("docker", "stop", full_name("web"))

    if max_size == "1m":
        assert stored_texts(broker, "web") == ["before", "omitted", "after"]
    else:
        # Only a flood above the rate limit fills such a file so quickly, so a mark is enough.
        wait_for(lambda: stored(broker, "web", regex="^omitted$|Docker has skipped a file"))


def test_lines_that_docker_omits_before_a_burst_are_marked_while_it_lasts(start_cluster, proxy):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    start_container("web", "echo before; exec sleep 600", "--log-opt=max-size=10m")
    Agent(cluster, f"--docker-host={proxy.address}")
    wait_for(lambda: stored(broker, "web"))

    proxy.replace = lambda path, chunk: b"" if path.endswith("follow=true") and b"omitted" in chunk else chunk
    run("docker", "exec", full_name("web"), "sh", "-c", "{ sleep 0.1; echo omitted; seq 200; } >/proc/1/fd/1")
    wait_for(lambda: "200" in stored_texts(broker, "web"))
    texts = stored_texts(broker, "web")
    assert any(text == "omitted" or "Docker has skipped a file" in text for text in texts[: texts.index("200")])


def test_a_long_line_whose_end_docker_omits_while_it_follows_is_read_again(start_cluster, proxy):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    start_container("web", "echo before; exec sleep 600", "--log-opt=max-size=10m")
    Agent(cluster, f"--docker-host={proxy.address}")
    wait_for(lambda: stored(broker, "web"))

    proxy.replace = lambda path, chunk: b"" if path.endswith("follow=true") and b"end" in chunk else chunk
    run("docker", "exec", full_name("web"), "sh", "-c", r"printf '%20000s\nafter\n' end >/proc/1/fd/1")
    wait_for(lambda: "after" in stored_texts(broker, "web"))
    assert stored_texts(broker, "web") == ["before", "end".rjust(20000), "after"]


def test_a_read_error_that_does_not_recur_drops_no_line(start_cluster, proxy):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    Agent(cluster, f"--docker-host={proxy.address}")
    wait_until_following(broker)

    def fail_once(path, chunk):
        # The first byte of a frame is its stream, and 3 is that of errors.
        is_first_response = path.endswith("follow=true") and b" 100\n" in chunk
        return b"\3" + chunk[1:] if is_first_response else chunk

    proxy.replace = fail_once
    script = r'$| = 1; for (1..2000) { print "$_\n"; select undef, undef, undef, 0.001 }'
    start_container("web", script, shell=("perl", "-e"))
    wait_for(lambda: "2000" in stored_texts(broker, "web"))
    assert stored_texts(broker, "web") == [str(number) for number in range(1, 2001)]


@pytest.mark.exclusive
def test_a_flood_is_counted_and_delays_no_sample_alert_or_other_line(start_cluster, webhook):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    agent = Agent(cluster, "--log-rate-limit=100")
    cluster.start_consumer(f"{webhook.url}/hook")
    broker.http("/settings/rules/panic", json={"lines": "panic"}, method="PUT")

    start_container("counted", "seq 50000")
    wait_for(lambda: broker.values(f'log_lines_total{{name="{full_name("counted")}"}} == 50000'))

    # The counters can arrive before the last lines and marks.
    def count_skipped():
        skipped = [int(dict(record["headers"]).get("skipped", 0)) for record in stored(broker, "counted")]
        return skipped.count(0) + sum(skipped) == 50000 and sum(skipped)

    skipped = wait_for(count_skipped)
    assert 45000 < skipped <= 49000
    assert broker.values(f'log_skipped_lines_total{{name="{full_name("counted")}"}} == {skipped}')

    start_container("flood", "exec yes", "--log-opt=max-size=50m", "--log-opt=max-file=2")
    wait_for(lambda: stored(broker, "flood", contains="Skipped lines"))
    flooding_ms = int(time.time() * 1000)
    start_container("quiet", "echo panic: no disk; sleep 600")
    wait_for(lambda: texts(broker, match=stdout(full_name("quiet"))))
    wait_for(lambda: [text for text in webhook.texts("hook") if "panic: no disk" in text])

    def samples():
        records = search(broker, match="metrics/docker/nas/cpu", start=flooding_ms)
        return [record["payload"] for record in records]

    wait_for(lambda: len(samples()) >= 5)
    assert not [sample for sample in samples() if "late" in sample]
    status = Path(f"/proc/{agent.collector()}/status").read_text()
    assert int(status.split("RssAnon:")[1].split()[0]) < 20_000


class Podman:
    """An engine with a storage of its own, which runs one container called `web`."""

    def __init__(self, processes, directory):
        self.command = ["podman", f"--root={directory}/storage", "--storage-driver=vfs", "--cgroup-manager=cgroupfs"]
        self.command.append("--events-backend=file")
        self.address = f"unix://{directory}/podman.sock"

        start_container("image", "true")
        run("docker", "export", f"--output={directory}/image.tar", full_name("image"))
        run(*self.command, "import", directory / "image.tar", "local/debian")
        processes.start("podman", *self.command, "system", "service", "--time=0", self.address)

    def start(self, perl_script):
        flags = ["--network=none", "--ulimit=nofile=1024", "--ulimit=nproc=1024", "--log-driver=k8s-file"]
        flags += ["--detach", f"--name={full_name('web')}"]
        run(*self.command, "run", *flags, "local/debian", "perl", "-e", f"$| = 1; {perl_script}")

    def control(self, *arguments):
        return run(*self.command, *arguments, full_name("web"))


@pytest.fixture
def podman(processes, tmp_path, monkeypatch):
    # Podman fails if this directory has no config.json.
    monkeypatch.delenv("DOCKER_CONFIG", raising=False)
    engine = Podman(processes, tmp_path)
    yield engine
    engine.control("rm", "--force", "--time=0")


@pytest.mark.full
def test_the_lines_of_podman_are_stored_once_although_their_times_repeat(start_cluster, podman):
    cluster = start_cluster(1, auth=True)
    agent = Agent(cluster, f"--docker-host={podman.address}")
    # At this rate, some lines are printed while Podman begins its response to the restarted collector.
    podman.start(
        r'for (1..4000) { print "same\nline $_\n"; select undef, undef, undef, 0.003 } print "x" x 40000, "\n"'
    )

    wait_for(lambda: stored(cluster[1], "web", contains="line 1000"))
    agent.kill_collector()
    wait_for(lambda: stored(cluster[1], "web", contains="xxx"))
    expected = [text for number in range(1, 4001) for text in ("same", f"line {number}")]
    assert stored_texts(cluster[1], "web") == [*expected, "x" * 40000]


@pytest.mark.full
def test_the_end_of_a_long_log_of_podman_is_stored_although_no_agent_has_seen_its_container_stop(start_cluster, podman):
    podman.start(r'$SIG{USR1} = sub { print "last\n"; exit }; print "old\n" x 100000; print "new\n" while sleep 1')
    wait_for(lambda: "new" in podman.control("logs", "--tail=1"))
    cluster = start_cluster(1, auth=True)
    agent = Agent(cluster, f"--docker-host={podman.address}")
    wait_for(lambda: stored(cluster[1], "web", contains="new"), timeout=120)

    agent.process.stop()
    podman.control("kill", "--signal=USR1")
    podman.control("wait")
    agent.start()
    wait_for(lambda: stored(cluster[1], "web", contains="last"), timeout=120)
