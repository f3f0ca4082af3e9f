"""The fields of `auth/<mount>/role/<name>`, for Vault's JWT method and its Kubernetes method.

Each role needs an audience and one further binding. An issuer such as GitHub signs a JWT with any
audience for any of its users, so an audience alone would let them all in.

A write replaces only the fields that it names, each as a whole.
secure-app-py/docs/vault-reference.md describes each field.
"""

from typing import Literal

import msgspec

from secure_store.api.pipeline.request import RequestContext
from secure_store.core.access.claims import BoundClaims, is_restrictive
from secure_store.node.logins.jwt_entries import MountType, RoleSettings
from secure_store.vault import token_settings
from secure_store.vault.dialect import Duration, NameList, parse_duration
from secure_store.vault.fields import is_default, read_settings, split_names
from secure_store.vault.token_settings import TokenFields, UseCount, optional_duration
from secure_store.vendor.nodekit.http.errors import ApiError

# The metadata of every token stays in memory.
MAX_CLAIM_MAPPINGS, MAX_METADATA_NAME_CHARACTERS = 16, 128
_NAMESPACE_CLAIM = "/kubernetes.io/namespace"
_ACCOUNT_CLAIM = "/kubernetes.io/serviceaccount/name"
_KUBERNETES_BINDINGS = {
    "bound_service_account_namespaces": _NAMESPACE_CLAIM,
    "bound_service_account_names": _ACCOUNT_CLAIM,
}
_KUBERNETES_METADATA = {
    _NAMESPACE_CLAIM: "service_account_namespace",
    _ACCOUNT_CLAIM: "service_account_name",
    "/kubernetes.io/serviceaccount/uid": "service_account_uid",
}


class _RoleBody(TokenFields, frozen=True):
    """The settings to change. None leaves a setting as it is."""

    name: str | None = None  # hvac repeats the name from the path.
    token_explicit_max_ttl: Duration = None
    # Earlier names of the fields that start with `token_`.
    ttl: Duration = None
    max_ttl: Duration = None
    num_uses: UseCount = None

    def __post_init__(self) -> None:
        # A script that reads a role, adds `ttl` and writes it back would otherwise change nothing.
        for name in ("policies", "ttl", "max_ttl", "period", "num_uses"):
            value = getattr(self, name)
            if not is_default(value) and getattr(self, f"token_{name}") not in (None, value):
                raise ValueError(f"{name} is an earlier name of token_{name}: set only one of them")


class _JwtRoleBody(_RoleBody, frozen=True):
    role_type: str | None = None
    bound_audiences: NameList = None
    bound_subject: str | None = None
    bound_claims: BoundClaims | str | None = None
    bound_claims_type: Literal["string", "glob"] | None = None
    user_claim: str | None = None
    user_claim_json_pointer: bool | None = None
    claim_mappings: dict[str, str] | NameList = None
    clock_skew_leeway: Duration = None
    allowed_redirect_uris: NameList = None  # No effect, but hvac requires it.


class _KubernetesRoleBody(_RoleBody, frozen=True):
    audience: str | None = None
    bound_service_account_names: NameList = None
    bound_service_account_namespaces: NameList = None
    alias_name_source: Literal["serviceaccount_uid", "serviceaccount_name"] | None = None


def apply_request(
    request: RequestContext, mount_type: MountType, old: RoleSettings
) -> tuple[RoleSettings, list[str]]:
    """Return a role's settings after a request, and the warnings. Raise ApiError 400."""
    body: _RoleBody
    if mount_type == "jwt":
        body = read_settings(request, _JwtRoleBody)
        settings = _apply_jwt_fields(request, body, old)
    else:
        body = read_settings(request, _KubernetesRoleBody)
        settings = _apply_kubernetes_fields(request, body, old)
    warnings = token_settings.warnings(request, body, settings)
    if not settings.roles:
        warnings.append("The role has no token_policies, so its tokens have no permissions")
    if "*" in settings.subject or ("*" in str(settings.bound_claims) and not settings.uses_globs):
        warnings.append('"*" is a wildcard only in bound_claims, with bound_claims_type=glob')
    return settings, warnings


def _apply(
    request: RequestContext,
    body: _RoleBody,
    old: RoleSettings,
    inert_fields: dict[str, object],
    **other_changes: object,
) -> RoleSettings:
    inert_fields = old.inert_fields | {k: v for k, v in inert_fields.items() if v is not None}
    if (policies := body.requested_policies) is not None:
        # The roles usually omit `default`, which Terraform would then try to add in every plan.
        inert_fields["token_policies"] = sorted({name.lower() for name in split_names(policies)})
    changes = token_settings.requested_changes(
        request,
        body,
        token_ttl_ms=optional_duration(body.ttl),
        token_max_ttl_ms=optional_duration(body.max_ttl),
        token_explicit_max_ttl_ms=optional_duration(body.token_explicit_max_ttl),
        token_uses=body.num_uses,
        **other_changes,
    )
    return msgspec.structs.replace(old, inert_fields=inert_fields, **changes)


