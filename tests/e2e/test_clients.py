"""Tests common clients with their default settings, against a broker that requires authentication."""

import json
import re
import socket

import boto3
import pytest
from paho.mqtt import client as paho

from support import ROOT, TIMEOUT, Cluster, free_port, run, wait_for
from support.kafka_clients import producer

pytestmark = pytest.mark.xdist_group("clients")

# Debian 12's boto3 is older than the JSON protocol.
OLD_BOTO3 = """
import boto3, botocore, json, sys
sqs = boto3.Session(*sys.argv[2:]).client("sqs", "us-east-1", endpoint_url=sys.argv[1])
assert sqs.meta.service_model.protocol == "query"
url = sqs.create_queue(QueueName="old", Attributes={"VisibilityTimeout": "77"}, tags={"team": "a&b"})["QueueUrl"]
assert url in sqs.list_queues()["QueueUrls"] and sqs.list_queue_tags(QueueUrl=url)["Tags"] == {"team": "a&b"}
assert sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]["VisibilityTimeout"] == "77"
typed = {"n": {"DataType": "Number", "StringValue": "7"}, "b": {"DataType": "Binary", "BinaryValue": b"\\xff"}}
entries = [{"Id": str(n), "MessageBody": f"<{n}> & é\\r\\n", "MessageAttributes": typed} for n in range(10)]
assert len(sqs.send_message_batch(QueueUrl=url, Entries=entries)["Successful"]) == 10
messages = sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, MessageAttributeNames=["All"])["Messages"]
received = [(message["Body"], message["MessageAttributes"]) for message in messages]
assert received == [(entry["MessageBody"], typed) for entry in entries]
sqs.delete_message(QueueUrl=url, ReceiptHandle=messages[0]["ReceiptHandle"])
try:
    sqs.get_queue_url(QueueName="missing")
except sqs.exceptions.QueueDoesNotExist:
    print("complete")
"""


@pytest.fixture(scope="module")
def proxy_port():
    return free_port()


@pytest.fixture(scope="module")
def broker(module_processes, aklight, proxy_port):
    flags = [f"--public-url=http://localhost:{proxy_port}"]
    cluster = Cluster(module_processes, aklight, 1, *flags, auth=True, kafka=True, mqtt=True).start()
    return cluster[1]


def command(broker, *arguments, **options):
    login = [f"--brokers={broker.address}", f"--key={broker.cluster.key}"]
    return run(broker.cluster.program, *arguments, *login, **options)


def mosquitto(broker, program, *flags, login=None):
    user, password = login or broker.cluster.key.split(".")
    return run(f"mosquitto_{program}", "-p", broker.mqtt_port, "-u", user, "-P", password, *flags, timeout=TIMEOUT)


def test_mqtt_works_over_websockets_for_allowed_pages(broker):
    def connect(origin):
        client = paho.Client(paho.CallbackAPIVersion.VERSION2, transport="websockets")
        client.username_pw_set("root", broker.cluster.key)
        client.ws_set_options(headers={"Origin": origin})
        client.connect("127.0.0.1", broker.mqtt_port)
        return client

    with pytest.raises(paho.WebsocketConnectionError):
        connect("https://evil.example.com")
    client = connect("http://127.0.0.1:3000")
    payloads = []
    payload = bytes(range(256)) * 1000
    client.on_message = lambda _client, _data, message: payloads.append(message.payload)
    client.subscribe("dashboard", 1)
    client.publish("dashboard", payload, 1)
    assert wait_for(lambda: client.loop() == paho.MQTT_ERR_SUCCESS and payloads, interval=0) == [payload]
    client.disconnect()


def test_a_large_retained_message_is_delivered(broker, tmp_path):
    (tmp_path / "devices").write_text("x" * 1_500_000)
    mosquitto(broker, "pub", "-q", 1, "-r", "-t", "zigbee/devices", "-f", tmp_path / "devices")
    assert mosquitto(broker, "sub", "-t", "zigbee/#", "-C", 1, "-F", "%l") == "1500000\n"
    assert len(command(broker, "fetch", "zigbee/devices")) > 1_500_000


def test_a_large_message_is_fetched_although_every_byte_is_escaped(broker, tmp_path):
    (tmp_path / "pipes").write_text("|" * 2_000_000)
    mosquitto(broker, "pub", "-q", 1, "-t", "escaped", "-f", tmp_path / "pipes")
    assert command(broker, "fetch", "escaped").count("|") >= 2_000_000


