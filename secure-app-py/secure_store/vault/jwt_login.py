"""Handlers for the endpoints below `auth/<mount>/` of Vault's JWT and Kubernetes methods."""

import msgspec

from secure_store.api.credentials import jwt_registry
from secure_store.api.credentials.jwt_login import log_in
from secure_store.api.keys.operations import not_found
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response
from secure_store.api.schemas import validate_key
from secure_store.core.access.tokens import inherited_principal
from secure_store.node.logins import jwt_entries
from secure_store.node.logins.jwt_entries import Mount, RoleSettings
from secure_store.vault import jwt_config, jwt_roles
from secure_store.vault.dialect import envelope, no_content, read_body, reject_unsupported_headers
from secure_store.vault.tokens import new_token_response


class _LoginBody(msgspec.Struct, frozen=True):
    role: str | None = None
    jwt: str | None = None


async def login(request: RequestContext) -> Response:
    """Exchange a JWT for a token."""
    body = read_body(request, _LoginBody)
    issued = await log_in(request, request.path_params["mount"], body.role or "", body.jwt or "")
    return new_token_response(request, issued)


def read_config(request: RequestContext) -> Response:
    """Return a mount's configuration."""
    mount, _ = jwt_registry.require_mount(request.node, _authorize_config(request), 404)
    if mount.config is None:
        raise not_found()
    return _respond(request, mount, mount.config.fields)


async def write_config(request: RequestContext) -> Response:
    """Replace a mount's whole configuration, so that the reviewer's JWT reaches no new host."""
    path = _authorize_config(request)
    access.require_primary(request.node)
    mount, _ = jwt_registry.require_mount(request.node, path, 404)
    config = jwt_config.parse(request, mount.type)
    return no_content(await jwt_registry.configure(request, mount, config))


def list_roles(request: RequestContext) -> Response:
    """List the JWT roles that the caller may administer."""
    reject_unsupported_headers(request)
    node, path = request.node, request.path_params["mount"]
    mount, _ = jwt_entries.find_mount(node.reader, path) or (None, 0)
    names = [
        name
        for name in (node.reader.entry_names(mount.roles_prefix) if mount else ())
        if node.authorizer.allows(request.principal, "admin", jwt_entries.role_path(path, name))
    ]
    if mount is None or not names:
        raise not_found()
    return _respond(request, mount, {"keys": names})


def read_role(request: RequestContext) -> Response:
    """Return a JWT role's settings."""
    path, name = _authorize_role(request)
    mount, _ = jwt_registry.require_mount(request.node, path, 404)
    stored = jwt_entries.find_role(request.node.reader, mount, name)
    if stored is None:
        raise not_found()
    return _respond(request, mount, jwt_roles.describe(mount.type, stored[0].settings))


async def write_role(request: RequestContext) -> Response:
    """Create a JWT role, or change the settings that the request names."""
    warnings: list[str] = []

    def update(mount: Mount, old: RoleSettings) -> RoleSettings:
        nonlocal warnings
        settings, warnings = jwt_roles.apply_request(request, mount.type, old)
        config_writer = inherited_principal(settings.roles, mount.ceilings)
        if request.node.authorizer.would_escalate(config_writer, settings.roles):
            warnings.append(
                "Logins will lack some permissions of token_policies, because the token that wrote "
                f"{jwt_entries.config_path(mount.path)} lacks them. Check that configuration, and "
                "write it again with a token that has those permissions"
            )
        return settings

    headers = await jwt_registry.put_role(request, *_authorize_role(request), update)
    if not warnings:
        return no_content(headers)
    return envelope(request, b"null", headers=headers, mount_type="jwt", warnings=warnings)


async def delete_role(request: RequestContext) -> Response:
    """Remove a JWT role with its tokens."""
    return no_content(await jwt_registry.delete_role(request, *_authorize_role(request)))


def _authorize_config(request: RequestContext) -> str:
    """Return the mount's path, if the caller may manage its configuration."""
    path = validate_key(request.path_params["mount"], "path")
    _authorize(request, jwt_entries.config_path(path))
    return path


def _authorize_role(request: RequestContext) -> tuple[str, str]:
    """Return the mount's path and the JWT role's name, if the caller may manage that role."""
    path = validate_key(request.path_params["mount"], "path")
    name = jwt_registry.validate_role_name(request.path_params["name"].lower())
    _authorize(request, jwt_entries.role_path(path, name))
    return path, name


def _authorize(request: RequestContext, key: str) -> None:
    reject_unsupported_headers(request)
    request.key = key
    access.require(request, "admin", key)


def _respond(request: RequestContext, mount: Mount, data: object) -> Response:
    return envelope(request, msgspec.json.encode(data), mount_type=mount.type)
