"""Tests that the node ticks its core rarely when idle, and promptly after a change."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
import pytest_asyncio

from message_queue.clock import monotonic_ms
from message_queue.core.replication import Effects, LeadershipLost
from message_queue.node import node as node_module
from message_queue.node.node import QueueNode
from queue_support.isolated_node import lone_node


class Core:
    """A replication core that counts its ticks."""

    def __init__(self) -> None:
        self.ticked = asyncio.Event()
        self.ticks = 0

    def tick(self, _: int) -> Effects:
        self.ticks += 1
        self.ticked.set()
        return Effects()

    def peer_disconnected(self, _peer: int, _now_ms: int) -> Effects:
        return Effects()

    def leader(self, _: int) -> int:
        return 1

    def cluster_ms(self, now_ms: int) -> int:
        return now_ms


class Waiting:
    """A leader with a timer that is due in a minute."""

    ended = False

    def tick(self, _loop_s: float, _now_ms: int) -> float:
        return 60.0


@pytest_asyncio.fixture
async def idle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[QueueNode, Core]]:
    """A node that has just ticked and, if nothing happens, will not tick again for an hour."""
    monkeypatch.setattr(node_module, "IDLE_TICK_MS", 3_600_000)
    monkeypatch.setattr(node_module, "SETTLING_PERIOD_MS", 3_600_000)
    async with lone_node(tmp_path) as node:
        node.replicator = core = Core()  # type: ignore[assignment]  # partial fake
        node.leaderless_since.clear()
        ticker = asyncio.create_task(node._tick_loop())
        await again(core)
        yield node, core
        ticker.cancel()
        with suppress(asyncio.CancelledError):
            await ticker


async def again(core: Core) -> None:
    core.ticked.clear()
    async with asyncio.timeout(20):
        await core.ticked.wait()


async def test_a_link_that_breaks_brings_the_next_tick(idle: tuple[QueueNode, Core]) -> None:
    node, core = idle
    node.on_down(1)
    await again(core)
    await again(core)  # An election needs more than one tick.


async def test_an_owner_that_goes_brings_the_next_tick(idle: tuple[QueueNode, Core]) -> None:
    node, core = idle
    node.apply(Effects(lost=[LeadershipLost(3, 1025, clean=True)]))
    await again(core)


async def test_leases_that_run_are_told_more_often(idle: tuple[QueueNode, Core]) -> None:
    node, core = idle
    node.schedule_ticks(Waiting())  # type: ignore[arg-type]  # partial fake
    await again(core)
    await again(core)


async def test_a_node_with_nothing_to_do_is_left_alone(
    idle: tuple[QueueNode, Core], monkeypatch: pytest.MonkeyPatch
) -> None:
    node, core = idle
    monkeypatch.setattr(node_module, "SETTLING_PERIOD_MS", 150)
    node.on_down(1)
    while node._core_due_ms < monotonic_ms() + 60_000:
        await again(core)  # Wait until the settling period is over.
    ticks = core.ticks
    await asyncio.sleep(0.3)
    assert core.ticks == ticks
