"""The sessions of boto3, the AWS CLI and Celery. `.ci/sqs` runs this file in a folder of its own.

    sqs_clients.py LINE_PORT URL URL URL

The Celery worker imports it too, to find its tasks. All clients find the first broker through AWS_ENDPOINT_URL.
"""
import base64
import hashlib
import json
import os
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError
from celery import Celery

PATIENCE = 60
# More than the connections that a broker allows strangers.
POLLS = 100

app = Celery("sqs_clients", broker=os.environ["AWS_ENDPOINT_URL"].replace("http://", "sqs://any:any@"))
app.conf.broker_transport_options = {"is_secure": False, "polling_interval": 0.1}
app.conf.task_acks_late = True


@app.task(name="square", bind=True)
def square(task, number):
    if number == 3 and task.request.retries == 0:
        raise task.retry(countdown=0)
    Path(f"square-{number * number}").touch()


def check(what, found, expected):
    if found != expected:
        sys.exit(f"NOT SO: {what}: {found!r:.500}, expected {expected!r:.500}")
    print(f"ok: {what}", flush=True)


def wait_until(what, holds):
    deadline = time.monotonic() + PATIENCE
    while not (holding := holds()) and time.monotonic() < deadline:
        time.sleep(0.1)
    check(what, bool(holding), True)


def error_of(action, **parameters):
    try:
        action(**parameters)
    except ClientError as error:
        return error.response["Error"]["Code"]


def receive(sqs, url, **more):
    everything = {"MessageAttributeNames": ["All"], "MessageSystemAttributeNames": ["All"]}
    for _ in range(PATIENCE // 20):
        if messages := sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20, **everything, **more).get("Messages"):
            return messages
    sys.exit(f"NOT SO: {url} has a message")


def attribute(sqs, url, name):
    return sqs.get_queue_attributes(QueueUrl=url, AttributeNames=[name])["Attributes"][name]


def is_empty(sqs, url):
    return all(attribute(sqs, url, f"ApproximateNumberOfMessages{kind}") == "0" for kind in ("", "NotVisible"))


def messages(one, two, three):
    url = one.create_queue(QueueName="plain")["QueueUrl"]
    typed = {"n": {"DataType": "Number.int", "StringValue": "7"}, "b": {"DataType": "Binary", "BinaryValue": b"\xff"}}
    # In JSON, this body of almost 1 MiB takes 3 MiB.
    body = "é" * 524_000
    sent = two.send_message(QueueUrl=url, MessageBody=body, MessageAttributes=typed, MessageGroupId="g")
    [got] = receive(three, url)
    check("a large message arrives through other brokers", (got["Body"], got["MessageAttributes"]), (body, typed))
    check("its checksum is right", {got["MD5OfBody"], sent["MD5OfMessageBody"]}, {hashlib.md5(body.encode()).hexdigest()})
    check("its id stays the same", got["MessageId"], sent["MessageId"])
    two.send_message(QueueUrl=url, MessageBody="second", MessageGroupId="g")
    [second] = receive(one, url)
    check("a group blocks nothing in a standard queue", second["Attributes"]["MessageGroupId"], "g")
    entries = [{"Id": str(n), "ReceiptHandle": message["ReceiptHandle"]} for n, message in enumerate((got, second))]
    held = two.change_message_visibility_batch(
        QueueUrl=url, Entries=[entry | {"VisibilityTimeout": 100 + n} for n, entry in enumerate(entries)]
    )
    deleted = one.delete_message_batch(QueueUrl=url, Entries=entries)
    check("both are held and deleted", (len(held["Successful"]), len(deleted["Successful"])), (2, 2))
    check("the queue is empty", is_empty(three, url), True)
    two.delete_queue(QueueUrl=url)
    gone = error_of(two.send_message, QueueUrl=url, MessageBody="x")
    check("a deleted queue takes no message", gone, "AWS.SimpleQueueService.NonExistentQueue")


