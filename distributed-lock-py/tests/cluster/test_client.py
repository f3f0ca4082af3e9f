"""Tests of `LockClient` against a real cluster, including leader failure."""

import asyncio
import multiprocessing
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from lock_manager.client import (
    DeadlockDetected,
    LeaseLost,
    LockClient,
    LockHeld,
    LockTimeout,
    Unavailable,
)
from lock_support.cluster import LockCluster, make_cluster
from testkit.cluster import until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def holders(cluster: LockCluster, name: str) -> list[str]:
    reply = await cluster.request(await cluster.leader(), f"/locks/{name}")
    return [holder["client_id"] for holder in reply.json["holders"]]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_client_against_real_cluster(tmp_path: Path) -> None:
    async with (
        make_cluster(tmp_path) as cluster,
        LockClient(cluster.urls, client_id="ann") as ann,
        LockClient(cluster.urls[:1], client_id="bob") as bob,
    ):
        await _check_contention_and_renewal(cluster, ann, bob)
        await _check_forced_release(cluster, ann)
        await _check_other_loops_and_processes(cluster)
        await _check_leader_failure(cluster, ann, bob)
        await _check_cluster_outage(cluster, ann)


async def _check_contention_and_renewal(
    cluster: LockCluster, ann: LockClient, bob: LockClient
) -> None:
    async with ann.lock("a", ttl_ms=3_000) as held:
        assert await holders(cluster, "a") == ["ann"]
        with pytest.raises(LockHeld) as raised:
            async with bob.lock("a", wait_ms=0):
                pass
        assert raised.value.holders[0]["fencing_token"] == held.fencing_token
        with pytest.raises(LockTimeout):
            async with bob.lock("a", wait_ms=100):
                pass
        with pytest.raises(LockHeld):  # A second acquire by the same client.
            async with ann.lock("a", wait_ms=0):
                pass
        time.sleep(3.5)  # noqa: ASYNC251 - block the loop for longer than the lease
        assert not held.lost
        assert await holders(cluster, "a") == ["ann"]
    async with bob.locks(
        ["a", {"lock_name": "b", "lock_type": "shared"}], ttl_ms=None
    ) as multi_lock_handle:
        assert multi_lock_handle.fencing_token > held.fencing_token
        async with ann.lock("c"):
            waiting = asyncio.create_task(_use_lock(ann, "a"))
            path = "/locks/a"
            leader = await cluster.leader()

            async def has_waiters() -> bool:
                return bool((await cluster.request(leader, path)).json["waiters"])

            await until(has_waiters)
            with pytest.raises(DeadlockDetected) as deadlock:
                async with bob.lock("c"):
                    pass
            assert deadlock.value.cycle == ["bob", "ann"]
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
    assert await holders(cluster, "a") == []


async def _use_lock(client: LockClient, name: str, **options: int) -> int:
    """Acquire and immediately release a lock, and return the grant's fencing token."""
    async with client.lock(name, **options) as held:
        return held.fencing_token


async def _check_forced_release(cluster: LockCluster, ann: LockClient) -> None:
    """Check that a forced release cancels the block but not the surrounding task."""
    handles = []

    async def hold() -> None:
        async with ann.lock("l", ttl_ms=3_000) as held:
            handles.append(held)
            body = {"lock_name": "l", "reason": "test"}
            await cluster.request(await cluster.leader(), "/admin/force_release", body)
            await asyncio.Event().wait()

    with pytest.raises(LeaseLost):
        await hold()
    assert handles[0].lost
    await asyncio.sleep(0)  # This would raise if the task were still canceled.


async def _check_other_loops_and_processes(cluster: LockCluster) -> None:
    """Check that one client works from several event loops and in a forked child."""
    client = LockClient(cluster.urls)

    async def hold() -> int:
        async with client:
            return await _use_lock(client, "o", wait_ms=0)

    first_token = await asyncio.to_thread(asyncio.run, hold())
    assert await asyncio.to_thread(asyncio.run, hold()) > first_token
    if "fork" not in multiprocessing.get_all_start_methods():
        return
    async with client, client.lock("o") as held:
        fork = multiprocessing.get_context("fork")
        results = fork.SimpleQueue()
        # The child either reopens the client or uses the open client that it inherited.
        for context in (client, nullcontext()):
            child = fork.Process(target=_try_in_child, args=(client, context, results))
            child.start()
            assert await asyncio.to_thread(results.get) == "LockHeld"
            child.join()
        assert await holders(cluster, "o") == [client.client_id]
        assert not held.lost


def _try_in_child(client: LockClient, context: Any, results: Any) -> None:
    """Try to acquire lock `o`, and put the token or the error's name in `results`."""

    async def hold() -> int:
        async with context:
            return await _use_lock(client, "o", wait_ms=0)

    try:
        results.put(asyncio.run(hold()))
    except (LockHeld, RuntimeError) as error:
        results.put(type(error).__name__)


async def _check_leader_failure(cluster: LockCluster, ann: LockClient, bob: LockClient) -> None:
    async with ann.lock("k", ttl_ms=20_000) as held:
        waiting = asyncio.create_task(_use_lock(bob, "k", wait_ms=20_000))
        leader = await cluster.leader()

        async def has_waiters() -> bool:
            return bool((await cluster.request(leader, "/locks/k")).json["waiters"])

        await until(has_waiters)
        cluster.kill(leader)
        await cluster.leader(tuple(i for i in range(3) if i != leader))
        assert not held.lost
    assert await waiting > held.fencing_token
    cluster.start(leader)
    await cluster.ready(leader)


async def _check_cluster_outage(cluster: LockCluster, ann: LockClient) -> None:
    """Check that a holder detects the expiry by its own clock when the cluster is down."""

    async def hold() -> None:
        async with ann.lock("m", ttl_ms=1_500):
            cluster.power_cut()
            await asyncio.Event().wait()

    with pytest.raises(LeaseLost):
        await asyncio.wait_for(hold(), 15)
    async with LockClient(cluster.urls, timeout=0.3) as client:
        with pytest.raises(Unavailable):
            await _use_lock(client, "m", wait_ms=0)
