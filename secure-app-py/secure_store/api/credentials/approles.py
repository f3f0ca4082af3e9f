"""The native routes for AppRoles and login."""

from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from secure_store.api.credentials import approle_registry as registry
from secure_store.api.credentials import jwt_login
from secure_store.api.credentials.login import log_in
from secure_store.api.credentials.token_lifecycle import undefined_roles
from secure_store.api.credentials.tokens import new_token_response
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response, json_response
from secure_store.api.reference.openapi import define_route
from secure_store.api.reference.responses import Count, Ok, TokenMade
from secure_store.api.schemas import PositiveMs, RoleNames, UseLimit, read_json
from secure_store.node.logins import approle_entries
from secure_store.vendor.nodekit.http.errors import ApiError

type Credential = Annotated[str, Meta(min_length=1, max_length=access.MAX_TOKEN_CHARACTERS)]


class AppRoleBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `PUT /approles/{name}`.

    Attributes:
        roles: The roles of its tokens, which must not grant more than the caller has. Example:
            ["user"]
        token_ttl_ms: The lifetime of a token after a login or a renewal. The default is one hour,
            or `token_max_ttl_ms` if that is less. Example: 3600000
        token_max_ttl_ms: The longest total lifetime of a token. Null means 32 days. Example:
            86400000
        token_period_ms: If set, tokens have this lifetime and can be renewed without limit.
            Example: 3600000
        token_uses: The number of requests per token. Null means unlimited. Example: 100
        secret_id_ttl_ms: The lifetime of a secret ID. Null means unlimited. Example: 600000
        secret_id_uses: The number of logins per secret ID. Null means unlimited. Example: 1
    """

    roles: RoleNames
    token_ttl_ms: PositiveMs | None = None
    token_max_ttl_ms: PositiveMs | None = None
    token_period_ms: PositiveMs | None = None
    token_uses: UseLimit | None = None
    secret_id_ttl_ms: PositiveMs | None = None
    secret_id_uses: UseLimit | None = None


class SecretIdBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /approles/{name}/secret-ids`. It can only lower the AppRole's limits.

    Attributes:
        ttl_ms: The lifetime in milliseconds. The default is the AppRole's setting. Example: 600000
        uses: The number of logins. The default is the AppRole's setting. Example: 1
    """

    ttl_ms: PositiveMs | None = None
    uses: UseLimit | None = None


class DestroySecretIdBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `DELETE /approles/{name}/secret-ids`.

    Attributes:
        accessor: The public identifier of the secret ID. Example:
            "7c1f0b52-3d0e-4c53-a5a4-2f3e6d1b9a80"
    """

    accessor: Annotated[str, Meta(min_length=1, max_length=64)]


class LoginBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /login`, with either an AppRole's credentials or a JWT.

    Attributes:
        role_id: The identifier of the AppRole, which acts as its user name. Example:
            "8b71ad02-1b61-40d5-8960-da4a04316c8e"
        secret_id: One of the AppRole's secret IDs. Example: "ssi_..."
        jwt: The JWT of a CI job or a pod. Example: "eyJ..."
        role: The JWT role. The default is the mount's `default_role`. Example: "deploy"
        mount: The path of the JWT or Kubernetes login method. Example: "jwt"
    """

    role_id: Credential | UnsetType = UNSET
    secret_id: Credential | UnsetType = UNSET
    jwt: str | UnsetType = UNSET
    role: Annotated[str, Meta(max_length=128)] = ""
    mount: Annotated[str, Meta(max_length=256)] = "jwt"


class AppRoleNames(msgspec.Struct, frozen=True):
    """The response to `GET /approles`.

    Attributes:
        approles: The names, in sorted order. Example: ["web"]
    """

    approles: list[str]


class AppRoleInfo(msgspec.Struct, frozen=True):
    """An AppRole.

    Attributes:
        name: The name of the AppRole. Example: "web"
        role_id: The identifier of the AppRole, which acts as its user name. Example:
            "8b71ad02-1b61-40d5-8960-da4a04316c8e"
        roles: The roles of its tokens. Example: ["user"]
        undefined_roles: The roles that have no policy, and therefore grant nothing. This includes
            the inherited roles that limit its logins. Example: ["biling"]
        token_ttl_ms: The lifetime of a token after a login or a renewal. Null means 32 days.
            Example: 3600000
        token_max_ttl_ms: The longest total lifetime of a token. Null means 32 days. Example:
            86400000
        token_period_ms: If set, tokens have this lifetime and can be renewed without limit.
            Example: 3600000
        token_uses: The number of requests per token. Null means unlimited. Example: 100
        secret_id_ttl_ms: The lifetime of a secret ID. Null means unlimited. Example: 600000
        secret_id_uses: The number of logins per secret ID. Null means unlimited. Example: 1
    """

    name: str
    role_id: str
    roles: tuple[str, ...]
    undefined_roles: list[str]
    token_ttl_ms: Count | None
    token_max_ttl_ms: Count | None
    token_period_ms: Count | None
    token_uses: Count | None
    secret_id_ttl_ms: Count | None
    secret_id_uses: Count | None


