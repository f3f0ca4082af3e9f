"""The node's handling of ring changes.

The replication core decides what the ring is. This module connects to the ring's members, stores
the ring on disk, tracks address changes, and serves join and leave requests.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Coroutine
from pathlib import Path
from typing import Any, Protocol, assert_never

import msgspec

from message_queue.clock import monotonic_ms
from message_queue.config import Config
from message_queue.core.messages import MAX_NODES, Member, Membership
from message_queue.core.operations import (
    Answer,
    ChangeRing,
    Operation,
    certain_refusal,
    refusal,
    unknown_outcome,
)
from message_queue.core.placement.membership import (
    Declined,
    changing,
    departed,
    named,
    nodes,
)
from message_queue.core.replication import (
    Changed,
    Effects,
    Join,
    Leave,
    Note,
    NotLeader,
    Replicator,
)
from message_queue.node.bootstrap import JoinRequest, Place, asking, keep_ring, place_from
from message_queue.transport.peers import Hello, Links
from message_queue.vendor.nodekit.config.addresses import parse_address
from message_queue.vendor.nodekit.http.events import EventHub

log = logging.getLogger(__name__)

IN_FORCE_WITHIN_S = 1.6
_HEARD_WITHIN_S = 0.5
"""How long to wait for a committed ring to reach this node.

A heartbeat normally delivers it sooner.
"""
_LOOK_AGAIN_S = 0.02
SEEK_S = 1.0
"""How often to search for disconnected members, which may have a new address."""
LAST_WORD_S = 1.0
"""How long the connection to a departed node stays open, so that the node learns of its removal."""
_json = msgspec.json.Encoder()


class MemberNode(Protocol):
    """The part of `QueueNode` that `ClusterMembership` uses."""

    config: Config
    events: EventHub
    replicator: Replicator
    links: Links[Any]
    ids: dict[int, str]
    addresses: dict[int, str]

    def apply(self, fx: Effects) -> None:
        """Carry out the effects of a core step."""

    def wake(self) -> None:
        """Wake the tasks that are waiting in `wait_for_change`."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background."""

    async def changes(self, timeout_s: float) -> None:
        """Wait until a leader or the ring changes, or until the timeout expires."""

    async def ask(self, operation: Operation) -> Answer:
        """Run an operation on the leader of its partition."""


