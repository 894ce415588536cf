"""Traffic that makes the stream `default` exceed its retention."""

from support import Connection, wait_for

# With these flags, a flood fills several segments.
SMALL_SEGMENTS = ("--segment-size=1MiB", "--compression=none")
SMALL_RETENTION = "--retention-size=2MiB"


def flood(cluster):
    """Writes with a key for one topic, and waits until each broker has deleted records of the partitions 0 and 1."""
    with Connection(cluster[1].port, cluster.add_key("flood", "--permission=write logs/debug")) as connection:
        for _ in range(80):
            wait_for(lambda: connection.request(f"PRODUCE|logs/debug||{'x' * 100_000}").startswith("ACK|"))

    def has_deleted(broker):
        starts = [line.split("|")[3] for line in broker.listing("CLUSTER") if line.startswith("PARTITION")]
        return starts and "0" not in starts[:2]

    wait_for(lambda: all(map(has_deleted, cluster)), what="retention has deleted records")
