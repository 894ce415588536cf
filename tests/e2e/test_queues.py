"""Checks a queue under faults, with three brokers and twenty worker processes. Use optimized programs.

A sender sends numbered messages with PRODUCE_ONCE; half of them have a group. The brokers are killed in turn. Workers
are killed, or paused with SIGSTOP, while they have messages in flight. Some pauses are longer than the visibility
timeout. The sender's rate is limited, so that even a short run meets every kind of fault.

Each worker logs what it observes, with the times of the host's monotonic clock. At the end the logs are checked by the
rules of tests/oracle/src/invariants/queues/. A worker knows only that it got a message between its RECEIVE and the
response. The message is in flight until the timeout has passed or the connection has ended. So a message counts as
delivered concurrently if its next attempt arrives before the timeout, and before the last request that got a response
on the first worker's connection.
"""

import collections
import itertools
import multiprocessing
import os
import random
import signal
import sys
import time
from pathlib import Path

import pytest

pytestmark = [pytest.mark.full, pytest.mark.exclusive]

MESSAGES = 1_000_000
WORKERS = 20
GROUPS = 1000
VISIBILITY_TIMEOUT_MS = 5000
# The messages of one RECEIVE, and those that the sender sends before it reads their ACKs.
RECEIVE_MAX = 50
SEND_MAX = 500
# The sender takes at least this long, and sends at most this many messages per second.
SEND_SECONDS_MIN = 30
RATE_MAX = 5000
# The time between two faults. Every third fault hits a broker.
FAULT_INTERVAL_SECONDS = 1.5
# How long a fault waits for a worker that has messages in flight.
PAUSE_WAIT_SECONDS = 10
# The run ends when no message was acked for this long.
STALL_SECONDS_MAX = 60
# Messages that fail five times move to the second queue. That needs five faults that hit the same message.
QUEUES = ("jobs", "jobs.dead")

# `queue` is an index of QUEUES. `requested` and `received` are the times of RECEIVE and of its response.
Delivery = collections.namedtuple("Delivery", "queue id attempt number group requested received connection")
fork = multiprocessing.get_context("fork")


def group_of(number):
    return f"g{number // 2 % GROUPS}" if number % 2 else ""


def pipeline(connection, lines):
    """Sends all lines, and yields the fields of each response."""
    connection.send(*lines)
    for _ in lines:
        yield connection.receive().split("|")


def with_reconnection(cluster, session):
    """Calls `session` with connections to random brokers, until it returns."""
    while True:
        try:
            with random.choice(list(cluster)).connect() as connection:
                return session(connection)
        except OSError:
            time.sleep(0.1)


def sender(cluster, messages):
    """Sends each message until it is acknowledged, and logs its id."""
    rate = min(RATE_MAX, messages / SEND_SECONDS_MIN)
    started = time.monotonic()
    pending = []
    sent = 0

    def session(connection):
        nonlocal sent
        if connection.request("REGISTER_PRODUCER|sender") != "OK":
            raise ConnectionError("the broker does not serve")
        while pending or sent < messages:
            if not pending:
                batch_end = min(messages, sent + SEND_MAX, int((time.monotonic() - started) * rate))
                if batch_end < min(messages, sent + SEND_MAX):
                    time.sleep(0.02)
                pending.extend(range(sent, batch_end))
                sent = batch_end
            lines = [f"PRODUCE_ONCE|{n + 1}|$queue/jobs|{group_of(n)}|{n:0100}" for n in pending]
            for fields in pipeline(connection, lines):
                if fields[0] != "ACK":
                    raise ConnectionError(fields)
                log.write(f"{pending.pop(0)} {fields[2]}\n")

    with open(cluster.directory / "sent", "w") as log:
        with_reconnection(cluster, session)


