"""Handlers for reading, writing, listing and watching keys."""

from __future__ import annotations

import hashlib
import re
import time
from collections.abc import Awaitable, Callable

import msgspec
from aiohttp import web

from secure_store.api import access
from secure_store.api.conditions import IF_MATCH, IF_NONE_MATCH, conditions
from secure_store.api.request import DEGRADED, Answer, Asked, as_json
from secure_store.api.schemas import (
    DeleteBody,
    GetQuery,
    KeyQuery,
    ListQuery,
    SetBody,
    TxnBody,
    TxnOp,
    VersionBody,
    WatchQuery,
    check_ops,
    checked_key,
    checked_prefix,
    compact,
    read_json,
    read_query,
    read_values,
)
from secure_store.api.service import Service
from secure_store.api.watch import LOST, Watcher
from secure_store.core.plan import (
    CheckOp,
    DeleteOp,
    DestroyOp,
    Idempotency,
    Op,
    OperationFailedError,
    PreconditionFailedError,
    SetOp,
    UndeleteOp,
    Write,
    WriteResult,
)
from secure_store.core.policy import Verb
from secure_store.vendor.nodekit.http.errors import ApiError, Headers
from secure_store.vendor.nodekit.http.request import unquote_utf8
from secure_store.vendor.nodekit.system.offload import run_offloaded

IDEMPOTENCY_MS = 24 * 3_600_000
_delete = msgspec.json.Decoder(DeleteBody)
_version = msgspec.json.Decoder(VersionBody)
_encode = msgspec.json.Encoder().encode

_VERBS: dict[str, Verb] = {"set": "write", "delete": "delete", "check": "read"}

# Matches the common read, which needs no percent-decoding or further validation.
_PLAIN_GET = re.compile(r"/get\?key=([A-Za-z0-9/._~:@-]{1,256})")


def not_found() -> ApiError:
    """Build the 404 for a missing key."""
    return ApiError(404, "Key not found")


def get(asked: Asked) -> Answer | Awaitable[Answer]:
    """Read a value. This is a plain function so that the common case needs no coroutine."""
    plain = _PLAIN_GET.fullmatch(asked.target)
    if plain is not None and ".." not in plain[1]:
        key, version = plain[1], None
    else:
        query = read_query(asked, GetQuery)
        key, version = checked_key(query.key), query.version
    asked.key = key
    service = asked.service
    if not service.allows(asked.principal, "read", key):
        access.require(asked, "read", key)
    access.check_read_from(asked)
    if service.has_unconfirmed_writes():
        return _get_settled(asked, key, version)
    return _found(asked, key, version)


async def _get_settled(asked: Asked, key: str, version: int | None) -> Answer:
    await asked.service.wait_until_decided(key)
    return _found(asked, key, version)


def _found(asked: Asked, key: str, wanted: int | None) -> Answer:
    asked.service.metrics.gets += 1
    found = asked.service.read(key, wanted)
    if found is None:
        raise not_found()
    version, text = found
    headers = (("ETag", f'"{version}"'), *asked.reading())
    for condition in conditions(asked, key):
        if condition.holds(version):
            continue
        if condition.negated:
            return Answer(b"", 304, headers)
        raise PreconditionFailedError(version)
    return Answer(b'{"key":%s,"value":%s}' % (_encode(key), text), 200, headers)


async def set_value(asked: Asked) -> Answer:
    """Store a new version of a key."""
    body = await read_values(asked, SetBody)
    key = asked.key = checked_key(body.key)
    text = await run_offloaded(compact, bytes(body.value))
    access.require(asked, "write", key)
    answer = b'{"status":"ok","key":%s,"value":%s}' % (_encode(key), text)
    op = SetOp(key, text, body.expected_version, body.ttl_ms)
    return await write(asked, (op,), lambda _: answer, key=key)


async def delete(asked: Asked) -> Answer:
    """Soft-delete the current version of a key."""
    body = read_json(asked, _delete)
    key = asked.key = checked_key(body.key)
    access.require(asked, "delete", key)
    op = DeleteOp(key, body.expected_version)
    return await write(asked, (op,), lambda _: _encode({"status": "ok", "key": key}), key=key)


async def undelete(asked: Asked) -> Answer:
    """Restore a soft-deleted version."""
    body = read_json(asked, _version)
    key = asked.key = checked_key(body.key)
    access.require(asked, "delete", key)
    op = UndeleteOp(key, body.version)
    return await write(asked, (op,), lambda _: _encode({"status": "ok", "key": key}), key=key)


async def destroy(asked: Asked) -> Answer:
    """Permanently remove a version or a whole key."""
    body = read_json(asked, _version)
    key = asked.key = checked_key(body.key)
    access.require(asked, "delete", key)
    op = DestroyOp(key, body.version)
    return await write(asked, (op,), lambda _: _encode({"status": "ok", "key": key}), key=key)


async def txn(asked: Asked) -> Answer:
    """Perform several operations atomically."""
    body = await read_values(asked, TxnBody)
    ops = await run_offloaded(_txn_ops, asked.body, body)
    asked.key = " ".join(dict.fromkeys(op.key for op in body.ops))
    for op in body.ops:
        access.require(asked, _VERBS[op.op], op.key)

    def render(versions: list[int]) -> bytes:
        return _encode({"status": "ok", "versions": versions})

    return await write(asked, ops, render, numbered=True)


def _txn_ops(text: bytes, body: TxnBody) -> tuple[Op, ...]:
    check_ops(text)
    return tuple(_txn_op(op, i) for i, op in enumerate(body.ops))


