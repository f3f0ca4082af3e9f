"""Handlers for tokens, policies, the audit log, promotion and key rotation.

An *accessor* is the public identifier of a token. A token's *ceilings* are the role sets of its
ancestors, each of which must also allow a request. A `uses_left` of -1 means that the token has no
use limit.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from heapq import nsmallest
from operator import attrgetter

import msgspec

from secure_store.api import access
from secure_store.api.operations import write
from secure_store.api.request import RequestContext, Response, json_response
from secure_store.api.responses import Rights, Whoami
from secure_store.api.schemas import (
    AuditQuery,
    CheckQuery,
    PolicyBody,
    PromoteBody,
    RevokeBody,
    RotateBody,
    TokenBody,
    TokensQuery,
    read_json,
    read_query,
    validate,
    validate_key,
)
from secure_store.api.service import RotationRejectedError, Service
from secure_store.core.changes import PutPolicy, PutToken
from secure_store.core.plan import AddOp, OperationFailedError, RevokeOp
from secure_store.core.policy import (
    Effect,
    check_role_name,
    check_rules,
    find_deciding_rule,
    is_allowed,
)
from secure_store.core.tokens import Principal
from secure_store.vendor.nodekit.http.errors import ApiError

_token_decoder = msgspec.json.Decoder(TokenBody)
_revoke_decoder = msgspec.json.Decoder(RevokeBody)
_policy_decoder = msgspec.json.Decoder(PolicyBody)
_promote_decoder = msgspec.json.Decoder(PromoteBody)
_rotate_decoder = msgspec.json.Decoder(RotateBody)
_encode = msgspec.json.Encoder().encode
TOKEN_BATCH_SIZE = 1000  # Tokens to process before yielding to the event loop.
MAX_CEILINGS = 8  # Limit on the distinct role sets among a token's ancestors.


def whoami(context: RequestContext) -> Response:
    """Describe the caller's token and the dashboard sections that it may see."""
    principal, allows = context.principal, context.service.allows
    return json_response(
        Whoami(
            context.service.node_id,
            principal.name,
            principal.roles,
            principal.expires_ms or None,
            Rights(
                audit=allows(principal, "audit", "audit"),
                policies=allows(principal, "admin", "policies"),
                tokens=allows(principal, "admin", "tokens"),
            ),
        )
    )


async def list_tokens(context: RequestContext) -> Response:
    """List all tokens, or one page of them if the query has a `limit`."""
    query = read_query(context, TokensQuery)
    access.require(context, "admin", "tokens")
    tokens, encoded_batches = context.service.tokens(), []
    if query.limit is not None:
        return await _list_token_page(tokens, query.limit, query.after)
    for start in range(0, len(tokens), TOKEN_BATCH_SIZE):
        rows = [_describe_token(token) for token in tokens[start : start + TOKEN_BATCH_SIZE]]
        encoded_batches.append(_encode(rows)[1:-1])  # Strip the brackets of the JSON array.
        await asyncio.sleep(0)
    return Response(b'{"tokens":[%s]}' % b",".join(encoded_batches))


async def _list_token_page(tokens: tuple[PutToken, ...], limit: int, after: str) -> Response:
    page: list[PutToken] = []
    for start in range(0, len(tokens), TOKEN_BATCH_SIZE):
        candidates = [
            token for token in tokens[start : start + TOKEN_BATCH_SIZE] if token.accessor > after
        ]
        page = nsmallest(limit + 1, page + candidates, key=attrgetter("accessor"))
        await asyncio.sleep(0)
    next_accessor = page[limit - 1].accessor if len(page) > limit else None
    rows = [_describe_token(token) for token in page[:limit]]
    return Response(_encode({"tokens": rows, "total": len(tokens), "next": next_accessor}))


