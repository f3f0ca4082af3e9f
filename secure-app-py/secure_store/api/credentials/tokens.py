"""Handlers for the native token routes. An *accessor* is the public identifier of a token."""

import asyncio
from heapq import nsmallest
from itertools import batched
from operator import attrgetter

import msgspec

from secure_store.api.credentials import static_tokens, token_lifecycle
from secure_store.api.credentials.token_lifecycle import IssuedToken
from secure_store.api.keys.operations import write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response, encode_json, json_response
from secure_store.api.reference.responses import (
    Capabilities,
    Rights,
    TokenMade,
    TokenRenewed,
    TokenRevoked,
    Whoami,
)
from secure_store.api.schemas import (
    ChildTokenBody,
    KeyQuery,
    RenewBody,
    RevokeBody,
    TokenBody,
    TokensQuery,
    read_json,
    validate_key,
)
from secure_store.core.access.lineage import FILE_PREFIX, role_names
from secure_store.core.access.policy import VERBS, Effect
from secure_store.core.access.token_changes import PutToken
from secure_store.core.access.tokens import TOKEN_PREFIX
from secure_store.core.keyspace.plan import OperationFailedError, RevokeOp
from secure_store.node.logins.token_settings import TokenSpec
from secure_store.node.node import StoreNode
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.http.json_body import convert_query

TOKEN_BATCH_SIZE = 1000  # Tokens to process before yielding to the event loop.


def capabilities(context: RequestContext) -> Response:
    """Return the verbs that the caller may apply to a key, whether or not the key exists."""
    key = context.key = validate_key(convert_query(context.query(), KeyQuery).key)
    verbs = [verb for verb in VERBS if context.node.authorizer.allows(context.principal, verb, key)]
    return json_response(Capabilities(key, verbs))


def whoami(context: RequestContext) -> Response:
    """Describe the caller's token and the dashboard sections that it may see."""
    principal, allows = context.principal, context.node.authorizer.allows
    policies = context.node.view.policies
    may_write = all(
        any("write" in rule.verbs and rule.effect is Effect.ALLOW for rule in policies.rules(roles))
        for roles in context.node.authorizer.role_sets(principal)
    )
    return json_response(
        Whoami(
            context.node.node_id,
            principal.name,
            principal.roles,
            context.node.clock.to_unix_ms(principal.expires_ms) or None,
            Rights(
                audit=allows(principal, "audit", "audit"),
                policies=allows(principal, "admin", "policies"),
                tokens=allows(principal, "admin", "tokens"),
            ),
            may_write=may_write,
        )
    )


async def list_tokens(context: RequestContext) -> Response:
    """List all tokens, or one page of them if the query has a `limit`."""
    query = convert_query(context.query(), TokensQuery)
    access.require(context, "admin", "tokens")
    node = context.node
    # Copy the tokens, because they can change while this handler yields to the event loop.
    tokens, encoded_batches = tuple(node.view.tokens.by_accessor.values()), []
    if query.limit is not None:
        return await _list_token_page(node, tokens, query.limit, query.after)
    for batch in batched(tokens, TOKEN_BATCH_SIZE, strict=False):
        rows = [_describe_token(node, each) for each in batch]
        encoded_batches.append(encode_json(rows)[1:-1])  # Strip the brackets of the JSON array.
        await asyncio.sleep(0)
    return Response(b'{"tokens":[%s]}' % b",".join(encoded_batches))


async def _list_token_page(
    node: StoreNode, tokens: tuple[PutToken, ...], limit: int, after: str
) -> Response:
    page: list[PutToken] = []
    for batch in batched(tokens, TOKEN_BATCH_SIZE, strict=False):
        candidates = [token for token in batch if token.accessor > after]
        page = nsmallest(limit + 1, page + candidates, key=attrgetter("accessor"))
        await asyncio.sleep(0)
    next_accessor = page[limit - 1].accessor if len(page) > limit else None
    rows = [_describe_token(node, token) for token in page[:limit]]
    static = sorted(node.authenticator.static_tokens.roles)
    return json_response(
        {"tokens": rows, "total": len(tokens), "next": next_accessor, "static": static}
    )


def _describe_token(node: StoreNode, token: PutToken) -> dict[str, object]:
    clock, tokens, ceilings = node.clock, node.view.tokens, token.ceilings
    if token.parent in tokens.by_accessor:  # An adoption changes only the oldest ancestor.
        ceilings += tokens.find_root(token.parent).ceilings
    return {
        "accessor": token.accessor,
        "name": token.name,
        "roles": token.roles,
        "created_ms": clock.to_unix_ms(token.created_ms),
        "expires_ms": clock.to_unix_ms(token.expires_ms) or None,
        "uses_left": None if token.uses_left < 0 else token.uses_left,
        "parent": token.parent or None,
        "limited_by": role_names(ceilings),
        "ended": node.authenticator.has_token_ended(token),
    }


