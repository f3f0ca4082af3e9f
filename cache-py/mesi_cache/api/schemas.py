"""Request schemas and their validation. Invalid input raises a 400 that names the field."""

import re
from collections.abc import Mapping
from functools import cache
from typing import Annotated, cast

import msgspec
from msgspec import Meta
from multidict import MultiMapping

from mesi_cache.core import records
from mesi_cache.core.stored_form import (
    HEADER_SAFE_TEXT,
    MAX_BATCH,
    MAX_KEY_BYTES,
    MAX_PREFIX_BYTES,
    UNREADABLE,
)
from mesi_cache.vendor.nodekit.formats.json_codec import MAX_DIGITS, has_long_digit_run
from mesi_cache.vendor.nodekit.http import json_body
from mesi_cache.vendor.nodekit.http.errors import ApiError
from mesi_cache.vendor.nodekit.http.request import parse_query

MAX_NAME_LENGTH = 256  # Of an address, a cursor or a search text.
IDEMPOTENCY_KEY = "Idempotency-Key"
IDEMPOTENCY_KEY_PARAMETER: dict[str, object] = {
    "name": IDEMPOTENCY_KEY, "in": "header", "required": False,
    "schema": {"type": "string", "minLength": 1, "maxLength": 256, "pattern": "^[!-~ ]+$",
               "examples": ["visit-1"]},
    "description": "1 to 256 visible ASCII characters that make the request safe to retry on any "
                   "node for one hour. A 409 response is replayed too, but a 503 is not.",
}  # fmt: skip
WRITE_ID_PATTERN = "([0-9A-Za-z]{16,32})-([0-9]{1,18})"
MAX_TTL_MS = 10 * 365 * 86_400_000
type Key = Annotated[str, Meta(min_length=1, max_length=MAX_KEY_BYTES)]
type Ttl = Annotated[int, Meta(ge=1, le=MAX_TTL_MS)]
type Address = Annotated[str, Meta(min_length=1, max_length=MAX_NAME_LENGTH)]
type TtlOrZero = Annotated[int, Meta(ge=0, le=MAX_TTL_MS)]
type WriteIdText = Annotated[str, Meta(pattern=f"^{WRITE_ID_PATTERN}$")]
type Version = Annotated[int, Meta(ge=0, le=1 << 62)]

type KeyOperation = tuple[str, records.Operation]
_decoder_for = cache(msgspec.json.Decoder)
_WRITE_ID = re.compile(WRITE_ID_PATTERN)
_ONLY_WRITE_ID = re.compile(rf"/[a-z]+\?write_id={WRITE_ID_PATTERN}")
# Matches an integer with too many digits, but not the integer part of a float.
_LONG_INTEGER = re.compile(rb"(?:^|[,:\[])-?\d{%d,}+(?![.eE])" % (MAX_DIGITS + 1))


