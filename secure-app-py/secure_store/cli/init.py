"""The `init` command, which prepares the files for a new pair and prints how to start it."""

from __future__ import annotations

import hashlib
import secrets
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import click
import msgspec

from secure_store.cli.common import TOKEN_VARIABLE, echo, expand_path
from secure_store.cli.parsing import Command
from secure_store.cli.remote import CERT_VARIABLE, URL_VARIABLE
from secure_store.config import Address, ConfigError
from secure_store.core.tokens import TOKEN_PREFIX
from secure_store.storage.data_dir import SERVICE, WITNESS_MEMBER
from secure_store.storage.keyring import make_master_key
from secure_store.transport.tls import make_certificate
from secure_store.vendor.nodekit.config.addresses import parse_advertised_address
from secure_store.vendor.nodekit.lifecycle.record import prepare_directory
from secure_store.vendor.nodekit.system import files, process

DEFAULT_PORT = 8000
WITNESS = "witness"
NODE_NAMES = ("a", "b")


@dataclass(frozen=True)
class Layout:
    """The addresses of a new pair. Each process's name is also the name of its directory."""

    addresses: dict[str, Address]
    aliases: tuple[str, ...]  # Further host names for both nodes' certificates.
    relay: Address | None = None  # Where the witness relays clients to the primary.

    def url(self, name: str) -> str:
        """Return the URL at which the others reach a process."""
        return f"https://{self.addresses[name]}"

    def arguments(self, name: str) -> list[str]:
        """Return the arguments that start a process from inside its directory."""
        listen = f"--addr={_listen_address(self.addresses[name])}"
        identity = ["--cert=node.crt", "--key=node.key"]
        if name == WITNESS:
            return [WITNESS, listen, *identity, "--peer_cert=nodes.crt", *self._relay_arguments()]
        arguments = [
            *([] if _is_script() else ["serve"]),
            f"--id={name}",
            listen,
            f"--advertise_url={self.url(name)}",
            f"--replica={self.url('b')}" if name == "a" else f"--primary={self.url('a')}",
            *identity,
            "--peer_cert=peer.crt",
            "--master_key_file=master.key",
            "--tokens_file=tokens.json",
        ]
        if WITNESS in self.addresses:
            arguments += [f"--witness={self.url(WITNESS)}", "--witness_cert=witness.crt"]
        return arguments

    def _relay_arguments(self) -> list[str]:
        if self.relay is None:
            return []
        nodes = (f"--node={name}={self.url(name)}" for name in NODE_NAMES)
        return [f"--relay_addr={_listen_address(self.relay)}", *nodes]

    def start_command(self, name: str) -> str:
        """Return the shell command that starts a process from inside its directory."""
        script = Path(__file__).resolve().parents[2] / "main.py"
        program = ["python", str(script)] if _is_script() else ["secure-store"]
        return _join([*program, *self.arguments(name)])


@click.command(
    "init",
    cls=Command,
    examples=[
        "main.py init store-a store-b --witness store-c",
        "main.py init store-a store-b --witness store-c --relay_port 8200",
        "main.py init 10.0.0.1:8200 10.0.0.2:8200 --out production",
    ],
)
@click.argument("primary")
@click.argument("replica")
@click.option("--witness", metavar="HOST", help="A third host, which enables automatic failover.")
@click.option(
    "--relay_port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="A port of the witness that always leads to the primary, for programs that accept only "
    "one address, such as Terraform.",
)
@click.option(
    "--alias",
    "aliases",
    multiple=True,
    metavar="HOST",
    help="A name that leads to either node, such as a load balancer's. Can be repeated.",
)
@click.option(
    "--out", default="setup", metavar="DIR", help="The directory to create. Default: setup."
)
def init_command(
    primary: str,
    replica: str,
    witness: str | None,
    relay_port: int | None,
    aliases: tuple[str, ...],
    out: str,
) -> int:
    """Prepare a new pair for the hosts PRIMARY and REPLICA.

    Give each host as the name or IP address that clients and the other hosts use, with an optional
    port (default: 8000). This command writes one directory for each host and one for clients, with
    all keys, certificates and the first token. It then prints the commands that start the pair.
    """
    hosts = {"a": primary, "b": replica} | ({} if witness is None else {WITNESS: witness})
    addresses = {name: _parse_host(text) for name, text in hosts.items()}
    if len(set(addresses.values())) < len(hosts):
        raise ConfigError(
            "two hosts have the same address: use other hosts, or add different ports"
        )
    alias_hosts = tuple(_parse_host(alias).host for alias in aliases)
    if relay_port is None:
        layout = Layout(addresses, alias_hosts)
    else:
        relay = _relay_address(addresses, relay_port)
        layout = Layout(addresses, (*alias_hosts, relay.host), relay)
    directory = expand_path(out)
    instructions = _format_instructions(layout, directory)
    try:
        _create_directory(directory, layout, instructions)
    except OSError as e:
        raise ConfigError(f"--out: {directory}: {e.strerror or e}") from None
    echo(instructions)
    return 0


def _parse_host(text: str) -> Address:
    """Parse `host`, `host:port` or an `https://` URL, or raise `ConfigError`."""
    host = text.strip().removeprefix("https://").removesuffix("/")
    if host.count(":") > 1 and not host.startswith("["):
        host = f"[{host}]"  # An IPv6 address without a port.
    if host.endswith("]") or ":" not in host:
        host += f":{DEFAULT_PORT}"
    try:
        return parse_advertised_address(host)
    except ValueError as e:
        raise ConfigError(f"invalid host {text!r}: {e}") from None


