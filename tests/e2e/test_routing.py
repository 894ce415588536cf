"""Who gets an alert, compared with a real Alertmanager, and what happens while a channel fails."""

import json
import random
import time

import pytest

from support import Cluster, free_port, http, run, wait_for
from support.receiver import Receiver

# The selectors of three channels. The fourth is the default.
ROUTES = {
    "phone": ['severity="critical"'],
    "shop": ['project=~"shop|blog"', 'team!="db"'],
    "db": ['team="db"', 'project!~"s.*"', 'severity!="info"'],
}
HOT = {"match": "metrics/room/+", "fire": "> 80", "severity": "critical"}


@pytest.fixture
def cluster(processes, aklight):
    return Cluster(processes, aklight, 1, auth=True).start()


@pytest.fixture
def receiver():
    with Receiver("127.0.0.1") as receiver:
        yield receiver


def start_consumer(cluster, name, key, *flags, **env):
    """Starts a consumer with a directory of its own. It has only the stored channels."""
    flags = [f"--brokers={cluster.addresses}", f"--offsets-dir={cluster.directory}/{name}", *flags]
    env = {"AKLIGHT_KEY": key, "AKLIGHT_GROUP_WAIT": "0s"} | env
    return cluster.processes.start(name, cluster.program, "consumer", *flags, env=env)


def add_channel(cluster, name, url, *flags, service="webhook"):
    cluster.admin("channels", "add", name, f"--type={service}", f"--url={url}", *flags)


def delivered(receiver, channel, state="firing"):
    """Returns the alerts of this state that a channel has accepted."""
    alerts = [alert for text in receiver.texts(f"/{channel}") for alert in json.loads(text)["alerts"]]
    return [alert for alert in alerts if alert["state"] == state]


def rules_of(alerts):
    return sorted(alert["rule"] for alert in alerts)


def consumer_status(cluster):
    records = cluster[1].http("/api/last?match=consumers/%2B").json()["records"]
    return records[0]["payload"] if records else {}


def alertmanager_config(routes):
    children = [{"receiver": name, "matchers": matchers, "continue": True} for name, matchers in routes.items()]
    receivers = [{"name": name} for name in (*routes, "rest")]
    return json.dumps({"route": {"receiver": "rest", "routes": children}, "receivers": receivers})


