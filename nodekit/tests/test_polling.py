"""Polls with related intervals share their wake-ups."""

import asyncio
from random import Random

import pytest

from nodekit.system.polling import next_poll_s
from testkit.sim.streams import StreamLoop, run_streaming


def test_polls_coincide_however_they_start_and_however_long_they_work() -> None:
    wake_ups_s: list[float] = []

    async def poll(start_s: float, interval_s: float, work_s: float) -> None:
        await asyncio.sleep(start_s)
        for _ in range(round(4 / interval_s)):
            await asyncio.sleep(next_poll_s(interval_s))
            wake_ups_s.append(round(asyncio.get_running_loop().time(), 3))
            await asyncio.sleep(work_s)

    async def main(_: StreamLoop) -> None:
        await asyncio.gather(poll(0.03, 0.25, 0.01), poll(0.11, 0.5, 0.2), poll(0.7, 2, 0))

    run_streaming(main, Random(0))
    assert len(wake_ups_s) == 16 + 8 + 2
    assert sorted(set(wake_ups_s)) == [number / 4 for number in range(1, 17)]


@pytest.mark.parametrize(("now_s", "delay_s"), [(0.999, 1.001), (1, 1), (1.001, 0.999), (1.8, 0.2)])
def test_timer_that_fires_early_or_late_is_set_to_the_next_poll(
    now_s: float, delay_s: float
) -> None:
    async def main(_: StreamLoop) -> None:
        await asyncio.sleep(now_s)
        assert next_poll_s(1) == pytest.approx(delay_s, abs=1e-4)

    run_streaming(main, Random(0))