def _describe_token(token: PutToken) -> dict[str, object]:
    return {
        "accessor": token.accessor,
        "name": token.name,
        "roles": token.roles,
        "created_ms": token.created_ms,
        "expires_ms": token.expires_ms or None,
        "uses_left": None if token.uses_left < 0 else token.uses_left,
        "parent": token.parent or None,
    }


async def create_token(context: RequestContext) -> Response:
    """Create a child of the caller's token."""
    body = read_json(context, _token_decoder, check_nested_keys=True)
    for role in body.roles:
        validate(role, check_role_name, "roles")
    if not body.name.isprintable():
        raise ApiError(400, "Invalid field", field="name", detail="must be printable")
    access.require(context, "admin", "tokens")
    service, principal = context.service, context.principal
    ceilings = _child_ceilings(service, principal, body.roles)
    access.require_primary(service)
    await service.ensure_bootstrapped()
    token = "sst_" + secrets.token_urlsafe(32)
    accessor = secrets.token_hex(8)
    context.key = f"token {accessor}"
    now_ms = time.time_ns() // 1_000_000
    expires_ms = _child_expiry(now_ms, body.ttl_ms, principal.expires_ms)
    change = PutToken(
        accessor,
        service.new_token_hash(token),
        body.roles,
        body.name,
        now_ms,
        expires_ms,
        body.uses if body.uses is not None else -1,
        principal.accessor or principal.name,
        ceilings,
    )
    response_body = _encode(
        {"status": "ok", "token": token, "accessor": accessor, "expires_ms": expires_ms or None}
    )
    # Ignore any Idempotency-Key, because the cached response would store the token itself.
    try:
        return await write(context, (AddOp(change),), lambda _: response_body, cache_response=False)
    except OperationFailedError:  # The caller's token was revoked in the meantime.
        raise access.invalid_token_error() from None


def _child_ceilings(
    service: Service, principal: Principal, roles: tuple[str, ...]
) -> tuple[tuple[str, ...], ...]:
    """Return the ancestor roles that limit a new token, or raise a 403 if it is not allowed."""
    if principal.uses_left >= 0:
        raise access.forbidden_error("a token with a use limit cannot create tokens")
    if service.would_escalate(principal, roles):
        raise access.forbidden_error("the requested roles have more permissions than this token")
    ceilings = tuple(dict.fromkeys((*principal.ceilings, principal.roles)))
    if len(ceilings) > MAX_CEILINGS:
        raise access.forbidden_error("the chain of parent tokens is too long")
    return ceilings


def _child_expiry(now_ms: int, ttl_ms: int | None, parent_expires_ms: int) -> int:
    """Return a new token's expiry time, which is never after its parent's. 0 means never."""
    requested_expires_ms = now_ms + ttl_ms if ttl_ms else 0
    return min(requested_expires_ms or parent_expires_ms, parent_expires_ms or requested_expires_ms)


async def revoke_token(context: RequestContext) -> Response:
    """Revoke a token and its descendants."""
    body = read_json(context, _revoke_decoder, check_nested_keys=True)
    context.key = f"token {body.accessor}" if body.accessor.isprintable() else "token"
    access.require(context, "admin", "tokens")
    response_body = _encode({"status": "ok", "accessor": body.accessor})
    try:
        return await write(context, (RevokeOp(body.accessor),), lambda _: response_body)
    except OperationFailedError:
        raise ApiError(404, "Token not found") from None


def list_policies(context: RequestContext) -> Response:
    """Return the rules of all roles."""
    access.require(context, "admin", "policies")
    return json_response({"roles": context.service.policies()})


def check_policy(context: RequestContext) -> Response:
    """Report whether a role allows a verb on a key, without performing the operation."""
    role = _role_from_path(context)
    query = read_query(context, CheckQuery)
    validate_key(query.key)
    access.require(context, "admin", "policies")
    rules = context.service.policies().get(role)
    if rules is None:
        raise ApiError(404, "Role not found")
    rule = find_deciding_rule(rules, query.verb, query.key)
    allowed = rule is not None and rule.effect is Effect.ALLOW
    return json_response(
        {"role": role, "verb": query.verb, "key": query.key, "allowed": allowed, "rule": rule}
    )


