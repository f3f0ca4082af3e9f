"""The `token` commands: create, list, revoke and bootstrap."""

from __future__ import annotations

import hashlib
import secrets
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec

from secure_store.cli.common import TOKEN_VARIABLE, echo, expand_path
from secure_store.cli.parsing import Group
from secure_store.cli.remote import ConnectionOptions, connection_options, run_admin_request
from secure_store.client import NewToken, SecureClient
from secure_store.config import ConfigError
from secure_store.core.policy import PolicyError, check_role_name
from secure_store.storage.static_access import StaticToken, read_tokens_file
from secure_store.vendor.nodekit.system.files import unlink, write_durably, write_private

_UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}

token_group = Group(
    "token",
    help="Create, list and revoke tokens.",
    examples=[
        f"export {TOKEN_VARIABLE}=...   # an admin token",
        "main.py token list",
        "main.py token create --role billing --ttl 12h --name ci",
        "main.py token revoke 1f3a9c0d5e7b2468",
        "main.py token bootstrap tokens.json --role admin",
    ],
)


def _parse_duration_ms(text: str) -> int:
    number = text.rstrip("msdh")
    unit = text[len(number) :]
    if not (number.isascii() and number.isdigit() and int(number) and unit in _UNITS_MS):
        raise ValueError(f"expected a duration such as 90s, 15m, 12h or 30d, got {text!r}")
    return int(number) * _UNITS_MS[unit]


@token_group.command(
    "create",
    examples=[
        "main.py token create --role user",
        "main.py token create --role billing --ttl 90m --uses 10 --out ci.token",
    ],
)
@click.option("--role", "roles", multiple=True, required=True, help="A role. Can be repeated.")
@click.option(
    "--ttl",
    "ttl_ms",
    type=_parse_duration_ms,
    metavar="DURATION",
    help="Lifetime, such as 90s, 15m, 12h or 30d. Default: until the parent token expires.",
)
@click.option("--uses", type=int, help="Maximum number of uses. Default: unlimited.")
@click.option("--name", default="", help="Name to show in `token list`.")
@click.option("--out", metavar="FILE", help="Write the token to this new file (mode 0600).")
@connection_options()
def create_token(
    connection: ConnectionOptions,
    roles: tuple[str, ...],
    ttl_ms: int | None,
    uses: int | None,
    name: str,
    out: str | None,
) -> int:
    """Create a token.

    The token is printed, or written to --out. It cannot be retrieved later.
    """
    # Create the file first, so that a bad path fails before a token exists.
    path = None if out is None else _create_private_file(out)

    async def create(client: SecureClient) -> NewToken:
        token = await client.create_token(roles, ttl_ms=ttl_ms, uses=uses, name=name)
        try:
            if path is not None:
                write_durably(path, token.token.encode() + b"\n", is_secret=True)
            else:
                echo(msgspec.json.encode(token).decode())
                sys.stdout.flush()
        except OSError as e:  # The user never received the token, so it must not remain valid.
            await client.revoke_token(token.accessor)
            raise ConfigError(f"cannot write the token, so it was revoked: {e}") from None
        return token

    token = None
    try:
        token = run_admin_request(connection, create)
    finally:
        if token is None and path is not None:
            unlink(path)
    if path is not None:
        echo(f"wrote {path}; accessor {token.accessor}; expires {_format_expiry(token.expires_ms)}")
    return 0


