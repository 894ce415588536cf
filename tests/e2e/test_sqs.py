"""Tests the SQS API with boto3, the AWS CLI, Celery, and the unchanged SQS tests of moto."""

import base64
import hashlib
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from xml.etree import ElementTree

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from support import ROOT, Cluster, run, wait_for
from support.celery_tasks import square

pytestmark = pytest.mark.xdist_group("sqs")

# More than the connections that a broker allows before authentication.
LONG_POLLS = 100
# The version must be the one in requirements.txt.
MOTO_VERSION = "5.2.7"
MOTO_SHA256 = "f8bb0cb3812a5416cd40bd9587acf76ec6151ad40112900d21cae8a42d39bb69"
# The number of moto's tests that pass. It reveals a test that has begun to skip itself.
MOTO_PASSING = 137
MOTO_FAILING = {
    # A policy is rejected, because it would not be enforced.
    "test_create_queue_with_policy",
    "test_set_queue_attribute_empty_policy_removes_attr",
    "test_get_queue_attributes_template_response_validation",
    # AddPermission and RemovePermission return UnsupportedOperation.
    "test_permissions",
    "test_add_permission_errors",
    "test_remove_permission_errors",
    # All regions have the same queues.
    "test_create_queues_in_multiple_region",
    # It expects the server at localhost:5000.
    "test_get_queue_with_prefix",
}
# These tests sleep, and then allow the broker a second at most. The tests of timeouts below wait for the same events.
MOTO_TIMED = {
    "test_batch_change_message_visibility_on_old_message",
    "test_change_message_visibility",
    "test_change_message_visibility_on_old_message",
    "test_change_message_visibility_on_visible_message",
    "test_fifo_send_message_when_same_group_id_is_in_dlq",
    "test_message_becomes_inflight_when_received",
    "test_message_delay_is_more_than_15_minutes",
    "test_message_retention_period",
    "test_receive_message_that_becomes_visible_while_long_polling",
}
# moto's own fixture gets the account from the service STS.
MOTO_CONFTEST = """
import pytest

@pytest.fixture
def account_id():
    return "123456789012"

def pytest_collection_modifyitems(items):
    items[:] = [item for item in items if item.name not in {omitted}]
"""


def aws_variables(broker):
    return {
        "AWS_ACCESS_KEY_ID": "any",
        "AWS_SECRET_ACCESS_KEY": "any",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_ENDPOINT_URL": broker.url,
        "CELERY_BROKER_URL": broker.url.replace("http://", "sqs://any:any@"),
        "no_proxy": "127.0.0.1",
    }


@pytest.fixture(scope="module")
def cluster(module_processes, aklight):
    """Three brokers. The variables of the AWS clients name the first."""
    cluster = Cluster(module_processes, aklight, 3).start()
    with pytest.MonkeyPatch.context() as patch:
        for name, value in aws_variables(cluster[1]).items():
            patch.setenv(name, value)
        yield cluster


@pytest.fixture(scope="module")
def clients(cluster):
    """A boto3 client for each broker."""
    session = boto3.Session()
    config = Config(max_pool_connections=LONG_POLLS)
    return [session.client("sqs", endpoint_url=broker.url, config=config) for broker in cluster]


def receive(sqs, url, **parameters):
    """Waits for at least one message, and returns the messages."""
    parameters |= {"MessageAttributeNames": ["All"], "MessageSystemAttributeNames": ["All"], "WaitTimeSeconds": 20}
    return wait_for(lambda: sqs.receive_message(QueueUrl=url, **parameters).get("Messages"), what=f"a message in {url}")


def attribute(sqs, url, name):
    return sqs.get_queue_attributes(QueueUrl=url, AttributeNames=[name])["Attributes"][name]


def is_empty(sqs, url):
    return all(attribute(sqs, url, f"ApproximateNumberOfMessages{kind}") == "0" for kind in ("", "NotVisible"))


