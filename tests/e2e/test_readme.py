"""Runs the shell blocks of README.md in order, and checks the result of each as its text describes it.

The tests of a class depend on the earlier ones. Blocks run as written, with three exceptions: the placeholders in the
fixture `readme`; the images contain debug programs (conftest.py); and `cargo test` is a step of `.ci/run` instead.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import urllib.parse
import urllib.request

import pytest
from playwright.sync_api import expect, sync_playwright

from support import ROOT, run, wait_for

METRICS = ("cpu", "memory", "disk", "network")
HOST_TOPICS = {f"metrics/docker/producer{n}/{metric}" for n in (1, 2) for metric in METRICS}
FIRING, RESOLVED = "*** THRESHOLD EXCEEDED ***", "--- RESOLVED ---"
# The timeout of the web UI's checks, in milliseconds.
expect.set_options(timeout=90_000)


class Readme:
    """The shell blocks of the README, which are handed out in order."""

    def __init__(self, placeholders):
        text = (ROOT / "README.md").read_text()
        for placeholder, value in placeholders.items():
            text = text.replace(placeholder, value)
        self.blocks = re.findall(r"(?ms)^```(?:sh|bash|shell|console)\n(.*?)^```", text)
        self.position = 0
        self.skipped = []

    def next(self, marker):
        """Returns the next block that contains `marker`."""
        found = [n for n in range(self.position, len(self.blocks)) if marker in self.blocks[n]]
        assert found, f"no further block of README.md contains {marker!r}"
        self.skipped += self.blocks[self.position : found[0]]
        self.position = found[0] + 1
        return self.blocks[found[0]]


@pytest.fixture(scope="module")
def exporter_port(host_address):
    """Starts a node_exporter on this machine."""
    with socket.socket() as probe:
        probe.bind((host_address, 0))
        port = probe.getsockname()[1]
    flags = [f"--web.listen-address={host_address}:{port}", "--collector.disable-defaults", "--collector.loadavg"]
    with subprocess.Popen(["prometheus-node-exporter", *flags], stderr=subprocess.DEVNULL) as exporter:
        yield port
        exporter.kill()


@pytest.fixture(scope="module")
def readme(compose, host_address, receiver, exporter_port):
    return Readme(
        {
            "docker compose": compose,
            # Compose 1.29 needs this flag if there is no terminal.
            "docker-compose exec": "docker-compose exec -T",
            "https://ntfy.sh": f"ntfy+{receiver.url}",
            "192.168.1.10": host_address,
            "internal:9100": f"internal:{exporter_port}",
        }
    )


@pytest.fixture(scope="class")
def page():
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-proxy-server"])
        yield browser.new_page()
        browser.close()


def open_page(page, url):
    """Opens a URL. Chromium aborts its requests whenever a container changes the machine's networks."""

    def load():
        page.goto("about:blank")
        try:
            return page.goto(url)
        except Exception as error:
            raise AssertionError(error) from error

    wait_for(load)


def http_get(url):
    try:
        with urllib.request.urlopen(url, timeout=10) as response:
            return response.read().decode()
    except OSError as error:
        raise AssertionError(f"{url}: {error}") from error


def query(shell, promql):
    """Returns the values of a PromQL query, with the key that the README has created for Grafana."""
    url = f"http://localhost:7070/api/v1/query?query={urllib.parse.quote(promql)}"
    response = json.loads(shell.run(f"curl -fsS --oauth2-bearer \"$VIEWER\" '{url}'"))
    return [series["value"][1] for series in response["data"]["result"]]


