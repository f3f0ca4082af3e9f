"""A fault-tolerant lock service, replicated with Raft, with an HTTP API.

This module exports the asyncio client and its exceptions. `lock_manager.blocking` has the same
names for programs without asyncio.
"""

from functools import partial
from typing import TYPE_CHECKING

from lock_manager.vendor.nodekit.exports import import_from_client, list_names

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

__getattr__ = partial(import_from_client, __name__)
__dir__ = partial(list_names, __name__)
