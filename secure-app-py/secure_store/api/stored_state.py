"""Direct read access to the store's data, for handlers that manage tokens and internal keys."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from secure_store.core.access.policy import PolicySet
from secure_store.core.access.tokens import TokenSet
from secure_store.core.data.kv import KeyState


class StoredState(Protocol):
    """The result of all decided writes. No permissions are checked, so the caller must do so."""

    tokens: TokenSet
    policies: PolicySet
    token_key: bytes | None  # None until the cluster is bootstrapped.

    def state(self, key: str) -> KeyState | None:
        """Return a key's versions and settings, or None if it was never written."""

    def value(self, key: str, version: int) -> bytes | None:
        """Return the JSON text of a version, even an unreadable one. Never send it to a client."""

    def scan(self, prefix: str, after: str) -> Iterator[tuple[str, KeyState]]:
        """Iterate over the keys with this prefix after `after`. Do not await while iterating."""