def test_a_short_secret_works_for_a_health_check(broker):
    login = broker.cluster.add_key("sensor", "--short", "--permission=read $SYS/broker/#").split(".")
    assert len(login[1]) == 22
    for topic in ("$SYS/broker/uptime", "$SYS/#"):
        assert re.fullmatch(r"\d+ seconds\n", mosquitto(broker, "sub", "-t", topic, "-C", 1, login=login))
    assert broker.http("/cluster", key=".".join(login)[:-1], check=False).status == 401


def test_sqs_works_with_the_query_protocol(broker):
    assert run("/usr/bin/python3", "-c", OLD_BOTO3, broker.url, *broker.cluster.key.split(".")) == "complete\n"


def test_sqs_works_behind_the_documented_proxy(broker, proxy_port, processes, tmp_path):
    location = re.search(r"`(location / .*?)`", (ROOT / "docs/operations/security.md").read_text())[1]
    server = f"server {{ listen 127.0.0.1:{proxy_port}; {location.replace('7070', str(broker.http_port))} }}"
    config = f"daemon off; master_process off; pid {tmp_path}/pid; events {{}} http {{ access_log off; {server} }}"
    (tmp_path / "nginx.conf").write_text(config)
    processes.start("nginx", "nginx", "-e", "stderr", "-c", tmp_path / "nginx.conf")
    wait_for(lambda: socket.create_connection(("127.0.0.1", proxy_port)).close() is None)
    key_id, secret = broker.cluster.key.split(".")
    endpoint = f"http://localhost:{proxy_port}"
    sqs = boto3.Session(key_id, secret, region_name="us-east-1").client("sqs", endpoint_url=endpoint)
    url = sqs.create_queue(QueueName="proxied")["QueueUrl"]
    assert url == f"{endpoint}/123456789012/proxied"
    sqs.send_message(QueueUrl=url, MessageBody="x")
    assert sqs.receive_message(QueueUrl=url)["Messages"][0]["Body"] == "x"
    # In JSON, this body is longer than what nginx accepts by default.
    sqs.send_message(QueueUrl=url, MessageBody='"' * 600_000)


def test_one_dead_letter_is_recovered(broker):
    def queue(*arguments, **options):
        return command(broker, "queue", *arguments, f"--http=127.0.0.1:{broker.http_port}", **options)

    def ready(name):
        return broker.http(f"/messages/queues/{name}").json()["counts"]["ready"]

    broker.http("/messages/queues", json={"name": "mail", "max_attempts": 1})
    with broker.connect() as connection:
        for text in ("one", "two"):
            connection.request(f"PRODUCE|$queue/mail||{text}")
        assert len(connection.listing("RECEIVE|mail|2|20000|30000")) == 3
    wait_for(lambda: ready("mail.dead") == 2)
    with broker.connect() as connection:
        line = connection.listing("RECEIVE|mail.dead|1|20000|30000")[0]
    message_id = re.search(r"\|(\d+)\.1\|", line)[1]
    assert "moved from mail.dead: 1" in queue("redrive", "mail.dead", f"--id={message_id}")
    wait_for(lambda: (ready("mail"), ready("mail.dead")) == (1, 1))
    assert "has no message" in queue("redrive", "mail.dead", f"--id={message_id}", fails=True)


def test_an_oversized_kafka_record_is_refused_once(broker):
    user, password = broker.cluster.key.split(".")
    settings = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "message.max.bytes": 50_000_000}
    settings |= {"sasl.username": user, "sasl.password": password, "message.timeout.ms": TIMEOUT * 1000}
    writer = producer(broker.cluster, settings)
    errors = []
    for size in (40_000_000, 1):
        writer.produce("large", b"x" * size, on_delivery=lambda error, _: errors.append(error and error.name()))
        writer.flush(TIMEOUT)
    assert errors == ["MSG_SIZE_TOO_LARGE", None]


def test_json_output_has_no_control_characters(broker):
    broker.request("PRODUCE|controls||\x9b31m\x7f")
    output = command(broker, "fetch", "controls", "--output=json")
    assert output.isascii() and "\x7f" not in output and json.loads(output)["payload"] == "\x9b31m\x7f"


def test_a_repeated_error_is_logged_once(processes, aklight):
    cluster = Cluster(processes, aklight).start(command=["prlimit", "--nofile=64", aklight, "broker"])
    connections = [socket.create_connection(("127.0.0.1", cluster[1].port)) for _ in range(90)]
    wait_for(lambda: "cannot be accepted" in cluster[1].process.output())
    # The later ones get a response only after the broker has accepted some more, and has failed again.
    for connection in connections[:60]:
        connection.sendall(b"QUIT\n")
        connection.recv(100)
        connection.close()
    assert cluster[1].process.output().count("cannot be accepted") == 1
