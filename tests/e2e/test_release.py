"""Makes releases with deploy/release, and installs, upgrades and uninstalls them as their users do.

The package and the archive are installed in containers with systemd, which have neither Rust nor a checkout. Compose
and the pods of the Helm chart use this host's engine, from which the release's images are removed first.
"""

import contextlib
import itertools
import json
import os
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support import ROOT, http, run, wait_for
from support.compose import Project
from support.docker import check_no_installation
from support.kubernetes import NODE_NAME, ApiServer, DockerNode
from support.releases import AGENTS, VERSION, DownloadSite, Release
from support.systemd import DEBIAN_11, DEBIAN_12

# The installations use fixed names and ports, and the samples of a starved agent would have gaps.
pytestmark = pytest.mark.exclusive

ARCHITECTURE = run("dpkg", "--print-architecture").strip()
PUBLIC_HOST = "server.example.test"
IMAGE_STEPS = ("archives", "images", "deployments")
# The longest time between two samples that is no gap. An agent measures every 2 s, and not while it restarts itself.
GAP_SECONDS = 10


@pytest.fixture(scope="module")
def site(module_processes, host_address):
    site = DownloadSite(module_processes, host_address)
    yield site
    site.remove_images()


@pytest.fixture(scope="module")
def first(site, program_prefix):
    return Release(site, "releases", VERSION, ROOT, program_prefix)


@pytest.fixture(scope="module")
def second(first, tmp_path_factory):
    return first.successor(tmp_path_factory.mktemp("second"))


def installer(release, options=""):
    return f"curl -fsS {release.url}/install.sh | sh -s -- {options}"


def service_state(host, name):
    """Returns a text that changes when a service stops or restarts."""
    return host.run(f"systemctl show --property=ActiveState,MainPID {name}")


def installed_checksum(host, program):
    return host.run(f"sha256sum $(command -v {program})").split()[0]


def leftovers(host):
    """Returns the files and the users whose names contain `aklight`."""
    find = "find /etc /opt /usr /var -name '*aklight*' -prune -not -path '/var/log/*'"
    return host.run(f"{find}; grep aklight /etc/passwd /etc/group; true").split()


class ServiceServer:
    """A server that is installed as a package or from an archive, on a host of its own."""

    def __init__(self, host, method):
        self.host = host
        self.method = method
        self.address = host.address

    def install(self, release):
        # `script` provides the terminal at which the address is entered.
        command = installer(release, f"--method {self.method}")
        output = self.host.run(f"echo {PUBLIC_HOST} | script --quiet --return --command '{command}' /dev/null")
        assert "Address (empty for this host only)" in output
        return output

    def run_installer(self, release, options=""):
        return self.host.run(installer(release, options))

    def aklight(self, arguments):
        return self.host.run(f"aklight {arguments}")

    def process(self):
        return service_state(self.host, "aklight")

    def checksum(self):
        return installed_checksum(self.host, "aklight")

    def leftovers(self):
        return leftovers(self.host)


class ComposeServer:
    """A server that is installed with Compose on this host. `env` decides which Compose the script finds."""

    def __init__(self, directory, address, env):
        self.directory = directory
        self.address = address
        self.env = env

    def install(self, release):
        output = self.run_installer(release, f"--public-host {PUBLIC_HOST} --bind-address {self.address}")
        assert re.search(r"@sha256:\w+$", self._inspect("{{.Config.Image}}"))
        assert self._inspect('{{index .Config.Labels "com.docker.compose.project"}}') == "aklight"
        assert "GNU C Library" in run("docker", "exec", "aklight", "cat", "/usr/share/doc/aklight/NOTICES")
        return output

    def run_installer(self, release, options="", **run_options):
        command = installer(release, f"--directory {self.directory} {options}")
        return run("sh", "-c", command, cwd="/", env=self.env, start_new_session=True, **run_options)

    def aklight(self, arguments):
        return run("docker", "exec", "aklight", "sh", "-c", f"aklight {arguments}")

    def process(self):
        return self._inspect("{{.State.Status}} {{.State.StartedAt}}")

    def checksum(self):
        return run("docker", "exec", "aklight", "sha256sum", "/usr/local/bin/aklight").split()[0]

    def leftovers(self):
        label = "--filter=label=com.docker.compose.project=aklight"
        objects = run("docker", "ps", "--all", "--quiet", label) + run("docker", "volume", "ls", "--quiet", label)
        return objects.split() + list(self.directory.parent.iterdir())

    def _inspect(self, template):
        return run("docker", "container", "inspect", "--format", template, "aklight").strip()


