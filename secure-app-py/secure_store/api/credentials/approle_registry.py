"""AppRoles: credentials with which a machine logs in and obtains a token.

An AppRole has a *role ID*, which identifies it like a user name, and any number of *secret IDs*,
which are its passwords. The native API and the Vault API share these operations.

The data is stored under internal keys, so it is replicated, encrypted and backed up like any value.
Role IDs and secret IDs appear in key names only as keyed hashes.

Both the creator of an AppRole and the issuer of a secret ID leave their roles behind as *ceilings*.
A token from a login is limited by all of them, even if policies change later. It is also limited
by the current roles of the static tokens that the creator and the issuer descend from, and
ends when one of those is removed.

An AppRole outlives the stored token that created it, since administrators' tokens expire. It
therefore needs a permission of its own rather than `admin` on `tokens`. A login consumes a use of
the secret ID and creates the token in one record.
"""

import secrets
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from secure_store.api.credentials.login_methods import (
    ENDED,
    TokenSettings,
    entry_names,
    read_entry,
    retry_on_conflict,
)
from secure_store.api.credentials.token_lifecycle import Ceilings, login_ceilings
from secure_store.api.keys.operations import submit_write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, encode_json
from secure_store.api.schemas import validate
from secure_store.api.service import Service
from secure_store.core.access.lineage import role_names
from secure_store.core.access.policy import check_role_name
from secure_store.core.access.token_quotas import APPROLE_PREFIX
from secure_store.core.access.tokens import inherited_principal
from secure_store.core.internal_keys import (
    APPROLES_PREFIX,
    ROLE_IDS_PREFIX,
    SECRET_IDS_PREFIX,
)
from secure_store.core.keyspace.plan import (
    CheckOp,
    DestroyOp,
    Op,
    RevokeOp,
    SetOp,
)
from secure_store.core.keyspace.token_capacity import LimitExceededError
from secure_store.vendor.nodekit.http.errors import ApiError, Headers

MAX_SECRET_IDS = 1000  # Per AppRole.
MIN_CUSTOM_SECRET_ID_CHARACTERS = 16


class AppRoleSettings(TokenSettings, frozen=True, kw_only=True):
    """The settings of an AppRole. 0 selects the default, or no limit."""

    secret_id_ttl_ms: int = 0
    secret_id_uses: int = 0
    # Whether `token_policies` named `default`, which `roles` usually omits. This has no effect.
    # Vault's API reads the name back, because Terraform would try to add it in every plan.
    names_default_policy: bool = False


class AppRole(msgspec.Struct, frozen=True):
    """A stored AppRole."""

    name: str
    # Random and constant. It ties secret IDs to this AppRole, and not to a later one of that name.
    uid: str
    role_id: str
    settings: AppRoleSettings
    ceilings: Ceilings

    @property
    def key(self) -> str:
        """The internal key of the AppRole."""
        return APPROLES_PREFIX + self.name

    @property
    def secret_ids_prefix(self) -> str:
        """The prefix of the internal keys of the AppRole's secret IDs."""
        return f"{SECRET_IDS_PREFIX}{self.uid}/"

    @property
    def principal_name(self) -> str:
        """The parent of the AppRole's tokens, and its name in the audit log."""
        return APPROLE_PREFIX + self.name


class SecretId(msgspec.Struct, frozen=True):
    """The stored properties of a secret ID. 0 means no limit."""

    accessor: str
    created_ms: int
    expires_ms: int
    max_uses: int
    ceilings: Ceilings
    metadata: dict[str, str]


@dataclass(frozen=True, slots=True)
class StoredSecretId:
    """A secret ID with its internal key and that key's version. See `plan.ConsumeOp`."""

    key: str
    version: int
    secret_id: SecretId

    @property
    def uses_left(self) -> int | None:
        """The number of remaining logins, or None if there is no limit."""
        return self.secret_id.max_uses - self.version + 1 if self.secret_id.max_uses else None

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the secret ID's lifetime is over."""
        return 0 < self.secret_id.expires_ms <= now_ms


@dataclass(frozen=True, slots=True, kw_only=True)
class SecretIdSpec:
    """The requested properties of a new secret ID. 0 selects the AppRole's setting."""

    ttl_ms: int = 0
    uses: int = 0
    metadata: dict[str, str] = field(default_factory=dict)
    custom_secret: str | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class IssuedSecretId:
    """A new secret ID, with everything that its response needs."""

    role_id: str
    secret: str = field(repr=False)
    secret_id: SecretId
    headers: Headers


# --- Reading


def authorize(context: RequestContext, name: str) -> str:
    """Return `name` if it is valid and the caller may administer that AppRole. Raise 400 or 403."""
    validate(name, check_role_name, "name")
    context.key = f"approle {name}"
    access.require(context, "admin", f"approles/{name}")
    return name


def all_names(service: Service) -> list[str]:
    """Return the names of all AppRoles."""
    return entry_names(service, APPROLES_PREFIX)


