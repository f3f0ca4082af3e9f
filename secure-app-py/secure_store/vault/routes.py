"""Routes of the Vault API and of Terraform's `http` backend."""

from collections.abc import Awaitable, Callable
from functools import partial

from secure_store.api.pipeline.request import Dialect, Handler, RequestContext, Response
from secure_store.api.reference.openapi import define_route
from secure_store.vault import (
    approles,
    auth_methods,
    jwt_login,
    mounts,
    secrets,
    system,
    terraform,
    tokens,
)
from secure_store.vault.capabilities import capabilities_self
from secure_store.vault.dialect import DIALECT
from secure_store.vendor.nodekit.http.request import unquote_utf8
from secure_store.vendor.nodekit.http.routes import Route

# The handler and the audit action for each KV endpoint and method. PUT means the same as POST.
_KV_HANDLERS: dict[tuple[str, str], tuple[Callable[[RequestContext], Awaitable[Response]], str]] = {
    ("data", "GET"): (secrets.read, "read"),
    ("data", "POST"): (secrets.write, "write"),
    ("data", "PATCH"): (secrets.patch, "patch"),
    ("data", "DELETE"): (secrets.delete, "delete"),
    ("subkeys", "GET"): (secrets.subkeys, "subkeys"),
    ("delete", "POST"): (secrets.delete_versions, "delete"),
    ("undelete", "POST"): (secrets.undelete_versions, "undelete"),
    ("destroy", "POST"): (secrets.destroy_versions, "destroy"),
    ("metadata", "GET"): (secrets.read_metadata, "metadata"),
    ("metadata", "POST"): (secrets.write_metadata, "write_metadata"),
    ("metadata", "PATCH"): (secrets.patch_metadata, "write_metadata"),
    ("metadata", "DELETE"): (secrets.delete_metadata, "destroy"),
    ("config", "GET"): (secrets.read_config, "config"),
    ("config", "POST"): (secrets.write_config, "config"),
}


async def _dispatch_kv(method: str, request: RequestContext) -> Response:
    """Call the handler of a KV request. A route pattern cannot tell where the mount ends."""
    path = unquote_utf8(request.target.partition("?")[0]).removeprefix("/v1/")
    kv_path = await mounts.split_path(request, path)
    if kv_path is None or (kv_path.endpoint, method) not in _KV_HANDLERS:
        request.action = "vault/unknown"
        raise system.unknown_route(path)
    handler, action = _KV_HANDLERS[kv_path.endpoint, method]
    request.action = f"vault/{action}"
    request.path_params = {"mount": kv_path.mount, "path": kv_path.secret}
    return await handler(request)


def _routes(
    methods: str,
    path: str,
    handler: Handler,
    action: str,
    *,
    dialect: Dialect = DIALECT,
    is_write: bool = False,
    is_public: bool = False,
    is_probe: bool = False,
    needs_data: bool = True,
    max_body_bytes: int = 0,
) -> list[Route]:
    """Return one route for each of the space-separated methods."""
    return [
        define_route(
            method,
            path,
            handler,
            action=action,
            dialect=dialect,
            is_write=is_write,
            is_public=is_public or is_probe,
            is_probe=is_probe,
            needs_data=needs_data,
            max_body_bytes=max_body_bytes,
        )
        for method in methods.split()
    ]


def _kv_routes(method: str, path: str, action: str) -> list[Route]:
    """Return routes that lead to `_dispatch_kv`.

    The audit log records `action` for a request that is rejected before it is dispatched.
    """
    methods = "POST PUT" if method == "POST" else method
    handler = partial(_dispatch_kv, method)
    return _routes(methods, path, handler, f"vault/{action}", is_write=method != "GET")


def _terraform_routes(methods: str, handler: Handler, action: str) -> list[Route]:
    return _routes(
        methods,
        "/terraform/{name*}",
        handler,
        f"terraform/{action}",
        dialect=terraform.DIALECT,
        is_write=methods != "GET",
        max_body_bytes=terraform.MAX_STATE_BYTES if handler is terraform.write else 0,
    )


