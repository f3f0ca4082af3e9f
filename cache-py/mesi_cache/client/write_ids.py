"""The IDs with which clients label their writes, so that they can cancel them after a failure.

An ID consists of a random session name and a number. A session has one write in flight at a time,
because the nodes remember only the latest write of each. All clients of a process share their idle
sessions, so that a program that creates many clients does not fill the nodes' tables.
"""

import secrets
from collections import deque
from collections.abc import Sequence
from typing import Self

from mesi_cache.errors import CacheError, WrongService
from mesi_cache.vendor.nodekit.client.runtime import forking
from mesi_cache.vendor.nodekit.client.unresolved import UnresolvedWrites

MAX_IDLE_SESSIONS = 1_024
CLEAR_KEY = "\x00clear"  # Stands for the keys of a `/clear` request. No real key contains NUL.

_idle_sessions: deque[tuple[str, int]] = deque(maxlen=MAX_IDLE_SESSIONS)  # Name and next number.
forking.after_fork(_idle_sessions.clear)  # A child would otherwise repeat its parent's IDs.


class LabeledWrite:
    """One request with a write ID, as a context manager for the time that it is in flight.

    If the request may still take effect when the block ends, it is added to `unresolved`.
    Otherwise its session becomes idle.

    Attributes:
        id: The write ID.
        keys: The keys that `POST /cancel` needs. A `/clear` request has its ID as the only key.
        prefix: The prefix of a `/clear` request, and None for any other.
        may_run: Whether the request was sent, and neither a response nor a cancellation has shown
            that it has ended.
        drained_s: When the deletes that a canceled `/clear` has started are complete, on the
            transport's clock. None before the cancellation, and for any other request.
    """

    __slots__ = ("_next", "_unresolved", "drained_s", "id", "keys", "may_run", "prefix")

    def __init__(
        self,
        unresolved: UnresolvedWrites[LabeledWrite],
        keys: Sequence[str] = (),
        prefix: str | None = None,
    ) -> None:
        forking.check()
        try:
            name, number = _idle_sessions.pop()
        except IndexError:
            name, number = secrets.token_hex(12), 1
        self._next = name, number + 1
        self._unresolved = unresolved
        self.id = f"{name}-{number}"
        self.keys = keys or (self.id,)
        self.prefix = prefix
        self.may_run = False
        self.drained_s: float | None = None

    def mark_sent(self) -> None:
        """Record that the request is about to be written to a connection."""
        self.may_run = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if self.may_run and not _is_rejection(error):
            self._unresolved.add(self, self.keys if self.prefix is None else (CLEAR_KEY,))
        else:
            _idle_sessions.append(self._next)


def _is_rejection(error: BaseException | None) -> bool:
    """Return whether an exception shows that a node has received and rejected the request."""
    return isinstance(error, CacheError) and not isinstance(error, WrongService)
