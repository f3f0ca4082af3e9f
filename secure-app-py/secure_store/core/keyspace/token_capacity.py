"""The planning step that makes room for a new token, or rejects it."""

from secure_store.core.access import token_quotas
from secure_store.core.access.token_changes import PutToken
from secure_store.core.access.tokens import TokenSet

MAX_EXPIRED_PER_WRITE = 100


class LimitExceededError(Exception):
    """The write would exceed the limit that the message names. `remedy` states what to do."""

    def __init__(self, message: str, remedy: str) -> None:
        super().__init__(message)
        self.remedy = remedy


def make_room(token: PutToken, tokens: TokenSet, now_ms: int) -> list[str]:
    """Return the accessors of the tokens to revoke so that a new token stays within the limits.

    Invalid tokens are chosen first, and then the oldest batch token. No other valid token is ever
    chosen, because its holder may rely on it until it expires.

    For example, a `vault agent` that only writes its renewable token to a file would not detect the
    revocation.

    Raises:
        LimitExceededError: No token can make room.
    """
    owner, quotas = token.quota_owner, tokens.quotas
    if owner and quotas.usage[owner] >= (limit := token_quotas.owner_limit(owner)):
        expired = tokens.removable(now_ms, MAX_EXPIRED_PER_WRITE)
        if any(tokens.by_accessor[accessor].quota_owner == owner for accessor in expired):
            return expired
        if evicted := _oldest_batch_token(owner, token, tokens, now_ms):
            return evicted
        message = f"{owner} has {limit} tokens already"
        raise LimitExceededError(message, token_quotas.describe_remedy(owner))
    limit = token_quotas.MAX_QUOTA_TOKENS if owner else token_quotas.MAX_TOKENS
    if len(tokens.by_accessor) < limit:
        return []
    if quotas.exhausted:
        return [next(iter(quotas.exhausted))]
    if expired := tokens.removable(now_ms, MAX_EXPIRED_PER_WRITE):
        return expired
    largest_owner = max(quotas.batches, key=lambda name: len(quotas.batches[name]), default="")
    if evicted := _oldest_batch_token(largest_owner, token, tokens, now_ms):
        return evicted
    raise LimitExceededError(
        f"There are {limit} tokens already", token_quotas.describe_remedy(None)
    )


def _oldest_batch_token(owner: str, new: PutToken, tokens: TokenSet, now_ms: int) -> list[str]:
    """Return the accessor of the owner's batch token that may make room, or an empty list."""
    ancestor = tokens.find_root(new.parent) if new.parent in tokens.by_accessor else None
    for accessor in tokens.quotas.batches.get(owner, ()):
        candidate = tokens.by_accessor[accessor]
        if candidate is not ancestor:  # The new token must not lose its own ancestor.
            is_old = now_ms - candidate.created_ms >= token_quotas.MIN_EVICTION_AGE_MS
            return [accessor] if is_old else []
    return []
