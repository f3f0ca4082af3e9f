"""Schemathesis tests of a running cluster against its own `/openapi.json`.

The cluster must not return a server error or an undocumented status, header, media type or body. It
must also reject every request that the document forbids.

By default, only the coverage phase runs, which tries the boundary values of each parameter and
field. `FUZZ_EXAMPLES=200` adds 200 random requests per operation, and `SCHEMATHESIS_SEED` seeds
them.
"""

from __future__ import annotations

import asyncio
import os
from typing import Any

import pytest

from queue_support.contract_service import SERVICE
from testkit import contract

schemathesis = pytest.importorskip("schemathesis")
engine = pytest.importorskip("schemathesis.engine")

pytestmark = [pytest.mark.cluster, pytest.mark.full]

EXAMPLES = int(os.environ.get("FUZZ_EXAMPLES", "0"))
STREAMS = ("/events", "/stream")  # These never end.
MOVING = ("/admin/join", "/admin/leave")  # These would change the cluster under test.
ALIKE = ("/extend", "/queues/{queue}/peek")  # Similar to /nack and /consume, so only fuzzed.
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


class Outcome:
    """The request counts and the failures of a schemathesis run."""

    def __init__(self) -> None:
        self.sent = 0
        self.refused = 0
        self.wrong: set[str] = set()

    def take(self, event: Any) -> None:
        """Record the results of a finished scenario."""
        recorder = event.recorder
        self.wrong |= {
            f"{event.label}: {check.name}: {check.failure_info.failure.message}"
            for checks in recorder.checks.values()
            for check in checks
            if check.failure_info is not None
        }
        for each in recorder.interactions.values():
            if each.response is None:
                self.wrong.add(f"{event.label}: no response to {each.request.uri}")
                continue
            self.sent += 1
            self.refused += each.response.status_code >= 400


def narrowed(document: Any) -> Any:
    """Remove streams and long polls from the document, and also batches unless fuzzing."""
    paths, schemas = document["paths"], document["components"]["schemas"]
    for path in (*STREAMS, *MOVING, *(() if EXAMPLES else ALIKE)):
        del paths[path]
    query = paths["/consume"]["get"]["parameters"]
    query[:] = [parameter for parameter in query if parameter["name"] != "wait_ms"]
    del schemas["NextBody"]["properties"]["wait_ms"]
    if not EXAMPLES:
        del schemas["ProduceBody"]["properties"]["messages"], schemas["ProduceBody"]["oneOf"]
        schemas["ProduceBody"]["required"].append("body")
    return document


def conformance(url: str, document: Any) -> Outcome:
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
    found = Outcome()
    schema = schemathesis.openapi.from_dict(narrowed(document), config=config)
    for event in engine.from_schema(schema).execute():
        if isinstance(event, engine.events.NonFatalError | engine.events.FatalError):
            found.wrong.add(str(event))
        elif isinstance(event, engine.events.ScenarioFinished):
            found.take(event)
    return found


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with contract.running(SERVICE, tmp_path_factory.mktemp("contract")) as target:
        yield target


@pytest.mark.timeout(300 + 5 * EXAMPLES)
def test_every_answer_is_as_documented(target):
    async def document():
        async with target.cluster.client(0) as client:
            return (await client.get("/openapi.json")).json

    found = conformance(target.cluster.url(0), asyncio.run(document()))
    assert not found.wrong, "\n".join(sorted(found.wrong)[:20])
    assert found.sent > 250
    assert found.refused > 150
