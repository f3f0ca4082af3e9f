"""Vault's table of authentication methods, `sys/auth`.

Tokens and AppRole are always enabled. The JWT and Kubernetes methods can be enabled at any path.
"""

from typing import Any

import msgspec

from secure_store.api.credentials import jwt_registry
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response
from secure_store.core.access.policy import MAX_KEY_BYTES, contains_path
from secure_store.core.internal_keys import APPROLES_PREFIX
from secure_store.node.logins import jwt_entries
from secure_store.node.logins.token_settings import DEFAULT_TTL_MS
from secure_store.vault.dialect import (
    envelope,
    no_content,
    parse_duration,
    plugin_fields,
    read_body,
)
from secure_store.vault.fields import Description, is_default
from secure_store.vendor.nodekit.http.errors import ApiError

_CONFIG = {"default_lease_ttl": 0, "max_lease_ttl": 0, "token_type": "default-service"}
_NO_SETTINGS = "a login method has no settings: set the TTLs of each {} instead"


def _describe(method: str, description: str, uid: str = "", **settings: object) -> dict[str, Any]:
    return {
        "type": method,
        "description": description,
        "accessor": f"auth_{method}_{uid or 'secure_store'}",
        "config": _CONFIG | settings,
        "options": None,
        **plugin_fields(f"auth/{uid or method}"),
    }


_BUILT_IN_METHODS = {
    "approle/": _describe("approle", ""),
    "token/": _describe("token", "tokens of this store"),
}


class _Body(msgspec.Struct, frozen=True):
    type: str = ""
    description: Description | None = None
    config: dict[str, object] | None = None


def visible_methods(request: RequestContext) -> dict[str, dict[str, Any]]:
    """Describe the built-in methods, and the mounts in which the caller may administer anything."""
    authorizer, principal = request.node.authorizer, request.principal
    return _BUILT_IN_METHODS | {
        f"{mount.path}/": _describe(
            mount.type, mount.description, mount.uid, **mount.inert_settings
        )
        for mount in jwt_entries.all_mounts(request.node.reader)
        if authorizer.allows(principal, "admin", "admin")
        or authorizer.allows_below(principal, "admin", f"auth/{mount.path}")
    }


def list_methods(request: RequestContext) -> Response:
    """Handle `GET sys/auth`."""
    data = msgspec.json.encode(visible_methods(request))
    return envelope(request, data, mount_type="system", is_flattened=True)


def read_method(request: RequestContext) -> Response:
    """Handle `GET sys/auth/<path>` and `GET sys/mounts/auth/<path>`, with an optional `/tune`."""
    path, is_tune = _split_path(request)
    method = visible_methods(request).get(f"{path}/")
    if method is None:
        raise ApiError(400, f"No auth engine at {path}/")
    data = {**method["config"], "description": method["description"]} if is_tune else method
    return envelope(request, msgspec.json.encode(data), mount_type="system", is_flattened=True)


async def enable_method(request: RequestContext) -> Response:
    """Handle `vault auth enable` and `vault auth tune`. Enabling AppRole has no effect."""
    access.require(request, "admin", "admin")
    path, is_tune = _split_path(request)
    body = read_body(request, _Body)
    if is_tune:
        if f"{path}/" in _BUILT_IN_METHODS:
            raise ApiError(400, _NO_SETTINGS.format("AppRole"))
        settings = _read_inert_settings(request, body)
        return no_content(await jwt_registry.tune(request, path, body.description, settings))
    match body.type:
        case "jwt" | "kubernetes" as method:
            description, settings = body.description or "", _read_inert_settings(request, body)
            return no_content(
                await jwt_registry.enable(request, path, method, description, settings)
            )
        case "approle" if path == "approle":
            return no_content()
        case "approle":
            raise ApiError(400, "AppRole is available only at its default path, auth/approle")
        case _:
            raise _unsupported_error(body.type)


async def disable_method(request: RequestContext) -> Response:
    """Handle `vault auth disable`. Unlike Vault, never delete AppRoles."""
    access.require(request, "admin", "admin")
    access.require_primary(request.node)
    path, is_tune = _split_path(request)
    if path == "token":
        raise ApiError(400, "token credential backend cannot be disabled")
    if path == "approle" and any(request.node.view.scan(APPROLES_PREFIX, "")):
        raise ApiError(400, "approle/ cannot be disabled: delete its AppRoles first")
    return no_content() if is_tune else no_content(await jwt_registry.disable(request, path))


def _split_path(request: RequestContext) -> tuple[str, bool]:
    """Return the method's path and whether `/tune` follows it. Name it in the audit entry too."""
    path = request.path_params["path"].strip("/")
    request.key = f"auth/{path[:MAX_KEY_BYTES]}"
    return path.removesuffix("/tune").rstrip("/"), path.endswith("/tune")


def _read_inert_settings(request: RequestContext, body: _Body) -> dict[str, object]:
    """Return the settings to read back. Raise ApiError 400 for one that limits tokens in Vault."""
    settings = (body.config or {}) | read_body(request, dict[str, object])
    inert_settings: dict[str, object] = {}
    for name, default in _CONFIG.items():
        if (value := settings.get(name)) in (None, ""):
            continue
        if value in (default, "system") or is_default(value):
            inert_settings[name] = default
        elif name.endswith("_ttl") and parse_duration(str(value)) == DEFAULT_TTL_MS:
            inert_settings[name] = DEFAULT_TTL_MS // 1000
        else:
            raise ApiError(400, _NO_SETTINGS.format("role"), field=name)
    if (visibility := settings.get("listing_visibility")) in ("hidden", "unauth"):
        inert_settings["listing_visibility"] = visibility
    return inert_settings


def reject_method(request: RequestContext) -> Response:
    """Explain why a request below `auth/` is not served. This needs no token, like a login."""
    path = request.path_params["path"]
    mounts = ("approle", "token", *jwt_entries.mount_paths(request.node.reader))
    if any(contains_path(mount, path) for mount in mounts):
        raise ApiError(404, f"auth/{path} is not supported by this store")
    raise _unsupported_error(path.partition("/")[0])


def _unsupported_error(method: str) -> ApiError:
    name = "OIDC" if method == "oidc" else f'"{method[:64]}"'
    advice = "use AppRole, at auth/approle, or enable the type jwt or kubernetes"
    return ApiError(400, f"the {name} login method is not supported: {advice}")
