"""Timeouts that share timers, in virtual time."""

import asyncio
from functools import partial
from random import Random
from unittest import mock

import pytest

from nodekit.client.runtime.timeouts import Timeouts
from testkit.sim.streams import StreamLoop


def run(script):
    loop = StreamLoop(Random(0))
    try:
        loop.run_until_complete(script(loop))
    finally:
        loop.close()


@pytest.mark.parametrize("seed", range(5))
def test_timeout_expires_at_its_deadline_unless_it_is_canceled(seed):
    rng, expected, expired = Random(seed), {}, {}

    async def wait(loop, timeouts, number):
        await asyncio.sleep(rng.uniform(0, 3))
        delay_s = rng.choice([0, 0.001, 2, 2, 2, rng.uniform(0, 10)])

        def record():
            assert number not in expired
            expired[number] = loop.time()

        deadline_s, timer = loop.time() + delay_s, timeouts.start(delay_s, record)
        fraction = rng.choice([0.1, 0.9, 0.99, 1.1]) if delay_s else 1.1
        if fraction > 1:
            expected[number] = deadline_s
        await asyncio.sleep(delay_s * fraction or 0.001)
        timer.cancel(record)

    async def script(loop):
        timeouts = Timeouts(loop)
        await asyncio.gather(*(wait(loop, timeouts, number) for number in range(300)))
        await asyncio.sleep(20)
        assert not timeouts.timers

    run(script)
    assert expired == pytest.approx(expected, abs=1e-6)


def test_canceled_timeouts_need_few_timers():
    async def script(loop):
        timeouts = Timeouts(loop)
        with mock.patch.object(loop, "call_at", wraps=loop.call_at) as call_at:
            for _ in range(1000):
                callback = partial(pytest.fail, "a canceled timeout has expired")
                timeouts.start(10, callback).cancel(callback)
        assert call_at.call_count == 1

    run(script)
