"""Changing mounts and JWT roles.

The writer of a mount's configuration chooses the trusted keys, and could thereby log in with any of
its JWT roles. A login's token is therefore limited to the permissions of that writer, and to those
of the JWT role's writer. `approle_registry.py` describes these *ceilings*.

Writes are planned in the order of their submission. Each operation here reads and submits without
waiting in between, so a version check cannot match an entry that was deleted and created again.
"""

import re
import secrets
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from secure_store.api.credentials import token_lifecycle
from secure_store.api.credentials.login_methods import retry_on_conflict, validate_settings
from secure_store.api.keys.operations import submit_write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, encode_json
from secure_store.api.schemas import validate_key
from secure_store.core.access.claims import as_list
from secure_store.core.access.policy import contains_path, has_irregular_segment
from secure_store.core.keyspace.plan import CheckOp, DestroyOp, Op, RevokeOp, SetOp
from secure_store.node.logins import issuer
from secure_store.node.logins.jwt_entries import (
    IssuerConfig,
    JwtRole,
    Mount,
    MountType,
    RoleSettings,
    find_mount,
    find_role,
    granted_role_sets,
    mount_paths,
)
from secure_store.node.node import StoreNode
from secure_store.vendor.nodekit.http.errors import ApiError, Headers

MAX_BOUND_VALUES = 500  # Per JWT role. A login compares each with every item of its claim.
_ROLE_NAME = re.compile(r"[a-z0-9_][a-z0-9_.-]{0,127}")


# --- Reading


def validate_role_name(name: str) -> str:
    """Return the name of a JWT role if it is well formed, or raise a 400."""
    if not _ROLE_NAME.fullmatch(name):
        detail = "expected up to 128 letters, digits, '_', '.' and '-'"
        raise ApiError(400, "Invalid field", field="name", detail=detail)
    return name


def require_mount(node: StoreNode, path: str, status: int = 400) -> tuple[Mount, int]:
    """Return a mount and the version of its key, or raise an `ApiError` with this status."""
    stored = find_mount(node.reader, path)
    if stored is None:
        detail = (
            f"auth/{path[:64]} is not among the enabled Kubernetes and JWT mounts. AppRole is "
            "available only at auth/approle"
        )
        raise ApiError(status, "Login method not found", detail=detail)
    return stored


# --- Writing. The caller checks the permission, and receives the response headers.


async def retry[T](context: RequestContext, attempt: Callable[[], Awaitable[T]]) -> T:
    """Run `attempt` on the primary, and repeat it if an entry that it read has changed."""
    return await retry_on_conflict(context, attempt, "login method")


async def _write(context: RequestContext, build_ops: Callable[[], list[Op]]) -> Headers:
    async def attempt() -> Headers:
        ops = tuple(build_ops())
        _, headers = await submit_write(context, ops, cache_response=False, ignore_missing=True)
        return headers

    return await retry(context, attempt)


async def enable(
    context: RequestContext,
    path: str,
    mount_type: MountType,
    description: str,
    inert_settings: dict[str, object],
) -> Headers:
    """Create a mount."""
    validate_key(path, "path")
    # Those segments would make the paths of the mount's endpoints ambiguous.
    if has_irregular_segment(path) or {"role", "tune"} & set(path.split("/")[1:]):
        raise ApiError(400, f"the path {path!r} has an empty, '.', 'role' or 'tune' segment")
    mount = Mount(
        path, secrets.token_hex(8), mount_type, description, inert_settings=inert_settings
    )
    context.detail = f"type={mount_type}"

    def build_ops() -> list[Op]:
        for other in ("approle", "token", *mount_paths(context.node.reader)):
            if contains_path(other, path) or contains_path(path, other):
                raise ApiError(400, f"path is already in use at {other}/")
        return [SetOp(mount.key, encode_json(mount), expected=0)]

    return await _write(context, build_ops)


async def tune(
    context: RequestContext, path: str, description: str | None, inert_settings: dict[str, object]
) -> Headers:
    """Change some of a mount's inert settings, and its description unless that is None."""

    def build_ops() -> list[Op]:
        mount, version = require_mount(context.node, path)
        if description is None and not inert_settings:
            return []
        updated = replace(
            mount,
            description=mount.description if description is None else description,
            inert_settings=mount.inert_settings | inert_settings,
        )
        return [SetOp(mount.key, encode_json(updated), version)]

    return await _write(context, build_ops)


