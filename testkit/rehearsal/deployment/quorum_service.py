"""The TLS and token setup that the lock manager, the queue and the cache have in common."""

from __future__ import annotations

import itertools
import secrets
from typing import Final

from testkit.fault_table.workloads import ROOT
from testkit.rehearsal.deployment.authority import Authority
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.service import Service
from testkit.rehearsal.deployment.workspace import Workspace, replace_file

TOKEN_RIGHTS: Final = {"ops": "admin", "shop": "write", "prometheus": "read"}


class QuorumService(Service):
    """A cluster of three nodes that is secured as in deploy/tls.md and deploy/tokens.md.

    Attributes:
        authority: Issues the nodes' certificate.
        cluster_secret: The secret with which the nodes authenticate each other.
        tokens: The name and the value of the newest token of each user in `TOKEN_RIGHTS`.
    """

    def __init__(self, workspace: Workspace) -> None:
        super().__init__(workspace)
        self.authority = Authority(workspace, self.directory / "authority")
        self.cluster_secret = ""
        self.tokens: dict[str, tuple[str, str]] = {}
        self._node_numbers = itertools.count(4)
        self.nodes = [self.create_node(f"node{n}", workspace.previous_release) for n in (1, 2, 3)]

    async def install(self) -> None:
        """Create the certificates, the cluster secret and the tokens, and start the nodes."""
        replace_file(self.trust_file, await self.authority.create())
        await self.issue_certificate()
        self.create_cluster_secret()
        for user in TOKEN_RIGHTS:
            await self.create_token(user)
            self.hand_out_token(user)
        self.start(*self.nodes)
        await self.wait_healthy()

    def flags(self, node: Node) -> list[str]:
        """Return the arguments that the three services share."""
        return [
            f"--id={node.id}",
            f"--data_dir={node.data_dir}",
            "--cluster_secret_file=cluster.secret",
            "--tokens_file=tokens.json",
            "--tls_cert=node.crt",
            "--tls_key=node.key",
            f"--tls_ca={self.trust_file.name}",
        ]

    def add_node(self) -> Node:
        """Add a node to the configuration without starting it."""
        node = self.create_node(f"node{next(self._node_numbers)}", ROOT)
        node.has_joined = True
        self.nodes.append(node)
        return node

    async def issue_certificate(self, days: int = 825) -> None:
        """Replace the nodes' certificate and key in place."""
        certificate, key = await self.authority.issue(self.machines.hosts, days)
        replace_file(self.directory / "node.key", key)
        replace_file(self.directory / "node.crt", certificate)

    def create_cluster_secret(self) -> None:
        """Write a new cluster secret, which a node reads when it starts."""
        self.cluster_secret = self.workspace.add_secret("a cluster secret", secrets.token_hex())
        replace_file(self.directory / "cluster.secret", self.cluster_secret)

    async def create_token(self, user: str) -> None:
        """Add a token with a new name to the nodes' file."""
        name = f"{user}-{secrets.token_hex(3)}"
        token = await self.run(f"{self.command} token create {name} --right {TOKEN_RIGHTS[user]}")
        self.tokens[user] = name, self.workspace.add_secret(f"the token {name}", token)

    def hand_out_token(self, user: str) -> None:
        """Make a user send its newest token."""
        _, token = self.tokens[user]
        if user == "ops":
            self.admin_token = token
        elif user == "shop":
            replace_file(self.workspace.shop / f"{self.name}.token", token)
        else:
            replace_file(self.directory / "prometheus.token", token)