class AppRoleChanged(msgspec.Struct, frozen=True):
    """The response to the deletion of an AppRole or of one of its secret IDs.

    Attributes:
        status: Always `ok`.
        name: The name of the AppRole. Example: "web"
    """

    status: Ok
    name: str


class SecretIdCreated(msgspec.Struct, frozen=True):
    """The response to `POST /approles/{name}/secret-ids`.

    Attributes:
        status: Always `ok`.
        role_id: The identifier of the AppRole, which acts as its user name. Example:
            "8b71ad02-1b61-40d5-8960-da4a04316c8e"
        secret_id: The secret, which cannot be retrieved again. Example: "ssi_..."
        accessor: The public identifier of the secret ID. Example:
            "7c1f0b52-3d0e-4c53-a5a4-2f3e6d1b9a80"
        expires_ms: The expiry time in UTC milliseconds, or null for never. Example: 1767229200000
        uses_left: The number of remaining logins, or null for unlimited. Example: 1
    """

    status: Ok
    role_id: str
    secret_id: str
    accessor: str
    expires_ms: Count | None
    uses_left: Count | None


class SecretIdInfo(msgspec.Struct, frozen=True):
    """A secret ID without its secret.

    Attributes:
        accessor: The public identifier of the secret ID. Example:
            "7c1f0b52-3d0e-4c53-a5a4-2f3e6d1b9a80"
        created_ms: The time of creation, in UTC milliseconds. Example: 1767225600000
        expires_ms: The expiry time in UTC milliseconds, or null for never. Example: 1767229200000
        uses_left: The number of remaining logins, or null for unlimited. Example: 1
    """

    accessor: str
    created_ms: Count
    expires_ms: Count | None
    uses_left: Count | None


class SecretIds(msgspec.Struct, frozen=True):
    """The response to `GET /approles/{name}/secret-ids`.

    Attributes:
        secret_ids: The secret IDs that are still valid, oldest first.
    """

    secret_ids: list[SecretIdInfo]


DEFAULT_TOKEN_TTL_MS = 3_600_000


async def login(context: RequestContext) -> Response:
    """Exchange an AppRole's credentials or a JWT for a token."""
    body = read_json(context, LoginBody, check_nested_keys=True)
    if body.jwt is not UNSET:
        if body.role_id is not UNSET or body.secret_id is not UNSET:
            detail = "send either a JWT or an AppRole's credentials"
            raise ApiError(400, "Invalid field", field="jwt", detail=detail)
        issued = await jwt_login.log_in(context, body.mount.strip("/"), body.role, body.jwt)
        return new_token_response(context, issued)
    if body.role_id is UNSET or body.secret_id is UNSET:
        field = "role_id" if body.role_id is UNSET else "secret_id"
        raise ApiError(400, "Missing field", field=field)
    return new_token_response(context, await log_in(context, body.role_id, body.secret_id))


def list_approles(context: RequestContext) -> Response:
    """List the AppRoles that the caller may administer."""
    access.check_read_from(context)
    return json_response(AppRoleNames(registry.list_names(context)))


def get_approle(context: RequestContext) -> Response:
    """Return an AppRole's role ID and settings."""
    return json_response(_describe(context, _read_approle(context)))


async def put_approle(context: RequestContext) -> Response:
    """Create an AppRole, or replace its settings. Its role ID and secret IDs remain."""
    body = read_json(context, AppRoleBody, check_nested_keys=True)
    name = registry.authorize(context, context.path_params["name"])
    default_ttl_ms = min(DEFAULT_TOKEN_TTL_MS, body.token_max_ttl_ms or DEFAULT_TOKEN_TTL_MS)
    settings = approle_entries.AppRoleSettings(
        roles=body.roles,
        token_ttl_ms=body.token_ttl_ms or default_ttl_ms,
        token_max_ttl_ms=body.token_max_ttl_ms or 0,
        token_period_ms=body.token_period_ms or 0,
        token_uses=body.token_uses or 0,
        secret_id_ttl_ms=body.secret_id_ttl_ms or 0,
        secret_id_uses=body.secret_id_uses or 0,
    )
    approle, headers = await registry.put(context, name, lambda _: settings)
    return json_response(_describe(context, approle), headers)


async def delete_approle(context: RequestContext) -> Response:
    """Remove an AppRole with its secret IDs and tokens."""
    name = registry.authorize(context, context.path_params["name"])
    headers = await registry.delete(context, name)
    if headers is None:
        raise ApiError(404, "AppRole not found", detail=name)
    return json_response(AppRoleChanged("ok", name), headers)


