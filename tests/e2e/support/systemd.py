"""Hosts for the tests of installation: containers with a real systemd and curl, and without Rust or a checkout."""

import fcntl
import os
import subprocess
import tempfile
import uuid

import pytest

from support import ROOT, run, wait_for

DEBIAN_12 = "bookworm"
DEBIAN_11 = "bullseye"
LABEL = "aklight-e2e-systemd"

# These units would act on the kernel that the container shares with this host.
DOCKERFILE = """
FROM {base}
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates curl procps systemd \\
 && systemctl mask systemd-binfmt systemd-modules-load systemd-sysctl systemd-timesyncd getty.target \\
 && rm -f /usr/sbin/policy-rc.d
ENV container=docker
STOPSIGNAL SIGRTMIN+3
CMD ["sh", "-c", "umount -R /sys/fs/cgroup && mount --make-rshared / && exec /lib/systemd/systemd"]
"""


def _has_image(name):
    return bool(run("docker", "images", "--quiet", name))


def _bootstrap(suite, image):
    """Makes a base image without a registry. DEBIAN_MIRROR names the packages' source, if it is not the default."""
    with tempfile.TemporaryDirectory() as root:
        mirror = os.environ.get("DEBIAN_MIRROR", "").split()
        run("debootstrap", "--variant=minbase", suite, root, *mirror, timeout=900)
        run("sh", "-c", f"tar -C {root} --exclude='*.deb' -c . | docker import - {image}", timeout=300)


def systemd_image(suite):
    """Returns the image for a release of Debian. It is built once, and then stays on this host."""
    image = f"{LABEL}:{suite}"
    base = f"debian:{suite}-slim"
    with open(ROOT / "target" / f"{LABEL}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not _has_image(image):
            if not _has_image(base):
                base = f"{LABEL}-base:{suite}"
                _bootstrap(suite, base)
            dockerfile = DOCKERFILE.format(base=base)
            subprocess.run(["docker", "build", "-qt", image, "-"], input=dockerfile, text=True, check=True, timeout=900)
    return image


class SystemdHost:
    """A running container of `suite`. `flags` are further flags of `docker run`."""

    def __init__(self, suite=DEBIAN_12, *flags):
        self.name = f"{LABEL}-{uuid.uuid4().hex[:8]}"
        flags = [f"--name={self.name}", "--label=aklight.enable=false", "--memory=2g", *flags]
        # systemd mounts file systems: its cgroups, and those of each service's sandbox.
        flags += ["--cap-add=SYS_ADMIN", "--security-opt=apparmor=unconfined", "--security-opt=seccomp=unconfined"]
        # The agent's service has the first capability, and root needs the second to inspect it.
        flags += ["--cap-add=DAC_READ_SEARCH", "--cap-add=SYS_PTRACE"]
        flags += ["--cgroupns=private", "--tmpfs=/run", "--tmpfs=/run/lock"]
        # The controllers of cgroups are available only in the version that this host uses.
        is_unified = os.path.exists("/sys/fs/cgroup/cgroup.controllers")
        flags.append(f"--env=SYSTEMD_PROC_CMDLINE=systemd.unified_cgroup_hierarchy={int(is_unified)}")
        run("docker", "run", "--detach", *flags, systemd_image(suite))
        try:
            wait_for(lambda: self.run("systemctl is-system-running", check=False).strip() in ("running", "degraded"))
        except BaseException:
            self.close()
            raise

    @property
    def address(self):
        """The host's IP address, which this host and other containers can reach."""
        template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        return run("docker", "inspect", "--format", template, self.name).strip()

    def run(self, command, user="root", **options):
        """Runs a command in `sh`. The options and the result are those of `support.run`."""
        return run("docker", "exec", f"--user={user}", self.name, "sh", "-c", command, **options)

    def close(self):
        run("docker", "rm", "--force", "--volumes", self.name)


@pytest.fixture
def new_systemd_host():
    """Returns a function that starts a `SystemdHost`. The hosts are removed after the test."""
    hosts = []

    def create(*arguments):
        hosts.append(SystemdHost(*arguments))
        return hosts[-1]

    yield create
    for host in hosts:
        print(host.run("journalctl --no-pager --lines=60 --unit='aklight*'", check=False))
        host.close()
