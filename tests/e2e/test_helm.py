"""The Helm chart: a real API server accepts it, and its containers work. docs/operations/kubernetes.md lists what this
does not cover."""

import json
import re
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import yaml

from support import ROOT, run, wait_for
from support.kubernetes import NODE_NAME, ApiServer, DockerNode

CHART = ROOT / "deploy/helm/aklight"
IMAGES = {"aklight:latest": "aklight-e2e-helm", "aklight-jobs:latest": "aklight-e2e-helm-jobs"}
SAMPLE = b'container_memory_working_set_bytes{container="web",namespace="shop",pod="web-0"} 1234567\n'
RULES = """
[[rule]]
name = "large-pod"
expr = "container_memory_working_set_bytes > 1e6"
"""
# Each workload's name, without that of the release, and the values that apply to it.
WORKLOADS = {
    "broker": "brokers",
    "consumer": "consumer",
    "producer": "producers",
    "jobs-server": "jobs",
    "jobs-worker": "jobs",
}

pytestmark = pytest.mark.exclusive


class KubeletHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        is_allowed = self.path == "/metrics/cadvisor" and self.server.api.may_read_node_metrics(token)
        self.send_response(200 if is_allowed else 403)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.send_header("Content-Length", str(len(SAMPLE)))
        self.end_headers()
        self.wfile.write(SAMPLE)


@pytest.fixture(scope="module")
def server(module_processes, host_address):
    """An API server with the Secret `aklight-secret`, which the commands in the chart's own error have created."""
    server = ApiServer(module_processes, host_address)
    error = server.run("helm", "install", "aklight", CHART, fails=True)
    assert "--set existingSecret=aklight-secret" in error

    commands = re.findall(r"(?m)^  (.*kubectl .*)$", error)
    server.run("bash", "-e", "-o", "pipefail", "-c", "\n".join(commands))
    return server


@pytest.fixture
def node(server, tmp_path, host_address, new_checkout):
    run("docker", "build", "-t", IMAGES["aklight:latest"], new_checkout())
    with DockerNode(server, tmp_path / "pods", host_address, IMAGES) as node:
        yield node
    server.run("helm", "uninstall", "aklight", "--ignore-not-found")


def install(server, values, release="aklight"):
    values = {"existingSecret": "aklight-secret"} | values
    server.run("helm", "upgrade", "--install", release, CHART, "--values=-", input=json.dumps(values))


def render(values, chart=CHART, **options):
    """Renders the chart without access to a cluster, as Argo CD does."""
    values = {"existingSecret": "aklight-secret"} | values
    command = ["helm", "template", "aklight", chart, "--namespace=monitoring", "--values=-"]
    return run(*command, input=json.dumps(values), **options)


def pod_values(name):
    """The values that every component has. They contain `name`, to show if they reach another component's pods."""
    term = {"matchExpressions": [{"key": "pool", "operator": "In", "values": [name]}]}
    return {
        "nodeSelector": {"disk": name},
        "tolerations": [{"key": name, "operator": "Exists", "effect": "NoSchedule"}],
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}},
        "priorityClassName": name,
        "resources": {"requests": {"cpu": "2", "memory": "1Gi"}, "limits": {f"example.com/{name}": "1"}},
        "podAnnotations": {"example.com/owner": name},
        "podLabels": {"team": name, "audited": "true", "empty": ""},
        "env": {"NAME": name, "SIZE": 10_000_000, "TOKEN": {"valueFrom": {"secretKeyRef": {"name": name, "key": "k"}}}},
        "envSecret": name,
    }


def aklight(node, *arguments):
    return node.exec("aklight-broker-0", "aklight", *arguments)


def start_brokers(node):
    node.start("statefulset", "aklight-broker")
    for pod in [pod for pod in node.pods if "broker" in pod]:
        wait_for(lambda: node.probe(pod, "livenessProbe") and node.probe(pod, "readinessProbe"), what=f"{pod} is ready")


def test_the_output_depends_only_on_the_values(server):
    values = {name: pod_values(name) for name in WORKLOADS.values()}
    values["jobs"]["workers"] = 2
    output = render(values)
    assert render(values) == output

    # The first installation and an upgrade have access to the cluster, and must not differ from that either.
    for _ in range(2):
        install(server, values)
        assert server.run("helm", "get", "manifest", "aklight").strip() == output.strip()

    server.run("helm", "uninstall", "aklight")
    assert "cluster.secret" in server.get("secret", "aklight-secret")["data"]


