"""JWT login. The native API and the Vault API share it.

Unlike a secret ID, a signature cannot be guessed. Failures are therefore not throttled, and one
misconfigured job cannot slow down the other jobs at its address.
"""

import asyncio
from collections.abc import Mapping
from functools import partial

import msgspec

from secure_store.api.credentials import jwt_registry, jwt_verifier, token_lifecycle
from secure_store.api.credentials.jwt_verifier import JwtRejectedError, UnknownKeyError
from secure_store.api.credentials.login_methods import ENDED
from secure_store.api.credentials.token_lifecycle import IssuedToken
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import ANONYMOUS, RequestContext
from secure_store.core.access.claims import find_claim
from secure_store.core.access.tokens import Principal
from secure_store.core.keyspace.plan import CheckOp
from secure_store.node.logins import jwt_entries
from secure_store.node.logins.jwt_entries import Mount, RoleSettings
from secure_store.node.logins.token_settings import TokenSpec
from secure_store.vendor.nodekit.formats import encoding
from secure_store.vendor.nodekit.http.errors import ApiError

MAX_LABEL_CHARACTERS = 256  # OpenID Connect limits a subject to 255.


async def log_in(context: RequestContext, path: str, role_name: str, jwt: str) -> IssuedToken:
    """Exchange a JWT for a token. An empty `role_name` selects the mount's default role.

    Raises:
        ApiError: 400 if the mount or the role is missing, 401 if the JWT is rejected, or 421 on a
            replica.
    """
    access.require_primary(context.node)
    mount, _ = jwt_registry.require_mount(context.node, path)
    context.key = f"auth/{path}"
    if not jwt:
        raise ApiError(400, "Missing field", field="jwt")
    # A JWT that was read from a file often ends with a line break.
    attempt = partial(_attempt, context, path, role_name.lower(), encoding.strip(jwt))
    try:
        try:
            return await jwt_registry.retry(context, attempt)
        except UnknownKeyError as e:
            if not await context.node.issuers.refresh_on_demand(path):
                raise JwtRejectedError(f"{e}, and the issuer's keys cannot be fetched") from None
        return await jwt_registry.retry(context, attempt)
    except JwtRejectedError as e:
        context.detail = f"{e.reason} {context.detail}".rstrip()
        error = access.INVALID_JWT if mount.type == "jwt" else access.INVALID_SERVICE_ACCOUNT
        headers = {"WWW-Authenticate": access.REALM}
        raise ApiError(401, error, headers=headers, detail=str(e)) from None


async def _attempt(context: RequestContext, path: str, role_name: str, jwt: str) -> IssuedToken:
    context.principal = ANONYMOUS
    async with context.node.jwt_turns:
        await asyncio.sleep(0)
    mount, mount_version = jwt_registry.require_mount(context.node, path)
    if (config := mount.config) is None:
        raise ApiError(400, "Login method is not configured", detail=f"write auth/{path}/config")
    if not (role_name := role_name or config.default_role):
        raise ApiError(400, "Missing field", field="role", detail="the mount has no default_role")
    signed = jwt_verifier.check_signature(jwt, mount.key_set, config.algorithms)
    context.detail = subject_field = f"subject={_to_label(signed.subject)}"
    role, role_version = jwt_entries.find_role(context.node.reader, mount, role_name) or (None, 0)
    if role is None:
        raise ApiError(400, "JWT role not found", detail=f"auth/{path} has no role of that name")
    context.key = jwt_entries.role_path(path, role_name)
    issuer = config.bound_issuer or mount.key_set.issuer
    claims = jwt_verifier.check_claims(signed, issuer, role.settings)
    for key, ceilings in (
        (jwt_entries.config_path(path), mount.ceilings),
        (context.key, role.ceilings),
    ):
        if context.node.authenticator.has_ended(ceilings):
            raise JwtRejectedError(f"{key} has ended, and must be written again: {ENDED}")
    spec = _token_spec(mount, role_name, role.settings, claims)
    owner = mount.principal_name(role_name)
    context.principal = Principal(owner, spec.roles, token_name=subject_field)
    return await token_lifecycle.issue(
        context,
        spec,
        parent=owner,
        ceilings=jwt_entries.combined_ceilings(mount, role),
        quota_owner=owner,
        # These fail if the keys or the role change before the token is stored.
        other_ops=(
            CheckOp(mount.key, mount_version),
            CheckOp(mount.roles_prefix + role_name, role_version),
        ),
    )


def _token_spec(
    mount: Mount, role_name: str, settings: RoleSettings, claims: Mapping[str, object]
) -> TokenSpec:
    name = settings.user_claim
    user = find_claim(claims, name) if settings.is_user_claim_pointer else claims.get(name)
    if not (user and isinstance(user, str)):
        raise JwtRejectedError(f'the user_claim "{name}" is missing or is not a string')
    metadata = {
        field: _to_label(value)
        for claim, field in settings.claim_mappings.items()
        if (value := find_claim(claims, claim)) is not None
    }
    return settings.token_spec(_to_label(f"{mount.path}-{user}"), {**metadata, "role": role_name})


def _to_label(claim: object) -> str:
    """Return a claim as short, printable text, which is safe to store and to display."""
    text = claim if isinstance(claim, str) else msgspec.json.encode(claim).decode()
    return "".join(c if c.isprintable() else "\ufffd" for c in text[:MAX_LABEL_CHARACTERS])
