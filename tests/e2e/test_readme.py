"""Runs the shell blocks of README.md and docs/getting-started in order, and checks the results that they describe.

The tests of a class depend on the earlier ones. Blocks run as written, with three exceptions: the placeholders in the
fixture `readme`; the programs in the images (support/docker.py); and `cargo test` is left to `.ci/run`.
"""

import json
import os
import re
import signal
import subprocess
import urllib.parse

import pytest
from playwright.sync_api import expect

from support import ROOT, Processes, browser, connect, free_port, http, run, wait_for
from support.compose import FIRING, HOST_TOPICS, RESOLVED, ClusterProject, Project
from support.twilio import FakeTwilio

# The README's commands use fixed ports and names.
pytestmark = [pytest.mark.exclusive, pytest.mark.usefixtures("no_abandoned_containers")]

# The pages of docs/getting-started, in the order in which a user follows them.
GUIDES = ("phone.md", "applications.md", "messages.md", "second-host.md", "sql.md")
# The blocks that `TestJobs` runs, because they need aklight-jobs.
JOBS_BLOCKS = ("COMPOSE_PROFILES=jobs", "aklight sql", "job run")
# How long the web UI may take to show something after a container has started, in milliseconds.
UI_TIMEOUT = 90_000


class Readme:
    """The shell blocks of the README and the guides, which are returned in order."""

    def __init__(self, placeholders):
        guides = [ROOT / "docs/getting-started" / name for name in GUIDES]
        assert set(guides) == set(guides[0].parent.iterdir())
        text = "".join(page.read_text() for page in [ROOT / "README.md", *guides])
        for placeholder, value in placeholders.items():
            text = text.replace(placeholder, value)
        self.blocks = re.findall(r"(?ms)^```(?:sh|bash|shell|console)\n(.*?)^```", text)
        self.position = 0
        self.skipped = []

    def find(self, marker):
        """Returns the first block that contains `marker`, without advancing."""
        return next(block for block in self.blocks if marker in block)

    def next(self, marker):
        """Returns the next block that contains `marker`."""
        found = [n for n in range(self.position, len(self.blocks)) if marker in self.blocks[n]]
        assert found, f"no further block contains {marker!r}"
        self.skipped += self.blocks[self.position : found[0]]
        self.position = found[0] + 1
        return self.blocks[found[0]]


@pytest.fixture(scope="module")
def exporter_port(host_address, tmp_path_factory):
    """Starts a node_exporter on this host."""
    port = free_port(host_address)
    flags = [f"--web.listen-address={host_address}:{port}", "--collector.disable-defaults", "--collector.loadavg"]
    with Processes(tmp_path_factory.mktemp("exporter")) as processes:
        exporter = processes.start("exporter", "prometheus-node-exporter", *flags)
        wait_for(lambda: http(f"http://{host_address}:{port}/metrics"), what=exporter.output)
        yield port
        assert exporter.poll() is None, exporter.output()


@pytest.fixture(scope="module")
def readme(compose, host_address, receiver, exporter_port):
    return Readme(
        {
            "docker compose": compose,
            # Compose 1.29 needs this flag if there is no terminal.
            "docker-compose exec": "docker-compose exec -T",
            "https://ntfy.sh": f"ntfy+{receiver.url}",
            # Other hosts must not reach the test's server.
            "--public-host 192.168.1.10": f"--public-host {host_address} --bind-address {host_address}",
            "internal:9100": f"internal:{exporter_port}",
        }
    )


@pytest.fixture(scope="class")
def context():
    with browser.launch() as context:
        yield context


def query(shell, promql, host="localhost"):
    """Returns the values of a PromQL query, with the key that the README has created for Grafana."""
    url = f"http://{host}:7070/api/v1/query?query={urllib.parse.quote(promql)}"
    response = json.loads(shell.run(f"curl -fsS --oauth2-bearer \"$VIEWER\" '{url}'"))
    return [series["value"][1] for series in response["data"]["result"]]


