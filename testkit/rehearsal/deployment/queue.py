"""The message queue's cluster."""

import json
import secrets

from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.quorum_service import QuorumService
from testkit.rehearsal.deployment.workspace import Workspace


class QueueService(QuorumService):
    """The message queue.

    Attributes:
        initial_nodes: The nodes that bootstrapped the cluster, including any that have left.
        sqs_key: The entry of the tokens file that Celery uses.
        revoked_sqs_keys: The earlier entries, which every node must reject.
    """

    name = "queue"

    def __init__(self, workspace: Workspace) -> None:
        super().__init__(workspace)
        self.initial_nodes = list(self.nodes)
        self.sqs_key: dict[str, str] = {}
        self.revoked_sqs_keys: list[dict[str, str]] = []

    async def create_client_credentials(self) -> None:
        """Create Celery's access key in addition to the tokens."""
        await self.create_sqs_key()
        await super().create_client_credentials()

    async def create_sqs_key(self) -> None:
        """Add a new access key to the nodes' file."""
        name = f"celery-{secrets.token_hex(3)}"
        await self.run(f"message-queue token create {name} --sqs")
        entries = json.loads((self.directory / "tokens.json").read_text())
        self.sqs_key = next(entry for entry in entries if entry["name"] == name)
        self.workspace.add_secret(f"the SQS key {name}", self.sqs_key["secret_key"])

    def flags(self, node: Node) -> list[str]:
        """Return a node's arguments, with the current addresses of the initial nodes."""
        # The manual allows any address for an initial node that has left.
        peers = ",".join(
            peer.address() if peer in self.nodes else f"127.0.0.1:{9000 + position}"
            for position, peer in enumerate(self.initial_nodes)
        )
        members = (
            f"--join={self.others(node)[0].address()}" if node.has_joined else f"--peers={peers}"
        )
        return [*super().flags(node), f"--addr={node.address()}", members]

    async def find_missing_redundancy(self) -> str | None:
        """Report a node that lacks a peer, is repairing itself or has a bad disk."""
        expected = {
            "peers_connected": len(self.nodes) - 1,
            "partitions_repairing": 0,
            "disk_impaired": 0,
        }
        for node in self.nodes:
            metrics = await self.get(node, "/metrics")
            actual = {name: metrics.get(name) for name in expected}
            if actual != expected:
                return f"{node.id} reports {actual}"
        return None

    async def main_node(self) -> Node:
        """Return the preferred owner of the queue `mail`."""
        return await self.preferred_owner("mail")

    async def preferred_owner(self, queue: str) -> Node:
        """Return the node that owns a queue while all nodes are healthy."""
        (partition,) = (await self.call("GET", f"/ring?queue={queue}"))["partitions"]
        return next(node for node in self.nodes if node.address() == partition["replicas"][0])
