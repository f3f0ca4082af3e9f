"""The `import` and `export` commands."""

import re
import shlex
from collections.abc import Sequence

import click

from secure_store.cli.program import client_options, exit_on_error, run_or_exit
from secure_store.cli.remote import ConnectionOptions
from secure_store.vendor.nodekit.config.command_line import StrictCommand
from secure_store.vendor.nodekit.config.errors import ConfigError
lazy from secure_store.cli.client import folders, secret_files, values
lazy from secure_store.cli.client.environment import to_shell_variables
lazy from secure_store.cli.client.folders import Secret
lazy from secure_store.cli.client.secret_files import FileEntry, FileError
lazy from secure_store.client import Conflict, Forbidden, Refused, SecureClient, SecureError
lazy from secure_store.client.binary import decode_binary
lazy from secure_store.core.access.policy import PolicyError, check_key, has_irregular_segment
lazy from secure_store.vendor.nodekit.cli import terminal
lazy from secure_store.vendor.nodekit.formats.json_codec import unquote_json

MAX_TXN_OPS = 1024  # A node rejects a transaction with more operations.
_OP_INDEX = re.compile(r"ops\[(\d+)\]")


@click.command("import", cls=StrictCommand, short_help="Write the secrets of a .env or JSON file.")
@click.option("--prefix", default="", help="Folder for the keys. Default: the top level.")
@click.option("--no_overwrite", is_flag=True, help="Fail if one of the keys already has a value.")
@click.option(
    "--dry_run", is_flag=True, help="Check the file and print its keys, but write nothing."
)
@click.argument("file")
@client_options
def import_(
    prefix: str, no_overwrite: bool, dry_run: bool, file: str, connection: ConnectionOptions
) -> None:
    """Write all secrets of FILE in one transaction. Use - to read standard input.

    FILE contains NAME=VALUE lines or a JSON object. Each name becomes a key in the folder --prefix.
    A key that exists gets a new version. If anything fails, nothing is written. An import holds at
    most 1,024 secrets. The file may be UTF-8 or UTF-16, with any line endings.

    python-dotenv parses the lines, so quotes, `export`, comments and multi-line values work. In
    double quotes, \\n, \\" and \\\\ are escapes. `$NAME` and `$(command)` are stored as written.

    Tools disagree about the following, so each is an error. JSON can hold every value.

    \b
    * Any other backslash in double quotes, and "C:\\new". Use single quotes.
    * \\\\ or \\' in single quotes. Write a UNC path without quotes.
    * ${NAME} outside single quotes.
    * A comment or spaces beside an unquoted value, except after `export`.
    * \\n in an unquoted value, unless that is a Windows path.
    * A line that is padded base64, such as KEY=. Write KEY="".
    * A name that occurs twice with different values.

    Values are stored as they are, so decrypt a file of sops or dotenvx first, and extract the
    secrets from a response of Vault, Kubernetes or AWS Secrets Manager.

    \b
    secure-store import .env --prefix app/production/
    """  # noqa: D301 - click needs a real backspace character
    folder = folders.as_folder(prefix)
    source = "standard input" if file == "-" else file
    with exit_on_error():
        entries = _read_entries(file, source, folder)
    if dry_run:
        for entry in entries:
            terminal.print_value(folder + entry.name)
        return
    condition = {"expected_version": 0} if no_overwrite else {}
    ops = [{"op": "set", "key": folder + e.name, "value": e.value, **condition} for e in entries]

    async def write(store: SecureClient) -> None:
        try:
            await store.txn(ops)
        except Refused as e:
            outcome = "nothing was imported" if e.definite else "the outcome is unknown"
            problem = await _describe_rejection(store, e, folder, entries)
            raise SecureError(f"{source}: {problem}; {outcome}") from None

    run_or_exit(connection, write)
    noun = "secret" if len(entries) == 1 else "secrets"
    terminal.echo(
        terminal.escape(f"imported {len(entries)} {noun} into {folder or 'the top level'}")
    )


