"""Handlers for Vault's `auth/approle/` endpoints. Vault's *policies* are this store's roles."""

from typing import Any

import msgspec

from secure_store.api.credentials import approle_registry as registry
from secure_store.api.credentials.login import log_in
from secure_store.api.keys.operations import not_found
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response
from secure_store.node.logins import approle_entries
from secure_store.node.logins.approle_entries import AppRole, AppRoleSettings, StoredSecretId
from secure_store.vault import token_settings
from secure_store.vault.dialect import (
    Duration,
    NameList,
    envelope,
    format_timestamp,
    no_content,
    parse_duration,
    read_body,
    reject_unsupported_headers,
    unknown_field_warnings,
)
from secure_store.vault.fields import parse_key_values, parse_metadata, split_names
from secure_store.vault.token_settings import TokenFields, UseCount, reject_cidrs
from secure_store.vault.tokens import new_token_response
from secure_store.vendor.nodekit.http.errors import ApiError, Headers

NEVER = "0001-01-01T00:00:00Z"  # Go's zero time.


class _RoleBody(TokenFields, frozen=True):
    """The settings to change. None leaves a setting as it is."""

    role_id: str | None = None
    secret_id_ttl: Duration = None
    secret_id_num_uses: UseCount = None
    # These are accepted only with their default value.
    bind_secret_id: bool | None = None
    local_secret_ids: bool | None = None
    token_explicit_max_ttl: Duration = None
    secret_id_bound_cidrs: NameList = None
    bound_cidr_list: NameList = None


class _SecretIdBody(msgspec.Struct, frozen=True):
    secret_id: str | None = None
    secret_id_accessor: str | None = None
    metadata: str | dict[str, Any] | None = None  # Vault expects a string. See `parse_key_values`.
    ttl: Duration = None
    num_uses: UseCount = None
    cidr_list: NameList = None
    token_bound_cidrs: NameList = None


class _LoginBody(msgspec.Struct, frozen=True):
    role_id: str | None = None
    secret_id: str | None = None


async def login(request: RequestContext) -> Response:
    """Exchange a role ID and a secret ID for a token."""
    body = read_body(request, _LoginBody)
    # Credentials that were read from a file often end with a line break.
    role_id, secret = (body.role_id or "").strip(), (body.secret_id or "").strip()
    if not role_id:
        raise ApiError(400, "missing role_id")
    return new_token_response(request, await log_in(request, role_id, secret))


def _authorized_name(request: RequestContext) -> str:
    reject_unsupported_headers(request)
    return registry.authorize(request, request.path_params["name"].lower())


def _read_approle(request: RequestContext) -> AppRole:
    stored = approle_entries.find(request.node.reader, _authorized_name(request))
    if stored is None:
        raise not_found()
    return stored[0]


def _respond(request: RequestContext, data: object, headers: Headers = ()) -> Response:
    return envelope(request, msgspec.json.encode(data), headers=headers, mount_type="approle")


def _respond_with_keys(request: RequestContext, keys: list[str]) -> Response:
    if not keys:
        raise not_found()
    return _respond(request, {"keys": keys})


# --- AppRoles


def list_roles(request: RequestContext) -> Response:
    """List the AppRoles that the caller may administer."""
    reject_unsupported_headers(request)
    return _respond_with_keys(request, registry.list_names(request))


def read_role(request: RequestContext) -> Response:
    """Return an AppRole's settings."""
    settings = _read_approle(request).settings
    data: dict[str, object] = {
        "bind_secret_id": True,
        "local_secret_ids": False,
        "secret_id_bound_cidrs": None,
        "secret_id_num_uses": settings.secret_id_uses,
        "secret_id_ttl": settings.secret_id_ttl_ms // 1000,
        **token_settings.describe(settings),
    }
    if settings.names_default_policy:
        data["token_policies"] = sorted({*settings.roles, "default"})
    return _respond(request, data)


async def write_role(request: RequestContext) -> Response:
    """Create an AppRole, or change the settings that the request names."""
    body = read_body(request, _RoleBody)
    name = _authorized_name(request)
    changes = _requested_settings(request, body)

    def update(settings: AppRoleSettings) -> AppRoleSettings:
        return msgspec.structs.replace(settings, **changes)

    approle, headers = await registry.put(request, name, update, body.role_id or None)
    warnings = token_settings.warnings(request, body, approle.settings)
    warnings += unknown_field_warnings(request, _RoleBody, "role_name", "alias_metadata")
    if not warnings:
        return no_content(headers)
    return envelope(request, b"null", headers=headers, mount_type="approle", warnings=warnings)


def _requested_settings(request: RequestContext, body: _RoleBody) -> dict[str, object]:
    """Return the fields of `AppRoleSettings` that a request sets. Raise ApiError 400."""
    reject_cidrs(body, "secret_id_bound_cidrs", "bound_cidr_list")
    if body.bind_secret_id is False:
        raise ApiError(400, "bind_secret_id=false is not supported: a login needs a secret ID")
    if body.local_secret_ids:
        raise ApiError(400, "local_secret_ids is not supported: all data is replicated")
    if parse_duration(body.token_explicit_max_ttl):
        raise ApiError(400, "token_explicit_max_ttl is not supported: use token_max_ttl")
    policies = {name.lower() for name in split_names(body.requested_policies)}
    return token_settings.requested_changes(
        request,
        body,
        secret_id_ttl_ms=token_settings.optional_duration(body.secret_id_ttl),
        secret_id_uses=body.secret_id_num_uses,
        names_default_policy=None if body.requested_policies is None else "default" in policies,
    )


