"""Changing AppRoles, with which a machine logs in and obtains a token.

The native API and the Vault API share these operations. `node/logins/approle_entries.py` defines
the stored entries.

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

from secure_store.api.credentials.login_methods import ENDED, retry_on_conflict, validate_settings
from secure_store.api.credentials.token_lifecycle import login_ceilings
from secure_store.api.keys.operations import submit_write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, encode_json
from secure_store.api.schemas import validate
from secure_store.core.access.policy import check_role_name
from secure_store.core.internal_keys import (
    ROLE_IDS_PREFIX,
)
from secure_store.core.keyspace.plan import (
    CheckOp,
    DestroyOp,
    Op,
    RevokeOp,
    SetOp,
)
from secure_store.core.keyspace.token_capacity import LimitExceededError
from secure_store.node.logins.approle_entries import (
    AppRole,
    AppRoleSettings,
    SecretId,
    StoredSecretId,
    all_names,
    all_secret_ids,
    find,
    list_secret_ids,
    read_secret_id,
)
from secure_store.node.node import StoreNode
from secure_store.vendor.nodekit.http.errors import ApiError, Headers

MAX_SECRET_IDS = 1000  # Per AppRole.
MIN_CUSTOM_SECRET_ID_CHARACTERS = 16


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


def list_names(context: RequestContext) -> list[str]:
    """Return the names of the AppRoles that the caller may administer."""
    node = context.node
    names = all_names(node.reader)
    return [n for n in names if node.authorizer.allows(context.principal, "admin", f"approles/{n}")]


def require(node: StoreNode, name: str) -> tuple[AppRole, int]:
    """Return an AppRole and the version of its key, or raise a 404."""
    stored = find(node.reader, name)
    if stored is None:
        raise ApiError(404, "AppRole not found", detail=name)
    return stored


def find_by_role_id(node: StoreNode, role_id: str) -> tuple[AppRole, int] | None:
    """Return the AppRole that has this role ID, and the version of its key, or None."""
    stored = node.reader.read_entry(_role_id_key(node, role_id), str)
    return None if stored is None else find(node.reader, stored[0])


def find_secret_id(node: StoreNode, approle: AppRole, secret: str) -> StoredSecretId | None:
    """Return the AppRole's secret ID with this secret, or None if it is unknown or has expired."""
    stored = read_secret_id(node.reader, _secret_id_key(node, approle, secret))
    return None if stored is None or stored.has_expired(node.clock.now_ms()) else stored


def find_secret_id_by_accessor(
    node: StoreNode, approle: AppRole, accessor: str
) -> StoredSecretId | None:
    """Return the AppRole's secret ID with this accessor, or None."""
    secret_ids = list_secret_ids(node.reader, approle)
    return next((stored for stored in secret_ids if stored.secret_id.accessor == accessor), None)


def _role_id_key(node: StoreNode, role_id: str) -> str:
    return ROLE_IDS_PREFIX + node.authenticator.new_token_hash(f"role_id\0{role_id}").hex()


def _secret_id_key(node: StoreNode, approle: AppRole, secret: str) -> str:
    digest = node.authenticator.new_token_hash(f"secret_id\0{approle.uid}\0{secret}")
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
    node = context.node
    if role_id is not None:
        _validate_credential(role_id, "role_id", 1)

    async def attempt() -> tuple[AppRole, Headers]:
        await node.writes.ensure_bootstrapped()
        old, version = find(node.reader, name) or (None, 0)
        settings = update(old.settings if old else AppRoleSettings())
        validate_settings(settings)
        approle = AppRole(
            name,
            old.uid if old else secrets.token_hex(8),
            role_id or (old.role_id if old else str(uuid.uuid4())),
            settings,
            login_ceilings(context, settings.roles),
        )
        ops = (
            SetOp(approle.key, encode_json(approle), version),
            *_index_ops(node, old, approle),
        )
        context.detail = f"roles={','.join(settings.roles)}"
        _, headers = await submit_write(context, ops, cache_response=False)
        return approle, headers

    return await retry_on_conflict(context, attempt)


