"""The store's rules for `status --safe_to_stop`."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from secure_store.client import Refused, SecureClient, SecureError
from secure_store.vendor.nodekit.client import admin_client
from secure_store.vendor.nodekit.lifecycle.safe_to_stop import NOT_LISTED, Quorum

WITNESS = "witness"
TIMEOUT_S = 2.0


async def fetch_members(client: SecureClient, urls: Sequence[str]) -> list[dict[str, Any]]:
    """Return a row for each node and for the witness, with the status of those that are ready.

    The field `report` has the status of each node that has responded, even if it is not ready.
    The row of any other node has the reason in `error`.

    Raises:
        SecureError: No node has responded, or one has rejected the token.
    """
    rows: dict[str, dict[str, Any]] = {}
    errors: dict[str, Exception] = {}
    pending = list(urls)
    for url in pending:
        try:
            status = await client.ask(url, "GET", "/status", timeout=TIMEOUT_S)
            rows[status["id"]] = row = {"id": status["id"], "url": url, "report": status}
            peer = status["peer"]
            is_new = peer["id"] and rows.setdefault(peer["id"], peer) is peer and len(pending) == 1
            if is_new and not await admin_client.is_external([url], client.context(url)):
                pending.append(peer["url"])
            if witness := status.get("witness"):
                # The witness has no `/status`. The nodes report whether they can rely on it.
                rows.setdefault(WITNESS, {"id": WITNESS, "url": witness["url"], "status": {}})
            await client.ask(url, "GET", "/readyz", timeout=TIMEOUT_S)
            row["status"] = status
        except (SecureError, admin_client.UnavailableError) as e:
            if isinstance(e, Refused) and e.status in (401, 403):
                raise
            if not any(row["url"] == url and "report" in row for row in rows.values()):
                errors[url] = e
    if not rows:
        raise errors[urls[0]]
    for row in rows.values():
        if not row.keys() & {"report", "status"}:
            row["error"] = str(
                errors.get(row["url"]) or "; ".join([NOT_LISTED, *map(str, errors.values())])
            )
    return list(rows.values())


def find_quorums(statuses: Mapping[str, Any]) -> Iterator[Quorum | str]:
    """Yield what the pair needs in order to keep its data and to accept writes."""
    primaries = [name for name, status in statuses.items() if status.get("role") == "primary"]
    if len(primaries) != 1:
        yield f"{len(primaries)} nodes are ready as the primary"
        return
    primary = statuses[primaries[0]]
    replica = statuses.get(primary["peer"]["id"], {})
    is_in_step = (
        primary["link"] == "live" and replica.get("link") == "following" and replica["in_step"]
    )
    copies = [*primaries, replica["id"]] if is_in_step else primaries
    yield Quorum("the data", [name for name in copies if not statuses[name].get("disk_problem")], 1)
    if primary["mode"] == "strict":
        yield Quorum("strict replication, the default until you add a witness,", copies, 2)
    if "witness" not in primary:
        yield Quorum("the primary role, which only `promote` moves,", primaries, 1)
    elif primary["in_step"]:  # Otherwise the primary is continuing alone, and needs no lease.
        field = "failover_ready" if is_in_step else "reachable"
        has_witness = all(statuses[name].get("witness", {}).get(field) for name in copies)
        yield Quorum("the lease", [*copies, WITNESS] if has_witness else copies, 2)
