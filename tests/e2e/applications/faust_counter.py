"""A Faust application that counts the events of each key in a table."""

import os

import faust

app = faust.App(
    "counter",
    broker=[f"kafka://{address}" for address in os.environ["BROKERS"].split(",")],
    broker_credentials=faust.SASLCredentials(username="application", password=os.environ["KEY"]),
    topic_partitions=2,
    topic_replication_factor=3,
    broker_commit_interval=1,
    producer_compression_type="gzip",
)
events = app.topic("events", key_type=str)
counts = app.topic("counts", key_type=str)
table = app.Table("table", default=int)


@app.agent(events)
async def count(stream):
    async for key, event in stream.items():
        table[key] += 1
        await counts.send(key=key, value={"number": event["number"], "count": table[key]})


if __name__ == "__main__":
    app.main()
