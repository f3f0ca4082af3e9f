"""The IDs with which clients label their writes, so that they can cancel them after a failure.

An ID consists of a random session name and a number. A session has one write in flight at a time,
because the nodes remember only the latest write of each. All clients of a process share their idle
sessions, so that a program that creates many clients does not fill the nodes' tables.
"""

import secrets
from collections import deque

from mesi_cache.vendor.nodekit.client.runtime import forking

MAX_IDLE_SESSIONS = 1_024


class WriteSession:
    """A source of write IDs for one caller at a time."""

    __slots__ = ("_name", "_number")

    def __init__(self) -> None:
        self._name = secrets.token_hex(12)
        self._number = 0

    def next_id(self) -> str:
        """Return the ID of the next write."""
        self._number += 1
        return f"{self._name}-{self._number}"


_idle_sessions: deque[WriteSession] = deque(maxlen=MAX_IDLE_SESSIONS)


def take_session() -> WriteSession:
    """Return a session that no other thread or task is using."""
    forking.check()
    try:
        return _idle_sessions.pop()
    except IndexError:
        return WriteSession()


def release_session(session: WriteSession) -> None:
    """Allow the reuse of a session whose latest write has a known outcome."""
    _idle_sessions.append(session)


forking.after_fork(_idle_sessions.clear)  # A child would otherwise repeat its parent's IDs.
