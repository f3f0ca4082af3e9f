"""Coroutines driven by the virtual clock, for writing simulated clients as sequential code.

Example:
    async def client(world):
        reply = world.promise(timeout_ms=500)
        world.submit("n1", lambda node: node.add("x", reply))
        outcome = await reply            # The value, or TIMED_OUT.
        await world.sleep_ms(10)

asyncio is not involved. `spawn()` steps each coroutine directly, in the order of the clock.
"""

from collections.abc import Callable, Coroutine, Generator
from typing import Any, Final

from testkit.sim.clock import Clock


class _TimedOut:
    def __repr__(self) -> str:
        return "TIMED_OUT"


TIMED_OUT: Final = _TimedOut()


class Promise:
    """An awaitable value that is set once. Later values, such as a late reply, are ignored."""

    __slots__ = ("_listener", "done", "value")

    def __init__(self) -> None:
        self.done = False
        self.value: Any = None
        self._listener: Callable[[Any], None] | None = None

    def resolve(self, value: Any) -> bool:
        """Set the value. Return False if the promise was already resolved or has timed out."""
        if self.done:
            return False
        self.done = True
        self.value = value
        if self._listener is not None:
            self._listener(value)
        return True

    def on_done(self, listener: Callable[[Any], None]) -> None:
        """Call `listener(value)` when the promise resolves, or now if it already has.

        A promise supports only one listener.
        """
        if self.done:
            listener(self.value)
            return
        assert self._listener is None, "a promise supports only one listener"
        self._listener = listener

    def __await__(self) -> Generator[Promise, Any, Any]:
        if not self.done:
            yield self
        return self.value


def promise(clock: Clock, timeout_ms: float | None = None) -> Promise:
    """Create a promise. If `timeout_ms` is given, it resolves to TIMED_OUT after that time."""
    result = Promise()
    if timeout_ms is not None:
        clock.call_later(timeout_ms, lambda: _discard(result.resolve(TIMED_OUT)))
    return result


def _discard(_: object) -> None:
    """Discard a value, for use in a callback that must return None."""


def spawn(clock: Clock, coroutine: Coroutine[Promise, Any, Any]) -> Promise:
    """Run a coroutine that awaits promises, and return a promise for its result.

    An exception in the coroutine propagates out of `Clock.step()` and fails the run.
    """
    result_promise = Promise()

    def resume(value: Any) -> None:
        try:
            awaited_promise = coroutine.send(value)
        except StopIteration as stop:
            result_promise.resolve(stop.value)
            return
        # Resume through the clock, which avoids deep recursion and preserves the event order.
        awaited_promise.on_done(lambda result: _discard(clock.call_later(0, resume, result)))

    clock.call_later(0, resume, None)
    return result_promise
