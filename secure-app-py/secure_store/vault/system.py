"""The `sys/` and `auth/token/` endpoints that Vault's clients call before they use secrets."""

from __future__ import annotations

import time

import msgspec

from secure_store.api import access
from secure_store.api.request import RequestContext, Response
from secure_store.vault.dialect import JSON, envelope, find_token, format_timestamp
from secure_store.vault.secrets import reject_unsupported_headers
from secure_store.vendor.nodekit.http.errors import ApiError

# Clients detect features by this version, so it names the Vault API that the store implements.
VERSION = "1.16.0+secure-store"
_encode = msgspec.json.Encoder().encode


def health(request: RequestContext) -> Response:
    """Return 200 on the primary, 429 on the replica, and 503 ("sealed") if the node is not ready.

    The query parameters `standbyok`, `activecode`, `standbycode` and `sealedcode` select other
    status codes.
    """
    query = request.query()
    is_sealed = request.service.not_ready_reason() is not None
    is_standby = not request.service.accepts_writes()
    parameter, code = "activecode", 200
    if is_sealed:
        parameter, code = "sealedcode", 503
    elif is_standby and query.get("standbyok", "false").lower() not in ("", "true", "1"):
        parameter, code = "standbycode", 429
    requested_code = query.get(parameter, "")
    if requested_code.isdecimal() and requested_code in ("200", "204", "404", "429", "500", "503"):
        code = int(requested_code)
    now_s = int(time.time())
    state = {
        "initialized": True,
        "sealed": is_sealed,
        "standby": is_standby,
        "performance_standby": False,
        "replication_performance_mode": "disabled",
        "replication_dr_mode": "disabled",
        "server_time_utc": now_s,
        "version": VERSION,
    }
    return Response(_encode(state), code, content_type=JSON)


def initialized(request: RequestContext) -> Response:
    """Report that the store is initialized, which is always true."""
    return Response(b'{"initialized":true}', content_type=JSON)


def seal_status(request: RequestContext) -> Response:
    """Report a node that is not ready as sealed."""
    is_sealed = request.service.not_ready_reason() is not None
    state = {"type": "none", "initialized": True, "sealed": is_sealed, "t": 1, "n": 1,
             "progress": 0, "nonce": "", "version": VERSION, "build_date": "", "migration": False,
             "recovery_seal": False, "storage_type": "replicated"}  # fmt: skip
    return Response(_encode(state), content_type=JSON)


async def leader(request: RequestContext) -> Response:
    """Report whether this node is the primary.

    The route is public because `vault status` calls it without a token. The primary's address is
    revealed only to callers with a valid token.
    """
    service = request.service
    is_self = service.accepts_writes()
    url = None
    if find_token(request.headers):
        access.authenticate(request)
        if request.principal.uses_left >= 0:  # -1 means that the token has no use limit.
            await access.consume_token_use(request)
        url = service.status()["url"] if is_self else service.primary_url()
    data = {
        "ha_enabled": True,
        "is_self": is_self,
        "leader_address": url or "",
        "leader_cluster_address": "",
        "performance_standby": False,
    }
    return Response(_encode(data), content_type=JSON)


def lookup_self(request: RequestContext) -> Response:
    """Describe the caller's own token."""
    reject_unsupported_headers(request)
    principal = request.principal
    token = next((t for t in request.service.tokens() if t.accessor == principal.accessor), None)
    created_ms = token.created_ms if token is not None else 0
    remaining_s = max(0, principal.expires_ms - time.time_ns() // 1_000_000) // 1000
    data = {
        "id": find_token(request.headers),
        "accessor": principal.accessor,
        "display_name": token.name if token is not None and token.name else principal.name,
        "policies": principal.roles,
        "creation_time": created_ms // 1000,
        "issue_time": format_timestamp(created_ms),
        "expire_time": format_timestamp(principal.expires_ms) or None,
        "ttl": remaining_s,
        "creation_ttl": max(0, principal.expires_ms - created_ms) // 1000,
        "explicit_max_ttl": 0,
        "num_uses": max(0, principal.uses_left),
        "renewable": False,
        "orphan": token is None or not token.parent,
        "path": "auth/token/create",
        "type": "service",
        "entity_id": "",
        "meta": None,
    }
    return envelope(request, _encode(data))


def renew_self(request: RequestContext) -> Response:
    """Accept the renewal of a token that never expires. Other tokens cannot be renewed."""
    principal = request.principal
    if principal.expires_ms:
        raise ApiError(400, "lease is not renewable: create a new token before this one expires")
    auth = {
        "client_token": find_token(request.headers),
        "accessor": principal.accessor,
        "policies": principal.roles,
        "token_policies": principal.roles,
        "metadata": None,
        "lease_duration": 0,
        "renewable": False,
    }
    return Response(_encode({"request_id": request.request_id, "auth": auth}), content_type=JSON)


def unknown_route(path: str) -> ApiError:
    """Return the 404 error for a path below `/v1/` that the store does not implement."""
    return ApiError(
        404,
        f'no handler for route "{path}": this store implements KV version 2 and only part of sys/ '
        "and auth/",
    )
