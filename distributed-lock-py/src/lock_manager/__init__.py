"""A fault-tolerant lock service, replicated with Raft, with an HTTP API.

This module exports the asyncio client and its exceptions. `lock_manager.blocking` has the same
names for programs without asyncio.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from lock_manager import _compat  # noqa: F401 - registers the earlier module names

if TYPE_CHECKING:
    from lock_manager.client import (
        AmbiguousHold,
        DeadlockDetected,
        Holder,
        InvalidArgument,
        LeaseLost,
        Lock,
        LockClient,
        LockError,
        LockHandle,
        LockHeld,
        LockTimeout,
        Misconfigured,
        NestedLock,
        Refused,
        Unavailable,
        Untrusted,
        WrongService,
    )

__version__ = "0.8.0"
__all__ = [
    "AmbiguousHold",
    "DeadlockDetected",
    "Holder",
    "InvalidArgument",
    "LeaseLost",
    "Lock",
    "LockClient",
    "LockError",
    "LockHandle",
    "LockHeld",
    "LockTimeout",
    "Misconfigured",
    "NestedLock",
    "Refused",
    "Unavailable",
    "Untrusted",
    "WrongService",
]


def __getattr__(name: str) -> object:
    """Import the client on first use, so that a node does not load it."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.client"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
