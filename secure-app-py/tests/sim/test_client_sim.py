"""Scenarios of `SecureClient` with real nodes, in virtual time.

`test_node_simulation.py` checks that the client's results are linearizable under random faults.
"""

import asyncio
from contextlib import aclosing
from typing import Any

import pytest

from secure_store import Entry, Unavailable
from store_support.simulated_host import Host
from store_support.simulated_pair import PORT, SimulatedPair, simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]


def disconnect(pair: SimulatedPair, node: Host) -> None:
    """Make a node vanish, so that neither its peer nor a client gets any response."""
    pair.loop.net.blackholed.add((node.address, PORT))
    pair.partition(node)


@simulated()
async def test_blocked_event_loop_does_not_cause_timeout(pair: SimulatedPair) -> None:
    async def write_values() -> None:
        async with pair.client(timeout=1) as store:
            for number in range(10):
                assert (await store.set("k", number)).version == number + 1

    user = pair.loop.process("user")
    task = user.spawn(write_values())
    for _ in range(5):
        await asyncio.sleep(0.003)
        user.pause()
        await asyncio.sleep(4)
        user.resume()
    await task


@simulated(is_started=False)
async def test_dead_redirect_does_not_hide_primary(pair: SimulatedPair) -> None:
    pair.a.flags["advertise_url"] = dead_url = f"https://{pair.a.address}:1"
    await pair.start()
    assert (await pair.set(pair.b, "k", 0)).json["primary"] == dead_url
    async with pair.client(pair.urls[::-1]) as store:
        assert (await store.set("k", 1)).version == 1
        async with asyncio.timeout(0.01):  # The client must remember the primary.
            assert (await store.get("k")).value == 1


@simulated()
async def test_unresponsive_primary_delays_only_one_request(pair: SimulatedPair) -> None:
    async with pair.client() as store:
        await store.set("k", 1)
        await pair.promote(pair.b)
        disconnect(pair, pair.a)
        pair.loop.net.reset()
        async with asyncio.timeout(1):
            assert (await store.get("k")).value == 1
        async with asyncio.timeout(0.05):
            for _ in range(10):
                await store.get("k")


@simulated()
async def test_reads_continue_from_replica_within_three_seconds(pair: SimulatedPair) -> None:
    async with pair.client() as store, pair.client(read_from="primary", timeout=3) as strict:
        await store.set("k", 1)
        disconnect(pair, pair.a)
        for limit_s in (3, 0.5, 0.5):
            async with asyncio.timeout(limit_s):
                assert await store.get("k") == Entry(1, 1, stale=True)
        with pytest.raises(Unavailable):
            await strict.get("k")
        pair.loop.net.heal()

        async def is_current() -> bool:
            return not (await store.get("k")).stale

        await pair.until(is_current, 3)


@pytest.mark.parametrize("read_from", ["prefer_primary", "any"])
@simulated(replication="available")
async def test_client_never_reads_from_a_replica_that_may_be_stale(
    pair: SimulatedPair, read_from: str
) -> None:
    await pair.set(pair.a, "k", "old")
    pair.partition(pair.b)
    assert (await pair.set(pair.a, "k", "new")).is_degraded
    disconnect(pair, pair.a)
    async with pair.client(timeout=6, read_from=read_from) as store:
        with pytest.raises(Unavailable):
            await store.get("k")


@simulated()
async def test_watch_outlasts_timeout_while_pair_has_no_primary(pair: SimulatedPair) -> None:
    disconnect(pair, pair.a)
    async with pair.client(timeout=5) as store:
        change = asyncio.ensure_future(anext(store.watch()))
        await asyncio.wait((change,), timeout=20)
        assert not change.done()
        disconnect(pair, pair.b)
        with pytest.raises(Unavailable):
            await change


@simulated()
async def test_watch_misses_and_repeats_nothing_when_primary_restarts(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    async with pair.client() as store, aclosing(store.watch(last_id="unknown")) as changes:
        assert (await anext(changes)).kind == "lost"  # The stream is now open.
        await store.set("k", "before")
        headers = {"Last-Event-ID": (await anext(changes)).id}
        # Without its replica, the restarted primary cannot know which records were decided.
        b.pause()
        a.kill()
        a.start()
        await pair.until_listening(a)
        async with await pair.open(a, "GET", "/watch", None, headers) as stream:
            b.resume()
            await store.set("k", "after")
            await stream.content.readuntil(b"event: ")
            assert await stream.content.readline() == b"set\n"
            assert b"after" in await stream.content.readline()
        assert (await anext(changes)).value == "after"


@simulated()
async def test_closed_client_fails_immediately(pair: SimulatedPair) -> None:
    async with pair.client() as store:
        await store.set("k", 1)
        disconnect(pair, pair.a)
        pending_write = asyncio.ensure_future(store.set("k", 2))
        await asyncio.sleep(0.5)
    async with asyncio.timeout(1):
        with pytest.raises(Unavailable) as closed:
            await pending_write
        assert not closed.value.definite, "the request had already been sent"
        for call in (store.get("k"), store.set("k", 3), store.ask(pair.urls[0], "GET", "/")):
            with pytest.raises(Unavailable, match="closed") as closed:
                await call
            assert closed.value.definite


@simulated()
async def test_client_without_a_block_can_be_closed_and_reopened(pair: SimulatedPair) -> None:
    store = pair.client()
    await store.set("k", 1)
    await store.close()
    with pytest.raises(Unavailable, match="closed"):
        await store.get("k")
    async with store:
        assert (await store.get("k")).value == 1


@simulated()
async def test_zero_timeout_tries_each_node_once(pair: SimulatedPair) -> None:
    async with pair.client(timeout=0) as store:
        await store.set("k", 1)
        assert (await store.get("k")).value == 1
        for node in pair.nodes:
            disconnect(pair, node)
        async with asyncio.timeout(3):
            with pytest.raises(Unavailable):
                await store.get("k")


@simulated(is_started=False)
async def test_single_dictionary_in_place_of_a_list_is_named(pair: SimulatedPair) -> None:
    store: Any = pair.client()
    with pytest.raises(TypeError, match="ops"):
        await store.txn({"op": "delete", "key": "k"})
    with pytest.raises(TypeError, match="rules"):
        await store.put_policy("role", {"pattern": "*", "verbs": ["read"]})
