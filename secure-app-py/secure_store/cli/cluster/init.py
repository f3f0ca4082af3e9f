"""The `init` command, which prepares the files for a new pair and prints how to start it.

The generated commands omit `--require_prepared_dir`, so that deleting the directories still gives a
new pair.
"""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

import click

from secure_store.cli.cluster.quorums import WITNESS
from secure_store.cli.common import expand_path
from secure_store.cli.parsing import Command
from secure_store.cli.remote import CERT_VARIABLE, URL_VARIABLE
from secure_store.config import ENV_PREFIX, WITNESS_ENV_PREFIX, Address, ConfigError
from secure_store.core.access.tokens import TOKEN_PREFIX
from secure_store.storage.data_dir import SERVICE, WITNESS_MEMBER
from secure_store.storage.keyring import make_master_key
from secure_store.storage.static_access import StaticToken, encode_tokens_file
from secure_store.transport.tls import make_certificate
from secure_store.vendor.nodekit.cli.terminal import echo
from secure_store.vendor.nodekit.deployment.init_command import init_options
from secure_store.vendor.nodekit.deployment.instructions import TOKEN_FILE, format_instructions
from secure_store.vendor.nodekit.deployment.plan import (
    NodePlan,
    Setting,
    listen_address,
    parse_host,
    parse_hosts,
)
from secure_store.vendor.nodekit.deployment.setup_directory import creating_setup
from secure_store.vendor.nodekit.deployment.units import Unit
from secure_store.vendor.nodekit.lifecycle.record import prepare_directory
from secure_store.vendor.nodekit.system import files, process

COMMAND = "secure-store"
NODE_NAMES = ("a", "b")
_IDENTITY = {"cert": PurePosixPath("node.crt"), "key": PurePosixPath("node.key")}


@dataclass(frozen=True)
class Layout:
    """The addresses of a new pair. Each process's name is also the name of its directory."""

    addresses: dict[str, Address]
    aliases: tuple[str, ...]  # Further host names for both nodes' certificates.
    relay: Address | None = None  # Where the witness relays clients to the primary.

    def url(self, name: str) -> str:
        """Return the URL at which the others reach a process."""
        return f"https://{self.addresses[name]}"

    def plan(self, name: str) -> NodePlan:
        """Return the settings of a process."""
        is_script = process.program.endswith(".py")  # The user runs main.py, not the command.
        script = Path(__file__).resolve().parents[3] / "main.py"
        program = ["python", str(script)] if is_script else [COMMAND]
        if name == WITNESS:
            return NodePlan(
                name=name,
                address=self.addresses[name],
                unit=Unit(COMMAND, WITNESS),
                prefix=WITNESS_ENV_PREFIX,
                program=[*program, WITNESS],
                settings=self._witness_settings(),
            )
        return NodePlan(
            name=name,
            address=self.addresses[name],
            unit=Unit(COMMAND),
            prefix=ENV_PREFIX,
            program=[*program, *([] if is_script else ["serve"]), f"--id={name}"],
            settings=self._node_settings(name),
        )

    def _node_settings(self, name: str) -> dict[str, Setting]:
        peer_role, peer = ("replica", "b") if name == "a" else ("primary", "a")
        settings: dict[str, Setting] = {
            "advertise_url": self.url(name),
            peer_role: self.url(peer),
            **_IDENTITY,
            "peer_cert": PurePosixPath("peer.crt"),
            "master_key_file": PurePosixPath("master.key"),
            "tokens_file": PurePosixPath("tokens.json"),
        }
        if WITNESS in self.addresses:
            settings["witness"] = self.url(WITNESS)
            settings["witness_cert"] = PurePosixPath("witness.crt")
        return settings

    def _witness_settings(self) -> dict[str, Setting]:
        settings: dict[str, Setting] = {**_IDENTITY, "peer_cert": PurePosixPath("nodes.crt")}
        if self.relay is not None:
            settings["relay_addr"] = str(listen_address(self.relay))
            settings["node"] = tuple(f"{name}={self.url(name)}" for name in NODE_NAMES)
        return settings