def test_channels_get_the_alerts_that_alertmanager_routes_to_them_also_after_a_takeover(cluster, receiver, tmp_path):
    rng = random.Random(69)
    choices = {
        "severity": ["critical", "warning", "info"],
        "project": ["shop", "blog", "shops", ""],
        "team": ["db", "web", ""],
    }
    label_sets = {f"r{n}": {name: rng.choice(values) for name, values in choices.items()} for n in range(200)}
    config = tmp_path / "alertmanager.yml"
    config.write_text(alertmanager_config(ROUTES))
    expected = {channel: [] for channel in (*ROUTES, "rest")}
    rules = []
    for rule, labels in label_sets.items():
        pairs = [f"{name}={value}" for name, value in labels.items() if value]
        for channel in run("amtool", "config", "routes", "test", f"--config.file={config}", *pairs).strip().split(","):
            expected[channel].append(rule)
        # Half of the rules are PromQL, and the others thresholds.
        query = {"expr": "aklight_value > 80", "interval": "2s"}
        keys = query if len(rules) % 2 else HOT
        others = [pair for pair in pairs if not pair.startswith("severity")]
        keys = keys | {"name": rule, "severity": labels["severity"], "labels": others}
        rules.append("[[rule]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()))
    (tmp_path / "rules.toml").write_text("".join(rules))
    expected = {channel: sorted(names) for channel, names in expected.items()}
    assert all(expected.values())

    for name, matchers in ROUTES.items():
        add_channel(cluster, name, f"{receiver.url}/{name}", "--selector={" + ", ".join(matchers) + "}")
    add_channel(cluster, "rest", f"{receiver.url}/rest", "--default")
    key = cluster.add_key("alerts", "--role=consumer")
    first = start_consumer(cluster, "first", key, f"--rules={tmp_path}/rules.toml", "--group-wait=2s")
    wait_for(lambda: len(consumer_status(cluster).get("channels", [])) == 5)
    wait_for(lambda: consumer_status(cluster).get("evaluating") is not False)

    def received(state):
        return {channel: rules_of(delivered(receiver, channel, state)) for channel in expected}

    cluster[1].request("PRODUCE|metrics/room/a||90")
    wait_for(lambda: received("firing") == expected, timeout=120)
    assert first.stop() == 0

    second = start_consumer(cluster, "second", key, f"--rules={tmp_path}/rules.toml", "--group-wait=2s")
    wait_for(lambda: "took over" in second.output())
    cluster[1].request("PRODUCE|metrics/room/a||10")
    wait_for(lambda: received("ok") == expected, timeout=120)
    assert received("firing") == expected


def test_a_channel_with_a_revoked_token_is_shown_and_reported_and_gets_its_alerts_after_the_repair(cluster, receiver):
    broker = cluster[1]
    broker.http("/settings/rules/hot", method="PUT", json=HOT)
    receiver.statuses["/phone"] = 401
    add_channel(cluster, "phone", f"{receiver.url}/phone")
    add_channel(cluster, "team", f"{receiver.url}/team", '--selector={team="db"}')
    key = cluster.add_key("alerts", "--role=consumer")
    start_consumer(cluster, "consumer", key)
    wait_for(lambda: consumer_status(cluster).get("evaluating") and "hot" in consumer_status(cluster)["rule_names"])

    broker.request("PRODUCE|metrics/room/a||90")
    [failing] = wait_for(lambda: delivered(receiver, "team"))
    assert failing["text"] == "channel phone is failing; the webhook returned 401; 1 alert has not arrived"
    wait_for(lambda: "the channel phone fails: the webhook returned 401" in cluster.admin("doctor", check=False))

    add_channel(cluster, "new", f"{receiver.url}/new")
    wait_for(lambda: rules_of(delivered(receiver, "new")) == ["channel-failing", "hot"])

    del receiver.statuses["/phone"]
    cluster.admin("alerts", "retry")
    wait_for(lambda: "hot" in rules_of(delivered(receiver, "phone")))
    wait_for(lambda: rules_of(delivered(receiver, "team", "ok")) == ["channel-failing"])
    wait_for(lambda: consumer_status(cluster)["channel_errors"] == [])


@pytest.mark.full
def test_the_heartbeat_stops_while_no_channel_delivers(cluster, receiver):
    cluster[1].http("/settings/rules/hot", method="PUT", json=HOT)
    receiver.statuses["/phone"] = 404
    add_channel(cluster, "phone", f"{receiver.url}/phone")
    start_consumer(cluster, "consumer", cluster.key, AKLIGHT_HEARTBEAT_URL=f"{receiver.url}/heartbeat")
    wait_for(lambda: receiver.texts("/heartbeat") and "hot" in consumer_status(cluster)["rule_names"])

    cluster[1].request("PRODUCE|metrics/room/a||90")
    # The second attempt comes after a minute, which is longer than the heartbeat's interval.
    wait_for(lambda: sum('"hot"' in request.text for request in receiver.refused) == 2, timeout=120)
    assert len(receiver.texts("/heartbeat")) == 1

    del receiver.statuses["/phone"]
    cluster.admin("alerts", "retry")
    wait_for(lambda: len(receiver.texts("/heartbeat")) == 2)


def start_alertmanager(processes, config):
    """Returns its URL."""
    address = f"127.0.0.1:{free_port()}"
    directory = processes.directory
    (directory / "alertmanager.yml").write_text(config)
    flags = [f"--config.file={directory}/alertmanager.yml", f"--storage.path={directory}/alertmanager"]
    flags += [f"--web.listen-address={address}", "--cluster.listen-address="]
    processes.start("alertmanager", "prometheus-alertmanager", *flags)
    wait_for(lambda: http(f"http://{address}/api/v2/alerts").json() == [])
    return f"http://{address}"


def test_alertmanager_notifies_of_an_alert_that_has_ended_before_it_was_sent(cluster, processes, receiver):
    config = {
        "route": {"receiver": "pager", "group_wait": "2s", "group_interval": "2s"},
        "receivers": [{"name": "pager", "webhook_configs": [{"url": f"{receiver.url}/pager"}]}],
    }
    url = start_alertmanager(processes, json.dumps(config))
    cluster[1].http("/settings/rules/hot", method="PUT", json=HOT)
    add_channel(cluster, "pager", url, service="alertmanager")
    start_consumer(cluster, "consumer", cluster.key, AKLIGHT_GROUP_WAIT="5s")
    wait_for(lambda: consumer_status(cluster).get("evaluating") and "hot" in consumer_status(cluster)["rule_names"])

    with cluster[1].connect() as connection:
        connection.send(*[f"PRODUCE|metrics/room/a|a|{value}" for value in (85, 10, 90, 10)])
        [text] = wait_for(lambda: receiver.texts("/pager"))
    summary = json.loads(text)["commonAnnotations"]["summary"]
    assert "is back at 10" in summary and "the alert was: metrics/room/a is 90" in summary

    cluster[1].request("PRODUCE|metrics/room/a|a|99")
    wait_for(lambda: "metrics/room/a is 99" in receiver.texts("/pager")[-1])


@pytest.mark.parametrize("seconds", [0, pytest.param(300, marks=pytest.mark.full)])
def test_alertmanager_lists_an_alert_for_as_long_as_it_fires(cluster, processes, seconds):
    url = start_alertmanager(processes, alertmanager_config({}))

    def listed():
        return http(f"{url}/api/v2/alerts").json()

    cluster[1].http("/settings/rules/hot", method="PUT", json=HOT | {"labels": ["team=db"]})
    add_channel(cluster, "pager", url, service="alertmanager")
    start_consumer(cluster, "consumer", cluster.key)
    wait_for(lambda: consumer_status(cluster).get("evaluating") and "hot" in consumer_status(cluster)["rule_names"])

    cluster[1].request("PRODUCE|metrics/room/a||90")
    [alert] = wait_for(listed)
    assert alert["labels"] == {"alertname": "hot", "severity": "critical", "team": "db", "topic": "metrics/room/a"}
    assert alert["annotations"] == {"summary": "metrics/room/a is 90, limit > 80"}

    def has_stayed():
        assert len(listed()) == 1
        return time.monotonic() >= end

    end = time.monotonic() + seconds
    wait_for(has_stayed, timeout=seconds + 30, interval=1)
    cluster[1].request("PRODUCE|metrics/room/a||10")
    wait_for(lambda: listed() == [])


def test_an_invalid_selector_or_schedule_is_refused_with_its_field(cluster):
    def refused_field(path, method, **fields):
        response = cluster[1].http(path, method=method, json=fields, check=False)
        assert response.status == 400, response.text
        return response.json()["field"]

    channel = {"type": "webhook", "url": "http://127.0.0.1:1/"}
    assert refused_field("/settings/channels/a", "PUT", **channel, selector="severity=critical") == "selector"
    assert refused_field("/settings/channels/a", "PUT", **channel, repeat="5s") == "repeat"
    assert refused_field("/settings/channels/console", "PUT", **channel) == "name"
    assert refused_field("/settings/rules/a", "PUT", **{"inhibit": "{}", "while": '{a=~"("}'}) == "while"
    assert refused_field("/settings/rules/a", "PUT", **HOT, labels=["team"]) == "labels"

    silence = {"action": "silence", "rule": "+", "match": "#"}
    window = {"cron": "0 2 * * *", "duration": "1h"}
    for field, change in {
        "schedule": {"cron": "0 2 30 2 *"},
        "duration": {"duration": "soon"},
        "zone": {"zone": "Berlin"},
    }.items():
        assert refused_field("/api/alerts/actions", "POST", **silence, schedule=window | change) == field
    assert refused_field("/api/alerts/actions", "POST", **silence, schedule=window, selector="{a}") == "selector"


def test_commands_silence_by_labels_and_name_rules_that_cannot_work(cluster, receiver):
    add_channel(cluster, "phone", f"{receiver.url}/phone")
    for team in ("db", "web"):
        cluster.admin("rules", "add", team, "--match=metrics/room/+", "--fire=> 80", f"--label=team={team}")
    cluster.admin("rules", "add", "typo", "--expr=node_laod1 > 1", "--notify=phnoe")
    start_consumer(cluster, "consumer", cluster.key)
    wait_for(
        lambda: "rule typo has no data: no current series is called node_laod1" in cluster.admin("doctor", check=False)
    )
    assert "rule typo cannot notify phnoe" in cluster.admin("doctor", check=False)
    assert "exists (built in)" in cluster.admin("rules", "add", "cpu-high", "--match=a", "--fire=> 1", fails=True)

    silence = ['--selector={team="db"}', "--schedule=* * * * *", "--window=2m", "--zone=Europe/Berlin"]
    cluster.admin("alerts", "silence", *silence)
    wait_for(lambda: consumer_status(cluster)["silences"])
    cluster[1].request("PRODUCE|metrics/room/a||90")
    assert rules_of(wait_for(lambda: delivered(receiver, "phone"))) == ["web"]

    assert "--schedule '* * * * *' --window '2m' --zone Europe/Berlin" in cluster.admin(
        "alerts", "unsilence", silence[0], fails=True
    )
    cluster.admin("alerts", "unsilence", *silence)
    wait_for(lambda: rules_of(delivered(receiver, "phone")) == ["db", "web"])
