"""The reasons of `status --safe_to_stop` for members that the command cannot reach."""

import asyncio
from typing import Any
from unittest import mock

from mesi_cache.cli.quorums import fetch_nodes
from mesi_cache.vendor.nodekit.client import admin_client
from mesi_cache.vendor.nodekit.lifecycle.safe_to_stop import NOT_LISTED


def test_member_behind_nat_has_the_errors_of_the_listed_urls() -> None:
    async def request(urls: list[str], _method: str, path: str, **_: object) -> Any:
        if urls == ["http://down"]:
            raise admin_client.UnavailableError("http://down: connection refused")
        members = [{"id": name, "url": f"http://{name}"} for name in "ab"]
        return {"id": "a"} if path == "/status" else {"members": members}

    is_external = mock.AsyncMock(return_value=True)
    with mock.patch.multiple(admin_client, request=request, is_external=is_external):
        rows = asyncio.run(fetch_nodes(["http://up", "http://down"], None, None))
    assert rows[1]["error"] == f"{NOT_LISTED}; http://down: connection refused"