class TestFromSource:
    def test_the_first_command_shows_this_machine(self, readme, tmp_path, exporter_port, host_address):
        scrape = f"node=http://{host_address}:{exporter_port}"
        environment = os.environ | {"AKLIGHT_UP_DIR": str(tmp_path / "up"), "AKLIGHT_SCRAPE": scrape}
        command, log = readme.next("cargo run"), tmp_path / "log"
        with log.open("w") as output:
            up = subprocess.Popen(
                f"exec {command}", shell=True, cwd=ROOT, env=environment, stdout=output, stderr=output, start_new_session=True
            )
        try:
            wait_for(lambda: "Running" in log.read_text() or up.poll() is not None, timeout=1200)

            def last(pattern):
                return json.loads(http_get(f"http://localhost:7070/api/last?match={urllib.parse.quote(pattern)}"))["records"]

            wait_for(lambda: HOST_TOPICS <= {record["topic"] for record in last("metrics/docker/#")})
            assert len(json.loads(http_get("http://localhost:7070/cluster"))["brokers"]) == 3
            # A target adds neither a host, nor a second scraper.
            wait_for(lambda: last("metrics/series/node/+/node_load1/+"))
            assert len(last("metrics/docker/+/cpu")) == 2
            assert run("pgrep", "--count", "--session", str(up.pid), "app_collector") == "1\n"
            up.send_signal(signal.SIGINT)
            assert up.wait(60) == 130
        finally:
            up.kill()
            print(log.read_text()[-5000:])

    def test_the_second_command_is_the_one_that_ci_runs(self, readme):
        assert f"tests() {{ {readme.next('cargo test').strip()} " in (ROOT / ".ci/run").read_text()


@pytest.fixture(scope="class")
def cluster(new_checkout, compose, receiver):
    """A shell in a checkout for docker-compose.yml, with the settings for WhatsApp."""
    shell = new_checkout()
    twilio = {"ACCOUNT_SID": "AC1", "AUTH_TOKEN": "t", "FROM_NUMBER": "+14155238886", "TO_NUMBER": "+34600000001"}
    lines = [f"TWILIO_{name}={value}\n" for name, value in (twilio | {"BASE_URL": receiver.url}).items()]
    (shell.directory / ".env").write_text("".join(lines))
    yield shell
    print(run(*compose.split(), "logs", "--tail=20", cwd=shell.directory, check=False))
    run(*compose.split(), "--profile", "stress", "down", "--volumes", cwd=shell.directory, check=False)


def container(service):
    labels = ["label=com.docker.compose.project=aklight-e2e", f"label=com.docker.compose.service={service}"]
    return run("docker", "ps", "-q", "-f", labels[0], "-f", labels[1]).strip()


def consumer_log():
    return run("docker", "logs", container("consumer1"))


def samples():
    """Returns the topic, the partition and the offset of each sample in the consumer's log."""
    return re.findall(r"(metrics/docker/\S+) .*\(p(\d+)@(\d+)\)", consumer_log())


def count_alerts(mark, subject):
    return sum(mark in line and subject in line for line in consumer_log().splitlines())


def wait_for_new_samples():
    before = len(samples())
    wait_for(lambda: HOST_TOPICS <= {topic for topic, _, _ in samples()[before:]})


