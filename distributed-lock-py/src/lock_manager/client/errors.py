"""The exceptions that the lock client raises."""

from typing import Any, Never

from lock_manager.vendor.nodekit.exceptions import (
    ClientError,
    InvalidArgument,
    Misconfigured,
    Refused,
    Unavailable,
    Untrusted,
    WrongService,
    adopt_family,
    invalid_argument,
    refusal,
)

__all__ = [
    "AmbiguousHold",
    "DeadlockDetected",
    "InvalidArgument",
    "LeaseLost",
    "LockError",
    "LockHeld",
    "LockTimeout",
    "Misconfigured",
    "NestedLock",
    "Refused",
    "Unavailable",
    "Untrusted",
    "WrongService",
    "invalid_argument",
    "refusal",
]

LockError = ClientError
"""Base class of all errors raised by the lock client."""
adopt_family(__name__, "LockError")


class LockHeld(LockError):
    """The lock is held by another client, and the caller chose not to wait.

    Attributes:
        holders: The current holders, as listed in the HTTP response.
    """

    def __init__(self, holders: list[dict[str, Any]], name: str = "the lock") -> None:
        super().__init__(f"{name} is held")
        self.holders = holders


class LockTimeout(LockError):
    """The lock did not become available in time."""


class DeadlockDetected(LockError):
    """Waiting for the lock would have caused a deadlock.

    Deadlock detection distinguishes the threads and tasks that share a client. Locks that are
    always taken in the same order never raise this error, unless a caller holds over 500 locks. A
    task that is started while its parent holds a lock comes after that lock in the order, because
    the parent may be waiting for it. Start an independent task with
    `context=contextvars.Context()`.

    A caller that waits for its own permits, or for a lock that its parent task holds, is not
    reported as deadlocked, because other code may release that hold. Neither is a child task
    without locks of its own that waits for another task of the same client. Such waits end by their
    timeouts.

    Attributes:
        cycle: The IDs of the clients in the cycle, starting with this client.
    """

    def __init__(self, cycle: list[str]) -> None:
        super().__init__(f"deadlock: {' -> '.join(cycle)}")
        self.cycle = cycle


class NestedLock(DeadlockDetected, LockTimeout):
    """An owner requested a lock that conflicts with a hold of its own.

    Pass `reentrant=True` to nest blocks. If the hold belongs to another job of the same thread or
    task, give each job its own `owner`.
    """

    def __init__(self, name: str, client_id: str) -> None:
        LockError.__init__(
            self,
            f"{name!r} is already held by this caller. To nest blocks that request the same lock "
            "in the same way, pass reentrant=True. To wait for another job or generator of this "
            "thread or task, give each of them its own owner=",
        )
        self.cycle = [client_id]


class AmbiguousHold(LockError, RuntimeError):
    """The client cannot determine which hold a call means, so the call had no effect.

    `Lock.held` and `Lock.release` raise this error if there are several holds. A reentrant request
    without `owner` raises it for a hold from `Lock.acquire`, which may be that of an earlier job.
    Use the handle that `Lock.acquire_handle` returns, or give each caller its own `owner`.
    """


class LeaseLost(LockError):
    """The client lost a lock that it had not released."""


def lease_lost(names: tuple[str, ...]) -> LeaseLost:
    """Return the error for locks that were lost."""
    return LeaseLost(f"lost the lease on {', '.join(names)}")


def release_refused(
    names: list[str], status: int, body: dict[str, Any], *, definite: bool
) -> Refused:
    """Return the error for locks whose release the cluster has rejected."""
    detail = (
        f"could not release {', '.join(names)}, which stays held until its lease, if any, expires. "
        "Release it with `lock-manager release`"
    )
    return Refused(status, body | {"detail": detail}, definite=definite)


def client_closed() -> RuntimeError:
    """Return the error for an acquire that the client's `close` has ended."""
    return RuntimeError("this LockClient was closed")


def not_held() -> RuntimeError:
    """Return the error for a release without a hold."""
    return RuntimeError(
        "cannot release a lock that is not held by this caller. To release the hold of another "
        "caller, use its handle or its owner=. acquire_handle() returns a handle that any task or "
        "thread can release"
    )


def is_busy(error: LockError) -> bool:
    """Return whether `acquire` reports this error by returning false instead of raising it."""
    return isinstance(error, LockHeld | LockTimeout) and not isinstance(error, NestedLock)


def raise_for_response(status: int, body: dict[str, Any], *, definite: bool = True) -> Never:
    """Raise the exception that corresponds to an error response."""
    name = body.get("lock_name") or "the lock"
    match body.get("status"):
        case "held":
            raise LockHeld(body.get("holders", []), name)
        case "timeout":
            raise LockTimeout(f"timed out waiting for {name}")
        case "deadlock":
            raise DeadlockDetected(body.get("cycle", []))
        # A keepalive response, which has "locks", is handled by the caller instead.
        case "lost" if "locks" not in body:
            raise lease_lost(tuple(body.get("lost", ())))
        case _:
            raise refusal(status, body, definite=definite)
