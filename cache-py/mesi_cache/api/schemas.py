"""Requests as frozen structs, and the decoding that turns bad input into a 400 naming the field."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta
from multidict import MultiMapping

from mesi_cache.core import records
from mesi_cache.vendor.nodekit.formats import encoding
from mesi_cache.vendor.nodekit.http import json_body
from mesi_cache.vendor.nodekit.http.errors import ApiError

MAX_KEY_BYTES = 256
MAX_BATCH = 1000
MAX_DIGITS = 308  # of an integer: more do not fit into a double (RFC 8259, section 6)
IDEMPOTENCY_KEY = "Idempotency-Key"
NAME: dict[str, object] = {
    "name": IDEMPOTENCY_KEY, "in": "header", "required": False,
    "schema": {"type": "string", "minLength": 1, "maxLength": 256, "pattern": "^[!-~ ]+$"},
    "description": "The same key again, at any node, within an hour: the same answer, one effect",
}  # fmt: skip
MAX_TTL_MS = 10 * 365 * 86_400_000
Key = Annotated[str, Meta(min_length=1, max_length=MAX_KEY_BYTES)]
Ttl = Annotated[int, Meta(ge=1, le=MAX_TTL_MS)]
Address = Annotated[str, Meta(min_length=1, max_length=MAX_KEY_BYTES)]
Version = Annotated[int, Meta(ge=0, le=1 << 62)]

Asked = tuple[str, records.Operation]  # a key, and what to do with it
T = TypeVar("T")
_VISIBLE = re.compile(r"[!-~](?:[ -~]{0,254}[!-~])?")
_DIGITS = bytes.maketrans(b"123456789", b"000000000")
_LONG_RUN = b"0" * (MAX_DIGITS + 1)  # most values have none, and get no closer look
_LONG_INTEGER = re.compile(rb"(?:^|[,:\[])-?\d{%d,}+(?![.eE])" % len(_LONG_RUN))


class Write(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /write, and one item of POST /mwrite."""

    key: Key
    value: msgspec.Raw
    ttl_ms: Ttl | None = None


