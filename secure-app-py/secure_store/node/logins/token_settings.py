"""The properties of a new token, and the settings that AppRoles and JWT roles share."""

from dataclasses import dataclass, field

import msgspec

DEFAULT_TTL_MS = 32 * 86_400_000  # Vault's default for both the TTL and the maximum TTL.


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenSpec:
    """The requested properties of a new token. A duration of None means no limit."""

    roles: tuple[str, ...]
    name: str = ""
    ttl_ms: int | None = None
    renewable: bool = False
    is_periodic: bool = False  # Whether every renewal grants exactly `ttl_ms`.
    max_ttl_ms: int | None = None  # The longest total lifetime, including renewals.
    uses: int | None = None
    metadata: dict[str, str] = field(default_factory=dict)


class TokenSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The properties of the tokens from a login. 0 selects the default, or no limit."""

    roles: tuple[str, ...] = ()
    token_ttl_ms: int = 0
    token_max_ttl_ms: int = 0
    token_period_ms: int = 0  # If set, tokens have this TTL and can be renewed without limit.
    token_uses: int = 0
    token_renewable: bool = True
    # These have no effect. Vault's API reads them back, so that its tools see no drift.
    is_service_type: bool = False  # Whether `token_type` was "service" rather than "default".
    no_default_policy: bool = False

    def max_lifetime_ms(self) -> int | None:
        """Return a token's longest lifetime including renewals, or None if there is no limit."""
        return None if self.token_period_ms else self.token_max_ttl_ms or DEFAULT_TTL_MS

    def token_spec(self, name: str, metadata: dict[str, str]) -> TokenSpec:
        """Return the properties of one login's token."""
        return TokenSpec(
            roles=self.roles,
            name=name,
            ttl_ms=self.token_period_ms or self.token_ttl_ms or DEFAULT_TTL_MS,
            max_ttl_ms=self.max_lifetime_ms(),
            renewable=self.token_renewable,
            is_periodic=self.token_period_ms > 0,
            uses=self.token_uses or None,
            metadata=metadata,
        )
