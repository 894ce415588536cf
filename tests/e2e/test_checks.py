"""Checks and heartbeats, with a real agent and consumer, against nginx, blackbox_exporter and borgmatic.

The tests share the broker. Each has checks of its own.
"""

import json
import os
import re
import socket
import sys
import time
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest

from support import Cluster, Connection, free_port, http, run, wait_for
from support.certificates import issue
from support.receiver import Receiver

pytestmark = pytest.mark.xdist_group("checks")

SECRET = "canary-in-a-header"
CONTAINER = f"checked{os.getpid()}"
# The built-in rule, without its minutes of waiting.
CHECK_DOWN = {"match": "cluster/checks/probe/+", "field": "state", "fire": "== down", "clear": "== up"}

NGINX_CONFIG = """
daemon off;
master_process off;
pid {directory}/nginx.pid;
events {{}}
http {{
  access_log off;
  {servers}
}}
"""
LOCATIONS = """
  location /ok {{ return 200 "status: ready"; }}
  location /empty {{ return 204; }}
  location /missing {{ return 404; }}
  location /broken {{ return 503; }}
  location /reset {{ return 444; }}
  location /moved {{ return 301 /ok; }}
  location /loop {{ return 302 /loop; }}
  location /post {{ if ($request_method != POST) {{ return 405; }} return 200; }}
  location /private {{ if ($http_x_token != "{secret}") {{ return 401; }} return 200; }}
  location /to-private {{ return 307 /private; }}
  location /elsewhere {{ return 307 https://localhost:{valid}$arg_path; }}
  location /switch {{ if (-f {directory}/broken) {{ return 503; }} return 200; }}
"""


@pytest.fixture(scope="module")
def site(module_processes):
    """nginx, with a port for each kind of certificate."""
    directory = module_processes.directory
    root = issue("root", 3000, is_authority=True)
    intermediate = issue("intermediate", 300, root, is_authority=True)
    short_intermediate = issue("short intermediate", 20, root, is_authority=True)
    chains = {
        "valid": [issue("localhost", 60, intermediate), intermediate],
        "soon": [issue("localhost", 30, intermediate), intermediate],
        "renewed": [issue("localhost", 5, intermediate), intermediate],
        "short_chain": [issue("localhost", 60, short_intermediate), short_intermediate],
        "incomplete": [issue("localhost", 60, intermediate)],
        "other_name": [issue("example.org", 60, intermediate), intermediate],
        "self_signed": [issue("localhost", 60)],
        "expired": [issue("localhost", -3, intermediate), intermediate],
        "unused": [issue("localhost", 60, intermediate), intermediate, issue("old", -3, is_authority=True)],
    }
    ports = {name: free_port() for name in ("plain", *chains)}
    locations = LOCATIONS.format(secret=SECRET, directory=directory, **ports)
    servers = [f"server {{ listen 127.0.0.1:{ports['plain']}; {locations} }}"]
    for name, (leaf, *others) in chains.items():
        file = leaf.write(directory / f"{name}.pem", *others)
        tls = f"ssl_certificate {file}; ssl_certificate_key {file}; ssl_session_cache shared:sessions:1m;"
        servers.append(f"server {{ listen 127.0.0.1:{ports[name]} ssl; {tls} {locations} }}")

    (directory / "root.pem").write_text(root.pem)
    (directory / "nginx.conf").write_text(NGINX_CONFIG.format(directory=directory, servers="\n".join(servers)))
    command = ["nginx", "-e", "stderr", "-c", directory / "nginx.conf"]

    def url(name, path="/ok"):
        return f"{'http' if name == 'plain' else 'https'}://localhost:{ports[name]}{path}"

    def restart():
        site.nginx.stop()
        site.nginx = module_processes.start("nginx", *command)

    site = SimpleNamespace(directory=directory, root=root, chains=chains, ports=ports, url=url, restart=restart)
    site.nginx = module_processes.start("nginx", *command)
    site.intermediate = intermediate
    wait_for(lambda: http(url("plain")))
    return site


@pytest.fixture(scope="module")
def silent_port():
    """A port at which connections are established, and get no response."""
    with socket.create_server(("127.0.0.1", 0), backlog=4096) as listener:
        yield listener.getsockname()[1]


def start_agent(processes, cluster, name, *flags, program=None):
    token = cluster.admin("hosts", "add", name, "--token", f"--address={cluster.addresses}").strip()
    flags = [f"--spool-dir={processes.directory}/spool-{name}", *flags]
    command = [program] if program else [cluster.program, "producer"]
    agent = processes.start(name, *command, *flags, env={"AKLIGHT_JOIN": token})
    wait_for(lambda: cluster[1].records(f"metrics/docker/{name}/cpu"))
    return agent


