"""Tests of how concurrent writes are grouped into batches."""

import asyncio

from secure_store.vendor.nodekit.system.batching import MAX_ITERATIONS, BatchScheduler


async def test_single_write_is_not_delayed_and_bursts_are_batched() -> None:
    loop = asyncio.get_running_loop()
    queued: list[int] = []
    batch_sizes: list[int] = []

    def flush() -> None:
        batch_sizes.append(len(queued))
        batching.record_batch(len(queued))
        queued.clear()

    batching = BatchScheduler(loop, lambda: len(queued), flush)

    async def run_iterations(arrivals: list[int]) -> None:
        for count in arrivals:
            for _ in range(count):
                if not queued:
                    batching.begin()
                queued.append(1)
            await asyncio.sleep(0)
        for _ in range(MAX_ITERATIONS + 2):
            await asyncio.sleep(0)

    await run_iterations([1, 1])
    assert batch_sizes == [1, 1], "no delay after a batch of one"
    await run_iterations([5])
    assert batch_sizes == [1, 1, 5]
    await run_iterations([1, 1, 1, 1])
    assert batch_sizes == [1, 1, 5, 4], "the batch grows while writes keep arriving"
    await run_iterations([2, 0, 3])
    assert batch_sizes[4:] == [2, 3], "an idle iteration flushes the batch"
    await run_iterations([2, *[1] * (MAX_ITERATIONS * 3)])
    assert max(batch_sizes[6:]) <= 2 + MAX_ITERATIONS, "the delay is bounded"
    assert sum(batch_sizes) == 2 + 5 + 4 + 5 + 2 + MAX_ITERATIONS * 3