def _read_entries(file: str, source: str, folder: str) -> list[FileEntry]:
    """Parse a file and check its keys, or raise `ConfigError`."""
    if has_irregular_segment(f"{folder}name"):
        raise ConfigError(f"--prefix: {folder!r} has an empty or '.' segment: remove that segment")
    data = values.read_file(file)
    try:
        entries = secret_files.parse(data)
        for entry in entries:
            try:
                check_key(folder + entry.name)
            except PolicyError as e:
                raise FileError(f"{entry.location}the {e}") from None
        if len(entries) > MAX_TXN_OPS:
            raise FileError(f"an import holds at most {MAX_TXN_OPS} secrets: split the file")
    except FileError as e:
        raise ConfigError(f"{source}: {e}; nothing was imported") from None
    return entries


async def _describe_rejection(
    store: SecureClient, error: Refused, folder: str, entries: Sequence[FileEntry]
) -> str:
    """Explain why the store rejected an import, with the entry that caused it if there is one."""
    reason = str(error)
    index = error.body.get("index")
    if field_match := _OP_INDEX.match(str(error.body.get("field"))):
        index = int(field_match[1])
    elif isinstance(error, Forbidden):  # A denial never names the key.
        index = await _find_unwritable(store, [folder + entry.name for entry in entries])
    elif isinstance(error, Conflict):
        reason = "it already has a value, or requires check-and-set"
    elif error.status == 413:
        reason += ": split the file, or raise the nodes' --max_body_bytes"
    if not isinstance(index, int):
        return reason
    return f"{entries[index].location}{folder}{entries[index].name}: {reason}"


async def _find_unwritable(store: SecureClient, keys: Sequence[str]) -> int | None:
    for index, key in enumerate(keys):
        if "write" not in await store.capabilities(key):
            return index
    return None


@click.command(
    cls=StrictCommand, short_help="Print the secrets of a folder as a .env or JSON file."
)
@click.option("--prefix", default="", help="The folder to export. Default: the whole store.")
@click.option(
    "--format",
    "file_format",
    type=click.Choice(("env", "json", "shell")),
    help="Only json preserves binary values and JSON types. shell is safe to source.  "
    "[default: json if --out ends with .json, otherwise env]",
)
@click.option("--out", metavar="FILE", help="Write to this file (mode 0600), not to stdout.")
@client_options
def export(
    prefix: str, file_format: str | None, out: str | None, connection: ConnectionOptions
) -> None:
    """Print the secrets in a folder. `import` reads the formats env and json.

    The env format uses no escapes, because readers disagree about them. If a value would need one,
    the command names its key and writes nothing. That applies to `${`, a carriage return, a doubled
    or final backslash, and an apostrophe together with a backslash, `"`, `$` or a backtick.

    The shell format rejects a binary value. Like `run`, it also rejects the names that control the
    loader, a shell or an interpreter, such as PATH and BASH_ENV.

    All secrets are from one moment. They are read at least twice, and the command fails if they
    keep changing.

    \b
    secure-store export --prefix app/production/ --out .env
    """  # noqa: D301 - click needs a real backspace character
    selection = run_or_exit(connection, lambda store: folders.read_selection(store, [prefix]))
    secrets = selection.folders[prefix]
    with exit_on_error():
        if not secrets:
            raise SecureError(folders.describe_empty(prefix))
        default_format = "json" if (out or "").lower().endswith(".json") else "env"
        text = _format_file(secrets, file_format or default_format)
        if out is None:
            terminal.print_value(text.removesuffix("\n"))
        else:
            values.write_secret_file(out, text.encode())


def _format_file(secrets: Sequence[Secret], file_format: str) -> str:
    if file_format == "json":
        return secret_files.format_json({secret.name: secret.value for secret in secrets})
    if file_format == "shell":
        variables = to_shell_variables(secrets).items()
        return "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables)
    return "".join(map(_format_dotenv_line, secrets))


def _format_dotenv_line(secret: Secret) -> str:
    if decode_binary(secret.value) is not None:
        raise ConfigError(f"{secret.key} is binary: use --format json")
    try:
        return secret_files.format_dotenv_line(secret.name, unquote_json(secret.value))
    except FileError as e:
        raise ConfigError(f"{secret.key}: {e}: use --format json") from None