def list_names(context: RequestContext) -> list[str]:
    """Return the names of the AppRoles that the caller may administer."""
    service = context.service
    names = all_names(service)
    return [
        n for n in names if service.authorizer.allows(context.principal, "admin", f"approles/{n}")
    ]


def find(service: Service, name: str) -> tuple[AppRole, int] | None:
    """Return an AppRole and the version of its key, or None."""
    return read_entry(service, APPROLES_PREFIX + name, AppRole)


def require(service: Service, name: str) -> tuple[AppRole, int]:
    """Return an AppRole and the version of its key, or raise a 404."""
    stored = find(service, name)
    if stored is None:
        raise ApiError(404, "AppRole not found", detail=name)
    return stored


def find_by_role_id(service: Service, role_id: str) -> tuple[AppRole, int] | None:
    """Return the AppRole that has this role ID, and the version of its key, or None."""
    stored = read_entry(service, _role_id_key(service, role_id), str)
    return None if stored is None else find(service, stored[0])


def find_secret_id(service: Service, approle: AppRole, secret: str) -> StoredSecretId | None:
    """Return the AppRole's secret ID with this secret, or None if it is unknown or has expired."""
    stored = _read_secret_id(service, _secret_id_key(service, approle, secret))
    return None if stored is None or stored.has_expired(service.clock.now_ms()) else stored


def list_secret_ids(service: Service, approle: AppRole) -> list[StoredSecretId]:
    """Return the AppRole's secret IDs that have not expired."""
    now_ms = service.clock.now_ms()
    return [each for each in _all_secret_ids(service, approle) if not each.has_expired(now_ms)]


def required_roles(service: Service, approle: AppRole) -> list[str]:
    """Return the roles of the AppRole's logins, and the inherited roles that limit them."""
    ceilings = set(approle.ceilings)
    for stored in list_secret_ids(service, approle):
        ceilings.update(stored.secret_id.ceilings)
    login = inherited_principal(approle.settings.roles, tuple(ceilings))
    return role_names(service.authorizer.role_sets(login))


def find_secret_id_by_accessor(
    service: Service, approle: AppRole, accessor: str
) -> StoredSecretId | None:
    """Return the AppRole's secret ID with this accessor, or None."""
    secret_ids = list_secret_ids(service, approle)
    return next((stored for stored in secret_ids if stored.secret_id.accessor == accessor), None)


def _all_secret_ids(service: Service, approle: AppRole) -> list[StoredSecretId]:
    keys = _secret_id_keys(service, approle)
    return [stored for key in keys if (stored := _read_secret_id(service, key)) is not None]


def _secret_id_keys(service: Service, approle: AppRole) -> list[str]:
    return [key for key, _ in service.view.scan(approle.secret_ids_prefix, "")]


def _read_secret_id(service: Service, key: str) -> StoredSecretId | None:
    stored = read_entry(service, key, SecretId)
    return None if stored is None else StoredSecretId(key, stored[1], stored[0])


def _role_id_key(service: Service, role_id: str) -> str:
    return ROLE_IDS_PREFIX + service.authenticator.new_token_hash(f"role_id\0{role_id}").hex()


def _secret_id_key(service: Service, approle: AppRole, secret: str) -> str:
    digest = service.authenticator.new_token_hash(f"secret_id\0{approle.uid}\0{secret}")
    return approle.secret_ids_prefix + digest.hex()


# --- Writing


async def put(
    context: RequestContext,
    name: str,
    update: Callable[[AppRoleSettings], AppRoleSettings],
    role_id: str | None = None,
) -> tuple[AppRole, Headers]:
    """Create or change an AppRole, and return it with the response headers.

    Args:
        context: The request, which must have passed `authorize`.
        name: The name of the AppRole.
        update: Maps the current settings, or the defaults, to the new ones.
        role_id: A role ID to set. By default, a new AppRole gets a random one.
    """
    service = context.service
    if role_id is not None:
        _validate_credential(role_id, "role_id", 1)

    async def attempt() -> tuple[AppRole, Headers]:
        await service.writes.ensure_bootstrapped()
        old, version = find(service, name) or (None, 0)
        settings = update(old.settings if old else AppRoleSettings())
        settings.validate()
        approle = AppRole(
            name,
            old.uid if old else secrets.token_hex(8),
            role_id or (old.role_id if old else str(uuid.uuid4())),
            settings,
            login_ceilings(context, settings.roles),
        )
        ops = (
            SetOp(approle.key, encode_json(approle), version),
            *_index_ops(service, old, approle),
        )
        context.detail = f"roles={','.join(settings.roles)}"
        _, headers = await submit_write(context, ops, cache_response=False)
        return approle, headers

    return await retry_on_conflict(context, attempt)


def _validate_credential(text: str, field_name: str, min_characters: int) -> None:
    if not (min_characters <= len(text) <= access.MAX_TOKEN_CHARACTERS and text.isprintable()):
        detail = f"expected {min_characters} to {access.MAX_TOKEN_CHARACTERS} printable characters"
        raise ApiError(400, "Invalid field", field=field_name, detail=detail)


