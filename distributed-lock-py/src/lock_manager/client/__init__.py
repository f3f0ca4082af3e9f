"""The asyncio client of the lock manager.

Example:
    async with LockClient("127.0.0.1:8000,127.0.0.1:8001") as client:
        async with client.lock("jobs", ttl=5) as held:
            write(token=held.fencing_token)

The client finds the leader and follows leader changes. It retries each request with the same
request ID until the outcome is known.

A lock can still be lost, for example if an operator releases it or the cluster is unreachable for
too long. `held.lost` then becomes true, and the block is canceled at its next `await` and raises
`LeaseLost`. Work done just before that is safe only if the protected resource checks
`held.fencing_token`.

A background thread renews leases, even while the application's event loop is blocked. A lease
expires if the whole process is suspended for longer than `ttl`, for example by SIGSTOP, by
system sleep or by C code that holds the GIL. The client measures each lease from the time the
request was sent, so it never considers a lease valid for longer than the cluster does.

Tasks that share a `LockClient` acquire an exclusive lock one after another. For a shared lock or a
semaphore, each task gets its own hold.

A request passes through `lock_client` and `locks` (the public API), `ownership` (reentry),
`session` (local mutexes and cancellation), `protocol` (acquire, renew and release) and `cluster`
(retries), all on the caller's event loop. `renewal`, `cleanups` and `watchdog` run in the
background thread. The blocking client replaces the upper layers with `blocking_locks` and
`blocking_session`.
"""

from lock_manager.client.errors import (
    AmbiguousHold,
    DeadlockDetected,
    InvalidArgument,
    LeaseLost,
    LockError,
    LockHeld,
    LockTimeout,
    Misconfigured,
    NestedLock,
    Refused,
    Unavailable,
    Untrusted,
    WrongService,
)
from lock_manager.client.handles import LockHandle
from lock_manager.client.lock_client import LockClient
from lock_manager.client.locks import Lock
from lock_manager.client.protocol import Holder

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
