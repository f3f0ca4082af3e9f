"""The `run` command, which starts a program with secrets in its environment."""

import os

import click

from secure_store.cli.common import SECRET_ID_VARIABLE, TOKEN_VARIABLE
from secure_store.cli.program import client_options, run_or_exit, warn
from secure_store.cli.remote import ConnectionOptions
from secure_store.vendor.nodekit.cli import commands
lazy from secure_store.cli.client import folders, values
lazy from secure_store.cli.client.environment import to_run_variables
lazy from secure_store.cli.client.folders import Secret
lazy from secure_store.client import SecureClient, SecureError
lazy from secure_store.vendor.nodekit.cli import subprocesses


@click.command(
    cls=commands.WrapperCommand, short_help="Run a command with secrets in its environment."
)
@click.option(
    "--env",
    "assignments",
    multiple=True,
    metavar="NAME=KEY",
    help="Set the variable NAME to the value of KEY. Can be repeated.",
)
@click.option(
    "--field",
    "field_assignments",
    multiple=True,
    metavar="NAME=KEY#FIELD",
    help="Set the variable NAME to one field of KEY. Can be repeated.",
)
@click.option(
    "--fields",
    "object_keys",
    multiple=True,
    metavar="KEY",
    help="Export each field of KEY as a variable. Can be repeated.",
)
@click.option(
    "--prefix",
    "prefixes",
    multiple=True,
    help="Export all keys in this folder. With app/, app/db-password becomes DB_PASSWORD. A name "
    "that is already valid is also exported unchanged. Can be repeated.",
)
@click.option("--allow_empty", is_flag=True, help="Run COMMAND even if a prefix matches no key.")
@click.argument(
    "command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="[--] COMMAND [ARGUMENT]..."
)
@client_options
def run(
    assignments: tuple[str, ...],
    field_assignments: tuple[str, ...],
    object_keys: tuple[str, ...],
    prefixes: tuple[str, ...],
    allow_empty: bool,
    command: tuple[str, ...],
    connection: ConnectionOptions,
) -> None:
    """Run COMMAND with secrets in its environment.

    The secrets are not written to disk or passed as arguments. COMMAND inherits neither
    SECURE_STORE_TOKEN nor SECURE_STORE_SECRET_ID. Put options before COMMAND, because everything
    after it is passed on unchanged.

    `--prefix app` means the folder app/. If there is no such folder, it matches names such as
    app_password, but never app2/password. The name TF_VAR_region is exported unchanged, and also as
    TF_VAR_REGION.

    All secrets are from one moment. To ensure that, several secrets are read at least twice, and
    COMMAND does not start if they keep changing. It does not start with a binary value either,
    because a variable cannot hold one.

    With --prefix and --fields, COMMAND does not start if:

    \b
    * Two secrets with different values give the same name.
    * A derived name, such as PORT from port, would change an inherited
      variable. A secret that is itself called PORT replaces that variable.
    * A name controls the loader, a shell or an interpreter, such as PATH, HOME,
      ENV, LD_*, BASH_*, PYTHON* or NODE_OPTIONS.

    To resolve that, add --env or --field for the secret. They can set any variable.

    \b
    secure-store run --env PGPASSWORD=app/db/password -- psql -h db
    secure-store run --field PGPASSWORD=app/db#password -- psql -h db
    secure-store run --prefix app/production/ -- ./server
    """  # noqa: D301 - click needs a real backspace character
    if not (assignments or field_assignments or object_keys or prefixes):
        raise click.UsageError("--env NAME=KEY or --prefix PREFIX is required")
    selections = [*map(_parse_assignment, assignments), *map(_parse_field, field_assignments)]
    credentials = (TOKEN_VARIABLE, SECRET_ID_VARIABLE)
    inherited = {name: value for name, value in os.environ.items() if name not in credentials}

    async def read_variables(store: SecureClient) -> dict[str, str]:
        keys = (*object_keys, *(key for _, key, _ in selections))
        secrets_by_prefix, stored = await folders.read_selection(store, prefixes, keys)
        secrets: list[Secret] = []
        for prefix, folder in secrets_by_prefix.items():
            if not folder and not allow_empty:
                raise SecureError(f"{folders.describe_empty(prefix)} (or pass --allow_empty)")
            if not folder:
                warn(folders.describe_empty(prefix))
            secrets += folder
        for key in object_keys:
            fields = values.fields_of(stored[key]).items()
            secrets += (Secret(name, f"{key}#{name}", value) for name, value in fields)
        selected = [
            Secret(name, key, stored[key])
            if field is None
            else Secret(name, f"{key}#{field}", values.select_field(key, stored[key], field))
            for name, key, field in selections
        ]
        return to_run_variables(secrets, selected, inherited)

    subprocesses.replace_process(command, inherited | run_or_exit(connection, read_variables))


def _parse_assignment(text: str) -> tuple[str, str, str | None]:
    name, _, key = text.partition("=")
    if not (name and key):
        raise click.UsageError("--env NAME=KEY or --prefix PREFIX is required")
    return name, key, None


def _parse_field(text: str) -> tuple[str, str, str | None]:
    name, _, reference = text.partition("=")
    key, _, field = reference.rpartition("#")
    if not (name and key and field):
        raise click.UsageError(f"--field: expected NAME=KEY#FIELD, got {text!r}")
    return name, key, field
