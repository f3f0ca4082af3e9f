"""Handlers for reading, writing and listing keys.

After a restart, a read waits until earlier writes to its key are decided, because it could
otherwise return older data.

Vault's API cannot express a key with an empty or `.` segment. That API, the dashboard and the
command do not create such keys. `POST /set` does, because existing programs use keys such as
`/app/db`.

A value with many elements is parsed in a separate process, because it would block the event loop
for up to 300 ms.
"""

import hashlib
import re
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from secure_store.api.keys import large_values
from secure_store.api.keys.conditions import IF_MATCH, IF_NONE_MATCH, parse_conditions
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import (
    DEGRADED,
    RequestContext,
    Response,
    encode_json,
    json_response,
)
from secure_store.api.schemas import (
    DeleteBody,
    GetQuery,
    KeyQuery,
    ListQuery,
    SetBody,
    TxnBody,
    TxnOp,
    VersionBody,
    compact,
    read_json,
    read_large_json,
    reject_duplicate_op_keys,
    validate_key,
    validate_prefix,
)
from secure_store.core.access.policy import Verb
from secure_store.core.keyspace.idempotency import strip_value
from secure_store.core.keyspace.large_values import MANIFEST_MARK
from secure_store.core.keyspace.plan import (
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
from secure_store.node.node import StoreNode
from secure_store.vendor.nodekit.http.errors import ApiError, Headers
from secure_store.vendor.nodekit.http.json_body import convert_query
from secure_store.vendor.nodekit.http.request import unquote_utf8
from secure_store.vendor.nodekit.sessions import parse_key
from secure_store.vendor.nodekit.system.offload import run_offloaded

IDEMPOTENCY_TTL_MS = 24 * 3_600_000
MAX_IDEMPOTENCY_KEY_CHARACTERS = 128
MAX_WRITE_ATTEMPTS = 16

_VALUE_TEMPLATE = b'{"key":%s,"value":%s}'
_VERBS: dict[str, Verb] = {"set": "write", "delete": "delete", "check": "read"}

# Matches the common read, which needs no percent-decoding or further validation.
_SIMPLE_GET = re.compile(r"/get\?key=([A-Za-z0-9/._~:@-]{1,256})")


def not_found() -> ApiError:
    """Build the 404 for a missing key."""
    return ApiError(404, "Key not found")


def get(context: RequestContext) -> Response | Awaitable[Response]:
    """Read a value. This is a plain function so that the common case needs no coroutine."""
    match = _SIMPLE_GET.fullmatch(context.target)
    if match is not None and ".." not in match[1]:
        key, version = match[1], None
    else:
        query = convert_query(context.query(), GetQuery)
        key, version = validate_key(query.key), query.version
    context.key = key
    node = context.node
    access.require(context, "read", key)
    access.check_read_from(context)
    if node.reader.has_unconfirmed_writes():
        return _get_when_decided(context, key, version)
    return _read_value(context, key, version)


async def _get_when_decided(context: RequestContext, key: str, version: int | None) -> Response:
    await context.node.reader.wait_until_decided(key)
    response = _read_value(context, key, version)
    return response if isinstance(response, Response) else await response


def _read_value(
    context: RequestContext, key: str, requested_version: int | None
) -> Response | Awaitable[Response]:
    context.node.metrics.gets += 1
    stored = context.node.reader.read(key, requested_version)
    if stored is None:
        raise not_found()
    version, text = stored
    headers = (("ETag", f'"{version}"'), *context.read_headers())
    for condition in parse_conditions(context, key):
        if condition.holds(version):
            continue
        if condition.negated:
            return Response(b"", 304, headers)
        raise PreconditionFailedError(version)
    if text.startswith(MANIFEST_MARK):
        context.value_read = key, version, text  # Only a large value waits after it was read.
        return _read_large_value(context.node, key, text, headers)
    return Response(_VALUE_TEMPLATE % (encode_json(key), text), 200, headers)


async def _read_large_value(
    node: StoreNode, key: str, manifest: bytes, headers: Headers
) -> Response:
    text = await large_values.resolve(node, manifest)
    return Response(_VALUE_TEMPLATE % (encode_json(key), text), 200, headers)


async def set_value(context: RequestContext) -> Response:
    """Store a new version of a key."""
    body = await read_large_json(context, SetBody)
    key = context.key = validate_key(body.key)
    text = await run_offloaded(compact, bytes(body.value))
    access.require(context, "write", key)
    response_body = b'{"status":"ok","key":%s,"value":%s}' % (encode_json(key), text)
    op = SetOp(key, text, body.expected_version, body.ttl_ms)
    cached_body = strip_value(response_body)  # A retry gets the value from its own request.
    _, headers = await submit_write(context, (op,), lambda _: cached_body, key=key)
    return Response(response_body, 200, headers)


async def delete(context: RequestContext) -> Response:
    """Soft-delete the current version of a key."""
    body = read_json(context, DeleteBody)
    key = context.key = validate_key(body.key)
    access.require(context, "delete", key)
    op = DeleteOp(key, body.expected_version)
    return await write(context, (op,), lambda _: encode_json({"status": "ok", "key": key}), key=key)


async def undelete(context: RequestContext) -> Response:
    """Restore a soft-deleted version."""
    body = read_json(context, VersionBody)
    key = context.key = validate_key(body.key)
    access.require(context, "delete", key)
    op = UndeleteOp(key, body.version)
    return await write(context, (op,), lambda _: encode_json({"status": "ok", "key": key}), key=key)


async def destroy(context: RequestContext) -> Response:
    """Permanently remove a version or a whole key."""
    body = read_json(context, VersionBody)
    key = context.key = validate_key(body.key)
    access.require(context, "destroy", key)
    op = DestroyOp(key, body.version)
    return await write(context, (op,), lambda _: encode_json({"status": "ok", "key": key}), key=key)


async def txn(context: RequestContext) -> Response:
    """Perform several operations atomically."""
    body = await read_large_json(context, TxnBody)
    if not body.ops:
        if _read_idempotency_key(context) is None:
            detail = "Expected `array` of length >= 1"
            raise ApiError(400, "Invalid field", field="ops", detail=detail)
        access.require_writer(context)  # A reader must not fill the table of idempotency keys.
    ops = await run_offloaded(_parse_txn_ops, context.body, body)
    context.key = " ".join(dict.fromkeys(op.key for op in body.ops))
    for op in body.ops:
        access.require(context, _VERBS[op.op], op.key)

    def render(versions: list[int]) -> bytes:
        return encode_json({"status": "ok", "versions": versions})

    return await write(context, ops, render, report_index=True)


def _parse_txn_ops(text: bytes, body: TxnBody) -> tuple[Op, ...]:
    reject_duplicate_op_keys(text)
    return tuple(_parse_txn_op(op, i) for i, op in enumerate(body.ops))


def _parse_txn_op(op: TxnOp, index: int) -> Op:
    field = f"ops[{index}]"
    key = validate_key(op.key, f"{field}.key")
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
    context: RequestContext,
    ops: tuple[Op, ...],
    render: Callable[[list[int]], bytes],
    *,
    report_index: bool = False,
    key: str | None = None,
) -> Response:
    """Call `submit_write`, and respond with the body that `render` returns."""
    result, headers = await submit_write(context, ops, render, report_index=report_index, key=key)
    return Response(result.body, 200, headers)