@pytest.fixture
def compose_server(tmp_path, host_address, compose, no_abandoned_containers):
    check_no_installation()
    directory = tmp_path / "opt/aklight"
    with Project(compose, directory, "aklight", "compose.yaml"):
        yield ComposeServer(directory, host_address, dict(os.environ))


def sample_times(aklight, host):
    """Returns when a host has measured each of its stored samples, in seconds."""
    lines = aklight(f"fetch metrics/docker/{host}/memory --from 1h --output json").splitlines()
    return [json.loads(json.loads(line)["payload"])["ts"] / 1000 for line in lines]


def wait_for_new_sample(aklight, host):
    """Returns `sample_times`, once they include a sample that is measured after this call."""
    now = time.time()
    return wait_for(lambda: (times := sample_times(aklight, host)) and times[-1] > now and times)


def expect_alert(aklight, receiver, host, rule):
    """Adds a rule that every host exceeds, and waits for its notification."""
    aklight(f"channels add {rule} --type webhook --url {receiver.url}/{rule}")
    aklight(f"rules add {rule} --match metrics/docker/{host}/memory --fire '> 0'")
    wait_for(lambda: any(rule in text and host in text for text in receiver.texts(f"/{rule}")))


def check_life_cycle(server, first, second, new_systemd_host, receiver):
    """Installs a server, adds a host, gets an alert, upgrades both, and uninstalls them."""
    name = f"rule-{time.time_ns()}"
    assert server.install(first).split()[-1].startswith(f"http://{PUBLIC_HOST}:7070/#login=")
    process = server.process()

    host = new_systemd_host(DEBIAN_12, f"--add-host={PUBLIC_HOST}:{server.address}")
    host.run(server.aklight("hosts add host2"))
    expect_alert(server.aklight, receiver, "host2", f"{name}-before")
    assert server.process() == process
    before = wait_for_new_sample(server.aklight, "host2")

    agent_process = service_state(host, "aklight-agent")
    assert server.run_installer(second).split()[-1].startswith(f"http://{PUBLIC_HOST}:7070/#login=")
    assert server.process() != process
    assert server.checksum() == second.checksum("aklight")
    wait_for_new_sample(server.aklight, "host2")
    assert service_state(host, "aklight-agent") == agent_process

    host.run(server.aklight("hosts upgrade"))
    assert service_state(host, "aklight-agent") != agent_process
    assert installed_checksum(host, "aklight-agent") == second.checksum("aklight-agent")
    expect_alert(server.aklight, receiver, "host2", f"{name}-after")

    # An upgrade may be so short that lost samples would leave no gap. This outage is long enough.
    server.run_installer(second, "--uninstall")
    with pytest.raises(OSError):
        http(f"http://{server.address}:7070/livez")
    outage_end = time.monotonic() + GAP_SECONDS
    wait_for(lambda: time.monotonic() > outage_end)
    server.run_installer(second)

    after = wait_for_new_sample(server.aklight, "host2")
    pauses = [later - earlier for earlier, later in itertools.pairwise(after)]
    print("the pauses between samples:", *(f"{pause:.1f}" for pause in pauses))
    assert after[: len(before)] == before
    assert min(pauses) > 0
    assert max(pauses) < GAP_SECONDS

    host.run("aklight-agent-setup --uninstall")
    server.run_installer(second, "--uninstall --purge")
    assert leftovers(host) == []
    assert server.leftovers() == []


def test_the_life_cycle_of_an_archive(first, second, new_systemd_host, receiver):
    server = ServiceServer(new_systemd_host(), "archive")
    check_life_cycle(server, first.make("archives"), second.make("archives"), new_systemd_host, receiver)


@pytest.mark.full
def test_the_life_cycle_of_a_package(first, second, new_systemd_host, receiver):
    server = ServiceServer(new_systemd_host(), "package")
    check_life_cycle(server, first.make("packages"), second.make("packages"), new_systemd_host, receiver)


