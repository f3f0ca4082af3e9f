"""Timeouts that do not count the client's own delays, in virtual time."""

import asyncio
from contextvars import Context
from random import Random

import pytest

from nodekit.client.runtime.stalls import MAX_STALLS, ResponseTimeout
from testkit.sim.streams import StreamLoop


def time_until_timeout(delay_s, stalls=(), backlog_until_s=-1):
    """Return when a timeout expires, given the start and the length of each stall."""
    loop = StreamLoop(Random(0))
    program, started_s = loop.process("program"), loop.time()

    async def wait():
        for at_s, length_s in stalls:
            loop.call_later(at_s, program.pause, context=Context())
            loop.call_later(at_s + length_s, program.resume, context=Context())
        with pytest.raises(TimeoutError):
            async with ResponseTimeout(
                delay_s, lambda: min(loop.time(), started_s + backlog_until_s)
            ):
                await asyncio.Event().wait()
        return loop.time() - started_s

    try:
        return loop.run_until_complete(program.spawn(wait()))
    finally:
        loop.close()


@pytest.mark.parametrize("delay_s", [0, 0.001, 0.5, 60])
def test_idle_client_times_out_on_time(delay_s):
    assert time_until_timeout(delay_s) == pytest.approx(delay_s, abs=1e-5)


@pytest.mark.parametrize("at_s", [0.01, 0.25, 0.49])
@pytest.mark.parametrize("length_s", [0.2, 0.5, 30])
def test_stall_is_added_to_the_limit(at_s, length_s):
    assert 0.5 <= time_until_timeout(0.5, [(at_s, length_s)]) - length_s <= 0.6


def test_client_that_always_stalls_still_times_out():
    stalls = [(second + 0.01, 0.99) for second in range(100)]
    assert MAX_STALLS <= time_until_timeout(0.5, stalls) <= MAX_STALLS + 7


def test_limit_starts_when_the_backlog_stops_moving():
    assert time_until_timeout(0.5, backlog_until_s=2.95) == pytest.approx(3.5, abs=1e-3)