def start_consumer(processes, cluster, receiver):
    env = {
        "AKLIGHT_KEY": cluster.add_key("alerts", "--role=consumer"),
        "AKLIGHT_BROKERS": cluster.addresses,
        "AKLIGHT_WEBHOOK_URL": receiver.url,
    }
    flags = [f"--offsets-dir={processes.directory}/offsets", "--group-wait=0s"]
    return processes.start("consumer", cluster.program, "consumer", *flags, env=env)


@pytest.fixture(scope="module")
def system(module_processes, aklight):
    cluster = Cluster(module_processes, aklight, 1, auth=True).start()
    cluster[1].http("/settings/rules/check-down", method="PUT", json=CHECK_DOWN)
    with Receiver("127.0.0.1") as receiver:
        start_consumer(module_processes, cluster, receiver)
        start_agent(module_processes, cluster, "web1", f"--include={CONTAINER}*")
        yield SimpleNamespace(cluster=cluster, broker=cluster[1], receiver=receiver)


def add_check(broker, name, **fields):
    broker.http(f"/settings/checks/{name}", method="PUT", json={"hosts": ["web1"], "interval": "2s"} | fields)


def checks_of(broker, **options):
    return {check["name"]: check for check in broker.http("/api/checks", **options).json()["checks"]}


def alerts_about(receiver, name):
    """Returns the rule, the state and the text of each alert of this check that was delivered."""
    alerts = [alert for text in receiver.texts("") for alert in json.loads(text[text.index("{") :])["alerts"]]
    return [(alert["rule"], alert["state"], alert["text"]) for alert in alerts if alert["topic"].endswith(f"/{name}")]


def metrics_of(broker, name):
    result = broker.http("/api/v1/query?" + urlencode({"query": f'{{check="{name}"}}'})).json()["data"]["result"]
    return {series["metric"]["__name__"]: float(series["value"][1]) for series in result}


def blackbox_module(check, ca_file):
    """Returns the module of blackbox_exporter that means the same as the setting of a check."""
    tls = {"ca_file": str(ca_file), "insecure_skip_verify": check.get("insecure_skip_verify", False)}
    options = {"preferred_ip_protocol": "ip4"}
    kind = check.get("type", "http")
    if kind == "http":
        options |= {
            "tls_config": tls,
            "method": check.get("method", "GET"),
            "follow_redirects": check.get("follow_redirects", True),
            "headers": dict(line.split(": ") for line in check.get("headers", "").splitlines()),
            "valid_status_codes": [int(check["statuses"])] if "statuses" in check else [],
            "fail_if_body_not_matches_regexp": [check["regex"]] if "regex" in check else [],
        }
    elif kind != "ping":
        options |= {"tls": kind == "tls", "tls_config": tls}
    prober = {"tls": "tcp", "ping": "icmp"}.get(kind, kind)
    return {"prober": prober, "timeout": check.get("timeout", "10s"), prober: options}


def start_blackbox(processes, site, checks):
    """Starts blackbox_exporter, and returns it with a function that runs one of the checks there."""
    modules = {name: blackbox_module(check, site.directory / "root.pem") for name, check in checks.items()}
    config = processes.directory / "blackbox.json"
    config.write_text(json.dumps({"modules": modules}))
    address = f"127.0.0.1:{free_port()}"
    flags = [f"--config.file={config}", f"--web.listen-address={address}"]
    exporter = processes.start("blackbox", "prometheus-blackbox-exporter", *flags)
    wait_for(lambda: http(f"http://{address}/"))

    def probe(name):
        query = urlencode({"module": name, "target": checks[name].get("url") or checks[name]["address"]})
        text = http(f"http://{address}/probe?{query}").body.decode()
        return {metric: float(value) for metric, value in re.findall(r"^(\w+) (\S+)$", text, re.MULTILINE)}

    return exporter, probe