class TestFromSource:
    # Cargo compiles the program a second time, because the tests enable more features of its dependencies.
    @pytest.mark.full
    def test_the_first_command_shows_this_host(self, readme, tmp_path, exporter_port, host_address):
        scrape = f"node=http://{host_address}:{exporter_port}"
        environment = os.environ | {"AKLIGHT_UP_DIR": str(tmp_path / "up"), "AKLIGHT_SCRAPE": scrape}
        command = readme.find("cargo run")
        log = tmp_path / "log"
        with log.open("w") as output:
            up = subprocess.Popen(
                f"exec {command}",
                shell=True,
                cwd=ROOT,
                env=environment,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        try:
            wait_for(lambda: "Running" in log.read_text() or up.poll() is not None, timeout=1200)

            def last(pattern):
                return http(f"http://localhost:7070/api/last?match={urllib.parse.quote(pattern)}").json()["records"]

            wait_for(lambda: HOST_TOPICS <= {record["topic"] for record in last("metrics/docker/#")})
            assert len(http("http://localhost:7070/cluster").json()["brokers"]) == 3
            # A target adds neither a host, nor a second scraper.
            wait_for(
                lambda: http("http://localhost:7070/api/v1/query?query=node_load1%7Bjob=%22node%22%7D").json()["data"][
                    "result"
                ]
            )
            assert len(last("metrics/docker/+/cpu")) == 2
            assert len(last("metrics/series/node/+")) == 1
            up.send_signal(signal.SIGINT)
            assert up.wait(60) == 130
        finally:
            up.kill()
            print(log.read_text()[-5000:])

    def test_the_second_command_is_the_one_that_ci_runs(self, readme):
        readme.next("cargo run")
        command = readme.next("cargo test").strip()
        assert f"step_test() {{\n  local status=0\n  {command} " in (ROOT / ".ci/run").read_text()


@pytest.fixture(scope="class")
def twilio(host_address):
    with FakeTwilio(host_address) as server:
        yield server


@pytest.fixture(scope="class")
def shell(new_shell, twilio):
    """A shell in a checkout for docker-compose.yml, with the settings for WhatsApp."""
    shell = new_shell()
    (shell.directory / ".env").write_text("".join(f"{name}={value}\n" for name, value in twilio.env.items()))
    return shell


@pytest.fixture(scope="class")
def project(shell, compose):
    """The project that the README's commands start in `shell`."""
    with ClusterProject(compose, shell.directory, shell.directory.name) as project:
        yield project


def wait_for_new_samples(project):
    before = len(project.consumed())
    wait_for(lambda: HOST_TOPICS <= {topic for _, _, topic in project.consumed()[before:]})


@pytest.mark.usefixtures("project")
class TestCluster:
    """The ten acceptance tests of AKLight's specification, which are named by their numbers there."""

    def test_the_cluster_starts_and_prints_a_login_link(self, readme, shell, context):
        link = re.search(r"http://localhost:7070/#login=\S+", shell.run(readme.next("up --build -d"), timeout=900))
        page = browser.open_page(context, link[0])
        expect(page.locator("main")).to_contain_text("producer1", timeout=UI_TIMEOUT)

    def test_1_and_3_the_wildcard_delivers_the_samples_of_both_producers(self, readme, shell, project):
        wait_for_new_samples(project)
        assert "metrics/docker/producer" in shell.run(readme.next("logs consumer1"))

    def test_2_5_and_6_offsets_partitions_and_forked_collectors(self, readme, shell):
        block = readme.next("consumer1.offsets")
        output = wait_for(lambda: (text := shell.run(block)) and all(topic in text for topic in HOST_TOPICS) and text)
        for word in ("partition_0.log", "partition_1.log", "aklight producer", "cpu_collector", "mem_collector"):
            assert word in output

    def test_7_load_exceeds_a_threshold(self, readme, shell, project):
        shell.run(readme.next("--profile stress up"))
        wait_for(lambda: project.alerts(FIRING, "stress1: CPU"))
        wait_for(lambda: project.alerts(RESOLVED, "stress1: CPU"))
        output = shell.run(readme.next("THRESHOLD EXCEEDED"))
        assert FIRING in output and RESOLVED in output

    def test_8_every_mode_of_stress_raises_its_alert(self, readme, shell, project):
        shell.run(readme.next("./stress cpu"))
        assert len(project.alerts(FIRING, "stress1: CPU")) > 1
        assert project.alerts(FIRING, "stress1: memory")

    def test_10_the_alerts_reach_whatsapp(self, twilio):
        messages = wait_for(twilio.accepted)
        assert any(form["To"] == "whatsapp:+34600000001" and "stress1" in form["Body"] for form in messages)
        assert {post.path for post in twilio.posts} == {"/2010-04-01/Accounts/ACfake/Messages.json"}

    def test_4_and_9_restarts_duplicate_nothing_and_clients_reconnect(self, readme, shell, project):
        shell.run(readme.next("restart consumer1"))
        wait_for_new_samples(project)
        processed = project.consumed()
        assert len(processed) == len(set(processed))

    def test_the_consumer_follows_a_renewed_key(self, project):
        project.exec("broker1", "aklight", "keys", "renew", "consumer")
        project.docker("restart", "consumer1")
        wait_for_new_samples(project)

    def test_down_removes_the_volumes(self, readme, shell):
        shell.run(readme.next("down -v"))
        assert "aklight-e2e_" not in run("docker", "volume", "ls", "-q")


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
    def test_the_server_starts_and_requires_a_login(self, readme, server, context):
        assert server.run(readme.next("deploy/install.sh"), timeout=900).startswith("http://localhost:7070/#login=")
        assert run("docker", "port", "aklight", "7070") == "127.0.0.1:7070\n"
        link = server.run(readme.next("login-link")).strip()
        assert link.startswith("http://localhost:7070/#login=")
        page = browser.open_page(context, "http://localhost:7070/")
        command = page.locator(".login code")
        expect(command).to_contain_text("login-link")
        assert "#login=" in server.run(command.inner_text())
        page = browser.open_page(context, link)
        expect(page.locator("main")).to_contain_text("aklight", timeout=UI_TIMEOUT)
        expect(page.locator("#plaintext")).to_be_hidden()

    def test_only_the_collector_has_privileges(self, server):
        assert set(run("docker", "top", "aklight", "-o", "uid,pid").split()[2::2]) == {"10001"}
        for path in ("/var/run/docker.sock", "/host/etc"):
            run("docker", "exec", "aklight", "test", "-e", path, fails=True)
            run("docker", "exec", "aklight-collector", "test", "-e", path)
        assert "cluster.secret" not in run("docker", "exec", "aklight-collector", "find", "/app")

    def test_the_broker_cannot_make_the_collector_send_a_file_of_the_host(self, server):
        run("docker", "exec", "aklight", "ln", "-s", "/host/etc/hostname", "/app/data/keys/producer/link")
        error = run("docker", "exec", "aklight-collector", "aklight", "topics", "--key-file=/app/key/link", fails=True)
        assert "symbolic link of another user" in error

    def test_a_notification_arrives(self, readme, server, receiver):
        server.run(readme.next("alias aklight"))
        server.run(readme.next("channels add"))
        assert receiver.texts("/my-topic")

    def test_metrics_of_scripts_applications_and_exporters_are_stored(self, readme, server):
        server.run(readme.next("metrics/shop/orders"))
        server.run(readme.next("OTEL_SERVICE_NAME"))
        server.run(f"python -c '{connect.OTLP_APPLICATION}'")
        server.run(readme.next("targets add"))
        assert '"status":"success"' in server.run(readme.next("api/v1/query"))
        wait_for(lambda: query(server, 'node_load1{job="node"}'))
        assert query(server, 'aklight_value{topic="metrics/shop/orders"}') == ["42"]
        assert query(server, "sales_total") == ["7"]

    def test_the_host_shows_its_processes(self, server, context):
        page = browser.open_page(context, "http://localhost:7070/")
        page.locator(".hosts th a").click()
        expect(page.locator(".processes tbody tr")).to_have_count(16, timeout=UI_TIMEOUT)

    def test_the_commands_of_connect_work(self, server, context):
        page = browser.open_page(context, "http://localhost:7070/")
        connect.check_snippets(page, server, "plain")

    def test_a_target_in_another_network_is_reported_with_a_fix_that_works(
        self, server, context, receiver, compose, tmp_path
    ):
        # The name of this project sorts before `aklight`, so its network is the first one of the container.
        file = tmp_path / "shop.yml"
        file.write_text(json.dumps({"services": {"exporter": EXPORTER}}))
        with Project(compose, tmp_path, "a-shop", file) as shop:
            shop.start()
            page = browser.open_page(context, "http://localhost:7070/#/settings/targets")
            hint = re.compile("exporter.*timed out.*external network")
            expect(page.locator(".scrapes")).to_contain_text(hint, timeout=UI_TIMEOUT)
            wait_for(
                lambda: any(
                    "target-down" in text and "external network" in text for text in receiver.texts("/my-topic")
                ),
                150,
            )
            services = {"exporter": EXPORTER | {"networks": ["default", "aklight"]}}
            file.write_text(json.dumps({"services": services, "networks": {"aklight": {"external": True}}}))
            shop.compose("up", "--detach")
            wait_for(lambda: query(server, "other_project") == ["13"])

    def test_queues_work_with_the_cli_curl_and_boto3(self, readme, server):
        assert "resize 17.png" in server.run(readme.next("queue send"))
        server.run(readme.next("AWS_ENDPOINT_URL"))
        assert "resize 18.png" in server.run(f"python -c '{SQS_CLIENT}'")

    def test_a_kafka_group_reads_what_mqtt_has_written(self, readme, server):
        temperature, sample = server.run(readme.next("kcat")).splitlines()
        assert temperature == "21.5"
        assert re.match(r"metrics/docker/[^/]+/cpu \{", sample)

    def test_a_kafka_transaction_is_committed(self, server):
        kcat = "kcat -b 127.0.0.1:9092 -t garden.ledger -X security.protocol=SASL_PLAINTEXT -X sasl.mechanism=PLAIN"
        kcat += ' -X sasl.username=garden -X sasl.password="$KEY"'
        server.run(f"printf 'debit\\ncredit\\n' | {kcat} -P -p 0 -X transactional.id=bookkeeper")
        assert server.run(f"{kcat} -C -e -q").splitlines() == ["debit", "credit"]

    def test_a_second_host_reports(self, readme, server, host_address, new_systemd_host):
        link = server.run(readme.next("--public-host"), timeout=900)
        assert link.startswith(f"http://{host_address}:7070/#login=")
        new_systemd_host().run(server.run(readme.next("hosts add")))
        wait_for(lambda: query(server, 'aklight_value{topic="metrics/docker/host2/cpu"}', host_address))

    def test_one_setting_turns_on_https(self, readme, server, context, host_address, compose):
        expect(browser.open_page(context, f"http://{host_address}:7070/").locator("#plaintext")).to_be_visible()
        assert server.run(readme.next("AKLIGHT_TLS")).split()[-1].startswith(f"https://{host_address}:7070/#login=")
        assert http(f"http://{host_address}:7070/", check=False).status == 403
        assert "AKLight" in server.run(f"curl -fsS --cacert ca.pem https://{host_address}:7070/")
        with context.browser.new_context(ignore_https_errors=True) as secure:
            page = browser.open_page(secure, server.run("aklight users login-link").strip())
            connect.check_snippets(page, server, "tls")
        server.run(f"sed -i /AKLIGHT_TLS/d deploy/.env && {compose} -f deploy/single.yml up -d")

    def test_every_setting_works_from_the_env_file(self, server, compose, host_address):
        server.run("printf '%s\\n' AKLIGHT_PUBLIC_URL=https://mon.example.com AKLIGHT_ID=nas >> deploy/.env")
        server.run(f"{compose} -f deploy/single.yml up -d")
        assert server.run("aklight users login-link --wait").startswith("https://mon.example.com/#login=")
        wait_for(lambda: query(server, 'aklight_value{topic="metrics/docker/nas/cpu"}', host_address))


@pytest.mark.full
@pytest.mark.jobs
class TestJobs:
    def test_sql_and_jobs_work_with_the_profile(self, readme, server, jobs_image):
        server.run(readme.find("deploy/install.sh"), timeout=900)
        server.run(readme.find("alias aklight"))
        # The page on jobs must undo the variables that the page on messages exports.
        server.run(readme.find("queue send") + readme.find("export AWS_ENDPOINT_URL"))
        start, sql, job = map(readme.find, JOBS_BLOCKS)
        server.run(start, timeout=900)
        wait_for(lambda: "\naklight," in server.run(sql))
        expected = server.run("(cd examples/word-count && ./map.py < ../../README.md | LC_ALL=C sort | ./reduce.awk)")
        assert server.run(job) == expected


def test_every_block_was_run(readme):
    assert readme.skipped + readme.blocks[readme.position :] == [readme.find(marker) for marker in JOBS_BLOCKS]
