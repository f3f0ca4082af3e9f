"""Handlers for Vault's `auth/token/` endpoints. Vault's *policies* are this store's roles."""

import math
from collections.abc import Sequence
from typing import Any

import msgspec

from secure_store.api.credentials import token_lifecycle
from secure_store.api.credentials.token_lifecycle import IssuedToken
from secure_store.api.keys.operations import not_found
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response
from secure_store.api.schemas import MAX_TTL_MS, TokenName
from secure_store.core.access.token_changes import PutToken
from secure_store.core.access.token_quotas import JWT_PREFIX, LOGIN_PREFIXES
from secure_store.core.access.tokens import Principal, is_usable
from secure_store.node.logins.token_settings import DEFAULT_TTL_MS, TokenSpec
from secure_store.vault.dialect import (
    JSON,
    Duration,
    NameList,
    auth_envelope,
    envelope,
    find_token,
    format_duration,
    format_timestamp,
    no_content,
    parse_duration,
    read_body,
    reject_unsupported_headers,
    unknown_field_warnings,
)
from secure_store.vault.fields import parse_metadata, parse_policies
from secure_store.vendor.nodekit.http.errors import ApiError

# The TTL that is reported for a token that never expires. Vault's clients accept a TTL of 0 only
# for Vault's root token, and `vault agent` would otherwise log in again every second.
NEVER_EXPIRES_S = MAX_TTL_MS // 1000
TOKEN_TYPES = ("", "default", "service", "batch")


class _CreateBody(msgspec.Struct, frozen=True):
    id: str | None = None
    policies: NameList = None
    meta: dict[str, Any] | None = None
    no_parent: bool | None = None
    renewable: bool | None = None
    ttl: Duration = None
    lease: Duration = None  # An earlier name of `ttl`.
    explicit_max_ttl: Duration = None
    period: Duration = None
    display_name: TokenName | None = None
    num_uses: int | None = None
    type: str | None = None
    entity_alias: str | None = None


class _TokenBody(msgspec.Struct, frozen=True):
    token: str | None = None
    accessor: str | None = None
    increment: Duration = None


# --- Creating


async def create(request: RequestContext) -> Response:
    """Create a child of the caller's token."""
    body = read_body(request, _CreateBody)
    for name in ("id", "no_parent", "entity_alias"):
        if getattr(body, name):
            raise ApiError(400, f"{name} is not supported: a token is random and has a parent")
    if (body.type or "") not in TOKEN_TYPES:
        raise ApiError(400, "invalid 'token_type' value")
    if not 0 <= (body.num_uses or 0) <= 1 << 31:
        raise ApiError(400, "number of uses cannot be negative or exceed 2147483648")
    period_ms, max_ttl_ms = parse_duration(body.period), parse_duration(body.explicit_max_ttl)
    ttl_ms = period_ms or parse_duration(body.ttl or body.lease)
    spec = TokenSpec(
        roles=parse_policies(request, body.policies) if body.policies else request.principal.roles,
        name=body.display_name or "",
        ttl_ms=ttl_ms or DEFAULT_TTL_MS,
        renewable=body.renewable is not False and body.type != "batch",
        is_periodic=period_ms > 0,
        max_ttl_ms=max_ttl_ms or (None if period_ms else DEFAULT_TTL_MS),
        uses=body.num_uses or None,
        metadata=parse_metadata(body.meta or {}, "meta"),
    )
    token_lifecycle.validate_spec(spec)
    warnings = unknown_field_warnings(request, _CreateBody, "no_default_policy")
    issued = await token_lifecycle.create_child(request, spec)
    return new_token_response(request, issued, ttl_ms, warnings)


def new_token_response(
    request: RequestContext,
    issued: IssuedToken,
    ttl_ms: int = 0,
    other_warnings: Sequence[str] = (),
) -> Response:
    """Build the response that delivers a new token, for which `ttl_ms` was requested."""
    token = issued.token
    warnings = [
        f'Policy "{role}" does not exist'
        for role in token_lifecycle.undefined_roles(request, token.roles)
    ]
    lease_s = _whole_seconds(token.expires_ms - token.created_ms)
    warnings += [*_cap_warnings(ttl_ms, lease_s), *other_warnings]
    return auth_envelope(request, _auth(token, issued.secret, lease_s), warnings, issued.headers)