def test_results_agree_with_blackbox_exporter_except_for_its_faults(system, site, silent_port, processes):
    header = f"X-Token: {SECRET}"
    paths = ("ok", "empty", "missing", "broken", "reset", "moved", "loop", "post", "private")
    checks = {
        **{f"http-{path}": {"url": site.url("plain", f"/{path}")} for path in paths},
        **{f"https-{name}": {"url": site.url(name)} for name in site.chains if name != "renewed"},
        "expected-404": {"url": site.url("plain", "/missing"), "statuses": "404"},
        "no-redirects": {"url": site.url("plain", "/moved"), "follow_redirects": False},
        "post": {"url": site.url("plain", "/post"), "method": "POST"},
        "head": {"url": site.url("plain"), "method": "HEAD"},
        "header": {"url": site.url("plain", "/to-private"), "headers": header},
        "match": {"url": site.url("plain"), "regex": "status: (ready|ok)"},
        "mismatch": {"url": site.url("plain"), "regex": "^ready"},
        "refused": {"url": f"http://127.0.0.1:{free_port()}/"},
        "silent": {"url": f"http://127.0.0.1:{silent_port}/", "timeout": "1s"},
        "not-tls": {"url": f"https://localhost:{site.ports['plain']}/"},
        "any-certificate": {"url": site.url("self_signed"), "insecure_skip_verify": True},
        "two-certificates": {"url": site.url("soon", "/elsewhere?path=/ok")},
        "tcp": {"type": "tcp", "address": f"localhost:{site.ports['plain']}"},
        "tcp-refused": {"type": "tcp", "address": f"127.0.0.1:{free_port()}"},
        "tls": {"type": "tls", "address": f"localhost:{site.ports['valid']}"},
        "tls-not-tls": {"type": "tls", "address": f"localhost:{site.ports['plain']}"},
        "ping": {"type": "ping", "address": "127.0.0.1"},
    }
    expiry = "probe_ssl_earliest_cert_expiry"
    # blackbox_exporter reports no expiry for a certificate that it refuses. It counts one that the chain does not need,
    # and only the last server of a redirect.
    corrections = {
        f"https-{name}": {expiry: site.chains[name][0].expiry}
        for name in ("incomplete", "other_name", "self_signed", "expired", "unused")
    }
    corrections["two-certificates"] = {expiry: site.chains["soon"][0].expiry}

    _, probe = start_blackbox(processes, site, checks)
    for name, check in checks.items():
        has_tls = check.get("type", "http") in ("http", "tls") and "insecure_skip_verify" not in check
        add_check(system.broker, name, interval="30s", **check, **({"ca": site.root.pem} if has_tls else {}))

    def compared(metrics):
        return {name: metrics.get(name) for name in ("probe_success", "probe_http_status_code", expiry)}

    found = {name: compared(wait_for(lambda: metrics_of(system.broker, name))) for name in checks}
    assert found == {name: compared(probe(name) | corrections.get(name, {})) for name in checks}

    reasons = {name: check["reason"] for name, check in checks_of(system.broker).items()}
    assert reasons["http-broken"] == "from web1: HTTP status 503 Service Unavailable"
    assert reasons["https-expired"] == "from web1: the certificate has expired"
    assert reasons["refused"] == reasons["tcp-refused"] == "from web1: Connection refused"
    assert reasons["silent"] == "from web1: timed out after 1s"
    for name in checks:
        system.broker.http(f"/settings/checks/{name}", method="DELETE")
    wait_for(lambda: not metrics_of(system.broker, "tls"), what="the series of a deleted check end")


def test_a_site_that_goes_down_notifies_once_with_the_reason_and_again_when_it_is_back(system, site):
    system.cluster.admin(
        "checks", "add", "shop", f"--url={site.url('plain', '/switch')}", "--host=web1", "--interval=1s"
    )
    wait_for(lambda: checks_of(system.broker)["shop"]["state"] == "up")
    (site.directory / "broken").touch()
    [(rule, state, text)] = wait_for(lambda: alerts_about(system.receiver, "shop"))
    assert (rule, state) == ("check-down", "firing")
    # An invisible space keeps chat programs from turning any text of an alert into a link.
    url = site.url("plain", "/switch").replace("://", ":\u200b//")
    assert text == f"check shop is down; {url} from web1: HTTP status 503 Service Unavailable"
    assert re.search(
        r"shop +http +\S+/switch +down +from web1: HTTP status 503", system.cluster.admin("checks", "list")
    )

    (site.directory / "broken").unlink()
    wait_for(lambda: len(alerts_about(system.receiver, "shop")) == 2)
    assert alerts_about(system.receiver, "shop")[1][2].startswith("check shop is up again")


