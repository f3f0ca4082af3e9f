"""Translation between cache operations and the messages of the HTTP API."""

import re
import time
from collections.abc import Sequence
from urllib.parse import quote

import msgspec

from mesi_cache.core.records import (
    KEEP_TTL,
    Cas,
    Delete,
    Incr,
    IncrExisting,
    Operation,
    Outcome,
    Write,
)
from mesi_cache.core.step import Found, Missing, Unavailable, WriteResult
from mesi_cache.core.stored_form import HEADER_SAFE_TEXT, UNREADABLE
from mesi_cache.errors import (
    KEY_REUSED,
    ListingUnsupportedError,
    UnsafeKeyError,
    ValueTooLarge,
    WrongService,
    invalid_argument,
    refusal,
)
from mesi_cache.vendor.nodekit.client.messages import Request, Response, Safety, encode_headers
from mesi_cache.vendor.nodekit.exceptions import INVALID_ARGUMENT_STATUSES

# Values of the `error` field that describe the state of a key.
NOT_FOUND = "Key not found"
RESPONSE_FULL = "Answer is full"
CANNOT_READ = "Value cannot be read"
UNSAFE_KEY = "Unsafe key"
CANNOT_CANCEL = "Cannot cancel writes"  # The cluster keeps no backups.
APPLIED = "applied"  # The `status` of a write that was applied before it could be canceled.

_URL_SAFE_KEY = re.compile(r"[A-Za-z0-9._~:/@,-]+")
_BYPASS_PROXY_CACHES = encode_headers({"Cache-Control": "no-cache"})
_MISSING = Missing()


class Row(msgspec.Struct, frozen=True):
    """A node's result for one key or for a whole request.

    `value` is JSON text, and is empty if the key is absent. `definite` is None if the node served
    the request. If the key was unavailable, `definite` is True when the request certainly had no
    effect, and False when it may have been applied. `deleted` is a count for `clear`.
    `limit` is the node's `--max_body_bytes`, if the request exceeded it.
    """

    key: str = ""
    value: msgspec.Raw = msgspec.Raw()
    version: int = 0
    ttl_ms: int | None = None
    deleted: bool | int = False
    results: tuple[Row, ...] = ()
    error: str = ""
    field: str = ""
    detail: str = ""
    reason: str = ""
    definite: bool | None = None
    status: str | int = ""
    next: str | None = None
    limit: int = 0


encode_json = msgspec.json.Encoder().encode
_decode_row = msgspec.json.Decoder(Row).decode


def read_request(key: str) -> Request:
    """Return the request that reads `key`."""
    target = f"/read?key={key if _URL_SAFE_KEY.fullmatch(key) else quote(key, safe='')}"
    return Request("GET", target, Safety.READ, b"", _BYPASS_PROXY_CACHES)


def idempotency_headers(idempotency_key: str | None) -> bytes:
    """Return the headers of a write with an optional idempotency key, if the key is valid."""
    if idempotency_key is None:
        return b""
    if not HEADER_SAFE_TEXT.fullmatch(idempotency_key):
        raise invalid_argument("idempotency_key: expected visible ASCII characters")
    return encode_headers({"Idempotency-Key": idempotency_key})


def cancel_request(write_id: str, keys: Sequence[str]) -> Request:
    """Return the request that cancels the write of `keys` that had the ID `write_id`."""
    body = encode_json({"write_id": write_id, "keys": keys})
    return Request("POST", "/cancel", Safety.IDEMPOTENT, body)


def encode_write(key: str, operation: Operation) -> tuple[str, bytes]:
    """Return the path and the body of the request that applies `operation`."""
    if type(operation) is Write:  # The most frequent operation, for which this is faster.
        ttl_field = b',"ttl_ms":%d' % operation.ttl_ms if operation.ttl_ms else b""
        return "/write", b'{"key":%b,"value":%b%b}' % (encode_json(key), operation.value, ttl_field)
    fields: dict[str, object] = {"key": key}
    match operation:
        case Cas(expected_version, value, ttl_ms):
            path = "/cas"
            fields |= {"expected_version": expected_version, "value": msgspec.Raw(value)}
            if ttl_ms != KEEP_TTL:
                fields["ttl_ms"] = ttl_ms
        case Incr(by, ttl_ms):
            path = "/incr"
            fields |= {"by": by, "ttl_ms": ttl_ms or None}
        case IncrExisting(by):
            path = "/incr"
            fields |= {"by": by, "create": False}
        case Delete():
            path = "/delete"
        case _:
            raise TypeError(f"the HTTP API has no request for {type(operation).__name__}")
    return path, encode_json(fields)


def parse_response(request: Request, response: Response) -> Row:
    """Return the row of a response that reports a result or the state of a key.

    Raises:
        CacheError: The node rejected the request, for example for a missing permission.
    """
    status = response.status
    try:
        row = _decode_row(response.body)
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        row = Row()
    if status < 300 and (row.key or row.results or row.status):
        return row
    if (status == 409 and row.key) or row.error in (NOT_FOUND, KEY_REUSED, CANNOT_CANCEL):
        return row
    if row.field == "write_id":  # `Cluster.send_write` handles this rejection.
        return row
    message = ": ".join(filter(None, (row.error, row.field, row.detail)))
    if status >= 500 and status != 501:
        return Row(definite=bool(row.definite), reason=message or f"HTTP status {status}")
    if not message and status not in INVALID_ARGUMENT_STATUSES:
        raise WrongService(
            f"{response.url} returned HTTP {status}, but not as a cache node would",
            definite=request.safety is Safety.READ or (response.definite and status >= 300),
        )
    body, definite = response.fields(), response.definite
    if row.error == UNSAFE_KEY:  # A batch may have been split, so the node's `field` would mislead.
        raise UnsafeKeyError(status, body | {"field": "key"}, definite=definite)
    if status == 413:
        limit = f"the node's --max_body_bytes={row.limit}" if row.limit else "a proxy's limit"
        detail = (
            f"{len(request.body)} bytes exceed {limit}{f' ({row.detail})' if row.detail else ''}"
        )
        body |= {"error": "Request body too large", "detail": detail}
        raise ValueTooLarge(status, body, definite=definite)
    if status == 501:
        raise ListingUnsupportedError(message)
    raise refusal(status, body, definite=definite)


def to_read_response(row: Row) -> Found | Missing | Unavailable:
    """Convert the result of a read."""
    if row.value:
        expires_ms = 0 if row.ttl_ms is None else int(time.time() * 1000) + row.ttl_ms
        return Found(bytes(row.value), row.version, "", False, expires_ms)
    if row.definite is not None:
        return Unavailable(True, row.reason)
    return Found(UNREADABLE, row.version, "", False) if row.error == CANNOT_READ else _MISSING


def to_write_response(operation: Operation, row: Row) -> WriteResult | Unavailable:
    """Convert the result of a write."""
    if row.definite is not None:
        return Unavailable(row.definite, row.reason)
    if row.error == KEY_REUSED:
        return WriteResult(Outcome("reused", 0))
    if isinstance(operation, Delete):
        return WriteResult(Outcome("done" if row.deleted or row.status == APPLIED else "absent", 0))
    if isinstance(operation, IncrExisting) and row.error == NOT_FOUND:
        return WriteResult(Outcome("absent", 0))
    if isinstance(operation, Incr | IncrExisting):
        value = bytes(row.value) or None
        return WriteResult(Outcome("not_integer" if row.error else "done", row.version, value))
    return WriteResult(Outcome("mismatch" if row.error else "done", row.version))