@click.command(
    "init",
    cls=Command,
    examples=[
        "main.py init store-a store-b store-c",
        "main.py init store-a store-b store-c --relay_port 8200",
        "main.py init 10.0.0.1:8200 10.0.0.2:8200 10.0.0.3:8200 --out production",
    ],
)
@click.argument("primary")
@click.argument("replica")
@click.argument("third_host", metavar="[WITNESS]", required=False)
@click.option("--witness", metavar="HOST", help="Another way to give WITNESS.")
@click.option(
    "--relay_port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="A port of the witness that always leads to the primary, for programs that accept only "
    "one address, such as Terraform.",
)
@init_options
def init_command(
    primary: str,
    replica: str,
    third_host: str | None,
    witness: str | None,
    relay_port: int | None,
    aliases: tuple[str, ...],
    out: str,
) -> None:
    """Prepare a new pair for the hosts PRIMARY and REPLICA. WITNESS enables automatic failover.

    Give each host as the name or IP address that clients and the other hosts use, with an optional
    port (default: 8000). This command writes one directory for each host and one for clients, with
    all keys and certificates, the first token, environment files and systemd units. It then prints
    the commands that start the pair.
    """
    hosts = [host for host in (primary, replica, third_host, witness) if host is not None]
    if third_host is not None and witness is not None:
        raise ConfigError("give the witness either as the third host or with --witness")
    addresses = dict(zip((*NODE_NAMES, WITNESS), parse_hosts(hosts), strict=False))
    alias_hosts = tuple(parse_host(alias).host for alias in aliases)
    if relay_port is None:
        layout = Layout(addresses, alias_hosts)
    else:
        relay = _relay_address(addresses, relay_port)
        layout = Layout(addresses, (*alias_hosts, relay.host), relay)
    directory = expand_path(out)
    nodes = [layout.plan(name) for name in (WITNESS, *NODE_NAMES) if name in addresses]
    instructions = _format_instructions(layout, nodes, directory)
    with creating_setup(directory, nodes, instructions) as root:
        _write_files(root, layout)
    echo(instructions)


def _relay_address(addresses: dict[str, Address], port: int) -> Address:
    """Return the address of the witness's relay, or raise `ConfigError`."""
    if WITNESS not in addresses:
        raise ConfigError("--relay_port requires --witness")
    relay = Address(addresses[WITNESS].host, port)
    if relay in addresses.values():
        raise ConfigError(f"--relay_port: {relay} is already in use: choose another port")
    return relay


def _write_files(root: Path, layout: Layout) -> None:
    certificates = {}
    for name, address in layout.addresses.items():
        member = WITNESS_MEMBER if name == WITNESS else name
        prepare_directory(root / name / "data" / name, SERVICE, member)
        hosts = (address.host, *(() if name == WITNESS else layout.aliases))
        make_certificate(root / name / "node.crt", root / name / "node.key", hosts)
        certificates[name] = (root / name / "node.crt").read_bytes()

    token = TOKEN_PREFIX + secrets.token_urlsafe(32)
    tokens_file = encode_tokens_file([StaticToken.from_secret("ops", ("admin",), token)])
    for name, peer in (NODE_NAMES, NODE_NAMES[::-1]):
        make_master_key(root / name / "master.key")
        files.write_private(root / name / "tokens.json", tokens_file)
        (root / name / "peer.crt").write_bytes(certificates[peer])
        if WITNESS in certificates:
            (root / name / "witness.crt").write_bytes(certificates[WITNESS])

    files.write_private(root / TOKEN_FILE, token.encode() + b"\n")
    bundle = certificates["a"] + certificates["b"]
    (root / "client" / "nodes.crt").write_bytes(bundle)
    if WITNESS in certificates:
        (root / WITNESS / "nodes.crt").write_bytes(bundle)


def _format_instructions(layout: Layout, nodes: Sequence[NodePlan], directory: Path) -> str:
    variables = {
        URL_VARIABLE: ",".join(map(layout.url, NODE_NAMES)),
        CERT_VARIABLE: str(directory.resolve() / "client" / "nodes.crt"),
    }
    notes = [
        "Keep a copy of both master.key files in a safe place. The data cannot be read without "
        "them. Do not leave the hosts' directories on this machine."
    ]
    if layout.relay is not None:
        notes.append(f"Give Terraform and Vault's clients the address https://{layout.relay}.")
    if WITNESS not in layout.addresses:
        notes.append(
            "This pair has no witness, so it rejects writes while either node is down. To survive "
            "the loss of a node, name a third host."
        )
    return format_instructions(directory, nodes, variables, notes)