def dead_letters(one, two, _):
    fifo = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
    dead = one.create_queue(QueueName="failed.fifo", Attributes=fifo)["QueueUrl"]
    dead_arn = attribute(one, dead, "QueueArn")
    policy = json.dumps({"deadLetterTargetArn": dead_arn, "maxReceiveCount": 2})
    url = one.create_queue(QueueName="orders.fifo", Attributes=fifo | {"RedrivePolicy": policy})["QueueUrl"]
    check("the source is listed", one.list_dead_letter_source_queues(QueueUrl=dead)["queueUrls"], [url])
    one.send_message(QueueUrl=url, MessageBody="poison", MessageGroupId="g")
    counts = [receive(two, url, VisibilityTimeout=0)[0]["Attributes"]["ApproximateReceiveCount"] for _ in range(2)]
    check("attempts are counted", counts, ["1", "2"])
    [letter] = receive(two, dead, VisibilityTimeout=0)
    check("it becomes a dead letter", letter["Attributes"]["DeadLetterQueueSourceArn"], attribute(one, url, "QueueArn"))
    wait_until("it waits there", lambda: attribute(one, dead, "ApproximateNumberOfMessages") == "1")
    two.start_message_move_task(SourceArn=dead_arn)
    check("a move task brings it back", receive(one, url)[0]["Body"], "poison")
    task = lambda: one.list_message_move_tasks(SourceArn=dead_arn)["Results"][0]
    wait_until("the task is completed", lambda: task()["Status"] == "COMPLETED")
    check("it has moved one message", task()["ApproximateNumberOfMessagesMoved"], 1)


def long_polls(one, two, _):
    url = one.create_queue(QueueName="polled")["QueueUrl"]
    with ThreadPoolExecutor(POLLS) as pool:
        polls = [pool.submit(receive, one, url, VisibilityTimeout=600) for _ in range(POLLS)]
        for first in range(0, POLLS, 10):
            entries = [{"Id": str(n), "MessageBody": str(n)} for n in range(first, first + 10)]
            two.send_message_batch(QueueUrl=url, Entries=entries)
    bodies = sorted(int(poll.result()[0]["Body"]) for poll in polls)
    check(f"{POLLS} long polls get a message each", bodies, list(range(POLLS)))


def other_doors(sqs, port):
    with socket.create_connection(("127.0.0.1", port), timeout=PATIENCE) as line, line.makefile("rwb", 0) as lines:
        lines.write(b"PRODUCE_WITH|trace=4bf9|$queue/mixed|g|\xff\xfe\n")
        check("the line protocol sends", lines.readline()[:3], b"ACK")
        url = sqs.get_queue_url(QueueName="mixed")["QueueUrl"]
        [got] = receive(sqs, url)
        found = {name: value["StringValue"] for name, value in got["MessageAttributes"].items()}
        check("its headers are attributes", found, {"trace": "4bf9", "aklight.encoding": "base64"})
        check("its bytes arrive in Base64", base64.b64decode(got["Body"]), b"\xff\xfe")
        sqs.send_message(QueueUrl=url, MessageBody="from SQS")
        lines.write(b"RECEIVE|mixed|1|20000|30000\n")
        check("the line protocol receives", lines.readline().split(b"|")[-1], b"from SQS\n")


def query_protocol():
    try:
        urllib.request.urlopen(os.environ["AWS_ENDPOINT_URL"], b"Action=ListQueues&Version=2012-11-05")
        answer = b""
    except urllib.error.HTTPError as error:
        answer = error.read()
    check("the Query protocol is refused in XML", b"UnsupportedOperation</Code>" in answer, True)


def command_line():
    def aws(*arguments):
        # Version 1 of the CLI ignores the variable for SQS.
        command = [sys.executable, "-m", "awscli", "--endpoint-url", os.environ["AWS_ENDPOINT_URL"], "sqs", *arguments]
        return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout or "{}")

    queue = ["--queue-url", aws("create-queue", "--queue-name", "cli")["QueueUrl"]]
    aws("send-message", *queue, "--message-body", "resize 17.png")
    [message] = aws("receive-message", *queue, "--wait-time-seconds", "20")["Messages"]
    aws("delete-message", *queue, "--receipt-handle", message["ReceiptHandle"])
    check("the AWS CLI sends, receives and deletes", message["Body"], "resize 17.png")


def celery(sqs):
    command = [sys.executable, "-m", "celery", "-A", "sqs_clients", "--quiet", "worker", "--concurrency", "2"]
    with subprocess.Popen(command, env=os.environ | {"C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore"}) as worker:
        try:
            for number in range(10):
                square.delay(number)
            wait_until("Celery runs ten tasks, one of them twice", lambda: len(list(Path().glob("square-*"))) == 10)
            url = sqs.get_queue_url(QueueName="celery")["QueueUrl"]
            wait_until("Celery deletes their messages", lambda: is_empty(sqs, url))
        finally:
            worker.terminate()


def main(port, *urls):
    config = Config(max_pool_connections=POLLS)
    clients = [boto3.client("sqs", endpoint_url=url, config=config) for url in urls]
    for session in (messages, dead_letters, long_polls):
        session(*clients)
    other_doors(clients[1], int(port))
    query_protocol()
    command_line()
    celery(clients[2])


if __name__ == "__main__":
    main(*sys.argv[1:])
