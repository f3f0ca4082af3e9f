"""Schemathesis tests of a running cluster against its own `/openapi.json`.

The cluster must not return a server error or an undocumented status, header, media type or body. It
must also reject every request that the document forbids.

By default, only the coverage phase runs, which tries the boundary values of each parameter and
field. `FUZZ_EXAMPLES=200` adds 200 random requests per operation, and `SCHEMATHESIS_SEED` seeds
them.
"""

import asyncio
import os
from typing import Any

import pytest

from queue_support.contract_service import SERVICE
from queue_support.nodes import wait_until_balanced
from testkit import contract

schemathesis = pytest.importorskip("schemathesis")
engine = pytest.importorskip("schemathesis.engine")

pytestmark = [pytest.mark.cluster, pytest.mark.full]

EXAMPLES = int(os.environ.get("FUZZ_EXAMPLES", "0"))
STREAMING_PATHS = ("/events", "/stream")  # These never end.
MEMBERSHIP_PATHS = ("/admin/join", "/admin/leave")  # These would change the cluster under test.
# These resemble /nack and /consume, so they are tested only when fuzzing.
REDUNDANT_PATHS = ("/extend", "/queues/{queue}/peek")
# The schemas whose alternatives take most of the time, with the field of each alternative.
BATCH_FIELDS = (
    ("ProduceBody", "body", "messages"),
    ("PublishBody", "body", "messages"),
    ("AckBody", "message_id", "message_ids"),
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


class ConformanceResult:
    """The request counts and the failures of a schemathesis run."""

    def __init__(self) -> None:
        self.sent = 0
        self.rejected = 0
        self.failures: set[str] = set()

    def record(self, event: Any) -> None:
        """Record the results of a finished scenario."""
        recorder = event.recorder
        self.failures |= {
            f"{event.label}: {check.name}: {check.failure_info.failure.message}"
            for checks in recorder.checks.values()
            for check in checks
            if check.failure_info is not None
        }
        for interaction in recorder.interactions.values():
            if interaction.response is None:
                self.failures.add(f"{event.label}: no response to {interaction.request.uri}")
                continue
            self.sent += 1
            self.rejected += interaction.response.status_code >= 400


def without_slow_operations(document: Any) -> Any:
    """Remove streams and long polls from the document, and also batches unless fuzzing."""
    paths, schemas = document["paths"], document["components"]["schemas"]
    for path in (*STREAMING_PATHS, *MEMBERSHIP_PATHS, *(() if EXAMPLES else REDUNDANT_PATHS)):
        del paths[path]
    query = paths["/consume"]["get"]["parameters"]
    query[:] = [parameter for parameter in query if parameter["name"] != "wait_ms"]
    del schemas["NextBody"]["properties"]["wait_ms"]
    if not EXAMPLES:
        for name, single, batch in BATCH_FIELDS:
            del schemas[name]["properties"][batch], schemas[name]["oneOf"]
            schemas[name].setdefault("required", []).append(single)
    return document


def check_conformance(url: str, document: Any) -> ConformanceResult:
    """Test the operations in `document` against the node at `url`."""
    config = schemathesis.Config.from_dict(
        {
            "base-url": url,
            "continue-on-failure": True,
            "seed": int(os.environ.get("SCHEMATHESIS_SEED", "1")),
            "generation": {"max-examples": EXAMPLES or 1, "deterministic": not EXAMPLES},
            "phases": {
                "examples": {"enabled": False},
                # testkit.contract already tests unsupported methods.
                "coverage": {"enabled": True, "unexpected-methods": []},
                "fuzzing": {"enabled": bool(EXAMPLES)},
                "stateful": {"enabled": False},
            },
            "checks": {"enabled": False, **{name: {"enabled": True} for name in CHECKS}},
        }
    )
    result = ConformanceResult()
    schema = schemathesis.openapi.from_dict(without_slow_operations(document), config=config)
    for event in engine.from_schema(schema).execute():
        if isinstance(event, engine.events.NonFatalError | engine.events.FatalError):
            result.failures.add(str(event))
        elif isinstance(event, engine.events.ScenarioFinished):
            result.record(event)
    return result


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with contract.running(SERVICE, tmp_path_factory.mktemp("contract")) as target:
        asyncio.run(wait_until_balanced(target.cluster))
        yield target


@pytest.mark.timeout(300 + 5 * EXAMPLES)
def test_responses_match_openapi_document(target):
    async def document():
        async with target.cluster.client(0) as client:
            return (await client.get("/openapi.json")).json

    result = check_conformance(target.cluster.url(0), asyncio.run(document()))
    assert not result.failures, "\n".join(sorted(result.failures)[:20])
    assert result.sent > 250
    assert result.rejected > 150
