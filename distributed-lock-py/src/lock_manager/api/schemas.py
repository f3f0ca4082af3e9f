"""Request schemas, and their conversion to state machine commands.

Commands represent an omitted optional field as 0 or as an empty string.
"""

from __future__ import annotations

from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import Meta

from lock_manager.core.locks.commands import (
    Acquire,
    AcquireWithOptions,
    HoldOptions,
    Keepalive,
    LockRequest,
    LockType,
    Release,
    fingerprint,
)
from lock_manager.vendor.nodekit.http import json_body
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.http.request import Request

MAX_LOCKS_PER_REQUEST = 64
MAX_NAME_BYTES = 256
MAX_VALUE_BYTES = 1024
MAX_WAIT_MS = 86_400_000
Name = Annotated[str, Meta(min_length=1, max_length=MAX_NAME_BYTES)]
Permits = Annotated[int, Meta(ge=1, le=1 << 31)]
Token = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
Ttl = Annotated[int, Meta(ge=1, le=1 << 40)]
Tokens = Annotated[dict[Name, Token], Meta(min_length=1, max_length=1000)]
MinToken = Annotated[int, Meta(ge=1, le=1 << 62)]  # The limit leaves room for later tokens.
Value = Annotated[str, Meta(min_length=1, max_length=MAX_VALUE_BYTES)]
Q = TypeVar("Q", bound=msgspec.Struct)


class LockItem(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One element of `locks` in `POST /acquire`."""

    lock_name: Name
    lock_type: LockType = LockType.EXCLUSIVE
    permits: Permits | None = None
    limit: Permits | None = None


class AcquireBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /acquire`.

    Set `lock_name` to acquire one lock, or `locks` to acquire several atomically. Other clients can
    read `value` while the lock is held. The lock stays unavailable for `min_hold_ms` after the
    grant, even if it is released or its lease expires.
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


class ReleaseBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /release`."""

    lock_name: Name
    client_id: Name
    fencing_token: Token | None = None
    request_id: Name | None = None


class ReleaseAllBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /release_all`."""

    client_id: Name


class KeepaliveBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /keepalive`.

    If `fencing_tokens` maps lock names to tokens, only those holds are renewed and checked.
    """

    client_id: Name
    ttl_ms: Ttl | None = None
    fencing_tokens: Tokens | None = None


class ForceReleaseBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/force_release`. Without `client_id`, all holders are released."""

    lock_name: Name
    reason: Name
    client_id: Name | None = None


class TransferBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/transfer`. The default target is the most up-to-date voter."""

    target: Name | None = None


class MembersBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/members`. The addresses are required for `add`."""

    action: Literal["add", "remove"]
    id: Name
    raft_addr: Name | None = None
    http_addr: Name | None = None


class RecoverBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/recover`. `lost` names the permanently lost nodes.

    Later fencing tokens start at the current time in microseconds, or at `min_fencing_token` if
    that is higher.
    """

    lost: Annotated[list[Name], Meta(min_length=1, max_length=MAX_LOCKS_PER_REQUEST)]
    min_fencing_token: MinToken | None = None


class ConsistencyQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The consistency of a read. A `stale` read is served from the node's local state."""

    consistency: Literal["linearizable", "stale"] = "linearizable"


class LocksQuery(ConsistencyQuery, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /locks`.

    `most` is the page size. Set `after` to the `next` value of the previous page.
    """

    after: Annotated[str, Meta(max_length=MAX_NAME_BYTES)] = ""
    most: Annotated[int, Meta(ge=1, le=100_000)] = 10_000


class OverviewQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /overview`. `search` matches lock names and client IDs."""

    search: Annotated[str, Meta(max_length=MAX_NAME_BYTES)] = ""
    most: Annotated[int, Meta(ge=1, le=1000)] = 100


class WaitGraphQuery(ConsistencyQuery, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /wait-graph`. `most` limits the number of edges."""

    most: Annotated[int, Meta(ge=1, le=10_000)] = 10_000


class ForwardQuery(msgspec.Struct, frozen=True):
    """A query option that makes a follower forward the request instead of redirecting it."""

    forward: bool = False


class ValidateQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /validate`."""

    lock_name: Name
    fencing_token: Token


class WatchQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /watch`.

    If `version` is the lock's current version, the request waits up to `wait_ms` for a change.
    """

    lock_name: Name
    version: Annotated[str, Meta(max_length=64)] = ""
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_WAIT_MS)] = 30_000


def parse_query(request: Request, struct: type[Q]) -> Q:
    """Parse the query string into `struct`. Raise `ApiError` (400) if it is invalid."""
    try:
        return msgspec.convert(request.query(), struct, strict=False)
    except msgspec.ValidationError as error:
        raise json_body.field_error(error, struct) from None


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
    if body.value or body.min_hold_ms:
        options = HoldOptions(check_value(body.value or "", "value"), body.min_hold_ms or 0)
        command = AcquireWithOptions(**msgspec.structs.asdict(command), options=options)
    if not request_id:
        return command
    return msgspec.structs.replace(command, fingerprint=fingerprint(command))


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
        raise ApiError(
            400, "Invalid field", field=f"{field_prefix}permits", detail="Must not exceed limit"
        )
    return LockRequest(name, lock_type, permits or 1, limit)


def release_command(body: ReleaseBody) -> Release:
    """Build a `Release` command. Raise `ApiError` (400) if the body is invalid."""
    check_name(body.lock_name, "lock_name")
    check_name(body.client_id, "client_id")
    request_id = check_name(body.request_id or "", "request_id")
    command = Release(body.client_id, body.lock_name, body.fencing_token or 0, request_id)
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