async def create_token(context: RequestContext) -> Response:
    """Create a child of the caller's token, if the caller may administer tokens."""
    body = read_json(context, TokenBody, check_nested_keys=True)
    spec = _token_spec(body, body.roles)
    access.require(context, "admin", "tokens")
    return new_token_response(context, await token_lifecycle.create_child(context, spec))


async def create_child_token(context: RequestContext) -> Response:
    """Create a child of the caller's token. This needs no permission."""
    body = read_json(context, ChildTokenBody, allow_empty=True, check_nested_keys=True)
    spec = _token_spec(body, body.roles or context.principal.roles)
    return new_token_response(context, await token_lifecycle.create_child(context, spec))


def _token_spec(body: ChildTokenBody, roles: tuple[str, ...]) -> TokenSpec:
    if body.renewable and body.ttl_ms is None:
        raise ApiError(400, "Missing field", field="ttl_ms", detail="a renewable token needs a TTL")
    spec = TokenSpec(
        roles=roles,
        name=body.name,
        ttl_ms=body.ttl_ms,
        renewable=body.renewable,
        max_ttl_ms=body.max_ttl_ms,
        uses=body.uses,
    )
    token_lifecycle.validate_spec(spec)
    return spec


def new_token_response(context: RequestContext, issued: IssuedToken) -> Response:
    """Build the response that delivers a new token."""
    token = issued.token
    undefined_roles = token_lifecycle.undefined_roles(context, token.roles) or msgspec.UNSET
    expires_ms = context.node.clock.to_unix_ms(token.expires_ms)
    body = TokenMade("ok", issued.secret, token.accessor, expires_ms or None, undefined_roles)
    return json_response(body, issued.headers)


async def renew_self(context: RequestContext) -> Response:
    """Extend the lifetime of the caller's token. A token that never expires stays unchanged."""
    body = read_json(context, RenewBody, allow_empty=True, check_nested_keys=True)
    if not context.principal.expires_ms:
        return json_response(TokenRenewed("ok", None))
    token, headers = await token_lifecycle.renew(context, context.principal.accessor, body.ttl_ms)
    expires_ms = context.node.clock.to_unix_ms(token.expires_ms)
    return json_response(TokenRenewed("ok", expires_ms), headers)


async def revoke_self(context: RequestContext) -> Response:
    """Revoke the caller's token and its descendants."""
    accessor = context.principal.accessor
    headers = await token_lifecycle.revoke(context, accessor)
    return json_response(TokenRevoked("ok", accessor), headers)


async def revoke_token(context: RequestContext) -> Response:
    """Revoke a token and its descendants. A parent needs no permission to revoke its child."""
    body = read_json(context, RevokeBody, check_nested_keys=True)
    token_lifecycle.describe_revocation(context, body.accessor)
    if not token_lifecycle.is_own_child(context, body.accessor):
        access.require(context, "admin", "tokens")
    if body.accessor.startswith(FILE_PREFIX):
        return await _revoke_descendants(context, body.accessor)
    response_body = encode_json(TokenRevoked("ok", body.accessor))
    try:
        return await write(context, (RevokeOp(body.accessor),), lambda _: response_body)
    except OperationFailedError:
        if body.accessor.startswith(TOKEN_PREFIX):
            # A plain 404 would suggest that the token is no longer valid.
            detail = "nothing was revoked: pass the token's accessor, or let it revoke itself"
            raise ApiError(404, "Token not found", detail=detail) from None
        raise ApiError(404, "Token not found") from None


async def _revoke_descendants(context: RequestContext, name: str) -> Response:
    """Revoke the descendants of a static token, and report where that token remains valid."""
    # A token that was just removed from the file must not create children after this write.
    context.node.reload_access_files(settle=False)
    cached_body = encode_json(TokenRevoked("ok", name))
    try:
        response = await write(context, (RevokeOp(name),), lambda _: cached_body)
    except OperationFailedError:
        warnings = await static_tokens.describe_validity(context, name)
        detail = "; ".join([f"{name} has no descendants to revoke", *warnings])
        raise ApiError(404, "Token not found", detail=detail) from None
    warnings = await static_tokens.describe_validity(context, name)
    return json_response(TokenRevoked("ok", name, warnings or msgspec.UNSET), response.headers)
