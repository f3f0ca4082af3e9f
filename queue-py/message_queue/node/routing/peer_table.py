"""The IDs and addresses of the cluster's nodes, and which of them have stopped responding."""

import logging
from collections.abc import Callable, Set
from itertools import filterfalse

from msgspec import Struct

from message_queue.config import Config
from message_queue.core.placement.membership import nodes
from message_queue.node.ring.bootstrap import RingAssignment

log = logging.getLogger(__name__)


class PeerTable(Struct, eq=False):
    """The nodes of the cluster by position, including the local node."""

    ids: dict[int, str]
    """The ID of each node, which is empty while it is unknown. Departed nodes stay listed."""
    addresses: dict[int, str]
    """The address that each node announces, which differs from `--peers` behind a proxy."""
    silent: frozenset[int] = frozenset()
    """The peers that have stopped responding, although their connections may be open."""

    @classmethod
    def from_assignment(cls, assignment: RingAssignment, config: Config) -> PeerTable:
        """Create the table for a node that is starting."""
        members = nodes(assignment.ring)
        table = cls(
            {position: member.id for position, member in members.items()},
            {position: member.addr for position, member in members.items()},
        )
        table.record(config.position, config.node_id, str(config.public_addr))
        return table

    def record(self, position: int, node_id: str, address: str) -> None:
        """Store the ID and the address that a node has announced."""
        self.ids[position] = node_id
        self.addresses[position] = address

    def update_silent(self, silent: frozenset[int], is_restarting: Callable[[int], bool]) -> bool:
        """Replace the set of silent peers. Log the new ones, and return whether there are any."""
        newly_silent = silent - self.silent
        # The transport warns about a restarting peer that does not return.
        for position in filterfalse(is_restarting, sorted(newly_silent)):
            log.warning(
                "%s has stopped responding",
                self.ids.get(position, position),
                extra={"event": "peer_unreachable", "peer": self.ids.get(position)},
            )
        self.silent = silent
        return bool(newly_silent)

    def unreachable(self, local_position: int, connected: Set[int]) -> list[str]:
        """Return the addresses of the peers that are disconnected or silent."""
        absent = self.addresses.keys() - (connected - self.silent) - {local_position}
        return [self.addresses[position] for position in sorted(absent)]
