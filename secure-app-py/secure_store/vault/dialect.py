"""How Vault's API talks: tokens, envelopes, errors, times and durations."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import UTC, datetime

import msgspec

from secure_store.api.access import bearer_token
from secure_store.api.request import Dialect, RequestContext, Response
from secure_store.api.schemas import MAX_TTL_MS
from secure_store.vendor.nodekit.http.errors import ApiError, Headers

JSON = "application/json"  # to the letter: hvac reads no errors from anything else
DENIED = "permission denied"
NO_CONTENT = Response(b"", 204)
_encode = msgspec.json.Encoder().encode
_PART = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h|d)?")
_UNIT_MS = {"ms": 1, "": 1000, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


def find_token(headers: Mapping[str, str]) -> str:
    return headers.get("X-Vault-Token") or bearer_token(headers)


def answer(
    asked: RequestContext, data: bytes, status: int = 200, headers: Headers = ()
) -> Response:
    """`data` (JSON) in the envelope that Vault puts around everything."""
    body = (
        b'{"request_id":%s,"lease_id":"","renewable":false,"lease_duration":0,"data":%s,'
        b'"wrap_info":null,"warnings":null,"auth":null,"mount_type":"kv"}'
    )
    return Response(body % (_encode(asked.request_id), data), status, headers, JSON)


def refusal(asked: RequestContext, e: ApiError) -> Response:
    """The store's refusal by Vault's codes. Who has no valid token is told no more than who may
    not; a replica leads writers to the primary, as a standby does."""
    status, errors = e.status, [": ".join([e.error, *_details(e)])]
    headers = e.headers
    match e.status:
        case 401 | 403:
            status, errors = 403, [DENIED]
        case 404 if e.error == "Key not found":
            errors = []
        case 421:
            status = 503
            if primary := e.details.get("primary"):
                status, headers = 307, (("Location", f"{primary}{asked.target}"),)
        case _:
            pass
    more = {"definite": e.details["definite"]} if "definite" in e.details else {}
    return Response(_encode({"errors": errors, **more}), status, headers, JSON)


def _details(e: ApiError) -> list[str]:
    return [str(e.details[name]) for name in ("field", "detail") if name in e.details]


DIALECT = Dialect(find_token, refusal)


def timestamp(ms: int) -> str:
    """RFC 3339; empty: never."""
    if not ms:
        return ""
    return f"{datetime.fromtimestamp(ms // 1000, UTC):%Y-%m-%dT%H:%M:%S}.{ms % 1000:03}Z"


def read_duration(given: str | int) -> int:
    """`90`, `"90s"`, `"1h30m"` in milliseconds. Raises ApiError 400."""
    text = str(given)
    parts = list(_PART.finditer(text[:64]))
    if not parts or "".join(part[0] for part in parts) != text:
        raise ApiError(400, f"error parsing duration {text[:40]!r}")
    ms = sum(float(part[1]) * _UNIT_MS[part[2] or ""] for part in parts)
    if ms and not 1 <= ms <= MAX_TTL_MS:  # (less would become 0, which is never)
        raise ApiError(400, f"a duration is 0, or from 1ms to {duration(MAX_TTL_MS)}")
    return int(ms)


def duration(ms: int) -> str:
    """As Go writes it: `1h30m0s`."""
    minutes, seconds = divmod(ms / 1000, 60)
    hours, minutes = divmod(int(minutes), 60)
    text = f"{seconds:g}s"
    if hours or minutes:
        text = f"{minutes}m{text}"
    return f"{hours}h{text}" if hours else text
