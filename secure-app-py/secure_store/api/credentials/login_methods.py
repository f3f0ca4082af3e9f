"""The checks and the retries that AppRoles and JWT roles share."""

from collections.abc import Awaitable, Callable

from secure_store.api.keys.operations import retry_conditional_write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext
from secure_store.api.schemas import validate
from secure_store.core.access.policy import check_role_name
from secure_store.node.logins.token_settings import TokenSettings
from secure_store.vendor.nodekit.http.errors import ApiError

ENDED = "a static token from which it descends has been removed"


async def retry_on_conflict[T](
    context: RequestContext, attempt: Callable[[], Awaitable[T]], subject: str = "AppRole"
) -> T:
    """Run `attempt` on the primary, and repeat it if the data that it read has changed."""
    access.require_primary(context.node)
    return await retry_conditional_write(attempt, f"The {subject} changes too often")


def validate_settings(settings: TokenSettings) -> None:
    """Raise a 400 if a role name is malformed or the lifetimes contradict each other."""
    for role in settings.roles:
        validate(role, check_role_name, "roles")
    if 0 < settings.token_max_ttl_ms < settings.token_ttl_ms:
        detail = f"{settings.token_ttl_ms} ms exceed {settings.token_max_ttl_ms} ms"
        raise ApiError(400, "The token TTL must not exceed the maximum token TTL", detail=detail)
