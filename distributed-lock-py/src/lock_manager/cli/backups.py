"""The `backup`, `restore` and `raise-tokens` subcommands."""

import sys
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec

from lock_manager.cli.program import Connection, connection_options, min_token_option
from lock_manager.vendor.nodekit.cli import commands
from lock_manager.vendor.nodekit.config.command_line import StrictCommand
lazy from lock_manager.api.backup import Backup, BackupHold, is_intact
lazy from lock_manager.vendor.nodekit.cli import terminal
lazy from lock_manager.vendor.nodekit.formats import encoding, json_codec
lazy from lock_manager.vendor.nodekit.system import files

BACKUP_TIMEOUT_S = 600.0
PART_BYTES = 64 << 10  # Each part is one log entry, which must not block a node's event loop.
_file_argument = click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))


def _parse_backup(data: bytes, source: str) -> Backup:
    """Decode and verify a backup. If it is invalid, print why and exit."""
    try:
        document = msgspec.json.decode(encoding.decode(data), type=Backup)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        commands.fail(f"{source} is not a complete lock manager backup: {error}", 1)
    if not is_intact(document):
        commands.fail(f"{source} is corrupt: its contents do not match its checksum", 1)
    return document


@click.command(cls=StrictCommand, short_help="Save a consistent backup of a running cluster.")
@connection_options
@_file_argument
def backup(connection: Connection, file: str) -> None:
    """Save all held locks and the last fencing token to FILE, or to standard output with -.

    The cluster keeps serving clients. An existing FILE is replaced only by a complete backup.
    FILE may also be a pipe or a device.
    """
    response = connection.request("GET", "/admin/backup", wait_s=BACKUP_TIMEOUT_S)
    data = json_codec.encode(response) + b"\n"
    document = _parse_backup(data, "the response")
    if file == "-":
        click.echo(data, nl=False)
        return
    path = Path(file)
    try:
        if path.exists() and not path.is_file():  # A pipe or a device must not be replaced.
            path.write_bytes(data)
            return  # It may be standard output, so print nothing.
        files.write_durably(path, data, is_secret=True)
    except OSError as error:
        commands.fail(f"cannot write {file}: {error.strerror}", 1)
    terminal.echo(f"saved {_count_holds(document)} to {terminal.escape(file)}")


@click.command(cls=StrictCommand, short_help="Load a backup into a new cluster.")
@connection_options
@_file_argument
@min_token_option
def restore(connection: Connection, file: str, min_fencing_token: int | None) -> None:
    """Load the backup in FILE, or from standard input with -, into a cluster without locks.

    Stop the old cluster permanently first. Holders keep their locks and fencing tokens, and their
    leases start again. New tokens are higher than all that the old cluster issued, even after the
    backup was taken. Each minimum hold time starts again with what remained of it. Waiters and the
    responses to earlier request IDs are not restored.

    If the restore is interrupted, the cluster rejects clients until this command is run again.
    """
    try:
        data = sys.stdin.buffer.read() if file == "-" else Path(file).read_bytes()
    except OSError as error:
        commands.fail(f"cannot read {file}: {error.strerror}", 1)
    document = _parse_backup(data, "standard input" if file == "-" else file)
    parts = list(_split_holds(document.holds))
    for number, holds in enumerate(parts, 1):
        body = {
            **msgspec.structs.asdict(document),
            "holds": holds,
            "part": "last" if number == len(parts) else "more",
            "min_fencing_token": min_fencing_token,
        }
        result = connection.request("POST", "/admin/restore", body=body)
    terminal.echo(
        f"restored {_count_holds(document)}; "
        f"fencing tokens continue at {result['min_fencing_token']}"
    )


@click.command(
    "raise-tokens", cls=StrictCommand, short_help="Raise the fencing tokens after a loss of data."
)
@connection_options
@min_token_option
def raise_tokens(connection: Connection, min_fencing_token: int | None) -> None:
    """Make all later fencing tokens higher than any that were ever issued.

    Run this if the cluster has started from copies of its disks, or from empty disks without a
    backup. Current holders keep their locks and tokens. `restore` and `recover` include this step.

    The tokens continue at the current Unix time in microseconds, a number of 16 digits. They stay
    below 2^53, so JavaScript represents them exactly. The first time that they are raised, any
    roughly correct clock is safe. After that, the leader's clock must not be behind the clock that
    was used last time by more than the time that has passed.

    The request is rejected with "Clock is behind" if the clock contradicts the backup or the last
    known token. Correct the clock, or pass --min_fencing_token with a number above every token that
    was ever issued. If that number is ahead of the clock, you must pass a higher one after each
    later disaster.
    """
    body = {"min_fencing_token": min_fencing_token}
    result = connection.request("POST", "/admin/raise_tokens", body=body)
    terminal.echo(f"fencing tokens continue at {result['min_fencing_token']}")


def _split_holds(holds: list[BackupHold]) -> Iterator[list[BackupHold]]:
    """Divide the holds into parts of about `PART_BYTES`. There is always at least one part."""
    part: list[BackupHold] = []
    size = 0
    for hold in holds:
        if size >= PART_BYTES:
            yield part
            part, size = [], 0
        part.append(hold)
        size += len(msgspec.json.encode(hold))
    yield part


def _count_holds(document: Backup) -> str:
    return "1 hold" if len(document.holds) == 1 else f"{len(document.holds)} holds"
