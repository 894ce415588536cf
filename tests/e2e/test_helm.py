"""The Helm chart: a real API server accepts it, and its containers work. docs/operations/kubernetes.md lists what this
does not cover."""

import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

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

pytestmark = pytest.mark.exclusive


class KubeletHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        is_allowed = self.path == "/metrics/cadvisor" and self.server.api.may_read_node_metrics(token)
        self.send_response(200 if is_allowed else 403)
        self.send_header("Content-Length", str(len(SAMPLE)))
        self.end_headers()
        self.wfile.write(SAMPLE)


@pytest.fixture
def node(processes, tmp_path, host_address, new_checkout):
    run("docker", "build", "-t", IMAGES["aklight:latest"], new_checkout())
    with DockerNode(ApiServer(processes, host_address), tmp_path / "pods", host_address, IMAGES) as node:
        yield node


def install(node, values, **options):
    command = ["helm", "upgrade", "--install", "--create-namespace", "aklight", CHART, "--values=-"]
    return node.server.run(*command, input=json.dumps(values), **options)


def aklight(node, *arguments):
    return node.exec("aklight-broker-0", "aklight", *arguments)


def start_brokers(node):
    node.start("statefulset", "aklight-broker")
    for pod in [pod for pod in node.pods if "broker" in pod]:
        wait_for(lambda: node.probe(pod, "livenessProbe") and node.probe(pod, "readinessProbe"), what=f"{pod} is ready")


def test_the_chart_monitors_pods_and_its_cluster_grows(node):
    kubelet = HTTPServer((node.address, 0), KubeletHandler)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(node.server.certificate, node.server.key)
    kubelet.socket = tls.wrap_socket(kubelet.socket, server_side=True)
    kubelet.api = node.server
    threading.Thread(target=kubelet.serve_forever, daemon=True).start()
    producers = {"kubelet": {"port": kubelet.server_port}, "env": {"AKLIGHT_SCRAPE_INTERVAL": "5s"}}
    values = {"producers": producers, "consumer": {"rules": RULES}, "jobs": {"workers": 2}}
    assert "replicas" in install(node, {"brokers": {"replicas": 5}}, fails=True)
    install(node, values)
    assert node.server.get("poddisruptionbudget", "aklight-broker")["spec"]["maxUnavailable"] == 1
    start_brokers(node)
    node.start("daemonset", "aklight-producer")
    node.start("statefulset", "aklight-consumer")
    query = f'container_memory_working_set_bytes{{node="{NODE_NAME}",pod="web-0"}}'
    wait_for(lambda: "1234567" in aklight(node, "query", query, "--output=json"))
    wait_for(lambda: NODE_NAME in aklight(node, "hosts", "list") and "large-pod" in aklight(node, "alerts", "list"))
    node.probe("aklight-producer-0", "livenessProbe")
    node.exec("aklight-producer-0", "test", "!", "-e", "/app/secret/cluster.secret")

    secret = node.server.get("secret", "aklight-secret")["data"]
    aklight(node, "cluster", "add", "7@aklight-broker-3.aklight-brokers.monitoring.svc.cluster.local:7090")
    install(node, values | {"brokers": {"ids": [1, 2, 3, 7]}})
    assert node.server.get("secret", "aklight-secret")["data"] == secret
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
    install(node, {"brokers": {"ids": [1]}, "jobs": {"workers": 2}})
    start_brokers(node)
    node.start("deployment", "aklight-jobs-server")
    node.start("deployment", "aklight-jobs-worker")
    server = lambda: json.loads(aklight(node, "job", "status", "--output=json"))["server"]  # noqa: E731
    wait_for(lambda: len((server() or {}).get("workers", [])) == 2, what="both workers have registered")
    for number in (1, 10, 100):
        aklight(node, "produce", "numbers", f"k{number}", json.dumps({"n": number}))
    aklight(node, "sql", "CREATE EXTERNAL TABLE numbers (n BIGINT) STORED AS JSON LOCATION 'aklight:///numbers'")
    assert aklight(node, "sql", "SELECT sum(n) FROM numbers").split()[-1] == "111"
