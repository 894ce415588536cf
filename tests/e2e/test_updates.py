"""Tests the reports on containers that have got another image, with authentication."""

import os
import re

import pytest
from playwright.sync_api import expect

from support import run, wait_for
from support import sample_data as data
from support.browser import chart, open_page, unexpected_errors
from support.prometheus import start_producer

NAME = f"aklight-updates-{os.getpid()}"
MINUTE_MS = 60_000


def report(broker, container, query="", **options):
    return broker.http(f"/api/updates?host=nas&container={container}{query}", **options)


@pytest.fixture
def deploy():
    """Returns a function that builds the image NAME for a command, and replaces the container NAME by one of it."""
    images = set()

    def deploy(command):
        dockerfile = f"FROM debian:bookworm-slim\nCMD {command}\n"
        images.add(image := run("docker", "build", "--quiet", f"--tag={NAME}", "-", input=dockerfile).strip())
        run("docker", "rm", "--force", NAME, check=False)
        return image[7:19], run("docker", "run", "--detach", "--stop-timeout=0", f"--name={NAME}", NAME)[:12]

    yield deploy
    run("docker", "rm", "--force", NAME, check=False)
    run("docker", "rmi", "--force", *images, check=False)


def test_a_new_image_with_the_same_tag_is_an_update_and_a_restart_is_not(start_cluster, deploy, context):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    start_producer(cluster, f"--include={NAME}")

    def wait_for_samples(container):
        wait_for(lambda: broker.values(f'container_memory_usage_bytes{{id=~"/docker/{container}.*"}}'))

    for _ in ("created", "created again"):
        old_image, container = deploy(f"sleep 600 # {NAME}")
        wait_for_samples(container)
    run("docker", "restart", NAME)
    assert report(broker, NAME).json() == {"updates": [], "omitted": 0}

    new_image, _ = deploy(f"perl -e '$a = 1 x 60e6; sleep 600' # {NAME}")
    wait_for(
        lambda: any((one["after"]["memory_bytes_max"] or 0) > 50e6 for one in report(broker, NAME).json()["updates"])
    )
    (update,) = report(broker, NAME).json()["updates"]
    assert (update["before"]["image_id"], update["after"]["image_id"]) == (old_image, new_image)
    assert update["before"]["memory_bytes_max"] < 20e6

    for permission in ("read metrics/#", "read info/#", "read +/docker/other/#"):
        key = cluster.key_with(re.sub(r"\W", "", permission), permission)
        assert report(broker, NAME, key=key, check=False).status == 403

    page = open_page(
        context, re.search(r"http\S+", cluster.admin("users", "login-link", f"--public-url={broker.url}"))[0]
    )
    page.locator(".containers").get_by_role("link", name=NAME).click()
    expect(page.locator(".updates")).to_contain_text(f"{NAME}, {old_image} → {new_image}")
    expect(page.locator(".updates [data-label='Highest memory'] b")).to_have_attribute("data-level", "warning")
    expect(chart(page, "Memory").locator(".plot .mark.update")).to_have_count(1)
    assert not unexpected_errors(page)


def test_the_alert_after_a_bad_update_names_it_with_the_growth_and_the_new_error(start_cluster, deploy, webhook):
    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    start_producer(cluster, f"--include={NAME}")
    cluster.start_consumer(f"{webhook.url}/hook")
    rule = {"match": f"metrics/docker/+/{NAME}/memory", "field": "bytes", "fire": "> 50000000", "for": "2s"}
    broker.http("/settings/rules/leak", json=rule, method="PUT")

    known_error = "echo ERROR no favicon for request $$"
    _, container = deploy(f"{known_error}; sleep 600 # {NAME}")
    wait_for(
        lambda: broker.values(f'count_over_time(container_memory_usage_bytes{{id=~"/docker/{container}.*"}}[1m]) > 2')
    )
    new_errors = "for n in 1 2 3; do echo ERROR pool exhausted after $n s >&2; done"
    deploy(f"{known_error}; {new_errors}; perl -e '$a = 1 x 60e6; sleep 600' # {NAME}")

    (text,) = wait_for(lambda: [text for text in webhook.texts("hook") if "leak" in text])
    sentence = rf"updated less than a minute before: {NAME}, \w+ → \w+\. Memory [\d.]+ [KM]iB → [\d.]{{4,}} MiB\. "
    assert re.search(sentence + "New error, 3 times: ERROR pool exhausted after 1 s", text), text
    wait_for(lambda: report(broker, NAME).json()["updates"][0]["after"]["alerts"] == 1)

    viewer_report = report(broker, NAME, key=cluster.key_with("eve", "viewer"))
    assert viewer_report.json()["updates"][0]["errors_status"] == "forbidden" and "pool" not in viewer_report.text
    assert "pool" not in str(broker.records("#"))


def test_each_update_is_compared_only_with_its_own_neighbors(broker):
    start_ms = data.now_ms() - 30 * MINUTE_MS
    records = []
    # Each minute has another image, except the last five. The first image has no samples.
    for minute in range(29):
        ts = start_ms + minute * MINUTE_MS
        version = min(minute, 24)
        info = dict(ts=ts, value=1, id=f"c{version}", image=f"web:{version}", image_id=f"i{version}", started=ts)
        records.append(("info/docker/nas/web", "nas", info))
        if minute > 0:
            records.append(("metrics/docker/nas/web/cpu", "nas", {"ts": ts + 1, "value": minute}))
            records.append(("metrics/docker/nas/web/restarts", "nas", {"ts": ts + 1, "value": minute - version}))
    data.send(broker, data.as_late(records))

    def figures(query):
        result = report(broker, "web", query).json()
        pairs = [(one["before"]["cpu_percent"], one["after"]["cpu_percent"]) for one in result["updates"]]
        return pairs, result["omitted"]

    assert figures("") == ([(23, 26), *((minute - 1, minute) for minute in range(23, 4, -1))], 4)
    assert figures(f"&from={start_ms + 3 * MINUTE_MS}&to={start_ms + 3 * MINUTE_MS + 1}") == ([(2, 3)], 0)
    assert figures(f"&to={start_ms + MINUTE_MS}") == ([(None, 1)], 0)
    assert report(broker, "web").json()["updates"][0]["after"]["restarts"] == 4
    assert report(broker, "%23", check=False).status == 400
