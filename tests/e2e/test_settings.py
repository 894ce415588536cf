"""Stored settings, join tokens and replies on WhatsApp, with real brokers, consumers and producers."""

import json
import re

import pytest

from support import Cluster, Connection, http, run, wait_for
from support import sample_data as data
from support.receiver import Receiver
from support.twilio import FakeTwilio

SECRET = "canary-in-the-url"


@pytest.fixture
def webhook():
    with Receiver("127.0.0.1") as receiver:
        yield receiver


def start_consumer(cluster, directory="offsets", env=None):
    key = cluster[2 if len(cluster.brokers) > 1 else 1].http("/auth/keys/alerts").json()["key"]
    env = (env or {}) | {"AKLIGHT_KEY": key, "AKLIGHT_BROKERS": cluster.addresses}
    flags = [f"--offsets-dir={cluster.directory / directory}", "--group-wait=0s"]
    return cluster.processes.start("consumer", cluster.program, "consumer", *flags, env=env)


def test_a_secret_is_encrypted_and_survives_the_loss_of_a_broker_and_a_new_cluster_secret(start_cluster, webhook):
    cluster = start_cluster(3, auth=True)
    cluster.add_key("alerts", "--role=consumer")
    consumer = start_consumer(cluster)
    url = f"{webhook.url}/{SECRET}"
    cluster.admin("channels", "add", "phone", "--type=webhook", "--url-file=/dev/stdin", input=url)
    assert "exists" in cluster.admin("channels", "add", "phone", "--type=webhook", f"--url={url}", fails=True)
    wait_for(lambda: json.loads(cluster.admin("channels", "list", "-o", "json"))[0]["applied_by"])
    cluster.admin("channels", "test", "phone")
    assert len(webhook.texts(SECRET)) == 1

    for role in ("viewer", "producer"):
        with Connection(cluster[1].port, cluster.add_key(role[:4], f"--role={role}")) as connection:
            assert connection.request("SETTINGS|channels").startswith("ERR|forbidden")
    with Connection(cluster[1].port, cluster.add_key("app", "--permission=write metrics/#")) as connection:
        assert connection.request("SETTINGS|targets/web1").startswith("ERR|forbidden")
    assert consumer.stop() == 0
    # A running broker might delete a file during the search.
    for broker in cluster:
        broker.kill()
    run("grep", "--recursive", "--files-with-matches", SECRET, cluster.directory, status=1)
    cluster.start()

    def secret(*arguments):
        return run(cluster.program, "secret", *arguments, f"--cluster-secret-file={cluster.secret_file}")

    def next_step(output):
        return re.search(r"Run: aklight secret (\w+) (\S+)", output).groups()

    use = next_step(secret("add"))
    remove = next_step(secret(*use))
    cluster.key = secret("root-key").strip()
    for broker in cluster:
        wait_for(lambda: broker.http("/auth/me"))
    wait_for(lambda: any("encrypted with the current secret" in broker.process.output() for broker in cluster))
    secret(*remove)
    for broker in cluster:
        broker.kill()
    for node_id in (2, 3):
        cluster[node_id].start()
    wait_for(lambda: start_consumer(cluster, "elsewhere"))
    wait_for(lambda: cluster[3].http("/api/alerts/test", json={"channel": "phone"}).json()["is_success"])


def test_a_join_token_works_once_and_only_for_its_host_and_its_cluster(start_cluster, processes, aklight, tmp_path):
    cluster = start_cluster(auth=True)
    token = cluster.admin("hosts", "add", "web2", "--token", f"--address={cluster.addresses}").strip()

    def command(spool, *flags):
        return [aklight, "producer", "--docker=off", f"--spool-dir={tmp_path / spool}", f"--join={token}", *flags]

    def last_seen():
        return max((host["last_seen"] for host in json.loads(cluster.admin("hosts", "list", "-o", "json"))), default=0)

    (tmp_path / "other").mkdir()
    with type(processes)(tmp_path / "other") as others:
        impostor = Cluster(others, aklight, auth=True).start()
        assert "certificate" in run(*command("first", f"--brokers={impostor.addresses}"), fails=True)
    # The second start uses the saved key.
    for _ in range(2):
        before = data.now_ms()
        producer = processes.start("producer", *command("first"))
        wait_for(lambda: last_seen() > before)
        assert "died" not in producer.output()
        assert producer.stop() == 0
    assert "the join token was used" in run(*command("second"), fails=True)
    key = (tmp_path / "first/join.key").read_text().split()[1]
    assert (tmp_path / "first/join.key").stat().st_mode & 0o007 == 0
    for path, body in (("/messages/messages/topic/metrics/docker/web1/cpu", {"data": "1"}), ("/api/overview", None)):
        assert http(cluster[1].url + path, json=body, key=key, check=False).status == 403


def test_replies_on_whatsapp_work_once_and_only_from_a_recipient(start_cluster):
    cluster = start_cluster(auth=True)
    broker = cluster[1]
    cluster.add_key("alerts", "--role=consumer")
    with FakeTwilio("127.0.0.1") as twilio:
        recipient = twilio.env["TWILIO_TO_NUMBER"]
        sender = twilio.env["TWILIO_FROM_NUMBER"]
        channel = {"type": "whatsapp", "account_sid": "ACfake", "auth_token": "secret", "from": sender, "to": recipient}
        broker.http("/settings/channels/phone", json=channel, method="PUT")
        cluster.admin("rules", "add", "hot", "--match=metrics/oven", "--fire=> 200")
        env = {"TWILIO_BASE_URL": twilio.env["TWILIO_BASE_URL"]}
        twilio.receive(recipient, "silence 2h")
        consumer = start_consumer(cluster, env=env)

        def sent():
            """Returns the first word of each message about the rule."""
            return [form["Body"].split()[0].rstrip(":") for form in twilio.accepted() if "hot" in form["Body"]]

        def alert():
            return broker.http("/api/last?match=alerts/hot/%23").json()["records"][0]["payload"]

        wait_for(lambda: broker.http("/metrics/oven", b"250") and sent() and twilio.inbound_polls, interval=1)
        twilio.receive("+34600000666", "silence 2h")
        twilio.receive(recipient, "Status")
        twilio.receive(recipient, "ack")
        wait_for(lambda: sent() == ["***", "Firing", "Acknowledged"])
        wait_for(lambda: alert().get("acknowledged_by", "").endswith("01"))
        assert "silenced_until" not in alert()

        # A consumer on another host takes over.
        assert consumer.stop() == 0
        start_consumer(cluster, "elsewhere", env)
        twilio.receive(recipient, "silence 2h")
        wait_for(lambda: abs(alert().get("silenced_until", 0) - data.now_ms() - 2 * data.HOUR) < 120_000)
        wait_for(lambda: sent() == ["***", "Firing", "Acknowledged", "Silenced"])