def _validate_credential(text: str, field_name: str, min_characters: int) -> None:
    if not (min_characters <= len(text) <= access.MAX_TOKEN_CHARACTERS and text.isprintable()):
        detail = f"expected {min_characters} to {access.MAX_TOKEN_CHARACTERS} printable characters"
        raise ApiError(400, "Invalid field", field=field_name, detail=detail)


def _index_ops(node: StoreNode, old: AppRole | None, new: AppRole) -> list[Op]:
    """Return the operations that make the role ID of `new`, and no other, lead to the AppRole."""
    if old is not None and old.role_id == new.role_id:
        return []
    if find_by_role_id(node, new.role_id) is not None:
        raise ApiError(400, "Invalid field", field="role_id", detail="it is already in use")
    ops: list[Op] = [SetOp(_role_id_key(node, new.role_id), encode_json(new.name), expected=0)]
    if old is not None:
        ops.append(DestroyOp(_role_id_key(node, old.role_id), None))
    return ops


async def delete(context: RequestContext, name: str) -> Headers | None:
    """Remove an AppRole with its secret IDs and all tokens from its logins.

    Return the response headers, or None if the AppRole did not exist.
    """
    node = context.node

    async def attempt() -> Headers | None:
        approle, version = find(node.reader, name) or (None, 0)
        ops: list[Op] = []
        if approle is not None:
            ops.append(CheckOp(approle.key, version))
            keys = [approle.key, _role_id_key(node, approle.role_id)]
            ops += [DestroyOp(key, None) for key in keys + approle.secret_id_keys(node.reader)]
            ops.append(RevokeOp(approle.principal_name))
        result, headers = await submit_write(context, tuple(ops), ignore_missing=True)
        return headers if approle is not None or result.replayed else None

    return await retry_on_conflict(context, attempt)


async def create_secret_id(
    context: RequestContext, name: str, spec: SecretIdSpec
) -> IssuedSecretId:
    """Issue a secret ID for an AppRole. The request must have passed `authorize`."""
    node = context.node
    if spec.custom_secret is not None:
        _validate_credential(spec.custom_secret, "secret_id", MIN_CUSTOM_SECRET_ID_CHARACTERS)
    secret = spec.custom_secret or "ssi_" + secrets.token_urlsafe(32)

    async def attempt() -> IssuedSecretId:
        approle, version = require(node, name)
        if node.authenticator.has_ended(approle.ceilings):
            detail = f"{ENDED}. Write the AppRole again first"
            raise ApiError(409, "AppRole has ended", detail=detail)
        settings, created_ms = approle.settings, node.clock.now_ms()
        ttl_ms = _within_limit(spec.ttl_ms, settings.secret_id_ttl_ms, "ttl")
        secret_id = SecretId(
            accessor=str(uuid.uuid4()),
            created_ms=created_ms,
            expires_ms=created_ms + ttl_ms if ttl_ms else 0,
            max_uses=_within_limit(spec.uses, settings.secret_id_uses, "uses"),
            ceilings=login_ceilings(context, settings.roles),
            metadata=spec.metadata,
        )
        if find_secret_id(node, approle, secret) is not None:
            raise ApiError(400, "Invalid field", field="secret_id", detail="it is already in use")
        key = _secret_id_key(node, approle, secret)
        # Destroying the key first restarts its version numbers, which count the uses.
        removals = [DestroyOp(old_key, None) for old_key in (key, *_make_room(node, approle))]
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


def _make_room(node: StoreNode, approle: AppRole) -> list[str]:
    """Return the keys of expired secret IDs to remove, if the AppRole has reached its limit."""
    if len(approle.secret_id_keys(node.reader)) < MAX_SECRET_IDS:
        return []
    now_ms = node.clock.now_ms()
    expired = [
        each.key for each in all_secret_ids(node.reader, approle) if each.has_expired(now_ms)
    ]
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