def worker(cluster, index, pause_permits, acked):
    """Receives and acks messages. If it gets one of `pause_permits`, it stops itself between the two."""
    log = os.open(cluster.directory / f"worker.{index}.{time.monotonic_ns()}", os.O_WRONLY | os.O_CREAT)
    connection_ids = itertools.count()
    in_flight = []

    def record(*fields):
        os.write(log, (" ".join(map(str, fields)) + "\n").encode())

    def ack(connection, connection_id):
        queue, receipts = in_flight[0]
        requested = time.monotonic()
        record("ack_sent", requested, queue, *receipts)
        responses = dict(zip(receipts, pipeline(connection, [f"DONE|{queue}|{receipt}" for receipt in receipts])))
        record("open", requested, connection_id)
        done = [receipt for receipt, fields in responses.items() if fields == ["OK"]]
        record("acked", time.monotonic(), queue, *done)
        acked[index] += len(done)
        retry = [receipt for receipt, fields in responses.items() if fields != ["OK"] and fields[1] != "stale_receipt"]
        in_flight[:] = [(queue, retry)] if retry else []

    def receive(connection, connection_id):
        queue, wait_ms = (QUEUES[1], 0) if random.random() < 0.02 else (QUEUES[0], 500)
        requested = time.monotonic()
        *lines, end = connection.listing(f"RECEIVE|{queue}|{RECEIVE_MAX}|{wait_ms}|{VISIBILITY_TIMEOUT_MS}")
        tasks = [f"{fields[2]},{fields[4]},{int(fields[5])}" for fields in (line.split("|") for line in lines)]
        record("open", requested, connection_id)
        if tasks:
            record("received", time.monotonic(), queue, requested, connection_id, *tasks)
            in_flight.append((queue, [task.split(",")[0] for task in tasks]))
            if pause_permits.acquire(block=False):
                os.kill(os.getpid(), signal.SIGSTOP)
        elif not end.startswith("END"):
            time.sleep(0.1)

    def session(connection):
        connection_id = next(connection_ids)
        while True:
            (ack if in_flight else receive)(connection, connection_id)

    with_reconnection(cluster, session)


