"""Conversion of the protocol core's responses into HTTP bodies and errors.

In the bodies, `state` is the MESI state (M, E, S or I) of this node's copy of the key.
"""

import time
from typing import Literal

import msgspec

from mesi_cache.core.records import (
    Cancel,
    Cas,
    Claim,
    Delete,
    Incr,
    IncrExisting,
    Operation,
    Outcome,
    Write,
)
from mesi_cache.core.step import Found, Missing, Response, Unavailable, WriteResult
from mesi_cache.core.stored_form import UNREADABLE, UNREADABLE_REASON
from mesi_cache.vendor.nodekit.http.errors import ApiError

BINARY = "application/octet-stream"


class ReadResponse(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of a `GET /read` response.

    Attributes:
        key: The key. Example: "city"
        value: The value. A binary value is an object with base64 text in `$mesi_bytes`.
            Example: "Balikpapan"
        state: The MESI state of this node's copy. `I` means that the value was valid for this
            request but has been overwritten since. Example: "S"
        hit: Whether the value was served from this node's cache.
        source: `cache` for a hit, or `memory` if the key's home was contacted. Example: "cache"
        version: The version of the value. Example: 1
        ttl_ms: The remaining time to live. Absent if the value does not expire. Example: 59000
    """

    key: str
    value: msgspec.Raw
    state: str
    hit: bool
    source: str
    version: int
    ttl_ms: int | None = None


class WriteResponse(msgspec.Struct, frozen=True):
    """The body of a `POST /write`, `/add`, `/cas` or `/incr` response.

    Attributes:
        status: Always `ok`. Example: "ok"
        key: The key. Example: "city"
        value: The stored value. Example: "Balikpapan"
        state: The MESI state of this node's copy. Example: "M"
        version: The new version, which increases with every write. Example: 1
    """

    status: str
    key: str
    value: msgspec.Raw
    state: str
    version: int


class DeleteResponse(msgspec.Struct, frozen=True):
    """The body of a `POST /delete` response.

    Attributes:
        status: Always `ok`. Example: "ok"
        key: The key. Example: "city"
        deleted: Whether the key existed.
    """

    status: str
    key: str
    deleted: bool


class VersionResponse(msgspec.Struct, frozen=True):
    """The body of a `POST /touch` or `PUT /bytes` response.

    Attributes:
        status: Always `ok`. Example: "ok"
        key: The key. Example: "city"
        version: The new version, which increases with every write. Example: 1
    """

    status: str
    key: str
    version: int


class ClearResponse(msgspec.Struct, frozen=True):
    """The body of a `POST /clear` response.

    Attributes:
        status: `partial` if matching keys may remain.
        deleted: The number of keys that this request deleted. Example: 12
        next: The `cursor` for the next request, or null if no key remains. Example: null
    """

    status: Literal["ok", "partial"]
    deleted: int
    next: str | None


class CancelResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of canceling the write of one key.

    Attributes:
        key: The key. Example: "city"
        status: `applied` if the write has changed the key. `canceled` if it has not, and never
            will.
        version: The version that the write created, or 0 for a delete. Example: 1
        value: The sum, if the write was an increment. Example: 1
    """

    key: str
    status: Literal["applied", "canceled"]
    version: int | None = None
    value: int | None = None


class CancelResponse(msgspec.Struct, frozen=True):
    """The body of a `POST /cancel` response.

    Attributes:
        results: One result for each key, in order.
    """

    results: list[CancelResult]


type ResponseBody = ReadResponse | WriteResponse | DeleteResponse


def read_body(key: str, found: Found) -> ReadResponse:
    """Return the response body for a key that has a value, or raise `ApiError`."""
    if found.value == UNREADABLE:
        error = "Value cannot be read"
        raise ApiError(409, error, key=key, version=found.version, detail=UNREADABLE_REASON)
    source = "cache" if found.hit else "memory"
    value = msgspec.Raw(found.value)
    ttl_ms = max(0, found.expires_ms - int(time.time() * 1000)) if found.expires_ms else None
    return ReadResponse(key, value, found.state, found.hit, source, found.version, ttl_ms)


def response_body(key: str, operation: Operation | None, response: Response) -> ResponseBody:
    """Return the body for a read (`operation` is None) or a write, or raise `ApiError`."""
    match response:
        case Found():
            return read_body(key, response)
        case WriteResult():
            if operation is None:
                raise TypeError("received a write result for a read")
            return _build_write_body(key, operation, response)
        case Missing():
            raise ApiError(404, "Key not found")
        case Unavailable():
            raise unavailable(response, key)


def _build_write_body(key: str, operation: Operation, response: WriteResult) -> ResponseBody:
    """Return the body for a write, or raise `ApiError` if the key's state prevented the write."""
    outcome = response.outcome
    if outcome.status == "mismatch":
        raise ApiError(409, "Version mismatch", key=key, version=outcome.version)
    if outcome.status == "reused":
        raise ApiError(422, "Idempotency-Key was used for another request", key=key)
    match operation:
        case IncrExisting() if outcome.status == "absent":
            raise ApiError(404, "Key not found")
        case Delete():
            return DeleteResponse("ok", key, outcome.status == "done")
        case Write(value) | Cas(_, value):
            return WriteResponse("ok", key, msgspec.Raw(value), "M", outcome.version)
        case Incr() | IncrExisting() | Claim() | Cancel():
            if outcome.status == "not_integer" or outcome.value is None:
                error = "Value is not an integer in range"
                raise ApiError(409, error, key=key, version=outcome.version)
            return WriteResponse("ok", key, msgspec.Raw(outcome.value), "M", outcome.version)


def cancel_result(key: str, outcome: Outcome) -> CancelResult:
    """Return the result for the outcome of a `Cancel`."""
    if outcome.status != "done":
        return CancelResult(key, "canceled")
    total = None if outcome.value is None else int(outcome.value)
    return CancelResult(key, "applied", outcome.version, total)


def unavailable(response: Unavailable, key: str) -> ApiError:
    """Return the 503 error for a request that could not be served."""
    return ApiError(
        503,
        "Unavailable",
        headers={"Retry-After": "1"},
        definite=response.definite,
        reason=response.reason,
        key=key,
    )


def batch_item(
    key: str, operation: Operation | None, response: Response
) -> ResponseBody | dict[str, object]:
    """Return one key's result in a batch. An error is returned instead of being raised."""
    try:
        return response_body(key, operation, response)
    except ApiError as error:
        return {"key": key, "error": error.error, **error.details}
