"""Tests that the node ticks its replication core rarely when idle, and promptly after a change.

A tick runs the core's timers. After a change, the node ticks often for a settling period.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import pytest_asyncio

from message_queue.clock import monotonic_ms
from message_queue.core.replication import Effects, LeadershipLost
from message_queue.node.node import QueueNode
from message_queue.node.pacing import tick_schedule
from queue_support.isolated_node import isolated_node


class FakeCore:
    """A replication core that counts its ticks."""

    def __init__(self) -> None:
        self.ticked = asyncio.Event()
        self.ticks = 0
        self.reachability = SimpleNamespace(silent=frozenset())
        self.replicas: dict[int, object] = {}

    def tick(self, _now_ms: int, _busy: object) -> Effects:
        self.ticks += 1
        self.ticked.set()
        return Effects()

    def on_peer_disconnected(self, _peer: int, _now_ms: int) -> Effects:
        return Effects()

    def leader(self, _: int) -> int:
        return 1

    def cluster_ms(self, now_ms: int) -> int:
        return now_ms


class LeaderWithTimer:
    """A leader with a timer that is due in a minute."""

    ended = False
    machine = SimpleNamespace(is_purging=False)

    def tick(self, _loop_s: float, _now_ms: int) -> float:
        return 60.0


@pytest_asyncio.fixture
async def idle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[QueueNode, FakeCore]]:
    """A node that has just ticked and, if nothing happens, will not tick again for an hour."""
    monkeypatch.setattr(tick_schedule, "IDLE_TICK_MS", 3_600_000)
    monkeypatch.setattr(tick_schedule, "SETTLING_PERIOD_MS", 3_600_000)
    async with isolated_node(tmp_path) as node:
        node.replicator = core = FakeCore()  # type: ignore[assignment]  # partial fake
        node.leaderless_since.clear()
        ticker = asyncio.create_task(node._tick_loop())
        await wait_for_tick(core)
        yield node, core
        ticker.cancel()
        with suppress(asyncio.CancelledError):
            await ticker


async def wait_for_tick(core: FakeCore) -> None:
    core.ticked.clear()
    async with asyncio.timeout(20):
        await core.ticked.wait()


async def test_lost_connection_triggers_ticks(idle: tuple[QueueNode, FakeCore]) -> None:
    node, core = idle
    node.on_down(1)
    await wait_for_tick(core)
    await wait_for_tick(core)  # An election needs more than one tick.


async def test_lost_leadership_triggers_tick(idle: tuple[QueueNode, FakeCore]) -> None:
    node, core = idle
    node.apply(Effects(lost=[LeadershipLost(3, 1025, clean=True)]))
    await wait_for_tick(core)


async def test_pending_timer_triggers_regular_ticks(idle: tuple[QueueNode, FakeCore]) -> None:
    node, core = idle
    node.schedule_ticks(LeaderWithTimer())  # type: ignore[arg-type]  # partial fake
    await wait_for_tick(core)
    await wait_for_tick(core)


async def test_idle_node_stops_ticking(
    idle: tuple[QueueNode, FakeCore], monkeypatch: pytest.MonkeyPatch
) -> None:
    node, core = idle
    monkeypatch.setattr(tick_schedule, "SETTLING_PERIOD_MS", 150)
    node.on_down(1)
    while node._ticks.core_due_ms < monotonic_ms() + 60_000:
        await wait_for_tick(core)  # Wait until the settling period is over.
    ticks_before = core.ticks
    await asyncio.sleep(0.3)
    assert core.ticks == ticks_before
