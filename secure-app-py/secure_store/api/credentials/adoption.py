"""The handler with which one static token adopts the credentials that descend from another.

Only a static token may adopt. It never expires and has no ancestors, so an adoption shortens no
lifetime and creates no cycle. The caller must be allowed to create each credential itself.

Orphan tokens would also let a static token retire, but no tokens file would limit them, and no
single revocation would reach them.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import msgspec

from secure_store.api.credentials import approle_registry
from secure_store.api.credentials.approle_registry import AppRole, StoredSecretId
from secure_store.api.credentials.login_methods import retry_on_conflict
from secure_store.api.credentials.token_lifecycle import Ceilings
from secure_store.api.jwt_login import registry as jwt_registry
from secure_store.api.jwt_login.entries import JwtRole, Mount
from secure_store.api.keys.operations import submit_write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response, json_response
from secure_store.api.reference.responses import TokensAdopted
from secure_store.api.schemas import AdoptBody, read_json
from secure_store.api.service import Service
from secure_store.core.access.lineage import FILE_PREFIX, Adoption, role_names
from secure_store.core.access.token_changes import PutToken
from secure_store.core.keyspace.plan import AdoptOp, CheckOp, DestroyOp, Op, SetOp
from secure_store.vendor.nodekit.http.errors import ApiError

# A request stops adding credentials at this number, so that its record does not delay heartbeats.
BATCH_SIZE = 1000


@dataclass(frozen=True, slots=True)
class AffectedEntry:
    """An AppRole with its secret IDs, a JWT role or a JWT mount, which the adoption changes."""

    permission_key: str  # The key on which the caller needs `admin`.
    role_sets: set[tuple[str, ...]]  # The roles that its logins can get.
    inherited: list[Ceilings]  # Its ceilings before the adoption.
    ops: Iterable[Op]
    is_approle: bool = False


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
        static_tokens = service.authenticator.static_tokens
        if name not in static_tokens.ids:
            detail = (
                f"{name} is not in this node's tokens file, so its descendants have ended. Check "
                "the name, or put the same entry back, adopt them, and then remove it"
            )
            raise ApiError(409, "Token is removed", detail=detail)
        bounds = principal.roles, static_tokens.roles[name]
        if not all(bounds):
            detail = (
                f"{name} has no roles, so the adopted credentials would never have a permission. "
                "Give it its roles again first"
            )
            raise ApiError(409, "Token is suspended", detail=detail)
        # The descendants of an earlier token with this name have another ID, and stay ended.
        successors = dict.fromkeys((name, static_tokens.ids[name]), principal.static_ids[0])
        adoption = Adoption(lambda each: successors.get(each, each), bounds)
        entries, tokens = list(_find_entries(service, adoption)), _find_tokens(service, adoption)
        _authorize(context, entries, tokens)
        ops: list[Op] = []
        count = 0
        while count < len(entries) and len(ops) < BATCH_SIZE:
            ops += entries[count].ops
            count += 1
        approle_count = sum(entry.is_approle for entry in entries[:count])
        tokens = tokens[: max(0, BATCH_SIZE - len(ops))]
        ops += [AdoptOp(token.accessor, adoption) for token in tokens]
        context.detail = f"tokens={len(tokens)} approles={approle_count}"
        if jwt_count := count - approle_count:
            context.detail += f" jwt_entries={jwt_count}"
        _, headers = await submit_write(context, tuple(ops), cache_response=False)
        # Search again, because a login may have been planned just before this write.
        has_more = bool(_find_tokens(service, adoption)) or any(_find_entries(service, adoption))
        limits = _find_limits(adoption, entries[:count], tokens)
        body = TokensAdopted(
            "ok", len(tokens), approle_count, has_more, limits, jwt_count or msgspec.UNSET
        )
        return json_response(body, headers)

    return await retry_on_conflict(context, attempt)


def _find_tokens(service: Service, adoption: Adoption) -> list[PutToken]:
    tokens = service.view.tokens.by_accessor.values()
    return [token for token in tokens if adoption.applies_to_token(token)]


def _find_entries(service: Service, adoption: Adoption) -> Iterator[AffectedEntry]:
    for name in approle_registry.all_names(service):
        if (entry := find_approle(service, adoption, name)) is not None:
            yield entry
    for path in jwt_registry.mount_paths(service):
        yield from find_jwt_entries(service, adoption, path)


def find_jwt_entries(service: Service, adoption: Adoption, path: str) -> Iterator[AffectedEntry]:
    """Yield the mount at `path` and each of its JWT roles, if the adoption changes them."""
    if (stored := jwt_registry.find_mount(service, path)) is not None:
        mount, version = stored
        if adoption.applies_to(mount.ceilings):
            yield AffectedEntry(
                jwt_registry.config_path(mount.path),
                jwt_registry.granted_role_sets(service, mount),
                [mount.ceilings],
                [_adopt_entry(mount.key, mount, version, adoption)],
            )
        for name, role, role_version in jwt_registry.all_roles(service, mount):
            if adoption.applies_to(role.ceilings):
                yield AffectedEntry(
                    jwt_registry.role_path(mount.path, name),
                    {role.settings.roles},
                    [role.ceilings],
                    [_adopt_entry(mount.roles_prefix + name, role, role_version, adoption)],
                )


def find_approle(service: Service, adoption: Adoption, name: str) -> AffectedEntry | None:
    """Return an AppRole if the adoption changes it or one of its secret IDs."""
    approle, version = approle_registry.find(service, name) or (None, 0)
    if approle is None:
        return None
    secret_ids = [
        stored
        for stored in approle_registry.list_secret_ids(service, approle)
        if adoption.applies_to(stored.secret_id.ceilings)
    ]
    if not (secret_ids or adoption.applies_to(approle.ceilings)):
        return None
    return AffectedEntry(
        f"approles/{name}",
        {approle.settings.roles},
        [approle.ceilings, *(stored.secret_id.ceilings for stored in secret_ids)],
        _approle_ops(approle, version, secret_ids, adoption),
        is_approle=True,
    )


def _find_limits(
    adoption: Adoption, entries: list[AffectedEntry], tokens: list[PutToken]
) -> list[str]:
    """Return the roles that limit any of these credentials after the adoption."""
    inherited = {token.ceilings for token in tokens}.union(*(each.inherited for each in entries))
    return role_names(tuple(roles for each in inherited for roles in (*each, *adoption.ceilings)))


def _authorize(
    context: RequestContext, entries: list[AffectedEntry], tokens: list[PutToken]
) -> None:
    """Raise a 403 unless the caller could have created all of these credentials."""
    for entry in entries:
        access.require(context, "admin", entry.permission_key)
    role_sets = {token.roles for token in tokens}.union(*(entry.role_sets for entry in entries))
    access.reject_escalation(context, role_sets)


def _adopt_entry(
    key: str, entry: AppRole | JwtRole | Mount, version: int, adoption: Adoption
) -> Op:
    adopted = msgspec.structs.replace(entry, ceilings=adoption.apply(entry.ceilings))
    return SetOp(key, msgspec.json.encode(adopted), version)


def _approle_ops(
    approle: AppRole, version: int, secret_ids: list[StoredSecretId], adoption: Adoption
) -> Iterator[Op]:
    # The AppRole always gets a new version, which makes a concurrent login read both again.
    yield _adopt_entry(approle.key, approle, version, adoption)
    for stored in secret_ids:
        # A key's version number counts its uses, so the key starts again with the remaining uses.
        secret_id = msgspec.structs.replace(
            stored.secret_id,
            ceilings=adoption.apply(stored.secret_id.ceilings),
            max_uses=stored.uses_left or 0,
        )
        yield CheckOp(stored.key, stored.version)
        yield DestroyOp(stored.key, None)
        yield SetOp(stored.key, msgspec.json.encode(secret_id))
