"""Schemathesis tests of a running pair against its own `/openapi.json`.

Responses must match the documented statuses, headers, media types and bodies. Invalid requests must
be rejected, and rejected requests must change nothing.

By default, only the coverage phase runs, which tests the boundaries of each parameter and field.
FUZZ_EXAMPLES=200 adds that many random requests per operation, and SCHEMATHESIS_SEED selects them.
"""

import asyncio
import os
from collections.abc import Iterator
from typing import Any

import pytest

from store_support.cluster import ADMIN, http_get, running_pair
from testkit.cluster import Cluster, HttpClient, Reply

schemathesis = pytest.importorskip("schemathesis")
engine = pytest.importorskip("schemathesis.engine")

pytestmark = [pytest.mark.cluster, pytest.mark.full]


EXAMPLES = int(os.environ.get("FUZZ_EXAMPLES", "0"))
STREAM_PATHS = ("/events", "/watch")  # These responses never end.
# These have the same schemas as /destroy and /get, so they are tested only when fuzzing.
DUPLICATE_SCHEMA_PATHS = (
    "/undelete",
    "/history",
)
METHODS = ["get", "put", "post", "delete", "options", "patch", "trace"]
UNREPLICATED_PATHS = (
    "/admin/promote",  # These two change only the node's own state.
    "/admin/rotate",
    "/tokens/self/renew",  # The test's token never expires, so there is nothing to renew.
)
CHECKS = (
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
    "negative_data_rejection",
    "unsupported_method",
    "allow_header_conformance",
)


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_pair(tmp_path_factory.mktemp("openapi")) as running:
        yield running


def get_blocking(pair: Cluster, path: str) -> Any:
    async def send() -> Any:
        async with pair.client(0) as client:
            return await http_get(client, path)

    return asyncio.run(send())


def count_client_records(pair: Cluster) -> int:
    """Count the replication log records that clients have caused, according to the audit log.

    Records that the node writes by itself to remove expired values are excluded.
    """
    log = (pair.root / "data" / "nodeA" / "audit" / "audit.log").read_bytes()
    lines = [line for line in log.splitlines() if b'"record":' in line]
    return sum(not line.startswith(b'{"action":"expire"') for line in lines)


@pytest.mark.timeout(300 + 5 * EXAMPLES)
def test_responses_match_openapi_and_rejections_change_nothing(pair: Cluster) -> None:
    config = schemathesis.Config.from_dict(
        {
            "base-url": pair.url(0),
            "headers": ADMIN,
            "tls-verify": False,
            "continue-on-failure": True,
            "seed": int(os.environ.get("SCHEMATHESIS_SEED", "1")),
            "generation": {"max-examples": EXAMPLES or 1, "deterministic": not EXAMPLES},
            "phases": {
                "examples": {"enabled": False},
                # testkit.contract covers unsupported methods.
                "coverage": {"enabled": True, "unexpected-methods": METHODS if EXAMPLES else []},
                "fuzzing": {"enabled": bool(EXAMPLES)},
                "stateful": {"enabled": False},
            },
            "checks": {"enabled": False, **{name: {"enabled": True} for name in CHECKS}},
        }
    )
    document = get_blocking(pair, "/openapi.json").json
    for path in STREAM_PATHS if EXAMPLES else (*STREAM_PATHS, *DUPLICATE_SCHEMA_PATHS):
        del document["paths"][path]
    schema = schemathesis.openapi.from_dict(document, config=config)
    counts_by_case: dict[str, int] = {}

    # The engine's thread starts the next operation without waiting for the loop below, so that
    # thread must take the counts.
    @schema.hook
    def after_call(context: Any, case: Any, response: Any) -> None:
        counts_by_case[case.id] = count_client_records(pair)

    record_count, sent_count, rejected_count, failures = count_client_records(pair), 0, 0, []
    for event in engine.from_schema(schema).execute():
        if isinstance(event, engine.events.NonFatalError | engine.events.FatalError):
            failures.append(str(event))
        if not isinstance(event, engine.events.ScenarioFinished):
            continue
        recorder = event.recorder
        failures += [
            f"{event.label}: {check.name}: {check.failure_info.failure.message}"
            for checks in recorder.checks.values()
            for check in checks
            if check.failure_info is not None
        ]
        accepted = 0
        for interaction in recorder.interactions.values():
            assert interaction.response is not None, interaction.request.uri
            sent_count += 1
            rejected_count += interaction.response.status_code >= 400
            accepted += (
                interaction.response.status_code < 300
                and "idempotent-replay" not in interaction.response.headers
                and interaction.request.method not in ("GET", "HEAD", "OPTIONS")
            )
        if event.label is None or event.label.split()[1] in UNREPLICATED_PATHS:
            continue
        counts = [counts_by_case[case_id] for case_id in recorder.interactions]
        record_count, before = max(counts, default=record_count), record_count
        if record_count != before + accepted:
            failures.append(
                f"{event.label}: {accepted} accepted changes are {record_count - before} records"
            )
    assert not failures, "\n".join(sorted(set(failures))[:20])
    assert sent_count > 400
    assert rejected_count > 200


def test_operations_require_token_unless_public(pair: Cluster) -> None:
    document = get_blocking(pair, "/openapi.json").json

    async def check_without_token() -> None:
        async with HttpClient.from_url(pair.url(0)) as client:
            for path, operations in document["paths"].items():
                for method, operation in operations.items():
                    url_path = path.replace("{role}", "user").replace("{file}", "page.css")
                    reply = await client.request(method.upper(), url_path)
                    assert isinstance(reply, Reply)
                    public = operation.get("security") == []
                    public_status = 400 if "requestBody" in operation else 200  # No body is sent.
                    assert reply.status == (public_status if public else 401), (method, path, reply)
                    assert str(reply.status) in operation["responses"]

    asyncio.run(check_without_token())
