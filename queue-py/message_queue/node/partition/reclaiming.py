"""The release of the delivery state that a former leader leaves behind.

A `PartitionLeader` and its parts refer to each other, so only a full garbage collection frees them.
Python counts container objects to schedule one, and does not count messages. Without an explicit
collection, each handover would leave another copy of the partition's state in memory.
"""

import asyncio
import gc
from typing import Final

MIN_BYTES: Final = 2 << 20
"""The unused memory that justifies a collection, which pauses the node for about 50 ms."""
DELAY_S: Final = 2.0
"""The time in which the leaders' tasks end, and further handovers join the same collection."""


class Reclaimer:
    """The scheduler of garbage collections after handovers."""

    def __init__(self) -> None:
        self._unused_bytes = 0

    def add(self, size_bytes: int) -> None:
        """Count the memory of a leadership that has ended."""
        if self._unused_bytes < MIN_BYTES <= self._unused_bytes + size_bytes:
            asyncio.get_running_loop().call_later(DELAY_S, self._collect)
        self._unused_bytes += size_bytes

    def _collect(self) -> None:
        self._unused_bytes = 0
        gc.collect()
