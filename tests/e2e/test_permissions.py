"""A permission gives what its name says, and ends with its account."""

import pytest

from support import Cluster, run, wait_for
from support.prometheus import write_days

pytestmark = pytest.mark.xdist_group("permissions")


@pytest.fixture(scope="module")
def cluster(module_processes, aklight):
    return Cluster(module_processes, aklight, 1, auth=True).start()


def create_stream(cluster, key, name, topic, **settings):
    stream = {"name": name, "topics": [topic], "settings": settings}
    return cluster[1].http("/streams", json=stream, key=key, check=False)


def test_write_does_not_allow_deleting_records(cluster):
    key = cluster.key_with("one", "write orders/#")
    assert create_stream(cluster, key, "eu", "orders/eu").status == 201
    assert cluster[1].request("PRODUCE|orders/eu||of another account").startswith("ACK")

    for method, path, body in [
        ("DELETE", "/streams/eu", None),
        ("DELETE", "/messages/topics/orders/eu", None),
        ("PATCH", "/streams/eu", {"retention_ms": 1}),
    ]:
        assert cluster[1].http(path, json=body, method=method, key=key, check=False).status == 403
    for settings in ({"retention_ms": 1}, {"retention_bytes": 1}, {"cleanup": "compact"}):
        assert create_stream(cluster, key, "us", "orders/us", **settings).status == 403
    assert len(cluster[1].records("orders/eu")) == 1


def test_the_history_of_a_stream_is_deleted_only_by_an_administrator_who_says_so(cluster):
    key = cluster.key_with("app", "producer", "viewer")
    assert create_stream(cluster, key, "app", "metrics/series/app/#").status == 201
    write_days(cluster[1], {"__name__": "m", "job": "app"}, 30)

    assert "30 days of history" in cluster.admin("stream", "remove", "app", "--yes", fails=True)
    assert cluster[1].http("/streams/app?delete_history=true", method="DELETE", key=key, check=False).status == 403
    assert cluster[1].values("count_over_time(m[40d])") == [30]
    cluster.admin("stream", "remove", "app", "--yes", "--delete-history")


def test_a_backup_needs_the_permission_to_read_and_each_part_is_audited(cluster, aklight, tmp_path):
    key = cluster.key_with("operator", "admin #")
    flags = [f"--http=127.0.0.1:{cluster[1].http_port}", f"--key={key}"]
    assert "read #" in run(aklight, "backup", "--cluster", tmp_path / "backup", *flags, fails=True)

    part = {"request": "part", "partition": 1, "broker": 1, "query": {"entries": {"first": 0, "last": 0}}}
    assert cluster[1].http("/cluster/backup", json=part, key=key, check=False).status == 403
    cluster[1].http("/cluster/backup", json=part)
    wait_for(lambda: "back up partition 1" in str(cluster[1].records("$SYS/audit")))


def test_a_refused_claim_names_no_topic(cluster):
    assert cluster[1].request("PRODUCE|bank/lovelace||1").startswith("ACK")
    response = create_stream(cluster, cluster.key_with("bank", "write bank/#"), "bank", "bank/#")
    assert response.status == 403 and "lovelace" not in response.text


def test_the_query_of_a_target_is_a_secret(cluster):
    broker = cluster[1]
    assert broker.request('PRODUCE|metrics/docker/web1/cpu||{"value":1}').startswith("ACK")
    target = {"host": "web1", "url": "http://localhost:9100/metrics?token=hunter2"}
    broker.http("/settings/targets/node", json=target, method="PUT")

    listed = broker.http("/settings/targets", key=cluster.key_with("viewer", "viewer")).text
    assert "localhost:9100" in listed and "hunter2" not in listed
    assert "hunter2" in str(broker.listing("SETTINGS|targets/web1"))
    assert not any(b"hunter2" in path.read_bytes() for path in broker.data_dir.glob("*/*.log"))


def test_a_new_account_does_not_inherit_the_keys_of_a_deleted_one(cluster):
    former = cluster.key_with("team", "admin t/#", "read t/#")
    cluster.key_with("child", "read t/#", creator=former)
    cluster[1].http("/auth/keys/child", key=former)

    cluster[1].http("/auth/keys/team", method="DELETE")
    later = cluster.key_with("team", "admin t/#", "read t/#")
    assert cluster[1].http("/auth/keys/child", key=later, check=False).status == 403