def test_a_certificate_that_expires_notifies_and_its_renewal_is_seen(system, site):
    add_check(system.broker, "mail", type="tls", address=f"localhost:{site.ports['renewed']}", ca=site.root.pem)
    [(rule, _, text)] = wait_for(lambda: alerts_about(system.receiver, "mail"))
    assert rule == "certificate-expiring"
    assert text.startswith("the certificate of mail is expiring; it expires in 5 days")

    issue("localhost", 90, site.intermediate).write(site.directory / "renewed.pem", site.intermediate)
    site.restart()
    wait_for(lambda: (checks_of(system.broker)["mail"]["certificate"] or {}).get("days_left") == 90)


def test_secrets_reach_only_their_own_server_and_no_lesser_role(system, site):
    cluster, broker = system.cluster, system.broker
    check = {"url": site.url("plain", f"/elsewhere?path=/private&key={SECRET}"), "ca": site.root.pem}
    add_check(broker, "leaky", headers=f"X-Token: {SECRET}", **check)
    wait_for(lambda: checks_of(broker)["leaky"]["reason"] == "from web1: HTTP status 401 Unauthorized")
    cluster.admin("checks", "add", "hidden", "--period=1d")
    token = checks_of(broker)["hidden"]["heartbeat"]["ping_path"].rpartition(".")[2]

    # An omitted secret is kept, but not for another URL.
    add_check(broker, "leaky", **check)
    moved = {"hosts": ["web1"], "url": site.url("plain", "/private")}
    assert broker.http("/settings/checks/leaky", method="PUT", json=moved, check=False).json()["field"] == "headers"
    assert SECRET in str(broker.listing("SETTINGS|checks/web1"))
    assert broker.listing("SETTINGS|checks/web2") == ["END|0"]

    for key in (
        cluster.add_key("view", "--role=viewer"),
        cluster.key_with("operator", "read #", "write actions/alerts"),
    ):
        for path in ("/api/checks", "/settings/checks", "/api/last?match=%23"):
            text = broker.http(path, key=key).body.decode()
            assert "leaky" in text and SECRET not in text and token not in text
        assert broker.http("/settings/checks/own", method="PUT", json=moved, key=key, check=False).status == 403
        with Connection(broker.port, key) as connection:
            assert connection.request("SETTINGS|checks/web1").startswith("ERR|forbidden")
    with Connection(broker.port, cluster.add_key("manager", "--role=admin")) as connection:
        assert connection.request("PRODUCE|$SYS/pings/hidden/result|hidden|{}").startswith("ERR|forbidden")
    audit = str(broker.records("$SYS/audit"))
    assert "set the check leaky" in audit and SECRET not in audit and token not in audit


def test_a_label_checks_its_container_until_that_stops(system, host_address):
    # Perl is a part of the image, and a listening socket completes connections.
    server = "use IO::Socket; my $socket = IO::Socket::INET->new(LocalPort => 5432, Listen => 64); sleep"
    labels = {"up": "tcp://:5432", "down": "http://:8080/health", "foreign": f"http://{host_address}:80/"}
    try:
        for name, label in labels.items():
            flags = [f"--name={CONTAINER}-{name}", f"--label=aklight.check={label}", "--init"]
            run("docker", "run", "--detach", *flags, "debian:bookworm-slim", "perl", "-e", server)

        def states():
            checks = checks_of(system.broker)
            return [checks.get(f"{CONTAINER}-{name}@web1", {}).get("state") for name in labels]

        wait_for(lambda: states() == ["up", "down", "unknown"], what=states)
        assert "write http://:8080/health" in checks_of(system.broker)[f"{CONTAINER}-foreign@web1"]["reason"]
        [(_, _, text)] = wait_for(lambda: alerts_about(system.receiver, f"{CONTAINER}-down@web1"))
        assert text.startswith(f"check {CONTAINER}-down on web1 is down")

        run("docker", "stop", f"{CONTAINER}-up")
        wait_for(lambda: states() == [None, "down", "unknown"], what=states)
    finally:
        run("docker", "rm", "--force", *[f"{CONTAINER}-{name}" for name in labels], check=False)


def add_heartbeat(cluster, name, *flags):
    """Returns the URL of the new heartbeat."""
    return cluster[1].url + re.search(r"/ping/\S+", cluster.admin("checks", "add", name, *flags))[0]