@pytest.mark.full
@pytest.mark.parametrize("has_plugin", [True, False], ids=["newest", "oldest"])
def test_the_life_cycle_with_compose(first, second, compose_server, new_systemd_host, receiver, has_plugin, tmp_path):
    if not has_plugin:
        # .ci/run installs the plugin in that directory.
        compose_server.env["DOCKER_CONFIG"] = str(tmp_path / "docker")
    check_life_cycle(compose_server, first.make(*IMAGE_STEPS), second.make(*IMAGE_STEPS), new_systemd_host, receiver)


@pytest.mark.full
def test_the_life_cycle_of_the_helm_chart(first, second, processes, host_address, tmp_path, receiver):
    api = ApiServer(processes, host_address)
    api.run("kubectl", "create", "namespace", "monitoring")
    secret = run("openssl", "rand", "-base64", 32)
    api.run("kubectl", "create", "secret", "generic", "secret", f"--from-literal=cluster.secret={secret}")
    images = [f"{release.make(*IMAGE_STEPS).registry}/aklight:{release.version}" for release in (first, second)]

    with DockerNode(api, tmp_path / "pods", host_address, {image: image for image in images}) as node:

        def aklight(arguments):
            return node.exec("aklight-broker-0", "sh", "-c", f"aklight {arguments}")

        def install(release):
            chart = f"{release.url}/aklight-{release.version}.tgz"
            api.run("helm", "upgrade", "--install", "aklight", chart, "--set=existingSecret=secret,brokers.ids={1}")
            # As the controllers would, replace one pod at a time.
            for kind, name in [("statefulset", "broker"), ("daemonset", "producer"), ("statefulset", "consumer")]:
                if f"aklight-{name}-0" in node.pods:
                    node.delete(f"aklight-{name}-0")
                node.start(kind, f"aklight-{name}")
                wait_for(lambda: node.probe("aklight-broker-0", "readinessProbe"))
            checksum = node.exec("aklight-broker-0", "sha256sum", "/usr/local/bin/aklight").split()[0]
            assert checksum == release.checksum("aklight")

        install(first)
        expect_alert(aklight, receiver, NODE_NAME, "helm")
        before = wait_for_new_sample(aklight, NODE_NAME)

        install(second)
        assert wait_for_new_sample(aklight, NODE_NAME)[: len(before)] == before

    api.run("helm", "uninstall", "aklight")
    assert api.run("kubectl", "get", "statefulsets,daemonsets", "--output=name") == ""


@pytest.mark.full
def test_the_package_and_the_image_of_the_agent_report(first, second, new_systemd_host):
    server = ServiceServer(new_systemd_host(), "package")
    server.install(first.make("packages", *IMAGE_STEPS))
    add_host = f"--add-host={PUBLIC_HOST}:{server.address}"
    host = new_systemd_host(DEBIAN_11, add_host)

    def install(release):
        package = f"aklight-agent_{release.version}_{ARCHITECTURE}.deb"
        host.run(f"cd /tmp && curl -fsSO {release.url}/{package} && apt-get install --yes ./{package}")

    install(first)
    assert "ActiveState=inactive" in service_state(host, "aklight-agent")
    token = server.aklight("hosts add host2 --token").strip()
    host.run(f"echo 'AKLIGHT_JOIN={token}' >>/etc/default/aklight-agent && systemctl enable --now aklight-agent")
    wait_for_new_sample(server.aklight, "host2")

    process = service_state(host, "aklight-agent")
    install(second.make("packages"))
    assert service_state(host, "aklight-agent") != process
    assert installed_checksum(host, "aklight-agent") == second.checksum("aklight-agent")
    wait_for_new_sample(server.aklight, "host2")

    host.run("apt-get purge --yes aklight-agent")
    assert "MainPID=0" in service_state(host, "aklight-agent")
    assert leftovers(host) == []

    token = server.aklight("hosts add host3 --token").strip()
    image = f"{first.registry}/aklight-agent:{first.version}"
    flags = ["--read-only", "--cap-drop=ALL", "--volume=/:/host:ro", "--env=AKLIGHT_HOST_ROOT=/host"]
    container = run("docker", "run", "--detach", *flags, add_host, f"--env=AKLIGHT_JOIN={token}", image).strip()
    try:
        wait_for_new_sample(server.aklight, "host3")
    finally:
        run("docker", "rm", "--force", "--volumes", container)


