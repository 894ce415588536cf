"""What the end-to-end tests and the scripts in tools/bench/scripts share."""

from pathlib import Path

from support.cluster import Broker, Cluster, new_secret
from support.network import Connection, Record, Response, free_port, http
from support.processes import Process, Processes, run
from support.wait import TIMEOUT, wait_for

ROOT = Path(__file__).resolve().parents[3]

__all__ = [
    "ROOT",
    "TIMEOUT",
    "Broker",
    "Cluster",
    "Connection",
    "Process",
    "Processes",
    "Record",
    "Response",
    "free_port",
    "http",
    "new_secret",
    "run",
    "wait_for",
]
