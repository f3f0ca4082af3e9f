"""The Python client.

    async with LockClient(["http://127.0.0.1:8000", "http://127.0.0.1:8001"]) as client:
        async with client.lock("jobs", ttl_ms=5_000) as held:
            write(token=held.fencing_token)

It finds the leader, follows it when it changes, and sends every request again under the same
request id until the outcome is known. When a lock is lost all the same (no majority for too long,
an operator), `held.lost` becomes true and the body of the `async with` is cancelled and leaves by
`LeaseLost`: code that believes it holds a lock must not go on by mistake. What the body did in its
last moments is only safe if the resource checks `held.fencing_token`.

Leases live as long as the process and its connections do: a thread of the client's own keeps them,
whatever the program's event loop does. They end while the whole process stands still (stopped, in
a machine that sleeps, in C code that holds the interpreter) for longer than `ttl_ms`. `held.lost`
says so at once; cancelled is the body at its next `await`.

A lease is counted from the moment its request was *sent*, so the client gives up no later than the
cluster does. Tasks that share a `LockClient` take turns at an exclusive lock; at a shared lock or a
semaphore each has a hold of its own.

Follow a request from locks.py (the program's side) to session.py (turns, leases, giving back) to
cluster.py (who leads, and the ways there) to pool.py (HTTP). All but the first run in the
thread of background.py.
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
from lock_manager.client.locks import Held, LockClient

__all__ = [
    "DeadlockDetected",
    "Held",
    "LeaseLost",
    "LockClient",
    "LockError",
    "LockHeld",
    "LockTimeout",
    "Refused",
    "Unavailable",
]
