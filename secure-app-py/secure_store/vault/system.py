"""What Vault's clients ask first: is it up, where is the engine, who am I."""

from __future__ import annotations

import time

import msgspec

from secure_store.api import access
from secure_store.api.request import Answer, Asked
from secure_store.vault.dialect import JSON, answer, find_token, timestamp
from secure_store.vault.secrets import folder_of, plain_only
from secure_store.vendor.nodekit.http.errors import ApiError

# What clients compare to know what they may ask: that of the API, not of this program.
VERSION = "1.16.0+secure-store"
MOUNT = {
    "type": "kv",
    "description": "the whole store",
    "accessor": "kv_secure_store",
    "options": {"version": "2"},
    "config": {"default_lease_ttl": 0, "max_lease_ttl": 0, "force_no_cache": False},
    "local": False,
    "seal_wrap": False,
    "external_entropy_access": False,
}
_encode = msgspec.json.Encoder().encode


def health(asked: Asked) -> Answer:
    """200 the primary, 429 the replica, 503 while the node cannot serve (Vault's word: sealed);
    `standbyok` and the `…code` parameters choose others."""
    given = asked.query()
    is_sealed = asked.service.not_ready_because() is not None
    is_standby = not asked.service.is_primary_here()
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
    return Answer(_encode(state), code, content_type=JSON)


def initialized(asked: Asked) -> Answer:
    return Answer(b'{"initialized":true}', content_type=JSON)


def seal_status(asked: Asked) -> Answer:
    is_sealed = asked.service.not_ready_because() is not None
    state = {"type": "none", "initialized": True, "sealed": is_sealed, "t": 1, "n": 1,
             "progress": 0, "nonce": "", "version": VERSION, "build_date": "", "migration": False,
             "recovery_seal": False, "storage_type": "replicated"}  # fmt: skip
    return Answer(_encode(state), content_type=JSON)


async def leader(asked: Asked) -> Answer:
    """Who the primary is: `vault status` asks, as a readiness probe without a token. Where the
    primary is, only the holder of one is told."""
    service = asked.service
    is_self = service.is_primary_here()
    url = None
    if find_token(asked.headers):
        access.identify(asked)
        if asked.principal.uses_left >= 0:
            await access.spend(asked)
        url = service.status()["url"] if is_self else service.primary_url()
    found = {
        "ha_enabled": True,
        "is_self": is_self,
        "leader_address": url or "",
        "leader_cluster_address": "",
        "performance_standby": False,
    }
    return Answer(_encode(found), content_type=JSON)


def mounts(asked: Asked) -> Answer:
    return answer(asked, _encode({"secret/": MOUNT}))


def mount(asked: Asked) -> Answer:
    """Of the engine that a path leads to: every folder is one."""
    asked.names = {"mount": asked.names["path"].partition("/")[0]}
    description = f"the folder {folder_of(asked)}" if folder_of(asked) else MOUNT["description"]
    path = f"{asked.names['mount']}/"
    return answer(asked, _encode({**MOUNT, "description": description, "path": path}))


def visible_mounts(asked: Asked) -> Answer:
    token = {"type": "token", "description": "tokens of this store", "options": None}
    return answer(asked, _encode({"secret": {"secret/": MOUNT}, "auth": {"token/": token}}))


def lookup_self(asked: Asked) -> Answer:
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


def renew_self(asked: Asked) -> Answer:
    """A token that ends cannot be renewed, one that does not need not be."""
    holder = asked.principal
    if holder.expires_ms:
        raise ApiError(400, "lease is not renewable: make the next token before this one ends")
    auth = {
        "client_token": find_token(asked.headers),
        "accessor": holder.accessor,
        "policies": holder.roles,
        "token_policies": holder.roles,
        "metadata": None,
        "lease_duration": 0,
        "renewable": False,
    }
    return Answer(_encode({"request_id": asked.request_id, "auth": auth}), content_type=JSON)


def unknown(asked: Asked) -> Answer:
    raise ApiError(
        404,
        f'no handler for route "{asked.names["path"]}": this store has KV version 2, and of '
        "sys/ and auth/ what its clients ask",
    )
