"""Bearer tokens and the principals that they authenticate.

Only a keyed hash of each token is stored. An *accessor* is a token's public identifier. A *static*
token comes from the node's configuration instead of the log.

Revoking a token also revokes its descendants. Callers cannot distinguish unknown, expired,
exhausted and revoked tokens, because `find` returns None for all of them.

A token carries the roles of its ancestors, so a later change of policy cannot give a child more
permissions than its parent. `lineage.py` describes how removing a static token ends its
descendants.
"""

import hashlib
import heapq
import hmac
from collections.abc import Iterable

import msgspec

from secure_store.core.access.lineage import (
    RoleSets,
    read_static_ids,
    static_name,
    without_static_ids,
)
from secure_store.core.access.token_changes import PutToken, RevokeToken, UseToken
from secure_store.core.access.token_quotas import TokenQuotas

TOKEN_PREFIX = "sst_"  # noqa: S105 - starts every generated token
# How long an expired token stays in the token list, unless it counts toward a quota.
RETENTION_MS = 3_600_000


class Principal(msgspec.Struct, frozen=True):
    """The authenticated sender of a request."""

    name: str  # Identifies the token in the audit log.
    roles: tuple[str, ...]
    accessor: str = ""  # Empty for a static token.
    uses_left: int = -1  # -1 means unlimited.
    expires_ms: int = 0  # 0 means never.
    # The roles of each ancestor token. Every ancestor must also allow a request.
    ceilings: RoleSets = ()
    token_name: str = ""  # The name that a stored token was given when it was created.
    # The IDs of the tokens in the tokens file that this token is or descends from. They can be
    # removed and their roles can change, so they are looked up for each decision.
    static_ids: tuple[str, ...] = ()
    static_digest: bytes = b""  # The `plain_hash` of a static token, and empty for any other.
    generation: object = None  # The `TokenSet` generation in which the ancestors were looked up.


class StaticTokens:
    """The static tokens of one node, as of one reading of its tokens file.

    Attributes:
        by_digest: The tokens by their `plain_hash`.
        roles: The roles of each token, by its name.
        ids: The static ID of each token from the tokens file, by its name.
    """

    def __init__(self, principals: Iterable[Principal], *, is_demo: bool = False) -> None:
        self.by_digest = {principal.static_digest: principal for principal in principals}
        self.roles = {principal.name: principal.roles for principal in self.by_digest.values()}
        self.ids = {p.name: each for p in self.by_digest.values() for each in p.static_ids}
        self._is_demo = is_demo
        # The name is the ID in the credentials of an earlier release.
        self._roles_by_id = self.roles | {i: self.roles[static_name(i)] for i in self.ids.values()}

    def has_ancestors(self, static_ids: tuple[str, ...]) -> bool:
        """Return whether all static ancestors of a credential exist, so that it has not ended."""
        if not static_ids:
            return self._is_demo
        return all(map(self._roles_by_id.__contains__, static_ids))

    def role_sets(self, principal: Principal) -> RoleSets:
        """Return the sets of roles that must each allow a request of the principal."""
        role_sets: RoleSets = (principal.roles, *principal.ceilings)
        if principal.static_digest and principal.static_ids:
            role_sets = ()  # The token's roles may have changed since it was authenticated.
        for static_id in principal.static_ids:
            role_sets += (self._roles_by_id.get(static_id, ()),)
        return role_sets


def inherited_principal(roles: tuple[str, ...], ceilings: RoleSets) -> Principal:
    """Return a nameless principal with the limits that stored ceilings stand for."""
    role_sets = without_static_ids(ceilings)
    return Principal("", roles, ceilings=role_sets, static_ids=read_static_ids(ceilings))


def is_usable(token: PutToken, now_ms: int) -> bool:
    """Return whether a token has neither expired nor been used up."""
    return token.uses_left != 0 and not 0 < token.expires_ms <= now_ms