async def delete_role(request: RequestContext) -> Response:
    """Remove an AppRole with its secret IDs and tokens."""
    return no_content(await registry.delete(request, _authorized_name(request)) or ())


def read_role_id(request: RequestContext) -> Response:
    """Return an AppRole's role ID."""
    return _respond(request, {"role_id": _read_approle(request).role_id})


async def write_role_id(request: RequestContext) -> Response:
    """Replace an AppRole's role ID, for example with the one that it had in Vault."""
    role_id = read_body(request, _RoleBody).role_id
    approle = _approle_to_change(request)
    if not role_id:
        raise ApiError(400, "missing role_id")
    _, headers = await registry.put(request, approle.name, lambda settings: settings, role_id)
    return no_content(headers)


def _approle_to_change(request: RequestContext) -> AppRole:
    name = _authorized_name(request)
    access.require_primary(request.node)
    return registry.require(request.node, name)[0]


# --- Secret IDs


async def create_secret_id(request: RequestContext) -> Response:
    """Issue a random secret ID."""
    return await _issue_secret_id(request, read_body(request, _SecretIdBody), None)


async def create_custom_secret_id(request: RequestContext) -> Response:
    """Register a secret ID that the caller has chosen, for example one from Vault."""
    body = read_body(request, _SecretIdBody)
    return await _issue_secret_id(request, body, body.secret_id or "")


async def _issue_secret_id(
    request: RequestContext, body: _SecretIdBody, custom_secret: str | None
) -> Response:
    name = _authorized_name(request)
    reject_cidrs(body, "cidr_list", "token_bound_cidrs")
    spec = registry.SecretIdSpec(
        ttl_ms=parse_duration(body.ttl),
        uses=body.num_uses or 0,
        metadata=_parse_secret_id_metadata(body.metadata),
        custom_secret=custom_secret,
    )
    issued = await registry.create_secret_id(request, name, spec)
    secret_id = issued.secret_id
    data = {
        "secret_id": issued.secret,
        "secret_id_accessor": secret_id.accessor,
        "secret_id_ttl": _ttl_s(secret_id),
        "secret_id_num_uses": secret_id.max_uses,
    }
    warnings = unknown_field_warnings(request, _SecretIdBody, "role_name")
    return envelope(
        request,
        msgspec.json.encode(data),
        headers=issued.headers,
        mount_type="approle",
        warnings=warnings,
    )


def _parse_secret_id_metadata(metadata: str | dict[str, Any] | None) -> dict[str, str]:
    entries = parse_key_values(metadata, "metadata") if isinstance(metadata, str) else metadata
    return parse_metadata(entries or {}, "metadata")


def _ttl_s(secret_id: approle_entries.SecretId) -> int:
    return max(0, secret_id.expires_ms - secret_id.created_ms) // 1000


def list_secret_ids(request: RequestContext) -> Response:
    """List the accessors of an AppRole's secret IDs."""
    name = _authorized_name(request)
    approle, _ = approle_entries.find(request.node.reader, name) or (None, 0)
    if approle is None:
        raise ApiError(400, f'role "{name}" does not exist')
    secret_ids = approle_entries.list_secret_ids(request.node.reader, approle)
    return _respond_with_keys(request, [stored.secret_id.accessor for stored in secret_ids])


def _requested_secret_id(request: RequestContext) -> StoredSecretId | None:
    """Return the secret ID that the body names by its secret or by its accessor."""
    body, approle = read_body(request, _SecretIdBody), _approle_to_change(request)
    if body.secret_id:
        return registry.find_secret_id(request.node, approle, body.secret_id)
    if not body.secret_id_accessor:
        raise ApiError(400, "missing secret_id or secret_id_accessor")
    stored = registry.find_secret_id_by_accessor(request.node, approle, body.secret_id_accessor)
    if stored is None:  # Terraform's Vault provider looks for this text.
        raise ApiError(404, "failed to find accessor entry for secret_id_accessor")
    return stored


def lookup_secret_id(request: RequestContext) -> Response:
    """Describe a secret ID."""
    stored = _requested_secret_id(request)
    if stored is None:
        return no_content()
    secret_id, to_unix_ms = stored.secret_id, request.node.clock.to_unix_ms
    data = {
        "cidr_list": [],
        "token_bound_cidrs": [],
        "creation_time": format_timestamp(to_unix_ms(secret_id.created_ms)),
        "last_updated_time": format_timestamp(to_unix_ms(secret_id.created_ms)),
        "expiration_time": format_timestamp(to_unix_ms(secret_id.expires_ms)) or NEVER,
        "metadata": secret_id.metadata,
        "secret_id_accessor": secret_id.accessor,
        "secret_id_num_uses": stored.uses_left or 0,
        "secret_id_ttl": _ttl_s(secret_id),
    }
    return _respond(request, data)


async def destroy_secret_id(request: RequestContext) -> Response:
    """Remove a secret ID."""
    stored = _requested_secret_id(request)
    return no_content(await registry.destroy_secret_id(request, stored) or ())