def _apply_jwt_fields(
    request: RequestContext, body: _JwtRoleBody, old: RoleSettings
) -> RoleSettings:
    if isinstance(body.bound_claims, str):
        advice = "pass the whole role as JSON, as in `vault write PATH @role.json`"
        raise ApiError(400, f"bound_claims must be an object: {advice}")
    redirect_uris = _optional_names(body.allowed_redirect_uris)
    # Vault's default type is "oidc", which needs redirect URIs and accepts no JWT from a client.
    if (body.role_type or ("oidc" if redirect_uris else "jwt")) != "jwt":
        raise ApiError(400, "role_type must be jwt: browser login is not supported")
    settings = _apply(
        request,
        body,
        old,
        audiences=_optional_names(body.bound_audiences),
        subject=body.bound_subject,
        bound_claims=body.bound_claims,
        uses_globs=body.bound_claims_type and body.bound_claims_type == "glob",
        user_claim=body.user_claim,
        is_user_claim_pointer=body.user_claim_json_pointer,
        claim_mappings=_parse_claim_mappings(body.claim_mappings),
        leeway_ms=_parse_leeway(body.clock_skew_leeway),
        inert_fields={"allowed_redirect_uris": redirect_uris},
    )
    if not settings.user_claim:
        raise ApiError(400, "user_claim is required: name a claim such as sub")
    if not settings.audiences:
        raise ApiError(400, "bound_audiences is required: name the audience in the JWTs' aud claim")
    if not (
        settings.subject or is_restrictive(settings.bound_claims, uses_globs=settings.uses_globs)
    ):
        raise ApiError(
            400,
            "the role would accept every user of the issuer: set bound_subject, or bound_claims "
            "with a claim other than aud and iss and a value other than *",
        )
    return settings


def _apply_kubernetes_fields(
    request: RequestContext, body: _KubernetesRoleBody, old: RoleSettings
) -> RoleSettings:
    bound_claims = dict(old.bound_claims)
    for field, claim in _KUBERNETES_BINDINGS.items():
        if (names := _optional_names(getattr(body, field))) is not None:
            bound_claims[claim] = list(names)
        if not bound_claims.get(claim):
            raise ApiError(400, f"{field} is required")
    if not is_restrictive(bound_claims, uses_globs=True):
        raise ApiError(400, "the names and the namespaces of service accounts cannot both be *")
    settings = _apply(
        request,
        body,
        old,
        audiences=None if body.audience is None else (body.audience,),
        bound_claims=bound_claims,
        uses_globs=True,
        user_claim="sub",
        claim_mappings=_KUBERNETES_METADATA,
        inert_fields={"alias_name_source": body.alias_name_source},
    )
    if not any(settings.audiences):
        raise ApiError(
            400,
            "audience is required: name the audience of the pod's projected token. The audience "
            "of a default token depends on the cluster, and a rejected login reports it",
        )
    return settings


def _parse_leeway(leeway: Duration) -> int | None:
    text = str(leeway)
    return -parse_duration(text[1:]) if text.startswith("-") else optional_duration(leeway)


def _optional_names(names: NameList) -> tuple[str, ...] | None:
    return None if names is None else tuple(split_names(names))


def _parse_claim_mappings(mappings: dict[str, str] | NameList) -> dict[str, str] | None:
    if mappings is None:
        return None
    if not isinstance(mappings, dict):  # `vault write` sends items of the form `claim=name`.
        items = (item.partition("=") for item in split_names(mappings))
        mappings = {claim: name for claim, _, name in items}
    names = {n for n in mappings.values() if 0 < len(n) <= MAX_METADATA_NAME_CHARACTERS} - {"role"}
    if not len(mappings) == len(names) <= MAX_CLAIM_MAPPINGS:
        raise ApiError(
            400,
            f"claim_mappings must map up to {MAX_CLAIM_MAPPINGS} claims to distinct names of 1 to "
            f'{MAX_METADATA_NAME_CHARACTERS} characters, other than "role"',
        )
    return mappings


def describe(mount_type: MountType, settings: RoleSettings) -> dict[str, object]:
    """Return the data of the response that reads a role."""
    fields: dict[str, object]
    if mount_type == "jwt":
        fields = {
            "role_type": "jwt",
            "bound_audiences": settings.audiences,
            "bound_subject": settings.subject,
            "bound_claims": settings.bound_claims or None,
            "bound_claims_type": "glob" if settings.uses_globs else "string",
            "user_claim": settings.user_claim,
            "user_claim_json_pointer": settings.is_user_claim_pointer,
            "claim_mappings": settings.claim_mappings or None,
            "clock_skew_leeway": settings.leeway_ms // 1000,
            "allowed_redirect_uris": None,
            # Typed clients expect the defaults of the settings that are not supported.
            "expiration_leeway": 0,
            "not_before_leeway": 0,
            "groups_claim": "",
            "max_age": 0,
            "oidc_scopes": None,
            "verbose_oidc_logging": False,
        }
    else:
        fields = {
            "audience": settings.audiences[0],
            "alias_name_source": "serviceaccount_uid",
            "bound_service_account_namespace_selector": "",
            **{
                field: settings.bound_claims[claim] for field, claim in _KUBERNETES_BINDINGS.items()
            },
        }
    return {
        **fields,
        **token_settings.describe(settings),
        **settings.inert_fields,
        "token_explicit_max_ttl": settings.token_explicit_max_ttl_ms // 1000,
    }
