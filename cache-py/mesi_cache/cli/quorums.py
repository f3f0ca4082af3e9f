"""The cache's facts for `status --safe_to_stop`."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from typing import Any
lazy import asyncio

lazy from mesi_cache.vendor.nodekit.client import admin_client
lazy from mesi_cache.vendor.nodekit.client.arguments import Tls
lazy from mesi_cache.vendor.nodekit.client.credentials import Token
lazy from mesi_cache.vendor.nodekit.lifecycle.safe_to_stop import NOT_LISTED, Quorum

QUERY_TIMEOUT_S = 2.0


async def fetch_nodes(urls: Sequence[str], token: Token | None, tls: Tls | None) -> list[Any]:
    """Return each member's ID, URL and `/status`, with its `/members` in the field `membership`."""

    async def get(url: str, path: str) -> Any:
        return await admin_client.request(
            [url], "GET", path, token=token, tls=tls, timeout_s=QUERY_TIMEOUT_S
        )

    async def describe(member: Mapping[str, Any]) -> dict[str, Any]:
        url = member["url"]
        try:
            status = await get(url, "/status") | {"membership": await get(url, "/members")}
        except (admin_client.UnavailableError, admin_client.RejectedError) as e:
            return {"id": member["id"] or url, "url": url, "error": str(e)}
        return {"id": status["id"], "url": url, "status": status}

    membership = await admin_client.request(urls, "GET", "/members", token=token, tls=tls)
    members = membership["members"]
    if not await admin_client.is_external(urls, tls):
        return list(await asyncio.gather(*map(describe, members)))
    listed = await asyncio.gather(*(describe({"id": None, "url": url}) for url in urls))
    rows = {row["id"]: row for row in listed}
    error = "; ".join([NOT_LISTED, *(row["error"] for row in listed if "error" in row)])
    return [
        rows.get(member["id"])
        or {"id": member["id"] or member["url"], "url": member["url"], "error": error}
        for member in members
    ]


def find_quorums(statuses: Mapping[str, Any]) -> Iterator[Quorum | str]:
    """Yield what the keys and the views need, according to the members that are ready."""
    ready = {name: status["membership"] for name, status in statuses.items() if status["ready"]}
    if not ready:
        return
    membership = ready[min(ready)]
    states = {each["backups"]["state"] for each in ready.values()}
    if any(each["change"] for each in ready.values()):
        yield "a membership change is in progress"
    elif len({(each["version"], each["backups"]["view"]) for each in ready.values()}) > 1:
        yield "the members are switching to another view"
    elif states == {"off"}:
        yield "the keys have no backups, so a member's keys are unavailable while it is down"
    elif states != {"in_sync"}:
        yield f"the state of the backups is {min(states - {'in_sync'})}"
    else:
        members = membership["members"]
        holders = [member["id"] or member["url"] for member in members if member["serving"]]
        yield Quorum("a majority", ready.keys() & holders, len(members) // 2 + 1)
        for pair in combinations(holders, 2):
            yield Quorum(f"each key of {' and '.join(pair)}", ready.keys() & pair, 1)