def test_the_values_of_each_component_reach_its_pods(server):
    spread = {"topologyKey": "rack", "maxSkew": 2, "whenUnsatisfiable": "DoNotSchedule"}
    spread_with_selector = spread | {"topologyKey": "room", "labelSelector": {"matchLabels": {"team": "jobs"}}}
    values = {name: pod_values(name) for name in WORKLOADS.values()}
    values["jobs"] |= {"workers": 2, "topologySpreadConstraints": [spread, spread_with_selector]}
    values["brokers"]["topologySpreadConstraints"] = [spread, spread_with_selector]
    values["imagePullSecrets"] = [{"name": "registry-login"}]

    install(server, values, release="placed")
    flags = ["--selector=app.kubernetes.io/instance=placed", "--output=json"]
    items = json.loads(server.run("kubectl", "get", "statefulsets,daemonsets,deployments", *flags))["items"]
    workloads = {item["metadata"]["name"].removeprefix("placed-"): item["spec"] for item in items}

    assert workloads.keys() == WORKLOADS.keys()
    assert "checksum/rules" in workloads["consumer"]["template"]["metadata"]["annotations"]
    for name, workload in workloads.items():
        expected = values[WORKLOADS[name]]
        metadata = workload["template"]["metadata"]
        assert metadata["labels"] == workload["selector"]["matchLabels"] | expected["podLabels"]
        assert "team" not in workload["selector"]["matchLabels"]
        assert metadata["annotations"].items() >= expected["podAnnotations"].items()

        pod = workload["template"]["spec"]
        assert pod["imagePullSecrets"] == values["imagePullSecrets"]
        for field in ("nodeSelector", "tolerations", "affinity", "priorityClassName"):
            assert pod[field] == expected[field]
        if "topologySpreadConstraints" in expected:
            completed = spread | {"labelSelector": workload["selector"]}
            assert pod["topologySpreadConstraints"] == [completed, spread_with_selector]
        for container in pod["containers"] + pod.get("initContainers", []):
            assert container["resources"] == expected["resources"]

        (container,) = pod["containers"]
        assert container["envFrom"] == [{"secretRef": {"name": expected["envSecret"]}}]
        assert container["env"][-3:] == [
            {"name": "NAME", "value": expected["env"]["NAME"]},
            {"name": "SIZE", "value": "10000000"},
            {"name": "TOKEN"} | expected["env"]["TOKEN"],
        ]


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"existingSecret": ""}, "existingSecret is not set"),
        ({"brokers": {"replicas": 5}}, "replicas"),
        ({"producers": {"topologySpreadConstraints": []}}, "topologySpreadConstraints"),
        ({"brokers": {"podLabels": {"app.kubernetes.io/component": "x"}}}, "remove it from podLabels"),
        ({"consumer": {"env": {"AKLIGHT_BROKERS": "x"}}}, "AKLIGHT_BROKERS itself: remove it from env"),
    ],
)
def test_a_value_that_cannot_take_effect_is_refused(values, error):
    assert error in render(values, fails=True)


def test_the_images_of_a_packaged_chart_have_its_version(tmp_path):
    run("helm", "package", CHART, "--version=1.2.3", "--app-version=1.2.3", f"--destination={tmp_path}")

    def images(values):
        output = render(values, chart=tmp_path / "aklight-1.2.3.tgz")
        workloads = [item["spec"] for item in yaml.safe_load_all(output) if "template" in item.get("spec", {})]
        pods = [workload["template"]["spec"] for workload in workloads]
        return {container["image"] for pod in pods for container in pod["containers"] + pod.get("initContainers", [])}

    assert images({"jobs": {"workers": 1}}) == {"aklight:1.2.3", "aklight-jobs:1.2.3"}
    values = {"image": {"repository": "example.com/a", "tag": "x"}, "jobs": {"workers": 1, "image": {"tag": "y"}}}
    assert images(values) == {"example.com/a:x", "aklight-jobs:y"}


def test_the_chart_monitors_pods_and_its_cluster_grows(node):
    kubelet = HTTPServer((node.address, 0), KubeletHandler)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(node.server.certificate, node.server.key)
    kubelet.socket = tls.wrap_socket(kubelet.socket, server_side=True)
    kubelet.api = node.server
    threading.Thread(target=kubelet.serve_forever, daemon=True).start()
    producers = {"kubelet": {"port": kubelet.server_port}, "env": {"AKLIGHT_SCRAPE_INTERVAL": "5s"}}
    values = {"producers": producers, "consumer": {"rules": RULES}, "jobs": {"workers": 2}}
    install(node.server, values)
    assert node.server.get("poddisruptionbudget", "aklight-broker")["spec"]["maxUnavailable"] == 1
    start_brokers(node)
    node.start("daemonset", "aklight-producer")
    node.start("statefulset", "aklight-consumer")
    query = f'container_memory_working_set_bytes{{node="{NODE_NAME}",pod="web-0"}}'
    wait_for(lambda: "1234567" in aklight(node, "query", query, "--output=json"))
    wait_for(lambda: NODE_NAME in aklight(node, "hosts", "list") and "large-pod" in aklight(node, "alerts", "list"))
    node.exec("aklight-producer-0", "test", "!", "-e", "/app/secret/cluster.secret")

    aklight(node, "cluster", "add", "7@aklight-broker-3.aklight-brokers.monitoring.svc.cluster.local:7090")
    install(node.server, values | {"brokers": {"ids": [1, 2, 3, 7]}})
    start_brokers(node)
    node.delete("aklight-broker-1")
    start_brokers(node)
    aklight(node, "cluster", "decommission", 7, "--yes")
    assert "1234567" in aklight(node, "query", query, "--output=json")
    kubelet.shutdown()


@pytest.mark.full
@pytest.mark.jobs
def test_the_job_workers_of_the_chart_run_a_query(node, new_checkout, jobs_image):
    checkout = new_checkout()
    run("docker", "build", "-t", IMAGES["aklight-jobs:latest"], "-f", checkout / "crates/jobs/Dockerfile", checkout)
    install(node.server, {"brokers": {"ids": [1]}, "jobs": {"workers": 2}})
    start_brokers(node)
    node.start("deployment", "aklight-jobs-server")
    node.start("deployment", "aklight-jobs-worker")
    server = lambda: json.loads(aklight(node, "job", "status", "--output=json"))["server"]  # noqa: E731
    wait_for(lambda: len((server() or {}).get("workers", [])) == 2, what="both workers have registered")
    for number in (1, 10, 100):
        aklight(node, "produce", "numbers", f"k{number}", json.dumps({"n": number}))
    aklight(node, "sql", "CREATE EXTERNAL TABLE numbers (n BIGINT) STORED AS JSON LOCATION 'aklight:///numbers'")
    assert aklight(node, "sql", "SELECT sum(n) FROM numbers").split()[-1] == "111"