class Cas(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /cas: write if the version is still `expected_version` (0: if the key is absent). A
    deadline stays, unless `ttl_ms` sets another, or none (0)."""

    key: Key
    expected_version: Version
    value: msgspec.Raw
    ttl_ms: Annotated[int, Meta(ge=0, le=MAX_TTL_MS)] | None = None


class Delete(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /delete."""

    key: Key


class Incr(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /incr: add `by` to an integer; an absent key counts as 0, and lives for `ttl_ms`."""

    key: Key
    by: Annotated[int, Meta(ge=-(1 << 53), le=1 << 53)] = 1
    ttl_ms: Ttl | None = None


class ReadMany(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /mread."""

    keys: Annotated[list[Key], Meta(max_length=MAX_BATCH)]


class WriteMany(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /mwrite."""

    items: Annotated[list[Write], Meta(max_length=MAX_BATCH)]


class Join(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /admin/join: `addr` is where the new node listens, `host:port` or a URL."""

    addr: Address


class Leave(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /admin/leave: `addr` of a member, or its id; of several, with commas between them.
    `lost`: they are gone, with their data."""

    addr: Address
    lost: bool = False


class KeyQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """GET /read and GET /directory."""

    key: Key


class LinesQuery(msgspec.Struct, frozen=True):
    """GET /lines: at `most` so many (default: all), without the first `after`."""

    most: Annotated[int, Meta(ge=1, le=1 << 30)] = 1 << 30
    after: Annotated[int, Meta(ge=0, le=1 << 30)] = 0


class CopiesQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """GET /copies: keys that have `search` in their name, from the one behind `after` on."""

    search: Annotated[str, Meta(max_length=MAX_KEY_BYTES)] = ""
    after: Annotated[str, Meta(max_length=MAX_KEY_BYTES)] = ""


def decode_json(body: bytes, decoder: msgspec.json.Decoder[T]) -> T:
    """`body` as the decoder's type. Raises ApiError 400."""
    value = json_body.decode(body, decoder)
    body = encoding.to_utf8(body)
    if json_body.is_too_deep(body):  # what is empty is no level
        filled = body.translate(None, b" \t\r\n").replace(b"[]", b"0").replace(b"{}", b"0")
        if json_body.is_too_deep(filled):
            raise ApiError(400, "JSON nested too deeply")
    return value


def compact(value: msgspec.Raw, field: str = "value") -> bytes:
    """A client's value as it is kept and given back: Raises ApiError 400 for what readers could
    not decode: text that is not UTF-8, an integer of more than MAX_DIGITS."""
    try:
        kept = records.compact(value)
    except (msgspec.MsgspecError, UnicodeError) as e:  # which, depends on msgspec's release
        try:
            bytes(value).decode()
        except UnicodeError:
            detail = "The text is not UTF-8: it comes from an older code page, use UTF-8"
            raise ApiError(400, "Invalid field", field=field, detail=detail) from None
        raise ApiError(400, "Invalid JSON", field=field, detail=str(e)) from None
    if (
        len(kept) > MAX_DIGITS
        and _LONG_RUN in kept.translate(_DIGITS)
        and _LONG_INTEGER.search(json_body.strip_strings(kept))
    ):
        detail = f"An integer of more than {MAX_DIGITS} digits"
        raise ApiError(400, "Invalid JSON", field=field, detail=detail)
    return kept


_write = msgspec.json.Decoder(Write)
_cas = msgspec.json.Decoder(Cas)
_delete = msgspec.json.Decoder(Delete)
_write_many = msgspec.json.Decoder(WriteMany)
_incr = msgspec.json.Decoder(Incr)


def decode_write(body: bytes) -> Asked:
    write = decode_json(body, _write)
    return check_key(write.key), records.Write(compact(write.value), write.ttl_ms or 0)


def decode_write_many(body: bytes) -> list[Asked]:
    return [
        (
            check_key(item.key, f"items[{i}].key"),
            records.Write(compact(item.value, f"items[{i}].value"), item.ttl_ms or 0),
        )
        for i, item in enumerate(decode_json(body, _write_many).items)
    ]


def decode_cas(body: bytes) -> Asked:
    cas = decode_json(body, _cas)
    ttl_ms = records.KEEP_TTL if cas.ttl_ms is None else cas.ttl_ms
    return check_key(cas.key), records.Cas(cas.expected_version, compact(cas.value), ttl_ms)


def decode_delete(body: bytes) -> Asked:
    return check_key(decode_json(body, _delete).key), records.Delete()


def decode_incr(body: bytes) -> Asked:
    incr = decode_json(body, _incr)
    return check_key(incr.key), records.Incr(incr.by, incr.ttl_ms or 0)


def convert(query: Mapping[str, str], struct: type[T]) -> T:
    """The query's fields as `struct` (numbers are read from text); raises ApiError 400."""
    try:
        return msgspec.convert(query, struct, strict=False)
    except msgspec.ValidationError as e:
        raise json_body.field_error(e) from None


def idempotency_key(headers: Mapping[str, str]) -> str | None:
    """The header's text: 1 to 256 visible ASCII characters, once. None: there is none. Raises
    ApiError 400."""
    if IDEMPOTENCY_KEY not in headers:
        return None
    values = (
        headers.getall(IDEMPOTENCY_KEY)
        if isinstance(headers, MultiMapping)
        else [headers[IDEMPOTENCY_KEY]]
    )
    if len(values) != 1 or not _VISIBLE.fullmatch(values[0]):
        detail = "Expected one, of 1 to 256 visible ASCII characters"
        raise ApiError(400, "Invalid field", field=IDEMPOTENCY_KEY, detail=detail)
    return values[0]


def check_key(value: str, field: str = "key") -> str:
    """Keys are at most 256 *bytes* (msgspec counts characters) and hold no NUL."""
    if len(value) > 64 and len(value.encode()) > MAX_KEY_BYTES:
        raise ApiError(400, "Invalid field", field=field, detail="Expected at most 256 bytes")
    if "\x00" in value:
        raise ApiError(400, "Invalid field", field=field, detail="Expected no NUL")
    return value
