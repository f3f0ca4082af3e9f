"""The asyncio client of the lock manager.

Example:
    async with LockClient(["http://127.0.0.1:8000", "http://127.0.0.1:8001"]) as client:
        async with client.lock("jobs", ttl_ms=5_000) as held:
            write(token=held.fencing_token)

The client finds the leader and follows leader changes. It retries each request with the same
request ID until the outcome is known.

A lock can still be lost, for example if an operator releases it or the cluster is unreachable for
too long. `held.lost` then becomes true, and the block is canceled at its next `await` and raises
`LeaseLost`. Work done just before that is safe only if the protected resource checks
`held.fencing_token`.

A background thread renews leases, even while the application's event loop is blocked. A lease
expires if the whole process is suspended for longer than `ttl_ms`, for example by SIGSTOP, by
system sleep or by C code that holds the GIL. The client measures each lease from the time the
request was sent, so it never considers a lease valid for longer than the cluster does.

Tasks that share a `LockClient` acquire an exclusive lock one after another. For a shared lock or a
semaphore, each task gets its own hold.

A request passes through `locks` (the public API), `session` (leases and releases), `cluster`
(leader discovery and retries) and `pool` (HTTP). All except `locks` run in the thread that
`background` provides.
"""

from lock_manager.client.errors import (
    DeadlockDetected,
    LeaseLost,
    LockError,
    LockHeld,
    LockTimeout,
    Refused,
    Unavailable,
)
from lock_manager.client.locks import Held, LockClient, LockHandle

__all__ = [
    "DeadlockDetected",
    "Held",
    "LeaseLost",
    "LockClient",
    "LockError",
    "LockHandle",
    "LockHeld",
    "LockTimeout",
    "Refused",
    "Unavailable",
]
