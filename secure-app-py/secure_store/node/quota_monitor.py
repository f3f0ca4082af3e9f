"""Warnings that an AppRole, a token or the whole store is approaching its limit on tokens."""

import logging
from collections.abc import Callable

from secure_store.core.access import token_quotas
from secure_store.core.access.tokens import TokenSet

log = logging.getLogger(__name__)

LOG_INTERVAL_MS = 3_600_000  # How often the same warning is repeated.
_WHOLE_STORE = "the store"


def readiness_warnings(tokens: TokenSet) -> list[str]:
    """Return the warning for `GET /readyz`. That route needs no token, so it names no owner."""
    if not _near_limit(tokens):
        return []
    return [
        f"A limit on the number of tokens is at least {token_quotas.WARNING_PERCENT}% used, so "
        "logins may soon fail. This node's log names the limit and the remedy."
    ]


def _near_limit(tokens: TokenSet) -> dict[str, tuple[int, int]]:
    """Return the number of tokens and the limit, for each owner that is near its limit."""
    quotas = tokens.quotas
    usage = {
        owner: (quotas.usage[owner], token_quotas.owner_limit(owner)) for owner in quotas.near_limit
    }
    total = len(tokens.by_accessor) - len(quotas.exhausted)
    if total * 100 >= token_quotas.MAX_QUOTA_TOKENS * token_quotas.WARNING_PERCENT:
        usage[_WHOLE_STORE] = (total, token_quotas.MAX_QUOTA_TOKENS)
    return usage


class QuotaMonitor:
    """The source of the log's warnings about token limits."""

    def __init__(self, command: Callable[..., str]) -> None:
        self._command = command  # See `Routing.primary_command`.
        self._logged_ms: dict[str, int] = {}  # The time of each owner's recent warning.

    def tick(self, tokens: TokenSet, now_ms: int) -> None:
        """Log a warning for each owner that is near its limit and has no recent warning."""
        self._logged_ms = {
            owner: logged_ms
            for owner, logged_ms in self._logged_ms.items()
            if now_ms - logged_ms < LOG_INTERVAL_MS
        }
        for owner, (count, limit) in _near_limit(tokens).items():
            if owner not in self._logged_ms:
                self._logged_ms[owner] = now_ms
                remedy = token_quotas.describe_remedy(
                    None if owner == _WHOLE_STORE else owner, self._command
                )
                log.warning("%s has %d of at most %d tokens: %s", owner, count, limit, remedy)
