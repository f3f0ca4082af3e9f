"""Request schemas, and decoding that turns invalid input into a 400 that names the field."""

import json
import math
import re
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from secure_store.api.pipeline.request import RequestContext
from secure_store.core.access.policy import PolicyError, Rule, Verb, check_key, check_path
from secure_store.core.keyspace.plan import MAX_TXN_OPS
from secure_store.vendor.nodekit.formats import strict_json
from secure_store.vendor.nodekit.formats.json_codec import has_long_digit_run
from secure_store.vendor.nodekit.http import json_body
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.system.offload import run_offloaded

MAX_VALUE_BYTES = 1 << 20
MAX_ROLES = 16
MAX_TTL_MS = 10 * 365 * 86_400_000

_ops_decoder = msgspec.json.Decoder(dict[str, tuple[msgspec.Raw, ...]])
_cached_decoder: Callable[..., msgspec.json.Decoder[Any]] = cache(msgspec.json.Decoder)
_MINUS_ZERO = re.compile(rb"-0(?![^\s,\]}])")  # Parsing -0 as an integer would lose the sign.


# The patterns only document the schema. core.policy performs the full validation.
_KEY_SCHEMA = {"pattern": r"^[^\u0000-\u001f\u007f]+$", "examples": ["a/b"]}
type Key = Annotated[str, Meta(min_length=1, max_length=256, extra_json_schema=_KEY_SCHEMA)]
type RoleName = Annotated[str, Meta(extra_json_schema={"pattern": r"^[a-z][a-z0-9._-]{0,63}$"})]
type VersionNumber = Annotated[int, Meta(ge=1, le=1 << 53)]
type ExpectedVersion = Annotated[int, Meta(ge=0, le=1 << 53)]
type PositiveMs = Annotated[int, Meta(ge=1, le=MAX_TTL_MS)]
type RoleNames = Annotated[tuple[RoleName, ...], Meta(min_length=1, max_length=MAX_ROLES)]
type UseLimit = Annotated[int, Meta(ge=1, le=1 << 31)]
type TokenName = Annotated[str, Meta(max_length=64)]


class SetBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /set`.

    Attributes:
        key: The name of the secret. Example: "app/password"
        value: The value, which may be any JSON. Example: "s3cret"
        expected_version: Fail with 409 unless this is the current version. 0 requires that the key
            has no value. Example: 0
        ttl_ms: The lifetime of the value, in milliseconds. Example: 3600000
    """

    key: Key
    value: msgspec.Raw
    expected_version: ExpectedVersion | None = None
    ttl_ms: PositiveMs | None = None


class DeleteBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /delete`.

    Attributes:
        key: The name of the secret. Example: "app/password"
        expected_version: Fail with 409 unless this is the current version. Example: 1
    """

    key: Key
    expected_version: ExpectedVersion | None = None


class VersionBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /undelete` and `POST /destroy`.

    Attributes:
        key: The name of the secret. Example: "app/password"
        version: The version. Without it, undelete restores the newest version and destroy removes
            the whole key. Example: 1
    """

    key: Key
    version: VersionNumber | None = None


