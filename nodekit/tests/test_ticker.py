"""The timer that all links of a node share."""

import asyncio
from random import Random

from nodekit.peers.ticker import Ticker
from testkit.sim.streams import StreamLoop, run_streaming


def test_subscribers_share_ticks_until_they_leave() -> None:
    first: list[float] = []
    second: list[float] = []

    async def main(loop: StreamLoop) -> None:
        ticker = Ticker(1)
        with ticker.subscribe(lambda: first.append(round(loop.time(), 1))):
            await asyncio.sleep(1.5)
            with ticker.subscribe(lambda: second.append(round(loop.time(), 1))):
                await asyncio.sleep(1)
            await asyncio.sleep(1)
        with ticker.subscribe(lambda: second.append(round(loop.time(), 1))):
            await asyncio.sleep(1.2)

    run_streaming(main, Random(0))
    assert (first, second) == ([1, 2, 3], [2, 4])
