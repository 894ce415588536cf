"""The command of Add host, on hosts with a real systemd and on this host's Docker."""

import http.server
import json
import re
import shutil
import threading
import urllib.request
from pathlib import Path

import pytest
from playwright.sync_api import expect

from support import Cluster, browser, run, wait_for
from support.systemd import DEBIAN_11, DEBIAN_12

# A name that only /etc/hosts of a test's host knows.
SERVER_NAME = "monitor.example.com"
INSTALLED = (
    "ls -d /usr/local/bin/* /etc/default/aklight* /etc/systemd/system/aklight* /var/lib/aklight*; id aklight-agent"
)
MAIN_PID = "systemctl show --property=MainPID --value aklight-agent"


class Server:
    """A broker that the containers of this host can reach, with its own copy of the agents."""

    def __init__(self, processes, aklight, agents_dir, address):
        self.agents = shutil.copytree(agents_dir, processes.directory / "agents")
        self.program = self.agents / f"aklight-agent-linux-{run('dpkg', '--print-architecture').strip()}"
        self.cluster = Cluster(processes, aklight, 1, f"--agents-dir={self.agents}", auth=True)
        self.broker = self.cluster[1]
        self.broker.host = address
        self.broker.address = f"{address}:{self.broker.port}"
        self.broker.url = f"http://{address}:{self.broker.http_port}"
        self.cluster.start(f"--public-url=http://{SERVER_NAME}:{self.broker.http_port}")

    def command(self, *arguments):
        return self.cluster.admin("hosts", *arguments).strip()

    def release_another_agent(self):
        with self.program.open("ab") as program:
            program.write(b"\0")
        run("sh", "-c", "sha256sum aklight-agent-linux-* >SHA256SUMS", cwd=self.agents)

    def host(self, name):
        """Returns a host as the overview lists it, or None."""
        return next(iter(self.broker.http(f"/api/overview?host={name}").json()["hosts"]["items"]), None)

    def wait_for_new_sample(self, name):
        now = self.broker.http("/api/server").json()["now"]
        wait_for(lambda: (host := self.host(name)) and host["last_seen"] > now, what=f"{name} reports")


@pytest.fixture
def server(processes, aklight, agents_dir, host_address):
    return Server(processes, aklight, agents_dir, host_address)


@pytest.fixture
def new_host(new_systemd_host, host_address):
    return lambda suite=DEBIAN_12, *flags: new_systemd_host(suite, f"--add-host={SERVER_NAME}:{host_address}", *flags)


@pytest.fixture
def private_disk(tmp_path):
    """The mount point of a small file system on a device of its own."""
    directory = tmp_path / "disk"
    directory.mkdir()
    run("mkfs.ext4", "-q", tmp_path / "disk.img", "8M")
    run("mount", "-o", "loop", tmp_path / "disk.img", directory)
    yield directory
    run("umount", directory)


@pytest.fixture
def faulty_proxy(server, host_address):
    """Returns a function that starts a proxy in front of the server, and returns its URL.

    `modify` gets the bytes of the file `name`, and returns those to send. The announced length is the true one.
    """
    proxies = []

    def start(name, modify):
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                with urllib.request.urlopen(server.broker.url + self.path) as response:
                    body = response.read()
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(modify(body) if name in self.path else body)

        proxies.append(http.server.HTTPServer((host_address, 0), Handler))
        threading.Thread(target=proxies[-1].serve_forever, daemon=True).start()
        return f"http://{host_address}:{proxies[-1].server_port}"

    yield start
    for proxy in proxies:
        proxy.shutdown()
        proxy.server_close()


@pytest.mark.parametrize("suite", [DEBIAN_12, pytest.param(DEBIAN_11, marks=pytest.mark.full)])
def test_one_command_installs_a_service_and_others_upgrade_and_remove_it(server, new_host, private_disk, suite):
    def metrics():
        return server.host("web2")["metrics"]

    host = new_host(suite, f"--volume={private_disk}:/srv/private/disk")
    host.run("chmod 700 /srv/private")
    command = server.command("add", "web2")
    assert len(command) <= 300

    assert "is running" in host.run(command)
    server.wait_for_new_sample("web2")
    wait_for(lambda: set(metrics()) >= {"cpu", "memory", "disk", "network", "system"})
    wait_for(lambda: metrics()["disk"].get("fs_read_only") in (0, False))
    # The agent measures its host, and not only its own service.
    host.run("head -c 200M /dev/zero >/run/memory")
    wait_for(lambda: metrics()["memory"]["bytes"] > 200 << 20)
    wait_for(lambda: any(sample.get("mount") == "/srv/private/disk" for sample in metrics().values()))
    # A host without Docker has no problem.
    wait_for(lambda: "cost" in metrics())
    assert server.host("web2")["detail"] == ""
    assert set(host.run("ps -C aklight-agent -o user:20=").split()) == {"aklight-agent"}
    assert host.run("stat -c %a /etc/default/aklight-agent") == "600\n"
    exposure = re.search(r"exposure level.*: ([\d.]+)", host.run("systemd-analyze security aklight-agent"))
    assert float(exposure[1]) < 2.5

    assert host.run("find /tmp -name 'tmp.*'") == ""
    assert "already reporting" in server.broker.http("/auth/join-tokens", json={"host": "web2"}).json()["warning"]
    assert server.broker.http("/auth/join-tokens", json={"host": "web3"}).json()["warning"] is None

    host.run("echo 'AKLIGHT_DISK_EXCLUDE=\"/srv/a b\"' >>/etc/default/aklight-agent")
    settings = host.run("cat /etc/default/aklight-agent")
    server.release_another_agent()
    assert "FAILED" in host.run(f"{command} 2>&1", status=1)
    host.run(server.command("upgrade"))
    running = host.run(f"sha256sum </proc/$({MAIN_PID})/exe")
    assert running.split()[0] in (server.agents / "SHA256SUMS").read_text()
    assert host.run("cat /etc/default/aklight-agent") == settings
    server.wait_for_new_sample("web2")

    # A statically linked program must not use the modules of the name service switch.
    host.run("echo 'hosts: mdns4 [UNAVAIL=return]' >/etc/nsswitch.conf && systemctl restart aklight-agent")
    server.wait_for_new_sample("web2")

    host.run("aklight-agent-setup --uninstall")
    assert host.run(INSTALLED, check=False) == ""
    assert host.run("pgrep aklight", check=False) == ""