def test_borgmatic_reports_its_start_its_failure_and_its_success(system, tmp_path):
    url = add_heartbeat(system.cluster, "backup", "--schedule=30 2 * * *", "--zone=Europe/Berlin")
    (tmp_path / "data").mkdir()
    config = {
        "source_directories": [f"{tmp_path}/data"],
        "repositories": [{"path": f"{tmp_path}/repository"}],
        "user_runtime_directory": f"{tmp_path}/run",
        "healthchecks": {"ping_url": url, "send_logs": True},
    }
    (tmp_path / "config.yaml").write_text(json.dumps(config))
    command = [Path(sys.executable).with_name("borgmatic"), f"--config={tmp_path}/config.yaml"]
    env = os.environ | {"HOME": str(tmp_path), "BORG_UNKNOWN_UNENCRYPTED_REPO_ACCESS_IS_OK": "yes"}
    assert checks_of(system.broker)["backup"]["state"] == "waiting"

    run(*command, "create", env=env, fails=True)
    [(rule, _, text)] = wait_for(lambda: alerts_about(system.receiver, "backup"))
    assert rule == "heartbeat-down"
    assert text.startswith("job backup is down; it reported a failure: ")
    assert system.broker.records("$SYS/pings/backup/start")

    run(*command, "repo-create", "--encryption=none", env=env)
    run(*command, "create", env=env)
    wait_for(lambda: [state for _, state, _ in alerts_about(system.receiver, "backup")] == ["firing", "ok"])


def test_a_ping_has_the_forms_of_healthchecks_and_needs_its_token(system):
    url = add_heartbeat(system.cluster, "report", "--period=1d")

    def status():
        return checks_of(system.broker)["report"]

    for wrong in (url[:-1], url + "x", url.replace("report", "backup"), url.rpartition(".")[0]):
        assert http(wrong, check=False).status == 404
    assert http(f"{url}/256", check=False).status == 400
    assert status()["state"] == "waiting"

    http(f"{url}/start?rid=1", method="HEAD")
    assert status()["heartbeat"]["running_since_ms"]
    http(f"{url}/7", b"x" * (5 << 20) + b"\xff the end")
    assert re.fullmatch(r"it ended with exit code 7: …x+. the end", status()["reason"])
    http(f"{url}/log", b"still broken")
    assert (status()["state"], status()["heartbeat"]["output"]) == ("down", "still broken")

    # A flood of successes is refused, and does not keep a failure from being reported.
    wait_for(lambda: http(url, check=False).status == 429, interval=0)
    assert status()["state"] == "up"
    http(f"{url}/fail")
    assert status()["state"] == "down"

    # A change keeps the URL. A new check of the same name has another, and none of the old pings.
    assert add_heartbeat(system.cluster, "report", "--period=2d", "--replace") == url
    system.cluster.admin("checks", "remove", "report")
    assert add_heartbeat(system.cluster, "report", "--period=1d") != url
    assert http(f"{url}/start", check=False).status == 404
    assert status()["state"] == "waiting"


def test_a_job_that_is_late_or_never_ran_notifies_once_whatever_restarts(start_cluster):
    cluster = start_cluster(3, auth=True)
    add_heartbeat(cluster, "never", "--period=1s", "--grace=1s")
    http(add_heartbeat(cluster, "late", "--period=5s", "--grace=1s"))
    http(add_heartbeat(cluster, "monthly", "--period=30d"))
    deadlines = {name: check["heartbeat"]["deadline_ms"] for name, check in checks_of(cluster[1]).items()}

    for broker in cluster:
        broker.kill()
    cluster.start()
    cluster[1].kill()
    with Receiver("127.0.0.1") as receiver:
        cluster.start_consumer(receiver.url)
        [(_, _, never)] = wait_for(lambda: alerts_about(receiver, "never"))
        [(_, _, late)] = wait_for(lambda: alerts_about(receiver, "late"))
        assert never.endswith("and has never run") and "and last ran at" in late
        assert not alerts_about(receiver, "monthly")
    assert {name: check["heartbeat"]["deadline_ms"] for name, check in checks_of(cluster[2]).items()} == deadlines