def _auth(token: PutToken, secret: str, lease_s: int) -> dict[str, object]:
    return {
        "client_token": secret,
        "accessor": token.accessor,
        "policies": sorted(token.roles),
        "token_policies": sorted(token.roles),
        "metadata": token.metadata or None,
        "lease_duration": lease_s,
        "renewable": token.renewal_ms > 0,
        "entity_id": "",
        "token_type": "service",
        "orphan": _is_orphan(token),
        "mfa_requirement": None,
        "num_uses": max(0, token.uses_left),
    }


def _cap_warnings(requested_ms: int, lease_s: int) -> list[str]:
    if requested_ms // 1000 <= lease_s + 1:
        return []
    return [
        f'TTL of "{format_duration(requested_ms)}" exceeded the effective max_ttl of '
        f'"{format_duration(lease_s * 1000)}"; TTL value is capped accordingly'
    ]


def _whole_seconds(ms: int) -> int:
    """Round to seconds. The result is at least 1, because 0 would mean "never expires"."""
    return max(1, math.floor(ms / 1000 + 0.5))


def _is_login(token: PutToken) -> bool:
    return token.parent.startswith(LOGIN_PREFIXES)


def _creation_path(token: PutToken) -> str:
    if token.parent.startswith(JWT_PREFIX):
        return f"auth/{token.parent.removeprefix(JWT_PREFIX).rpartition('/')[0]}/login"
    return "auth/approle/login" if _is_login(token) else "auth/token/create"


def _is_orphan(token: PutToken) -> bool:
    return not token.parent or _is_login(token)


# --- Selecting a token


def _token_of(request: RequestContext, principal: Principal) -> PutToken:
    """Return a principal's stored token, or a stand-in for a static token."""
    stored = request.node.view.tokens.by_accessor.get(principal.accessor)
    if stored is None and principal.accessor:  # It was revoked after the request had started.
        raise access.invalid_token_error()
    return stored or PutToken("", b"", principal.roles, principal.name, 0, 0, -1, "")


def _find_by_secret(request: RequestContext, secret: str | None) -> PutToken | None:
    """Return another token, if the caller may administer tokens. It may have ended."""
    if not secret:
        raise ApiError(400, "missing token ID")
    access.require(request, "admin", "tokens")
    principal = request.node.authenticator.find(secret)
    return None if principal is None else _token_of(request, principal)


def _find_by_accessor(request: RequestContext, accessor: str | None) -> PutToken | None:
    """Return another token, if the caller may administer tokens. It may have ended."""
    if not accessor:
        raise ApiError(400, "missing accessor")
    access.require(request, "admin", "tokens")
    token = request.node.view.tokens.by_accessor.get(accessor)
    is_found = token is not None and is_usable(token, request.node.clock.now_ms())
    return token if is_found else None


def _has_ended(request: RequestContext, token: PutToken) -> bool:
    """Return whether a token has ended. It must stay revocable, because a file can change again."""
    return bool(token.accessor) and request.node.authenticator.has_token_ended(token)


# --- Looking up


def lookup_self(request: RequestContext) -> Response:
    """Describe the caller's own token."""
    reject_unsupported_headers(request)
    return _describe(request, _token_of(request, request.principal), find_token(request.headers))


def lookup(request: RequestContext) -> Response:
    """Describe the token in the request body."""
    secret = read_body(request, _TokenBody).token
    if not secret:
        return lookup_self(request)
    token = _find_by_secret(request, secret)
    if token is None or _has_ended(request, token):
        return Response(b'{"errors":["bad token"]}', 403, content_type=JSON)
    return _describe(request, token, secret)


def lookup_accessor(request: RequestContext) -> Response:
    """Describe the token that has the accessor in the request body."""
    token = _find_by_accessor(request, read_body(request, _TokenBody).accessor)
    if token is None or _has_ended(request, token):
        raise ApiError(400, "invalid accessor")
    return _describe(request, token, "")


def list_accessors(request: RequestContext) -> Response:
    """List the accessors of all valid tokens."""
    reject_unsupported_headers(request)
    access.require(request, "admin", "tokens")
    now_ms = request.node.clock.now_ms()
    accessors = [
        token.accessor
        for token in request.node.view.tokens.by_accessor.values()
        if is_usable(token, now_ms) and not _has_ended(request, token)
    ]
    if not accessors:
        raise not_found()
    return envelope(request, msgspec.json.encode({"keys": accessors}), mount_type="token")