@pytest.fixture
def moto_sources(tmp_path):
    """A directory with moto's SQS tests, which only its source archive contains. The archive is cached in target/."""
    name = f"moto-{MOTO_VERSION}"
    archive = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / f"{name}.tar.gz"
    if not archive.exists():
        download = ["download", "--no-deps", "--no-binary=moto", f"--dest={archive.parent}", f"moto=={MOTO_VERSION}"]
        run(sys.executable, "-m", "pip", *download)
    assert hashlib.sha256(archive.read_bytes()).hexdigest() == MOTO_SHA256, archive
    run("tar", "-xf", archive, "-C", tmp_path, f"{name}/tests/__init__.py", f"{name}/tests/test_sqs")
    return tmp_path / name


# It comes first, because the shared cluster would use CPU time while it runs.
@pytest.mark.parametrize(
    "omitted",
    [
        pytest.param(MOTO_TIMED, id="untimed"),
        pytest.param(set(), id="all", marks=[pytest.mark.full, pytest.mark.exclusive]),
    ],
)
def test_the_suite_of_moto_passes_except_for_the_known_differences(broker, moto_sources, omitted):
    (moto_sources / "tests/conftest.py").write_text(MOTO_CONFTEST.format(omitted=omitted))
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")} | {
        **aws_variables(broker),
        "TEST_SERVER_MODE": "true",
        "TEST_SERVER_MODE_ENDPOINT": broker.url,
        "MOTO_CALL_RESET_API": "false",
    }
    report = moto_sources / "report.xml"
    flags = ["--disable-plugin-autoload", "--tb=short", f"--junit-xml={report}", "tests/test_sqs/test_sqs.py"]
    output = run(sys.executable, "-m", "pytest", *flags, cwd=moto_sources, env=environment, status=1)

    cases = [case for case in ElementTree.parse(report).iter("testcase") if case.find("skipped") is None]
    failed = {case.get("name") for case in cases if any(part.tag in ("failure", "error") for part in case)}
    assert failed == MOTO_FAILING, output
    assert len(cases) - len(failed) == MOTO_PASSING - len(omitted)


def test_messages_are_sent_received_and_deleted_through_different_brokers(clients):
    one, two, three = clients
    url = one.create_queue(QueueName="plain")["QueueUrl"]
    typed = {"n": {"DataType": "Number.int", "StringValue": "7"}, "b": {"DataType": "Binary", "BinaryValue": b"\xff"}}
    # In JSON, this body of almost 1 MiB takes 3 MiB.
    body = "é" * 524_000
    sent = two.send_message(QueueUrl=url, MessageBody=body, MessageAttributes=typed, MessageGroupId="g")
    [first] = receive(three, url)
    assert ([first["Body"]], first["MessageAttributes"]) == ([body], typed)
    assert first["MD5OfBody"] == sent["MD5OfMessageBody"] == hashlib.md5(body.encode()).hexdigest()
    assert first["MessageId"] == sent["MessageId"]
    # In a standard queue, a message in flight does not block its group.
    two.send_message(QueueUrl=url, MessageBody="second", MessageGroupId="g")
    [second] = receive(one, url)
    assert second["Attributes"]["MessageGroupId"] == "g"
    entries = [{"Id": str(n), "ReceiptHandle": message["ReceiptHandle"]} for n, message in enumerate((first, second))]
    timeouts = [entry | {"VisibilityTimeout": 100 + n} for n, entry in enumerate(entries)]
    assert len(two.change_message_visibility_batch(QueueUrl=url, Entries=timeouts)["Successful"]) == 2
    assert len(one.delete_message_batch(QueueUrl=url, Entries=entries)["Successful"]) == 2
    assert is_empty(three, url)
    two.delete_queue(QueueUrl=url)
    with pytest.raises(ClientError) as raised:
        two.send_message(QueueUrl=url, MessageBody="x")
    assert raised.value.response["Error"]["Code"] == "AWS.SimpleQueueService.NonExistentQueue"