class TestCluster:
    """The ten acceptance tests of AKLight's specification, which are named by their numbers there."""

    def test_it_starts_and_prints_a_login_link(self, readme, cluster, page):
        link = re.search(r"http://localhost:7070/#login=\S+", cluster.run(readme.next("up --build -d"), timeout=900))
        open_page(page, link[0])
        expect(page.locator("main")).to_contain_text("producer1")

    def test_1_and_3_the_wildcard_delivers_the_samples_of_both_producers(self, readme, cluster):
        wait_for_new_samples()
        assert "metrics/docker/producer" in cluster.run(readme.next("logs consumer1"))

    def test_2_5_and_6_offsets_partitions_and_forked_collectors(self, readme, cluster):
        block = readme.next("consumer1.offsets")
        output = wait_for(lambda: (text := cluster.run(block)) and all(topic in text for topic in HOST_TOPICS) and text)
        for word in ("partition_0.log", "partition_1.log", "aklight producer", "cpu_collector", "mem_collector"):
            assert word in output

    def test_7_load_exceeds_a_threshold(self, readme, cluster):
        cluster.run(readme.next("--profile stress up"))
        wait_for(lambda: count_alerts(FIRING, "stress1: CPU"))
        wait_for(lambda: count_alerts(RESOLVED, "stress1: CPU"))
        output = cluster.run(readme.next("THRESHOLD EXCEEDED"))
        assert FIRING in output and RESOLVED in output

    def test_8_every_mode_of_stress_raises_its_alert(self, readme, cluster):
        cluster.run(readme.next("./stress cpu"))
        assert count_alerts(FIRING, "stress1: CPU") > 1
        assert count_alerts(FIRING, "stress1: memory")

    def test_10_the_alerts_reach_whatsapp(self, receiver):
        messages = wait_for(lambda: [urllib.parse.parse_qs(text) for text in receiver.texts("/Accounts/AC1/Messages.json")])
        assert any(form.get("To") == ["whatsapp:+34600000001"] and "stress1" in form["Body"][0] for form in messages)

    def test_4_and_9_restarts_repeat_nothing_and_clients_reconnect(self, readme, cluster):
        cluster.run(readme.next("restart consumer1"))
        wait_for_new_samples()
        processed = samples()
        assert len(processed) == len(set(processed))

    def test_the_consumer_follows_a_renewed_key(self, cluster):
        run("docker", "exec", container("broker1"), "aklight", "keys", "renew", "consumer")
        run("docker", "restart", container("consumer1"))
        wait_for_new_samples()

    def test_it_is_removed(self, readme, cluster):
        cluster.run(readme.next("down -v"))
        assert "aklight-e2e" not in run("docker", "volume", "ls", "-q")


OTLP_APPLICATION = """
from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
provider = MeterProvider(metric_readers=[PeriodicExportingMetricReader(OTLPMetricExporter())])
provider.get_meter("shop").create_counter("sales").add(7)
provider.shutdown()
"""

SQS_CLIENT = """
import boto3
sqs = boto3.client("sqs")
print(sqs.receive_message(QueueUrl=sqs.get_queue_url(QueueName="images")["QueueUrl"])["Messages"][0]["Body"])
"""

# An exporter in a Compose project of its own. The base image has perl, and no HTTP server.
EXPORTER = {
    "image": "debian:bookworm-slim",
    "init": True,
    "labels": {"aklight.scrape": "9100"},
    "command": [
        "perl",
        "-MIO::Socket::INET",
        "-e",
        "$$s = IO::Socket::INET->new(LocalPort => 9100, Listen => 5); while ($$c = $$s->accept) "
        '{ sysread $$c, $$b, 65536; print $$c "HTTP/1.0 200 OK\\r\\n\\r\\nother_project 13\\n"; close $$c }',
    ],
}


