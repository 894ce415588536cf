"""Checks that a broker responds as its /openapi.json says.

Schemathesis generates valid and invalid requests from the document, and sends them with the key `root`. The same seed
and the same versions of the packages give the same requests, except for those that use values from responses.
"""

import pytest

from support import TIMEOUT, run

EXCLUDED_ROUTES = [
    # Its body is Protocol Buffers in Snappy, which Schemathesis cannot write. test_metrics.py tests it.
    "POST /api/v1/write",
    # Their bodies are frames of gRPC. test_metrics.py and test_logs.py test them.
    "POST /opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
    "POST /opentelemetry.proto.collector.logs.v1.LogsService/Export",
    # The broker would wait for a member that does not exist.
    "POST /cluster/add",
]
CHECKS = [
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
    "unsupported_method",
    "allow_header_conformance",
]
# A long poll would wait for as long as the generated number says.
CONFIG = """
hooks = "hooks"
[parameters]
"query.wait" = 0
"""
HOOKS = """
import schemathesis
schemathesis.serializer.alias("application/x-amz-json-1.0", "application/json")

# Thousands of generated partitions would use up the broker's file descriptors.
@schemathesis.hook
def before_call(context, case, kwargs):
    if case.path.startswith("/streams") and isinstance(case.body, dict):
        for name in ("partitions", "count"):
            if isinstance(case.body.get(name), int) and 4 < case.body[name] <= 1000:
                case.body[name] = 4
"""


def streaming_routes(document):
    """Returns the routes whose response never ends."""
    return [
        f"{method.upper()} {path}"
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
        if "text/event-stream" in operation["responses"].get("200", {}).get("content", {})
    ]


@pytest.mark.parametrize(
    ("phases", "examples"),
    [
        pytest.param("examples,fuzzing", 3, id="short"),
        # This adds the boundary values of each parameter, methods that a path does not have, and sequences of requests.
        pytest.param("examples,coverage,fuzzing,stateful", 50, id="long", marks=pytest.mark.full),
    ],
)
def test_responses_conform_to_the_document(start_cluster, tmp_path, pytestconfig, scaled, phases, examples):
    # With the default limit, nearly all logins would be rate-limited before they are parsed.
    broker = start_cluster(1, "--max-logins=100000", auth=True)[1]
    excluded = EXCLUDED_ROUTES + streaming_routes(broker.http("/openapi.json", key=None).json())
    (tmp_path / "schemathesis.toml").write_text(CONFIG)
    (tmp_path / "hooks.py").write_text(HOOKS)
    flags = [
        f"--header=Authorization: Bearer {broker.cluster.key}",
        *(f"--exclude-name={route}" for route in excluded),
        f"--checks={','.join(CHECKS)}",
        f"--seed={pytestconfig.getoption('seed') or 1}",
        f"--request-timeout={TIMEOUT}",
        f"--phases={phases}",
        f"--max-examples={scaled(examples)}",
        "--generation-database=none",
        "--generation-with-security-parameters=false",
        "--suppress-health-check=all",
        "--warnings=off",
        "--no-color",
    ]
    print(run("schemathesis", "run", f"{broker.url}/openapi.json", *flags, cwd=tmp_path, timeout=3600))
    assert "panicked" not in broker.process.output()
