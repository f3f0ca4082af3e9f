"""The queue's requirements for `status --safe_to_stop`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from message_queue.vendor.nodekit.client import admin_client
from message_queue.vendor.nodekit.client.arguments import Tls
from message_queue.vendor.nodekit.client.credentials import Token
from message_queue.vendor.nodekit.lifecycle.safe_to_stop import Quorum


async def fetch_nodes(urls: Sequence[str], token: Token | None, tls: Tls | None) -> Any:
    """Return the rows of `GET /nodes`, with the field `lagging` in every status.

    A node of release 0.4.0 lacks that field and is ready during a repair, so its metrics are read.
    """
    rows = (await admin_client.request(urls, "GET", "/nodes", token=token, tls=tls))["nodes"]
    for row in rows:
        if (status := row.get("status")) and "lagging" not in status:
            metrics = await admin_client.request(
                [row["url"]], "GET", "/metrics", token=token, tls=tls
            )
            status["lagging"] = [status["position"]] if metrics.get("partitions_repairing") else []
    return rows


def find_quorums(ring: Mapping[str, Any], statuses: Mapping[str, Any]) -> Iterator[Quorum | str]:
    """Yield one quorum for each set of replicas, given `/ring` and each node's `/status`."""
    if ring["change"] is not None:
        yield f"a {ring['change']['kind']} of {ring['change']['addr']} is in progress"
    lagging = {position for status in statuses.values() for position in status["lagging"]}
    current = {
        status["position"]: name
        for name, status in statuses.items()
        if status["ready"] and status["disk"] == "ok" and status["position"] not in lagging
    }
    positions = {node["addr"]: node["position"] for node in ring["nodes"]}
    subjects = {frozenset(positions): "the cluster"}
    for row in ring["partitions"]:
        subjects.setdefault(frozenset(row["replicas"]), f"partition {row['partition']}")
    for replicas, subject in subjects.items():
        holders = [current[positions[addr]] for addr in replicas if positions.get(addr) in current]
        yield Quorum(subject, holders, len(replicas) // 2 + 1)
