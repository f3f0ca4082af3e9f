"""Vault's `sys/capabilities-self`, which reports what the caller may do with API paths."""

import msgspec

from secure_store.api.credentials.token_lifecycle import may_create_children
from secure_store.api.pipeline.request import RequestContext, Response
from secure_store.core.access.policy import Verb
from secure_store.vault import mounts
from secure_store.vault.dialect import NameList, envelope, read_body
from secure_store.vault.fields import split_names
from secure_store.vendor.nodekit.http.errors import ApiError

MAX_PATHS = 100
_WRITE = ("create", "patch", "update")
# For each KV endpoint, the capabilities that a verb grants.
_CAPABILITIES: dict[str, dict[Verb, tuple[str, ...]]] = {
    "data": {"read": ("read",), "write": _WRITE, "delete": ("delete",)},
    "metadata": {"read": ("read",), "list": ("list",), "write": _WRITE, "destroy": ("delete",)},
    "subkeys": {"read": ("read",)},
    "delete": {"delete": ("update",)},
    "undelete": {"delete": ("update",)},
    "destroy": {"destroy": ("update",)},
}
_OWN_TOKEN_PATHS = {
    "auth/token/lookup-self": ["read"],
    "auth/token/renew-self": ["update"],
    "auth/token/revoke-self": ["update"],
    "sys/capabilities-self": ["update"],
}


class _Body(msgspec.Struct, frozen=True):
    paths: NameList = None
    path: NameList = None  # An earlier name of `paths`.


async def capabilities_self(request: RequestContext) -> Response:
    """Return the caller's capabilities on each of the requested paths."""
    body = read_body(request, _Body)
    paths = split_names(body.paths or body.path)
    if not 0 < len(paths) <= MAX_PATHS:
        raise ApiError(400, f"paths must be supplied, and at most {MAX_PATHS}")
    data = {path: await _capabilities(request, path.lstrip("/")) or ["deny"] for path in paths}
    if len(paths) == 1:
        data["capabilities"] = data[paths[0]]
    return envelope(request, msgspec.json.encode(data), mount_type="system", is_flattened=True)


async def _capabilities(request: RequestContext, path: str) -> list[str]:
    if path == "auth/token/create":
        return ["update"] if may_create_children(request) else []
    if path.partition("/")[0] in mounts.RESERVED:
        return _OWN_TOKEN_PATHS.get(path, [])
    kv_path = await mounts.split_path(request, path)
    if kv_path is None:
        return []
    key = mounts.key_prefix(kv_path.mount) + kv_path.secret
    if not key or key.endswith("/"):
        key += "*"  # For a folder, report what applies to the keys in it.
    return sorted(
        capability
        for verb, capabilities in _CAPABILITIES.get(kv_path.endpoint, {}).items()
        if request.node.authorizer.allows(request.principal, verb, key)
        for capability in capabilities
    )
