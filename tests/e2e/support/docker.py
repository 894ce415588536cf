"""Fixtures of the tests that need Docker.

The stage `build` of each Dockerfile is replaced by an image with the programs under test; `.ci/run --full` takes those
from the real stage. Each test builds the later stages with Compose, as a user does, and they share Docker's cache.
The images `aklight-e2e*` stay as that cache until a session has other programs.
"""

import ipaddress
import json
import os
import re
import shutil
import subprocess

import pytest

from support import ROOT, run
from support.compose import Project, active_projects
from support.receiver import Receiver
from support.shell import Shell

# For each Dockerfile, the image that replaces its stage `build`.
BUILD_IMAGES = {"Dockerfile": "aklight-e2e-build", "crates/jobs/Dockerfile": "aklight-e2e-jobs-build"}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.failed:
        report.sections += [(f"logs of {project.name}", project.log_tails()) for project in active_projects]
    return report


@pytest.fixture(scope="session")
def compose():
    """The newest Compose command of this host."""
    has_plugin = subprocess.run(["docker", "compose", "version"], capture_output=True).returncode == 0
    return "docker compose" if has_plugin else "docker-compose"


@pytest.fixture(scope="session")
def oldest_compose(compose):
    """The oldest Compose command of this host. The files must also work with 1.29, which Debian 12 has."""
    return "docker-compose" if shutil.which("docker-compose") else compose


@pytest.fixture(scope="session")
def host_address():
    """An address of this host that containers can reach, and other hosts cannot."""
    config = json.loads(run("docker", "network", "inspect", "bridge"))[0]["IPAM"]["Config"][0]
    # After its first start, Docker 20.10 does not report the gateway, which is then the first address.
    return config.get("Gateway") or str(ipaddress.ip_network(config["Subnet"])[1])


@pytest.fixture(scope="session")
def receiver(host_address):
    with Receiver(host_address) as server:
        yield server


@pytest.fixture(scope="session")
def build_stage(tmp_path_factory):
    """Returns a function that builds the stage `build` of a Dockerfile, which leaves `prefix` in /src/out."""

    def build(dockerfile, prefix):
        image = BUILD_IMAGES[dockerfile]
        previous = run("docker", "images", "--quiet", image).split()
        context = tmp_path_factory.mktemp("programs")
        shutil.copytree(prefix, context / "src/out", symlinks=True, copy_function=os.link)
        (context / "Dockerfile").write_text("FROM scratch\nCOPY src /src\n")
        run("docker", "build", "-t", image, context)
        shutil.rmtree(context)
        if previous and previous != run("docker", "images", "--quiet", image).split():
            derived = run("docker", "images", "--format={{.Repository}}", f"{image.removesuffix('-build')}*").split()
            run("docker", "rmi", *previous, *(set(derived) - set(BUILD_IMAGES.values())), check=False)

    return build


@pytest.fixture(scope="session")
def jobs_image(build_stage, jobs_program, tmp_path_factory):
    """Allows a checkout to start the Compose profile `jobs`."""
    prefix = tmp_path_factory.mktemp("jobs")
    (prefix / "bin").mkdir()
    run("strip", "-o", prefix / "bin/aklight-jobs", jobs_program)
    build_stage("crates/jobs/Dockerfile", prefix)


@pytest.fixture(scope="session")
def no_abandoned_containers():
    """Removes the containers that a killed session has left, with their volumes. They hold fixed ports and names."""
    template = '{{.ID}} {{.Label "com.docker.compose.project.working_dir"}}'
    containers = re.findall(r"(?m)^(\w+) .*/checkout\d+/aklight-e2e\b", run("docker", "ps", "-a", "--format", template))
    if not containers:
        return

    volumes = run("docker", "inspect", "--format={{range .Mounts}}{{.Name}} {{end}}", *containers).split()
    run("docker", "update", "--restart=no", *containers, check=False)
    run("docker", "rm", "--force", *containers)
    for volume in set(volumes):
        run("docker", "volume", "rm", volume)


@pytest.fixture(scope="session")
def new_checkout(tmp_path_factory, build_stage, program_prefix, no_abandoned_containers):
    """Returns a function that copies the deployment files into a new directory, and returns that directory."""
    build_stage("Dockerfile", program_prefix)

    def create():
        directory = tmp_path_factory.mktemp("checkout") / "aklight-e2e"
        for name in ("config", "deploy", "examples"):
            shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns(".env"))
        for name in (".dockerignore", "LICENSE", "README.md", "docker-compose.yml"):
            shutil.copy(ROOT / name, directory)
        (directory / "crates/jobs").mkdir(parents=True)
        for name, image in BUILD_IMAGES.items():
            later_stages = re.search(r"(?ms)^FROM \S+ AS runtime$.*", (ROOT / name).read_text())[0]
            (directory / name).write_text(f"FROM {image} AS build\n{later_stages}")
        return directory

    return create


@pytest.fixture(scope="class")
def new_shell(new_checkout):
    """Returns a function that opens a `Shell` in a new checkout."""
    shells = []

    def create():
        directory = new_checkout()
        shells.append(Shell(directory, directory.parent))
        return shells[-1]

    yield create
    for shell in shells:
        shell.close()


def check_no_installation():
    """Fails if AKLight is installed with Compose on this host, because a test would delete its data."""
    existing = {"aklight-data", "aklight-producer-key"} & set(run("docker", "volume", "ls", "-q").split())
    assert not existing, f"this test would delete the volumes {existing} of the AKLight that is installed here"


@pytest.fixture(scope="class")
def server(new_shell, compose):
    """A shell in a checkout for deploy/single.yml. Removes the installation and its data at the end."""
    check_no_installation()
    shell = new_shell()
    with Project(compose, shell.directory, "aklight", "deploy/single.yml"):
        yield shell
        (shell.directory / "deploy/.env").touch()
    run("docker", "tag", "aklight", "aklight-e2e-single", check=False)
    run("docker", "rmi", "aklight", "aklight-jobs", check=False)
