"""The identity and address of the node at each position in the cluster (guarantee 10).

A node's Raft ID is its position, which `--peers` assigns when the cluster bootstraps. Its store ID
is a random ID of its data directory.

The Raft configuration records the `--id` and the store ID of each position. The initial members are
recorded from the start. For a member that is added later, the first node that connects at the new
position is bound to that position. This registry stores the binding durably, and the leader adds it
to the configuration. Nothing is bound before a configuration exists, so that operators can still
correct their flags.

A node that returns with a different store ID has lost its disk, and with it its votes and the
entries that it acknowledged. It must not count toward a majority, so it is rejected until the
leader has made it a learner with the new store ID (see `raft.repair`), or an operator has removed
it and added it again. It then catches up before it votes.

A node that does not vote counts no votes or acknowledgments either. While it replays the log, its
configuration may be older than the leader's membership. Such a node therefore accepts any peer,
and checks its open links once it is a voter.

A node that has moved announces its new addresses in its handshake, and the leader records them in
the configuration too.
"""

from collections.abc import Callable, Mapping
from enum import StrEnum

import msgspec

from lock_manager.core.locks.commands import GRANT_COUNT_RULES, RULES_VERSION
from lock_manager.core.raft import Configuration, Member

PROTOCOL_VERSION = 1


class Rejection(StrEnum):
    """The rejections to which the rejected node reacts. Each value is part of the peer protocol."""

    LOST_DISK = "has a different store than before, so its disk was lost"
    NOT_A_MEMBER = "is not a member of this cluster"


class PeerIdentity(msgspec.Struct, frozen=True):
    """The identity of the first node that connected at a position."""

    position: int
    node_id: str
    store_id: str


class Hello(msgspec.Struct, array_like=True, kw_only=True):
    """The handshake frame, which each side of a peer connection sends to identify itself.

    A node keeps its own handshake current while it runs.
    """

    protocol: int
    position: int
    node_id: str
    store_id: str
    initial_size: int = 0  # The length of the sender's --peers while it bootstraps, or else 0.
    # The sender's addresses. They are set only if it has moved or has --advertise_* flags.
    raft_addr: str = ""
    http_addr: str = ""
    # The newest rules version that the sender supports.
    rules: int = RULES_VERSION
    # Whether the sender's log does not list its store as a voter.
    is_catching_up: bool = False
    # The sender's Raft address. It identifies the sender's entry in the recipient's --peers, and
    # takes the place of a missing one.
    fallback_raft_addr: str = ""
    # The term and the index of the sender's last entry, and its cluster ID if it has one. Only an
    # empty store is adopted automatically, because any other may contain a different log.
    last_entry: tuple[int, int] = (0, 0)
    cluster_id: str = ""


