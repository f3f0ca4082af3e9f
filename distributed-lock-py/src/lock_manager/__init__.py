"""A fault-tolerant lock service, replicated with Raft, with an HTTP API.

This module exports the asyncio client and its exceptions. `lock_manager.blocking` has the same
names for programs without asyncio.
"""

from lock_manager.vendor import nodekit as _nodekit  # noqa: F401 - checks the version of Python

# A node does not load the client. An old Python would reject the `lazy` keyword before
# it reaches the check above.
__lazy_modules__ = ["lock_manager.client"]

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

__version__ = "0.9.0"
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