def _auth_routes(
    methods: str, path: str, handler: Handler, action: str, *, is_write: bool = False
) -> list[Route]:
    """Return routes below `auth/`. Clients may end the path of a list with a slash."""
    paths = (path, f"{path}/") if methods == "LIST" else (path,)
    methods = methods.replace("LIST", "GET").replace("POST", "POST PUT")
    return [
        route
        for path in paths
        for route in _routes(
            methods, f"/v1/auth/{path}", handler, f"vault/{action}", is_write=is_write
        )
    ]


def _login_routes(mount: str, handler: Handler) -> list[Route]:
    path = f"/v1/auth/{mount}/login"
    return _routes("POST PUT", path, handler, "vault/login", is_write=True, is_public=True)


_auth_writes = partial(_auth_routes, is_write=True)

_TOKEN_ROUTES = (
    *_auth_writes("POST", "token/create", tokens.create, "create_token"),
    *_auth_routes("GET POST", "token/lookup-self", tokens.lookup_self, "lookup_self"),
    *_auth_routes("POST", "token/lookup", tokens.lookup, "lookup_token"),
    *_auth_routes("POST", "token/lookup-accessor", tokens.lookup_accessor, "lookup_token"),
    *_auth_routes("LIST", "token/accessors", tokens.list_accessors, "list_tokens"),
    *_auth_writes("POST", "token/renew-self", tokens.renew_self, "renew_self"),
    *_auth_writes("POST", "token/renew", tokens.renew, "renew_token"),
    *_auth_writes("POST", "token/renew-accessor", tokens.renew_accessor, "renew_token"),
    *_auth_writes("POST", "token/revoke-self", tokens.revoke_self, "revoke_self"),
    *_auth_writes("POST", "token/revoke", tokens.revoke, "revoke_token"),
    *_auth_writes("POST", "token/revoke-accessor", tokens.revoke_accessor, "revoke_token"),
)

_ROLE = "approle/role/{name}"
_APPROLE_ROUTES = (
    *_login_routes("approle", approles.login),
    *_auth_routes("LIST", "approle/role", approles.list_roles, "list_approles"),
    *_auth_routes("GET", _ROLE, approles.read_role, "get_approle"),
    *_auth_writes("POST", _ROLE, approles.write_role, "put_approle"),
    *_auth_writes("DELETE", _ROLE, approles.delete_role, "delete_approle"),
    *_auth_routes("GET", f"{_ROLE}/role-id", approles.read_role_id, "get_approle"),
    *_auth_writes("POST", f"{_ROLE}/role-id", approles.write_role_id, "put_approle"),
    *_auth_routes("LIST", f"{_ROLE}/secret-id", approles.list_secret_ids, "list_secret_ids"),
    *_auth_writes("POST", f"{_ROLE}/secret-id", approles.create_secret_id, "create_secret_id"),
    *_auth_writes(
        "POST", f"{_ROLE}/custom-secret-id", approles.create_custom_secret_id, "create_secret_id"
    ),
    *(
        route
        for path in (f"{_ROLE}/secret-id", f"{_ROLE}/secret-id-accessor")
        for route in (
            *_auth_routes("POST", f"{path}/lookup", approles.lookup_secret_id, "lookup_secret_id"),
            *_auth_writes(
                "POST DELETE", f"{path}/destroy", approles.destroy_secret_id, "destroy_secret_id"
            ),
        )
    ),
)

# The routes of roles come first, because a role may be called `config` or `login`.
_JWT_ROLE = "{mount*}/role/{name}"
_JWT_ROUTES = (
    *_auth_routes("GET", _JWT_ROLE, jwt_login.read_role, "get_jwt_role"),
    *_auth_writes("POST", _JWT_ROLE, jwt_login.write_role, "put_jwt_role"),
    *_auth_writes("DELETE", _JWT_ROLE, jwt_login.delete_role, "delete_jwt_role"),
    *_auth_routes("LIST", "{mount*}/role", jwt_login.list_roles, "list_jwt_roles"),
    *_auth_routes("GET", "{mount*}/config", jwt_login.read_config, "get_jwt_config"),
    *_auth_writes("POST", "{mount*}/config", jwt_login.write_config, "put_jwt_config"),
    *_login_routes("{mount*}", jwt_login.login),
)

