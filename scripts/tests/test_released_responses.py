"""Clients written for the first release still receive compatible responses.

New fields may be added, and `detail` texts may change. Status codes, `error` strings and all other
recorded values must stay the same.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from cache_support.processes import wait_in_sync
from mesi_cache import __version__
from queue_support.nodes import wait_until_balanced
from scripts.tests.released_requests import (
    RESPONSES_FILE,
    load_requests,
    send_requests,
)
from scripts.tests.releases import MAIN_FILES, send, service_cluster
from scripts.tests.sandbox import ROOT
from testkit.cluster import Cluster, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]

# Responses that were changed on purpose, with the reason.
INTENDED_CHANGES = {
    ("lock", "GET /locks"): "Locks are sorted by name, which pagination requires.",
    ("lock", "GET /locks?consistency=stale"): "Locks are sorted by name here too.",
    ("secure", "GET /get?key=a/b If-None-Match"): "The status is 304, as HTTP requires.",
    ("secure", "GET /policies"): "The built-in role `admin` names the verb `destroy`.",
}
LONG_KEY = b'"key": "' + b"x" * 257
# Fields whose values depend on timing. Only their types are compared.
TIMING_DEPENDENT_FIELDS = {
    "term",
    "commit_index",
    "last_index",
    "applied_index",
    "match_index",
    "next_index",
    "epoch",
    "seq",
    # A queue node counts its own copies, and a follower may lag behind the majority.
    "messages",
    "stored_records",
    "index_bytes",
    # Depends on when the peer last sent an audit checkpoint, which it does periodically.
    "peer_anchor_seq",
}


def describe_incompatibility(old: Any, new: Any, field: str = "") -> str:
    """Describe the values of `old` that are missing or different in `new`, or return ""."""
    match old, new:
        case dict(), dict():
            keys = [key for key in old if key != "detail"]
            problems = [describe_incompatibility(old[key], new.get(key), key) for key in keys]
        case list(), list() if len(old) == len(new):
            problems = [
                describe_incompatibility(a, b, field) for a, b in zip(old, new, strict=True)
            ]
        case _:
            depends_on_timing = field in TIMING_DEPENDENT_FIELDS or field.endswith("_ms")
            is_compatible = (
                old == new
                or (old == "0.1.0" and new == __version__)
                or old == f"<{type(new).__name__}>"  # Only the type was recorded.
                or (depends_on_timing and type(old) is type(new))
                or (field in ("content-type", "allow") and str(new).startswith(old))
            )
            problems = [] if is_compatible else [f"{field} changed from {old!r} to {new!r}"]
    return "; ".join(filter(None, problems))


async def wait_until_settled(service: str, cluster: Cluster) -> None:
    """Wait until a new cluster has reached the state in which the responses were recorded."""
    if service == "queue":
        await wait_until_balanced(cluster)
    elif service == "cache":
        await wait_in_sync(cluster)

    async def has_recorded_status() -> bool:
        status = await send(cluster, 0, "/status")
        match service:
            case "lock":  # The leader lists the replication progress of the other nodes only.
                if status["state"] != "LEADER":
                    await send(cluster, 0, "/admin/transfer", {"target": "node1"})
                return [peer.get("replication") for peer in status["peers"]].count("replicate") == 2
            case "queue":
                return status["peers_connected"] == 2
            case "secure":
                return status["in_step"] and status["audit"]["peer_anchor_seq"] is not None
        return True

    await until(has_recorded_status, "the cluster to settle")


@pytest.mark.parametrize("service", MAIN_FILES)
async def test_responses_are_compatible_with_first_release(service: str, tmp_path: Path) -> None:
    recorded = json.loads(RESPONSES_FILE.read_text(encoding="utf-8"))[service]
    env = {"SECURE_STORE_NODE_REPLICATION": "available"}  # The recorded pair has this mode.
    async with service_cluster(service, ROOT / MAIN_FILES[service], tmp_path, env) as cluster:
        await wait_until_settled(service, cluster)
        current = await send_requests(service, cluster)
    problems = {}
    for request, old, new in zip(load_requests(service), recorded, current, strict=True):
        method, path, body, headers = request
        label = " ".join([method, path, *headers])
        if (service, label) in INTENDED_CHANGES:
            continue
        if (service, label) == ("cache", "POST /write") and LONG_KEY in body:
            assert new[0] == 200  # The first release rejected keys above 256 bytes.
            continue
        if problem := describe_incompatibility(old, new):
            problems[label, body] = problem
    assert not problems
