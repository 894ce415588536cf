"""Options and fixtures of the end-to-end tests, which run the built programs as real processes."""

import contextlib
import math
import os
import resource
import shutil
import sys
from pathlib import Path

import pytest

from support import ROOT, Cluster, Processes, run
from support.mqtt_client import MqttClient
from support.receiver import Receiver

pytest_plugins = ["support.docker", "support.browser", "support.systemd"]

# The process groups of all fixtures that are in use. The report of a failure shows their logs.
_active_processes = []


def pytest_addoption(parser):
    target = os.environ.get("CARGO_TARGET_DIR")
    option = parser.getgroup("aklight").addoption
    option(
        "--programs",
        type=Path,
        default=ROOT / (target or "target") / "debug",
        metavar="DIR",
        help="the directory of aklight and the other programs (default: target/debug)",
    )
    option(
        "--jobs-program",
        type=Path,
        default=ROOT / (target or "crates/jobs/target") / "debug/aklight-jobs",
        metavar="FILE",
        help="aklight-jobs (default: crates/jobs/target/debug/aklight-jobs)",
    )
    option("--scale", type=float, default=1, help="multiplies the sizes and durations of the tests marked `full`")
    option("--seed", type=int, help="the seed of generated requests and faults (default: random; 1 for OpenAPI)")
    option("--attack-port", choices=["line", "http", "peer", "kafka", "mqtt"], help="attack only this port")
    option(
        "--record-promql",
        action="store_true",
        help="write Prometheus's results to crates/promql/tests/it/expected_results.txt",
    )
    option("--write-fixtures", action="store_true", help="add this version to tests/fixtures/releases")
    option("--ageing-minutes", type=float, help="run test_ageing.py, with a load of this duration")
    option("--dashboard", type=Path, action="append", metavar="FILE", help="compare a Grafana dashboard's queries")
    for name, metavar, text in [
        ("--librdkafka", "DIR", "run the tests of confluentinc/librdkafka, after `make libs && make -C tests build`"),
        ("--paho", "DIR", "run the tests of a checkout of eclipse/paho.mqtt.testing"),
        ("--mqtt-conformance", "FILE", "run the program mqtt5-conformance of LabOverWire/mqtt-lib"),
    ]:
        option(name, type=Path, metavar=metavar, help=text)


def pytest_collection_modifyitems(config, items):
    """Deselects the tests whose input is supplied by an option that was not given."""
    deselected = [
        item for item in items if not all(config.getoption(mark.args[0]) for mark in item.iter_markers("needs_option"))
    ]
    config.hook.pytest_deselected(items=deselected)
    items[:] = [item for item in items if item not in deselected]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.failed:
        report.sections += [(f"logs in {group.directory}", group.log_tails()) for group in _active_processes]
    return report


@pytest.fixture(scope="session", autouse=True)
def environment():
    """Removes the caller's own settings, and makes `python` the interpreter that has the clients."""
    for name in [name for name in os.environ if name.startswith(("AKLIGHT_", "AWS_", "OTEL_", "COMPOSE_", "TWILIO_"))]:
        del os.environ[name]
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


@pytest.fixture(scope="session")
def programs(pytestconfig):
    """The directory of the programs under test."""
    directory = pytestconfig.getoption("programs").resolve()
    assert (directory / "aklight").exists(), f"{directory} has no aklight: build it, or pass --programs"
    return directory


@pytest.fixture(scope="session")
def aklight(programs):
    """The path of `aklight`."""
    return programs / "aklight"


@pytest.fixture(scope="session")
def agents_dir(programs):
    """The directory of the statically linked agents: that of `programs`, or else the one that `.ci/run` builds."""
    for prefix in (programs.parent, ROOT / "target/ci/agent"):
        if (prefix / "lib/aklight/agents").exists():
            return prefix / "lib/aklight/agents"
    pytest.fail("there is no static agent: run `.ci/run --call build_agent`")


@pytest.fixture(scope="session")
def program_prefix(tmp_path_factory, programs, agents_dir):
    """The programs under test, in a directory as deploy/build-programs leaves it."""
    prefix = tmp_path_factory.mktemp("prefix")
    shutil.copytree(agents_dir, prefix / "lib/aklight/agents")
    (prefix / "bin").mkdir()
    for name in ("aklight", "stress"):
        run("strip", "-o", prefix / "bin" / name, programs / name)
    architecture = run("dpkg", "--print-architecture").strip()
    (prefix / "bin/aklight-agent").symlink_to(f"../lib/aklight/agents/aklight-agent-linux-{architecture}")
    return prefix


@pytest.fixture(scope="session")
def jobs_program(pytestconfig):
    """The path of `aklight-jobs`."""
    program = pytestconfig.getoption("jobs_program").resolve()
    assert program.exists(), f"{program} does not exist: build it, or pass --jobs-program"
    return program


@pytest.fixture
def scaled(request):
    """Returns a function that applies `--scale` to a count or a duration, if the test is marked `full`."""
    scale = request.config.getoption("scale") if request.node.get_closest_marker("full") else 1
    return lambda size: math.ceil(size * scale)


@pytest.fixture(scope="session")
def open_files_limit():
    """Raises the limit on open files to its maximum, for this process and those that it starts, and returns it."""
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    return limit


@contextlib.contextmanager
def _process_group(directory):
    with Processes(directory) as group:
        _active_processes.append(group)
        yield group
        _active_processes.remove(group)


@pytest.fixture
def processes(tmp_path):
    """Starts background processes that log to `tmp_path`, and kills them after the test."""
    with _process_group(tmp_path) as group:
        yield group


@pytest.fixture(scope="module")
def module_processes(tmp_path_factory, request):
    """Like `processes`, for those that the tests of a module share."""
    with _process_group(tmp_path_factory.mktemp(request.path.stem)) as group:
        yield group


@pytest.fixture
def start_cluster(processes, aklight):
    """Starts the test's `Cluster`, as in `start_cluster(3, "--partitions=4", auth=True)`, and waits until it is ready.

    A cluster for a whole module is `Cluster(module_processes, aklight, ...).start()`.
    """
    return lambda *arguments, **options: Cluster(processes, aklight, *arguments, **options).start()


@pytest.fixture
def broker(start_cluster):
    """A single `Broker` without authentication."""
    return start_cluster()[1]


@pytest.fixture
def mqtt_client(processes):
    """Returns a function that creates an `MqttClient`. The clients are closed before the brokers are killed."""
    with contextlib.ExitStack() as stack:
        yield lambda *arguments, **options: stack.enter_context(contextlib.closing(MqttClient(*arguments, **options)))


@pytest.fixture
def webhook():
    """A `Receiver` on loopback."""
    with Receiver("127.0.0.1") as receiver:
        yield receiver
