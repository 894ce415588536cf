"""Fixtures of the tests that need Docker."""

import ipaddress
import json
import re
import shutil
import subprocess

import pytest

from support import ROOT, run
from support.receiver import Receiver
from support.shell import Shell

# Holds the programs at the paths where the first stages of the Dockerfiles leave them.
PROGRAMS_IMAGE = "aklight-e2e-programs"


@pytest.fixture(scope="session")
def compose():
    """The Compose command of this machine."""
    has_plugin = subprocess.run(["docker", "compose", "version"], capture_output=True).returncode == 0
    return "docker compose" if has_plugin else "docker-compose"


@pytest.fixture(scope="session")
def host_address():
    """An address of this machine that containers can reach, and other machines cannot."""
    config = json.loads(run("docker", "network", "inspect", "bridge"))[0]["IPAM"]["Config"][0]
    # After its first start, Docker 20.10 does not report the gateway, which is then the first address.
    return config.get("Gateway") or str(ipaddress.ip_network(config["Subnet"])[1])


@pytest.fixture(scope="session")
def receiver(host_address):
    with Receiver(host_address) as server:
        yield server
        server.shutdown()


@pytest.fixture(scope="session")
def programs_image(tmp_path_factory, programs, pytestconfig):
    """Replaces the optimized builds of the two Dockerfiles, which take 70 CPU minutes, by the debug programs."""
    context = tmp_path_factory.mktemp("programs")
    jobs = pytestconfig.getoption("jobs_program").resolve()
    layout = {"target/release": [programs / "aklight", programs / "stress"], "bin": [jobs] if jobs.exists() else []}
    for directory, files in layout.items():
        (context / "src" / directory).mkdir(parents=True)
        for program in files:
            run("strip", "-o", context / "src" / directory / program.name, program)
    (context / "Dockerfile").write_text("FROM scratch\nCOPY src /src\n")
    run("docker", "build", "-t", PROGRAMS_IMAGE, context)
    shutil.rmtree(context)
    yield PROGRAMS_IMAGE
    # The images are removed only now, because each installation reuses the layers of the one before.
    images = run("docker", "images", "--format={{.Repository}}", "aklight-e2e*").split()
    run("docker", "rmi", "aklight", "aklight-jobs", "deploy-jobs-keys", "deploy_jobs-keys", *images, check=False)


@pytest.fixture(scope="session")
def new_checkout(tmp_path_factory, programs_image):
    """Returns a function that copies the deployment files into a new directory, and opens a shell there."""
    shells = []

    def create():
        directory = tmp_path_factory.mktemp("checkout") / "aklight-e2e"
        for name in ("config", "deploy", "docker", "examples"):
            shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns(".env"))
        for name in (".dockerignore", "LICENSE", "README.md", "docker-compose.yml"):
            shutil.copy(ROOT / name, directory)
        (directory / "jobs").mkdir()
        for name in ("Dockerfile", "crates/jobs/Dockerfile"):
            first_stage = r"(?ms)^FROM \S+ AS build$.*?(?=^FROM )"
            text = re.sub(first_stage, f"FROM {programs_image} AS build\n", (ROOT / name).read_text())
            (directory / name).write_text(text)
        shells.append(Shell(directory, tmp_path_factory.mktemp("shell")))
        return shells[-1]

    yield create
    for shell in shells:
        shell.close()


@pytest.fixture(scope="class")
def server(new_checkout, compose):
    """A shell in a checkout for deploy/single.yml. Removes the installation and its data at the end."""
    existing = {"aklight-data", "aklight-spool"} & set(run("docker", "volume", "ls", "-q").split())
    assert not existing, f"this test would delete the volumes {existing} of the AKLight that is installed here"
    shell = new_checkout()
    yield shell
    (shell.directory / "deploy/.env").touch()
    print(run("docker", "logs", "--tail=60", "aklight", check=False))
    down = ["-f", "deploy/single.yml", "--profile", "jobs", "down", "--volumes"]
    run(*compose.split(), *down, cwd=shell.directory, check=False)
