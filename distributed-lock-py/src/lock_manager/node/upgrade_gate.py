"""The check that keeps new commands away from nodes of an earlier release.

The rules version is defined in `core.locks.commands`. A cluster can be rolled back to the earlier
release until it has used a command of the new version.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from lock_manager.core.locks.commands import RULES_VERSION
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.peer_registry import Hello, PeerRegistry
from lock_manager.vendor.nodekit.http.errors import ApiError


class UpgradeGate:
    """A guard that decides which rules version the cluster may use.

    Args:
        registry: The registry that knows each peer's version.
        machine: Returns the node's current state machine.
    """

    def __init__(self, registry: PeerRegistry, machine: Callable[[], LockMachine]) -> None:
        self._registry = registry
        self._machine = machine

    def common_rules(self) -> int:
        """Return the newest rules version that all members support."""
        return min([RULES_VERSION, *self._peer_rules().values()])

    def allows(self, rules: int) -> bool:
        """Return whether a new entry may depend on this rules version."""
        return rules <= self._machine().required_rules or rules <= self.common_rules()

    def check_members(self, rules: int) -> None:
        """Raise `ApiError` (409) unless all members support this rules version."""
        if self.allows(rules):
            return
        peers = self._peer_rules()
        self._reject_if_any([position for position in peers if peers[position] < rules])

    def check_survivors(self, rules: int, lost: Collection[int]) -> None:
        """Like `check_members`, for a recovery that drops the members in `lost`.

        A node without a majority may not have applied its log, so only handshakes count here.
        """
        peers = self._registry.peer_rules(RULES_VERSION)
        self._reject_if_any(
            [position for position in peers if peers[position] < rules and position not in lost]
        )

    def exclude_peers_below(self, rules: int) -> None:
        """Reject peers without this rules version. Call this before an entry depends on it."""
        self._registry.required_rules = max(self._registry.required_rules, rules)

    def validate(self, hello: Hello) -> str | None:
        """Check a peer's handshake. Return the reason for rejecting the peer, or `None`."""
        self.exclude_peers_below(self._machine().required_rules)
        return self._registry.validate(hello)

    def _peer_rules(self) -> dict[int, int]:
        return self._registry.peer_rules(self._machine().supported_rules)

    def _reject_if_any(self, outdated: list[int]) -> None:
        if outdated:
            raise ApiError(
                409,
                "Cluster upgrade incomplete",
                status="upgrade",
                nodes=[self._registry.name(position) for position in outdated],
                detail="This request needs the current release on all nodes. Upgrade, start or "
                "remove the listed nodes.",
            )