def _describe(request: RequestContext, token: PutToken, secret: str) -> Response:
    clock = request.node.clock
    left_ms = token.expires_ms - clock.now_ms()
    max_ttl_ms = max(0, token.max_expires_ms - token.created_ms)
    is_explicit_max = max_ttl_ms != DEFAULT_TTL_MS and not _is_login(token)
    data: dict[str, object] = {
        "id": secret,
        "accessor": token.accessor,
        "display_name": token.name or f"token:{token.accessor}",
        "policies": sorted(token.roles),
        "creation_time": clock.to_unix_ms(token.created_ms) // 1000,
        "issue_time": format_timestamp(clock.to_unix_ms(token.created_ms)),
        "expire_time": format_timestamp(clock.to_unix_ms(token.expires_ms)) or None,
        "ttl": _whole_seconds(left_ms) if token.expires_ms else NEVER_EXPIRES_S,
        "creation_ttl": (token.renewal_ms or max(0, token.expires_ms - token.created_ms)) // 1000,
        "explicit_max_ttl": max_ttl_ms // 1000 if is_explicit_max else 0,
        "num_uses": max(0, token.uses_left),
        "renewable": token.renewal_ms > 0,
        "orphan": _is_orphan(token),
        "path": _creation_path(token),
        "type": "service",
        "entity_id": "",
        "meta": token.metadata or None,
    }
    if token.is_periodic:
        data["period"] = data["creation_ttl"]
    return envelope(request, msgspec.json.encode(data), mount_type="token")


# --- Renewing


async def renew_self(request: RequestContext) -> Response:
    """Renew the caller's token."""
    body = read_body(request, _TokenBody)
    token = _token_of(request, request.principal)
    return await _renew(request, token, find_token(request.headers), body)


async def renew(request: RequestContext) -> Response:
    """Renew the token in the request body."""
    body = read_body(request, _TokenBody)
    token = _find_by_secret(request, body.token)
    if token is None or _has_ended(request, token):
        raise ApiError(400, "token not found")
    return await _renew(request, token, body.token or "", body)


async def renew_accessor(request: RequestContext) -> Response:
    """Renew the token that has the accessor in the request body."""
    body = read_body(request, _TokenBody)
    token = _find_by_accessor(request, body.accessor)
    if token is None or _has_ended(request, token):
        raise ApiError(400, "invalid accessor")
    return await _renew(request, token, "", body)


async def _renew(
    request: RequestContext, token: PutToken, secret: str, body: _TokenBody
) -> Response:
    increment_ms = parse_duration(body.increment)
    if not token.expires_ms:
        return auth_envelope(request, _auth(token, secret, NEVER_EXPIRES_S), [], ())
    if not token.renewal_ms:
        raise ApiError(400, "lease is not renewable: create a new token before this one expires")
    ttl_ms = token.renewal_ms if token.is_periodic else increment_ms or token.renewal_ms
    token, headers = await token_lifecycle.renew(request, token.accessor, ttl_ms)
    lease_s = _whole_seconds(token.expires_ms - request.node.clock.now_ms())
    warnings = _cap_warnings(ttl_ms, lease_s)
    return auth_envelope(request, _auth(token, secret, lease_s), warnings, headers)


# --- Revoking


async def revoke_self(request: RequestContext) -> Response:
    """Revoke the caller's token and its descendants."""
    reject_unsupported_headers(request)
    return no_content(await token_lifecycle.revoke(request, request.principal.accessor))


async def revoke(request: RequestContext) -> Response:
    """Revoke the token in the request body, and its descendants."""
    secret = read_body(request, _TokenBody).token
    access.require_primary(request.node)  # A replica may not know a new token yet.
    token = _find_by_secret(request, secret)
    return no_content(
        () if token is None else await token_lifecycle.revoke(request, token.accessor)
    )


async def revoke_accessor(request: RequestContext) -> Response:
    """Revoke the token that has the accessor in the request body, and its descendants."""
    accessor = read_body(request, _TokenBody).accessor
    access.require_primary(request.node)
    token = _find_by_accessor(request, accessor)
    if token is None:
        warnings = ["No token found with this accessor"]
        return envelope(request, b"null", mount_type="token", warnings=warnings)
    return no_content(await token_lifecycle.revoke(request, token.accessor))