@token_group.command("list", examples=["main.py token list", "main.py token list --json"])
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@connection_options()
def list_tokens(connection: ConnectionOptions, as_json: bool) -> int:
    """List tokens by accessor, without their secrets."""
    tokens = run_admin_request(connection, lambda client: client.tokens())
    if as_json:
        for token in tokens:
            echo(msgspec.json.encode(token).decode())
        return 0
    rows = [("ACCESSOR", "ROLES", "EXPIRES", "USES LEFT", "PARENT", "NAME")]
    rows += [
        (
            token["accessor"],
            ",".join(token["roles"]),
            _format_expiry(token["expires_ms"]),
            "" if token["uses_left"] is None else str(token["uses_left"]),
            token["parent"] or "",
            token["name"],
        )
        for token in tokens
    ]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        echo("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())
    return 0


@token_group.command(
    "revoke", examples=["main.py token revoke 1f3a9c0d5e7b2468", "main.py token revoke file:ops"]
)
@click.argument("accessor")
@connection_options()
def revoke_token(connection: ConnectionOptions, accessor: str) -> int:
    """Revoke a token and all of its descendants.

    If ACCESSOR names a static token, such as file:ops or demo:admin, only its descendants are
    revoked.

    Exit code 0 means that both nodes have applied the revocation. Exit code 3 means that the
    replica is unreachable and will apply it when it reconnects.
    """
    result = run_admin_request(connection, lambda client: client.revoke_token(accessor))
    if result.degraded:
        echo(f"revoked {accessor} on the primary only: the replica is unreachable")
        return 3
    echo(f"revoked {accessor}")
    return 0


@token_group.command(
    "bootstrap",
    examples=["main.py token bootstrap tokens.json --role admin --name ops > ops.token"],
)
@click.argument("file")
@click.option(
    "--role",
    "roles",
    multiple=True,
    default=("admin",),
    help="A role. Can be repeated. Default: admin.",
)
@click.option("--name", default="admin", help="Name of the token in the audit log. Default: admin.")
def bootstrap_token(file: str, roles: tuple[str, ...], name: str) -> int:
    """Create a static token without contacting a node.

    This command generates a random token, adds its SHA-256 hash to FILE and prints the token once.
    FILE is created if it does not exist. Pass it to the nodes with --tokens_file.
    """
    path = expand_path(file)
    try:
        for role in roles:
            check_role_name(role)
    except PolicyError as e:
        raise ConfigError(f"--role: {e}") from None
    entries = read_tokens_file(path) if path.exists() else []
    if not name.isprintable() or any(entry.name == name for entry in entries):
        raise ConfigError(f"--name: {name!r} is not printable or is already used in {path}")

    token = "sst_" + secrets.token_urlsafe(32)
    entries.append(StaticToken(name, roles, hashlib.sha256(token.encode()).hexdigest()))
    content = _encode_tokens_file(entries)
    previous_content = path.read_bytes() if path.exists() else None
    try:
        if previous_content is None:
            write_private(path, content)
        else:
            write_durably(path, content, is_secret=True)
    except OSError as e:
        raise ConfigError(f"{path}: {e.strerror or e}") from None

    try:
        echo(token)
        sys.stdout.flush()
    except OSError as e:  # The user never received the token, so remove it from the file.
        if previous_content is None:
            unlink(path)
        else:
            write_durably(path, previous_content, is_secret=True)
        raise ConfigError(f"cannot print the token, so {path} was left unchanged: {e}") from None
    return 0


def _encode_tokens_file(entries: Sequence[StaticToken]) -> bytes:
    rows = [
        {
            "name": entry.name,
            "roles": entry.roles,
            **({"token": entry.token} if entry.token else {"sha256": entry.sha256}),
        }
        for entry in entries
    ]
    return msgspec.json.format(msgspec.json.encode(rows)) + b"\n"


def _create_private_file(name: str) -> Path:
    """Create an empty file with mode 0600. Fail if it already exists."""
    path = expand_path(name)
    try:
        write_private(path, b"")
    except FileExistsError:
        raise ConfigError(f"--out: {name} already exists and will not be overwritten") from None
    except OSError as e:
        raise ConfigError(f"--out: {name}: {e.strerror or e}") from None
    return path


def _format_expiry(expires_ms: int | None) -> str:
    if expires_ms is None:
        return "never"
    return datetime.fromtimestamp(expires_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