def test_checks_that_fail_and_recover_while_no_consumer_runs_are_reported(start_cluster, processes):
    def wait_for_states(state, *names):
        wait_for(lambda: all(checks_of(broker).get(name, {}).get("state") == state for name in names))

    def has_evaluated_rules():
        return any('"evaluated_ms":1' in str(status) for status in broker.records("consumers/+/rules/+/status"))

    cluster = start_cluster(1, auth=True)
    broker = cluster[1]
    broker.http("/settings/rules/check-down", method="PUT", json=CHECK_DOWN | {"for": "5s", "clear_for": "1m"})
    for host in ("web1", "web2"):
        start_agent(processes, cluster, host, "--docker=off")
    port = free_port()
    listener = socket.create_server(("127.0.0.1", port), backlog=4096)
    add_check(broker, "shop", type="tcp", address=f"127.0.0.1:{port}", hosts=["web1", "web2"], interval="1s")
    add_check(broker, "steady", type="tcp", address=broker.address, interval="1s")
    wait_for_states("up", "shop", "steady")

    with Receiver("127.0.0.1") as receiver:
        consumer = cluster.start_consumer(receiver.url)
        wait_for(has_evaluated_rules)
        consumer.kill()
        listener.close()
        late = add_heartbeat(cluster, "backup", "--period=1d", "--grace=1s")
        punctual = add_heartbeat(cluster, "report", "--period=1d")
        http(f"{late}/start")
        wait_for_states("down", "shop", "backup")
        # The duration is what is tested: a pause of 20 seconds is an outage.
        time.sleep(20)

        with socket.create_server(("127.0.0.1", port), backlog=4096):
            http(late)
            http(punctual)
            wait_for_states("up", "shop", "backup", "report")
            consumer = cluster.start_consumer(receiver.url)

            wait_for(lambda: "finished evaluating" in consumer.output(), timeout=120)
            [(rule, state, text)] = wait_for(lambda: alerts_about(receiver, "shop"))
            assert (rule, state) == ("check-down", "ok") and "check shop is down" in text, text
            [(rule, state, text)] = wait_for(lambda: alerts_about(receiver, "backup"))
            assert (rule, state) == ("heartbeat-down", "ok") and "within the grace time" in text, text
            assert not alerts_about(receiver, "steady") and not alerts_about(receiver, "report")


def collector_cpu_seconds(agent):
    [pid] = run("pgrep", "--parent", agent.pid, "app_collector").split()
    return sum(int(task.read_text().split()[0]) for task in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


@pytest.mark.full
@pytest.mark.exclusive
def test_benchmark_500_checks_of_which_100_hang(start_cluster, processes, site, silent_port, scaled, program_prefix):
    """Prints the gaps between samples, and the CPU time of a probe beside that of blackbox_exporter."""
    cluster = start_cluster(auth=True)
    broker = cluster[1]
    agent = start_agent(processes, cluster, "web1", "--docker=off", program=program_prefix / "bin/aklight-agent")
    kinds = {
        "http": {"url": site.url("plain")},
        "https": {"url": site.url("valid")},
        "hanging": {"url": f"http://127.0.0.1:{silent_port}/", "timeout": "9s"},
    }
    names = [f"{kind}-{index}" for index, kind in enumerate(["http", "https", "http", "https", "hanging"] * 100)]
    for name in names:
        add_check(broker, name, interval="10s", ca=site.root.pem, **kinds[name.partition("-")[0]])
    wait_for(lambda: all(check["state"] != "unknown" for check in checks_of(broker).values()), interval=2)

    seconds = scaled(120)
    start_ms = time.time() * 1000
    cpu_before = collector_cpu_seconds(agent) + agent.cpu_seconds()
    time.sleep(seconds)
    cpu_seconds = collector_cpu_seconds(agent) + agent.cpu_seconds() - cpu_before
    end_ms = time.time() * 1000
    agent.stop()

    def longest_gap_ms(pattern):
        """Compares the times of arrival, because the time in a record is that for which it was scheduled."""
        times = {}
        query = {"match": pattern, "from": int(start_ms), "to": int(end_ms), "limit": 1000}
        while query:
            page = broker.http("/api/records?" + urlencode(query)).json()
            for record in page["records"]:
                times.setdefault(record["topic"], []).append(record["time"])
            query = page.get("next") and query | {"cursor": page["next"]}
        return max(later - earlier for series in times.values() for earlier, later in pairwise(sorted(series)))

    print(f"\nlongest gap of a check (10 s): {longest_gap_ms('metrics/series/check/+')} ms")
    print(f"longest gap of the host's CPU (1 s): {longest_gap_ms('metrics/docker/web1/cpu')} ms")
    print(f"AKLight: {cpu_seconds / (seconds / 10 * len(names)) * 1000:.3f} ms of CPU for a probe")

    exporter, probe = start_blackbox(processes, site, kinds | {"hanging": kinds["hanging"] | {"timeout": "50ms"}})
    cpu_before = exporter.cpu_seconds()
    for name in names * 4:
        probe(name.partition("-")[0])
    print(f"blackbox_exporter: {(exporter.cpu_seconds() - cpu_before) / (4 * len(names)) * 1000:.3f} ms")