class ClusterMembership:
    """One node's view of the cluster's members and their addresses."""

    def __init__(self, node: MemberNode, place: Place, data_dir: Path) -> None:
        self._node = node
        self._place = place
        self._data_dir = data_dir
        self.departed = False
        """Whether this node has left the ring. A departed node rejects all operations."""
        config = node.config
        self._heard = {place.position: Member(str(config.public_addr), config.node_id)}
        """The address and ID that each node has announced.

        The next ring change records them in the ring.
        """
        self._kept = place.ring
        self._keeping = False

    @property
    def ring(self) -> Membership:
        """The latest ring that the replication core knows to be committed."""
        return self._node.replicator.ring

    def urls(self) -> dict[int, str]:
        """Return the base URLs of the other members, by position."""
        config = self._node.config
        found = {
            p: f"{config.check_cluster_secret}://{m.addr}"
            for p, m in nodes(self._place.ring).items()
        }
        found |= {p: self._dialled(p, url) for p, url in found.items()}
        found.pop(self._place.position, None)
        return found

    def _dialled(self, position: int, url: str) -> str:
        """Return the node's URL from `--peers` if that flag lists the initial members, else `url`."""
        config = self._node.config
        founders = self._place.ring.founders
        if (
            position < founders == len(config.peers)
            and self._place.position < founders
            and config.peers[self._place.position] in (config.public_addr, config.addr)
        ):
            return f"{config.check_cluster_secret}://{config.peers[position]}"
        return url

    # --- Announcements ----------------------------------------------------------------------------

    def heard(self, position: int, addr: str, node_id: str) -> None:
        """Record the address and ID that a peer has announced, and save them if they are new."""
        self._heard[position] = Member(addr, node_id)
        if named(self.ring, self._heard) != self._kept:
            self._node.spawn(self._keep())

    # --- Address changes and ring updates ---------------------------------------------------------

    async def seek(self, client_ssl: ssl.SSLContext | None) -> None:
        """Search for disconnected members until this node leaves the cluster.

        While a member is disconnected, send this node's address to every known node, and learn the
        other members' addresses from the responses. A cluster can therefore reconnect after all its
        addresses have changed, provided that `--peers` or `--join` gives each node one running
        peer.
        """
        node, config = self._node, self._node.config
        request = JoinRequest(config.node_id, str(config.public_addr), config.position)
        async with asking(client_ssl) as session:
            while not self.departed:
                await asyncio.sleep(SEEK_S)
                members, there = nodes(self.ring), node.links.connected
                if len(there) >= len(members) - 1:
                    continue
                known = {str(addr) for addr in (*config.peers, *config.join)}
                known |= {node.addresses[position] for position in there & members.keys()}
                for addr in sorted(known - {str(config.public_addr), str(config.addr)}):
                    found = await place_from(session, config, addr, request)
                    if isinstance(found, Place) and found.cluster == self._place.cluster:
                        for position, member in nodes(found.ring).items():
                            self._found(position, member.addr)

    def dialled_by(self, hello: Hello) -> None:
        """Record the address of a member that has connected to this node."""
        if hello.position in nodes(self.ring):
            self.heard(hello.position, hello.addr, hello.node_id)
            self._found(hello.position, hello.addr)

    def _found(self, position: int, addr: str) -> None:
        """Try to reach a disconnected member at `addr`, alternating with its address in `--peers`."""
        node = self._node
        if position in nodes(self.ring) and position not in node.links.connected:
            there = f"{node.config.check_cluster_secret}://{addr}"
            node.links.move(position, there, self._dialled(position, there))

    def _moved(self, asked: JoinRequest) -> Place | Answer:
        """Record a member's new address, and return the ring with the addresses of the others."""
        member = nodes(self.ring).get(asked.position)
        known = self._node.ids.get(asked.position) or (member.id if member is not None else "")
        if member is None or known not in ("", asked.id):
            return refusal(409, "That position belongs to another node")
        self._found(asked.position, asked.addr)
        ring = named(self.ring, self._heard | {asked.position: Member(asked.addr, asked.id)})
        return Place(asked.position, self._place.cluster, ring)

    def adopted(self, ring: Membership) -> None:
        """Save a newly committed ring, and update the peer connections to match it."""
        node = self._node
        node.spawn(self._keep())
        members = nodes(ring)
        loop = asyncio.get_running_loop()
        for position in [p for p in node.addresses if p not in members]:
            del node.addresses[position]
            loop.call_later(LAST_WORD_S, self._drop, position)
        for position, member in members.items():
            if position not in node.addresses:
                node.addresses[position] = member.addr
                node.ids.setdefault(position, member.id)
                url = f"{node.config.check_cluster_secret}://{member.addr}"
                node.links.add(position, self._dialled(position, url))
        if departed(ring, node.config.position):
            self.leave("the ring change has finished")
        node.wake()

    def _drop(self, position: int) -> None:
        if departed(self.ring, position):
            self._node.links.remove(position)

    async def _keep(self) -> None:
        """Write the ring to disk in the background.

        No operation waits for this, because a node that loses the ring receives it again from its
        peers. Only one write runs at a time. Concurrent writes could corrupt the file, or replace a
        newer ring with an older one.
        """
        if self._keeping:
            return
        self._keeping = True
        try:
            while (ring := named(self.ring, self._heard)) != self._kept:
                await asyncio.to_thread(keep_ring, self._data_dir, ring)
                self._kept = ring
        except OSError as e:
            log.error("cannot save version %d of the ring: %s", ring.version, e.strerror or e)
        finally:
            self._keeping = False

    def has_left(self, position: int) -> bool:
        """Return whether the node at `position` has permanently left the cluster."""
        return departed(self.ring, position)

    def may_be_new(self, position: int) -> bool:
        """Return whether a ring newer than this node's could have assigned `position`."""
        return self.ring.next_position <= position < MAX_NODES

    def dismissed(self, position: int) -> None:
        """Handle a peer's rejection of the connection because this node has left the cluster."""
        self.leave(f"reported by node {position}")

    def leave(self, why: str) -> None:
        """Stop serving, because this node is no longer a member."""
        if not self.departed:
            self.departed = True
            log.warning("this node has left the cluster (%s) and can be stopped", why)
            self._node.events.publish("departed", detail=why)
            self._node.wake()
            loop = asyncio.get_running_loop()
            loop.call_later(LAST_WORD_S, self._hang_up)

    def _hang_up(self) -> None:
        for position in nodes(self._place.ring) | nodes(self.ring):
            self._node.links.remove(position)

    def told(self, note: Note) -> None:
        """Log and publish `note` if it reports the progress of a ring change."""
        state = _STATES.get(note.name)
        if state is None:
            return
        shown = self.progress() or {}
        log.info("ring %d: %s %s", self.ring.version, state, note.detail)
        details = {("change" if key == "kind" else key): value for key, value in shown.items()}
        self._node.events.publish("ring_change", state=state, version=self.ring.version, **details)

    # --- Client requests --------------------------------------------------------------------------

    def progress(self) -> dict[str, object] | None:
        """Describe the ring change in progress for `/ring` and `/events`, or return None."""
        ring = self.ring
        if not changing(ring):
            return None
        moved, total = self._node.replicator.progress
        if ring.leaving is not None:
            position, member = ring.leaving
            kind = "leave"
        else:
            kind, position = "join", ring.joining if ring.joining is not None else -1
            member = dict(ring.members)[position]
        return {
            "kind": kind,
            "position": position,
            "addr": member.addr,
            "moved": moved,
            "partitions": total,
        }

    def described(self, owned: dict[int, int]) -> list[dict[str, object]]:
        """Describe the members for `/ring`. `owned` maps each position to its partition count."""
        ring, node = self.ring, self._node
        found: list[dict[str, object]] = []
        for position, member in sorted(nodes(ring).items()):
            state = "member"
            if position == ring.joining:
                state = "joining"
            elif ring.leaving is not None and position == ring.leaving[0]:
                state = "leaving"
            found.append(
                {
                    "position": position,
                    "id": node.ids.get(position) or member.id or None,
                    "addr": node.addresses.get(position, member.addr),
                    "state": state,
                    "owned": owned.get(position, 0),
                }
            )
        return found

    async def change(self, op: ChangeRing) -> Answer | None:
        """Start a join or a leave. Return None if this node does not lead the ring's partition."""
        asked = Join(op.addr, op.id) if op.join else Leave(op.addr)
        node = self._node
        done = node.replicator.change_ring(asked, monotonic_ms(), self._heard)
        match done:
            case NotLeader():
                return None
            case Declined(status, error):
                details = {"change": self.progress()} if status == 409 else {}
                return refusal(status, error, 1 if status == 503 else 0, **details)
            case Changed(version, effects):
                node.apply(effects)
                if not await self._in_force(version):
                    return unknown_outcome("No quorum")
                return self._accepted(op)
            case _:
                assert_never(done)

    async def heard_of(self, answer: Answer, within_s: float = _HEARD_WITHIN_S) -> bool:
        """Wait until this node has the ring version named in the response to a ring change.

        This ensures that a client whose change this node accepted also sees the change in this
        node's `/ring`. Return False on timeout.
        """
        version = msgspec.json.decode(answer.body, type=dict[str, object])["version"]
        return isinstance(version, int) and await self._in_force(version, within_s)

    async def _in_force(self, version: int, within_s: float = IN_FORCE_WITHIN_S) -> bool:
        """Wait until this node knows that `version` or a later ring is committed."""
        until_s = asyncio.get_running_loop().time() + within_s
        while self.ring.version < version:
            if asyncio.get_running_loop().time() >= until_s:
                return False
            await self._node.changes(_LOOK_AGAIN_S)
        return True

    def _accepted(self, op: ChangeRing) -> Answer:
        ring = self.ring
        status, code, position = "left", 200, None
        for at, member in nodes(ring).items():
            if member.addr == op.addr:
                position = at
                if ring.leaving is not None and ring.leaving[0] == at:
                    status, code = "leaving", 202
                elif at == ring.joining:
                    status, code = "joining", 202
                else:
                    status = "member"
        body = {"status": status, "addr": op.addr, "position": position, "version": ring.version}
        return Answer(code, _json.encode(body))

    async def admit(self, asked: JoinRequest) -> Place | Answer:
        """Handle `POST /peer/join`: admit a new node, or record a member's new address."""
        try:
            addr = str(parse_address(asked.addr))
        except ValueError as e:
            return refusal(400, str(e), field="addr")
        if asked.position >= 0:
            return self._moved(asked)
        for position, member in self.ring.members:
            if member.addr == addr and member.id == asked.id:
                # The node is a member that has lost its disk. Admit it without a ring change,
                # because the quorum for that change might need this very node.
                return Place(position, self._place.cluster, self.ring)
        answer = await self._node.ask(ChangeRing(True, addr, asked.id))
        if answer.status not in (200, 202):
            return answer
        if not await self.heard_of(answer, IN_FORCE_WITHIN_S):
            return certain_refusal("The ring has not arrived here yet")
        for position, member in self.ring.members:
            if member.addr == addr:
                return Place(position, self._place.cluster, self.ring)
        return certain_refusal("It has left again")


_STATES = {
    "ring_change_started": "started",
    "ring_moved": "moved",
    "ring_change_finished": "finished",
}
