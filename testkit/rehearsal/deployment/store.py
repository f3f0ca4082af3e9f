"""The secure store's pair and its witness."""

import json
from pathlib import Path
from typing import Final

from testkit.cluster import until
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.service import POLL_S, Service
from testkit.rehearsal.deployment.workspace import Workspace, replace_file

# The tokens are so short-lived that the application logs in many times during a run.
PUT_APPROLE: Final = "secure-store approle put shop --role shop --token_ttl 45s"


class StoreService(Service):
    """The secure store.

    Attributes:
        witness: The witness.
        uses_witness: Whether nodes start with `--witness`.
        relay_address: The witness's `--relay_addr`, or None while it has no relay.
        configured_primary: The node that starts with `--replica`. A failover does not change it.
        secret_id: The application's current credentials, as `approle secret-id` prints them.
        revoked_secret_ids: The earlier credentials, with which no login may succeed.
        monitoring_token: Prometheus's current token, as `token create` prints it.
        audit_files: The `--audit_file` of each node whose audit log has been moved.
    """

    name = "secure"

    def __init__(self, workspace: Workspace) -> None:
        super().__init__(workspace)
        self.nodes = [self.create_node(name, workspace.previous_release) for name in "ab"]
        self.witness = self.create_node("witness", workspace.previous_release)
        self.uses_witness = True
        self.relay_address: str | None = None
        self.configured_primary = self.nodes[0]
        self.trust_file = self.directory / "setup/client/nodes.crt"
        self.secret_id: dict[str, str] = {}
        self.revoked_secret_ids: list[dict[str, str]] = []
        self.monitoring_token: dict[str, str] = {}
        self.audit_files: dict[Node, Path] = {}

    @property
    def all_nodes(self) -> list[Node]:
        """The pair and the witness."""
        return [*self.nodes, self.witness]

    @property
    def aliases(self) -> list[str]:
        """The names in a node's certificate: the proxy, and every machine that it can move to."""
        return ["localhost", *self.machines.hosts]

    def client_environment(self) -> dict[str, str]:
        """Return the variables that `init` prints, except for the token."""
        urls = ",".join(node.url for node in self.nodes)
        return {"SECURE_STORE_URL": urls, "SECURE_STORE_CERT": str(self.trust_file)}

    async def install(self) -> None:
        """Run `init`, start the nodes, and create the credentials of the clients."""
        a, b, witness = (node.address() for node in self.all_nodes)
        aliases = " ".join(f"--alias {alias}" for alias in self.aliases)
        await self.run(f"secure-store init {a} {b} --witness {witness} {aliases}")
        token = (self.directory / "setup/client/ops.token").read_text()
        self.admin_token = self.workspace.add_secret("the static token ops", token)
        self.register_keys()
        self.start(*self.all_nodes)
        await self.wait_healthy()
        rules = [{"pattern": "shop/*", "verbs": ["read", "write"]}]
        await self.run("secure-store policy put shop -", stdin=json.dumps(rules))
        await self.run(PUT_APPROLE)
        await self.issue_secret_id()
        await self.issue_monitoring_token()

    def register_keys(self) -> None:
        """Register the current private keys and master keys as secrets."""
        for node in self.all_nodes:
            self.workspace.add_private_key(self.working_directory(node) / "node.key")
        for node in self.nodes:
            key = (self.working_directory(node) / "master.key").read_text()
            self.workspace.add_secret("a master key", key)

    async def issue_secret_id(self) -> None:
        """Give the application a new secret ID."""
        output = await self.run("secure-store approle secret-id shop")
        self.secret_id = json.loads(output)
        self.workspace.add_secret("a secret ID", self.secret_id["secret_id"])
        replace_file(self.workspace.shop / "shop.secret", output)

    async def issue_monitoring_token(self) -> None:
        """Give Prometheus a new token."""
        output = await self.run("secure-store token create --role user --name prometheus --ttl 30d")
        self.monitoring_token = json.loads(output)
        token = self.workspace.add_secret("an issued token", self.monitoring_token["token"])
        replace_file(self.directory / "prometheus.token", token)

    async def set_secret(self, key: str, value: object) -> None:
        """Store one of the application's settings."""
        await self.run(f"secure-store set {key} --json", stdin=json.dumps(value))

    def flags(self, node: Node) -> list[str]:
        """Return the arguments that `init` prints, with the current addresses."""
        flags = [f"--addr={node.address()}", f"--data_dir={node.data_dir}"]
        flags += ["--cert=node.crt", "--key=node.key"]
        if node is self.witness:
            if self.relay_address:
                flags.append(f"--relay_addr={self.relay_address}")
                flags += [f"--node={member.id}={member.url}" for member in self.nodes]
            return ["witness", *flags, "--peer_cert=nodes.crt"]
        peer_role = "replica" if node is self.configured_primary else "primary"
        if self.uses_witness:
            flags += [f"--witness={self.witness.url}", "--witness_cert=witness.crt"]
        else:  # The next restart would otherwise pause the writes.
            flags.append("--replication=available")
        if node in self.audit_files:
            flags.append(f"--audit_file={self.audit_files[node]}")
        return [
            *flags,
            f"--id={node.id}",
            f"--advertise_url={node.url}",
            f"--{peer_role}={self.others(node)[0].url}",
            "--peer_cert=peer.crt",
            "--master_key_file=master.key",
            "--tokens_file=tokens.json",
        ]

    async def find_missing_redundancy(self) -> str | None:
        """Report a replica that is not in step, or a pair that cannot fail over."""
        for node in self.nodes:
            status = await self.get(node, "/status")
            can_fail_over = (status.get("witness") or {}).get("failover_ready", False)
            if (
                status.get("link") not in ("live", "following")
                or can_fail_over != self.uses_witness
            ):
                return f"{node.id} reports {status}"
        return None

    async def main_node(self) -> Node:
        """Return the primary, once its replica is in step."""

        async def find_primary() -> Node | None:
            for node in self.nodes:
                if (await self.get(node, "/status")).get("link") == "live":
                    return node
            return None

        return await until(find_primary, "a primary whose replica is in step", poll_s=POLL_S)

    async def roles(self) -> tuple[Node, Node]:
        """Return the primary and the replica."""
        primary = await self.main_node()
        return primary, self.others(primary)[0]
