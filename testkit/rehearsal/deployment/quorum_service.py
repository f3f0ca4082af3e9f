"""The TLS and token setup that the lock manager, the queue and the cache have in common."""

import itertools
import secrets
import shutil
from typing import Final

from testkit.fault_table.workloads import ROOT
from testkit.rehearsal.deployment.authority import Authority
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.service import Service
from testkit.rehearsal.deployment.workspace import Workspace, replace_file

TOKEN_RIGHTS: Final = {"ops": "admin", "shop": "write", "prometheus": "read"}


class QuorumService(Service):
    """A cluster of three nodes that is prepared with `init`.

    Attributes:
        authority: Issues the nodes' certificate.
        cluster_secret: The secret with which the nodes authenticate each other.
        tokens: The name and the value of the newest token of each user in `TOKEN_RIGHTS`.
    """

    def __init__(self, workspace: Workspace) -> None:
        super().__init__(workspace)
        self.authority = Authority(workspace, self.directory / "setup/authority")
        self.cluster_secret = ""
        self.tokens: dict[str, tuple[str, str]] = {}
        self._node_numbers = itertools.count(4)
        self.nodes = [self.create_node(f"node{n}", workspace.previous_release) for n in (1, 2, 3)]

    async def install(self) -> None:
        """Run `init`, create the tokens of the clients, and start the nodes."""
        hosts = " ".join(node.address() for node in self.nodes)
        aliases = " ".join(f"--alias {host}" for host in self.machines.hosts)  # Nodes can move.
        await self.run(f"{self.command} init {hosts} {aliases}")
        first_directory = self.working_directory(self.nodes[0])
        # The nodes share these two files, which saves copying each change to every machine.
        shutil.copy(first_directory / "ca.crt", self.trust_file)
        shutil.copy(first_directory / "tokens.json", self.directory)
        for node in self.nodes:
            self.workspace.add_private_key(self.working_directory(node) / "node.key")
        secret = (first_directory / "cluster.secret").read_text()
        self.cluster_secret = self.workspace.add_secret("a cluster secret", secret)
        token = (self.directory / "setup/client/ops.token").read_text()
        self.tokens["ops"] = "ops", self.workspace.add_secret("the token ops", token)
        await self.create_client_credentials()
        for user in TOKEN_RIGHTS:
            self.hand_out_token(user)
        self.start(*self.nodes)
        await self.wait_healthy()

    async def create_client_credentials(self) -> None:
        """Add the credentials of the application and Prometheus to the nodes' file."""
        await self.create_token("shop")
        await self.create_token("prometheus")

    def flags(self, node: Node) -> list[str]:
        """Return the arguments that the three services share."""
        return [
            f"--id={node.id}",
            f"--data_dir={node.data_dir}",
            "--cluster_secret_file=cluster.secret",
            f"--tokens_file={self.directory / 'tokens.json'}",
            "--tls_cert=node.crt",
            "--tls_key=node.key",
            f"--tls_ca={self.trust_file}",
        ]

    def add_node(self) -> Node:
        """Add a node to the configuration without starting it."""
        node = self.create_node(f"node{next(self._node_numbers)}", ROOT)
        node.has_joined = True
        shutil.copytree(self.working_directory(self.nodes[0]), self.working_directory(node))
        self.nodes.append(node)
        return node

    async def issue_certificate(self, days: int = 825) -> None:
        """Replace the nodes' certificate and key in place."""
        certificate, key = await self.authority.issue(self.machines.hosts, days)
        for node in self.nodes:
            replace_file(self.working_directory(node) / "node.key", key)
            replace_file(self.working_directory(node) / "node.crt", certificate)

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