def test_a_message_moves_to_the_dead_letter_queue_and_back(clients):
    one, two, _ = clients
    fifo = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
    dead_url = one.create_queue(QueueName="failed.fifo", Attributes=fifo)["QueueUrl"]
    dead_arn = attribute(one, dead_url, "QueueArn")
    policy = json.dumps({"deadLetterTargetArn": dead_arn, "maxReceiveCount": 2})
    url = one.create_queue(QueueName="orders.fifo", Attributes=fifo | {"RedrivePolicy": policy})["QueueUrl"]
    assert one.list_dead_letter_source_queues(QueueUrl=dead_url)["queueUrls"] == [url]
    sent = one.send_message(QueueUrl=url, MessageBody="poison", MessageGroupId="g")
    for count in ("1", "2"):
        assert receive(two, url, VisibilityTimeout=0)[0]["Attributes"]["ApproximateReceiveCount"] == count
    [dead_letter] = receive(two, dead_url, VisibilityTimeout=0)
    assert dead_letter["MessageId"] == sent["MessageId"]
    assert dead_letter["Attributes"]["DeadLetterQueueSourceArn"] == attribute(one, url, "QueueArn")
    wait_for(lambda: attribute(one, dead_url, "ApproximateNumberOfMessages") == "1", what="the dead letter is visible")

    # The dead letter does not block its group.
    one.send_message(QueueUrl=url, MessageBody="next", MessageGroupId="g")
    one.delete_message(QueueUrl=url, ReceiptHandle=receive(one, url)[0]["ReceiptHandle"])

    two.start_message_move_task(SourceArn=dead_arn)
    assert receive(one, url)[0]["Body"] == "poison"

    def move_task():
        return one.list_message_move_tasks(SourceArn=dead_arn)["Results"][0]

    wait_for(lambda: move_task()["Status"] == "COMPLETED", what="the move task is completed")
    assert move_task()["ApproximateNumberOfMessagesMoved"] == 1


def test_a_long_poll_gets_a_message_whose_visibility_timeout_ends(clients):
    sqs = clients[0]
    url = sqs.create_queue(QueueName="returning", Attributes={"VisibilityTimeout": "600"})["QueueUrl"]
    sqs.send_message(QueueUrl=url, MessageBody="x")
    [message] = receive(sqs, url)
    assert attribute(sqs, url, "ApproximateNumberOfMessages") == "0"
    assert attribute(sqs, url, "ApproximateNumberOfMessagesNotVisible") == "1"

    started = time.monotonic()
    sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=1)
    assert sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"][0]["Body"] == "x"
    assert time.monotonic() - started > 0.9


def test_an_earlier_receipt_extends_the_visibility_timeout(clients):
    sqs = clients[0]
    url = sqs.create_queue(QueueName="extended", Attributes={"VisibilityTimeout": "1"})["QueueUrl"]
    sqs.send_message(QueueUrl=url, MessageBody="x")
    receipt = receive(sqs, url)[0]["ReceiptHandle"]
    wait_for(lambda: attribute(sqs, url, "ApproximateNumberOfMessages") == "1", what="the message is visible again")
    assert receive(sqs, url, VisibilityTimeout=600)[0]["ReceiptHandle"] != receipt

    entry = {"Id": "1", "ReceiptHandle": receipt, "VisibilityTimeout": 900}
    assert len(sqs.change_message_visibility_batch(QueueUrl=url, Entries=[entry])["Successful"]) == 1
    sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=receipt, VisibilityTimeout=1200)
    assert not sqs.receive_message(QueueUrl=url).get("Messages")
    # This would be an extension if the timeout were still 600 or 900 seconds.
    with pytest.raises(ClientError, match="shorter timeout"):
        sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=receipt, VisibilityTimeout=1000)


def test_a_message_of_a_batch_is_delayed_for_at_most_15_minutes(clients):
    sqs = clients[0]
    url = sqs.create_queue(QueueName="delayed")["QueueUrl"]
    entries = [{"Id": str(delay), "MessageBody": str(delay), "DelaySeconds": delay} for delay in (901, 900, 1)]
    assert [entry["Id"] for entry in sqs.send_message_batch(QueueUrl=url, Entries=entries)["Failed"]] == ["901"]
    assert [message["Body"] for message in receive(sqs, url, MaxNumberOfMessages=10)] == ["1"]


