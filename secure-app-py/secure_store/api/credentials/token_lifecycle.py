"""Creating, renewing and revoking tokens. The native API and the Vault API share these operations.

An *accessor* is the public identifier of a token. A token's *ceilings* are the role sets of its
ancestors, each of which must also allow a request. A `uses_left` of -1 means that the token has no
use limit.

Any token may create children, because Terraform's Vault provider does so by default and a child
gains no permission. The parent is checked again when the write is planned, because the child of a
revoked token would never be revoked.

A renewal stores the token again with a new expiry time. No child expires after its parent, so
authentication never has to check the expiry of ancestors. Tokens from `POST /tokens` are not
renewable by default, because existing programs rely on their TTL.
"""

import secrets
from dataclasses import dataclass, field, replace

from secure_store.api.keys.operations import submit_write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext
from secure_store.api.schemas import validate
from secure_store.core.access.lineage import RoleSets, with_static_ids
from secure_store.core.access.policy import Effect, check_role_name, find_effective_rule
from secure_store.core.access.token_changes import PutToken
from secure_store.core.access.tokens import TOKEN_PREFIX
from secure_store.core.keyspace.plan import AddOp, Op, OperationFailedError, RenewOp, RevokeOp
from secure_store.node.logins.token_settings import TokenSpec
from secure_store.vendor.nodekit.http.errors import ApiError, Headers
from secure_store.vendor.nodekit.observability.request_log import log_limit

MAX_CEILINGS = 8  # Limit on the distinct role sets among a token's ancestors.
# The longest life of a token that an ordinary, never-expiring token creates.
MAX_UNPRIVILEGED_TTL_MS = 24 * 3_600_000


@dataclass(frozen=True, slots=True)
class IssuedToken:
    """A new token, with its secret and the headers for the response."""

    secret: str = field(repr=False)
    token: PutToken
    headers: Headers


def validate_spec(spec: TokenSpec) -> None:
    """Raise a 400 unless the roles and the name of a new token are well formed."""
    for role in spec.roles:
        validate(role, check_role_name, "roles")
    if not spec.name.isprintable():
        raise ApiError(400, "Invalid field", field="name", detail="must be printable")


def undefined_roles(context: RequestContext, roles: tuple[str, ...]) -> list[str]:
    """Return the roles that have no policy, and therefore grant nothing."""
    return [role for role in roles if role not in context.node.view.policies.roles]


def delegated_ceilings(context: RequestContext, roles: tuple[str, ...]) -> RoleSets:
    """Return the ceilings of a credential that the caller creates for `roles`, or raise a 403."""
    principal = context.principal
    if principal.uses_left >= 0:
        raise access.forbidden_error("a token with a use limit cannot create tokens")
    if roles != principal.roles:
        access.reject_escalation(context, [roles])
    ceilings = tuple(dict.fromkeys((*principal.ceilings, principal.roles)))
    if len(ceilings) > MAX_CEILINGS:
        log_limit(f"refused a token whose ancestors have more than {MAX_CEILINGS} sets of roles")
        raise access.forbidden_error("the chain of parent tokens is too long")
    return ceilings


def login_ceilings(context: RequestContext, roles: tuple[str, ...]) -> RoleSets:
    """Return the ceilings that the caller leaves on the logins that it enables, or raise a 403."""
    return with_static_ids(delegated_ceilings(context, roles), context.principal.static_ids)


def may_create_children(context: RequestContext) -> bool:
    """Return whether the caller may create child tokens, which only a `deny` rule prevents."""
    principal, policies = context.principal, context.node.view.policies
    rules = (
        find_effective_rule(policies.rules(roles), "admin", "tokens")
        for roles in context.node.authorizer.role_sets(principal)
    )
    return not any(rule is not None and rule.effect is Effect.DENY for rule in rules)


async def create_child(context: RequestContext, spec: TokenSpec) -> IssuedToken:
    """Create a child of the caller's token.

    Unless the caller may administer tokens, the child counts toward a quota and always expires.
    """
    node, principal = context.node, context.principal
    parent, quota_owner = principal.accessor or principal.name, ""
    if not node.authorizer.allows(principal, "admin", "tokens"):
        if not may_create_children(context):
            access.require(context, "admin", "tokens")
        stored_parent = node.view.tokens.by_accessor.get(parent)
        quota_owner = (stored_parent.quota_owner if stored_parent else "") or principal.name
        if not principal.expires_ms:
            max_ttl_ms = min(spec.max_ttl_ms or MAX_UNPRIVILEGED_TTL_MS, MAX_UNPRIVILEGED_TTL_MS)
            spec = replace(spec, max_ttl_ms=max_ttl_ms)
    ceilings = delegated_ceilings(context, spec.roles)
    if principal.static_digest:
        ceilings = with_static_ids(ceilings, principal.static_ids, parent)
    try:
        return await issue(context, spec, parent=parent, ceilings=ceilings, quota_owner=quota_owner)
    except OperationFailedError:  # The caller's token was revoked in the meantime.
        raise access.invalid_token_error() from None