def test_a_failure_names_its_cause_and_changes_nothing(server, new_host, faulty_proxy):
    host = new_host(DEBIAN_12, "--tmpfs=/usr/local/bin:exec,size=200m")
    interrupting = faulty_proxy("aklight-agent", lambda body: body[:1000])
    corrupting = faulty_proxy("aklight-agent", lambda body: body[:-1] + b"x")
    replacing = faulty_proxy("install.sh", lambda body: b"touch /usr/local/bin/attacker\n#".ljust(len(body)))
    host.run("mkdir /opt/riscv && printf '#!/bin/sh\\n[ $1 = -s ] && echo Linux || echo riscv64' >/opt/riscv/uname")
    host.run("chmod +x /opt/riscv/uname")
    used = server.command("add", "web2")
    token = used.split()[-1]
    run(
        server.program,
        "--check",
        f"--join={token}",
        f"--spool-dir={server.agents.parent}/spool",
        f"--brokers={server.broker.address}",
    )

    def with_url(command, url):
        return re.sub(r"^u=\S+;", f"u={url};", command)

    def check_failures(command):
        before = host.run(f"{INSTALLED}; {MAIN_PID}", check=False)
        for cause, failing in [
            ("interrupted", with_url(command, interrupting)),
            ("wrong checksum", with_url(command, corrupting)),
            ("checksum did NOT match", with_url(command, replacing)),
            ("unsupported architecture", f"PATH=/opt/riscv:$PATH; {command}"),
            (
                "disk is full",
                f"cat /dev/zero >/usr/local/bin/.full; ({command}); s=$?; rm /usr/local/bin/.full; exit $s",
            ),
            ("the join token was used", used),
        ]:
            assert cause in host.run(failing, fails=True)
            assert host.run(f"{INSTALLED}; {MAIN_PID}", check=False) == before, cause

    command = server.command("add", "web2")
    check_failures(command)
    # None of the failures has used the token.
    host.run(command)
    check_failures(server.command("upgrade"))
    assert "already reports as web2" in host.run(server.command("add", "web3"), fails=True)
    server.wait_for_new_sample("web2")


def test_only_the_listed_programs_are_served(server):
    (server.agents / "unlisted").touch()
    for name in ("unlisted", "..%2Fcluster.secret", "%2Fetc%2Fpasswd"):
        assert server.broker.http(f"/agent/{name}", key=None, check=False).status == 404


@pytest.mark.exclusive
def test_the_agent_runs_as_a_container_without_a_registry(server):
    setup = Path("/usr/local/bin/aklight-agent-setup")
    assert not setup.exists(), "this test would remove the agent that is installed here"
    url = f"--server-url={server.broker.url}"
    command = server.command("add", "web2", "--docker", url)

    def image():
        return run("docker", "inspect", "--format={{.Image}}", "aklight-agent")

    try:
        run("sh", "-c", command)
        overview = "/api/overview?host=web2&container=aklight-agent"
        wait_for(lambda: server.broker.http(overview).json()["containers"]["items"])
        first_image = image()
        server.release_another_agent()
        run("sh", "-c", server.command("upgrade", url))
        assert image() != first_image
        server.wait_for_new_sample("web2")
    finally:
        if setup.exists():
            run(setup, "--uninstall")

    assert not Path("/etc/default/aklight-agent").exists()
    label = "--filter=label=aklight.installed-by=aklight-agent-setup"
    assert run("docker", "ps", "-aq", label) + run("docker", "images", "-q", label) == ""
    assert "aklight-agent" not in run("docker", "volume", "ls", "-q").split()


def test_the_dialog_shows_the_connection_and_the_overview_names_another_version(server, new_host, context, screenshots):
    host = new_host()
    sample = {"ts": 1, "value": 0.5, "unit": "count", "version": "0.0.1"}
    server.broker.http("/messages/messages/topic/metrics/docker/old/system", json={"data": json.dumps(sample)})
    link = server.cluster.admin("users", "login-link", f"--public-url={server.broker.url}").strip()

    page = browser.open_page(context, link)
    browser.use_dialog(page, "Add host", "Create command", {"Name of the host": "web2"})
    status = page.locator("#host-connection")
    expect(status).to_contain_text("Waiting for web2")
    host.run(page.locator(".copy-box code").first.inner_text())
    expect(status).to_contain_text("web2 is connected")
    if screenshots:
        page.screenshot(path=screenshots / "add-host.png")
    page.get_by_role("button", name="Close").click()

    note = page.locator(".agent-version")
    expect(note).to_contain_text("Agent 0.0.1, server")
    if screenshots:
        page.screenshot(path=screenshots / "agent-version.png")
    note.get_by_role("button", name="Upgrade").click()
    expect(page.locator(".copy-box code")).to_have_text(server.command("upgrade"))
