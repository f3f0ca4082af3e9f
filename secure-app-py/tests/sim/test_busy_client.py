"""Tests of a client whose own program delays or cancels it, against real nodes in virtual time."""

import asyncio
from contextlib import aclosing

import pytest

from secure_store.client.session import PRIMARY_WAIT_S
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.sim


@pytest.mark.full
@simulated()
async def test_long_burst_of_reads_is_not_taken_for_an_outage(pair: SimulatedPair) -> None:
    async with pair.client(timeout=2) as store:
        await store.set("k", 1)
        pair.loop.net.delay_ms = (50, 50)
        started_s = pair.loop.time()
        await asyncio.gather(*(store.get("k") for _ in range(1500)))
        assert pair.loop.time() - started_s > 1  # The wait for the primary is half the timeout.
    await asyncio.sleep(0.11)  # Every entry is written within 0.1 s.
    reads = [
        sum(entry["action"] == "get" for entry in pair.audit_entries(node)) for node in pair.nodes
    ]
    assert reads == [1500, 0]


@pytest.mark.full
@simulated()
async def test_burst_of_reads_does_not_prolong_the_wait_for_a_frozen_primary(
    pair: SimulatedPair,
) -> None:
    async def time_burst(store) -> float:
        started_s = pair.loop.time()
        await asyncio.gather(*(store.get("k") for _ in range(1500)))
        return pair.loop.time() - started_s

    async with pair.client() as store, pair.client() as other:
        await store.set("k", 1)
        pair.loop.net.delay_ms = (1, 1)
        service_s = await time_burst(other)  # Serving the reads is not part of the wait.
        pair.a.pause()
        assert await time_burst(store) - service_s < PRIMARY_WAIT_S + 0.3


@simulated()
async def test_watch_that_starts_during_a_stall_has_no_gap(pair: SimulatedPair) -> None:
    async def watch_own_write() -> str:
        async with pair.client() as store, aclosing(store.watch()) as changes:
            await asyncio.gather(store.set("k", 1), store.set("k", 2))
            return (await anext(changes)).kind

    program = pair.loop.process("program")
    kind = program.spawn(watch_own_write())
    await asyncio.sleep(0.0001)
    program.pause()
    await asyncio.sleep(2 * PRIMARY_WAIT_S)
    program.resume()
    assert await kind == "set"


@simulated()
async def test_canceled_close_leaves_no_connection(pair: SimulatedPair) -> None:
    async def use_client() -> None:
        async with pair.client() as store:
            await store.set("k", 1)
            await asyncio.sleep(60)

    def count_connections() -> int:
        ends = (connection.client for connection in pair.loop.net.connections)
        return sum(end.process is program and not end.is_closing() for end in ends)

    program = pair.loop.process("program")
    task = program.spawn(use_client())
    await asyncio.sleep(1)
    assert count_connections() > 0
    while task.cancel():  # noqa: ASYNC110 - like anyio, this cancels every further await
        await asyncio.sleep(0)
    assert count_connections() == 0
