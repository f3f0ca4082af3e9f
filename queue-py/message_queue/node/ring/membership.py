"""The node's handling of ring changes.

The replication core decides what the ring is. This module connects to the ring's members, stores
the ring on disk, tracks address changes, and serves join and leave requests.

After a node has left, its peers reject its links, and it responds with 503. Positions only grow, so
a node whose peers were all replaced accepts the ring from nodes with higher positions.

Addresses are used only to connect, so changing them needs no quorum. Nodes exchange them on their
links and through `POST /peer/join`, and store them in `ring.json`.
"""

import asyncio
import logging
import ssl
from pathlib import Path
from typing import TYPE_CHECKING, assert_never

import msgspec

from message_queue.clock import monotonic_ms
from message_queue.core.messages import MAX_NODES, Member, Membership
from message_queue.core.operations import ChangeRing, Response
from message_queue.core.placement.membership import (
    ChangeRejected,
    has_departed,
    is_changing,
    nodes,
    with_announced,
)
from message_queue.core.replication import (
    ChangeAccepted,
    CoreEvent,
)
from message_queue.node.responses import definite_failure, error_response, unknown_outcome
from message_queue.node.ring.bootstrap import (
    JoinRequest,
    RingAssignment,
    save_ring,
    send_join_request,
)
from message_queue.transport.peers import Hello
from message_queue.vendor.nodekit.config.addresses import parse_address
from message_queue.vendor.nodekit.observability.request_log import log_limit
from message_queue.vendor.nodekit.system.polling import next_poll_s

if TYPE_CHECKING:
    from message_queue.node.node import QueueNode

log = logging.getLogger(__name__)

COMMIT_TIMEOUT_S = 1.6
_PROPAGATION_TIMEOUT_S = 0.5
"""How long to wait for a committed ring to reach this node, which normally takes one heartbeat."""
_POLL_INTERVAL_S = 0.02
DISCOVERY_INTERVAL_S = 1.0
"""How often to search for disconnected members, which may have a new address."""
DISCONNECT_DELAY_S = 1.0
"""How long the connection to a departed node stays open, so that the node learns of its removal."""

# The HTTP status and the error for each reason.
_REJECTIONS = {
    ChangeRejected.ADDRESS_TAKEN: (409, "Address belongs to another node"),
    ChangeRejected.ID_TAKEN: (409, "Id belongs to another node"),
    ChangeRejected.CHANGE_IN_PROGRESS: (409, "Another ring change is in progress"),
    ChangeRejected.RING_FULL: (409, "The ring has no position left"),
    ChangeRejected.UNKNOWN_NODE: (404, "No such node"),
    ChangeRejected.TOO_FEW_LEFT: (409, "Too few nodes would be left"),
    ChangeRejected.TOO_FEW_UP: (409, "Too few of the remaining nodes are up"),
    ChangeRejected.OWNER_MISSING: (503, "Not every partition has an owner"),
}