async def disable(context: RequestContext, path: str) -> Headers:
    """Remove a mount if it exists, with its JWT roles and all tokens from their logins.

    This misses a JWT role whose creation has not been committed yet. That role never gets a token,
    because its internal key contains the `uid` of the removed mount.
    """

    def build_ops() -> list[Op]:
        mount, version = find_mount(context.node.reader, path) or (None, 0)
        if mount is None:
            return []
        names = context.node.reader.entry_names(mount.roles_prefix)
        removals = [op for name in names for op in _role_removal(mount, name)]
        return [CheckOp(mount.key, version), DestroyOp(mount.key, None), *removals]

    return await _write(context, build_ops)


async def configure(context: RequestContext, mount: Mount, config: IssuerConfig) -> Headers:
    """Replace a mount's configuration. Raise a 400 unless the keys can be loaded now."""
    node = context.node
    ceilings = token_lifecycle.login_ceilings(context, context.principal.roles)
    access.reject_escalation(context, granted_role_sets(node.reader, mount))
    try:
        key_set = await issuer.load_keys(config, node.config.issuer_proxy)
    except issuer.IssuerError as e:
        advice = ""
        if mount.type == "kubernetes" and not config.pem_keys:
            advice = ". Check kubernetes_ca_cert and token_reviewer_jwt, or set pem_keys"
        raise ApiError(400, "Cannot load the issuer's keys", detail=f"{e}{advice}") from None
    source = "PEM" if config.pem_keys else config.jwks_url or config.discovery_url
    context.detail = f"keys={len(key_set.keys)} source={source.partition('?')[0][:256]}"

    def build_ops() -> list[Op]:
        current, version = require_mount(node, mount.path, 404)
        if current.uid != mount.uid:
            raise ApiError(409, f"auth/{mount.path} was replaced during this request")
        updated = replace(current, config=config, key_set=key_set, ceilings=ceilings)
        return [SetOp(mount.key, encode_json(updated), version)]

    return await _write(context, build_ops)


async def put_role(
    context: RequestContext,
    path: str,
    name: str,
    update: Callable[[Mount, RoleSettings], RoleSettings],
) -> Headers:
    """Create or change a JWT role. `update` maps its settings, or the defaults, to the new ones."""

    def build_ops() -> list[Op]:
        mount, mount_version = require_mount(context.node, path, 404)
        old, version = find_role(context.node.reader, mount, name) or (None, 0)
        settings = update(mount, old.settings if old else RoleSettings())
        _validate_role(settings)
        role = JwtRole(settings, token_lifecycle.login_ceilings(context, settings.roles))
        context.detail = f"roles={','.join(settings.roles)}"
        key = mount.roles_prefix + name
        return [CheckOp(mount.key, mount_version), SetOp(key, encode_json(role), version)]

    return await _write(context, build_ops)


def _validate_role(settings: RoleSettings) -> None:
    """Raise a 400 if the token settings are invalid, or too many values are bound."""
    validate_settings(settings)
    if 0 < settings.token_max_ttl_ms < settings.token_period_ms:
        detail = f"{settings.token_period_ms} ms exceed {settings.token_max_ttl_ms} ms"
        raise ApiError(400, "token_period must not exceed token_max_ttl", detail=detail)
    if sum(len(as_list(bound)) for bound in settings.bound_claims.values()) > MAX_BOUND_VALUES:
        raise ApiError(400, f"a role can bind at most {MAX_BOUND_VALUES} values")


async def delete_role(context: RequestContext, path: str, name: str) -> Headers:
    """Remove a JWT role if it exists, with all tokens from its logins."""
    return await _write(
        context, lambda: _role_removal(require_mount(context.node, path, 404)[0], name)
    )


def _role_removal(mount: Mount, name: str) -> list[Op]:
    return [DestroyOp(mount.roles_prefix + name, None), RevokeOp(mount.principal_name(name))]
