"""Requests as frozen structs, and the commands that they ask for."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from lock_manager.core.locks.commands import (
    Acquire,
    Keepalive,
    LockRequest,
    LockType,
    Release,
    fingerprint,
)
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.http.json_body import decode as decode_json

__all__ = ["decode_json"]

MAX_LOCKS = 64  # in one request
MAX_NAME_BYTES = 256
MAX_WAIT_MS = 86_400_000
Name = Annotated[str, Meta(min_length=1, max_length=MAX_NAME_BYTES)]
Permits = Annotated[int, Meta(ge=1, le=1 << 31)]
Token = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
Ttl = Annotated[int, Meta(ge=1, le=1 << 40)]
Tokens = Annotated[dict[Name, Token], Meta(min_length=1, max_length=1000)]


class LockAsk(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One lock of `POST /acquire`."""

    lock_name: Name
    lock_type: LockType = LockType.EXCLUSIVE
    permits: Permits | None = None
    limit: Permits | None = None


class AcquireBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /acquire: one lock by `lock_name`, or several, all or nothing, by `locks`."""

    client_id: Name
    lock_name: Name | None = None
    lock_type: LockType = LockType.EXCLUSIVE
    permits: Permits | None = None
    limit: Permits | None = None
    locks: Annotated[list[LockAsk], Meta(min_length=1, max_length=MAX_LOCKS)] | None = None
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_WAIT_MS)] = 10_000
    ttl_ms: Ttl | None = None
    request_id: Name | None = None


class ReleaseBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /release."""

    lock_name: Name
    client_id: Name
    fencing_token: Token | None = None
    request_id: Name | None = None


class ReleaseAllBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /release_all."""

    client_id: Name


class KeepaliveBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /keepalive. `fencing_tokens`: what the client believes to hold, by lock name; then the
    answer is about exactly that."""

    client_id: Name
    ttl_ms: Ttl | None = None
    fencing_tokens: Tokens | None = None


class ForceReleaseBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /admin/force_release: from one client, or from every holder."""

    lock_name: Name
    reason: Name
    client_id: Name | None = None


class TransferBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /admin/transfer: to the named node, or to the one that is furthest."""

    target: Name | None = None


class MembersBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /admin/members. The addresses are needed to add a node."""

    action: Literal["add", "remove"]
    id: Name
    raft_addr: Name | None = None
    http_addr: Name | None = None


class RecoverBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /admin/recover: the nodes whose disks are lost for good, and with them the majority."""

    lost: Annotated[list[Name], Meta(min_length=1, max_length=MAX_LOCKS)]


class ConsistencyQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """`stale`: what this node knows, without asking anybody."""

    consistency: Literal["linearizable", "stale"] = "linearizable"


class LocksQuery(ConsistencyQuery, frozen=True, forbid_unknown_fields=True):
    """GET /locks, by name: `after` is the `next` of the page before."""

    after: Annotated[str, Meta(max_length=MAX_NAME_BYTES)] = ""
    most: Annotated[int, Meta(ge=1, le=100_000)] = 10_000


class OverviewQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """GET /overview: locks with `search` in their name or in that of a client there."""

    search: Annotated[str, Meta(max_length=MAX_NAME_BYTES)] = ""
    most: Annotated[int, Meta(ge=1, le=1000)] = 100


class WaitGraphQuery(ConsistencyQuery, frozen=True, forbid_unknown_fields=True):
    """GET /wait-graph: at most so many edges."""

    most: Annotated[int, Meta(ge=1, le=10_000)] = 10_000


class ForwardQuery(msgspec.Struct, frozen=True):
    """`forward`: a node that does not lead asks the leader, instead of saying where it is."""

    forward: bool = False


class ValidateQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """GET /validate."""

    lock_name: Name
    fencing_token: Token


def acquire_command(body: AcquireBody) -> Acquire:
    """Raises ApiError 400 for fields that contradict each other."""
    check_name(body.client_id, "client_id")
    if body.locks is None:
        if body.lock_name is None:
            raise ApiError(400, "Missing field", field="lock_name")
        asks: tuple[LockRequest, ...] = (
            _ask(body.lock_name, body.lock_type, body.permits, body.limit, ""),
        )
    else:
        if body.lock_name is not None:
            raise ApiError(400, "Invalid field", field="locks", detail="Not beside lock_name")
        if body.permits is not None or body.limit is not None:
            field = "limit" if body.permits is None else "permits"
            raise ApiError(400, "Invalid field", field=field, detail="Belongs into locks")
        asks = tuple(
            [
                _ask(one.lock_name, one.lock_type, one.permits, one.limit, f"locks[{i}].")
                for i, one in enumerate(body.locks)
            ]
        )
        if len({ask.lock_name for ask in asks}) < len(asks):
            raise ApiError(400, "Invalid field", field="locks", detail="Names a lock twice")
    request_id = check_name(body.request_id or "", "request_id")
    command = Acquire(body.client_id, asks, body.wait_ms, body.ttl_ms or 0, request_id)
    if not request_id:
        return command
    return msgspec.structs.replace(command, fingerprint=fingerprint(command))


def _ask(
    name: str, lock_type: LockType, permits: int | None, limit: int | None, at: str
) -> LockRequest:
    check_name(name, f"{at}lock_name")
    if lock_type is not LockType.SEMAPHORE:
        if permits is not None or limit is not None:
            field = "limit" if permits is None else "permits"
            raise ApiError(400, "Invalid field", field=at + field, detail="Only for a semaphore")
        return LockRequest(name, lock_type)
    if limit is None:
        raise ApiError(400, "Missing field", field=f"{at}limit")
    if (permits or 1) > limit:
        raise ApiError(400, "Invalid field", field=f"{at}permits", detail="Expected at most limit")
    return LockRequest(name, lock_type, permits or 1, limit)


def release_command(body: ReleaseBody) -> Release:
    check_name(body.lock_name, "lock_name")
    check_name(body.client_id, "client_id")
    request_id = check_name(body.request_id or "", "request_id")
    command = Release(body.client_id, body.lock_name, body.fencing_token or 0, request_id)
    if not request_id:
        return command
    return msgspec.structs.replace(command, fingerprint=fingerprint(command))


def keepalive_command(body: KeepaliveBody) -> Keepalive:
    tokens = body.fencing_tokens or {}
    for lock_name in tokens:
        check_name(lock_name, "fencing_tokens")
    return Keepalive(check_name(body.client_id, "client_id"), body.ttl_ms or 0, tokens)


def check_name(value: str, field: str) -> str:
    """Names are at most 256 *bytes* (msgspec counts characters) and hold no NUL."""
    if len(value) > 64 and len(value.encode()) > MAX_NAME_BYTES:
        raise ApiError(400, "Invalid field", field=field, detail="Expected at most 256 bytes")
    if "\x00" in value:
        raise ApiError(400, "Invalid field", field=field, detail="Expected no NUL")
    return value
