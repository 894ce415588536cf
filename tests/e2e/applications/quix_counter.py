"""A Quix Streams application that counts the events of each key, and sums them in tumbling windows of a minute.

Its arguments are the processing guarantee, `at-least-once` or `exactly-once`, and the codec with which it writes.
"""

import os
import sys
from datetime import timedelta

from quixstreams import Application, State
from quixstreams.dataframe.windows import Sum
from quixstreams.kafka import ConnectionConfig
from quixstreams.models import TopicConfig

connection = ConnectionConfig(
    bootstrap_servers=os.environ["BROKERS"],
    security_protocol="sasl_plaintext",
    sasl_mechanism="PLAIN",
    sasl_username="application",
    sasl_password=os.environ["KEY"],
)
app = Application(
    connection,
    consumer_group="counter",
    auto_offset_reset="earliest",
    commit_interval=1,
    processing_guarantee=sys.argv[1],
    producer_extra_config={"compression.type": sys.argv[2]},
    # The default of 45 seconds only delays the successor of a killed instance.
    consumer_extra_config={"session.timeout.ms": 6000, "heartbeat.interval.ms": 1000},
)
config = TopicConfig(num_partitions=2, replication_factor=3)
events, counts, sums = (app.topic(name, config=config) for name in ("events", "counts", "sums"))


def count(event, state: State):
    state.set("count", state.get("count", 0) + 1)
    return {"number": event["number"], "count": state.get("count")}


sdf = app.dataframe(events)
sdf.apply(count, stateful=True).to_topic(counts)
sdf.tumbling_window(timedelta(minutes=1)).agg(sum=Sum("number")).final().to_topic(sums)

if __name__ == "__main__":
    app.run()