class TxnOp(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One operation of a transaction.

    Attributes:
        op: The operation. `set` requires `value`, and `check` requires `expected_version`. Example:
            "set"
        key: The name of the secret. Example: "app/password"
        value: The value, which may be any JSON. Example: "s3cret"
        expected_version: Fail with 409 unless this is the current version. 0 requires that the key
            has no value. Example: 0
        ttl_ms: The lifetime of the value, in milliseconds. Example: 3600000
    """

    op: Literal["set", "delete", "check"]
    key: Key
    value: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    expected_version: ExpectedVersion | None = None
    ttl_ms: PositiveMs | None = None


class TxnBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /txn`.

    Attributes:
        ops: The operations. Each one sees the effects of those before it. An empty list needs an
            `Idempotency-Key`, and cancels the request with that key, unless it has been applied.
    """

    ops: Annotated[tuple[TxnOp, ...], Meta(max_length=MAX_TXN_OPS)]


class ChildTokenBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /tokens/self/children`.

    Attributes:
        roles: The roles, which must not grant more than the caller has. The default is the caller's
            roles. Example: ["user"]
        ttl_ms: The lifetime in milliseconds. A token never outlives its parent. Example: 3600000
        uses: The number of requests that the token may make. By default, there is no limit.
            Example: 100
        name: A label for the token list and the audit log. Example: "ci"
        renewable: Whether the token may extend its lifetime. This requires `ttl_ms`.
        max_ttl_ms: The longest total lifetime, including renewals. By default, there is no limit.
            Example: 86400000
    """

    roles: RoleNames | None = None
    ttl_ms: PositiveMs | None = None
    uses: UseLimit | None = None
    name: TokenName = ""
    renewable: bool = False
    max_ttl_ms: PositiveMs | None = None


class TokenBody(ChildTokenBody, frozen=True):
    """The body of `POST /tokens`.

    Attributes:
        roles: The roles, which must not grant more than the caller has. Example: ["user"]
    """

    roles: RoleNames


class RenewBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /tokens/self/renew`.

    Attributes:
        ttl_ms: The new lifetime from now, in milliseconds. The default is the token's original
            lifetime. Example: 3600000
    """

    ttl_ms: PositiveMs | None = None


class RevokeBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `DELETE /tokens`.

    Attributes:
        accessor: The accessor of the token. The name of a static token, such as `file:ops`, selects
            its descendants. Example: "1f3a9c0d5e7b2468"
    """

    accessor: Annotated[str, Meta(min_length=1, max_length=1024)]


class AdoptBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /tokens/adopt`.

    Attributes:
        accessor: The name of the static token whose descendants to adopt. Example: "file:ops"
    """

    accessor: Annotated[str, Meta(max_length=1024, pattern="^file:")]


class PolicyBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `PUT /policies/{role}`.

    Attributes:
        rules: The rules of the role. The most specific rule that matches a request decides.
    """

    rules: tuple[Rule, ...]


class PromoteBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/promote`.

    Attributes:
        force: Promote even if writes may be lost. Set this only if the old primary is stopped.
    """

    force: bool = False


class RotateBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/rotate`.

    Attributes:
        master: Whether to replace the master key too.
    """

    master: bool = False


class GetQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /get`.

    Attributes:
        key: The name of the secret. Example: "app/password"
        version: The version to read. The default is the current one. Example: 1
    """

    key: Key
    version: VersionNumber | None = None


class KeyQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /history` and `GET /capabilities`.

    Attributes:
        key: The name of the secret. Example: "app/password"
    """

    key: Key


class ListQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /list`.

    Attributes:
        prefix: Include only keys that start with this text. Example: "app/"
        limit: The maximum number of keys in the response. Example: 100
        after: The `next` of the previous page. Example: ""
    """

    prefix: Annotated[str, Meta(max_length=256)] = ""
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100
    after: Annotated[str, Meta(max_length=512)] = ""


class TokensQuery(msgspec.Struct, frozen=True):
    """The query of `GET /tokens`.

    Attributes:
        limit: The size of a page, which is sorted by accessor. Without it, all tokens are listed.
            Example: 100
        after: The `next` of the previous page. Example: ""
    """

    limit: Annotated[int, Meta(ge=1, le=1000)] | None = None
    after: Annotated[str, Meta(max_length=256)] = ""


class CheckQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /policies/{role}/check`.

    Attributes:
        verb: The operation. Example: "read"
        key: The key to test. Example: "billing/db"
    """

    verb: Verb
    key: Key


class WatchQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /watch`.

    Attributes:
        prefix: Include only keys that start with this text. Example: "app/"
    """

    prefix: Annotated[str, Meta(max_length=256)] = ""


class AuditQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of `GET /audit`.

    Attributes:
        after: Without `search`, return the entries after this sequence number. Example: 0
        limit: The maximum number of entries in the response. Example: 100
        search: Return the newest entries that contain this text, ignoring case. Example: "denied"
        before: With `search`, start before this sequence number. 0 means the end of the log.
            Example: 0
        node: The name of the node whose log to read. The default is this node. Example: ""
    """

    after: Annotated[int, Meta(ge=0, le=1 << 62)] = 0
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100
    search: Annotated[str, Meta(max_length=256)] = ""
    before: Annotated[int, Meta(ge=0, le=1 << 62)] = 0
    node: Annotated[str, Meta(max_length=256)] = ""


class EventsQuery(msgspec.Struct, frozen=True):
    """The query of `GET /events`.

    Attributes:
        kinds: The kinds of events, separated by commas. If it is set, the stream also includes the
            peer's state and audit entries. Example: "pair,state"
        here: Whether to leave out the peer's events.
    """

    kinds: Annotated[str, Meta(max_length=256)] = ""
    here: bool = False


def read_json[T](
    context: RequestContext,
    struct: type[T],
    *,
    allow_empty: bool = False,
    check_nested_keys: bool = False,
    strict: bool = True,
) -> T:
    """Decode the request body as JSON, regardless of `Content-Type`, or raise a 400.

    Args:
        context: The request.
        struct: The expected type.
        allow_empty: Whether to treat a missing body as `{}`.
        check_nested_keys: Whether to reject duplicate keys at every level, as bodies that affect
            permissions require. Otherwise only the top level is checked, because stored values are
            opaque.
        strict: Whether to reject a string in place of a number or a boolean. Pass False for bodies
            from `vault write`, which sends every value as a string.
    """
    decoder: msgspec.json.Decoder[T] = _cached_decoder(struct, strict=strict)
    return _decode(context.body or (b"{}" if allow_empty else b""), decoder, check_nested_keys)


def read_large_json[T](context: RequestContext, struct: type[T]) -> Awaitable[T]:
    """Decode a body that contains values. A large one is decoded in another process."""
    return run_offloaded(decode_body, context.body, struct)


def decode_body(body: bytes, struct: Any, *, limit_depth: bool = True) -> Any:
    """Decode a body that contains values, or raise a 400. This is slow if the body is large."""
    return _decode(body, _cached_decoder(struct), False, limit_depth)


def _decode[T](
    body: bytes, decoder: msgspec.json.Decoder[T], check_nested_keys: bool, limit_depth: bool = True
) -> T:
    body = json_body.normalize(body)
    try:
        value = json_body.decode_utf8(body, decoder)
    except ApiError as e:
        e.details.pop("near", None)  # This excerpt of the body may contain a secret.
        raise
    if limit_depth and json_body.is_too_deep(body):
        raise ApiError(400, "JSON nested too deeply")
    if check_nested_keys or isinstance(value, msgspec.Struct):
        reject_duplicate_keys(body, top_level_only=not check_nested_keys)
    return value


def reject_duplicate_keys(body: bytes, *, top_level_only: bool) -> None:
    """Raise a 400 if a JSON object contains a duplicate key."""
    try:
        strict_json.check_unique_keys(body, top_level_only=top_level_only)
    except ValueError as e:
        raise ApiError(400, "Duplicate field", detail=str(e)) from None


def reject_duplicate_op_keys(body: bytes) -> None:
    """Raise a 400 if an operation of a transaction contains a duplicate key."""
    for op in _ops_decoder.decode(json_body.normalize(body))["ops"]:
        reject_duplicate_keys(bytes(op), top_level_only=True)


def validate[T](value: T, check: Callable[[T], object], field: str) -> T:
    """Return `value` if it passes a check from `core.access.policy`, or raise a 400."""
    try:
        check(value)
    except PolicyError as e:
        raise ApiError(400, "Invalid field", field=field, detail=str(e)) from None
    return value


def validate_key(key: str, field: str = "key") -> str:
    """Return `key` if it is a valid key, or raise a 400."""
    return validate(key, check_key, field)


def validate_prefix(prefix: str, field: str) -> str:
    """Return `prefix` if it is empty or a valid path, or raise a 400."""
    return prefix and validate(prefix, lambda path: check_path(path, field), field)


def compact(raw: bytes, field: str = "value") -> bytes:
    """Re-encode a JSON value compactly, preserving the text of its numbers.

    Raises:
        ApiError: 400 if the JSON is invalid, or 413 if it exceeds `MAX_VALUE_BYTES`.
    """
    try:
        text = msgspec.json.encode(_decode_with_raw_numbers(raw))
    except (msgspec.MsgspecError, ValueError, RecursionError) as e:
        raise ApiError(400, "Invalid JSON", field=field, detail=str(e)) from None
    if len(text) > MAX_VALUE_BYTES:
        raise ApiError(
            413,
            "Value too large",
            field=field,
            max_bytes=MAX_VALUE_BYTES,
            detail=f"{len(text)} bytes of JSON exceed the limit of {MAX_VALUE_BYTES}",
        )
    return text


def _raw_number(text: str) -> msgspec.Raw:
    """Keep a number as text, because converting it to a float could lose digits."""
    if math.isinf(float(text)):
        raise ValueError("Number out of range")
    return msgspec.Raw(text)


_exact_number_decoder = msgspec.json.Decoder(float_hook=_raw_number)


def _decode_with_raw_numbers(raw: bytes) -> Any:
    """Decode a JSON value with numbers as text. Reject numbers that overflow a double."""
    if raw[:1] == b'"':
        return _exact_number_decoder.decode(raw)
    if has_long_digit_run(raw) and has_long_digit_run(json_body.strip_strings(raw)):
        raise ValueError("Number out of range")
    if b"-0" in raw and _MINUS_ZERO.search(raw):
        return json.loads(
            raw, parse_int=_raw_number, parse_float=_raw_number, parse_constant=_raw_number
        )
    return _exact_number_decoder.decode(raw)
