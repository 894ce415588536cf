"""Runs the commands that Connect in the web UI shows, with the real clients."""

import json
import re

import yaml

from support.browser import expect_connection, open_view, submit, wait_for_js
from support.wait import wait_for

OTLP_APPLICATION = """
from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
provider = MeterProvider(metric_readers=[PeriodicExportingMetricReader(OTLPMetricExporter())])
provider.get_meter("shop").create_counter("sales").add(7)
provider.shutdown()
"""


def create_snippet(page, name):
    """Returns the commands for a new key.

    Chromium aborts its requests whenever a container changes the host's networks. The web UI must not repeat this one,
    so it shows the error, and the user tries again.
    """
    while True:
        known_errors = len(page.errors)
        submit(page, "Create key", {"Name of the client": name})
        text = page.locator(".copy-box code, #connect .error").inner_text()
        if page.locator(".copy-box").count():
            return text

        assert any("ERR_NETWORK_CHANGED" in error for error in page.errors[known_errors:]), (text, page.errors)
        # The aborted request may have created the key.
        deletion = f"api.send('DELETE', 'auth/keys/{name}').then(() => true, error => error.status === 404)"
        wait_for_js(page, f"import('./page/lib/api.js').then(api => {deletion})")


def check_snippets(page, shell, prefix):
    """Creates the keys `PREFIX-otlp` and so on as the user of `page`, and checks the effect of each snippet."""

    def run(client, more=""):
        open_view(page, f"#/connect/{client}")
        snippet = create_snippet(page, f"{prefix}-{client}")
        # In a subshell, because the snippets export variables.
        return shell.run(f"(set -e\n{snippet}\n{more}\n)")

    def query(promql):
        script = "async query => (await (await import('./page/lib/api.js')).get('api/v1/query', {query})).data.result"
        return [series["value"][1] for series in page.evaluate(script, promql)]

    expect_connection(page, "live")
    run("curl")
    wait_for(lambda: query(f'aklight_value{{topic="metrics/{prefix}-curl/orders"}}') == ["42"])
    # Python's requests prefers these variables, which some machines set, to the exporter's certificate.
    run("otlp", f"env -u REQUESTS_CA_BUNDLE -u CURL_CA_BUNDLE python -c '{OTLP_APPLICATION}'")
    wait_for(lambda: query(f'sales_total{{job="{prefix}-otlp"}}') == ["7"])
    group = f"kcat $KAFKA -X auto.offset.reset=earliest -c 1 -q -G {prefix}-kafka-readers {prefix}-kafka.events"
    assert run("kafka", group) == "hello\nhello\n"
    assert run("mqtt") == f"{prefix}-mqtt/temperature 21.5\n"
    assert re.search('"Body": "hello"', run("sqs"))

    # Neither Debian nor conda-forge has Grafana, so curl sends the request that its file describes.
    [source] = yaml.safe_load(run("grafana", "cat aklight.yaml"))["datasources"]
    secrets = source["secureJsonData"]
    header = f"-H '{source['jsonData']['httpHeaderName1']}: {secrets['httpHeaderValue1']}'"
    ca = f"--cacert <(echo '{secrets['tlsCACert']}')" if source["jsonData"]["tlsAuthWithCACert"] else ""
    assert json.loads(shell.run(f"curl -fsS {ca} {header} {source['url']}/api/v1/query?query=sales_total"))["data"][
        "result"
    ]