def test_a_message_expires_after_the_retention_period(clients):
    sqs = clients[0]
    url = sqs.create_queue(QueueName="expiring", Attributes={"MessageRetentionPeriod": "1"})["QueueUrl"]
    sqs.send_message(QueueUrl=url, MessageBody="x")
    wait_for(lambda: is_empty(sqs, url), what="the message has expired")
    assert not sqs.receive_message(QueueUrl=url).get("Messages")


def test_many_long_polls_get_a_message_each(clients):
    one, two, _ = clients
    url = one.create_queue(QueueName="polled")["QueueUrl"]
    with ThreadPoolExecutor(LONG_POLLS) as pool:
        polls = [pool.submit(receive, one, url, VisibilityTimeout=600) for _ in range(LONG_POLLS)]
        for first in range(0, LONG_POLLS, 10):
            entries = [{"Id": str(n), "MessageBody": str(n)} for n in range(first, first + 10)]
            two.send_message_batch(QueueUrl=url, Entries=entries)
    assert sorted(int(poll.result()[0]["Body"]) for poll in polls) == list(range(LONG_POLLS))


def test_sqs_and_the_line_protocol_share_queues(cluster, clients):
    sqs = clients[1]
    with cluster[1].connect() as connection:
        connection.socket.sendall(b"PRODUCE_WITH|trace=4bf9|$queue/mixed|g|\xff\xfe\n")
        assert connection.receive().startswith("ACK")
        url = sqs.get_queue_url(QueueName="mixed")["QueueUrl"]
        [message] = receive(sqs, url)
        attributes = {name: value["StringValue"] for name, value in message["MessageAttributes"].items()}
        assert attributes == {"trace": "4bf9", "aklight.encoding": "base64"}
        assert base64.b64decode(message["Body"]) == b"\xff\xfe"
        sqs.send_message(QueueUrl=url, MessageBody="from SQS")
        assert connection.request("RECEIVE|mixed|1|20000|30000").split("|")[-1] == "from SQS"


def test_the_aws_cli_sends_receives_and_deletes(cluster):
    def aws(*arguments):
        # Version 1 of the CLI ignores AWS_ENDPOINT_URL for SQS.
        output = run(sys.executable, "-m", "awscli", "--endpoint-url", cluster[1].url, "sqs", *arguments)
        return json.loads(output or "{}")

    queue = ["--queue-url", aws("create-queue", "--queue-name", "cli")["QueueUrl"]]
    aws("send-message", *queue, "--message-body", "resize 17.png")
    [message] = aws("receive-message", *queue, "--wait-time-seconds", "20")["Messages"]
    aws("delete-message", *queue, "--receipt-handle", message["ReceiptHandle"])
    assert message["Body"] == "resize 17.png"


def start_celery(processes):
    command = [sys.executable, "-m", "celery", "-A", "celery_tasks", "--quiet", "worker", "--concurrency=2"]
    return processes.start("celery", *command, cwd=ROOT / "tests/e2e/support", env={"C_FORCE_ROOT": "1"})


def test_celery_runs_and_retries_tasks(clients, processes, tmp_path):
    worker = start_celery(processes)
    try:
        for number in range(10):
            square.delay(str(tmp_path), number)
        wait_for(lambda: len(list(tmp_path.glob("square-*"))) == 10, what="ten tasks have run, one of them twice")
        url = clients[2].get_queue_url(QueueName="celery")["QueueUrl"]
        wait_for(lambda: is_empty(clients[2], url), what="their messages are deleted")
    finally:
        # SIGKILL would leave the worker's child processes running.
        worker.stop()


@pytest.mark.full
def test_a_supervised_celery_worker_continues_after_a_restart_of_the_broker(cluster, processes, tmp_path):
    workers = [start_celery(processes)]

    def has_run(number):
        # This is what the supervisor in docs/guides/sqs.md does.
        if workers[-1].poll() is not None:
            workers.append(start_celery(processes))
        return (tmp_path / f"square-{number * number}").exists()

    try:
        square.delay(str(tmp_path), 1)
        wait_for(lambda: has_run(1))
        assert cluster[1].stop() == 0
        cluster[1].start()
        cluster.wait_until_ready()
        square.delay(str(tmp_path), 2)
        wait_for(lambda: has_run(2))
    finally:
        workers[-1].stop()
