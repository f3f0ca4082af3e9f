"""Tests of the cache's side of the `members` commands, with scripted responses."""

from typing import Any

from mesi_cache.cli.members import CacheMembers
from mesi_cache.vendor.nodekit.cli.members import changes


class QuicklyReplaced(CacheMembers):
    """A cluster in which an empty node takes the lost member's address between two polls."""

    is_replaced = False

    async def get(self, path: str) -> Any:
        members = [
            {"id": "a", "url": "http://a:1", "connected": True},
            {"id": "b", "url": "http://b:1", "connected": self.is_replaced},
        ]
        body = {"version": 2, "members": members, "change": None, "backups": {"state": "off"}}
        return {"id": "a"} if path == "/status" else body

    async def request(self, method: str, path: str, **options: Any) -> None:
        self.is_replaced = True


async def test_removal_of_lost_member_does_not_wait_for_its_replacement() -> None:
    statuses: list[str] = []

    def report(status: str) -> None:
        assert not statuses, f"the command is still waiting: {status}"
        statuses.append(status)

    adapter = QuicklyReplaced(["http://a:1"], None, secret=None)
    removed = await changes.remove(adapter, ["b"], report, is_lost=True, missing_ok=False)
    assert [member.id for member in removed] == ["b"]
