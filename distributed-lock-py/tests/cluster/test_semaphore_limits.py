"""A request with another kind or limit names both, and a limit can change during a rollout."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from lock_manager import LockClient, LockHeld, Refused
from lock_support.cluster import LockCluster, make_cluster
from lock_support.command_line import lock_manager

pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]

PLAIN = "an exclusive or shared lock"
KINDS: dict[str, tuple[dict[str, Any], str]] = {
    "exclusive": ({}, PLAIN),
    "shared": ({"lock_type": "shared"}, PLAIN),
    "four": ({"lock_type": "semaphore", "limit": 4}, "a semaphore with limit 4"),
    "six": ({"lock_type": "semaphore", "limit": 6}, "a semaphore with limit 6"),
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LockCluster]:
    async with make_cluster(tmp_path_factory.mktemp("limits"), size=1) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("held", "requested"), [(a, b) for a in KINDS for b in KINDS if KINDS[a][1] != KINDS[b][1]]
)
async def test_mismatch_names_both_kinds(cluster: LockCluster, held: str, requested: str) -> None:
    (held_options, held_text), (options, text) = KINDS[held], KINDS[requested]
    async with LockClient(cluster.urls) as old, LockClient(cluster.urls) as new:
        async with old.lock("exports", **held_options):
            for lock in (
                new.lock("exports", wait=3600, **options),
                new.locks(["another", {"lock_name": "exports", **options}], wait=3600),
            ):
                with pytest.raises(Refused) as caught:
                    await lock.acquire()
                assert f"exports is {held_text}, but was requested as {text}." in str(caught.value)
                assert caught.value.body["limit"] == held_options.get("limit", 0)
        async with new.lock("exports", wait=0, **options):  # An unused name has no kind.
            pass


async def test_command_names_both_limits(cluster: LockCluster) -> None:
    async with LockClient(cluster.urls) as old, old.lock("pool", **KINDS["four"][0]):
        result = await lock_manager(cluster.urls, "run", "pool", "--limit=6", "true")
    assert result.code == 1
    assert "limit 4, but was requested as a semaphore with limit 6" in result.stderr


async def test_permits_change_the_number_of_holders(cluster: LockCluster) -> None:
    async with LockClient(cluster.urls) as client:
        old, new = (
            client.lock("rollout", lock_type="semaphore", limit=60, permits=permits, wait=0)
            for permits in (15, 10)
        )
        old_holds = [await old.acquire_handle() for _ in range(4)]
        for new_count in (1, 2, 1, 2):  # The holders that fit after each old one has left.
            await old_holds.pop().release()
            for _ in range(new_count):
                assert await new.acquire_handle()
            with pytest.raises(LockHeld, match="rollout is held"):
                async with new:
                    pass
        assert len(await client.holders("rollout")) == 6