class Nemesis:
    """Runs the sender and the workers, and injects the faults."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.victims = itertools.cycle(cluster)
        self.pause_permits = fork.Semaphore(0)
        self.acked = fork.RawArray("q", WORKERS)
        self.workers = {}
        self.resume_times = {}
        self.processes = []
        self.faults = collections.Counter()

    def start(self, target, *arguments):
        self.processes.append(fork.Process(target=target, args=(self.cluster, *arguments)))
        self.processes[-1].start()
        return self.processes[-1]

    def start_worker(self, index):
        self.workers[index] = self.start(worker, index, self.pause_permits, self.acked)

    def kill_broker(self):
        broker = next(self.victims)
        broker.kill()
        self.faults["brokers killed"] += 1
        time.sleep(random.uniform(0, 3))
        broker.start()
        self.cluster.wait_until_ready()

    def stop_worker(self):
        """Lets the next worker that gets messages stop. Returns its index, or None if none gets a message soon."""
        self.pause_permits.release()
        deadline = time.monotonic() + PAUSE_WAIT_SECONDS
        while time.monotonic() < deadline or not self.pause_permits.acquire(block=False):
            for index in self.workers.keys() - self.resume_times.keys():
                if Path(f"/proc/{self.workers[index].pid}/stat").read_text().rsplit(") ", 1)[1].startswith("T"):
                    self.resume_times[index] = (
                        time.monotonic() + random.uniform(0.5, 1.5) * VISIBILITY_TIMEOUT_MS / 1000
                    )
                    return index
            time.sleep(0.01)
        return None

    def pause_worker(self):
        self.faults["workers paused"] += self.stop_worker() is not None

    def kill_worker(self):
        if (index := self.stop_worker()) is not None:
            self.workers[index].kill()
            self.workers[index].join()
            self.faults["workers killed"] += 1
            del self.resume_times[index]
            self.start_worker(index)

    def sleep_and_resume_workers(self, seconds):
        time.sleep(seconds)
        for index in [index for index, when in self.resume_times.items() if when < time.monotonic()]:
            os.kill(self.workers[index].pid, signal.SIGCONT)
            del self.resume_times[index]

    def run(self, messages):
        for index in range(WORKERS):
            self.start_worker(index)
        sending = self.start(sender, messages)
        # A worker is paused just before a broker is killed, so that its messages are in flight during the election.
        faults = itertools.cycle((self.kill_worker, self.pause_worker, self.kill_broker))
        progress = 0
        progress_time = time.monotonic()
        while time.monotonic() - progress_time < STALL_SECONDS_MAX:
            if sending.is_alive():
                fault = next(faults)
                fault()
                self.sleep_and_resume_workers(0 if fault == self.pause_worker else FAULT_INTERVAL_SECONDS)
            else:
                self.sleep_and_resume_workers(0.5)
            if sum(self.acked) > progress:
                progress = sum(self.acked)
                progress_time = time.monotonic()
            # A message can be acked twice, so the count alone does not show that the queue is empty.
            is_idle = time.monotonic() - progress_time > 2 * VISIBILITY_TIMEOUT_MS / 1000
            if progress >= messages and is_idle and not sending.is_alive():
                break

    def close(self):
        for process in self.processes:
            process.kill()
            process.join()


class History:
    """The logs of the sender and the workers."""

    def __init__(self, directory):
        self.ids = dict(map(int, line.split()) for line in (directory / "sent").read_text().splitlines())
        # By the number of the message; by connection; and the last two by queue and id.
        self.deliveries = collections.defaultdict(list)
        self.open = {}
        self.ack_sent = {}
        self.acked = {}
        for file, path in enumerate(directory.glob("worker.*")):
            with open(path) as lines:
                for line in lines:
                    if line.endswith("\n"):
                        self.add(file, *line.split())

    def add(self, file, event, when, *fields):
        when = float(when)
        if event == "open":
            self.open[file, fields[0]] = when
        elif event == "received":
            queue = QUEUES.index(fields[0])
            requested = float(fields[1])
            connection = (file, fields[2])
            for task in fields[3:]:
                receipt, group, number = task.split(",")
                id_, attempt = map(int, receipt.split("."))
                delivery = Delivery(queue, id_, attempt, int(number), sys.intern(group), requested, when, connection)
                self.deliveries[delivery.number].append(delivery)
        else:
            times = self.ack_sent if event == "ack_sent" else self.acked
            for receipt in fields[1:]:
                key = QUEUES.index(fields[0]), int(receipt.split(".")[0])
                times[key] = min(when, times.get(key, when))

    def in_flight_until(self, delivery):
        # Brokers count whole milliseconds.
        return min(delivery.requested + (VISIBILITY_TIMEOUT_MS - 1) / 1000, self.open[delivery.connection])

    def is_acked(self, number):
        return any((delivery.queue, delivery.id) in self.acked for delivery in self.deliveries.get(number, ()))

    def overtakes(self, number, predecessor):
        """Whether a message was delivered while the message before it in its group was still in the queue."""
        when = min(
            (delivery.received for delivery in self.deliveries.get(number, ()) if not delivery.queue), default=None
        )
        if when is None:
            return False
        earlier = self.deliveries.get(predecessor, ())
        is_done = self.ack_sent.get((0, self.ids[predecessor]), when + 1) <= when
        is_dead = any(delivery.queue for delivery in earlier) and all(
            delivery.queue or self.in_flight_until(delivery) <= when for delivery in earlier
        )
        return not (is_done or is_dead) or any(not delivery.queue and delivery.requested > when for delivery in earlier)

    def violations(self, messages):
        """Returns the counts that must be 0."""
        groups = collections.defaultdict(list)
        for number in sorted(filter(group_of, self.ids), key=self.ids.get):
            groups[group_of(number)].append(number)
        neighbors = (pair for numbers in groups.values() for pair in zip(numbers[1:], numbers))
        deliveries = [delivery for attempts in self.deliveries.values() for delivery in attempts]
        pairs = [pair for attempts in self.deliveries.values() for pair in itertools.combinations(sorted(attempts), 2)]
        same_queue = [(earlier, later) for earlier, later in pairs if earlier.queue == later.queue]
        return {
            "not acknowledged": messages - len(self.ids),
            "lost": sum(not self.is_acked(number) for number in self.ids),
            "stored twice": sum(earlier.id != later.id for earlier, later in same_queue),
            "never sent": sum(
                delivery.group != group_of(delivery.number)
                or not delivery.queue
                and self.ids.get(delivery.number) != delivery.id
                for delivery in deliveries
            ),
            "delivered after DONE": sum(
                delivery.requested > self.acked.get((delivery.queue, delivery.id), delivery.requested)
                for delivery in deliveries
            ),
            "delivered concurrently": sum(later.received < self.in_flight_until(earlier) for earlier, later in pairs),
            "out of order in a group": sum(self.overtakes(*pair) for pair in neighbors),
            "attempt repeated or decreasing": sum(
                earlier.attempt == later.attempt or later.received < earlier.requested for earlier, later in same_queue
            ),
        }


def test_a_queue_keeps_its_guarantees_while_brokers_and_workers_are_killed(start_cluster, scaled):
    cluster = start_cluster(3, default_timeouts=True)
    messages = scaled(MESSAGES)
    nemesis = Nemesis(cluster)
    try:
        nemesis.run(messages)
    finally:
        nemesis.close()
    # A process that has raised an exception has the status 1.
    assert {process.exitcode for process in nemesis.processes} <= {0, -signal.SIGKILL}
    assert all(nemesis.faults[fault] for fault in ("brokers killed", "workers killed", "workers paused"))

    history = History(cluster.directory)
    by_attempts = collections.Counter(
        max(delivery.attempt for delivery in attempts) for attempts in history.deliveries.values()
    )
    dead_letters = sum(any(delivery.queue for delivery in attempts) for attempts in history.deliveries.values())
    print(*(f"{count} {fault}" for fault, count in nemesis.faults.items()), sep=", ")
    acked = sum(map(history.is_acked, history.ids))
    print(f"{len(history.ids)} sent, {acked} acked, {dead_letters} dead letters")
    print("messages by their number of attempts:", dict(sorted(by_attempts.items())))
    assert {name: count for name, count in history.violations(messages).items() if count} == {}
