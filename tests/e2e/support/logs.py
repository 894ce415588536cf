"""Writes and searches lines of logs, as an agent and the web UI do."""

import time
from typing import NamedTuple
from urllib.parse import urlencode

SECOND_NS = 10**9


class Line(NamedTuple):
    topic: str
    text: str
    # When it was printed, in Unix nanoseconds. The default is the time of sending.
    time_ns: int | None = None
    headers: str = ""


def stdout(container, host="nas"):
    return f"$logs/docker/{host}/{container}/stdout"


def write_lines(broker, lines, key=None):
    """Stores `Line`s in order, and waits until they are acknowledged."""
    with broker.connect(key=key) as connection:
        for start in range(0, len(lines), 500):
            commands = []
            for topic, text, time_ns, headers in lines[start : start + 500]:
                payload = text.replace("\\", "\\\\").replace("\n", "\\n")
                all_headers = "&".join(filter(None, [f"ts={time_ns or time.time_ns()}", headers]))
                commands.append(f"PRODUCE_WITH|{all_headers}|{topic}||{payload}")
            connection.send(*commands)
            for _ in commands:
                reply = connection.receive()
                assert reply.startswith("ACK"), reply


def pages(broker, path="/api/records", key=None, **query):
    """Yields the responses of a search, until it has no `next`. `start` is the parameter `from`."""
    query = {"match": "$logs/#", "from": query.pop("start", 0)} | query
    while True:
        page = broker.http(f"{path}?{urlencode(query)}", key=key or broker.cluster.key).json()
        yield page
        if page["next"] is None:
            return
        query["cursor"] = page["next"]


def search(broker, **query):
    """Returns the records that a search finds, by default the oldest first."""
    query = {"order": "oldest", "limit": 1000, "payload": "text"} | query
    return [record for page in pages(broker, **query) for record in page["records"]]


def texts(broker, **query):
    return [record["payload"] for record in search(broker, **query)]
