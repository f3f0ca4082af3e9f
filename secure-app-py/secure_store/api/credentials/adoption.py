"""The handler with which one static token adopts the credentials that descend from another.

Only a static token may adopt. It never expires and has no ancestors, so an adoption shortens no
lifetime and creates no cycle. The caller must be allowed to create each credential itself.

Orphan tokens would also let a static token retire, but no tokens file would limit them, and no
single revocation would reach them.
"""

from collections.abc import Iterator

import msgspec

from secure_store.api.credentials.login_methods import retry_on_conflict
from secure_store.api.keys.operations import submit_write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response, json_response
from secure_store.api.reference.responses import TokensAdopted
from secure_store.api.schemas import AdoptBody, read_json
from secure_store.core.access.lineage import FILE_PREFIX, Adoption, role_names
from secure_store.core.access.token_changes import PutToken
from secure_store.core.keyspace.plan import AdoptOp, Op
from secure_store.node.logins import approle_entries, jwt_entries
from secure_store.node.logins.affected_entries import (
    BATCH_SIZE,
    AffectedEntry,
    find_approle,
    find_jwt_entries,
)
from secure_store.node.node import StoreNode
from secure_store.vendor.nodekit.http.errors import ApiError


async def adopt_tokens(context: RequestContext) -> Response:
    """Make the caller the ancestor of the next batch of another static token's credentials."""
    node, principal = context.node, context.principal
    name = read_json(context, AdoptBody, check_nested_keys=True).accessor
    if not (name.startswith(FILE_PREFIX) and name.isprintable()) or name == principal.name:
        detail = "expected the name of another static token, such as file:ops"
        raise ApiError(400, "Invalid field", field="accessor", detail=detail)
    context.key = f"token {name}"
    access.require(context, "admin", "tokens")
    if not principal.name.startswith(FILE_PREFIX):
        raise access.forbidden_error("only a token from the tokens file can adopt tokens")

    async def attempt() -> Response:
        node.reload_access_files(settle=False)
        static_tokens = node.authenticator.static_tokens
        if name not in static_tokens.ids:
            detail = (
                f"{name} is not in this node's tokens file. If the name is correct, any "
                "descendants that were not adopted have ended. To keep those, put the same entry "
                "back, adopt them, and then remove it"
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
        entries, tokens = list(_find_entries(node, adoption)), _find_tokens(node, adoption)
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
        has_more = bool(_find_tokens(node, adoption)) or any(_find_entries(node, adoption))
        limits = _find_limits(adoption, entries[:count], tokens)
        body = TokensAdopted(
            "ok", len(tokens), approle_count, has_more, limits, jwt_count or msgspec.UNSET
        )
        return json_response(body, headers)

    return await retry_on_conflict(context, attempt)


def _find_tokens(node: StoreNode, adoption: Adoption) -> list[PutToken]:
    tokens = node.view.tokens.by_accessor.values()
    return [token for token in tokens if adoption.applies_to_token(token)]


def _find_entries(node: StoreNode, adoption: Adoption) -> Iterator[AffectedEntry]:
    for name in approle_entries.all_names(node.reader):
        if (entry := find_approle(node.reader, adoption, name)) is not None:
            yield entry
    for path in jwt_entries.mount_paths(node.reader):
        yield from find_jwt_entries(node.reader, adoption, path)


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
