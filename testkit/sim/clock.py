"""The virtual clock and event queue of a simulation.

Time is an integer number of microseconds since the start of the run. Delays are given in
milliseconds and may be fractional. Events that are due at the same time run in the order in which
they were scheduled. The wall clock is never read, so a seed replays exactly.
"""

import heapq
from collections.abc import Callable
from typing import Any


class Timer:
    """A scheduled call. Canceling is cheap, because the clock skips the entry when it is due."""

    __slots__ = ("_action", "_args", "due_us")

    def __init__(self, due_us: int, action: Callable[..., None], args: tuple[Any, ...]) -> None:
        self.due_us = due_us
        self._action: Callable[..., None] | None = action
        self._args = args

    @property
    def active(self) -> bool:
        """Whether the timer has neither fired nor been canceled."""
        return self._action is not None

    def cancel(self) -> None:
        """Prevent the call. Do nothing if it has already run."""
        self._action = None
        self._args = ()

    def fire(self) -> bool:
        """Run the action once. Return False if the timer was no longer active."""
        action = self._action
        if action is None:
            return False
        args = self._args
        self.cancel()
        action(*args)
        return True


class Clock:
    """The only source of time and event order in a simulation."""

    __slots__ = ("_heap", "_sequence", "now_us")

    def __init__(self) -> None:
        self.now_us = 0
        # Entries are (due time, sequence number, timer). The sequence number breaks ties.
        self._heap: list[tuple[int, int, Timer]] = []
        self._sequence = 0

    @property
    def now_ms(self) -> float:
        """Milliseconds since the start of the run."""
        return self.now_us / 1000

    def call_at(self, due_us: int, action: Callable[..., None], *args: Any) -> Timer:
        """Schedule `action(*args)` for `due_us`, or for now if that time has passed."""
        timer = Timer(max(due_us, self.now_us), action, args)
        self._sequence += 1
        heapq.heappush(self._heap, (timer.due_us, self._sequence, timer))
        return timer

    def call_later(self, delay_ms: float, action: Callable[..., None], *args: Any) -> Timer:
        """Schedule `action(*args)` to run after `delay_ms` of virtual time."""
        return self.call_at(self.now_us + round(delay_ms * 1000), action, *args)

    def step(self, until_us: int | None = None) -> bool:
        """Run the next event and return True, or return False if there is none.

        If `until_us` is given and no event is due by then, the clock advances to `until_us` and the
        method returns False.
        """
        heap = self._heap
        while heap:
            due_us, _, timer = heap[0]
            if until_us is not None and due_us > until_us:
                break
            heapq.heappop(heap)
            if not timer.active:
                continue
            self.now_us = due_us
            timer.fire()
            return True
        if until_us is not None and until_us > self.now_us:
            self.now_us = until_us
        return False

    def __len__(self) -> int:
        return len(self._heap)
