"""The `token_*` fields, which the roles of all of Vault's login methods have."""

from typing import Annotated

import msgspec

from secure_store.api.credentials.token_lifecycle import undefined_roles
from secure_store.api.pipeline.request import RequestContext
from secure_store.node.logins.token_settings import TokenSettings
from secure_store.vault.dialect import Duration, NameList, parse_duration
from secure_store.vault.fields import parse_policies, split_names
from secure_store.vault.tokens import TOKEN_TYPES
from secure_store.vendor.nodekit.http.errors import ApiError

type UseCount = Annotated[int, msgspec.Meta(ge=0, le=1 << 31)] | None
# Types that are meant for token roles. For a login method's role, Vault replaces them and warns.
_TOKEN_TYPE_ALIASES = {"default-service": "service", "default-batch": "batch"}


class TokenFields(msgspec.Struct, frozen=True):
    """The token settings in a request that changes a role. None leaves a setting as it is."""

    token_policies: NameList = None
    policies: NameList = None  # An earlier name of `token_policies`.
    token_ttl: Duration = None
    token_max_ttl: Duration = None
    token_period: Duration = None
    period: Duration = None  # An earlier name of `token_period`.
    token_num_uses: UseCount = None
    token_type: str | None = None
    token_no_default_policy: bool | None = None
    # These are accepted only with their default value.
    token_strictly_bind_ip: bool | None = None  # Only OpenBao has this field.
    token_bound_cidrs: NameList = None

    @property
    def requested_policies(self) -> NameList:
        """The policies under either of their names."""
        return self.policies if self.token_policies is None else self.token_policies


def requested_changes(
    request: RequestContext, body: TokenFields, **other_changes: object
) -> dict[str, object]:
    """Return the fields of `TokenSettings` that a request sets, or raise ApiError 400.

    The result also has those of `other_changes` that are not None. The request's own token fields
    take precedence over them.
    """
    reject_cidrs(body, "token_bound_cidrs")
    if body.token_strictly_bind_ip:
        raise _address_restriction_error("token_strictly_bind_ip")
    token_type = _TOKEN_TYPE_ALIASES.get(body.token_type or "", body.token_type)
    if (token_type or "") not in TOKEN_TYPES:
        raise ApiError(400, f"invalid 'token_type' value {body.token_type!r}")
    policies = body.requested_policies
    period = body.period if body.token_period is None else body.token_period
    changes = {
        "roles": None if policies is None else parse_policies(request, policies),
        "token_ttl_ms": optional_duration(body.token_ttl),
        "token_max_ttl_ms": optional_duration(body.token_max_ttl),
        "token_period_ms": optional_duration(period),
        "token_uses": body.token_num_uses,
        "token_renewable": None if token_type is None else token_type != "batch",
        "is_service_type": None if token_type is None else token_type == "service",
        "no_default_policy": body.token_no_default_policy,
    }
    items = (*other_changes.items(), *changes.items())
    return {name: value for name, value in items if value is not None}


def optional_duration(value: Duration) -> int | None:
    """Return a duration in milliseconds, or None if the request has omitted it."""
    return None if value is None else parse_duration(value)


def reject_cidrs(body: object, *names: str) -> None:
    """Raise ApiError 400 for an address restriction, which would be unsafe to ignore."""
    for name in names:
        if split_names(getattr(body, name)):
            raise _address_restriction_error(name)


def _address_restriction_error(name: str) -> ApiError:
    return ApiError(400, f"{name} is not supported: restrict addresses with a firewall")


def warnings(request: RequestContext, body: TokenFields, settings: TokenSettings) -> list[str]:
    """Return the warnings for a request that has stored these settings."""
    texts = [f'Policy "{role}" does not exist' for role in undefined_roles(request, settings.roles)]
    if token_type := _TOKEN_TYPE_ALIASES.get(body.token_type or ""):
        texts.append(f'The token type "{body.token_type}" is stored as "{token_type}"')
    return texts


def describe(settings: TokenSettings) -> dict[str, object]:
    """Return the token fields of the response that reads a role."""
    renewable_type = "service" if settings.is_service_type else "default"
    return {
        "token_bound_cidrs": [],
        "token_explicit_max_ttl": 0,
        "token_max_ttl": settings.token_max_ttl_ms // 1000,
        "token_no_default_policy": settings.no_default_policy,
        "token_num_uses": settings.token_uses,
        "token_period": settings.token_period_ms // 1000,
        "token_policies": settings.roles,
        "token_ttl": settings.token_ttl_ms // 1000,
        "token_type": renewable_type if settings.token_renewable else "batch",
    }
