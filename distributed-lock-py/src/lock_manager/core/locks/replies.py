"""The results of applying commands.

The API converts replies to HTTP responses. Cached replies are also stored in snapshots.

A hold is one client's ownership of one lock. A conversion changes the mode of an existing hold, for
example from shared to exclusive. `permits` and `limit` are 0 unless the lock is a semaphore.
"""

import msgspec

from lock_manager.core.locks.commands import LockType


class HolderView(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A holder as shown to clients.

    Attributes:
        client_id: The client that acquired the lock. Example: "job-7f3a"
        lock_type: The mode in which the lock is held.
        fencing_token: The token of the hold. Example: 42
        expires_in_ms: The time until the lease expires, or null without a lease. For a released
            hold, the time until its minimum hold time ends. Example: 8200
        permits: The permits that it holds. Present only for a semaphore. Example: 1
        value: The value that the client attached, if any. Example: "10.0.0.5:80"
        released: Present and true if the client no longer holds the lock, and only its minimum hold
            time keeps the lock unavailable.
    """

    client_id: str
    lock_type: LockType
    fencing_token: int
    expires_in_ms: int | None
    permits: int = 0
    value: str = ""
    released: bool = False


class Granted(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One lock in an `Acquired` reply.

    `first_token` is the token with which the hold began. Conversions do not change it, so a retry
    can use it to check that the same hold still exists.
    """

    lock_name: str
    lock_type: LockType
    fencing_token: int
    first_token: int
    permits: int = 0
    limit: int = 0


class Acquired(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """All requested locks were granted."""

    client_id: str
    locks: tuple[Granted, ...]
    fencing_token: int
    # The time until the first lease expires. It is recomputed for a retry.
    expires_in_ms: int | None = None


class LockBusy(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The lock is unavailable and the request chose not to wait.

    `holders` may be empty, for example during the lock delay that follows an expired lease.
    """

    lock_name: str
    holders: tuple[HolderView, ...] = ()


class TimedOut(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """The request was not granted within its `wait_ms`."""

    lock_name: str


class Deadlock(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Waiting would cause a deadlock.

    `cycle` lists client IDs, starting with the requester. Each client waits for the next, and the
    last waits for the first.
    """

    cycle: tuple[str, ...]


class LeaseLost(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """The hold that a retry or a conversion refers to no longer exists."""

    lost: tuple[str, ...]


class KindMismatch(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """The name is in use with a different `limit`. A limit of 0 means a plain lock."""

    lock_name: str
    limit: int


class AlreadyWaiting(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """The client is already waiting for this lock with a different request."""

    lock_name: str


class RequestReused(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """The request ID was already used for a different request."""

    request_id: str


class Released(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """The lock was released."""

    lock_name: str
    client_id: str


class NotHeld(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """The client does not hold the lock, or holds it with a different fencing token."""

    lock_name: str
    client_id: str


class ReleasedMany(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """The reply to `ReleaseAll` and `ForceRelease`."""

    count: int


class Renewed(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """The reply to `Keepalive`.

    `locks` is the number of renewed leases. If the command listed fencing tokens, `lost` names the
    listed holds that no longer exist. Otherwise it names the holds lost since the client's last
    acquire.
    """

    locks: int
    lost: tuple[str, ...] = ()


class Malformed(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """The command is invalid and had no effect. The API never proposes such a command."""

    problem: str


class TooManyRequests(msgspec.Struct, frozen=True, array_like=True, tag=15, gc=False):
    """The reply cache is full, so the request had no effect."""


class Done(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """The reply to a command that the leader proposes on its own behalf."""


class Restored(msgspec.Struct, frozen=True, array_like=True, tag=16, gc=False):
    """One part of a backup was loaded. No later fencing token is below `min_fencing_token`."""

    min_fencing_token: int


class NotEmpty(msgspec.Struct, frozen=True, array_like=True, tag=17, gc=False):
    """The backup was rejected, because locks are in use or another backup is partly loaded."""

    lock_count: int


class RestoreInProgress(msgspec.Struct, frozen=True, array_like=True, tag=18, gc=False):
    """The command had no effect, because a backup is only partly loaded."""


class Withdrawn(msgspec.Struct, frozen=True, array_like=True, tag=19, gc=False):
    """The reply to an acquire that its client has withdrawn."""


class WithdrawDone(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """The reply to `Withdraw`. `found` is whether the reply cache contained the request."""

    found: bool
    releases: tuple[Released, ...] = ()  # The holds that ended with the request.


class Superseded(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """The request had no effect, because its session has continued with a higher number."""


type Reply = (
    Acquired
    | LockBusy
    | TimedOut
    | Deadlock
    | LeaseLost
    | KindMismatch
    | AlreadyWaiting
    | RequestReused
    | Released
    | NotHeld
    | ReleasedMany
    | Renewed
    | Malformed
    | TooManyRequests
    | Done
    | Restored
    | NotEmpty
    | RestoreInProgress
    | Withdrawn
    | WithdrawDone
    | Superseded
)


class Queued(msgspec.Struct, frozen=True, gc=False):
    """The request is waiting. A later `Resolution` with this ticket will contain its reply."""

    ticket: int


class Resolution(msgspec.Struct, frozen=True, gc=False):
    """The reply to the waiting requests with these tickets, which all belong to one waiter."""

    tickets: tuple[int, ...]
    reply: Reply


class Expired(msgspec.Struct, frozen=True, gc=False):
    """A hold expired. `reaped` is true if the cause was an undelivered grant, not the lease."""

    lock_name: str
    client_id: str
    fencing_token: int
    reaped: bool


class Outcomes(msgspec.Struct):
    """The results of one batch. `replies` has one element per command, in order."""

    replies: list[Reply | Queued]
    resolutions: list[Resolution]
    expired: list[Expired]