async def issue(
    context: RequestContext,
    spec: TokenSpec,
    *,
    parent: str,
    ceilings: RoleSets,
    quota_owner: str,
    other_ops: tuple[Op, ...] = (),
) -> IssuedToken:
    """Store a new token, atomically with `other_ops`. The caller must have authorized it.

    Raises:
        OperationFailedError: The parent no longer exists, or one of `other_ops` failed.
    """
    node = context.node
    access.require_primary(node)
    await node.writes.ensure_bootstrapped()
    secret, accessor = TOKEN_PREFIX + secrets.token_urlsafe(32), secrets.token_hex(8)
    created_ms = node.clock.now_ms()
    ttl_ms = min(filter(None, (spec.ttl_ms, spec.max_ttl_ms)), default=0)
    token = PutToken(
        accessor=accessor,
        token_hash=node.authenticator.new_token_hash(secret),
        roles=spec.roles,
        name=spec.name,
        created_ms=created_ms,
        expires_ms=created_ms + ttl_ms if ttl_ms else 0,
        uses_left=spec.uses or -1,
        parent=parent,
        ceilings=ceilings,
        renewal_ms=ttl_ms if spec.renewable else 0,
        max_expires_ms=created_ms + spec.max_ttl_ms if spec.max_ttl_ms else 0,
        quota_owner=quota_owner,
        is_periodic=spec.is_periodic,
        metadata=spec.metadata,
    )
    _describe_for_audit(context, token)
    # An Idempotency-Key cannot be honored, because a replay could not return the secret.
    _, headers = await submit_write(context, (*other_ops, AddOp(token)), cache_response=False)
    # The stored token may expire sooner, because it cannot outlive its parent.
    return IssuedToken(secret, node.view.tokens.by_accessor.get(accessor, token), headers)


async def renew(
    context: RequestContext, accessor: str, ttl_ms: int | None
) -> tuple[PutToken, Headers]:
    """Renew a token, and return it with the response headers. Raise a 400, 401 or 421."""
    access.require_primary(context.node)
    tokens = context.node.view.tokens
    token = tokens.by_accessor.get(accessor)
    if token is not None and not token.renewal_ms:
        detail = "create a new token before this one expires"
        raise ApiError(400, "The token is not renewable", detail=detail)
    context.key = f"token {accessor}"
    try:
        _, headers = await submit_write(context, (RenewOp(accessor, ttl_ms),), cache_response=False)
    except OperationFailedError:  # The token expired or was revoked in the meantime.
        raise access.invalid_token_error() from None
    renewed_token = context.node.view.tokens.by_accessor.get(accessor)
    if renewed_token is None:
        raise access.invalid_token_error()
    return renewed_token, headers


async def revoke(context: RequestContext, accessor: str) -> Headers:
    """Revoke a token and its descendants if it exists, and return the response headers.

    Raises:
        ApiError: 400 if `accessor` is empty, as it is for a static token.
    """
    if not accessor:
        detail = "remove it from the tokens file instead"
        raise ApiError(400, "A static token cannot be revoked", detail=detail)
    describe_revocation(context, accessor)
    _, headers = await submit_write(context, (RevokeOp(accessor),), ignore_missing=True)
    return headers


def is_own_child(context: RequestContext, accessor: str) -> bool:
    """Return whether the caller has created this token without the permission to administer any."""
    token, principal = context.node.view.tokens.by_accessor.get(accessor), context.principal
    parent = principal.accessor or principal.name
    return token is not None and token.parent == parent and bool(token.quota_owner)


def describe_revocation(context: RequestContext, accessor: str) -> None:
    """Record in the request's audit entry which token it revokes.

    An unknown accessor is left out, because the caller may have sent a token's secret by mistake.
    """
    tokens = context.node.view.tokens
    context.key = f"token {accessor}" if accessor in tokens else "token"
    token = tokens.by_accessor.get(accessor)
    if token is not None:
        _describe_for_audit(context, token)


def _describe_for_audit(context: RequestContext, token: PutToken) -> None:
    """Put a token's identity into the audit entry, which outlives the token."""
    context.key = f"token {token.accessor}"
    # The name comes last, because it is free text.
    context.detail = (
        f"accessor={token.accessor} parent={token.parent} roles={','.join(token.roles)} "
        f"name={token.name}"
    )
