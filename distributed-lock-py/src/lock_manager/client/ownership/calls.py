"""The holds of the decorated calls that are running, for `Lock.held` inside those calls."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from lock_manager.client.ownership.callers import Caller
from lock_manager.client.ownership.holds import AnyHold

_calls: ContextVar[dict[object, AnyHold | None]] = ContextVar("calls")  # Never modified.


@contextmanager
def running_call(lock: object, hold: AnyHold | None) -> Iterator[None]:
    """Mark a call of a function that `lock` decorates, or one step of such a generator."""
    if hold is not None:  # Another thread of a named owner may have released it already.
        hold.pass_to(Caller(hold.owner.name))
    token = _calls.set(_calls.get({}) | {lock: hold})
    try:
        yield
    finally:
        with suppress(ValueError):  # The garbage collector closes a coroutine in another context.
            _calls.reset(token)


def find_call(lock: object) -> AnyHold | None:
    """Return the hold of the innermost running call that `lock` decorates, if there is one."""
    hold = _calls.get({}).get(lock)
    return hold if hold is not None and hold.is_active else None
