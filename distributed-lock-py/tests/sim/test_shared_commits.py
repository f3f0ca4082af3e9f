"""Tests of which requests share a log entry under contention, in virtual time."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from lock_manager.core.locks.commands import Acquire, LockRequest, Release
from lock_manager.node.flush_scheduler import QUEUED_ACQUIRE_DELAY_S
from lock_support.simulated_service import SimulatedService, simulate_service

pytestmark = pytest.mark.sim

SETTLE_S = 0.1
STEP_S = 0.0001  # Shorter than a commit.


def acquire(client_id: str, wait_ms: int = 60_000) -> Acquire:
    return Acquire(client_id, (LockRequest("a"),), wait_ms)


async def form_queue(service: SimulatedService, client_ids: list[str]) -> None:
    for client_id in client_ids:
        service.submit(acquire(client_id))
        await asyncio.sleep(SETTLE_S)
    assert service.holders("a") + service.waiters("a") == client_ids


@pytest.mark.parametrize(
    ("queue", "wait_ms", "entry_count", "next_queue"),
    [
        (["ann", "bob", "cat"], 60_000, 1, ["bob", "cat", "dan"]),
        (["ann", "bob"], 0, 2, ["bob"]),
        (["ann"], 60_000, 2, ["dan"]),
    ],
)
def test_only_acquire_behind_other_waiters_shares_the_next_commit(
    tmp_path: Path, queue: list[str], wait_ms: int, entry_count: int, next_queue: list[str]
) -> None:
    async def main(service: SimulatedService) -> None:
        await form_queue(service, queue)
        start_index = service.state.applied_index
        service.submit(acquire("dan", wait_ms))
        await asyncio.sleep(STEP_S)
        service.submit(Release("ann", "a"))
        await asyncio.sleep(SETTLE_S)
        assert service.state.applied_index - start_index == entry_count
        assert service.holders("a") + service.waiters("a") == next_queue

    simulate_service(tmp_path, Random(1), main)


def test_end_of_a_commit_does_not_propose_the_delayed_acquire(tmp_path: Path) -> None:
    async def main(service: SimulatedService) -> None:
        await form_queue(service, ["ann", "bob", "cat"])
        start_index = service.state.applied_index
        service.submit(Release("ann", "a"))
        await asyncio.sleep(STEP_S)
        service.submit(acquire("dan"))
        while service.holders("a") != ["bob"]:  # noqa: ASYNC110
            await asyncio.sleep(STEP_S)
        service.submit(Release("bob", "a"))
        await asyncio.sleep(SETTLE_S)
        assert service.state.applied_index - start_index == 2
        assert service.holders("a") + service.waiters("a") == ["cat", "dan"]

    simulate_service(tmp_path, Random(1), main)


def test_delayed_acquire_does_not_wait_for_another_event(tmp_path: Path) -> None:
    async def main(service: SimulatedService) -> None:
        await form_queue(service, ["ann", "bob"])
        start_index = service.state.applied_index
        client_ids = [f"client{number}" for number in range(5)]
        for client_id in client_ids:
            service.submit(acquire(client_id))
            await asyncio.sleep(2 * QUEUED_ACQUIRE_DELAY_S)
        await asyncio.sleep(SETTLE_S)
        assert service.state.applied_index - start_index == len(client_ids)
        assert service.waiters("a") == ["bob", *client_ids]

    simulate_service(tmp_path, Random(1), main)
