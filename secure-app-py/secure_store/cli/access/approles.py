"""The `approle` commands."""

from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import click
import msgspec

from secure_store.cli.access.credentials import (
    deliver,
    duration_option,
    out_option,
    parse_role_name,
    print_json,
    report_file,
    report_revocation,
    warn_about_roles,
)
from secure_store.cli.common import format_time, warn
from secure_store.cli.parsing import Group
from secure_store.cli.remote import ConnectionOptions, connection_options, run_admin_request
from secure_store.client import NotFound, SecureClient
from secure_store.vendor.nodekit.cli import terminal
from secure_store.vendor.nodekit.cli.terminal import echo
from secure_store.vendor.nodekit.system import process

_name_argument = click.argument("name", type=parse_role_name)

approle_group = Group(
    "approle",
    help="Manage AppRoles, with which machines log in.",
    examples=[
        "main.py approle put web --role billing --token_ttl 1h",
        "main.py approle secret-id web --out web.secret",
        "main.py login --secret_id_file web.secret",
    ],
)


@approle_group.command("put", examples=["main.py approle put web --role billing --token_ttl 1h"])
@_name_argument
@click.option(
    "--role", "roles", multiple=True, required=True, help="A role of its tokens. Can be repeated."
)
@duration_option("token_ttl", "Lifetime of a token after a login or a renewal. Default: 1h.")
@duration_option("token_max_ttl", "Longest total lifetime of a token. Default: 32d.")
@duration_option(
    "token_period",
    "Give tokens this lifetime, and allow renewals without limit. This replaces both --token_ttl "
    "and --token_max_ttl.",
)
@click.option("--token_uses", type=int, help="Requests per token. Default: unlimited.")
@duration_option("secret_id_ttl", "Lifetime of a secret ID. Default: unlimited.")
@click.option("--secret_id_uses", type=int, help="Logins per secret ID. Default: unlimited.")
@connection_options()
def put_approle(
    connection: ConnectionOptions, name: str, roles: tuple[str, ...], **settings: Any
) -> None:
    """Create an AppRole or replace its settings, and print it as JSON.

    An existing AppRole keeps its role ID and its secret IDs. A setting that is not given returns to
    its default.

    Your token needs `admin` on approles/NAME, and every permission that the AppRole's roles grant.

    An AppRole may have 60,000 valid tokens, including their children. From 80% of that limit,
    /readyz has a warning, and the log names the AppRole once per hour. At the limit, the oldest of
    Vault's batch tokens is revoked to make room, if it is at least an hour old. Otherwise a login
    gets 507. To recover, lower --token_ttl and run `token revoke approle:NAME`.
    """

    async def replace(client: SecureClient) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
        try:
            previous = await client.approle(name)
        except NotFound:
            previous = {}
        return previous, await client.put_approle(name, roles, **settings)

    previous, approle = run_admin_request(connection, replace)
    for option, value in settings.items():
        field = option if option in approle else f"{option}_ms"
        if value is None and previous.get(field, approle[field]) != approle[field]:
            warn(
                f"{process.program}: warning: --{option} was not given, so {field} has changed "
                f"from {previous[field]} to its default"
            )
    warn_about_roles(approle["undefined_roles"])
    print_json(approle)


@approle_group.command("get", examples=["main.py approle get web"])
@_name_argument
@connection_options()
def get_approle(connection: ConnectionOptions, name: str) -> None:
    """Print an AppRole's role ID and settings as JSON."""
    print_json(run_admin_request(connection, lambda client: client.approle(name)))


@approle_group.command("list", examples=["main.py approle list"])
@connection_options()
def list_approles(connection: ConnectionOptions) -> None:
    """List the names of the AppRoles."""
    for name in run_admin_request(connection, lambda client: client.approles()):
        echo(name)


@approle_group.command("delete", examples=["main.py approle delete web"])
@_name_argument
@connection_options()
def delete_approle(connection: ConnectionOptions, name: str) -> int:
    """Remove an AppRole and its secret IDs, and revoke its tokens.

    Exit code 3 means that the replica is unreachable and will apply this when it reconnects.
    """
    result = run_admin_request(connection, lambda client: client.delete_approle(name))
    return report_revocation(f"deleted {name}", result)


@approle_group.command(
    "secret-id", examples=["main.py approle secret-id web --uses 1 --ttl 10m --out web.secret"]
)
@_name_argument
@duration_option("ttl", "Lifetime. Default: the AppRole's setting.")
@click.option("--uses", type=int, help="Maximum number of logins. Default: the AppRole's setting.")
@out_option("credentials")
@connection_options()
def create_secret_id(
    connection: ConnectionOptions,
    name: str,
    ttl: timedelta | None,
    uses: int | None,
    out: str | None,
) -> None:
    """Issue a secret ID, and print it with the role ID as JSON.

    `login --secret_id_file` reads this output. The secret ID cannot be retrieved later.
    """
    secret_id = deliver(
        connection,
        out,
        create=lambda client: client.create_secret_id(name, ttl=ttl, uses=uses),
        render=lambda created: msgspec.json.encode(created).decode(),
        revoke=lambda client, created: client.destroy_secret_id(name, created.accessor),
    )
    report_file(out, secret_id.accessor, secret_id.expires_ms)


@approle_group.command("list-secret-ids", examples=["main.py approle list-secret-ids web"])
@_name_argument
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@connection_options()
def list_secret_ids(connection: ConnectionOptions, name: str, as_json: bool) -> None:
    """List an AppRole's secret IDs by accessor, without their secrets."""
    rows = run_admin_request(connection, lambda client: client.secret_ids(name))
    if not as_json:
        rows = [
            {
                **row,
                "created": format_time(row["created_ms"]),
                "expires": format_time(row["expires_ms"]),
            }
            for row in rows
        ]
    terminal.print_table(("accessor", "created", "expires", "uses_left"), rows, always_json=as_json)


@approle_group.command(
    "destroy-secret-id",
    examples=["main.py approle destroy-secret-id web 7c1f0b52-3d0e-4c53-a5a4-2f3e6d1b9a80"],
)
@_name_argument
@click.argument("accessor")
@connection_options()
def destroy_secret_id(connection: ConnectionOptions, name: str, accessor: str) -> int:
    """Remove a secret ID. The tokens from its logins remain valid."""
    result = run_admin_request(connection, lambda client: client.destroy_secret_id(name, accessor))
    return report_revocation(f"destroyed {accessor}", result)
