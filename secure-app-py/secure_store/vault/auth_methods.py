"""Vault's authentication methods. Tokens and AppRole are always enabled, and no other can be."""

from __future__ import annotations

import msgspec

from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response
from secure_store.core.keyspace.internal_keys import APPROLES_PREFIX
from secure_store.vault.dialect import NO_CONTENT, envelope, plugin_fields, read_body
from secure_store.vendor.nodekit.http.errors import ApiError

_DISPLAY_NAMES = {"kubernetes": "Kubernetes", "jwt": "JWT", "oidc": "OIDC"}
_ADVICE = "use AppRole, at auth/approle"
_CONFIG = {"default_lease_ttl": 0, "max_lease_ttl": 0, "token_type": "default-service"}

AUTH_METHODS = {
    f"{method}/": {
        "type": method,
        "description": description,
        "accessor": f"auth_{method}_secure_store",
        "config": _CONFIG,
        "options": None,
        **plugin_fields(f"auth/{method}"),
    }
    for method, description in (("approle", ""), ("token", "tokens of this store"))
}


class _Body(msgspec.Struct, frozen=True):
    type: str = ""
    jwt: object = None


def list_methods(request: RequestContext) -> Response:
    """Handle `GET sys/auth`."""
    return envelope(
        request, msgspec.json.encode(AUTH_METHODS), mount_type="system", is_flattened=True
    )


def read_method(request: RequestContext) -> Response:
    """Handle `GET sys/auth/<path>` and `GET sys/mounts/auth/<path>`, with an optional `/tune`."""
    path = request.path_params["path"].strip("/")
    name = path.removesuffix("/tune")
    if f"{name}/" not in AUTH_METHODS:
        raise ApiError(400, f"No auth engine at {name}/")
    method = AUTH_METHODS[f"{name}/"]
    data = method if name == path else {**_CONFIG, "description": method["description"]}
    return envelope(request, msgspec.json.encode(data), mount_type="system", is_flattened=True)


def enable_method(request: RequestContext) -> Response:
    """Accept `vault auth enable approle`, which setup scripts run, and reject anything else."""
    access.require(request, "admin", "admin")
    if request.path_params["path"].rstrip("/").endswith("/tune"):
        raise ApiError(400, "a login method has no settings: set the TTLs of each AppRole instead")
    method = read_body(request, _Body).type
    if method != "approle":
        raise _unsupported_error(method)
    if request.path_params["path"].strip("/") != "approle":
        raise ApiError(400, "AppRole is available only at its default path, auth/approle")
    return NO_CONTENT


def disable_method(request: RequestContext) -> Response:
    """Accept `vault auth disable approle` if no AppRole exists. Unlike Vault, delete nothing."""
    access.require(request, "admin", "admin")
    access.require_primary(request.service)
    path = request.path_params["path"].strip("/")
    if path == "token":
        raise ApiError(400, "token credential backend cannot be disabled")
    if path == "approle" and any(request.service.view.scan(APPROLES_PREFIX, "")):
        raise ApiError(400, "approle/ cannot be disabled: delete its AppRoles first")
    return NO_CONTENT


def reject_method(request: RequestContext) -> Response:
    """Explain why a request below `auth/` is not served. This needs no token, like a login."""
    mount, _, endpoint = request.path_params["path"].partition("/")
    if mount in ("approle", "token"):
        raise ApiError(404, f"auth/{mount}/{endpoint} is not supported by this store")
    # Both methods send a `jwt` field, and may be mounted under any name.
    if mount not in _DISPLAY_NAMES and read_body(request, _Body).jwt is not None:
        raise ApiError(400, f"Kubernetes and JWT login are not supported: {_ADVICE}")
    raise _unsupported_error(mount)


def _unsupported_error(method: str) -> ApiError:
    name = _DISPLAY_NAMES.get(method, f'"{method[:64]}"')
    return ApiError(400, f"the {name} login method is not supported: {_ADVICE}")