def _txn_op(op: TxnOp, index: int) -> Op:
    field = f"ops[{index}]"
    key = checked_key(op.key, f"{field}.key")
    if op.op == "set":
        if op.value is msgspec.UNSET:
            raise ApiError(400, "Missing field", field=f"{field}.value")
        return SetOp(
            key, compact(bytes(op.value), f"{field}.value"), op.expected_version, op.ttl_ms
        )
    if op.value is not msgspec.UNSET or op.ttl_ms is not None:
        raise ApiError(400, "Unknown field", field=f"{field}.value")
    if op.op == "delete":
        return DeleteOp(key, op.expected_version)
    if op.expected_version is None:
        raise ApiError(400, "Missing field", field=f"{field}.expected_version")
    return CheckOp(key, op.expected_version)


async def write(
    asked: Asked,
    ops: tuple[Op, ...],
    render: Callable[[list[int]], bytes],
    *,
    remember: bool = True,
    numbered: bool = False,
    key: str | None = None,
) -> Answer:
    """Call `submit_write`, and respond with the body that `render` returns."""
    written, headers = await decide(
        asked, ops, render, remember=remember, numbered=numbered, key=key
    )
    return Answer(written.body, 200, headers)


async def decide(
    asked: Asked,
    ops: tuple[Op, ...],
    render: Callable[[list[int]], bytes] = lambda _: b"",
    *,
    remember: bool = True,
    numbered: bool = False,
    is_lenient: bool = False,
    key: str | None = None,
) -> tuple[WriteResult, Headers]:
    """Perform an authorized write, and return its result and response headers.

    Args:
        context: The request.
        ops: The operations to perform atomically.
        render: Builds the response body from the version of each operation.
        cache_response: Whether to honor the `Idempotency-Key` header.
        report_index: Whether an error response identifies the failed operation.
        ignore_missing: Whether to skip operations on missing keys or versions.
        key: The key that `If-Match` and `If-None-Match` refer to.
    """
    service = asked.service
    wanted = conditions(asked, key)
    access.require_primary(service)
    again = await _idempotency(asked) if remember else None
    try:
        written = await service.write(
            Write(ops, render, again, access.audited(asked), wanted, is_lenient)
        )
    except OperationFailedError as e:
        e.report_index = numbered
        raise
    if written.audit_seq:
        asked.is_noted = True
    headers = DEGRADED if written.degraded else ()
    if written.replayed:
        headers += (("Idempotent-Replay", "true"),)
    if written.version:
        headers += (("ETag", f'"{written.version}"'),)
    return written, headers


async def _idempotency(asked: Asked) -> Idempotency | None:
    key = asked.headers.get("Idempotency-Key")
    if key is None:
        return None
    if not (0 < len(key) <= 128 and key.isascii() and key.isprintable()):
        raise ApiError(400, "Invalid field", field="Idempotency-Key", detail="1 to 128 characters")
    named = [asked.headers.get(name, "") for name in (IF_MATCH, IF_NONE_MATCH)]
    only_if = "\0".join(named).encode() if any(named) else b""
    path = unquote_utf8(asked.target.partition("?")[0])
    what = hashlib.sha256(path.encode() + b"\0" + asked.body + only_if).digest()
    await asked.service.ensure_bootstrapped()  # The scope hash needs the cluster's token key.
    scope = asked.service.scope_hash(asked.principal, key)
    return Idempotency(scope, what, time.time_ns() // 1_000_000 + IDEMPOTENCY_MS)


async def list_keys(asked: Asked) -> Answer:
    """List the keys under a prefix that the caller may see."""
    query = read_query(asked, ListQuery)
    prefix = asked.key = checked_prefix(query.prefix, "prefix")
    after = asked.service.cursor_key(query.after)
    if after is None:
        after = checked_prefix(query.after, "after")
    access.check_read_from(asked)
    await asked.service.wait_until_decided(prefix, prefix=True)
    listing = asked.service.list_keys(asked.principal, prefix, after, query.limit)
    return as_json(listing, asked.reading())


async def history(asked: Asked) -> Answer:
    """Return the retained versions of a key."""
    query = read_query(asked, KeyQuery)
    key = asked.key = checked_key(query.key)
    access.require(asked, "read", key)
    access.check_read_from(asked)
    await asked.service.wait_until_decided(key)
    versions = asked.service.history(key)
    if versions is None:
        raise not_found()
    return as_json({"key": key, "versions": versions}, asked.reading())


async def watch(asked: Asked, request: web.BaseRequest) -> web.StreamResponse:
    """Stream changes to the keys under a prefix."""
    query = read_query(asked, WatchQuery)
    prefix = asked.key = checked_prefix(query.prefix, "prefix")
    service, principal = asked.service, asked.principal
    service.watches.check_capacity()
    watcher = Watcher(
        prefix,
        lambda key: service.allows(principal, "read", key),
        lambda: service.is_still_valid(principal),
        principal,
    )
    access.note(asked, 200)
    last_id = asked.headers.get("Last-Event-ID", "")
    return await service.watches.serve(
        request, watcher, lambda _: _missed(service, watcher, last_id)
    )


def _missed(service: Service, watcher: Watcher, last_id: str) -> bytes:
    """Return the events that a resuming watcher missed, or the position for a new one."""
    if not last_id:
        return service.watch_position()
    found = service.changes_after(last_id)
    return LOST if found is None else b"".join(watcher.visible(*record) for record in found)