class TestDailyUse:
    def test_it_starts_and_requires_a_login(self, readme, server, page):
        server.run(readme.next("deploy/single.yml up"), timeout=900)
        link = server.run(readme.next("login-link")).strip()
        assert link.startswith("http://localhost:7070/#login=")
        open_page(page, "http://localhost:7070/")
        command = page.locator(".login code")
        expect(command).to_contain_text("login-link")
        assert "#login=" in server.run(command.inner_text())
        open_page(page, link)
        expect(page.locator("main")).to_contain_text("aklight")

    def test_a_notification_arrives(self, readme, server, receiver):
        server.run(readme.next("alerts test"))
        assert receiver.texts("/my-topic")

    def test_metrics_of_scripts_applications_and_exporters_are_stored(self, readme, server):
        server.run(readme.next("metrics/shop/orders"))
        server.run(readme.next("OTEL_SERVICE_NAME"))
        server.run(f"python -c '{OTLP_APPLICATION}'")
        server.run(readme.next("AKLIGHT_SCRAPE"))
        assert '"status":"success"' in server.run(readme.next("api/v1/query"))
        wait_for(lambda: query(server, "node_load1"))
        assert query(server, 'aklight_value{topic="metrics/shop/orders"}') == ["42"]
        assert query(server, "sales_total") == ["7"]

    def test_the_commands_of_the_web_ui_work(self, server, page):
        open_page(page, "http://localhost:7070/#/metrics")
        commands = page.locator("main pre code")
        expect(commands).to_have_count(4)
        # In a subshell, because they set the same variables as the README.
        script = "\n".join(commands.all_inner_texts()[:3])
        server.run(f"(set -e\n{script}\nOTEL_SERVICE_NAME=ui python -c '{OTLP_APPLICATION}')")
        assert query(server, 'sales_total{job="ui"}') == ["7"]

    def test_a_target_in_another_network_is_reported_with_a_fix_that_works(self, server, page, receiver, compose, tmp_path):
        # The name of this project sorts before `aklight`, so its network is the first one of the container.
        project, file = [*compose.split(), "-p", "a-shop", "-f", tmp_path / "shop.yml"], tmp_path / "shop.yml"
        file.write_text(json.dumps({"services": {"exporter": EXPORTER}}))
        try:
            run(*project, "up", "-d")
            open_page(page, "http://localhost:7070/#/metrics")
            expect(page.locator(".scrape-failures")).to_contain_text(re.compile("exporter at .*timed out.*external network"))
            wait_for(lambda: any("target-down" in text and "external network" in text for text in receiver.texts("/my-topic")), 150)
            services = {"exporter": EXPORTER | {"networks": ["default", "aklight"]}}
            file.write_text(json.dumps({"services": services, "networks": {"aklight": {"external": True}}}))
            run(*project, "up", "-d")
            wait_for(lambda: query(server, "other_project") == ["13"])
        finally:
            run(*project, "down")

    def test_queues_work_with_the_cli_curl_and_boto3(self, readme, server):
        assert "resize 17.png" in server.run(readme.next("queue send"))
        server.run(readme.next("AWS_ENDPOINT_URL"))
        assert "resize 18.png" in server.run(f"python -c '{SQS_CLIENT}'")

    def test_kafka_reads_what_mqtt_has_written(self, readme, server):
        temperature, sample = server.run(readme.next("kcat")).splitlines()
        assert temperature == "21.5"
        assert re.match(r"metrics/docker/[^/]+/cpu \{", sample)

    def test_sql_and_jobs_work_with_the_profile(self, readme, server, pytestconfig):
        start, sql, job = (readme.next(marker) for marker in ("COMPOSE_PROFILES=jobs", "aklight sql", "job run"))
        if not pytestconfig.getoption("jobs_program").exists():
            pytest.skip("aklight-jobs is not built: run `.ci/run jobs readme`")
        server.run(start, timeout=900)
        wait_for(lambda: "\naklight," in server.run(sql))
        expected = server.run("(cd examples/word-count && ./map.py < ../../README.md | LC_ALL=C sort | ./reduce.awk)")
        assert server.run(job) == expected

    def test_a_second_host_reports_and_loopback_stays_published(self, readme, server, new_checkout, compose, host_address):
        server.run(readme.next("AKLIGHT_ADDRESS"))
        second = new_checkout()
        for name in ("host2.key", "ca.pem"):
            shutil.copy(server.directory / name, second.directory)
        try:
            second.run(readme.next("deploy/agent.yml up"), timeout=900)
            wait_for(lambda: query(server, 'aklight_value{topic="metrics/docker/host2/cpu"}'))
            wait_for(lambda: run("docker", "inspect", "-f", "{{.State.Health.Status}}", "aklight-agent") == "healthy\n")
        finally:
            run("docker", "rm", "--force", "--volumes", "aklight-agent", check=False)
            run("docker", "volume", "rm", "aklight-spool", check=False)
        assert http_get(f"http://{host_address}:7070/livez")
        assert server.run("aklight login-link").startswith(f"http://{host_address}:7070/#login=")

    def test_every_setting_works_from_the_env_file(self, server, compose):
        server.run("printf '%s\\n' AKLIGHT_PUBLIC_URL=https://mon.example.com AKLIGHT_ID=nas >> deploy/.env")
        server.run(f"{compose} -f deploy/single.yml up -d")
        assert server.run("aklight login-link --wait").startswith("https://mon.example.com/#login=")
        wait_for(lambda: query(server, 'aklight_value{topic="metrics/docker/nas/cpu"}'))


def test_every_block_was_run(readme):
    assert readme.skipped + readme.blocks[readme.position :] == []
