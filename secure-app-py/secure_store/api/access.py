"""Authentication, authorization checks and the audit entry of each request."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Mapping
from urllib.parse import parse_qsl

from secure_store.api.request import NOBODY, Asked
from secure_store.api.service import Service
from secure_store.core.changes import AuditInfo
from secure_store.core.plan import OperationFailedError, UseTokenOp, Write
from secure_store.core.policy import Verb
from secure_store.vendor.nodekit.http.errors import ApiError

REALM = 'Bearer realm="secure-store"'
UNAUTHORIZED = "Authorization token required or invalid"
FORBIDDEN = "Insufficient permissions"
MAX_TOKEN_CHARACTERS = 512
_IN_URL = frozenset({"token", "access_token", "authorization"})
# Matches the common targets that cannot contain a token, so that parsing can be skipped.
_PLAIN = re.compile(r"[^?]*(?:\?(?:key|prefix|after|limit)=[A-Za-z0-9/._~:@-]*)?")


def identify(asked: Asked) -> None:
    """Set `context.principal`, or raise a 400, 401 or 429 (RFC 6750, sections 2 and 3)."""
    if _PLAIN.fullmatch(asked.target) is None:
        named = parse_qsl(asked.target.partition("?")[2], keep_blank_values=True)
        if not _IN_URL.isdisjoint(name.lower() for name, _ in named):
            raise _invalid_request("A token must not stand in the URL")
    token = bearer(asked.headers) if asked.dialect is None else asked.dialect.token(asked.headers)
    if not token:
        raise ApiError(401, UNAUTHORIZED, headers={"WWW-Authenticate": REALM})
    principal = asked.service.authenticate(token) if len(token) <= MAX_TOKEN_CHARACTERS else None
    if principal is None:
        raise _invalid_token(asked)
    asked.principal = principal


def bearer(headers: Mapping[str, str]) -> str:
    """Return the bearer token from the `Authorization` header, or "" if there is none."""
    scheme, _, token = headers.get("Authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def check_one_token(given: list[str]) -> None:
    """Raise a 400 if there is more than one `Authorization` header."""
    if len(given) > 1:
        raise _invalid_request("More than one Authorization header")


def invalid_token() -> ApiError:
    """Build the 401 for a token that is not valid."""
    challenge = REALM + ', error="invalid_token"'
    return ApiError(401, UNAUTHORIZED, headers={"WWW-Authenticate": challenge})


def _invalid_request(error: str) -> ApiError:
    challenge = REALM + ', error="invalid_request"'
    return ApiError(400, error, headers={"WWW-Authenticate": challenge})


def _invalid_token(asked: Asked) -> ApiError:
    """Count an invalid token. Return a 401, or a 429 if the client has sent too many."""
    service = asked.service
    wait_ms = service.limiter.record_failure(asked.remote, time.monotonic_ns() // 1_000_000)
    if not wait_ms:
        return invalid_token()
    service.metrics.throttled += 1
    seconds = str(-(-wait_ms // 1000))
    return ApiError(429, "Too many invalid tokens", headers={"Retry-After": seconds})


async def spend(asked: Asked) -> None:
    """Consume one use of a limited token, in a replicated write, before the request runs.

    Raises:
        ApiError: 421 on a replica, because only the primary counts uses. 401 if concurrent requests
            have consumed the last use.
    """
    principal, asked.principal = asked.principal, NOBODY
    require_primary(asked.service)
    try:
        await asked.service.write(Write((UseTokenOp(principal.accessor),), lambda _: b""))
    except OperationFailedError:
        raise _invalid_token(asked) from None
    asked.principal = principal


def require(asked: Asked, verb: Verb, key: str) -> None:
    """Raise a 403 unless the principal may perform `verb` on `key`."""
    if not asked.service.allows(asked.principal, verb, key):
        asked.service.log_denied(asked.principal, verb, key)
        raise forbidden()


def forbidden(why: str = "") -> ApiError:
    """Build a 403. All denials have the same body, so `reason` goes into `WWW-Authenticate`."""
    challenge = REALM + ', error="insufficient_scope"'
    if why:
        challenge += f', error_description="{why}"'
    return ApiError(403, FORBIDDEN, headers={"WWW-Authenticate": challenge})


def require_primary(service: Service) -> None:
    """Raise a 421 on a replica."""
    if not service.accepts_writes():
        raise not_primary(service)


def check_read_from(asked: Asked) -> None:
    """Raise a 421 on a replica if the request has the header `X-Read-From: primary`."""
    if not asked.service.accepts_writes() and asked.headers.get("X-Read-From") == "primary":
        raise not_primary(asked.service)


def not_primary(service: Service) -> ApiError:
    """Build the 421 that directs a client to the primary."""
    return ApiError(421, "Not the primary", primary=service.primary_url())


def outcome_of(status: int) -> str:
    """Map an HTTP status to the audit outcome `allowed`, `denied` or `failed`."""
    if status < 400:
        return "allowed"
    return "denied" if status in (401, 403, 429) else "failed"


def no_audit() -> ApiError:
    """Build the 503 for requests that arrive while the audit log cannot be written."""
    headers = {"Retry-After": "1"}
    return ApiError(503, "Audit log unavailable", headers=headers, definite=True)


def note(asked: Asked, status: int, *, is_write: bool = False) -> asyncio.Future[None] | None:
    """Append the request's audit entry, unless it already has one.

    For denials and writes, return a future that completes when the entry is durable.
    """
    if asked.is_noted:
        return None
    asked.is_noted = True
    service = asked.service
    service.metrics.unauthenticated += status == 401
    service.metrics.forbidden += status == 403
    if status == 401:
        service.log_unauthenticated(asked.action)
    if status == 503 and service.audit.unavailable_reason() is not None:
        service.audit.count_rejection()
        return None
    who, key = asked.principal.name, service.audit_key(asked.key)
    if status == 200 and not is_write:
        service.audit.append_read(asked.action, asked.remote, asked.request_id, who, key)
        return None
    outcome = outcome_of(status)
    return service.audit.append(
        asked.action,
        addr=asked.remote,
        outcome=outcome,
        request_id=asked.request_id,
        status=status,
        who=who,
        key=key,
        urgent=is_write or outcome == "denied",
    )


async def until_durable(asked: Asked, durable: asyncio.Future[None], status: int) -> None:
    """Wait until the audit entry is durable, or raise a 503.

    If the request had succeeded, the 503 has `definite` set to false, because the write did happen.
    """
    try:
        await durable  # The audit log fails this future if the disk fails or hangs.
    except Exception as e:
        asked.service.metrics.audit_refusals += 1
        refusal = no_audit()
        refusal.details["definite"] = outcome_of(status) != "allowed"
        raise refusal from e


def audited(asked: Asked) -> AuditInfo:
    """Return the audit data to include in a write's log record."""
    service = asked.service
    return AuditInfo(
        service.node_id,
        asked.action,
        asked.remote,
        service.audit_key(asked.key),
        asked.request_id,
        time.time_ns() // 1_000_000,
        asked.principal.name,
    )


def note_hang_up(asked: Asked) -> None:
    """Audit a request whose client disconnected before the response, with nginx's status 499."""
    if asked.is_noted:
        return
    asked.is_noted = True
    asked.service.audit.append(
        asked.action,
        addr=asked.remote,
        outcome="unknown",
        request_id=asked.request_id,
        status=499,
        who=asked.principal.name,
        key=asked.service.audit_key(asked.key),
    )
