"""The commands that the lock state machine applies.

Each log entry contains one `Batch`, with the commands that arrived while the previous batch was in
flight.

Applying a batch must give the same result on every node, so it never reads a clock, a flag or a
random number. The timestamp and the lock delay are stored in the batch, and IDs and durations are
stored in the commands.
"""

import hashlib
from collections.abc import Iterable
from enum import StrEnum

import msgspec


class LockType(StrEnum):
    """The mode in which a lock is held or requested."""

    EXCLUSIVE = "exclusive"
    SHARED = "shared"
    SEMAPHORE = "semaphore"


class LockRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One lock in an acquire command. `permits` and `limit` are 0 unless it is a semaphore."""

    lock_name: str
    lock_type: LockType = LockType.EXCLUSIVE
    permits: int = 0
    limit: int = 0


class Acquire(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A command to acquire one or more locks atomically.

    Attributes:
        client_id: The client that will hold the locks.
        lock_requests: The locks to acquire.
        wait_ms: How long to wait in the queue. With 0, the command fails instead of waiting.
        ttl_ms: The duration of the lease. With 0, the locks are held until they are released.
        request_id: The idempotency key. If it is empty, retries are not deduplicated.
        fingerprint: A hash of the request, used to detect a reused `request_id`.
    """

    client_id: str
    lock_requests: tuple[LockRequest, ...]
    wait_ms: int = 0
    ttl_ms: int = 0
    request_id: str = ""
    fingerprint: bytes = b""