@pytest.mark.full
def test_the_package_runs_on_debian_11_for_this_host_only(first, new_systemd_host):
    """This needs the statically linked server of `.ci/run --full`."""
    host = new_systemd_host(DEBIAN_11)

    assert host.run(installer(first.make("packages"))) == "http://127.0.0.1:7070\n"
    files = host.run("dpkg --listfiles aklight")
    for path in ("doc/aklight/NOTICES.gz", "man/man1/aklight-serve.1.gz", "bash-completion/completions/aklight"):
        assert f"/usr/share/{path}" in files
    wait_for(lambda: "/memory" in host.run("aklight topics"))
    with pytest.raises(OSError):
        http(f"http://{host.address}:7070/livez")


@pytest.mark.full
@pytest.mark.jobs
def test_the_image_of_jobs_runs_a_query(site, program_prefix, jobs_program, compose_server, tmp_path):
    prefix = shutil.copytree(program_prefix, tmp_path / "prefix", symlinks=True)
    run("strip", "-o", prefix / "bin/aklight-jobs", jobs_program)
    release = Release(site, "with-jobs", VERSION, ROOT, prefix).make(*IMAGE_STEPS)
    archive = release.directory / f"aklight-jobs-{VERSION}-linux-{ARCHITECTURE}.tar.gz"
    assert "datafusion" in run("tar", "--extract", "--to-stdout", "--wildcards", f"--file={archive}", "*/NOTICES")

    compose_server.directory.mkdir(parents=True)
    (compose_server.directory / ".env").write_text("COMPOSE_PROFILES=jobs\n")
    compose_server.install(release)
    wait_for(lambda: compose_server.aklight("sql 'select 6 * 7'").split()[-1] == "42")


@contextlib.contextmanager
def damaged(file):
    """Changes the last byte of a file."""
    original = file.read_bytes()
    file.write_bytes(original[:-1] + bytes([original[-1] ^ 1]))
    try:
        yield
    finally:
        file.write_bytes(original)


@contextlib.contextmanager
def free_space(host, size):
    """Leaves `size` bytes free in the tmpfs /usr/local."""
    used = int(host.run("df --block-size=1 --output=used /usr/local").split()[-1])
    host.run(f"mount -o remount,size={used + size} /usr/local")
    yield
    host.run("mount -o remount,size=2g /usr/local")


@pytest.mark.parametrize(
    "is_installed", [pytest.param(False, id="installation", marks=pytest.mark.full), pytest.param(True, id="upgrade")]
)
def test_a_failure_names_its_cause_and_changes_nothing(site, first, second, new_systemd_host, is_installed):
    host = new_systemd_host(DEBIAN_12, "--tmpfs=/usr/local:exec,mode=755")
    host.run("mkdir /usr/local/lib")
    if is_installed:
        host.run(installer(first.make("archives"), "--method archive"))
    command = installer(second.make("archives"), f"--method archive --public-host {PUBLIC_HOST}")
    archive = second.directory / f"aklight-{second.version}-linux-{ARCHITECTURE}.tar.gz"

    def state():
        files = host.run("find /usr/local /etc/default /etc/passwd ! -type d -printf '%p %i %T@\\n'")
        return [files, leftovers(host), service_state(host, "aklight")]

    before = state()
    assert "is not supported" in host.run(f"linux32 sh -c '{command}'", fails=True)
    assert "not a DNS name" in host.run(f"{command}:7070", fails=True)
    assert "not an IP address" in host.run(f"{command} --bind-address {PUBLIC_HOST}", fails=True)
    with damaged(archive):
        assert "wrong checksum" in host.run(command, fails=True)
    with free_space(host, 1 << 20):
        assert "disk is full" in host.run(command, fails=True)
    with free_space(host, archive.stat().st_size + (1 << 20)):
        assert "No space left on device" in host.run(command, fails=True)

    (site.directory / "slow").touch()
    with ThreadPoolExecutor() as pool:
        error = pool.submit(host.run, command, fails=True)
        try:
            wait_for(lambda: host.run(f"find /usr/local/lib -name {archive.name} -size +0"))
        finally:
            site.nginx.kill()
            (site.directory / "slow").unlink()
            site.start_nginx()
    assert "was interrupted" in error.result()

    assert state() == before


