"""Conventions of Vault's API: tokens, response envelopes, errors, timestamps and durations."""

import re
import uuid
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, cast

import msgspec

from secure_store.api.pipeline.access import (
    ESCALATION,
    INVALID_JWT,
    INVALID_LOGIN,
    INVALID_SERVICE_ACCOUNT,
    TOO_MANY_INVALID_TOKENS,
    bearer_token,
)
from secure_store.api.pipeline.request import Dialect, RequestContext, Response, encode_json
from secure_store.api.schemas import MAX_TTL_MS, read_json
from secure_store.vendor.nodekit.http.errors import ApiError, Headers
from secure_store.vendor.nodekit.observability.request_log import log_refusal

type Duration = str | int | float | None  # A number of seconds, or text such as 1h30m.
type NameList = list[str] | str | None  # A list, or comma-separated text.

JSON = "application/json"  # hvac parses error bodies only if the content type is exactly this.
DENIED = "permission denied"
# `vault agent` logs in again only after a 403 that contains "invalid token".
INVALID_TOKEN = f"2 errors occurred:\n\t* {DENIED}\n\t* invalid token\n\n"
_DURATION_PART = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h|d)?")
_UNIT_MS = {"ms": 1, "": 1000, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


def find_token(headers: Mapping[str, str]) -> str:
    """Return the request's token, or an empty string if it has none."""
    return headers.get("X-Vault-Token") or bearer_token(headers)


def reject_unsupported_headers(request: RequestContext) -> None:
    """Raise ApiError 400 if the request uses a Vault feature that would be unsafe to ignore."""
    for name, feature in (
        ("X-Vault-Wrap-TTL", "response wrapping"),
        ("X-Vault-Namespace", "namespaces"),
    ):
        if request.headers.get(name, "").strip("/ ") not in ("", "root", "0"):
            raise ApiError(400, f"this store has no {feature}: remove the {name} header")


def read_body[T](request: RequestContext, struct: type[T]) -> T:
    """Check the headers and decode the body, which may be empty or null. Raise ApiError 400."""
    reject_unsupported_headers(request)
    optional_struct = cast("Any", struct) | None
    body = read_json(
        request, optional_struct, allow_empty=True, check_nested_keys=True, strict=False
    )
    return cast("T", body or struct())


def unknown_field_warnings(
    request: RequestContext, struct: type[msgspec.Struct], *harmless: str
) -> list[str]:
    """Return Vault's warning about the fields that `read_body` has ignored, apart from `harmless`.

    A misspelled limit would otherwise go unnoticed.
    """
    fields = read_body(request, dict[str, msgspec.Raw])
    names = sorted(fields.keys() - {*struct.__struct_fields__, *harmless})
    return [f"Endpoint ignored these unrecognized parameters: [{' '.join(names)}]"] if names else []


def envelope(
    request: RequestContext,
    data: bytes,
    status: int = 200,
    headers: Headers = (),
    *,
    mount_type: str = "kv",
    warnings: Sequence[str] = (),
    auth: object = None,
    is_flattened: bool = False,
) -> Response:
    """Wrap the JSON text `data` in the envelope that Vault uses for every response.

    If `is_flattened`, the fields of `data` also appear at the top level, as they do in the
    responses of Vault's oldest endpoints.
    """
    body = (
        b'{%s"request_id":%s,"lease_id":"","renewable":false,"lease_duration":0,"data":%s,'
        b'"wrap_info":null,"warnings":%s,"auth":%s,"mount_type":"%s"}'
    ) % (
        data[1:-1] + b"," if is_flattened else b"",
        encode_json(request.request_id),
        data,
        encode_json(warnings or None),
        encode_json(auth),
        mount_type.encode(),
    )
    return Response(body, status, headers, JSON)


def auth_envelope(
    request: RequestContext, auth: object, warnings: Sequence[str], headers: Headers
) -> Response:
    """Build the response that delivers or renews a token."""
    return envelope(
        request, b"null", 200, headers, mount_type="token", warnings=warnings, auth=auth
    )


def no_content(headers: Headers = ()) -> Response:
    """Build a 204 response."""
    return Response(b"", 204, headers)


def error_response(request: RequestContext, error: ApiError) -> Response:
    """Translate an error into Vault's format and status codes.

    As in Vault, an invalid token and a missing permission both get 403, and only the message
    differs. The replica redirects writes to the primary, as a standby does.
    """
    status, errors = error.status, [": ".join([error.error, *_details(error)])]
    headers = error.headers
    match error.status:
        case 401 if error.error == INVALID_LOGIN:
            status, errors = 400, ["invalid role or secret ID"]
        case 401 if error.error == INVALID_JWT:
            status = 400
        case 401 if error.error == INVALID_SERVICE_ACCOUNT:
            status = 403
        case 403 if any(ESCALATION in value for _, value in headers):
            status, errors = 400, [f"child policies must be subset of parent: {ESCALATION}"]
        case 401 if find_token(request.headers):
            status, errors = 403, [INVALID_TOKEN]
        case 429 if error.error == TOO_MANY_INVALID_TOKENS:
            # All clients of the relay share one address. After a restore, a 429 would keep their
            # agents from logging in again, and their retries would keep the limit exceeded.
            status, errors = 403, [INVALID_TOKEN, error.error]
            log_refusal(error.status, error.to_json())
        case 401 | 403:
            status, errors = 403, [DENIED, *_details(error)]
        case 404 if error.error == "Key not found":
            errors = []
        case 421:
            status = 503
            if primary := error.details.get("primary"):
                status, headers = 307, (("Location", f"{primary}{request.target}"),)
        case _:
            pass
    extra_fields = {"definite": error.details["definite"]} if "definite" in error.details else {}
    return Response(encode_json({"errors": errors, **extra_fields}), status, headers, JSON)


def _details(error: ApiError) -> list[str]:
    return [str(error.details[name]) for name in ("field", "detail") if name in error.details]


DIALECT = Dialect(find_token, error_response)


def format_timestamp(ms: int) -> str:
    """Format a Unix time in milliseconds as RFC 3339. Return an empty string for 0 (never)."""
    if not ms:
        return ""
    return f"{datetime.fromtimestamp(ms // 1000, UTC):%Y-%m-%dT%H:%M:%S}.{ms % 1000:03}Z"


def parse_duration(value: Duration) -> int:
    """Convert a duration such as `90`, `"90s"` or `"1h30m"` to milliseconds. None is 0.

    Raises:
        ApiError: The duration is malformed or out of range (400).
    """
    text = str(value or 0)
    parts = list(_DURATION_PART.finditer(text[:64]))
    if not parts or "".join(part[0] for part in parts) != text:
        raise ApiError(400, f"error parsing duration {text[:40]!r}")
    ms = sum(float(part[1]) * _UNIT_MS[part[2] or ""] for part in parts)
    # A fraction of a millisecond would round to 0, which means "never".
    if ms and not 1 <= ms <= MAX_TTL_MS:
        raise ApiError(
            400, f"a duration must be 0, or at least 1ms and at most {format_duration(MAX_TTL_MS)}"
        )
    return int(ms)


def format_duration(ms: int) -> str:
    """Format a duration as Go does, for example `1h30m0s`."""
    minutes, seconds = divmod(ms / 1000, 60)
    hours, minutes = divmod(int(minutes), 60)
    text = f"{seconds:g}s"
    if hours or minutes:
        text = f"{minutes}m{text}"
    return f"{hours}h{text}" if hours else text


def stable_uuid(name: str) -> str:
    """Return a UUID that is the same on both nodes, and from which `name` cannot be read."""
    return str(uuid.uuid5(uuid.NAMESPACE_URL, f"secure-store:{name}"))


def plugin_fields(path: str) -> dict[str, object]:
    """Return the fields that typed clients require of every mount and authentication method."""
    return {
        "uuid": stable_uuid(path),
        "local": False,
        "seal_wrap": False,
        "external_entropy_access": False,
        "deprecation_status": "supported",
        "plugin_version": "",
        "running_plugin_version": "",
        "running_sha256": "",
    }
