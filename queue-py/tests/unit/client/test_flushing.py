"""Tests of when the links of a client send their collected items."""

import asyncio

import pytest

from message_queue.client import flushing
from message_queue.client.flushing import FlushScheduler
from queue_support.solo_partition import until


class FakeLink:
    """A link that counts its flushes."""

    flushes = 0

    def flush(self) -> None:
        self.flushes += 1


@pytest.fixture
async def scheduler(monkeypatch: pytest.MonkeyPatch) -> FlushScheduler:
    monkeypatch.setattr(flushing, "LINGER_S", 3600.0)
    return FlushScheduler()


async def flushes_after_adding(scheduler: FlushScheduler, *links: FakeLink) -> list[int]:
    """Give each link an item, and return how often it is flushed in the next iteration."""
    for link in links:
        link.flushes = 0
        scheduler.add(link)
    for _ in range(1 + flushing.RESUME_ITERATIONS):
        await asyncio.sleep(0)
    return [link.flushes for link in links]


async def test_single_request_delays_only_its_own_link(scheduler: FlushScheduler) -> None:
    busy, other = FakeLink(), FakeLink()
    scheduler.on_requests_sent(busy, 1)
    assert await flushes_after_adding(scheduler, busy, other) == [0, 1]
    scheduler.on_response(busy)
    assert await flushes_after_adding(scheduler, busy) == [1]


async def test_links_send_together_after_the_last_response(scheduler: FlushScheduler) -> None:
    first, second, third = links = FakeLink(), FakeLink(), FakeLink()
    scheduler.on_requests_sent(first, 5)
    scheduler.on_requests_sent(second, 5)
    scheduler.on_response(first)
    assert not scheduler.is_idle(third)
    assert await flushes_after_adding(scheduler, *links) == [0, 0, 0]
    scheduler.on_response(second)
    assert await flushes_after_adding(scheduler, *links) == [1, 1, 1]


async def test_closed_link_delays_no_other(scheduler: FlushScheduler) -> None:
    closed, other = FakeLink(), FakeLink()
    scheduler.on_requests_sent(closed, 5)
    assert await flushes_after_adding(scheduler, closed, other) == [0, 0]
    scheduler.remove(closed)
    for _ in range(1 + flushing.RESUME_ITERATIONS):
        await asyncio.sleep(0)
    assert (closed.flushes, other.flushes) == (0, 1)


async def test_slow_node_delays_other_links_only_once(
    scheduler: FlushScheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow, other = FakeLink(), FakeLink()
    with monkeypatch.context() as patch:
        patch.setattr(flushing, "LINGER_S", 0.001)
        scheduler.on_requests_sent(slow, 5)
    scheduler.add(other)
    await until(lambda: other.flushes == 1)
    scheduler.on_requests_sent(slow, 5)
    assert await flushes_after_adding(scheduler, slow, other) == [0, 1]
    assert scheduler.is_idle(other)
