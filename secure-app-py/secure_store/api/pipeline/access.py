"""Authentication, authorization checks and the audit entry of each request.

The *principal* is the identity and roles that a request's token stands for. A *dialect* supplies
the token and error conventions of a route that emulates another product, such as Vault.
"""

import asyncio
import math
import re
from collections.abc import Iterable, Mapping
from urllib.parse import parse_qsl

from secure_store.api.pipeline.request import ANONYMOUS, RequestContext
from secure_store.clock import monotonic_ms, wall_ms
from secure_store.core.access.policy import Effect, Verb
from secure_store.core.access.tokens import Principal
from secure_store.core.keyspace.changes import AuditInfo
from secure_store.core.keyspace.plan import OperationFailedError, UseTokenOp, Write
from secure_store.node.node import StoreNode
from secure_store.node.results import RETRY_HEADERS
from secure_store.vendor.nodekit.http.auth import FORBIDDEN, UNAUTHORIZED
from secure_store.vendor.nodekit.http.errors import ApiError

REALM = 'Bearer realm="secure-store"'
ESCALATION = "the requested roles have more permissions than this token"
DESTROY_REQUIRED = "permanent removal needs the verb destroy: add it to the policy of a role"
INVALID_LOGIN = "Invalid role ID or secret ID"
INVALID_JWT = "Invalid JWT"
INVALID_SERVICE_ACCOUNT = "Invalid service account token"
TOO_MANY_INVALID_TOKENS = "Too many invalid tokens"
VALUE_REMOVED = "The value was removed while it was being read"
MAX_TOKEN_CHARACTERS = 512
_TOKEN_PARAMETERS = frozenset({"token", "access_token", "authorization"})
# Matches the common targets that cannot contain a token, so that parsing can be skipped.
_SIMPLE_TARGET = re.compile(r"[^?]*(?:\?(?:key|prefix|after|limit)=[A-Za-z0-9/._~:@-]*)?")


def authenticate(context: RequestContext) -> None:
    """Set `context.principal`, or raise a 400, 401 or 429 (RFC 6750, sections 2 and 3)."""
    if _SIMPLE_TARGET.fullmatch(context.target) is None:
        parameters = parse_qsl(context.target.partition("?")[2], keep_blank_values=True)
        if not _TOKEN_PARAMETERS.isdisjoint(name.lower() for name, _ in parameters):
            # Released `error` value: tokens are accepted only in a header.
            raise _invalid_request_error("A token must not stand in the URL")
    token = request_token(context)
    if not token:
        raise ApiError(401, UNAUTHORIZED, headers={"WWW-Authenticate": REALM})
    authenticator = context.node.authenticator
    principal = authenticator.authenticate(token) if len(token) <= MAX_TOKEN_CHARACTERS else None
    if principal is None:
        raise _count_invalid_token(context)
    context.principal = principal


def request_token(context: RequestContext) -> str:
    """Return the token that a request presents, or "" if there is none."""
    return (context.dialect.token if context.dialect else bearer_token)(context.headers)