_AUTH_METHOD = "/v1/sys/auth/{path*}"
_AUTH_MOUNT = "/v1/sys/mounts/auth/{path*}"
_MOUNT = "/v1/sys/mounts/{path*}"
_UI_MOUNTS = "/v1/sys/internal/ui/mounts"

# The first route that matches is used.
ROUTES = (
    *_routes("GET", "/v1/sys/health", system.health, "vault/health", is_probe=True),
    *_routes("GET", "/v1/sys/init", system.initialized, "vault/initialized", is_probe=True),
    *_routes("GET", "/v1/sys/seal-status", system.seal_status, "vault/seal_status", is_probe=True),
    *_routes(
        "GET", "/v1/sys/leader", system.leader, "vault/leader", is_public=True, needs_data=False
    ),
    *_routes("GET", "/v1/sys/mounts", mounts.list_mounts, "vault/mounts"),
    *_routes("GET", _AUTH_MOUNT, auth_methods.read_method, "vault/auth_methods"),
    *_routes(
        "POST PUT", _AUTH_MOUNT, auth_methods.enable_method, "vault/enable_auth", is_write=True
    ),
    *_routes("GET", _MOUNT, mounts.read_mount, "vault/mount"),
    *_routes("POST PUT", _MOUNT, mounts.enable_mount, "vault/enable_mount", is_write=True),
    *_routes("DELETE", _MOUNT, mounts.disable_mount, "vault/disable_mount", is_write=True),
    *_routes("GET", _UI_MOUNTS, mounts.list_ui_mounts, "vault/visible_mounts"),
    *_routes("GET", _UI_MOUNTS + "/{path*}", mounts.read_mount, "vault/mount"),
    *_routes("GET", "/v1/sys/auth", auth_methods.list_methods, "vault/auth_methods"),
    *_routes("GET", _AUTH_METHOD, auth_methods.read_method, "vault/auth_methods"),
    *_routes(
        "POST PUT", _AUTH_METHOD, auth_methods.enable_method, "vault/enable_auth", is_write=True
    ),
    *_routes(
        "DELETE", _AUTH_METHOD, auth_methods.disable_method, "vault/disable_auth", is_write=True
    ),
    *_routes("POST PUT", "/v1/sys/capabilities-self", capabilities_self, "vault/capabilities"),
    *_TOKEN_ROUTES,
    *_APPROLE_ROUTES,
    *_JWT_ROUTES,
    *_routes(
        "POST PUT",
        "/v1/auth/{path*}",
        auth_methods.reject_method,
        "vault/unsupported_auth",
        is_public=True,
    ),
    *_kv_routes("GET", "/v1/{mount}/metadata", "list"),
    *_kv_routes("GET", "/v1/{mount}/metadata/", "list"),
    *(
        route
        for (endpoint, method), (_, action) in _KV_HANDLERS.items()
        for route in _kv_routes(
            method,
            "/v1/{mount}/config" if endpoint == "config" else f"/v1/{{mount}}/{endpoint}/{{path*}}",
            action,
        )
    ),
    *(
        route
        for method in ("GET", "POST", "PATCH", "DELETE")
        for route in _kv_routes(method, "/v1/{path*}", "unknown")
    ),
    *_terraform_routes("GET", terraform.read, "read"),
    *_terraform_routes("POST PUT PATCH", terraform.write, "write"),
    *_terraform_routes("DELETE", terraform.delete, "delete"),
    *_terraform_routes("LOCK", terraform.lock, "lock"),
    *_terraform_routes("UNLOCK", terraform.unlock, "unlock"),
)
