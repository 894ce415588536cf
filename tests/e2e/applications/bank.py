"""A bank on confluent-kafka, which consumes, transforms and produces in transactions. Its argument is its id.

Each record of `transfers` becomes a debit and a credit in `entries`. Each of those changes a balance in the compacted
topic `balances`, from which the balances of a partition are restored when it is assigned. Every tenth transaction also
writes a forged entry, and is aborted. The program exits if it is fenced.
"""

import itertools
import json
import os
import random
import sys

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Producer, TopicPartition

SETTINGS = json.loads(os.environ["SETTINGS"]) | {"socket.timeout.ms": 3000, "reconnect.backoff.max.ms": 200}
READER_SETTINGS = SETTINGS | {"enable.auto.commit": False, "auto.offset.reset": "earliest", "fetch.wait.max.ms": 50}
PARTITIONS = 4
BATCH_RECORDS = 200
# Each start of an instance may write with another codec.
CODEC = ("gzip", "snappy", "lz4", "zstd")[os.getpid() % 4]

producer = Producer(
    SETTINGS | {"transactional.id": sys.argv[1], "transaction.timeout.ms": 6000, "compression.type": CODEC}
)
consumer = Consumer(READER_SETTINGS | {"group.id": "bank", "session.timeout.ms": 6000, "heartbeat.interval.ms": 500})
restorer = Consumer(READER_SETTINGS | {"group.id": "bank-restore", "enable.partition.eof": True})
uncommitted = Consumer(READER_SETTINGS | {"group.id": "bank-restore", "isolation.level": "read_uncommitted"})
# The records of the next transaction, and the balances by partition and account.
batch = []
balances = {}
transaction_numbers = itertools.count()


def retry(operation):
    while True:
        try:
            return operation()
        except KafkaException as exception:
            if not exception.args[0].retriable():
                raise


def restore(partition):
    """Reads up to the high watermark, because an open transaction may hide the last commit of the former owner."""
    _, end = uncommitted.get_watermark_offsets(TopicPartition("balances", partition), timeout=10)
    restorer.assign([TopicPartition("balances", partition, OFFSET_BEGINNING)])
    restored = {}
    while True:
        record = restorer.poll()
        if not record.error():
            restored[int(record.key())] = int(record.value())
        elif record.error().code() == KafkaError._PARTITION_EOF and record.offset() >= end:
            restorer.unassign()
            return restored


def write_entry(transfer, account, amount):
    entry = {"transfer": transfer, "account": account, "amount": amount}
    producer.produce("entries", json.dumps(entry), str(account), partition=account % PARTITIONS)


def process():
    """Processes the batch in one transaction, and returns whether that was committed."""
    for partition in {record.partition() for record in batch if record.topic() == "entries"} - set(balances):
        balances[partition] = restore(partition)
    changed = {partition: dict(accounts) for partition, accounts in balances.items()}
    producer.begin_transaction()
    try:
        for record in batch:
            value = json.loads(record.value())
            if record.topic() == "transfers":
                write_entry(value["number"], value["source"], -value["amount"])
                write_entry(value["number"], value["target"], value["amount"])
            else:
                accounts = changed[record.partition()]
                account = value["account"]
                accounts[account] = accounts.get(account, 0) + value["amount"]
                producer.produce("balances", str(accounts[account]), str(account), partition=record.partition())
        positions = {(record.topic(), record.partition()): record.offset() + 1 for record in batch}
        offsets = [TopicPartition(*partition, offset) for partition, offset in positions.items()]
        retry(lambda: producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata()))
        if next(transaction_numbers) % 10 != 0:
            retry(producer.commit_transaction)
            balances.update(changed)
            return True
        write_entry("forged", random.randrange(PARTITIONS), 1_000_000)
        producer.flush()
    except KafkaException as exception:
        print(exception, flush=True)
    # After a fatal error, this fails too.
    retry(producer.abort_transaction)
    return False


def reset(*_):
    batch.clear()
    balances.clear()


retry(producer.init_transactions)
consumer.subscribe(["transfers", "entries"], on_assign=reset, on_revoke=reset, on_lost=reset)
while True:
    # Each round polls, so that the batch of an aborted transaction is dropped if its partitions have been revoked.
    record = consumer.poll(0.02)
    if record is not None and not record.error():
        batch.append(record)
    if batch and (record is None or len(batch) >= BATCH_RECORDS) and process():
        batch.clear()
