"""What Python callers give and get: checks of keys, values and durations, and the exceptions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from mesi_cache.core.step import Unavailable


@dataclass(frozen=True, slots=True)
class Entry:
    """A value with what belongs to it. `ttl`: seconds left, None for ever."""

    value: Any
    version: int
    ttl: float | None


class CacheError(Exception):
    """Why a call has no result."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Process pools pickle errors; by default that calls `__init__` with the message alone."""
        return type(self).__new__, (type(self), *self.args), vars(self)


class CacheUnavailable(CacheError):
    """No answer in time, rather than an old one. `definite`: nothing happened and nothing will."""

    def __init__(self, answer: Unavailable, key: str) -> None:
        super().__init__(f"{key!r}: {answer.reason}")
        self.definite = answer.definite
        self.key = key


class NotRunning(CacheUnavailable, RuntimeError):
    """The node has been stopped, or does not run in this process."""

    def __init__(self, why: str) -> None:
        RuntimeError.__init__(self, why)
        self.definite = True
        self.key = ""


class VersionMismatch(CacheError):
    """`cas` found another version: `version` (0: the key is absent)."""

    def __init__(self, key: str, version: int) -> None:
        super().__init__(f"{key!r} is at version {version}")
        self.key = key
        self.version = version


class NotAnInteger(CacheError):
    """`incr` found something else, or the sum is beyond 64 bits."""


class KeyReused(CacheError):
    """An idempotency key came with another change than before: nothing was done."""