class ClusterMembership:
    """One node's view of the cluster's members and their addresses."""

    def __init__(self, node: QueueNode, assignment: RingAssignment, data_dir: Path) -> None:
        self._node = node
        self.assignment = assignment
        self._data_dir = data_dir
        self.departed = False
        """Whether this node has left the ring. A departed node rejects all operations."""
        config = node.config
        self._announced = {assignment.position: Member(str(config.public_addr), config.node_id)}
        """The address and ID that each node has announced, to be recorded in the next ring."""
        self._saved_ring: Membership | None = assignment.ring
        """The ring that a restart would use, or None. It can lag behind the committed one."""
        self._saving = False
        """Whether a task is writing `ring.json`. At most one does at a time."""

    @property
    def ring(self) -> Membership:
        """The latest ring that the replication core knows to be committed."""
        return self._node.replicator.ring

    @property
    def _announced_ring(self) -> Membership:
        """The ring with current addresses. `ring` keeps a moved node's old one until a change."""
        return with_announced(self.ring, self._announced)

    def urls(self) -> dict[int, str]:
        """Return the base URLs of the other members, by position."""
        return {
            position: self._preferred_url(position, member.addr)
            for position, member in nodes(self.assignment.ring).items()
            if position != self.assignment.position
        }

    def _preferred_url(self, position: int, addr: str) -> str:
        """Return the URL from `--peers` if that flag lists the initial members, else of `addr`."""
        config = self._node.config
        initial_member_count = self.assignment.ring.founders
        if (
            len(config.peers) == initial_member_count
            and position < initial_member_count
            and self.assignment.position < initial_member_count
            and config.peers[self.assignment.position] in (config.public_addr, config.addr)
        ):
            return f"{config.scheme}://{config.peers[position]}"
        return f"{config.scheme}://{addr}"

    # --- Announcements ----------------------------------------------------------------------------

    def record_announcement(self, position: int, addr: str, node_id: str) -> None:
        """Record the address and ID that a peer has announced, and save them if they are new."""
        self._announced[position] = Member(addr, node_id)
        if self._announced_ring != self._saved_ring:
            self._node.spawn(self._save_ring())

    # --- Address changes and ring updates ---------------------------------------------------------

    async def discover_peers(self, client_ssl: ssl.SSLContext | None) -> None:
        """Search for disconnected members until this node leaves the cluster.

        While a member is disconnected, send this node's address to every known node, and learn the
        other members' addresses from the responses. A cluster can therefore reconnect after all its
        addresses have changed, provided that `--peers` or `--join` gives each node one running
        peer.
        """
        node, config = self._node, self._node.config
        request = JoinRequest(config.node_id, str(config.public_addr), config.position)
        while not self.departed:
            await asyncio.sleep(next_poll_s(DISCOVERY_INTERVAL_S))
            members, connected = nodes(self.ring), node.links.connected
            if len(connected) >= len(members) - 1:
                continue
            known_addresses = {str(addr) for addr in (*config.peers, *config.join)}
            known_addresses |= {
                node.peers.addresses[position] for position in connected & members.keys()
            }
            for addr in sorted(known_addresses - {str(config.public_addr), str(config.addr)}):
                result = await send_join_request(config, client_ssl, addr, request)
                if isinstance(result, RingAssignment) and result.cluster == self.assignment.cluster:
                    for position, member in nodes(result.ring).items():
                        self._try_address(position, member.addr)

    def on_inbound_connection(self, hello: Hello) -> None:
        """Record the address of a member that has connected to this node."""
        if hello.position in nodes(self.ring):
            self.record_announcement(hello.position, hello.addr, hello.node_id)
            self._try_address(hello.position, hello.addr)

    def _try_address(self, position: int, addr: str) -> None:
        """Try to reach a disconnected member at `addr` and at its `--peers` address in turn."""
        node = self._node
        if position in nodes(self.ring) and position not in node.links.connected:
            url = f"{node.config.scheme}://{addr}"
            node.links.add_urls(position, url, self._preferred_url(position, addr))

    def _handle_address_update(self, request: JoinRequest) -> RingAssignment | Response:
        """Record a member's new address, and return the ring with the addresses of the others."""
        member = nodes(self.ring).get(request.position)
        known_id = self._node.peers.ids.get(request.position) or (
            member.id if member is not None else ""
        )
        if member is None or known_id not in ("", request.id):
            return error_response(409, "That position belongs to another node")
        self._try_address(request.position, request.addr)
        ring = with_announced(
            self.ring, self._announced | {request.position: Member(request.addr, request.id)}
        )
        return RingAssignment(request.position, self.assignment.cluster, ring)

    def on_ring_committed(self, ring: Membership) -> None:
        """Save a newly committed ring, and update the peer connections to match it."""
        node = self._node
        node.spawn(self._save_ring())
        members = nodes(ring)
        loop = asyncio.get_running_loop()
        for position in [p for p in node.peers.addresses if p not in members]:
            del node.peers.addresses[position]
            loop.call_later(DISCONNECT_DELAY_S, self._disconnect_if_departed, position)
        for position, member in members.items():
            if position not in node.peers.addresses:
                node.peers.addresses[position] = member.addr
                node.peers.ids.setdefault(position, member.id)
                node.links.add(position, self._preferred_url(position, member.addr))
        if has_departed(ring, node.config.position):
            self.leave("the ring change has finished")
        node.notify_change()

    def _disconnect_if_departed(self, position: int) -> None:
        if has_departed(self.ring, position):
            self._node.links.remove(position)

    async def restore_ring_file(self) -> None:
        """Write the ring again, because its file is missing."""
        if self._saved_ring is not None:  # Otherwise, the previous attempt has logged its failure.
            self._saved_ring = None
            await self._save_ring()

    async def _save_ring(self) -> None:
        """Write the ring to disk in the background.

        No operation waits for this, because a node that loses the ring receives it again from its
        peers. Only one write runs at a time. Concurrent writes could corrupt the file, or replace a
        newer ring with an older one.
        """
        if self._saving:
            return
        self._saving = True
        try:
            while (ring := self._announced_ring) != self._saved_ring:
                await asyncio.to_thread(save_ring, self._data_dir, ring)
                self._saved_ring = ring
        except OSError as error:
            log.error(
                "cannot save version %d of the ring: %s", ring.version, error.strerror or error
            )
        finally:
            self._saving = False

    def has_left(self, position: int) -> bool:
        """Return whether the node at `position` has permanently left the cluster."""
        return has_departed(self.ring, position)

    def may_be_new(self, position: int) -> bool:
        """Return whether a ring newer than this node's could have assigned `position`."""
        return self.ring.next_position <= position < MAX_NODES

    def on_rejected_as_departed(self, position: int) -> None:
        """Handle a peer's rejection of the connection because this node has left the cluster."""
        self.leave(f"reported by node {position}")

    def leave(self, reason: str) -> None:
        """Stop serving, because this node is no longer a member."""
        if not self.departed:
            self.departed = True
            log.warning("this node has left the cluster (%s) and can be stopped", reason)
            self._node.events.publish("departed", detail=reason)
            self._node.notify_change()
            loop = asyncio.get_running_loop()
            loop.call_later(DISCONNECT_DELAY_S, self._disconnect_all)

    def _disconnect_all(self) -> None:
        for position in nodes(self.assignment.ring) | nodes(self.ring):
            self._node.links.remove(position)

    def report_progress(self, event: CoreEvent) -> None:
        """Log and publish `event` if it reports the progress of a ring change."""
        state = _CHANGE_STATES.get(event.name)
        if state is None:
            return
        progress = self.progress() or {}
        log.info(
            "ring %d: %s %s",
            self.ring.version,
            state,
            event.detail,
            extra={"event": "members_changed"},
        )
        details = {("change" if key == "kind" else key): value for key, value in progress.items()}
        self._node.events.publish("ring_change", state=state, version=self.ring.version, **details)

    # --- Client requests --------------------------------------------------------------------------

    def progress(self) -> dict[str, object] | None:
        """Describe the ring change in progress for `/ring` and `/events`, or return None."""
        ring = self._announced_ring
        if not is_changing(ring):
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

    def describe_nodes(self, owned: dict[int, int]) -> list[dict[str, object]]:
        """Describe the members for `/ring`. `owned` maps each position to its partition count."""
        ring, node = self.ring, self._node
        return [
            {
                "position": position,
                "id": node.peers.ids.get(position) or member.id or None,
                "addr": node.peers.addresses.get(position, member.addr),
                "state": _member_state(ring, position),
                "owned": owned.get(position, 0),
            }
            for position, member in sorted(nodes(ring).items())
        ]

    async def change(self, op: ChangeRing) -> Response | None:
        """Start a join or a leave. Return None if this node does not lead the ring's partition."""
        node = self._node
        result = node.replicator.change_ring(op, monotonic_ms(), self._announced)
        match result:
            case None:
                return None
            case ChangeRejected() as reason:
                status, error = _REJECTIONS[reason]
                if reason is ChangeRejected.RING_FULL:
                    log_limit(f"refused a new member: {error}")
                details: dict[str, object] = {"change": self.progress()} if status == 409 else {}
                if reason is ChangeRejected.TOO_FEW_LEFT:
                    copies = self.ring.copies
                    details["detail"] = f"{copies} copies need at least {copies // 2 + 1} nodes"
                return error_response(status, error, 1 if status == 503 else 0, **details)
            case ChangeAccepted(version, effects):
                node.apply(effects)
                if not await self._wait_for_version(version):
                    return unknown_outcome("No quorum")
                return self._build_accepted_response(op)
            case _:
                assert_never(result)

    async def wait_for_ring(
        self, response: Response, timeout_s: float = _PROPAGATION_TIMEOUT_S
    ) -> bool:
        """Wait until this node has the ring version named in the response to a ring change.

        This ensures that a client whose change this node accepted also sees the change in this
        node's `/ring`. Return False on timeout.
        """
        version = msgspec.json.decode(response.body, type=dict[str, object])["version"]
        return isinstance(version, int) and await self._wait_for_version(version, timeout_s)

    async def _wait_for_version(self, version: int, timeout_s: float = COMMIT_TIMEOUT_S) -> bool:
        """Wait until this node knows that `version` or a later ring is committed."""
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        while self.ring.version < version:
            if asyncio.get_running_loop().time() >= deadline_s:
                return False
            await self._node.wait_for_change(_POLL_INTERVAL_S)
        return True

    def _build_accepted_response(self, op: ChangeRing) -> Response:
        """Build the response to an accepted change from the node's state in the current ring."""
        ring = self._announced_ring
        position = None
        for member_position, member in nodes(ring).items():
            if member.addr == op.addr:
                position = member_position
        status = "left" if position is None else _member_state(ring, position)
        http_status = 202 if status in ("joining", "leaving") else 200
        body = {"status": status, "addr": op.addr, "position": position, "version": ring.version}
        return Response(http_status, msgspec.json.encode(body))

    async def admit(self, request: JoinRequest) -> RingAssignment | Response:
        """Handle `POST /peer/join`: admit a new node, or record a member's new address."""
        try:
            addr = str(parse_address(request.addr))
        except ValueError as e:
            return error_response(400, str(e), field="addr")
        if request.position >= 0:  # Only an existing member sends a position.
            return self._handle_address_update(request)
        for position, member in nodes(self._announced_ring).items():
            if member.addr == addr and member.id == request.id:
                # The node is a member that has lost its disk. Admit it without a ring change,
                # because the quorum for that change might need this very node. A leave of
                # that node continues.
                return RingAssignment(position, self.assignment.cluster, self._announced_ring)
        response = await self._node.execute(ChangeRing(True, addr, request.id))
        if response.status not in (200, 202):
            return response
        if not await self.wait_for_ring(response, COMMIT_TIMEOUT_S):
            return definite_failure("The ring has not arrived here yet")
        for position, member in self._announced_ring.members:
            if member.addr == addr:
                return RingAssignment(position, self.assignment.cluster, self._announced_ring)
        return definite_failure("It has left again")


_CHANGE_STATES = {
    "ring_change_started": "started",
    "ring_moved": "moved",
    "ring_change_finished": "finished",
}


def _member_state(ring: Membership, position: int) -> str:
    """Return a member's state as the API reports it."""
    if ring.leaving is not None and position == ring.leaving[0]:
        return "leaving"
    return "joining" if position == ring.joining else "member"
