"""Tests that scrapes, webhooks and mail reach the servers that curl and Prometheus reach."""

import gzip
import json
import select
import socket
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from support import free_port, run, wait_for
from support.prometheus import api, results, values


class Handler(BaseHTTPRequestHandler):
    """An exporter, a webhook and a proxy."""

    def respond(self, status, body=b"", **headers):
        self.send_response(status)
        for name, value in (headers | {"Content-Length": len(body), "Content-Type": "text/plain"}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        if self.path == "/metrics":
            return self.respond(307, Location="/metrics/")
        if self.path == "/token" and self.headers["Authorization"] != "Bearer s3cret":
            return self.respond(401)
        if self.path == "/compressed":
            return self.respond(200, gzip.compress(b"compressed 1\n"), **{"Content-Encoding": "gzip"})
        if self.path == "/unframed":
            return self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\nunframed 1\n")
        if self.path == "/slow":
            time.sleep(11)
        self.respond(200, b'answer{job="pushed"} 42\ngo_threads 7\n')

    def do_POST(self):
        self.server.requests.append(self.rfile.read(int(self.headers["Content-Length"])))
        self.respond(200)

    def do_CONNECT(self):
        self.server.requests.append(self.path)
        with socket.create_connection(("127.0.0.1", int(self.path.split(":")[1]))) as target:
            # A mail server speaks first, and its greeting may share a segment with the proxy's response.
            greeting = target.recv(65536) if select.select([target], [], [], 1)[0] else b""
            self.connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n" + greeting)
            other = {target: self.connection, self.connection: target}
            while data := (source := select.select(list(other), [], [])[0][0]).recv(65536):
                other[source].sendall(data)

    def log_message(self, *_):
        pass


@pytest.fixture
def start_server():
    servers = []

    def start(certificate=None):
        server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        server.requests = []
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*certificate)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        servers.append(server)
        return server

    yield start
    for server in servers:
        server.shutdown()


@pytest.fixture
def certificate(tmp_path):
    """A self-signed certificate and its key. It has CA:TRUE, and only a common name."""
    files = tmp_path / "cert.pem", tmp_path / "key.pem"
    flags = ["-x509", "-nodes", "-newkey", "rsa:2048", "-subj", "/CN=localhost", "-out", files[0], "-keyout", files[1]]
    run("openssl", "req", *flags)
    return files


def test_exporters_are_scraped_with_the_settings_of_prometheus(broker, processes, aklight, start_server, certificate):
    plain = start_server()
    secure = start_server(certificate)
    directory = processes.directory
    (directory / "token").write_text("s3cret\n")
    target = f"127.0.0.1:{plain.server_port}"
    tls = {"scheme": "https", "target": f"localhost:{secure.server_port}"}
    # Without extensions, a certificate that is signed in this way has version 1.
    old = directory / "old.pem"
    request = directory / "request.pem"
    run("openssl", "req", "-new", "-key", certificate[1], "-subj", "/CN=localhost", "-out", request)
    run("openssl", "x509", "-req", "-in", request, "-CA", certificate[0], "-CAkey", certificate[1], "-out", old)
    version_1 = tls | {"target": f"localhost:{start_server((old, certificate[1])).server_port}"}
    jobs = {
        "compressed": {"metrics_path": "/compressed"},
        "unframed": tls | {"metrics_path": "/unframed", "tls_config": {"ca_file": "cert.pem"}},
        "version-1": version_1 | {"tls_config": {"ca_file": "old.pem"}},
        "token": {"metrics_path": "/token", "authorization": {"credentials_file": "token"}},
        "slow": {"metrics_path": "/slow", "scrape_interval": "1m", "scrape_timeout": "30s"},
        "trusted": tls | {"tls_config": {"ca_file": "cert.pem"}},
        "unverified": tls | {"tls_config": {"insecure_skip_verify": True}},
        "proxied": {"target": "exporter.invalid:80", "metrics_path": "/x", "proxy_url": f"http://{target}"},
        "honored": {
            "honor_labels": True,
            "metric_relabel_configs": [{"source_labels": ["__name__"], "regex": "go_.*", "action": "drop"}],
        },
        "no-token": {"metrics_path": "/token"},
        "untrusted": tls.copy(),
        "limited": {"sample_limit": 1},
    }
    configs = [
        {"job_name": job, "static_configs": [{"targets": [settings.pop("target", target)]}]} | settings
        for job, settings in jobs.items()
    ]
    (directory / "scrape.yml").write_text(json.dumps({"global": {"scrape_interval": "5s"}, "scrape_configs": configs}))
    flags = [f"--brokers={broker.address}", "--docker=off", f"--spool-dir={directory}/spool", "--scrape-interval=5s"]
    flags += [f"--scrape=redirected=http://{target}/metrics", f"--scrape-config={directory}/scrape.yml"]
    processes.start("producer", aklight, "producer", *flags)
    expected = {job: "0" if job in ("no-token", "untrusted", "limited") else "1" for job in [*jobs, "redirected"]}

    def is_expected():
        up = results(api(broker.url, "query", query='last_over_time(up{job!="aklight"}[5m])'))
        assert {series["metric"]["job"]: series["value"][1] for series in up} == expected
        return True

    wait_for(is_expected)
    assert values(broker.url, 'answer{job="pushed"} or go_threads{job="honored"}') == [42]
    assert values(broker.url, 'answer{job="token",exported_job="pushed"}') == [42]


