"""Handlers for tokens, policies, the audit log, promotion and key rotation."""

from __future__ import annotations

import asyncio
import secrets
import time
from heapq import nsmallest
from operator import attrgetter

import msgspec

from secure_store.api import access
from secure_store.api.operations import write
from secure_store.api.request import Answer, Asked, as_json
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
    checked,
    checked_key,
    read_json,
    read_query,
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

_token = msgspec.json.Decoder(TokenBody)
_revoke = msgspec.json.Decoder(RevokeBody)
_policy = msgspec.json.Decoder(PolicyBody)
_promote = msgspec.json.Decoder(PromoteBody)
_rotate = msgspec.json.Decoder(RotateBody)
_encode = msgspec.json.Encoder().encode
TOKENS_A_TURN = 1000  # Yield to the event loop after this many, so listing does not block it.
MAX_CEILINGS = 8  # The most distinct sets of ancestor roles that a token may have.


def whoami(asked: Asked) -> Answer:
    """Describe the caller's token and the dashboard sections that it may see."""
    principal, allows = asked.principal, asked.service.allows
    return as_json(
        Whoami(
            asked.service.node_id,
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


async def list_tokens(asked: Asked) -> Answer:
    """List all tokens, or one page of them if the query has a `limit`."""
    query = read_query(asked, TokensQuery)
    access.require(asked, "admin", "tokens")
    tokens, parts = asked.service.tokens(), []
    if query.limit is not None:
        return await _page_of(tokens, query.limit, query.after)
    for start in range(0, len(tokens), TOKENS_A_TURN):
        parts.append(_encode([_listed(t) for t in tokens[start : start + TOKENS_A_TURN]])[1:-1])
        await asyncio.sleep(0)
    return Answer(b'{"tokens":[%s]}' % b",".join(parts))


async def _page_of(tokens: tuple[PutToken, ...], limit: int, after: str) -> Answer:
    first: list[PutToken] = []
    for start in range(0, len(tokens), TOKENS_A_TURN):
        later = [t for t in tokens[start : start + TOKENS_A_TURN] if t.accessor > after]
        first = nsmallest(limit + 1, first + later, key=attrgetter("accessor"))
        await asyncio.sleep(0)
    following = first[limit - 1].accessor if len(first) > limit else None
    rows = [_listed(token) for token in first[:limit]]
    return Answer(_encode({"tokens": rows, "total": len(tokens), "next": following}))


def _listed(token: PutToken) -> dict[str, object]:
    return {
        "accessor": token.accessor,
        "name": token.name,
        "roles": token.roles,
        "created_ms": token.created_ms,
        "expires_ms": token.expires_ms or None,
        "uses_left": None if token.uses_left < 0 else token.uses_left,
        "parent": token.parent or None,
    }


async def create_token(asked: Asked) -> Answer:
    """Create a child of the caller's token."""
    body = read_json(asked, _token, decides_rights=True)
    for role in body.roles:
        checked(role, check_role_name, "roles")
    if not body.name.isprintable():
        raise ApiError(400, "Invalid field", field="name", detail="must be printable")
    access.require(asked, "admin", "tokens")
    service, principal = asked.service, asked.principal
    ceilings = _ceilings(service, principal, body.roles)
    access.require_primary(service)
    await service.ensure_bootstrapped()
    token = "sst_" + secrets.token_urlsafe(32)
    accessor = secrets.token_hex(8)
    asked.key = f"token {accessor}"
    now_ms = time.time_ns() // 1_000_000
    expires_ms = _expiry(now_ms, body.ttl_ms, principal.expires_ms)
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
    answer = _encode(
        {"status": "ok", "token": token, "accessor": accessor, "expires_ms": expires_ms or None}
    )
    # Ignore any Idempotency-Key, because the cached response would store the token itself.
    try:
        return await write(asked, (AddOp(change),), lambda _: answer, remember=False)
    except OperationFailedError:  # The caller's token was revoked in the meantime.
        raise access.invalid_token() from None


def _ceilings(
    service: Service, principal: Principal, roles: tuple[str, ...]
) -> tuple[tuple[str, ...], ...]:
    """Return the ancestor roles that limit a new token, or raise a 403 if it is not allowed."""
    if principal.uses_left >= 0:
        raise access.forbidden("a token with a use limit cannot create tokens")
    if service.would_escalate(principal, roles):
        raise access.forbidden("the requested roles have more permissions than this token")
    ceilings = tuple(dict.fromkeys((*principal.ceilings, principal.roles)))
    if len(ceilings) > MAX_CEILINGS:
        raise access.forbidden("the chain of parent tokens is too long")
    return ceilings


def _expiry(now_ms: int, ttl_ms: int | None, parent_ms: int) -> int:
    """Return a new token's expiry time, which is never after its parent's. 0 means never."""
    wanted_ms = now_ms + ttl_ms if ttl_ms else 0
    return min(wanted_ms or parent_ms, parent_ms or wanted_ms)


async def revoke_token(asked: Asked) -> Answer:
    """Revoke a token and its descendants."""
    body = read_json(asked, _revoke, decides_rights=True)
    asked.key = f"token {body.accessor}" if body.accessor.isprintable() else "token"
    access.require(asked, "admin", "tokens")
    answer = _encode({"status": "ok", "accessor": body.accessor})
    try:
        return await write(asked, (RevokeOp(body.accessor),), lambda _: answer)
    except OperationFailedError:
        raise ApiError(404, "Token not found") from None


def list_policies(asked: Asked) -> Answer:
    """Return the rules of all roles."""
    access.require(asked, "admin", "policies")
    return as_json({"roles": asked.service.policies()})


def check_policy(asked: Asked) -> Answer:
    """Report whether a role allows a verb on a key, without performing the operation."""
    role = _role(asked)
    query = read_query(asked, CheckQuery)
    checked_key(query.key)
    access.require(asked, "admin", "policies")
    rules = asked.service.policies().get(role)
    if rules is None:
        raise ApiError(404, "Role not found")
    rule = find_deciding_rule(rules, query.verb, query.key)
    allowed = rule is not None and rule.effect is Effect.ALLOW
    return as_json(
        {"role": role, "verb": query.verb, "key": query.key, "allowed": allowed, "rule": rule}
    )


def get_policy(asked: Asked) -> Answer:
    """Return the rules of one role."""
    role = _role(asked)
    access.require(asked, "admin", "policies")
    rules = asked.service.policies().get(role)
    if rules is None:
        raise ApiError(404, "Role not found")
    return as_json({"role": role, "rules": rules})


async def put_policy(asked: Asked) -> Answer:
    """Replace the rules of a role, unless the caller would lose access to policies."""
    role = _role(asked)
    body = read_json(asked, _policy, decides_rights=True)
    checked(body.rules, check_rules, "rules")
    access.require(asked, "admin", "policies")
    service, principal = asked.service, asked.principal
    if role in principal.roles:
        policies = {**service.policies(), role: body.rules}
        pooled = [rule for each in principal.roles for rule in policies.get(each, ())]
        if not is_allowed(pooled, "admin", "policies"):
            raise ApiError(409, "This would lock you out of the policies")
    answer = _encode({"status": "ok", "role": role})
    return await write(asked, (AddOp(PutPolicy(role, body.rules)),), lambda _: answer)


def _role(asked: Asked) -> str:
    role: str = asked.names["role"]
    checked(role, check_role_name, "role")
    asked.key = f"policy {role}"
    return role


async def read_audit(asked: Asked) -> Answer:
    """Read or search the audit log of this node or its peer."""
    query = read_query(asked, AuditQuery)
    access.require(asked, "audit", "audit")
    service = asked.service
    if query.node and query.node != service.node_id:
        if query.node != service.peer_id:
            raise ApiError(404, "No such node")
        found = await service.proxy_to_peer(asked.target, asked.headers)
        if found is None:
            raise ApiError(503, "The other node does not answer", headers={"Retry-After": "1"})
        return Answer(found[1], found[0])
    if not query.search:
        entries = await service.audit_entries(query.after, query.limit)
        return Answer(b'{"entries":[%s]}' % b",".join(entries))
    entries, before = await service.search_audit(query.search, query.before, query.limit)
    return Answer(b'{"entries":[%s],"before":%s}' % (b",".join(entries), _encode(before)))


async def read_anchors(asked: Asked) -> Answer:
    """Return the peer's signed checkpoints that this node stores, as JSON lines."""
    access.require(asked, "audit", "audit")
    path = asked.service.anchors_path()
    if path is None:
        raise ApiError(404, "No head of another node is kept here")
    return Answer(await asyncio.to_thread(path.read_bytes), content_type="application/jsonl")


async def promote(asked: Asked) -> Answer:
    """Promote this replica to primary."""
    body = read_json(asked, _promote, empty=True, decides_rights=True)
    access.require(asked, "admin", "admin")
    asked.key = "force" if body.force else ""
    promotion = await asked.service.promote(force=body.force)
    return as_json(
        {
            "status": "ok",
            "epoch": promotion.epoch,
            "seq": promotion.last_seq,
            "forced": promotion.forced,
        }
    )


async def rotate(asked: Asked) -> Answer:
    """Rotate this node's data key, and optionally its master key."""
    body = read_json(asked, _rotate, empty=True, decides_rights=True)
    access.require(asked, "admin", "admin")
    asked.key = "master" if body.master else ""
    try:
        number = await asked.service.rotate(master=body.master)
    except RotationRejectedError as e:
        raise ApiError(409, "The keys cannot be changed now", detail=str(e)) from None
    return as_json(
        {
            "status": "ok",
            "data_key": number,
            "node": asked.service.node_id,
            "master": body.master,
        }
    )