async def submit_write(
    context: RequestContext,
    ops: tuple[Op, ...],
    render: Callable[[list[int]], bytes] = lambda _: b"",
    *,
    cache_response: bool = True,
    report_index: bool = False,
    ignore_missing: bool = False,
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
    node = context.node
    conditions = parse_conditions(context, key)
    access.require_primary(node)
    idempotency = None
    if cache_response and (idempotency_key := _read_idempotency_key(context)):
        if node.view.token_key is None:  # The scope hash needs that key.
            await node.writes.ensure_bootstrapped()
        idempotency = _build_idempotency(context, idempotency_key, has_conditions=bool(conditions))
    try:
        result = await node.writes.write(
            Write(
                ops,
                render,
                idempotency,
                access.build_audit_info(context),
                conditions,
                ignore_missing,
                authorize=lambda: access.reauthorize(context, at_head=True),
            )
        )
    except OperationFailedError as e:
        e.report_index = report_index
        raise
    if result.audit_seq:
        context.is_audited = True
    headers = DEGRADED if result.degraded else ()
    if result.replayed:
        headers += (("Idempotent-Replay", "true"),)
    if result.version:
        headers += (("ETag", f'"{result.version}"'),)
    return result, headers


async def retry_conditional_write[T](
    attempt: Callable[[], Awaitable[T]], contention_error: str
) -> T:
    """Run `attempt`, and repeat it if its write fails because the data that it read has changed.

    Raises:
        ApiError: Status 503 with `contention_error`, if all attempts have failed.
    """
    for _ in range(MAX_WRITE_ATTEMPTS):
        try:
            return await attempt()
        except OperationFailedError:
            continue
    raise ApiError(503, contention_error, definite=True)


def _read_idempotency_key(context: RequestContext) -> str | None:
    key = context.headers.get("Idempotency-Key")
    if key is not None and not (
        0 < len(key) <= MAX_IDEMPOTENCY_KEY_CHARACTERS and key.isascii() and key.isprintable()
    ):
        raise ApiError(
            400,
            "Invalid field",
            field="Idempotency-Key",
            detail=f"1 to {MAX_IDEMPOTENCY_KEY_CHARACTERS} characters",
        )
    return key


def _build_idempotency(context: RequestContext, key: str, *, has_conditions: bool) -> Idempotency:
    node, condition_bytes = context.node, b""
    if has_conditions:
        headers = [context.headers.get(name, "") for name in (IF_MATCH, IF_NONE_MATCH)]
        condition_bytes = "\0".join(headers).encode()
    path = unquote_utf8(context.target.partition("?")[0])
    request_hash = hashlib.sha256(path.encode() + b"\0" + context.body + condition_bytes).digest()
    expires_ms = node.clock.now_ms() + IDEMPOTENCY_TTL_MS
    hasher, principal_name = node.authenticator.scope_hasher(), context.principal.name
    scope_hashes = partial(hasher.hash, principal_name, key)
    if (numbered := parse_key(key)) is None:
        name, number = scope_hashes().grouped, 0
    else:
        name, number = hasher.hash_session(principal_name, numbered[0]), numbered[1]
    return Idempotency(name, request_hash, expires_ms, scope_hashes, number, context.action)


async def list_keys(context: RequestContext) -> Response:
    """List the keys under a prefix that the caller may see."""
    query = convert_query(context.query(), ListQuery)
    prefix = context.key = validate_prefix(query.prefix, "prefix")
    after = context.node.reader.cursor_key(query.after)
    if after is None:
        after = validate_prefix(query.after, "after")
    access.check_read_from(context)
    await context.node.reader.wait_until_decided(prefix, prefix=True)
    listing = context.node.reader.list_keys(context.principal, prefix, after, query.limit)
    return json_response(listing, context.read_headers())


async def history(context: RequestContext) -> Response:
    """Return the retained versions of a key."""
    query = convert_query(context.query(), KeyQuery)
    key = context.key = validate_key(query.key)
    access.require(context, "read", key)
    access.check_read_from(context)
    await context.node.reader.wait_until_decided(key)
    versions = context.node.reader.history(key)
    if versions is None:
        raise not_found()
    body: dict[str, object] = {"key": key, "versions": versions}
    state = context.node.view.state(key)
    if state is not None and state.settings is not None and state.settings.ttl_ms:
        body["default_ttl_ms"] = state.settings.ttl_ms
    return json_response(body, context.read_headers())