def _index_ops(service: Service, old: AppRole | None, new: AppRole) -> list[Op]:
    """Return the operations that make the role ID of `new`, and no other, lead to the AppRole."""
    if old is not None and old.role_id == new.role_id:
        return []
    if find_by_role_id(service, new.role_id) is not None:
        raise ApiError(400, "Invalid field", field="role_id", detail="it is already in use")
    ops: list[Op] = [SetOp(_role_id_key(service, new.role_id), encode_json(new.name), expected=0)]
    if old is not None:
        ops.append(DestroyOp(_role_id_key(service, old.role_id), None))
    return ops


async def delete(context: RequestContext, name: str) -> Headers | None:
    """Remove an AppRole with its secret IDs and all tokens from its logins.

    Return the response headers, or None if the AppRole did not exist.
    """
    service = context.service

    async def attempt() -> Headers | None:
        approle, version = find(service, name) or (None, 0)
        ops: list[Op] = []
        if approle is not None:
            ops.append(CheckOp(approle.key, version))
            keys = [approle.key, _role_id_key(service, approle.role_id)]
            ops += [DestroyOp(key, None) for key in keys + _secret_id_keys(service, approle)]
            ops.append(RevokeOp(approle.principal_name))
        result, headers = await submit_write(context, tuple(ops), ignore_missing=True)
        return headers if approle is not None or result.replayed else None

    return await retry_on_conflict(context, attempt)


async def create_secret_id(
    context: RequestContext, name: str, spec: SecretIdSpec
) -> IssuedSecretId:
    """Issue a secret ID for an AppRole. The request must have passed `authorize`."""
    service = context.service
    if spec.custom_secret is not None:
        _validate_credential(spec.custom_secret, "secret_id", MIN_CUSTOM_SECRET_ID_CHARACTERS)
    secret = spec.custom_secret or "ssi_" + secrets.token_urlsafe(32)

    async def attempt() -> IssuedSecretId:
        approle, version = require(service, name)
        if service.authenticator.has_ended(approle.ceilings):
            detail = f"{ENDED}. Write the AppRole again first"
            raise ApiError(409, "AppRole has ended", detail=detail)
        settings, created_ms = approle.settings, service.clock.now_ms()
        ttl_ms = _within_limit(spec.ttl_ms, settings.secret_id_ttl_ms, "ttl")
        secret_id = SecretId(
            accessor=str(uuid.uuid4()),
            created_ms=created_ms,
            expires_ms=created_ms + ttl_ms if ttl_ms else 0,
            max_uses=_within_limit(spec.uses, settings.secret_id_uses, "uses"),
            ceilings=login_ceilings(context, settings.roles),
            metadata=spec.metadata,
        )
        if find_secret_id(service, approle, secret) is not None:
            raise ApiError(400, "Invalid field", field="secret_id", detail="it is already in use")
        key = _secret_id_key(service, approle, secret)
        # Destroying the key first restarts its version numbers, which count the uses.
        removals = [DestroyOp(old_key, None) for old_key in (key, *_make_room(service, approle))]
        ops: tuple[Op, ...] = (
            CheckOp(approle.key, version),
            *removals,
            SetOp(key, encode_json(secret_id)),
        )
        context.detail = f"secret_id_accessor={secret_id.accessor}"
        _, headers = await submit_write(context, ops, cache_response=False, ignore_missing=True)
        return IssuedSecretId(approle.role_id, secret, secret_id, headers)

    return await retry_on_conflict(context, attempt)


def _within_limit(requested: int, limit: int, field_name: str) -> int:
    """Return `requested`, or `limit` if that is 0. Raise a 400 if it exceeds a nonzero limit."""
    if 0 < limit < requested:
        detail = "it must not exceed the AppRole's own limit"
        raise ApiError(400, "Invalid field", field=field_name, detail=detail)
    return requested or limit


def _make_room(service: Service, approle: AppRole) -> list[str]:
    """Return the keys of expired secret IDs to remove, if the AppRole has reached its limit."""
    if len(_secret_id_keys(service, approle)) < MAX_SECRET_IDS:
        return []
    now_ms = service.clock.now_ms()
    expired = [each.key for each in _all_secret_ids(service, approle) if each.has_expired(now_ms)]
    if not expired:
        remedy = (
            "remove the unused ones with the subcommand 'approle destroy-secret-id', and give "
            "new ones a TTL or a use limit"
        )
        raise LimitExceededError(f"The AppRole has {MAX_SECRET_IDS} secret IDs already", remedy)
    return expired


async def destroy_secret_id(
    context: RequestContext, stored: StoredSecretId | None
) -> Headers | None:
    """Remove a secret ID. The tokens from its logins remain valid.

    Return the response headers, or None if `stored` is None and the request is not a retry.
    """
    ops: tuple[Op, ...] = ()
    if stored is not None:
        context.detail = f"secret_id_accessor={stored.secret_id.accessor}"
        ops = (DestroyOp(stored.key, None),)
    result, headers = await submit_write(context, ops, ignore_missing=True)
    return headers if stored is not None or result.replayed else None
