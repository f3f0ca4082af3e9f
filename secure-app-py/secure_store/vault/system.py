"""The `sys/` and `auth/token/` endpoints that Vault's clients call before they use secrets."""

from __future__ import annotations

import time

import msgspec

from secure_store.api import access
from secure_store.api.request import RequestContext, Response
from secure_store.vault.dialect import JSON, answer, find_token, timestamp
from secure_store.vault.secrets import plain_only
from secure_store.vendor.nodekit.http.errors import ApiError

# Clients detect features by this version, so it names the Vault API that the store implements.
VERSION = "1.16.0+secure-store"
_encode = msgspec.json.Encoder().encode


def health(asked: RequestContext) -> Response:
    """Return 200 on the primary, 429 on the replica, and 503 ("sealed") if the node is not ready.

    The query parameters `standbyok`, `activecode`, `standbycode` and `sealedcode` select other
    status codes.
    """
    given = asked.query()
    is_sealed = asked.service.not_ready_reason() is not None
    is_standby = not asked.service.accepts_writes()
    name, code = "activecode", 200
    if is_sealed:
        name, code = "sealedcode", 503
    elif is_standby and given.get("standbyok", "false").lower() not in ("", "true", "1"):
        name, code = "standbycode", 429
    wanted = given.get(name, "")
    if wanted.isdecimal() and wanted in ("200", "204", "404", "429", "500", "503"):
        code = int(wanted)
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


def initialized(asked: RequestContext) -> Response:
    """Report that the store is initialized, which is always true."""
    return Response(b'{"initialized":true}', content_type=JSON)


def seal_status(asked: RequestContext) -> Response:
    """Report a node that is not ready as sealed."""
    is_sealed = asked.service.not_ready_reason() is not None
    state = {"type": "none", "initialized": True, "sealed": is_sealed, "t": 1, "n": 1,
             "progress": 0, "nonce": "", "version": VERSION, "build_date": "", "migration": False,
             "recovery_seal": False, "storage_type": "replicated"}  # fmt: skip
    return Response(_encode(state), content_type=JSON)


async def leader(asked: RequestContext) -> Response:
    """Report whether this node is the primary.

    The route is public because `vault status` calls it without a token. The primary's address is
    revealed only to callers with a valid token.
    """
    service = asked.service
    is_self = service.accepts_writes()
    url = None
    if find_token(asked.headers):
        access.authenticate(asked)
        if asked.principal.uses_left >= 0:
            await access.consume_token_use(asked)
        url = service.status()["url"] if is_self else service.primary_url()
    found = {
        "ha_enabled": True,
        "is_self": is_self,
        "leader_address": url or "",
        "leader_cluster_address": "",
        "performance_standby": False,
    }
    return Response(_encode(found), content_type=JSON)


def lookup_self(asked: RequestContext) -> Response:
    """Describe the caller's own token."""
    plain_only(asked)
    holder = asked.principal
    made = next((t for t in asked.service.tokens() if t.accessor == holder.accessor), None)
    created_ms = made.created_ms if made is not None else 0
    left_s = max(0, holder.expires_ms - time.time_ns() // 1_000_000) // 1000
    data = {
        "id": find_token(asked.headers),
        "accessor": holder.accessor,
        "display_name": made.name if made is not None and made.name else holder.name,
        "policies": holder.roles,
        "creation_time": created_ms // 1000,
        "issue_time": timestamp(created_ms),
        "expire_time": timestamp(holder.expires_ms) or None,
        "ttl": left_s,
        "creation_ttl": max(0, holder.expires_ms - created_ms) // 1000,
        "explicit_max_ttl": 0,
        "num_uses": max(0, holder.uses_left),
        "renewable": False,
        "orphan": made is None or not made.parent,
        "path": "auth/token/create",
        "type": "service",
        "entity_id": "",
        "meta": None,
    }
    return answer(asked, _encode(data))


def renew_self(asked: RequestContext) -> Response:
    """Accept the renewal of a token that never expires. Other tokens cannot be renewed."""
    holder = asked.principal
    if holder.expires_ms:
        raise ApiError(400, "lease is not renewable: create a new token before this one expires")
    auth = {
        "client_token": find_token(asked.headers),
        "accessor": holder.accessor,
        "policies": holder.roles,
        "token_policies": holder.roles,
        "metadata": None,
        "lease_duration": 0,
        "renewable": False,
    }
    return Response(_encode({"request_id": asked.request_id, "auth": auth}), content_type=JSON)


def unknown_route(path: str) -> ApiError:
    """Return the 404 error for a path below `/v1/` that the store does not implement."""
    return ApiError(
        404,
        f'no handler for route "{path}": this store implements KV version 2 and only part of sys/ '
        "and auth/",
    )