def get_policy(context: RequestContext) -> Response:
    """Return the rules of one role."""
    role = _role_from_path(context)
    access.require(context, "admin", "policies")
    rules = context.service.policies().get(role)
    if rules is None:
        raise ApiError(404, "Role not found")
    return json_response({"role": role, "rules": rules})


async def put_policy(context: RequestContext) -> Response:
    """Replace the rules of a role, unless the caller would lose access to policies."""
    role = _role_from_path(context)
    body = read_json(context, _policy_decoder, check_nested_keys=True)
    validate(body.rules, check_rules, "rules")
    access.require(context, "admin", "policies")
    service, principal = context.service, context.principal
    if role in principal.roles:
        policies = {**service.policies(), role: body.rules}
        combined_rules = [rule for name in principal.roles for rule in policies.get(name, ())]
        if not is_allowed(combined_rules, "admin", "policies"):
            raise ApiError(409, "This would lock you out of the policies")
    response_body = _encode({"status": "ok", "role": role})
    return await write(
        context, (AddOp(PutPolicy.from_rules(role, body.rules)),), lambda _: response_body
    )


def _role_from_path(context: RequestContext) -> str:
    role: str = context.path_params["role"]
    validate(role, check_role_name, "role")
    context.key = f"policy {role}"
    return role


async def read_audit(context: RequestContext) -> Response:
    """Read or search the audit log of this node or its peer."""
    query = read_query(context, AuditQuery)
    access.require(context, "audit", "audit")
    service = context.service
    if query.node and query.node != service.node_id:
        if query.node != service.peer_id:
            raise ApiError(404, "No such node")
        peer_response = await service.proxy_to_peer(context.target, context.headers)
        if peer_response is None:
            # Released `error` value: the peer is unreachable.
            raise ApiError(503, "The other node does not answer", headers={"Retry-After": "1"})
        status, body = peer_response
        return Response(body, status)
    if not query.search:
        entries = await service.audit_entries(query.after, query.limit)
        return Response(b'{"entries":[%s]}' % b",".join(entries))
    entries, before = await service.search_audit(query.search, query.before, query.limit)
    return Response(b'{"entries":[%s],"before":%s}' % (b",".join(entries), _encode(before)))


async def read_anchors(context: RequestContext) -> Response:
    """Return the peer's signed checkpoints that this node stores, as JSON lines."""
    access.require(context, "audit", "audit")
    path = context.service.anchors_path()
    if path is None:
        # Released `error` value. A "head" is a signed checkpoint of an audit log.
        raise ApiError(404, "No head of another node is kept here")
    return Response(await asyncio.to_thread(path.read_bytes), content_type="application/jsonl")


async def promote(context: RequestContext) -> Response:
    """Promote this replica to primary."""
    body = read_json(context, _promote_decoder, allow_empty=True, check_nested_keys=True)
    access.require(context, "admin", "admin")
    context.key = "force" if body.force else ""
    promotion = await context.service.promote(force=body.force)
    return json_response(
        {
            "status": "ok",
            "epoch": promotion.epoch,
            "seq": promotion.last_seq,
            "forced": promotion.forced,
        }
    )


async def rotate(context: RequestContext) -> Response:
    """Rotate this node's data key, and optionally its master key."""
    body = read_json(context, _rotate_decoder, allow_empty=True, check_nested_keys=True)
    access.require(context, "admin", "admin")
    context.key = "master" if body.master else ""
    try:
        key_id = await context.service.rotate(master=body.master)
    except RotationRejectedError as e:
        raise ApiError(409, "The keys cannot be changed now", detail=str(e)) from None
    return json_response(
        {
            "status": "ok",
            "data_key": key_id,
            "node": context.service.node_id,
            "master": body.master,
        }
    )
