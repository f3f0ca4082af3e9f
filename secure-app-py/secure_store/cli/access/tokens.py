"""The `token` commands: create, list, renew, revoke, adopt and bootstrap."""

import secrets
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from datetime import timedelta
from operator import attrgetter

import click
import msgspec

from secure_store.cli.access.credentials import (
    deliver,
    duration_option,
    out_option,
    parse_role_name,
    report_file,
    report_revocation,
    warn_about_roles,
)
from secure_store.cli.common import TOKEN_VARIABLE, expand_path, format_time, warn
from secure_store.cli.parsing import Group, option_group
from secure_store.cli.remote import ConnectionOptions, connection_options, run_admin_request
from secure_store.client import NewToken, SecureClient, Written
from secure_store.core.access.tokens import TOKEN_PREFIX, is_static
from secure_store.vendor.nodekit.cli import terminal
from secure_store.vendor.nodekit.cli.terminal import echo
from secure_store.vendor.nodekit.config.errors import ConfigError
from secure_store.vendor.nodekit.system import process
from secure_store.vendor.nodekit.system.files import unlink, write_durably, write_private
lazy from secure_store.storage.static_access import (
    StaticToken,
    encode_tokens_file,
    read_tokens_file,
)

token_group = Group(
    "token",
    help="Create, list, renew and revoke tokens.",
    examples=[
        f"export {TOKEN_VARIABLE}=...   # an admin token",
        "main.py token list",
        "main.py token create --role billing --ttl 12h --name ci",
        "main.py token revoke 1f3a9c0d5e7b2468",
        "main.py token bootstrap tokens.json --role admin",
    ],
)


@dataclass(frozen=True)
class _TokenOptions:
    """The options of the commands that create a token."""

    ttl: timedelta | None
    renewable: bool
    max_ttl: timedelta | None
    uses: int | None
    name: str
    out: str | None


_token_options = option_group(
    "options",
    _TokenOptions,
    duration_option(
        "ttl", "Lifetime, such as 90s, 15m, 12h or 30d. Default: until the parent token expires."
    ),
    click.option("--renewable", is_flag=True, help="Let the token renew itself. Requires --ttl."),
    duration_option("max_ttl", "Longest total lifetime, including renewals. Default: unlimited."),
    click.option(
        "--uses",
        type=int,
        help="Maximum number of requests. Such a token works only at the primary, and cannot "
        "create other credentials. Default: unlimited.",
    ),
    click.option("--name", default="", help="Name to show in `token list` and the audit log."),
    out_option("token"),
)


@token_group.command(
    "create",
    examples=[
        "main.py token create --role user",
        "main.py token create --role billing --ttl 90m --uses 10 --out ci.token",
    ],
)
@click.option("--role", "roles", multiple=True, required=True, help="A role. Can be repeated.")
@_token_options
@connection_options()
def create_token(
    connection: ConnectionOptions, options: _TokenOptions, roles: tuple[str, ...]
) -> None:
    """Create a token.

    The token is printed as JSON, or written to --out. It cannot be retrieved later. --token_file
    accepts both forms. A role without a policy grants nothing, and causes a warning.

    The audit entry of each request records the name and the roles of its token. The entries for a
    creation and a revocation describe the affected token in `detail`.
    """
    _create(connection, options, roles, SecureClient.create_token)


@token_group.command("child", examples=["main.py token child --ttl 10m --name backup-job"])
@click.option(
    "--role", "roles", multiple=True, help="A role. Can be repeated. Default: this token's roles."
)
@_token_options
@connection_options()
def create_child(
    connection: ConnectionOptions, options: _TokenOptions, roles: tuple[str, ...]
) -> None:
    """Create a child of your own token, for example for one job.

    Unlike `token create`, this needs no permission. The output is the same. Without `admin` on
    `tokens`, the child of a token that never expires lasts at most 24 hours.

    Any token may create children and revoke them, unless a rule denies it `admin` on `tokens`. In
    Vault's API, as in Vault itself, revoking another token always needs that permission.
    """
    _create(connection, options, roles or None, SecureClient.create_child_token)


