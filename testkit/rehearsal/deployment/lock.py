"""The lock manager's cluster."""

from testkit.cluster import until
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.quorum_service import QuorumService
from testkit.rehearsal.deployment.service import POLL_S


class LockService(QuorumService):
    """The lock manager. `nodes` is in the order of `--peers`.

    Attributes:
        awaits_restore: Whether nodes start with `--await_restore`.
    """

    name = "lock"
    awaits_restore = False

    def flags(self, node: Node) -> list[str]:
        """Return a node's arguments, with the current addresses of all members."""
        return [
            *super().flags(node),
            f"--raft_addr={node.address('raft')}",
            f"--http_addr={node.address()}",
            f"--peers={','.join(peer.address('raft') for peer in self.nodes)}",
            f"--peer_http_addrs={','.join(peer.address() for peer in self.nodes)}",
            *(["--join"] if node.has_joined else []),
            *(["--await_restore"] if self.awaits_restore else []),
        ]

    async def find_missing_redundancy(self) -> str | None:
        """Report a node that does not know all members as voters."""
        for node in self.nodes:
            peers = (await self.get(node, "/status")).get("peers", ())
            if [peer["voter"] for peer in peers] != [True] * len(self.nodes):
                return f"{node.id} has the peers {peers}"
        return None

    async def main_node(self) -> Node:
        """Return the leader."""

        async def find_leader() -> Node | None:
            for node in self.nodes:
                if (await self.get(node, "/status")).get("state") == "LEADER":
                    return node
            return None

        return await until(find_leader, "a leader", poll_s=POLL_S)
