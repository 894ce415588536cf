"""Network namespaces on a bridge of their own, which is not routed anywhere. Creating them needs root."""

import os

from support import run


class NamespaceNetwork:
    """Leaving the `with` block removes the namespaces and the bridge."""

    def __init__(self):
        # 198.18.0.0/15 is reserved for benchmarks (RFC 2544).
        self.name = f"ak{os.getpid()}"
        self.subnet = f"198.18.{os.getpid() % 256}"
        self.hosts = []

    def __enter__(self):
        run("ip", "link", "add", self.name, "up", "type", "bridge")
        run("ip", "address", "add", f"{self.subnet}.254/24", "dev", self.name)
        # Docker makes the kernel filter bridged packets, and drops those that it does not know.
        run("iptables", "-I", "FORWARD", "-i", self.name, "-o", self.name, "-j", "ACCEPT")
        return self

    def __exit__(self, *_):
        for host in self.hosts:
            run("ip", "netns", "delete", host)
        run("iptables", "-D", "FORWARD", "-i", self.name, "-o", self.name, "-j", "ACCEPT")
        run("ip", "link", "delete", self.name)

    def add_host(self, number):
        """Returns the address of a new host, and the words that run a command on it."""
        host = f"{self.name}-{number}"
        address = f"{self.subnet}.{number}"
        run("ip", "netns", "add", host)
        self.hosts.append(host)
        run("ip", "link", "add", host, "up", "master", self.name, "type", "veth", "peer", "name", "eth0", "netns", host)
        run("ip", "-n", host, "address", "add", f"{address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            run("ip", "-n", host, "link", "set", device, "up")
        return address, ["ip", "netns", "exec", host]

    def set_connected(self, number, is_connected):
        """Cuts a host off, so that its packets vanish, or connects it again."""
        run("ip", "link", "set", f"{self.name}-{number}", *(["master", self.name] if is_connected else ["nomaster"]))
