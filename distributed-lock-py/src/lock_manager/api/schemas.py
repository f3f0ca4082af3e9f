"""Request schemas, and their conversion to state machine commands.

Commands represent an omitted optional field as 0 or as an empty string.
"""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from lock_manager.core.locks.commands import (
    Acquire,
    AcquireWithOptions,
    CallerAcquire,
    HoldOptions,
    Keepalive,
    LockRequest,
    LockType,
    Release,
    Revoke,
    fingerprint,
)
from lock_manager.vendor.nodekit.http.errors import ApiError

MAX_LOCKS_PER_REQUEST = 64
MAX_NAME_BYTES = 256
MAX_VALUE_BYTES = 1024
MAX_WAIT_MS = 86_400_000
type Name = Annotated[str, Meta(min_length=1, max_length=MAX_NAME_BYTES)]
type Permits = Annotated[int, Meta(ge=1, le=1 << 31)]
type Token = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
type Ttl = Annotated[int, Meta(ge=1, le=1 << 40)]
type Tokens = Annotated[dict[Name, Token], Meta(min_length=1, max_length=1000)]
type MinToken = Annotated[int, Meta(ge=1, le=1 << 62)]  # The limit leaves room for later tokens.
type Value = Annotated[str, Meta(min_length=1, max_length=MAX_VALUE_BYTES)]


class LockItem(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One element of `locks` in `POST /acquire`.

    Attributes:
        lock_name: The name of the lock. Example: "jobs"
        lock_type: The mode in which to hold the lock.
        permits: For a semaphore, the number of permits to take. The default is 1. Example: 1
        limit: For a semaphore, its total number of permits. Example: 3
    """

    lock_name: Name
    lock_type: LockType = LockType.EXCLUSIVE
    permits: Permits | None = None
    limit: Permits | None = None


class AcquireBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /acquire`. It must contain either `lock_name` or `locks`.

    Attributes:
        client_id: Callers that share a `client_id` do not exclude each other, because the ID is the
            holder. Use a new ID for each unit of work. Example: "job-7f3a"
        lock_name: The name of the lock. Example: "jobs"
        lock_type: The mode in which to hold the lock.
        permits: For a semaphore, the number of permits to take. The default is 1. Example: 1
        limit: For a semaphore, its total number of permits. Example: 3
        locks: Several locks to acquire atomically, with one fencing token.
        wait_ms: How long to wait if the lock is not available. With 0, fail immediately. Example:
            5000
        ttl_ms: The duration of the lease. Without it, the lock is held until it is released. If
            hundreds of thousands of leases expire together, their waiters may be served seconds
            late. Example: 10000
        request_id: An idempotency key. For 10 minutes, a retry with the same key receives the
            original response. Example: "request-1"
        value: A text of up to 1,024 bytes that other clients can read while the lock is held.
            Example: "10.0.0.5:80"
        min_hold_ms: How long after the grant the lock stays unavailable, even if it is released or
            its lease expires. Example: 60000
        holding: The tokens of the locks that the caller keeps while it waits, by lock name. By
            default, and for a conversion, deadlock detection assumes that it keeps all locks of the
            client. A library that serializes its own callers under one ID must send this field,
            even as `{}`, or else their waits can be reported as deadlocks. Example:
            {"accounts": 41}
    """

    client_id: Name
    lock_name: Name | None = None
    lock_type: LockType = LockType.EXCLUSIVE
    permits: Permits | None = None
    limit: Permits | None = None
    locks: (
        Annotated[list[LockItem], Meta(min_length=1, max_length=MAX_LOCKS_PER_REQUEST)] | None
    ) = None
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_WAIT_MS)] = 10_000
    ttl_ms: Ttl | None = None
    request_id: Name | None = None
    value: Value | None = None
    min_hold_ms: Ttl | None = None
    holding: Annotated[dict[Name, Token], Meta(max_length=1000)] | None = None


class WithdrawBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /withdraw`.

    Attributes:
        client_id: The client that sent the acquire. Example: "job-7f3a"
        request_id: The `request_id` of the acquire. Example: "request-3"
    """

    client_id: Name
    request_id: Name


class ReleaseBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /release`.

    Attributes:
        lock_name: The name of the lock. Example: "jobs"
        client_id: The client that holds the lock. Example: "job-7f3a"
        fencing_token: The token of the hold. It keeps a delayed request from releasing a newer
            hold. Example: 42
        request_id: An idempotency key. For 10 minutes, a retry with the same key receives the
            original response. Example: "request-2"
        revoke: Whether the request comes from someone other than the holder, such as an operator.
            The holder's keepalives then report the lock as lost.
    """

    lock_name: Name
    client_id: Name
    fencing_token: Token | None = None
    request_id: Name | None = None
    revoke: bool = False


class ReleaseAllBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /release_all`.

    Attributes:
        client_id: The client whose locks are released. Example: "job-7f3a"
    """

    client_id: Name


class KeepaliveBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /keepalive`.

    Attributes:
        client_id: The client whose leases are renewed. Example: "job-7f3a"
        ttl_ms: The new duration of the leases. By default, each keeps its own. Example: 10000
        fencing_tokens: The tokens by lock name. If given, only these holds are renewed and checked,
            and every loss is reported, whatever its cause and age. Example: {"jobs": 42}
    """

    client_id: Name
    ttl_ms: Ttl | None = None
    fencing_tokens: Tokens | None = None


class ForceReleaseBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/force_release`.

    Attributes:
        lock_name: The name of the lock. Example: "jobs"
        reason: The reason, which the leader logs. Example: "its host is down"
        client_id: The holder to release. By default, all holders are released. Example: "job-7f3a"
    """

    lock_name: Name
    reason: Name
    client_id: Name | None = None


class TransferBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/transfer`.

    Attributes:
        target: The ID of the next leader. The default is the most up-to-date voter. Example:
            "node2"
    """

    target: Name | None = None


class MembersBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/members`.

    Attributes:
        action: The change to make.
        id: The ID of the node. Example: "node4"
        raft_addr: The address at which other nodes reach it. Required for `add`. Example:
            "127.0.0.1:7003"
        http_addr: The address at which clients reach it. Required for `add`. Example:
            "127.0.0.1:8003"
        force: Whether to remove a node even if the available nodes then lack a majority.
    """

    action: Literal["add", "remove"]
    id: Name
    raft_addr: Name | None = None
    http_addr: Name | None = None
    force: bool = False


class RecoverBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/recover`.

    Attributes:
        lost: The IDs of the permanently lost nodes. Example: ["node2", "node3"]
        min_fencing_token: The lowest token to issue from now on. It is needed only if a node's
            clock is or was wrong. The default is the Unix time in microseconds. Example:
            1798279235373045
    """

    lost: Annotated[list[Name], Meta(min_length=1, max_length=MAX_LOCKS_PER_REQUEST)]
    min_fencing_token: MinToken | None = None


class RaiseTokensBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/raise_tokens`.

    Attributes:
        min_fencing_token: The lowest token to issue from now on. It is needed only if a node's
            clock is or was wrong. The default is the Unix time in microseconds. Example:
            1798279235373045
    """

    min_fencing_token: MinToken | None = None


class ConsistencyQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of a read.

    Attributes:
        consistency: With `stale`, any node responds from its local state, which may be out of date.
    """

    consistency: Literal["linearizable", "stale"] = "linearizable"


class LocksQuery(ConsistencyQuery, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /locks`.

    Attributes:
        after: List only the names that sort after this one. Use `next` from the previous page.
            Example: "a"
        most: The size of the page. Example: 100
    """

    after: Annotated[str, Meta(max_length=MAX_NAME_BYTES)] = ""
    most: Annotated[int, Meta(ge=1, le=100_000)] = 10_000


class OverviewQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /overview`.

    Attributes:
        search: List only the locks whose name, holder or waiter contains this text. Example: "job"
        most: The maximum number of locks. Example: 100
    """

    search: Annotated[str, Meta(max_length=MAX_NAME_BYTES)] = ""
    most: Annotated[int, Meta(ge=1, le=1000)] = 100


class WaitGraphQuery(ConsistencyQuery, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /wait-graph`.

    Attributes:
        most: The maximum number of edges. Example: 100
    """

    most: Annotated[int, Meta(ge=1, le=10_000)] = 10_000


class ForwardQuery(msgspec.Struct, frozen=True):
    """The query of `POST /admin/force_release`.

    Attributes:
        forward: Whether a follower forwards the request to the leader instead of redirecting it.
    """

    forward: bool = False


class ValidateQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /validate`.

    Attributes:
        lock_name: The name of the lock. Example: "jobs"
        fencing_token: The token to check. Example: 42
    """

    lock_name: Name
    fencing_token: Token


class WatchQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /watch`.

    Attributes:
        lock_name: The name of the lock. Example: "jobs"
        version: The `version` of the previous response. Without it, the response is immediate.
            Example: "9f2c41d07be3a6558c01d4e7"
        wait_ms: How long to wait for the version to change. Example: 30000
    """

    lock_name: Name
    version: Annotated[str, Meta(max_length=64)] = ""
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_WAIT_MS)] = 30_000


def acquire_command(body: AcquireBody) -> Acquire:
    """Build an `Acquire` command. Raise `ApiError` (400) if the body is invalid."""
    check_name(body.client_id, "client_id")
    if body.locks is None:
        if body.lock_name is None:
            raise ApiError(400, "Missing field", field="lock_name")
        lock_requests: tuple[LockRequest, ...] = (
            _build_lock_request(body.lock_name, body.lock_type, body.permits, body.limit, ""),
        )
    else:
        if body.lock_name is not None:
            raise ApiError(
                400,
                "Invalid field",
                field="locks",
                detail="Cannot be combined with lock_name",
            )
        if body.permits is not None or body.limit is not None:
            field = "limit" if body.permits is None else "permits"
            raise ApiError(
                400,
                "Invalid field",
                field=field,
                detail="Must be set on the elements of locks",
            )
        lock_requests = tuple(
            [
                _build_lock_request(
                    item.lock_name, item.lock_type, item.permits, item.limit, f"locks[{i}]."
                )
                for i, item in enumerate(body.locks)
            ]
        )
        if len({request.lock_name for request in lock_requests}) < len(lock_requests):
            raise ApiError(
                400,
                "Invalid field",
                field="locks",
                detail="Must not contain the same lock twice",
            )
    request_id = check_name(body.request_id or "", "request_id")
    command = Acquire(body.client_id, lock_requests, body.wait_ms, body.ttl_ms or 0, request_id)
    options = None
    if body.value or body.min_hold_ms:
        options = HoldOptions(check_value(body.value or "", "value"), body.min_hold_ms or 0)
        command = AcquireWithOptions(**msgspec.structs.asdict(command), options=options)
    digest = fingerprint(command) if request_id else b""
    if body.holding is None:
        return msgspec.structs.replace(command, fingerprint=digest)
    return CallerAcquire(
        body.client_id,
        lock_requests,
        body.wait_ms,
        command.ttl_ms,
        request_id,
        digest,
        options,
        body.holding,
    )


def _build_lock_request(
    name: str, lock_type: LockType, permits: int | None, limit: int | None, field_prefix: str
) -> LockRequest:
    """Validate and convert one lock. `field_prefix` locates the lock's fields in errors."""
    check_name(name, f"{field_prefix}lock_name")
    if lock_type is not LockType.SEMAPHORE:
        if permits is not None or limit is not None:
            field = "limit" if permits is None else "permits"
            raise ApiError(
                400,
                "Invalid field",
                field=field_prefix + field,
                detail="Allowed only for a semaphore",
            )
        return LockRequest(name, lock_type)
    if limit is None:
        raise ApiError(400, "Missing field", field=f"{field_prefix}limit")
    if (permits or 1) > limit:
        detail = f"Must not exceed limit ({limit}), got {permits}"
        raise ApiError(400, "Invalid field", field=f"{field_prefix}permits", detail=detail)
    return LockRequest(name, lock_type, permits or 1, limit)


def release_command(body: ReleaseBody) -> Release:
    """Build a `Release` command. Raise `ApiError` (400) if the body is invalid."""
    check_name(body.lock_name, "lock_name")
    check_name(body.client_id, "client_id")
    request_id = check_name(body.request_id or "", "request_id")
    command_type = Revoke if body.revoke else Release
    command = command_type(body.client_id, body.lock_name, body.fencing_token or 0, request_id)
    if not request_id:
        return command
    return msgspec.structs.replace(command, fingerprint=fingerprint(command))


def keepalive_command(body: KeepaliveBody) -> Keepalive:
    """Build a `Keepalive` command. Raise `ApiError` (400) if the body is invalid."""
    tokens = body.fencing_tokens or {}
    for lock_name in tokens:
        check_name(lock_name, "fencing_tokens")
    return Keepalive(check_name(body.client_id, "client_id"), body.ttl_ms or 0, tokens)


def check_value(value: str, field: str) -> str:
    """Return the value of a hold, or raise `ApiError` (400) if it has too many bytes."""
    if len(value.encode()) > MAX_VALUE_BYTES:
        detail = f"Expected at most {MAX_VALUE_BYTES} bytes"
        raise ApiError(400, "Invalid field", field=field, detail=detail)
    return value


def check_name(value: str, field: str) -> str:
    """Return `value`, or raise `ApiError` (400) if it is too long or contains NUL.

    The limit is in bytes, so it is stricter than the schema's limit, which counts characters.
    """
    # A character takes at most four bytes, so a short name does not need to be encoded.
    if len(value) > MAX_NAME_BYTES // 4 and len(value.encode()) > MAX_NAME_BYTES:
        raise ApiError(400, "Invalid field", field=field, detail="Expected at most 256 bytes")
    if "\x00" in value:
        raise ApiError(400, "Invalid field", field=field, detail="Must not contain NUL characters")
    return value
