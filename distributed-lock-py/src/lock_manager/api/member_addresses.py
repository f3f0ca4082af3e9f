"""The names and addresses of the cluster's members.

There are three sources for an address: the peer's handshake, the configuration and this node's
flags. The flags may point to a proxy and may differ between nodes. The first two sources are
normally more recent, but only the flags are correct after all nodes have moved at once. Peer
connections therefore try all three.
"""

from __future__ import annotations

from lock_manager.config import Config
from lock_manager.core.peer_registry import PeerRegistry
from lock_manager.core.raft import Configuration, Member
from lock_manager.vendor.nodekit.config.addresses import Address


class Directory:
    """A lookup of member names and addresses by position."""

    def __init__(self, config: Config, book: PeerRegistry) -> None:
        self._config = config
        self._book = book

    def name(self, position: int) -> str | None:
        """Return the `--id` of the node at `position`, or `None` before first contact."""
        if position == self._config.position:
            return self._config.node_id
        return self._book.name(position) or None

    def find(self, configuration: Configuration, name: str) -> Member | None:
        """Return the member with this name, or `None`."""
        return next((m for m in configuration.members if self.name(m.node_id) == name), None)

    def dialled(self, configuration: Configuration) -> dict[int, tuple[str, ...]]:
        """Return the candidate addresses of every other member, most likely first.

        Until there is a configuration, the members are taken from `--peers`.
        """
        flags = range(1, len(self._config.peers) + 1)
        members = configuration.members or tuple(Member(node_id=position) for position in flags)
        found: dict[int, tuple[str, ...]] = {}
        for member in members:
            addresses = (
                self._book.announced_addresses(member.node_id)[0],
                member.raft_addr,
                self._by_flags(self._config.peers, member.node_id),
            )
            if member.node_id != self._config.position and any(addresses):
                found[member.node_id] = tuple(dict.fromkeys(filter(None, addresses)))
        return found

    def http_addr(self, member: Member) -> str:
        """Return the address at which clients reach a member, or an empty string."""
        if member.node_id == self._config.position:
            return str(self._config.public_http_addr)
        return (
            self._book.announced_addresses(member.node_id)[1]
            or member.http_addr
            or self._by_flags(self._config.peer_http_addrs, member.node_id)
        )

    def leader(
        self, configuration: Configuration, position: int | None
    ) -> tuple[str | None, str | None]:
        """Return the name and URL of the leader at `position`. Either may be unknown."""
        if position is None:
            return None, None
        address = self.http_addr(configuration.get(position) or Member(node_id=position))
        return self.name(position), f"{self._config.scheme}://{address}" if address else None

    def free_position(self, configuration: Configuration, name: str, raft_addr: str) -> int:
        """Choose the position for a new member.

        Prefer its former position, then its position in `--peers`, and then the next unused one.
        """
        taken = {member.node_id for member in configuration.members}
        before = self._book.former_position(name)
        if before is not None:
            return before
        flags = [str(address) for address in self._config.peers]
        if raft_addr in flags and flags.index(raft_addr) + 1 not in taken:
            return flags.index(raft_addr) + 1
        return max(len(flags), *taken) + 1

    @staticmethod
    def _by_flags(addresses: tuple[Address, ...], position: int) -> str:
        return str(addresses[position - 1]) if position <= len(addresses) else ""
