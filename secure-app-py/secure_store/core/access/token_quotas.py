"""The limits on the number of tokens, and the counts that they are checked against.

Logins and the children of ordinary tokens count toward the quota of their *owner*, which is an
AppRole, a JWT role or a token. One owner cannot fill the token table, and all owners together still
leave room for an administrator's tokens.

Expired and used-up tokens do not count. From 80% of a limit, `/readyz` has a warning, and the log
names the owner once per hour.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable

from secure_store.core.access.token_changes import PutToken

# These start the parent and the quota owner of a login's token.
APPROLE_PREFIX, JWT_PREFIX = LOGIN_PREFIXES = ("approle:", "jwt:")
MAX_TOKENS = 100_000
MAX_QUOTA_TOKENS = 90_000
MAX_TOKENS_PER_OWNER = 10_000
# At Vault's default TTL of 32 days, one login per minute keeps 46,080 tokens valid.
MAX_TOKENS_PER_LOGIN_ROLE = 60_000
WARNING_PERCENT = 80
# A younger batch token never makes room, so a flood of logins cannot end the jobs that are running.
MIN_EVICTION_AGE_MS = 3_600_000


def owner_limit(owner: str) -> int:
    """Return how many valid tokens an owner may have."""
    return MAX_TOKENS_PER_LOGIN_ROLE if owner.startswith(LOGIN_PREFIXES) else MAX_TOKENS_PER_OWNER


def describe_remedy(
    owner: str | None,
    command: Callable[..., str] = lambda *words: f"the subcommand {' '.join(words)!r}",
) -> str:
    """Return the advice for an owner that has too many tokens, or for the whole store (None).

    `command` formats a subcommand. The default suits a response, because the node knows neither
    the client's program nor its files.
    """
    if owner and owner.startswith(LOGIN_PREFIXES):
        revoke = command("token", "revoke", owner)
        kind = "AppRole" if owner.startswith(APPROLE_PREFIX) else "JWT role"
        return f"lower the {kind}'s token_ttl, and revoke its existing tokens by running {revoke}"
    targets = "the unused children" if owner else "the parents with the most tokens"
    listing = command("token", "list")
    return f"give new tokens a shorter TTL, and revoke {targets}. To find them, run {listing}"


class TokenQuotas:
    """The indexes of a `TokenSet` that the limits need.

    Attributes:
        usage: The number of tokens of each owner, apart from the exhausted ones.
        near_limit: The owners that have used `WARNING_PERCENT` of their quota.
        exhausted: The accessors of the tokens without uses left, oldest first. They stay in the
            table until it is full, because their last request or stream may still be running.
        batches: The accessors of each owner's batch tokens, oldest first. A *batch token* is a
            token from a login that cannot be renewed.
    """

    def __init__(self) -> None:
        self.usage = Counter[str]()
        self.near_limit: set[str] = set()
        self.exhausted = OrderedDict[str, None]()
        self.batches: dict[str, OrderedDict[str, None]] = {}

    def update(self, old: PutToken | None, new: PutToken | None) -> None:
        """Record that a token was added (`old` is None), changed, or removed (`new` is None)."""
        was_usable = old is not None and old.uses_left != 0
        is_usable = new is not None and new.uses_left != 0
        if new is not None and not is_usable:
            self.exhausted[new.accessor] = None
        elif old is not None:
            self.exhausted.pop(old.accessor, None)
        token = new or old
        if token is not None and token.quota_owner and was_usable != is_usable:
            self._count(token.quota_owner, 1 if is_usable else -1)
            if token.parent.startswith(LOGIN_PREFIXES) and not token.renewal_ms:
                self._index_batch_token(token, is_usable=is_usable)

    def _count(self, owner: str, difference: int) -> None:
        self.usage[owner] += difference
        if self.usage[owner] * 100 >= owner_limit(owner) * WARNING_PERCENT:
            self.near_limit.add(owner)
        else:
            self.near_limit.discard(owner)
        if not self.usage[owner]:
            del self.usage[owner]

    def _index_batch_token(self, token: PutToken, *, is_usable: bool) -> None:
        accessors = self.batches.setdefault(token.quota_owner, OrderedDict())
        if is_usable:
            accessors[token.accessor] = None
        else:
            del accessors[token.accessor]
            if not accessors:
                del self.batches[token.quota_owner]
