"""Releases that deploy/release makes of the programs under test, and the servers from which they are downloaded."""

import json
import shutil
import socket
import tomllib
from dataclasses import dataclass
from pathlib import Path

from support import ROOT, free_port, http, run, wait_for

AGENTS = "lib/aklight/agents"
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]

# While the file `slow` exists, a download takes long enough to be interrupted.
NGINX_CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
error_log stderr;
events {{}}
http {{
  access_log off;
  server {{
    listen {address};
    root .;
    location / {{ if (-f $document_root/slow) {{ limit_rate 100k; }} }}
  }}
}}
"""


class DownloadSite:
    """nginx, which containers can reach, and a registry of images, which only this host's engine needs to reach."""

    def __init__(self, processes, host_address):
        self.processes = processes
        self.directory = processes.directory / "site"
        self.directory.mkdir()

        with socket.socket() as probe:
            probe.bind((host_address, 0))
            address = f"{host_address}:{probe.getsockname()[1]}"
        self.url = f"http://{address}"
        (self.directory / "nginx.conf").write_text(NGINX_CONFIG.format(address=address))
        self.start_nginx()

        self.registry = f"127.0.0.1:{free_port()}"
        config = processes.directory / "registry.yml"
        storage = {"filesystem": {"rootdirectory": str(processes.directory / "registry")}}
        config.write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": self.registry}}))
        processes.start("registry", "docker-registry", "serve", config)
        wait_for(lambda: http(f"http://{self.registry}/v2/").status == 200)

    def start_nginx(self):
        self.nginx = self.processes.start("nginx", "nginx", "-e", "stderr", "-p", self.directory, "-c", "nginx.conf")
        wait_for(lambda: http(f"{self.url}/nginx.conf").body)

    def remove_images(self):
        """Removes the registry's images from this host, so that an installation must download them."""
        rows = run("docker", "images", "--digests", "--format={{.Repository}} {{.Tag}} {{.Digest}}").splitlines()
        for repository, tag, digest in (row.split() for row in rows if row.startswith(f"{self.registry}/")):
            run("docker", "rmi", f"{repository}:{tag}", f"{repository}@{digest}", check=False)


@dataclass
class Release:
    """A version of AKLight, in the directory `name` of a site. `prefix` has its programs."""

    site: DownloadSite
    name: str
    version: str
    checkout: Path
    prefix: Path

    def __post_init__(self):
        self.directory = self.site.directory / self.name / f"download/v{self.version}"
        self.url = f"{self.site.url}/{self.name}/download/v{self.version}"
        self.registry = f"{self.site.registry}/{self.name}"
        self._finished_steps = set()

    def command(self):
        """Returns the command that makes this release, without steps."""
        architectures = [path.name.split("-")[-1] for path in (self.prefix / AGENTS).glob("aklight-agent-*")]
        flags = [f"--url={self.site.url}/{self.name}", f"--registry={self.registry}", f"--output={self.directory}"]
        flags += [f"--programs={self.prefix}", f"--agents={','.join(architectures)}", "--fast"]
        if not (self.prefix / "bin/aklight-jobs").exists():
            flags.append("--without-jobs")
        return [self.checkout / "deploy/release", *flags]

    def make(self, *steps):
        """Runs those steps that an earlier test has not run, and returns this release."""
        if missing := set(steps) - self._finished_steps:
            run(*self.command(), *missing, "index", timeout=1800)
            self._finished_steps |= missing
        self.site.remove_images()
        return self

    def checksum(self, program):
        return run("sha256sum", self.prefix / "bin" / program).split()[0]

    def successor(self, directory):
        """Returns a release with a higher version, whose programs differ only in their checksums."""
        major, minor, patch = self.version.partition("-")[0].split(".")
        version = f"{major}.{minor}.{int(patch) + 1}"

        checkout = directory / "checkout"
        names = run("git", "ls-files", "--cached", "--others", "--exclude-standard", cwd=self.checkout).splitlines()
        for name in names:
            if (self.checkout / name).exists():
                (checkout / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(self.checkout / name, checkout / name)
        manifest = checkout / "Cargo.toml"
        manifest.write_text(manifest.read_text().replace(f'\nversion = "{self.version}"', f'\nversion = "{version}"'))
        run("cargo", "update", "--workspace", "--offline", cwd=checkout)

        prefix = shutil.copytree(self.prefix, directory / "prefix", symlinks=True)
        agents = sorted((prefix / AGENTS).glob("aklight-agent-*"))
        for program in [prefix / "bin/aklight", *agents]:
            with program.open("ab") as file:
                file.write(b"\0")
        checksums = run("sha256sum", *(agent.name for agent in agents), cwd=prefix / AGENTS)
        (prefix / AGENTS / "SHA256SUMS").write_text(checksums)

        return Release(self.site, self.name, version, checkout, prefix)
