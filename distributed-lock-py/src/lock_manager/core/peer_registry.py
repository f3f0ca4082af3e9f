"""Who may speak for which position, and where it is: names, stores and addresses (guarantee 10).

A position in --peers is a Raft identity. The configuration says which `--id` and which store's
random id it has; of founders from the beginning. Of a member that it does not say so of (one that
was added), the first node that answers at its position is bound to it, here durably, and by the
leader in the configuration. Before there is a configuration nothing is bound: flags can be
corrected. A node that comes back with another store has lost its disk: what it acknowledged and
whom it voted for is gone, so it must not be counted. It is refused until it was removed and added
again, as a learner that catches up before it votes.

A node may move. It then says in its greetings where it is, and the leader writes that down, too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from lock_manager.core.raft import Configuration, Member

PROTOCOL = 1


class PeerIdentity(msgspec.Struct, frozen=True):
    """Who answered at a position when it was met first."""

    position: int
    node_id: str
    store_id: str


class Hello(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The first frame in both directions of a link: who speaks."""

    protocol: int
    position: int
    node_id: str
    store_id: str
    founders: int = 0  # how many nodes its --peers names, if it would found a cluster with them
    # Where others reach it, if it says so: it moved, or was told by --advertise_….
    raft_addr: str = ""
    http_addr: str = ""


class PeerBook:
    """This node's knowledge of the others. `bind` stores a binding durably, in order with Raft's
    writes."""

    def __init__(
        self,
        me: Hello,
        bound: Mapping[int, PeerIdentity],
        bind: Callable[[PeerIdentity], None],
    ) -> None:
        self._me = me
        self._bound = dict(bound)
        self._bind = bind
        self._configuration = Configuration()
        self._heard: dict[int, Hello] = {}  # the last greeting of each, since its address changed

    def follow(self, configuration: Configuration) -> None:
        """Another configuration is in force. A member that was not in the one before may come with
        a new store: what was bound to its position is forgotten."""
        before = self._configuration
        for gone in before.members:
            if configuration.get(gone.node_id) is None and gone.node_id != self._me.position:
                self._remember(PeerIdentity(gone.node_id, self.name(gone.node_id), gone.store_id))
        self._configuration = configuration
        for member in configuration.members if before.members else ():
            position = member.node_id
            earlier = before.get(position)
            if earlier is None and position in self._bound:
                self._remember(PeerIdentity(position, "", ""))
            if earlier is None or _places(earlier) != _places(member):
                self._heard.pop(position, None)

    def judge(self, hello: Hello) -> str | None:
        """Why the node that says `hello` is not who it should be; None if it is. Binds a new
        one."""
        position = hello.position
        if hello.protocol != PROTOCOL:
            return f"it speaks protocol {hello.protocol}, this node {PROTOCOL}"
        if position == self._me.position:
            return (
                f"it claims this node's own position {position}: "
                "--peers needs the same order on every node"
            )
        if hello.node_id == self._me.node_id:
            return f"it calls itself {hello.node_id!r}, too: each node needs its own --id"
        if not hello.node_id or not hello.store_id:
            return f"it calls itself {hello.node_id!r}"
        if not self._configuration.members:
            return self._judge_before_there_is_a_cluster(hello)
        expected = self.expected(position)
        if expected is None:
            return f"position {position} is not a member of this cluster"
        for member in self._configuration.members:
            if member.node_id != position and self.name(member.node_id) == hello.node_id:
                return f"node {hello.node_id!r} is at position {member.node_id}, not {position}"
        if expected.node_id not in ("", hello.node_id):
            return f"position {position} is node {expected.node_id!r}, not {hello.node_id!r}"
        if expected.store_id not in ("", hello.store_id):
            return (
                f"node {hello.node_id!r} comes with another store than before: its disk was lost; "
                "remove it and add it again"
            )
        self._heard[position] = hello
        found = PeerIdentity(position, hello.node_id, hello.store_id)
        if "" in (expected.node_id, expected.store_id):
            self._remember(found)
        return None

    def _judge_before_there_is_a_cluster(self, hello: Hello) -> str | None:
        """Whoever comes is welcome, and bound to nothing."""
        if 0 not in (hello.founders, self._me.founders) and hello.founders != self._me.founders:
            return (
                f"its --peers names {hello.founders} nodes, that of {self._me.node_id!r} "
                f"{self._me.founders}"
            )
        self._heard[hello.position] = hello
        return None

    def expected(self, position: int) -> PeerIdentity | None:
        """Who is at a position, empty strings for what is not known yet; None: not a member."""
        member = self._configuration.get(position)
        if member is None:
            return None
        seen = self._bound.get(position)
        return PeerIdentity(
            position,
            member.name or (seen.node_id if seen is not None else ""),
            member.store_id or (seen.store_id if seen is not None else ""),
        )

    def name(self, position: int) -> str:
        """The `--id` of the node at a position, member or not; empty if it is not known."""
        if position == self._me.position:
            return self._me.node_id
        expected = self.expected(position)
        if expected is not None and expected.node_id:
            return expected.node_id
        heard = self._heard.get(position)
        return heard.node_id if heard is not None else ""

    def places(self, position: int) -> tuple[str, str]:
        """Where a node said that it is, for peers and for clients; empty: it did not say."""
        hello = self._me if position == self._me.position else self._heard.get(position)
        return (hello.raft_addr, hello.http_addr) if hello is not None else ("", "")

    def position_before(self, name: str) -> int | None:
        """Where a node was that is no member any more."""
        members = self._configuration
        return next(
            (
                position
                for position, peer in self._bound.items()
                if peer.node_id == name and members.get(position) is None
            ),
            None,
        )

    def unrecorded(self) -> Member | None:
        """A member of which the configuration does not say who it is or where, though it was met
        (this node included), as it should be: the leader proposes it as an update."""
        for member in self._configuration.members:
            position = member.node_id
            who: PeerIdentity | Hello | None = self._bound.get(position)
            if position == self._me.position:
                who = self._me
            name, store_id = member.name, member.store_id
            if not (name and store_id) and who is not None and who.store_id:
                name, store_id = who.node_id, who.store_id
            raft_addr, http_addr = self.places(position)
            met = msgspec.structs.replace(
                member,
                name=name,
                store_id=store_id,
                raft_addr=raft_addr or member.raft_addr,
                http_addr=http_addr or member.http_addr,
            )
            if met != member:
                return met
        return None

    def _remember(self, peer: PeerIdentity) -> None:
        self._bound[peer.position] = peer
        self._bind(peer)


def _places(member: Member) -> tuple[str, str]:
    return member.raft_addr, member.http_addr