class HoldOptions(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The optional properties of the holds that an acquire creates.

    Attributes:
        value: A text that other clients can read, such as the holder's address. If it is empty, an
            existing hold keeps its value.
        min_hold_ms: How long after the grant the locks stay unavailable, even if the client
            releases them or its lease expires.
    """

    value: str = ""
    min_hold_ms: int = 0


NO_OPTIONS = HoldOptions()


class AcquireWithOptions(Acquire, frozen=True, tag=9):
    """An `Acquire` with a value or a minimum hold time.

    This is a separate command, because another field in `Acquire` would change the fingerprints of
    stored requests.
    """

    options: HoldOptions = NO_OPTIONS


class CallerAcquire(Acquire, frozen=True, tag=13):
    """An `Acquire` by one of several independent callers that share a client ID.

    Suppose that one thread of a client holds `b`, and another waits for `a`, whose holder then
    requests `b`. The two clients wait for each other, but the first thread will finish. This
    request is therefore a vertex of its own in the wait-for graph. A client ID for each caller
    would need a keepalive for each caller, and would change the IDs that other clients see.

    Attributes:
        options: As in `AcquireWithOptions`, or None if there are none.
        holding: The tokens of the holds that cannot be released while this request waits, by lock
            name. They are not part of the fingerprint, so a retry may omit them.
    """

    options: HoldOptions | None = None
    holding: dict[str, int] = {}


class Withdraw(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """A command to undo an acquire, whether it is waiting, was granted or has yet to arrive."""

    client_id: str
    request_id: str


class Release(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A command to release a lock. A nonzero `fencing_token` must match the holder's token.

    `request_id` and `fingerprint` deduplicate retries, as in `Acquire`.
    """

    client_id: str
    lock_name: str
    fencing_token: int = 0
    request_id: str = ""
    fingerprint: bytes = b""


class Revoke(Release, frozen=True, tag=12):
    """A `Release` that does not come from the holder, whose keepalives must report the loss."""


class ReleaseAll(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A command to release all locks of a client.

    Waiting requests are not canceled, because they end when their connections close.
    """

    client_id: str


class Keepalive(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """A command to renew a client's leases.

    Attributes:
        client_id: The client whose leases are renewed.
        ttl_ms: The new duration. With 0, each lease keeps its own duration.
        fencing_tokens: The tokens of the locks that the client expects to hold, by lock name. If
            given, only these locks are renewed. Any that the client no longer holds are reported as
            lost, however long ago that happened.
    """

    client_id: str
    ttl_ms: int = 0
    fencing_tokens: dict[str, int] = {}


class Cancel(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """A command to cancel a waiting request whose client has disconnected."""

    ticket: int  # The number that the request received in its `Queued` reply.


class Undelivered(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """A report that a response with a grant was never sent.

    The leader proposes at most one of these for the original response, and at most one for each
    retry that received the same grant.

    A hold must never be taken from a client that may have received the grant. The leader therefore
    reports only a response whose connection closed before it was written. A response that was
    written counts as delivered even if its connection then times out, and so does one that a dead
    leader may have written. A waiter that was queued under a previous leader has no connection, so
    its grant starts with no delivery.

    Leaders up to release 0.7.0 also report a written response whose connection timed out. The state
    machine cannot distinguish those reports, and applies them like any other.
    """

    client_id: str
    fencing_tokens: dict[str, int]  # The tokens in the unsent response, by lock name.


class ForceRelease(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """An operator's command to release a lock from one client.

    If `client_id` is empty, all holders are released.
    """

    lock_name: str
    reason: str
    client_id: str = ""


class LeaderStarted(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """A command in the first batch of each term. It marks all existing waiters as disconnected."""


class EnableSessions(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """A command that permanently switches the reply cache to `SESSION_RULES`.

    Numbered request IDs then use sessions, and a full cache no longer prevents releasing a lock.

    Only the logs of earlier releases contain this command. A leader proposes `EnableGrantCounts`.
    """


class EnableGrantCounts(EnableSessions, frozen=True, tag=16):
    """A command that permanently switches to `GRANT_COUNT_RULES`, which include sessions.

    Each hold then counts the requests that were granted it, and `Withdraw` undoes only one of them.
    A new leader proposes it unless it has been applied. Peers that cannot read it are rejected.
    """


class RaiseTokens(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """A command that makes all later fencing tokens higher than `token_floor`.

    If it is the first command of its batch, it also applies to the waiters that are granted a lock
    when the batch advances cluster time.
    """

    token_floor: int


class RestoredHold(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One hold in a `Restore` command. Its lease and its minimum hold time start again."""

    client_id: str
    request: LockRequest
    fencing_token: int
    ttl_ms: int = 0
    options: HoldOptions = NO_OPTIONS
    is_released: bool = False  # Whether only the minimum hold time keeps the lock unavailable.


class Restore(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """A command to load one part of a backup.

    Attributes:
        backup_id: Identifies the backup, so that the parts of different backups are never mixed.
        token_floor: All later fencing tokens are higher than this number.
        holds: The holds in this part.
        is_last: Whether this part completes the backup. Until then, clients are rejected.
        request_id: The idempotency key. If it is empty, retries are not deduplicated.
    """

    backup_id: str
    token_floor: int
    holds: tuple[RestoredHold, ...]
    is_last: bool = True
    request_id: str = ""


type Command = (
    Acquire
    | AcquireWithOptions
    | CallerAcquire
    | Withdraw
    | Release
    | Revoke
    | ReleaseAll
    | Keepalive
    | Cancel
    | Undelivered
    | ForceRelease
    | LeaderStarted
    | EnableSessions
    | EnableGrantCounts
    | RaiseTokens
    | Restore
)


RULES_VERSION = 6
"""The newest version of the state machine's behavior.

The leader records this version in each batch. Replaying an old log must produce the same state, and
a member of the previous release ignores a batch's version if it is higher than its own. A change in
the behavior of an existing command must therefore depend on a new command that enables it.

`COMMAND_RULES` lists the commands that each version added. Since version 3, the
`DATA_LOSS_COMMANDS` also make the keepalives of unknown clients fail.
"""
BASE_RULES_VERSION = 1  # The version of a new state machine, and the first snapshot format.
SESSION_RULES = 5
GRANT_COUNT_RULES = 6
COMMAND_RULES: dict[type[Command], int] = {
    AcquireWithOptions: 2,
    RaiseTokens: 2,
    Restore: 2,
    Revoke: 3,
    CallerAcquire: 4,
    Withdraw: 4,
    EnableSessions: SESSION_RULES,
    EnableGrantCounts: GRANT_COUNT_RULES,
}
DATA_LOSS_COMMANDS = (RaiseTokens, Restore)
DATA_LOSS_RULES = 3


class Batch(msgspec.Struct, frozen=True, array_like=True):
    """The payload of one log entry. An empty batch only advances cluster time."""

    at_ms: int  # The leader's cluster time. An earlier value does not move time backward.
    commands: list[Command] = []
    lock_delay_ms: int = 0  # How long a lock is unavailable if its lease expires in this batch.
    rules: int = 0  # See RULES_VERSION. Batches from the first release have 0.


_decoder = msgspec.msgpack.Decoder(Batch)


def encode_batch(batch: Batch) -> bytes:
    """Encode a batch as the payload of a log entry."""
    return msgspec.msgpack.encode(batch)


def decode_batch(payload: bytes) -> Batch:
    """Decode the payload of a log entry. Raise `msgspec.DecodeError` if it is not a batch."""
    return _decoder.decode(payload)


def highest_token_floor(payloads: Iterable[bytes]) -> int:
    """Return the highest number to which these encoded batches raise the fencing tokens, or 0."""
    floors = (
        command.token_floor
        for payload in payloads
        for command in decode_batch(payload).commands
        if isinstance(command, RaiseTokens | Restore)
    )
    return max(floors, default=0)


def validation_error(lock_requests: tuple[LockRequest, ...]) -> str:
    """Return a description of what is invalid in the requests, or an empty string."""
    if (
        len(lock_requests) == 1
        and lock_requests[0].lock_type is not LockType.SEMAPHORE
        and not lock_requests[0].limit
    ):
        return ""
    names = {request.lock_name for request in lock_requests}
    if not names or len(names) < len(lock_requests):
        return "each lock must be requested exactly once"
    for request in lock_requests:
        if request.lock_type is LockType.SEMAPHORE:
            is_valid = 0 < request.permits <= request.limit
        else:
            is_valid = request.limit <= 0
        if not is_valid:
            return "permits and limit are not valid for the lock type"
    return ""


def fingerprint(command: Acquire | Release) -> bytes:
    """Return a short hash of a command.

    Eight bytes are enough, because hashes are compared only between requests with the same ID.
    """
    return hashlib.blake2b(msgspec.msgpack.encode(command), digest_size=8).digest()
