"""Authentication: the validation of tokens, and the hashes under the cluster's token key.

Valid tokens are cached until the next change to any token.
"""

import hmac

from secure_store.core.access.lineage import RoleSets, read_static_ids
from secure_store.core.access.token_changes import PutToken
from secure_store.core.access.tokens import Principal, StaticTokens, plain_hash, token_hash
from secure_store.core.keyspace.idempotency import ScopeHasher
from secure_store.core.replication.pair import PairState
from secure_store.storage.static_access import AccessFiles
from secure_store.storage.view import StoreView
from secure_store.vendor.nodekit.peers.cluster_clock import ClusterClock

MAX_CACHED_TOKENS = 4_096


class Authenticator:
    """The validator of static and stored tokens, with a cache of the valid ones."""

    def __init__(
        self, state: PairState, view: StoreView, clock: ClusterClock, access_files: AccessFiles
    ) -> None:
        self._state = state
        self._view = view
        self._clock = clock
        self._access_files = access_files
        self._token_cache: dict[bytes, Principal] = {}  # By token hash.
        self._scope_hasher = ScopeHasher(b"")

    @property
    def static_tokens(self) -> StaticTokens:
        """This node's current static tokens."""
        return self._access_files.tokens.value

    def authenticate(self, token: str) -> Principal | None:
        """Return the principal for a token, or None if the token is not valid."""
        digest = plain_hash(token)
        cached = self._token_cache.get(digest)
        if (
            cached is not None
            and not self._state.has_unconfirmed_tail()
            and not 0 < cached.expires_ms <= self._clock.now_ms()
        ):
            return cached
        principal = self.find(token)
        if principal is None or not self.static_tokens.has_ancestors(principal.static_ids):
            return None
        # Cache only tokens without a use limit (-1), because a use count changes on every request.
        if principal.uses_left < 0:
            if len(self._token_cache) >= MAX_CACHED_TOKENS:
                self._token_cache.clear()
            self._token_cache[digest] = principal
        return principal

    def find(self, token: str) -> Principal | None:
        """Return the principal for a token, even if one of its static ancestors has been removed.

        Both hashes are always computed, so unknown and revoked tokens take equally long.
        """
        view = self._view
        static_principal = self.static_tokens.by_digest.get(plain_hash(token))
        keyed_digest = token_hash(view.token_key or b"", token)
        stored_principal = view.tokens.find(keyed_digest, self._clock.now_ms())
        if stored_principal is not None and self._state.has_unconfirmed_tail():
            # Honor a revocation that is not decided yet.
            stored_principal = view.head_tokens.find(keyed_digest, self._clock.now_ms())
        return static_principal or stored_principal

    def is_still_valid(self, principal: Principal, *, at_head: bool = False) -> bool:
        """Return whether the token of an open stream or a waiting request is still valid.

        If `at_head` is true, undecided records count too.
        """
        if principal.static_digest:
            return self.static_tokens.has_ancestors(principal.static_ids)
        if not principal.accessor:  # The request is a login, or needs no token.
            return True
        tokens = self._view.head_tokens if at_head else self._view.tokens
        token = tokens.by_accessor.get(principal.accessor)
        return (
            token is not None
            and not 0 < token.expires_ms <= self._clock.now_ms()
            and self.static_tokens.has_ancestors(tokens.refresh(principal).static_ids)
        )

    def has_ended(self, ceilings: RoleSets, parent: str = "") -> bool:
        """Return whether a static ancestor of a stored credential has been removed."""
        return not self.static_tokens.has_ancestors(read_static_ids(ceilings, parent))

    def has_token_ended(self, token: PutToken) -> bool:
        """Return whether a static ancestor of a token has been removed."""
        tokens = self._view.tokens
        root = tokens.find_root(token.parent) if token.parent in tokens.by_accessor else token
        return self.has_ended(root.ceilings, root.parent)

    def clear_cache(self) -> None:
        """Clear the token cache. Call this whenever a token may have changed or been revoked."""
        self._token_cache.clear()

    def new_token_hash(self, token: str) -> bytes:
        """Return the hash under which a token is stored."""
        return token_hash(self._view.token_key or b"", token)

    def scope_hasher(self) -> ScopeHasher:
        """Return the hasher that scopes idempotency keys and sessions to a principal."""
        if (key := self._view.token_key or b"") != self._scope_hasher.token_key:
            self._scope_hasher = ScopeHasher(key)
        return self._scope_hasher

    def forwarding_mac(self, address: str) -> str | None:
        """Return the MAC that vouches for a caller's address, or None without the cluster's key."""
        key = self._view.token_key
        if key is None:
            return None
        return hmac.digest(key, b"forwarded\0" + address.encode(), "sha256").hex()
