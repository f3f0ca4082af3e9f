"""Bearer tokens and the principals that they authenticate.

Only a keyed hash of each token is stored. An *accessor* is a token's public identifier. A *static*
token comes from the node's configuration instead of the log.

Revoking a token also revokes its descendants. Callers cannot distinguish unknown, expired,
exhausted and revoked tokens, because `find` returns None for all of them.
"""

from __future__ import annotations

import hashlib
import heapq
import hmac

import msgspec

from secure_store.core.changes import PutToken, RevokeToken, UseToken

MAX_TOKENS = 100_000


class Principal(msgspec.Struct, frozen=True):
    """The authenticated sender of a request."""

    name: str  # Identifies the token in the audit log.
    roles: tuple[str, ...]
    accessor: str = ""  # Empty for a static token.
    uses_left: int = -1  # -1 means unlimited.
    expires_ms: int = 0  # 0 means never.
    # The roles of each ancestor token. Every ancestor must also allow a request.
    ceilings: tuple[tuple[str, ...], ...] = ()


def is_static(parent: str) -> bool:
    """Return whether `parent` is empty or names a static token, such as `file:ops`."""
    return not parent or ":" in parent


def token_hash(token_key: bytes, token: str) -> bytes:
    """Return a token's HMAC-SHA256 under the cluster's token key, which is safe to store."""
    return hmac.digest(token_key, token.encode("utf-8", "surrogatepass"), "sha256")


def plain_hash(token: str) -> bytes:
    """Return a static token's SHA-256. These tokens are random or public, so no key is needed."""
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()


class TokenSet:
    """All tokens of the cluster, built by applying changes from the log."""

    def __init__(self) -> None:
        self.by_accessor: dict[str, PutToken] = {}
        self._by_hash: dict[bytes, str] = {}
        self._children: dict[str, set[str]] = {}
        # A heap of (expires_ms, accessor). Entries of revoked tokens are removed lazily.
        self._expiring: list[tuple[int, str]] = []

    def __contains__(self, accessor: str) -> bool:
        """Return whether the token or any of its children exists, so that it can be revoked."""
        return accessor in self.by_accessor or bool(self._children.get(accessor))

    def expired(self, now_ms: int, limit: int) -> list[str]:
        """Return up to `limit` accessors of tokens that expired before `now_ms`, oldest first."""
        entries: list[tuple[int, str]] = []
        while self._expiring and self._expiring[0][0] < now_ms and len(entries) < limit:
            entry = heapq.heappop(self._expiring)
            if entry[1] in self.by_accessor:
                entries.append(entry)
        for entry in entries:  # Keep the entries until their revocation is applied.
            heapq.heappush(self._expiring, entry)
        return [accessor for _, accessor in entries]

    def find(self, digest: bytes, now_ms: int) -> Principal | None:
        """Return the principal for a token hash, or None if the token is not valid now."""
        accessor = self._by_hash.get(digest)
        if accessor is None:
            return None
        token = self.by_accessor[accessor]
        if (token.expires_ms and now_ms >= token.expires_ms) or token.uses_left == 0:
            return None
        return Principal(
            f"token:{accessor}",
            token.roles,
            accessor,
            token.uses_left,
            token.expires_ms,
            token.ceilings,
        )

    def apply(self, change: PutToken | RevokeToken | UseToken) -> list[str]:
        """Apply a change, and return the accessors of any tokens that it revoked."""
        match change:
            case PutToken():
                self.by_accessor[change.accessor] = change
                self._by_hash[change.token_hash] = change.accessor
                if change.expires_ms:
                    heapq.heappush(self._expiring, (change.expires_ms, change.accessor))
                if change.parent:
                    self._children.setdefault(change.parent, set()).add(change.accessor)
                return []
            case UseToken(accessor, uses_left):
                token = self.by_accessor.get(accessor)
                if token is not None:
                    updated = msgspec.structs.replace(token, uses_left=uses_left)
                    self.by_accessor[accessor] = updated
                return []
            case RevokeToken(accessor):
                return self._revoke(accessor)

    def _revoke(self, accessor: str) -> list[str]:
        revoked: list[str] = []
        stack = [accessor]
        while stack:
            current = stack.pop()
            token = self.by_accessor.pop(current, None)
            stack.extend(sorted(self._children.pop(current, ())))
            if token is not None:
                revoked.append(current)
                self._by_hash.pop(token.token_hash, None)
                siblings = self._children.get(token.parent)
                if siblings is not None:
                    siblings.discard(current)
                    if not siblings:
                        del self._children[token.parent]
        return revoked
