"""The cache's cluster."""

from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.quorum_service import QuorumService
from testkit.rehearsal.deployment.workspace import Workspace


class CacheService(QuorumService):
    """The cache.

    Attributes:
        copies: The value of `--copies` with which nodes start.
    """

    name = "cache"

    def __init__(self, workspace: Workspace) -> None:
        super().__init__(workspace)
        self.copies = 2
        self._first_url = self.nodes[0].url
        self._first_peers = [node.url for node in self.nodes[1:]]

    @property
    def erasable_nodes(self) -> list[Node]:
        """The first node. An erased node that has joined later or has moved is not repaired."""
        return self.nodes[:1]

    def flags(self, node: Node) -> list[str]:
        """Return a node's arguments, with the current addresses of the other members."""
        urls = ",".join(other.url for other in self.others(node))
        if node.url == self._first_url:  # After a lost disk, it needs the list of its first start.
            urls = ",".join(self._first_peers)
        return [
            *super().flags(node),
            f"--addr={node.address()}",
            f"--join={urls}" if node.has_joined else f"--peers={urls}",
            f"--copies={self.copies}",
        ]

    async def find_missing_redundancy(self) -> str | None:
        """Report a node that knows of a membership change, or of keys without their backup."""
        for node in self.nodes:
            body = await self.get(node, "/members")
            if (
                len(body.get("members", ())) != len(self.nodes)
                or body["change"] is not None
                or body["backups"]["state"]
                != ("in_sync" if self.copies == 2 and len(self.nodes) > 2 else "off")
            ):
                return f"{node.id} reports {body}"
        return None

    async def main_node(self) -> Node:
        """Return the first node. Each node is the home of some keys."""
        return self.nodes[0]