def _relay_address(addresses: dict[str, Address], port: int) -> Address:
    """Return the address of the witness's relay, or raise `ConfigError`."""
    if WITNESS not in addresses:
        raise ConfigError("--relay_port requires --witness")
    relay = Address(addresses[WITNESS].host, port)
    if relay in addresses.values():
        raise ConfigError(f"--relay_port: {relay} is already in use: choose another port")
    return relay


def _listen_address(address: Address) -> Address:
    """Return the address to listen on. A public name may not belong to any local interface."""
    if address.is_loopback:
        return address
    return Address("::" if ":" in address.host else "0.0.0.0", address.port)  # noqa: S104 - a server for other hosts


def _is_script() -> bool:
    """Return whether the user runs `main.py` rather than the installed command."""
    return process.program.endswith(".py")


def _join(arguments: Sequence[str]) -> str:
    return subprocess.list2cmdline(arguments) if sys.platform == "win32" else shlex.join(arguments)


# Files


def _create_directory(directory: Path, layout: Layout, instructions: str) -> None:
    """Fill `directory`. The files are staged first, so that a failure leaves no partial setup."""
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise ConfigError(f"--out: {directory} already exists and will not be overwritten")
    directory = directory.resolve()
    directory.parent.mkdir(parents=True, exist_ok=True)
    staging = Path(tempfile.mkdtemp(prefix=".init-", dir=directory.parent))
    try:
        _write_files(staging, layout)
        (staging / "README.txt").write_text(instructions + "\n", encoding="utf-8")
        files.create_private_directory(directory)
        for path in staging.iterdir():
            files.replace(path, directory / path.name)
    finally:
        shutil.rmtree(staging)


def _write_files(root: Path, layout: Layout) -> None:
    certificates = {}
    for name, address in layout.addresses.items():
        files.create_private_directory(root / name)
        member = WITNESS_MEMBER if name == WITNESS else name
        prepare_directory(root / name / "data" / name, SERVICE, member)
        hosts = (address.host, *(() if name == WITNESS else layout.aliases))
        make_certificate(root / name / "node.crt", root / name / "node.key", hosts)
        certificates[name] = (root / name / "node.crt").read_bytes()
        start_command = layout.start_command(name)
        (root / name / "README.txt").write_text(
            f"Run this command in this directory on {address.host}:\n\n{start_command}\n",
            encoding="utf-8",
        )

    token = TOKEN_PREFIX + secrets.token_urlsafe(32)
    entry = {
        "name": "ops",
        "roles": ["admin"],
        "sha256": hashlib.sha256(token.encode()).hexdigest(),
    }
    tokens_file = msgspec.json.format(msgspec.json.encode([entry])) + b"\n"
    for name, peer in (NODE_NAMES, NODE_NAMES[::-1]):
        make_master_key(root / name / "master.key")
        files.write_private(root / name / "tokens.json", tokens_file)
        (root / name / "peer.crt").write_bytes(certificates[peer])
        if WITNESS in certificates:
            (root / name / "witness.crt").write_bytes(certificates[WITNESS])

    files.create_private_directory(root / "client")
    files.write_private(root / "client" / "ops.token", token.encode() + b"\n")
    bundle = certificates["a"] + certificates["b"]
    (root / "client" / "nodes.crt").write_bytes(bundle)
    if WITNESS in certificates:
        (root / WITNESS / "nodes.crt").write_bytes(bundle)


# Instructions


def _format_instructions(layout: Layout, directory: Path) -> str:
    lines = ["1. Move each directory to its host, and run the command inside that directory:"]
    for name in sorted(layout.addresses, key=lambda name: name != WITNESS):
        lines += [
            "",
            f"   {directory / name} on {layout.addresses[name].host}:",
            f"   {layout.start_command(name)}",
        ]
    client = directory.resolve() / "client"
    lines += ["", "2. Configure a client:", "", *_format_client_variables(layout, client)]
    if layout.relay is not None:
        lines += ["", f"   Give Terraform and Vault's clients the address https://{layout.relay}."]
    lines += [
        "",
        "3. Keep a copy of both master.key files in a safe place. The data cannot be read without",
        "   them. Do not leave the hosts' directories on this machine.",
        "",
        "4. In production, move each data/ directory onto its volume, and add the flag",
        "   --require_prepared_dir. A process then refuses to start if its volume is missing.",
    ]
    if WITNESS not in layout.addresses:
        lines += ["", "This pair has no witness, so you must promote the replica yourself."]
    return "\n".join(lines)


def _format_client_variables(layout: Layout, client: Path) -> list[str]:
    """Return commands that set the client's variables. They do not contain the token itself."""
    urls = ",".join(map(layout.url, NODE_NAMES))
    if sys.platform == "win32":
        folder = str(client).replace("'", "''")
        return [
            f"   $env:{URL_VARIABLE} = '{urls}'",
            f"   $env:{CERT_VARIABLE} = '{folder}\\nodes.crt'",
            f"   $env:{TOKEN_VARIABLE} = Get-Content '{folder}\\ops.token'",
        ]
    return [
        f"   export {URL_VARIABLE}={shlex.quote(urls)}",
        f"   export {CERT_VARIABLE}={shlex.quote(str(client / 'nodes.crt'))}",
        f"   export {TOKEN_VARIABLE}=$(cat {shlex.quote(str(client / 'ops.token'))})",
    ]