def _create(
    connection: ConnectionOptions,
    options: _TokenOptions,
    roles: tuple[str, ...] | None,
    method: Callable[..., Awaitable[NewToken]],
) -> None:
    if options.renewable and options.ttl is None:
        raise ConfigError("--renewable requires --ttl")
    settings = asdict(options)
    out = settings.pop("out")
    token = deliver(
        connection,
        out,
        create=lambda client: method(client, roles, **settings),
        render=_format_json if out is None else attrgetter("token"),
        revoke=lambda client, token: client.revoke_token(token.accessor),
    )
    warn_about_roles(token.undefined_roles)
    report_file(out, token.accessor, token.expires_ms)


def _format_json(token: NewToken) -> str:
    fields = {"token": token.token, "accessor": token.accessor, "expires_ms": token.expires_ms}
    return msgspec.json.encode(fields).decode()


@token_group.command("renew-self", examples=["main.py token renew-self --token_file ci.token"])
@duration_option("ttl", "New lifetime from now. Default: the token's original lifetime.")
@connection_options()
def renew_self(connection: ConnectionOptions, ttl: timedelta | None) -> None:
    """Extend the lifetime of your own token.

    The token expires no later than its parent, and no later than its --max_ttl after its creation.
    It expires no earlier than any of its children. If the token has no --max_ttl, each renewal
    grants at most its original lifetime, and it can be renewed for as long as its parent is valid.
    """
    expires_ms = run_admin_request(connection, lambda client: client.renew_self(ttl=ttl))
    echo(f"expires {format_time(expires_ms)}")


@token_group.command("revoke-self", examples=["main.py token revoke-self --token_file ci.token"])
@connection_options()
def revoke_self(connection: ConnectionOptions) -> int:
    """Revoke your own token and all of its descendants.

    The exit codes are those of `revoke`.
    """
    result = run_admin_request(connection, lambda client: client.revoke_self())
    return report_revocation("revoked this token", result)


@token_group.command("capabilities", examples=["main.py token capabilities billing/db"])
@click.argument("key")
@connection_options()
def capabilities(connection: ConnectionOptions, key: str) -> int:
    """Print what your own token may do with KEY. Exit with 1 if it may do nothing."""
    verbs = run_admin_request(connection, lambda client: client.capabilities(key))
    echo(" ".join(verbs) or "none")
    return 0 if verbs else 1


@token_group.command("list", examples=["main.py token list", "main.py token list --json"])
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@connection_options()
def list_tokens(connection: ConnectionOptions, as_json: bool) -> None:
    """List tokens by accessor, without their secrets.

    A token stays in the list for an hour after it has expired. A token whose static ancestor has
    been removed from the tokens file is shown as "ended", until it expires or is revoked.
    """
    tokens = run_admin_request(connection, lambda client: client.tokens())
    if not as_json:
        tokens = [
            {
                **token,
                "roles": ",".join(token["roles"]),
                "expires": "ended" if token.get("ended") else format_time(token["expires_ms"]),
                "limited_by": ",".join(token["limited_by"]),
            }
            for token in tokens
        ]
    columns = ("accessor", "roles", "expires", "uses_left", "parent", "name", "limited_by")
    terminal.print_table(columns, tokens, always_json=as_json)


@token_group.command(
    "revoke",
    examples=[
        "main.py token revoke 1f3a9c0d5e7b2468",
        "main.py token revoke file:ops",
        "main.py token revoke approle:ci",
    ],
)
@click.argument("accessor")
@connection_options()
def revoke_token(connection: ConnectionOptions, accessor: str) -> int:
    """Revoke a token and all of its descendants.

    This also ends their open streams and rejects their waiting requests.

    If ACCESSOR names a static token, such as file:ops or demo:admin, only its descendants are
    revoked. approle:NAME revokes the tokens from that AppRole's logins, and keeps the AppRole.
    jwt:MOUNT/NAME does the same for a JWT role, with NAME in lowercase.

    To end all descendants of a static token, including its AppRoles, remove it from the tokens
    file. For a static token, this command reports 404 if there is nothing to revoke. Its output
    always names the nodes that still accept the static token itself.

    Exit code 0 means that both nodes have applied the revocation. Exit code 3 means that the
    replica is unreachable and will apply it when it reconnects.
    """
    result = run_admin_request(connection, lambda client: client.revoke_token(accessor))
    subject = f"the descendants of {accessor}" if is_static(accessor) else accessor
    return report_revocation(f"revoked {subject}", result)


