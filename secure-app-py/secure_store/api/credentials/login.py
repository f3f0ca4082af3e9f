"""AppRole login, with its limit on failures. The native API and the Vault API share it."""

import asyncio
import hashlib

import msgspec

from secure_store.api.credentials import approle_registry, token_lifecycle
from secure_store.api.credentials.login_methods import ENDED, retry_on_conflict
from secure_store.api.credentials.token_lifecycle import IssuedToken
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import ANONYMOUS, RequestContext
from secure_store.clock import monotonic_ms
from secure_store.core.access.tokens import Principal
from secure_store.core.keyspace.plan import CheckOp, ConsumeOp, Op
from secure_store.vendor.nodekit.http.errors import ApiError

TOO_MANY_LOGINS = "Too many login attempts"
THROTTLE_DELAY_S = 1.0


async def log_in(context: RequestContext, role_id: str, secret: str) -> IssuedToken:
    """Exchange a role ID and a secret ID for a token.

    Many callers can share an address and a role ID, so their failures never reject a valid secret
    ID. Once they exceed the limit, each login waits before its secret ID is checked. A client then
    learns the result of only one guess per `THROTTLE_DELAY_S` on each of its open requests.

    Raises:
        ApiError: 401 for wrong credentials, 429 for too many of those, or 421 on a replica.
    """
    node = context.node
    # The hash keeps the size of the limiter's keys independent of the input.
    client = f"{context.remote} {hashlib.sha256(role_id.encode()).hexdigest()}"
    if node.limiter.wait_ms(client, monotonic_ms()):
        await asyncio.sleep(THROTTLE_DELAY_S)
    access.require_primary(node)

    async def attempt() -> IssuedToken:
        context.principal = ANONYMOUS
        approle, version = approle_registry.find_by_role_id(node, role_id) or (None, 0)
        if approle is None:
            raise _count_failure(context, client, "unknown role ID")
        context.key = f"approle {approle.name}"
        stored = approle_registry.find_secret_id(node, approle, secret)
        if stored is None:
            raise _count_failure(context, client, "unknown, expired or used-up secret ID")
        secret_id = stored.secret_id
        for kind, ceilings in ("AppRole", approle.ceilings), ("secret ID", secret_id.ceilings):
            if node.authenticator.has_ended(ceilings):
                raise _count_failure(context, client, f"the {kind} has ended: {ENDED}")
        # Both operations fail if the secret ID is destroyed before the token is stored.
        use: Op = CheckOp(stored.key, stored.version)
        if secret_id.max_uses:
            use = ConsumeOp(stored.key, msgspec.json.encode(secret_id), secret_id.max_uses)
        context.principal = Principal(
            approle.principal_name,
            approle.settings.roles,
            token_name=f"secret ID {secret_id.accessor}",
        )
        return await token_lifecycle.issue(
            context,
            approle.settings.token_spec(
                f"approle-{approle.name}", {**secret_id.metadata, "role_name": approle.name}
            ),
            parent=approle.principal_name,
            ceilings=tuple(dict.fromkeys((*approle.ceilings, *secret_id.ceilings))),
            quota_owner=approle.principal_name,
            other_ops=(CheckOp(approle.key, version), use),
        )

    return await retry_on_conflict(context, attempt)


def _count_failure(context: RequestContext, client: str, reason: str) -> ApiError:
    """Count a failed login, and return its error. Only the audit log receives the reason."""
    limiter = context.node.limiter
    context.detail = reason
    limiter.record_failure(client, monotonic_ms())
    # The address's own counter limits a client that tries many role IDs.
    if wait_ms := limiter.record_failure(context.remote, monotonic_ms()):
        return access.throttled_error(TOO_MANY_LOGINS, wait_ms)
    return ApiError(401, access.INVALID_LOGIN, headers={"WWW-Authenticate": access.REALM})