@pytest.fixture
def send_test_alert(broker, processes, aklight):
    """Returns a function that starts a consumer with some variables, and returns the output of `alerts test`."""

    def send(**environment):
        flags = [f"--brokers={broker.address}", f"--offsets-dir={processes.directory}/offsets"]
        processes.start("consumer", aklight, "consumer", *flags, env={"NO_PROXY": "", "no_proxy": ""} | environment)
        wait_for(lambda: len(broker.listing("LAST|consumers/+")) > 1, what="the consumer runs")
        return run(aklight, "alerts", "test", f"--http={broker.host}:{broker.http_port}")

    return send


@pytest.mark.parametrize("variable", ["ALL_PROXY", "https_proxy"])
def test_an_invalid_proxy_is_an_error_instead_of_a_direct_connection(broker, processes, aklight, variable):
    flags = [f"--brokers={broker.address}", f"--offsets-dir={processes.directory}/offsets"]
    environment = {variable: "http://ada:secret@[proxy", "AKLIGHT_WEBHOOK_URL": "https://127.0.0.1:1/hook"}
    consumer = processes.start("consumer", aklight, "consumer", *flags, env=environment)
    wait_for(lambda: f"{variable.upper()} is not the URL of a proxy" in consumer.output())
    assert "secret" not in consumer.output()


@pytest.mark.parametrize("scheme, flag", [("smtp", "tls"), ("smtps", "smtps")])
def test_mail_and_webhooks_trust_a_self_signed_certificate_through_a_proxy(
    processes, start_server, certificate, send_test_alert, scheme, flag
):
    port = free_port()
    webhook = start_server(certificate)
    proxy = start_server()
    flags = [
        "--nosetuid",
        f"--listen=127.0.0.1:{port}",
        f"--{flag}cert={certificate[0]}",
        f"--{flag}key={certificate[1]}",
    ]
    mail = processes.start("mail", "/usr/bin/python3", "-u", "-m", "aiosmtpd", *flags)
    wait_for(lambda: socket.create_connection(("127.0.0.1", port)).close() is None)
    send_test_alert(
        SSL_CERT_FILE=str(certificate[0]),
        ALL_PROXY=f"http://127.0.0.1:{proxy.server_port}",
        AKLIGHT_WEBHOOK_URL=f"https://localhost:{webhook.server_port}/hook",
        AKLIGHT_SMTP_URL=f"{scheme}://localhost:{port}?tls=required",
        AKLIGHT_SMTP_FROM="alerts@example.org",
        AKLIGHT_SMTP_TO="ada@example.org",
    )
    assert webhook.requests and "To: ada@example.org" in mail.output()
    assert set(proxy.requests) == {f"localhost:{port}", f"localhost:{webhook.server_port}"}
