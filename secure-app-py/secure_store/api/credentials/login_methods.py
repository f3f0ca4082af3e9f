"""The token settings and the storage helpers that AppRoles and JWT roles share."""

from collections.abc import Awaitable, Callable

import msgspec

from secure_store.api.credentials.token_lifecycle import TokenSpec
from secure_store.api.keys.operations import retry_conditional_write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext
from secure_store.api.schemas import validate
from secure_store.api.service import Service
from secure_store.core.access.policy import check_role_name
from secure_store.vendor.nodekit.http.errors import ApiError

DEFAULT_TTL_MS = 32 * 86_400_000  # Vault's default for both the TTL and the maximum TTL.
ENDED = "a static token from which it descends has been removed"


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

    def validate(self) -> None:
        """Raise a 400 if a role name is malformed or the lifetimes contradict each other."""
        for role in self.roles:
            validate(role, check_role_name, "roles")
        if 0 < self.token_max_ttl_ms < self.token_ttl_ms:
            detail = f"{self.token_ttl_ms} ms exceed {self.token_max_ttl_ms} ms"
            raise ApiError(
                400, "The token TTL must not exceed the maximum token TTL", detail=detail
            )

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


def read_entry[T](service: Service, key: str, entry_type: type[T]) -> tuple[T, int] | None:
    """Return the decoded value of an internal key and its version, or None."""
    stored = service.reader.read(key, None)
    return None if stored is None else (msgspec.json.decode(stored[1], type=entry_type), stored[0])


def entry_names(service: Service, prefix: str) -> list[str]:
    """Return the internal keys that start with a prefix, sorted and without that prefix."""
    return [key.removeprefix(prefix) for key, _ in service.view.scan(prefix, "")]


async def retry_on_conflict[T](
    context: RequestContext, attempt: Callable[[], Awaitable[T]], subject: str = "AppRole"
) -> T:
    """Run `attempt` on the primary, and repeat it if the data that it read has changed."""
    access.require_primary(context.service)
    return await retry_conditional_write(attempt, f"The {subject} changes too often")
