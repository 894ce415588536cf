"""The commands in the table of docs/reference/protocol.md."""

import json
import re
from functools import partial
from pathlib import Path

from support.hostile.values import OWN, Field, Request, exchange

DOCUMENT = Path(__file__).parents[4] / "docs/reference/protocol.md"
EXAMPLES = {
    "topic": f"metrics/{OWN}/x",
    "pattern": f"metrics/{OWN}/#",
    "payload": "1",
    "promql": "m",
    "request": json.dumps({"pattern": f"$logs/otlp/{OWN}/#", "regex": "x", "from_ms": 0, "step_ms": 1}),
    "headers": "a=b",
    "cumulative": "cumulative",
    "persistent": "1",
    "scope": "",
    "receipt": "0.1",
    "receipts": "0.1",
    "offset": 0,
    "partition": 0,
    "sequence": 1,
    "max": 10,
    "to_ms": 2**42,
    "step_ms": 2**36,
}


def send(command, broker, key, fields):
    lines = [f"AUTH|{key}"]
    if not command.startswith(("REGISTER", "FORGET")):
        lines += [f"REGISTER_PRODUCER|{OWN}", f"REGISTER_CONSUMER|{OWN}|1"]
    lines += ["|".join([command, *map(str, fields.values())]), "QUIT", ""]
    return exchange(broker.port, ("\n".join(lines).encode(), lambda received: received.endswith(b"BYE\n")))


def requests(_broker):
    table = DOCUMENT.read_text().split("## Commands")[1].split("###")[0]
    for cell in re.findall(r"^\| (`.*?) \| ", table, re.M):
        for form in re.findall("`(.*?)`", cell):
            command, *names = form.split("\\|")
            example = {Field(name, "text"): EXAMPLES.get(name, 1 if name.endswith("ms") else OWN) for name in names}
            yield Request(form, example, partial(send, command))