class Write(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /write` and `POST /add`, and one item of `POST /mwrite`.

    Attributes:
        key: The key, of 1 byte to 64 KiB without NUL characters. Example: "city"
        value: Any JSON value. Example: "Balikpapan"
        ttl_ms: Milliseconds until the value expires. Omit it for no expiry. Example: 60000
    """

    key: Key
    value: msgspec.Raw
    ttl_ms: Ttl | None = None


class Cas(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /cas`.

    Attributes:
        key: The key, of 1 byte to 64 KiB without NUL characters. Example: "city"
        expected_version: The required current version, or 0 if the key must be absent. Example: 0
        value: Any JSON value. Example: "Balikpapan"
        ttl_ms: Milliseconds until the value expires. Omit it to keep the expiry time, or pass 0 to
            remove it. Example: 60000
    """

    key: Key
    expected_version: Version
    value: msgspec.Raw
    ttl_ms: TtlOrZero | None = None


class Delete(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /delete`.

    Attributes:
        key: The key, of 1 byte to 64 KiB without NUL characters. Example: "city"
    """

    key: Key


class Incr(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /incr`.

    Attributes:
        key: The key. Example: "visits"
        by: The amount to add, which may be negative. Example: 1
        ttl_ms: Milliseconds until the value expires, if the key is created. Example: 60000
        create: Whether an absent key counts as 0. If false, it causes a 404. Example: true
    """

    key: Key
    by: Annotated[int, Meta(ge=-(1 << 53), le=1 << 53)] = 1
    ttl_ms: Ttl | None = None
    create: bool = True


class Touch(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /touch`.

    Attributes:
        key: The key, of 1 byte to 64 KiB without NUL characters. Example: "city"
        ttl_ms: Milliseconds from now until the value expires, or 0 for no expiry. Example: 60000
    """

    key: Key
    ttl_ms: TtlOrZero


# A cursor is empty at first. It is "m" and the last listed key while the members' keys are listed,
# and then "o" and the position of the origin's scan. See `node/key_listing.py`.
_CURSOR_PATTERN = r"^(m[\s\S]*|o[0-9]{0,20})?$"


class Clear(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /clear`.

    Attributes:
        prefix: The beginning of the keys, of up to 200 bytes. An empty prefix matches all keys.
            Example: "user:7:"
        cursor: The `next` field of the previous response. Example: ""
    """

    prefix: Annotated[str, Meta(max_length=MAX_PREFIX_BYTES)]
    cursor: Annotated[str, Meta(max_length=MAX_NAME_LENGTH + 1, pattern=_CURSOR_PATTERN)] = ""


class ReadMany(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /mread` and `POST /mdelete`.

    Attributes:
        keys: Up to 1000 keys. Example: ["city", "country"]
    """

    keys: Annotated[list[Key], Meta(max_length=MAX_BATCH)]


class WriteMany(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /mwrite`.

    Attributes:
        items: Up to 1000 writes.
    """

    items: Annotated[list[Write], Meta(max_length=MAX_BATCH)]


class CancelWrites(ReadMany, frozen=True):
    """The body of `POST /cancel`.

    Attributes:
        keys: The keys of the request to cancel, in the same order. Example: ["city"]
        write_id: The `write_id` of that request. Example: "5f2b9c0d41e7a386-1"
    """

    write_id: WriteIdText


class Join(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/join`.

    Attributes:
        addr: The new node's `host:port` or URL. Example: "127.0.0.1:8003"
    """

    addr: Address


class Leave(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/leave`.

    Attributes:
        addr: A comma-separated list of member addresses or IDs. Example: "127.0.0.1:8003"
        lost: Whether those members and their data are gone permanently.
    """

    addr: Address
    lost: bool = False


class KeyQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /read` and `GET /directory`.

    Attributes:
        key: The key. Example: "city"
    """

    key: Key


class WriteQuery(msgspec.Struct, frozen=True):
    """The query of the routes that write JSON values.

    Attributes:
        write_id: A random session name and an increasing number, with which `POST /cancel` can
            identify this request. Example: "83a7e14d0c9b2f56-1"
    """

    write_id: WriteIdText | None = None


class BytesQuery(KeyQuery, frozen=True):
    """The query of `GET /bytes`.

    Attributes:
        key: The key. Example: "logo"
    """


class WriteBytesQuery(BytesQuery, frozen=True):
    """The query of `PUT /bytes`.

    Attributes:
        ttl_ms: Milliseconds until the value expires. Omit it for no expiry. Example: 60000
    """

    ttl_ms: Ttl | None = None


class LinesQuery(msgspec.Struct, frozen=True):
    """The query of `GET /lines`.

    Attributes:
        most: The maximum number of lines. By default, all are returned. Example: 100
        after: The number of lines to skip. Example: 0
    """

    most: Annotated[int, Meta(ge=1, le=1 << 30)] = 1 << 30
    after: Annotated[int, Meta(ge=0, le=1 << 30)] = 0


class CopiesQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /copies`.

    Attributes:
        search: Text that the keys must contain, in any case. Example: "city"
        after: The `next` field of the previous page. Example: ""
    """

    search: Annotated[str, Meta(max_length=MAX_NAME_LENGTH)] = ""
    after: Annotated[str, Meta(max_length=MAX_NAME_LENGTH)] = ""


def decode_json[T](body: bytes, schema: type[T]) -> T:
    """Decode `body` as `schema`, or raise a 400 `ApiError`."""
    decoder: msgspec.json.Decoder[T] = _decoder_for(cast("type", schema))
    body = json_body.normalize(body)
    value = json_body.decode_utf8(body, decoder)
    # An empty array or object does not count as a level. The first check does count it, but needs
    # no copy of the body and passes for almost every request.
    if json_body.is_too_deep(body) and json_body.is_too_deep(_without_empty_containers(body)):
        raise ApiError(400, "JSON nested too deeply")
    return value


def _without_empty_containers(body: bytes) -> bytes:
    """Remove all whitespace, and replace each empty array and object with a number."""
    return body.translate(None, b" \t\r\n").replace(b"[]", b"0").replace(b"{}", b"0")


def compact(value: msgspec.Raw, field: str = "value") -> bytes:
    """Return a client's value in the form in which it is stored.

    Raises:
        ApiError: Readers could not decode the value, for example because it contains an integer
            with more than `MAX_DIGITS` digits.
    """
    text = bytes(value)
    if text.startswith(b'"') and text.isascii() and b"\\" not in text:
        return text  # Such a string has only one spelling.
    try:
        compacted = records.compact(value)
    except (msgspec.MsgspecError, UnicodeError) as e:  # The type depends on the msgspec version.
        raise ApiError(400, "Invalid JSON", field=field, detail=str(e)) from None
    if has_long_digit_run(compacted) and _LONG_INTEGER.search(json_body.strip_strings(compacted)):
        detail = f"An integer has more than {MAX_DIGITS} digits"
        raise ApiError(400, "Invalid JSON", field=field, detail=detail)
    if compacted == UNREADABLE:
        raise ApiError(400, "Invalid field", field=field, detail="This value is reserved")
    return compacted


def decode_write(body: bytes) -> KeyOperation:
    """Decode the body of `POST /write`."""
    write = decode_json(body, Write)
    return check_key(write.key), records.Write(compact(write.value), write.ttl_ms or 0)


def decode_add(body: bytes) -> KeyOperation:
    """Decode the body of `POST /add`."""
    add = decode_json(body, Write)
    return check_key(add.key), records.Cas(0, compact(add.value), add.ttl_ms or 0)


def decode_write_many(body: bytes) -> list[KeyOperation]:
    """Decode the body of `POST /mwrite`."""
    return [
        (
            check_key(item.key, f"items[{i}].key"),
            records.Write(compact(item.value, f"items[{i}].value"), item.ttl_ms or 0),
        )
        for i, item in enumerate(decode_json(body, WriteMany).items)
    ]


def decode_cas(body: bytes) -> KeyOperation:
    """Decode the body of `POST /cas`."""
    cas = decode_json(body, Cas)
    ttl_ms = records.KEEP_TTL if cas.ttl_ms is None else cas.ttl_ms
    return check_key(cas.key), records.Cas(cas.expected_version, compact(cas.value), ttl_ms)


def decode_delete(body: bytes) -> KeyOperation:
    """Decode the body of `POST /delete`."""
    return check_key(decode_json(body, Delete).key), records.Delete()


def decode_incr(body: bytes) -> KeyOperation:
    """Decode the body of `POST /incr`."""
    incr = decode_json(body, Incr)
    if not incr.create:
        return check_key(incr.key), records.IncrExisting(incr.by)
    return check_key(incr.key), records.Incr(incr.by, incr.ttl_ms or 0)


def idempotency_key(headers: Mapping[str, str]) -> str | None:
    """Return the Idempotency-Key header, or None. Raise a 400 `ApiError` if it is invalid."""
    if IDEMPOTENCY_KEY not in headers:
        return None
    values = (
        headers.getall(IDEMPOTENCY_KEY)
        if isinstance(headers, MultiMapping)
        else [headers[IDEMPOTENCY_KEY]]
    )
    if len(values) != 1 or not HEADER_SAFE_TEXT.fullmatch(values[0]):
        detail = "Expected a single header with 1 to 256 visible ASCII characters"
        raise ApiError(400, "Invalid field", field=IDEMPOTENCY_KEY, detail=detail)
    return values[0]


def queried_write_id(target: str) -> records.WriteId | None:
    """Return the `write_id` in the query of a request target, or raise a 400 `ApiError`."""
    if match := _ONLY_WRITE_ID.fullmatch(target):  # The usual case, which needs no decoding.
        return records.WriteId(match[1], int(match[2]))
    text = parse_query(target).get("write_id") if "write_id" in target else None
    return None if text is None else parse_write_id(text)


def parse_write_id(text: str) -> records.WriteId:
    """Parse a `write_id`, or raise a 400 `ApiError`."""
    match = _WRITE_ID.fullmatch(text)
    if match is None:
        detail = "Expected 16 to 32 letters or digits, a hyphen and a number"
        raise ApiError(400, "Invalid field", field="write_id", detail=detail)
    return records.WriteId(match[1], int(match[2]))


def item_write_ids(write_id: records.WriteId | None, count: int) -> list[records.WriteId]:
    """Return the ID of each write in a request. The first write has the request's own ID."""
    if write_id is None:
        return []
    session, number = write_id.session, write_id.number
    return [records.WriteId(f"{session}.{i}" if i else session, number) for i in range(count)]


def check_key(value: str, field: str = "key", max_bytes: int = MAX_KEY_BYTES) -> str:
    """Return a valid key or prefix, or raise a 400 `ApiError`.

    The length limit is in bytes, whereas the schema's limit counts characters.
    """
    # A character takes at most 4 bytes in UTF-8, so short keys need not be encoded.
    if len(value) * 4 > max_bytes and len(value.encode()) > max_bytes:
        detail = f"Expected at most {max_bytes} bytes"
        raise ApiError(400, "Invalid field", field=field, detail=detail)
    if "\x00" in value:
        raise ApiError(400, "Invalid field", field=field, detail="Must not contain NUL")
    return value
