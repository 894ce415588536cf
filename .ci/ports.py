"""Reserves ports on loopback, for the programs that the scripts start. crates/app/src/ports.rs explains how."""
import socket

# The sockets hold their ports until the script ends.
_held = []


def free_ports(count):
    sockets = [socket.socket() for _ in range(count)]
    for s in sockets:
        s.bind(("127.0.0.1", 0))
        s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    _held.extend(sockets)
    return [s.getsockname()[1] for s in sockets]
