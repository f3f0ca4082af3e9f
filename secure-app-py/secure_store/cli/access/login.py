"""The `login` command."""

import os
from collections.abc import Awaitable, Callable

import click
import msgspec

from secure_store.cli.access.credentials import deliver, report_file, warn_about_roles
from secure_store.cli.client.values import read_file
from secure_store.cli.common import SECRET_ID_VARIABLE, TOKEN_VARIABLE, expand_path
from secure_store.cli.parsing import Command
from secure_store.cli.remote import ConnectionOptions, connection_options
from secure_store.client import NewSecretId, NewToken, SecureClient
from secure_store.vendor.nodekit.config.errors import ConfigError
from secure_store.vendor.nodekit.formats import encoding

ROLE_ID_VARIABLE = "SECURE_STORE_ROLE_ID"

type _Login = Callable[[SecureClient], Awaitable[NewToken]]


@click.command(
    "login",
    cls=Command,
    examples=[
        f"export {TOKEN_VARIABLE}=$(main.py login --secret_id_file web.secret)",
        "main.py login --jwt_file job.jwt --role deploy --out job.token",
    ],
)
@click.option(
    "--role_id",
    help=f"The AppRole's role ID. Default: the one in the file, or ${ROLE_ID_VARIABLE}.",
)
@click.option(
    "--secret_id_file",
    metavar="FILE",
    help="File with the secret ID or the output of `approle secret-id`, or - for stdin. "
    f"Default: ${SECRET_ID_VARIABLE}.",
)
@click.option(
    "--jwt_file", metavar="FILE", help="File with the JWT of a CI job or a pod, or - for stdin."
)
@click.option("--role", help="The JWT role. Default: the mount's default role.")
@click.option("--mount", help="Path of the JWT login method, such as kubernetes. Default: jwt.")
@click.option(
    "--out", metavar="FILE", help="Write the token to this file (mode 0600), replacing it."
)
@connection_options()
def login_command(
    connection: ConnectionOptions,
    role_id: str | None,
    secret_id_file: str | None,
    jwt_file: str | None,
    role: str | None,
    mount: str | None,
    out: str | None,
) -> None:
    """Log in with an AppRole or a JWT, and print the new token.

    A successful login replaces the --out file atomically, and a failed one leaves it unchanged.

    After 20 failed AppRole logins within 10 seconds, further failures from that address get 429.
    A valid secret ID is still accepted. If those failures had one role ID, each login with it from
    that address also waits 1 s, which limits guessing. Choose a custom secret ID at random. Failed
    JWT logins are not rate-limited, because a signature cannot be guessed.
    """
    if jwt_file is not None:
        if role_id or secret_id_file:
            raise ConfigError("--jwt_file takes --role, and neither --role_id nor --secret_id_file")
        log_in = _prepare_jwt_login(jwt_file, role, mount or "jwt", out)
    elif role or mount:
        raise ConfigError("--role and --mount need --jwt_file. An AppRole uses --role_id")
    else:
        log_in = _prepare_approle_login(role_id, secret_id_file, out)
    token = deliver(
        connection,
        out,
        create=log_in,
        render=lambda created: created.token,
        revoke=lambda client, _: client.revoke_self(),
        needs_token=False,
        may_replace=True,
    )
    warn_about_roles(token.undefined_roles)
    report_file(out, token.accessor, token.expires_ms)


def _prepare_jwt_login(file: str, role: str | None, mount: str, out: str | None) -> _Login:
    jwt = _read_credential("--jwt_file", file, "JWT", out)
    if not jwt:
        raise ConfigError(f"--jwt_file: {file} contains no JWT")
    return lambda client: client.login_jwt(role, jwt=jwt, mount=mount)


def _prepare_approle_login(role_id: str | None, file: str | None, out: str | None) -> _Login:
    if file is None:
        text = encoding.strip(os.environ.get(SECRET_ID_VARIABLE, ""))
    else:
        text = _read_credential("--secret_id_file", file, "secret ID", out)
    if not text:
        raise ConfigError(
            f"a secret ID is required: use --secret_id_file or set {SECRET_ID_VARIABLE}. To log in "
            "with a JWT instead, use --jwt_file"
        )
    try:
        stored = msgspec.json.decode(text, type=NewSecretId)
    except msgspec.DecodeError, UnicodeError:  # The text is the secret ID alone.
        stored = NewSecretId(role_id="", secret_id=text, accessor="")
    role_id = role_id or stored.role_id or encoding.strip(os.environ.get(ROLE_ID_VARIABLE, ""))
    if not role_id:
        raise ConfigError(f"a role ID is required: use --role_id or set {ROLE_ID_VARIABLE}")
    return lambda client: client.login(role_id, stored.secret_id)


def _read_credential(option: str, file: str, description: str, out: str | None) -> str:
    """Return the text of a file that `--out` must not replace, or raise `ConfigError`."""
    try:
        if file != "-":
            expand_path(file).stat()
    except OSError as e:
        # The name is not quoted, because it may be the credential itself.
        raise ConfigError(
            f"{option}: {e.strerror}. Pass the name of a file that contains the {description}"
        ) from None
    if out and expand_path(out).resolve() == expand_path(file).resolve():
        raise ConfigError(f"--out: {out} contains the {description} and will not be overwritten")
    try:
        return encoding.strip(encoding.decode(read_file(file)))
    except encoding.TextError as e:
        raise ConfigError(f"{option}: {file} is {e}") from None