class PeerRegistry:
    """A registry that validates the handshakes of peers and remembers their identities.

    Args:
        me: This node's own handshake.
        bindings: The bindings loaded from the store, by position.
        bind: A callback that stores a binding durably, in order with Raft's writes.

    Attributes:
        fallback_addresses: The latest `fallback_raft_addr` of each peer, by position.
    """

    def __init__(
        self,
        me: Hello,
        bindings: Mapping[int, PeerIdentity],
        bind: Callable[[PeerIdentity], None],
    ) -> None:
        self._me = me
        self._bindings = dict(bindings)
        self._bind = bind
        self._configuration = Configuration()
        # The latest handshake of each peer since its recorded address last changed.
        self._handshakes: dict[int, Hello] = {}
        self.fallback_addresses: dict[int, str] = {}

    @property
    def is_catching_up(self) -> bool:
        """Whether the configuration does not list this node's store as a voter."""
        return not self._configuration.has_voter(self._me.position, self._me.store_id)

    def update_configuration(self, configuration: Configuration) -> None:
        """Switch to a new configuration.

        A removed member's name is stored, so that `former_position` can find it later. A newly
        added member may have a new store, so any old binding of its position is cleared.
        """
        previous_configuration = self._configuration
        for old_member in previous_configuration.members:
            if (
                configuration.get(old_member.node_id) is None
                and old_member.node_id != self._me.position
            ):
                self._store_binding(
                    PeerIdentity(
                        old_member.node_id, self.name(old_member.node_id), old_member.store_id
                    )
                )
        self._configuration = configuration
        self._me.is_catching_up = self.is_catching_up
        if not previous_configuration.members:
            return
        for member in configuration.members:
            position = member.node_id
            previous_member = previous_configuration.get(position)
            if previous_member is None and position in self._bindings:
                self._store_binding(PeerIdentity(position, "", ""))
            if previous_member is None or _addresses(previous_member) != _addresses(member):
                self._handshakes.pop(position, None)

    def validate(self, hello: Hello) -> str | None:
        """Check a peer's handshake, and bind the peer to its position if it is new.

        Returns:
            The reason for rejecting the peer, or `None` if it is accepted.
        """
        position = hello.position
        if hello.protocol != PROTOCOL_VERSION:
            return (
                f"the peer uses protocol version {hello.protocol}, but this node uses "
                f"{PROTOCOL_VERSION}"
            )
        if hello.rules < GRANT_COUNT_RULES:
            return (
                f"node {hello.node_id!r} runs a release that cannot read this cluster's log: "
                "upgrade the node"
            )
        if position == self._me.position:
            return (
                f"the peer claims this node's own position {position}: --peers must have the same "
                "order on every node"
            )
        if hello.node_id == self._me.node_id:
            return f"the peer also has the ID {hello.node_id!r}: each node needs its own --id"
        if not hello.node_id or not hello.store_id:
            return f"the peer {hello.node_id!r} sent an empty node ID or store ID"
        if self.is_catching_up:
            return self._validate_while_catching_up(hello)
        expected = self.expected_identity(position)
        if expected is None:
            return f"position {position} {Rejection.NOT_A_MEMBER}"
        for member in self._configuration.members:
            if member.node_id != position and self.name(member.node_id) == hello.node_id:
                return f"node {hello.node_id!r} is at position {member.node_id}, not {position}"
        if expected.node_id not in ("", hello.node_id):
            return f"position {position} is node {expected.node_id!r}, not {hello.node_id!r}"
        self.fallback_addresses[position] = hello.fallback_raft_addr  # A repair needs it too.
        is_of_this_cluster = hello.cluster_id == self._me.cluster_id
        if not (expected.store_id or is_of_this_cluster) and hello.last_entry != (0, 0):
            return f"node {hello.node_id!r} is new, but has a log from an unknown cluster"
        if expected.store_id not in ("", hello.store_id) and not self._has_missed_repair(hello):
            remedy = (
                "the leader adds it again once a majority of intact nodes is running"
                if hello.is_catching_up
                else "start a majority of the nodes, each with the directory that it used last"
            )
            return f"node {hello.node_id!r} {Rejection.LOST_DISK}: {remedy}"
        self._handshakes[position] = hello
        identity = PeerIdentity(position, hello.node_id, hello.store_id)
        if "" in (expected.node_id, expected.store_id):
            self._store_binding(identity)
        return None

    def _has_missed_repair(self, hello: Hello) -> bool:
        """Return whether the peer's store became a voter in entries that this node lacks.

        A node with a more recent log never votes for this one, so accepting it adds no vote under
        the outdated configuration. This node must accept it, because only such peers may be left.
        """
        return (
            hello.cluster_id == self._me.cluster_id != ""
            and not hello.is_catching_up
            and hello.last_entry > self._me.last_entry
        )

    def is_link_valid(self, hello: Hello) -> bool:
        """Check an open link against a new configuration, and bind the peer if it is new.

        The link of a removed member stays valid, so that the member can learn of its removal.
        """
        expected = self.expected_identity(hello.position)
        if self.is_catching_up or expected is None or expected.store_id == hello.store_id:
            return True
        return self.validate(hello) is None

    def needs_repair(self, hello: Hello) -> bool:
        """Return whether the peer is a member that has returned with a new store."""
        expected = self.expected_identity(hello.position)
        return (
            expected is not None
            and hello.is_catching_up
            and hello.last_entry == (0, 0)
            and hello.node_id == expected.node_id
            and hello.store_id not in ("", expected.store_id)
        )

    def _validate_while_catching_up(self, hello: Hello) -> str | None:
        """Accept a peer without binding it, unless both bootstrap with different cluster sizes."""
        if (
            0 not in (hello.initial_size, self._me.initial_size)
            and hello.initial_size != self._me.initial_size
        ):
            return (
                f"the peer's --peers lists {hello.initial_size} nodes, but that of "
                f"{self._me.node_id!r} lists {self._me.initial_size}: give a new cluster's nodes "
                "the same list, or start a node for an existing cluster with --join"
            )
        self._handshakes[hello.position] = hello
        if not hello.initial_size:  # Otherwise the position may come from a wrong list.
            self.fallback_addresses[hello.position] = hello.fallback_raft_addr
        return None

    def expected_identity(self, position: int) -> PeerIdentity | None:
        """Return the identity of the member at `position`, or `None` if there is no member.

        Fields that are not known yet are empty strings.
        """
        member = self._configuration.get(position)
        if member is None:
            return None
        binding = self._bindings.get(position)
        return PeerIdentity(
            position,
            member.name or (binding.node_id if binding is not None else ""),
            member.store_id or (binding.store_id if binding is not None else ""),
        )

    def name(self, position: int) -> str:
        """Return the `--id` of the node at `position`, or an empty string if it is unknown."""
        if position == self._me.position:
            return self._me.node_id
        expected = self.expected_identity(position)
        if expected is not None and expected.node_id:
            return expected.node_id
        handshake = self._handshakes.get(position)
        return handshake.node_id if handshake is not None else ""

    def announced_addresses(self, position: int) -> tuple[str, str]:
        """Return the Raft and HTTP addresses that a node announced, or empty strings."""
        hello = self._me if position == self._me.position else self._handshakes.get(position)
        return (hello.raft_addr, hello.http_addr) if hello is not None else ("", "")

    def positions_by_address(self) -> dict[str, int]:
        """Return whose each known Raft address is. A handshake overrides the configuration."""
        recorded = {member.raft_addr: member.node_id for member in self._configuration.members}
        return recorded | {addr: position for position, addr in self.fallback_addresses.items()}

    def former_position(self, name: str) -> int | None:
        """Return the position that a removed node used to have, if it is known."""
        configuration = self._configuration
        return next(
            (
                position
                for position, peer in self._bindings.items()
                if peer.node_id == name and configuration.get(position) is None
            ),
            None,
        )

    def unrecorded_member(self) -> Member | None:
        """Return a member whose identity or addresses are out of date in the configuration.

        The result contains the current values, and the leader proposes it as an update. It may
        describe this node itself.
        """
        for member in self._configuration.members:
            position = member.node_id
            identity: PeerIdentity | Hello | None = self._bindings.get(position)
            if position == self._me.position:
                identity = self._me
            name, store_id = member.name, member.store_id
            if not (name and store_id) and identity is not None and identity.store_id:
                name, store_id = identity.node_id, identity.store_id
            raft_addr, http_addr = self.announced_addresses(position)
            updated = msgspec.structs.replace(
                member,
                name=name,
                store_id=store_id,
                raft_addr=raft_addr or member.raft_addr,
                http_addr=http_addr or member.http_addr,
            )
            if updated != member:
                return updated
        return None

    def _store_binding(self, peer: PeerIdentity) -> None:
        self._bindings[peer.position] = peer
        self._bind(peer)


def _addresses(member: Member) -> tuple[str, str]:
    return member.raft_addr, member.http_addr
