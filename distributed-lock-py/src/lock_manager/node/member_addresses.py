"""The names and addresses of the cluster's members.

A member is identified by its position. In a new cluster, that is its index in `--peers`, starting
at 1. An operator may reorder or update the list later, so the index is only a first guess.

There are three sources for an address: the peer's handshake, the replicated Raft configuration and
this node's flags. The flags may point to a proxy and may differ between nodes. The handshake and
the configuration are normally more recent, but only the flags are correct after all nodes have
moved at once. Peer connections therefore try all three sources.

After the bootstrap, a node takes its own position from its store, or from its peers' reports while
the store is empty. It matches the entries of `--peers` to the members by the addresses in their
handshakes. A wrong guess is safe, because voters reject a node whose name does not match its
position.
"""

from lock_manager.config import Config
from lock_manager.core.peer_registry import PROTOCOL_VERSION, Hello, PeerRegistry
from lock_manager.core.raft import Configuration, Member
from lock_manager.storage import Store
from lock_manager.vendor.nodekit.config.addresses import Address


class MemberDirectory:
    """A lookup of member names and addresses by position."""

    def __init__(self, config: Config, registry: PeerRegistry) -> None:
        self._config = config
        self._registry = registry

    def name(self, position: int) -> str | None:
        """Return the `--id` of the node at `position`, or `None` before first contact."""
        return self._registry.name(position) or None

    def display_name(self, position: int) -> str:
        """Return the name of the node at `position`, or a placeholder if it is unknown."""
        return self.name(position) or f"node {position}"

    def find(self, configuration: Configuration, name: str) -> Member | None:
        """Return the member with this name, or `None`."""
        return next(
            (member for member in configuration.members if self.name(member.node_id) == name), None
        )

    def known_members(self, configuration: Configuration) -> tuple[Member, ...]:
        """Return the members. Until there is a configuration, they are taken from `--peers`."""
        positions = range(1, len(self._config.peers) + 1)
        return configuration.members or tuple(Member(node_id=position) for position in positions)

    def raft_addresses(self, configuration: Configuration) -> dict[int, tuple[str, ...]]:
        """Return the candidate addresses of every other member, most likely first.

        A node that is catching up must reach the leader even if its configuration lacks the leader.
        It therefore also connects to all of `--peers`, and to every peer that has contacted it.
        """
        members = {member.node_id: member for member in self.known_members(configuration)}
        fallback_addresses = self._registry.fallback_addresses
        is_catching_up = self._registry.is_catching_up
        if is_catching_up:
            for position in (*range(1, len(self._config.peers) + 1), *fallback_addresses):
                members.setdefault(position, Member(node_id=position))
        addresses_by_position: dict[int, tuple[str, ...]] = {}
        for member in members.values():
            listed = self._addresses_from_flags(self._config.peers, member.node_id)
            addresses = (
                self._registry.announced_addresses(member.node_id)[0],
                member.raft_addr,
                *listed,
                # A voter must not bypass a proxy that its flags name.
                fallback_addresses.get(member.node_id, "") if is_catching_up or not listed else "",
            )
            if member.node_id != self._config.position and any(addresses):
                addresses_by_position[member.node_id] = tuple(
                    dict.fromkeys(filter(None, addresses))
                )
        return addresses_by_position

    def raft_addr(self, member: Member) -> str:
        """Return the most likely address at which nodes reach a member, or an empty string."""
        if member.node_id == self._config.position:
            return str(self._config.public_raft_addr)
        return (
            self._registry.announced_addresses(member.node_id)[0]
            or member.raft_addr
            or next(iter(self._addresses_from_flags(self._config.peers, member.node_id)), "")
        )

    def http_addr(self, member: Member) -> str:
        """Return the address at which clients reach a member, or an empty string."""
        if member.node_id == self._config.position:
            return str(self._config.public_http_addr)
        return (
            self._registry.announced_addresses(member.node_id)[1]
            or member.http_addr
            or next(
                iter(self._addresses_from_flags(self._config.peer_http_addrs, member.node_id)), ""
            )
        )

    def leader(
        self, configuration: Configuration, position: int | None
    ) -> tuple[str | None, str | None]:
        """Return the name and URL of the leader at `position`. Each is `None` if it is unknown."""
        if position is None:
            return None, None
        address = self.http_addr(configuration.get(position) or Member(node_id=position))
        return self.name(position), f"{self._config.scheme}://{address}" if address else None

    def free_position(self, configuration: Configuration, name: str, raft_addr: str) -> int:
        """Choose the position for a new member.

        Prefer its former position, then its position in `--peers`, and then the next unused one.
        """
        used_positions = {member.node_id for member in configuration.members}
        former_position = self._registry.former_position(name)
        if former_position is not None:
            return former_position
        peers = [str(address) for address in self._config.peers]
        if raft_addr in peers and peers.index(raft_addr) + 1 not in used_positions:
            return peers.index(raft_addr) + 1
        return max(len(peers), *used_positions) + 1

    def _addresses_from_flags(self, addresses: tuple[Address, ...], position: int) -> list[str]:
        """Return the entries of an address list that may belong to a member, most likely first.

        Dialing one member at another's address breaks the link to that other member, so an entry
        with a known owner belongs to no one else. A member without such an entry gets the one at
        its position, and then those that are not the first guess for another member.
        """
        config, registry = self._config, self._registry
        known = registry.positions_by_address() | {str(config.public_raft_addr): config.position}
        owners = [known.get(str(address)) for address in config.peers]
        if position in owners:
            return [str(addresses[owners.index(position)])]
        unowned = [place for place, owner in enumerate(owners, 1) if owner is None]
        spare = [
            place
            for place in unowned
            if place in owners or not (registry.is_catching_up or registry.expected_identity(place))
        ]
        places = [position, *spare] if position in unowned else spare
        return [str(addresses[place - 1]) for place in places]


def build_hello(config: Config, store: Store, *, may_bootstrap: bool) -> Hello:
    """Build this node's handshake.

    It includes addresses only if the node has moved or advertises them explicitly. Otherwise they
    would override the other nodes' flags, which may point to a proxy.
    """
    raft_addr, http_addr = config.advertise_raft_addr, config.advertise_http_addr
    if store.moved:
        raft_addr = raft_addr or (None if config.raft_addr.is_wildcard else config.raft_addr)
        http_addr = http_addr or (None if config.http_addr.is_wildcard else config.http_addr)
    return Hello(
        protocol=PROTOCOL_VERSION,
        position=config.position,
        node_id=config.node_id,
        store_id=store.store_id,
        initial_size=len(config.peers) if may_bootstrap else 0,
        raft_addr=str(raft_addr or ""),
        http_addr=str(http_addr or ""),
        fallback_raft_addr=(
            "" if config.public_raft_addr.is_wildcard else str(config.public_raft_addr)
        ),
    )


def member_from_hello(hello: Hello) -> Member:
    """Convert a handshake to the corresponding configuration member."""
    return Member(
        node_id=hello.position,
        name=hello.node_id,
        store_id=hello.store_id,
        raft_addr=hello.raft_addr,
        http_addr=hello.http_addr,
    )