@token_group.command("adopt", examples=["main.py token adopt file:ops --token_file ana.token"])
@click.argument("name")
@connection_options()
def adopt_tokens(connection: ConnectionOptions, name: str) -> int:
    """Adopt the descendants of the static token NAME.

    Both your own token and NAME must be in the tokens file. Your token becomes the ancestor of the
    tokens, AppRoles, secret IDs, JWT roles and mounts that descend from NAME, so they survive its
    removal. The exit codes are those of `revoke`.

    Your token needs `admin` on `tokens` and on each affected AppRole, JWT role and configuration.
    It also needs every permission that the adopted roles grant.

    The adopted credentials keep their secrets, lifetimes and remaining uses. From then on, your
    token's current roles limit them. Revoking your token's descendants reaches the tokens that
    `token revoke NAME` would have reached.

    An adoption never adds a permission, because the roles that both static tokens have at that
    moment remain as limits. If NAME has no roles, it must therefore get them back first. Keep those
    roles defined. This command prints them, and so does `token list` under LIMITED BY.
    """
    result = run_admin_request(connection, lambda client: client.adopt_tokens(name))
    if not (result.tokens or result.approles or result.jwt_entries):
        warn(f"{process.program}: warning: nothing descends from {name}")
    message = f"adopted {result.tokens} tokens and {result.approles} AppRoles from {name}"
    if result.jwt_entries:
        message += f", and {result.jwt_entries} JWT roles and mounts"
    exit_code = report_revocation(message, Written(None, result.degraded))
    if result.limited_by:
        echo(f"these roles still limit them, and must stay defined: {', '.join(result.limited_by)}")
    return exit_code


@token_group.command(
    "bootstrap",
    examples=["main.py token bootstrap tokens.json --role admin --name ops > ops.token"],
)
@click.argument("file")
@click.option(
    "--role",
    "roles",
    multiple=True,
    type=parse_role_name,
    default=("admin",),
    help="A role. Can be repeated. Default: admin.",
)
@click.option("--name", default="admin", help="Name of the token in the audit log. Default: admin.")
def bootstrap_token(file: str, roles: tuple[str, ...], name: str) -> None:
    """Create a static token without contacting a node.

    This command generates a random token, adds its SHA-256 hash to FILE and prints the token once.
    FILE is created if it does not exist. Pass it to the nodes with --tokens_file.

    The file is not replicated, and the nodes warn if their files differ. A node reloads it within
    two seconds, or immediately on SIGHUP. If the file is unusable, the node keeps the previous
    contents, logs an error and warns in /readyz. The audit action `tokens_file` records a
    fingerprint of each token at each start and after each change.

    A static token's current roles limit all of its descendants. That includes the logins with
    AppRoles and secret IDs that the token or a descendant has created. A role that does not exist
    neither grants nor denies anything. At startup and after a change, a node logs each such role
    that a credential has or is limited by. If the tokens file names one, /readyz has a warning too.

    Removing a token from the file ends all of its descendants, and so does changing its name or its
    secret. To keep them, run `token adopt` first. Only putting the same name and secret back makes
    them valid again.
    """
    path = expand_path(file)
    if not name or name != name.strip():
        raise ConfigError(f"--name: {name!r} must not be empty, or start or end with a space")
    entries = read_tokens_file(path) if path.exists() else []
    if not name.isprintable() or any(entry.name == name for entry in entries):
        raise ConfigError(f"--name: {name!r} is not printable or is already used in {path}")

    token = TOKEN_PREFIX + secrets.token_urlsafe(32)
    entries.append(StaticToken.from_secret(name, roles, token))
    content = encode_tokens_file(entries)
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
    except OSError as e:  # The user never received the token, so remove it from the file.
        if previous_content is None:
            unlink(path)
        else:
            write_durably(path, previous_content, is_secret=True)
        raise ConfigError(f"cannot print the token, so {path} was left unchanged: {e}") from None
