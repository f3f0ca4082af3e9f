"""Tests of how concurrent writes are grouped into batches."""

from __future__ import annotations

import asyncio

from secure_store.vendor.nodekit.system.batching import MAX_ITERATIONS, BatchScheduler


async def test_a_lone_write_leaves_in_the_next_turn_and_a_crowd_is_waited_for() -> None:
    loop = asyncio.get_running_loop()
    waiting: list[int] = []
    left: list[int] = []

    def go() -> None:
        left.append(len(waiting))
        batching.record_batch(len(waiting))
        waiting.clear()

    batching = BatchScheduler(loop, lambda: len(waiting), go)

    async def turns(arrivals: list[int]) -> None:
        for count in arrivals:
            for _ in range(count):
                if not waiting:
                    batching.begin()
                waiting.append(1)
            await asyncio.sleep(0)
        for _ in range(MAX_ITERATIONS + 2):
            await asyncio.sleep(0)

    await turns([1, 1])
    assert left == [1, 1], "no delay after a batch of one"
    await turns([5])
    assert left == [1, 1, 5]
    await turns([1, 1, 1, 1])
    assert left == [1, 1, 5, 4], "the batch grows while writes keep arriving"
    await turns([2, 0, 3])
    assert left[4:] == [2, 3], "an idle iteration flushes the batch"
    await turns([2, *[1] * (MAX_ITERATIONS * 3)])
    assert max(left[6:]) <= 2 + MAX_ITERATIONS, "the delay is bounded"
    assert sum(left) == 2 + 5 + 4 + 5 + 2 + MAX_ITERATIONS * 3
