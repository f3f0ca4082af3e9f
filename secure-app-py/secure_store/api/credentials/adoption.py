"""The handler with which one static token adopts the credentials that descend from another.

Only a static token may adopt. It never expires and has no ancestors, so an adoption shortens no
lifetime and creates no cycle. The caller must be allowed to create each credential itself.

Orphan tokens would also let a static token retire, but no tokens file would limit them, and no
single revocation would reach them.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import msgspec

from secure_store.api.credentials import approle_registry
from secure_store.api.credentials.approle_registry import AppRole, StoredSecretId
from secure_store.api.credentials.login_methods import retry_on_conflict
from secure_store.api.keys.operations import submit_write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response, json_response
from secure_store.api.reference.responses import TokensAdopted
from secure_store.api.schemas import AdoptBody, read_json
from secure_store.api.service import Service
from secure_store.core.access.tokens import FILE_PREFIX, Adoption, Principal, role_names
from secure_store.core.keyspace.changes import PutToken
from secure_store.core.keyspace.plan import AdoptOp, CheckOp, DestroyOp, Op, SetOp
from secure_store.vendor.nodekit.http.errors import ApiError

# A request stops adding credentials at this number, so that its record does not delay heartbeats.
BATCH_SIZE = 1000


@dataclass(frozen=True, slots=True)
class _AffectedAppRole:
    """An AppRole that the adoption changes, with the secret IDs that it changes."""

    approle: AppRole
    version: int
    secret_ids: list[StoredSecretId]


async def adopt_tokens(context: RequestContext) -> Response:
    """Make the caller the ancestor of the next batch of another static token's credentials."""
    service, principal = context.service, context.principal
    name = read_json(context, AdoptBody, check_nested_keys=True).accessor
    if not (name.startswith(FILE_PREFIX) and name.isprintable()) or name == principal.name:
        detail = "expected the name of another static token, such as file:ops"
        raise ApiError(400, "Invalid field", field="accessor", detail=detail)
    context.key = f"token {name}"
    access.require(context, "admin", "tokens")
    if not principal.name.startswith(FILE_PREFIX):
        raise access.forbidden_error("only a token from the tokens file can adopt tokens")

    async def attempt() -> Response:
        service.reload_access_files(settle=False)
        # The caller's roles, and the current or last roles of the other static token.
        bounds = service.authorizer.role_sets(Principal("", principal.roles, static_names=(name,)))
        if not all(bounds):
            detail = (
                f"{name} has no roles, so the adopted credentials would never have a permission. "
                "Give it its roles again first"
            )
            raise ApiError(409, "Token is suspended", detail=detail)
        adoption = Adoption(name, principal.name, bounds)
        approles, tokens = list(_find_approles(service, adoption)), _find_tokens(service, adoption)
        _authorize(context, approles, tokens)
        ops: list[Op] = []
        approle_count = 0
        while approle_count < len(approles) and len(ops) < BATCH_SIZE:
            ops += _approle_ops(approles[approle_count], adoption)
            approle_count += 1
        tokens = tokens[: max(0, BATCH_SIZE - len(ops))]
        ops += [AdoptOp(token.accessor, adoption) for token in tokens]
        context.detail = f"tokens={len(tokens)} approles={approle_count}"
        _, headers = await submit_write(context, tuple(ops), cache_response=False)
        # Search again, because a login may have been planned just before this write.
        has_more = bool(_find_tokens(service, adoption)) or any(_find_approles(service, adoption))
        limits = _find_limits(adoption, approles[:approle_count], tokens)
        body = TokensAdopted("ok", len(tokens), approle_count, has_more, limits)
        return json_response(body, headers)

    return await retry_on_conflict(context, attempt)


def _find_tokens(service: Service, adoption: Adoption) -> list[PutToken]:
    tokens = service.view.tokens.by_accessor.values()
    return [token for token in tokens if adoption.applies_to_token(token)]


def _find_approles(service: Service, adoption: Adoption) -> Iterator[_AffectedAppRole]:
    for name in approle_registry.all_names(service):
        approle, version = approle_registry.require(service, name)
        secret_ids = [
            stored
            for stored in approle_registry.list_secret_ids(service, approle)
            if adoption.applies_to(stored.secret_id.ceilings)
        ]
        if secret_ids or adoption.applies_to(approle.ceilings):
            yield _AffectedAppRole(approle, version, secret_ids)


def _find_limits(
    adoption: Adoption, approles: list[_AffectedAppRole], tokens: list[PutToken]
) -> list[str]:
    """Return the roles that limit any of these credentials after the adoption."""
    inherited = {token.ceilings for token in tokens}
    for affected in approles:
        inherited.add(affected.approle.ceilings)
        inherited.update(stored.secret_id.ceilings for stored in affected.secret_ids)
    return role_names(tuple(roles for each in inherited for roles in (*each, *adoption.ceilings)))


def _authorize(
    context: RequestContext, approles: list[_AffectedAppRole], tokens: list[PutToken]
) -> None:
    """Raise a 403 unless the caller could have created all of these credentials."""
    for affected in approles:
        access.require(context, "admin", f"approles/{affected.approle.name}")
    role_sets = {token.roles for token in tokens} | {a.approle.settings.roles for a in approles}
    if any(
        context.service.authorizer.would_escalate(context.principal, roles) for roles in role_sets
    ):
        raise access.forbidden_error(access.ESCALATION)


def _approle_ops(affected: _AffectedAppRole, adoption: Adoption) -> list[Op]:
    # The AppRole always gets a new version, which makes a concurrent login read both again.
    approle = msgspec.structs.replace(
        affected.approle, ceilings=adoption.apply(affected.approle.ceilings)
    )
    ops: list[Op] = [SetOp(approle.key, msgspec.json.encode(approle), affected.version)]
    for stored in affected.secret_ids:
        # A key's version number counts its uses, so the key starts again with the remaining uses.
        secret_id = msgspec.structs.replace(
            stored.secret_id,
            ceilings=adoption.apply(stored.secret_id.ceilings),
            max_uses=stored.uses_left or 0,
        )
        ops += [
            CheckOp(stored.key, stored.version),
            DestroyOp(stored.key, None),
            SetOp(stored.key, msgspec.json.encode(secret_id)),
        ]
    return ops