def is_static(parent: str) -> bool:
    """Return whether `parent` is empty, a static token (`file:ops`), an AppRole or a JWT role."""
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
        self._roots: dict[str, str] = {}  # A cache for `find_root`, from accessor to accessor.
        self._generation = object()  # Replaced whenever an adoption changes a token's ancestors.
        self.quotas = TokenQuotas()
        # A heap of (removal time, accessor). Entries of revoked and renewed tokens are stale, and
        # are removed lazily.
        self._removals: list[tuple[int, str]] = []

    def __contains__(self, accessor: str) -> bool:
        """Return whether the token or any of its children exists, so that it can be revoked."""
        return accessor in self.by_accessor or self.has_children(accessor)

    def removable(self, now_ms: int, limit: int) -> list[str]:
        """Return up to `limit` accessors of expired tokens that are due for removal."""
        entries: list[tuple[int, str]] = []
        while self._removals and self._removals[0][0] < now_ms and len(entries) < limit:
            entry = heapq.heappop(self._removals)
            if self._is_current(entry) and entry not in entries[-1:]:
                entries.append(entry)
        for entry in entries:  # Keep the entries until their revocation is applied.
            heapq.heappush(self._removals, entry)
        return [accessor for _, accessor in entries]

    def find(self, digest: bytes, now_ms: int) -> Principal | None:
        """Return the principal for a token hash, or None if the token is not valid now."""
        accessor = self._by_hash.get(digest)
        if accessor is None:
            return None
        token = self.by_accessor[accessor]
        return self._to_principal(token) if is_usable(token, now_ms) else None

    def refresh(self, principal: Principal) -> Principal:
        """Return a principal with its current ancestors. An open stream can outlast an adoption."""
        if principal.generation is self._generation or principal.accessor not in self.by_accessor:
            return principal
        return self._to_principal(self.by_accessor[principal.accessor])

    def _to_principal(self, token: PutToken) -> Principal:
        accessor = token.accessor
        root = self.find_root(accessor)
        return Principal(
            f"token:{accessor}",
            token.roles,
            accessor,
            token.uses_left,
            token.expires_ms,
            without_static_ids((*token.ceilings, *root.ceilings)),
            token.name,
            read_static_ids(root.ceilings, root.parent),
            generation=self._generation,
        )

    def find_root(self, accessor: str) -> PutToken:
        """Return a token's oldest stored ancestor, or the token itself if it has none.

        That token names the static ancestors, and is the only one that an adoption changes.
        """
        chain = [accessor]
        while accessor not in self._roots and self.by_accessor[accessor].parent in self.by_accessor:
            accessor = self.by_accessor[accessor].parent
            chain.append(accessor)
        root = self._roots.get(accessor, accessor)
        self._roots.update(dict.fromkeys(chain, root))
        return self.by_accessor[root]

    def has_children(self, parent: str) -> bool:
        """Return whether a token or an AppRole has any children."""
        return parent in self._children

    def latest_child_expiry_ms(self, accessor: str) -> int:
        """Return the time when the last child of a token expires, or 0 if it has no children."""
        children = self._children.get(accessor, ())
        return max((self.by_accessor[child].expires_ms for child in children), default=0)

    def apply(self, change: PutToken | RevokeToken | UseToken) -> list[str]:
        """Apply a change, and return the accessors of any tokens that it revoked."""
        match change:
            case PutToken():
                previous = self.by_accessor.get(change.accessor)
                if previous is not None:
                    self._detach_from_parent(previous)
                    if (previous.parent, previous.ceilings) != (change.parent, change.ceilings):
                        self._generation = object()
                self.quotas.update(previous, change)
                self.by_accessor[change.accessor] = change
                self._by_hash[change.token_hash] = change.accessor
                if change.expires_ms:
                    self._schedule_removal(change)
                if change.parent:
                    self._children.setdefault(change.parent, set()).add(change.accessor)
                return []
            case UseToken(accessor, uses_left):
                token = self.by_accessor.get(accessor)
                if token is not None:
                    updated = msgspec.structs.replace(token, uses_left=uses_left)
                    self.by_accessor[accessor] = updated
                    self.quotas.update(token, updated)
                return []
            case RevokeToken(accessor):
                return self._revoke(accessor)

    def _schedule_removal(self, token: PutToken) -> None:
        heapq.heappush(self._removals, (_removal_ms(token), token.accessor))
        if len(self._removals) > 2 * len(self.by_accessor) + 1000:  # Most entries are stale.
            self._removals = list(filter(self._is_current, set(self._removals)))
            heapq.heapify(self._removals)

    def _is_current(self, removal: tuple[int, str]) -> bool:
        token = self.by_accessor.get(removal[1])
        return token is not None and _removal_ms(token) == removal[0]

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
                self._roots.pop(current, None)
                self.quotas.update(token, None)
                self._detach_from_parent(token)
        return revoked

    def _detach_from_parent(self, token: PutToken) -> None:
        siblings = self._children.get(token.parent)
        if siblings is not None:
            siblings.discard(token.accessor)
            if not siblings:
                del self._children[token.parent]


def _removal_ms(token: PutToken) -> int:
    return token.expires_ms if token.quota_owner else token.expires_ms + RETENTION_MS