async def create_secret_id(context: RequestContext) -> Response:
    """Issue a secret ID for an AppRole."""
    body = read_json(context, SecretIdBody, allow_empty=True, check_nested_keys=True)
    name = registry.authorize(context, context.path_params["name"])
    spec = registry.SecretIdSpec(ttl_ms=body.ttl_ms or 0, uses=body.uses or 0)
    issued = await registry.create_secret_id(context, name, spec)
    secret_id = issued.secret_id
    response = SecretIdCreated(
        "ok",
        issued.role_id,
        issued.secret,
        secret_id.accessor,
        context.node.clock.to_unix_ms(secret_id.expires_ms) or None,
        secret_id.max_uses or None,
    )
    return json_response(response, issued.headers)


def list_secret_ids(context: RequestContext) -> Response:
    """List an AppRole's secret IDs, without their secrets."""
    rows = [
        SecretIdInfo(
            stored.secret_id.accessor,
            context.node.clock.to_unix_ms(stored.secret_id.created_ms),
            context.node.clock.to_unix_ms(stored.secret_id.expires_ms) or None,
            stored.uses_left,
        )
        for stored in approle_entries.list_secret_ids(context.node.reader, _read_approle(context))
    ]
    return json_response(SecretIds(sorted(rows, key=lambda row: row.created_ms)))


async def destroy_secret_id(context: RequestContext) -> Response:
    """Remove one secret ID of an AppRole."""
    body = read_json(context, DestroySecretIdBody, check_nested_keys=True)
    name = registry.authorize(context, context.path_params["name"])
    access.require_primary(context.node)
    approle, _ = registry.require(context.node, name)
    stored = registry.find_secret_id_by_accessor(context.node, approle, body.accessor)
    headers = await registry.destroy_secret_id(context, stored)
    if headers is None:
        raise ApiError(404, "Secret ID not found")
    return json_response(AppRoleChanged("ok", name), headers)


def _read_approle(context: RequestContext) -> approle_entries.AppRole:
    name = registry.authorize(context, context.path_params["name"])
    access.check_read_from(context)
    return registry.require(context.node, name)[0]


def _describe(context: RequestContext, approle: approle_entries.AppRole) -> AppRoleInfo:
    settings = approle.settings
    return AppRoleInfo(
        name=approle.name,
        role_id=approle.role_id,
        roles=settings.roles,
        undefined_roles=undefined_roles(
            context,
            tuple(
                approle_entries.required_roles(
                    context.node.reader, context.node.authorizer, approle
                )
            ),
        ),
        token_ttl_ms=settings.token_ttl_ms or None,
        token_max_ttl_ms=settings.token_max_ttl_ms or None,
        token_period_ms=settings.token_period_ms or None,
        token_uses=settings.token_uses or None,
        secret_id_ttl_ms=settings.secret_id_ttl_ms or None,
        secret_id_uses=settings.secret_id_uses or None,
    )


_DELETE_HEADERS = ("X-Replication", "Idempotent-Replay")

ROUTES = (
    define_route(
        "POST",
        "/login",
        login,
        "Exchange an AppRole's role ID and secret ID, or a JWT, for a token",
        body=LoginBody,
        is_repeatable=True,
        body_variants=({"required": ["role_id", "secret_id"]}, {"required": ["jwt"]}),
        response=TokenMade,
        error_statuses=(401, 421, 429, 503, 507),
        headers=("X-Replication",),
        is_public=True,
        is_write=True,
    ),
    define_route(
        "GET",
        "/approles",
        list_approles,
        "List the AppRoles that the caller may administer",
        response=AppRoleNames,
    ),
    define_route(
        "GET",
        "/approles/{name}",
        get_approle,
        "Get an AppRole's role ID and settings",
        response=AppRoleInfo,
        error_statuses=(404,),
    ),
    define_route(
        "PUT",
        "/approles/{name}",
        put_approle,
        "Create an AppRole or replace its settings",
        body=AppRoleBody,
        is_repeatable=True,
        response=AppRoleInfo,
        headers=("X-Replication",),
        is_write=True,
    ),
    define_route(
        "DELETE",
        "/approles/{name}",
        delete_approle,
        "Remove an AppRole with its secret IDs and tokens",
        response=AppRoleChanged,
        error_statuses=(404, 422),
        headers=_DELETE_HEADERS,
        is_write=True,
    ),
    define_route(
        "GET",
        "/approles/{name}/secret-ids",
        list_secret_ids,
        "List an AppRole's secret IDs, without their secrets",
        response=SecretIds,
        error_statuses=(404,),
    ),
    define_route(
        "POST",
        "/approles/{name}/secret-ids",
        create_secret_id,
        "Issue a secret ID",
        body=SecretIdBody,
        response=SecretIdCreated,
        error_statuses=(404, 409, 507),
        headers=("X-Replication",),
        is_write=True,
    ),
    define_route(
        "DELETE",
        "/approles/{name}/secret-ids",
        destroy_secret_id,
        "Remove a secret ID",
        body=DestroySecretIdBody,
        response=AppRoleChanged,
        error_statuses=(404, 422),
        headers=_DELETE_HEADERS,
        is_write=True,
    ),
)