def bearer_token(headers: Mapping[str, str]) -> str:
    """Return the bearer token from the `Authorization` header, or "" if there is none."""
    scheme, _, token = headers.get("Authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def reject_duplicate_authorization(values: list[str]) -> None:
    """Raise a 400 if there is more than one `Authorization` header."""
    if len(values) > 1:
        raise _invalid_request_error("More than one Authorization header")


def invalid_token_error() -> ApiError:
    """Build the 401 for a token that is not valid."""
    challenge = REALM + ', error="invalid_token"'
    return ApiError(401, UNAUTHORIZED, headers={"WWW-Authenticate": challenge})


def _invalid_request_error(error: str) -> ApiError:
    challenge = REALM + ', error="invalid_request"'
    return ApiError(400, error, headers={"WWW-Authenticate": challenge})


def _count_invalid_token(context: RequestContext) -> ApiError:
    """Count an invalid token. Return a 401, or a 429 if the client has sent too many."""
    node = context.node
    wait_ms = node.limiter.record_failure(context.remote, monotonic_ms())
    if not wait_ms:
        return invalid_token_error()
    return throttled_error(TOO_MANY_INVALID_TOKENS, wait_ms)


def throttled_error(error: str, wait_ms: int) -> ApiError:
    """Build the 429 for a client that is over a rate limit."""
    return ApiError(429, error, headers={"Retry-After": str(math.ceil(wait_ms / 1000))})


async def consume_token_use(context: RequestContext) -> None:
    """Consume one use of a token that has a use limit, before the request runs.

    The use is recorded in a replicated write. Until that write succeeds, the request is anonymous.

    Raises:
        ApiError: 421 on a replica, because only the primary counts uses. 401 if concurrent requests
            have consumed the last use.
    """
    principal, context.principal = context.principal, ANONYMOUS
    require_primary(context.node)
    try:
        await context.node.writes.write(Write((UseTokenOp(principal.accessor),)))
    except OperationFailedError:
        raise _count_invalid_token(context) from None
    context.principal = principal
    reauthorize(context)


def require(context: RequestContext, verb: Verb, key: str) -> None:
    """Raise a 403 unless the principal may perform `verb` on `key`."""
    authorizer, principal = context.node.authorizer, context.principal
    if not authorizer.allows(principal, verb, key):
        authorizer.log_denied(principal, verb, key)
        error = forbidden_error()
        if verb == "destroy" and authorizer.allows(principal, "delete", key):
            error.details["detail"] = DESTROY_REQUIRED
        raise error
    context.permissions.append((verb, key))


def require_writer(context: RequestContext) -> None:
    """Raise a 403 unless the principal's roles allow some change."""
    rules = context.node.view.policies.rules(context.principal.roles)
    verbs = {verb for rule in rules if rule.effect is Effect.ALLOW for verb in rule.verbs}
    if verbs <= {"read", "list", "audit"}:
        raise forbidden_error()


def reject_escalation(context: RequestContext, role_sets: Iterable[tuple[str, ...]]) -> None:
    """Raise a 403 if any of these sets of roles allows something that the principal may not do."""
    authorizer = context.node.authorizer
    if any(authorizer.would_escalate(context.principal, roles) for roles in role_sets):
        raise forbidden_error(ESCALATION)


def reauthorize(context: RequestContext, *, at_head: bool = False) -> None:
    """Raise a 401 or 403 if the request has lost its token or a permission while it was waiting.

    Raise a 503 if the value that it has read is no longer readable. If `at_head` is true, undecided
    records count too.
    """
    node, principal = context.node, context.principal
    if not node.authenticator.is_still_valid(principal, at_head=at_head):
        raise invalid_token_error()
    for verb, key in context.permissions:
        if not node.authorizer.allows(principal, verb, key, at_head=at_head):
            node.authorizer.log_denied(principal, verb, key)
            raise forbidden_error()
    if context.value_read and not node.reader.is_readable(*context.value_read, at_head=at_head):
        raise ApiError(503, VALUE_REMOVED, definite=True)


def forbidden_error(reason: str = "") -> ApiError:
    """Build a 403. The body must reveal no rule, so `reason` goes into `WWW-Authenticate`."""
    challenge = REALM + ', error="insufficient_scope"'
    if reason:
        challenge += f', error_description="{reason}"'
    return ApiError(403, FORBIDDEN, headers={"WWW-Authenticate": challenge})


def require_primary(node: StoreNode) -> None:
    """Raise a 421 on a replica."""
    if not node.routing.accepts_writes():
        raise not_primary_error(node)


def check_read_from(context: RequestContext) -> None:
    """Raise a 421 on a replica if the request has the header `X-Read-From: primary`."""
    if context.headers.get("X-Read-From") == "primary":
        require_primary(context.node)


def not_primary_error(node: StoreNode) -> ApiError:
    """Build the 421 that directs a client to the primary."""
    routing = node.routing
    error = ApiError(421, "Not the primary", primary=routing.primary_url())
    if not (routing.accepts_writes() or routing.connected_primary_url()):
        error.details["detail"] = node.health.explain_missing_primary()
    return error


def audit_outcome(status: int) -> str:
    """Map an HTTP status to the audit outcome `allowed`, `denied` or `failed`."""
    if status < 400:
        return "allowed"
    return "denied" if status in (401, 403, 429) else "failed"


def audit_unavailable_error() -> ApiError:
    """Build the 503 for requests that arrive while the audit log cannot be written."""
    return ApiError(503, "Audit log unavailable", headers=RETRY_HEADERS, definite=True)


def audit_request(
    context: RequestContext, status: int, *, is_write: bool = False
) -> asyncio.Future[None] | None:
    """Append the request's audit entry, unless it already has one.

    For denials and writes, return a future that completes when the entry is durable.
    """
    if context.is_audited:
        return None
    context.is_audited = True
    node = context.node
    node.metrics.unauthenticated += status == 401
    node.metrics.forbidden += status == 403
    if status == 401:
        node.authorizer.log_unauthenticated(context.action)
    if status == 503 and node.audit.unavailable_reason() is not None:
        node.metrics.audit_refusals += 1
        node.audit.count_rejection()
        return None
    principal, key = context.principal, node.audit_access.audit_key(context.key)
    who, name, roles = principal.name, principal.token_name, ",".join(principal.roles)
    if status == 200 and not is_write:
        node.audit.append_read(
            context.action, context.remote, context.request_id, who, key, name, roles
        )
        return None
    outcome = audit_outcome(status)
    return node.audit.append(
        context.action,
        addr=context.remote,
        outcome=outcome,
        request_id=context.request_id,
        status=status,
        who=who,
        key=key,
        name=name,
        roles=roles,
        detail=context.detail,
        urgent=is_write or outcome == "denied",
    )


async def wait_for_audit(
    context: RequestContext, durable: asyncio.Future[None], status: int
) -> None:
    """Wait until the audit entry is durable, or raise a 503.

    If the request had succeeded, the 503 has `definite` set to false, because the write did happen.
    """
    try:
        await durable  # The audit log fails this future if the disk fails or hangs.
    except Exception as e:
        context.node.metrics.audit_refusals += 1
        error = audit_unavailable_error()
        error.details["definite"] = audit_outcome(status) != "allowed"
        raise error from e


def build_audit_info(context: RequestContext) -> AuditInfo:
    """Return the audit data to include in a write's log record."""
    node = context.node
    return AuditInfo(
        node.node_id,
        context.action,
        context.remote,
        node.audit_access.audit_key(context.key),
        context.request_id,
        wall_ms(),
        context.principal.name,
        context.principal.token_name,
        ",".join(context.principal.roles),
        context.detail,
    )


def audit_peer_stream(context: RequestContext) -> None:
    """Audit a replication stream that has ended. Its sender had the peer's pinned certificate."""
    context.principal = Principal(f"node:{context.node.routing.peer_id or 'peer'}", ())
    audit_request(context, 101)


def audit_disconnect(context: RequestContext) -> None:
    """Audit a request whose client disconnected before the response, with nginx's status 499."""
    if context.is_audited:
        return
    context.is_audited = True
    context.node.audit.append(
        context.action,
        addr=context.remote,
        outcome="unknown",
        request_id=context.request_id,
        status=499,
        who=context.principal.name,
        key=context.node.audit_access.audit_key(context.key),
        name=context.principal.token_name,
        roles=",".join(context.principal.roles),
    )
