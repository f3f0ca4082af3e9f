"""Membership requests to real nodes, on virtual time."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from cache_support.simulated_servers import Servers, simulate
from mesi_cache.storage.records.transfer import KeyTransfer

pytestmark = [pytest.mark.sim, pytest.mark.full]


@pytest.mark.parametrize("contact", [0, 1])
def test_leave_is_confirmed_although_deleting_the_backups_takes_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, contact: int
) -> None:
    keep_only = KeyTransfer.keep_only

    async def keep_only_slowly(*arguments, **options) -> None:
        await asyncio.sleep(6)
        await keep_only(*arguments, **options)

    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(4)
        monkeypatch.setattr(KeyTransfer, "keep_only", keep_only_slowly)
        async with asyncio.timeout(5):
            status, body = await cluster.request(
                hosts[contact], "/admin/leave", {"addr": cluster.url(hosts[3])}
            )
        assert (status, body["status"]) == (202, "leaving")

        async def problem() -> object:
            members = await cluster.get(hosts[contact], "/members")
            return members["change"] or len(members["members"]) != 3

        await cluster.until(problem)

    simulate(tmp_path, script)