@pytest.mark.full
def test_compose_keeps_running_if_an_image_cannot_be_downloaded(site, first, second, compose_server):
    second.make(*IMAGE_STEPS)
    compose_server.install(first.make(*IMAGE_STEPS))

    def state():
        files = {path: path.is_file() and path.read_text() for path in compose_server.directory.iterdir()}
        return [files, compose_server.process()]

    before = state()
    repositories = site.processes.directory / "registry/docker/registry/v2/repositories"
    hidden = repositories.rename(repositories.with_name("hidden"))
    try:
        error = compose_server.run_installer(second, "--public-host other.example.test", fails=True)
    finally:
        hidden.rename(repositories)

    assert "images could not be downloaded" in error
    assert state() == before

    compose_file = compose_server.directory / "compose.yaml"
    compose_file.write_text(compose_file.read_text().replace("pid: host", ""))
    assert "compose.override.yaml" in compose_server.run_installer(second, fails=True)
    (compose_server.directory / "compose.yaml.sha256").unlink()
    override = {"services": {"aklight": {"labels": {"own": "kept"}}}}
    (compose_server.directory / "compose.override.yaml").write_text(json.dumps(override))

    link = compose_server.run_installer(second, "--public-host other.example.test")
    assert run("docker", "container", "inspect", "--format={{.Config.Labels.own}}", "aklight") == "kept\n"
    assert link.startswith("http://other.example.test:7070/#login=")
    assert run("docker", "port", "aklight", "7070") == f"{compose_server.address}:7070\n"


@pytest.mark.parametrize("options", ["--public-host=", "--uninstall --purge"])
def test_the_directory_of_another_compose_project_is_refused(first, tmp_path, options):
    files = {"compose.yaml": "services: {}", ".env": "PASSWORD=1"}
    for name, text in files.items():
        (tmp_path / name).write_text(text)

    command = installer(first.make("archives"), f"--directory {tmp_path} {options}")
    assert "is not AKLight's" in run("sh", "-c", command, fails=True)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == files


def test_every_archive_has_the_notices_of_its_programs(first):
    run("sha256sum", "--check", "SHA256SUMS", cwd=first.make("archives").directory)

    def notices(name):
        archive = first.directory / f"{name}-{VERSION}-linux-{ARCHITECTURE}.tar.gz"
        return run("tar", "--extract", "--to-stdout", "--wildcards", f"--file={archive}", "*/NOTICES", errors="replace")

    server = notices("aklight")
    agent = notices("aklight-agent")
    for text in ("GNU LESSER GENERAL PUBLIC LICENSE", "\nbollard ", "/aws-lc/LICENSE"):
        assert text in server
        assert text in agent
    for text in ("\nopenraft ", "Swagger UI", "\nreact-dom "):
        assert text in server
        assert text not in agent


def test_a_server_without_both_agents_is_refused(program_prefix, tmp_path):
    prefix = shutil.copytree(program_prefix, tmp_path / "prefix", symlinks=True, copy_function=os.link)
    missing = "arm64" if ARCHITECTURE == "amd64" else "amd64"
    (prefix / AGENTS / f"aklight-agent-linux-{missing}").unlink(missing_ok=True)
    flags = [f"--programs={prefix}", f"--output={tmp_path / 'output'}", "--without-jobs"]

    assert f"no agent for {missing}" in run(ROOT / "deploy/release", *flags, "archives", fails=True)
    assert not (tmp_path / "output").exists()


def test_the_workflow_takes_the_place_of_releases_from_its_repository(tmp_path):
    command = [ROOT / "deploy/release", f"--output={tmp_path}", "index"]
    env = os.environ | {"GITHUB_REPOSITORY": "Ada/monitor", "GITHUB_REF_TYPE": "tag"}

    assert "Cargo.toml has the version" in run(*command, env=env | {"GITHUB_REF_NAME": "v0.0.0"}, fails=True)
    run(*command, env=env | {"GITHUB_REF_NAME": f"v{VERSION}"})
    assert f"'https://github.com/Ada/monitor/releases/download/v{VERSION}'" in (tmp_path / "install.sh").read_text()
