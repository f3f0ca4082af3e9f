"""The `backup` and `restore` subcommands."""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, Final
lazy import asyncio
lazy import hashlib
lazy import secrets
lazy from tempfile import SpooledTemporaryFile

import click
import msgspec

from message_queue.cli.program import administer, connection_options, main
from message_queue.vendor.nodekit.cli import commands
lazy from message_queue.cli.backup_file import (
    BackupWriter,
    Contents,
    InvalidBackupError,
    read_records,
)
lazy from message_queue.cli.backup_pages import PageMerger
lazy from message_queue.cli.backup_streams import (
    STANDARD_STREAM,
    is_pipe,
    is_standard_output,
    open_destination,
    open_source,
)
lazy from message_queue.client import IncompleteList
lazy from message_queue.client.administration import Administrator
lazy from message_queue.core.backup_records import BackupPage, BackupRecord, MessageRecord
lazy from message_queue.core.kept_retention import KeptRetention
lazy from message_queue.core.operations import MAX_BATCH
lazy from message_queue.vendor.nodekit.cli import progress, terminal
lazy from message_queue.vendor.nodekit.client import admin_client
lazy from message_queue.vendor.nodekit.client.credentials import Token

MAX_REQUEST_BYTES: Final = 1 << 20
MAX_HELD_BYTES: Final = 32 << 20
"""Beyond this size, a backup holds its pending copies in a temporary file instead of in memory."""
MAX_DECLARATIONS: Final = 100
"""The limit on queues and topics in one request. A node stores them one after another."""
OUTAGE_TIMEOUT_S: Final = 30.0
"""How long a backup or restore that has started waits for the cluster to recover."""
RETRY_S: Final = 0.5
_RANDOM_BITS: Final = 30
_CHECK_BITS: Final = 22


async def _request(
    url: tuple[str, ...], token: Token | None, method: str, path: str, **options: Any
) -> Any:
    """Send a request. Retry it for up to `OUTAGE_TIMEOUT_S`, unless it may still run."""
    deadline_s = time.monotonic() + OUTAGE_TIMEOUT_S
    tls = commands.tls_context()
    while True:
        try:
            return await admin_client.request(url, method, path, token=token, tls=tls, **options)
        except admin_client.UnavailableError as error:
            if not error.definite or time.monotonic() > deadline_s:
                raise
        await asyncio.sleep(RETRY_S)


@main.command(short_help="Save all queues, topics and messages to a file.")
@connection_options
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@click.argument("file", type=click.Path(dir_okay=False, readable=False, allow_dash=True))
def backup(url: tuple[str, ...], token: Token | None, force: bool, file: str) -> None:
    """Save all queues, topics and messages of a running cluster to FILE.

    Clients can keep working. FILE contains every message that stays unacknowledged while the
    command runs, and it appears only when it is complete. If FILE is -, the backup is written to
    standard output. If that backup fails midway, the command exits with 1, and `restore` rejects
    the incomplete output.

    A message that is produced or acknowledged meanwhile may or may not be included. One that moves
    to another queue meanwhile may be included in both places. A topic's copy is included once and
    in order, even if it reaches its queue meanwhile. The backup continues if an owner changes.

    Do not redrive during a backup. The command reads the queues in several passes, and can miss a
    message that repeatedly moves just before it would be read. Dead-lettering and redriving each
    count as one move. For a message that was in a queue when the backup started, this takes four
    moves. For a pending copy that reaches its queue near the end, two moves can suffice.

    Pending copies are written last. If they exceed 32 MiB, the command holds them in a private
    temporary file in TMPDIR until then.
    """
    if not is_pipe(file) and Path(file).exists() and not (force and Path(file).is_file()):
        commands.fail(f"{file} exists: choose another name, or replace a file with --force", 1)

    async def save(writer: BackupWriter, total: int) -> None:
        query: dict[str, str] = {}
        with progress.bar("Saving") as update, SpooledTemporaryFile(MAX_HELD_BYTES) as spool:
            merger = PageMerger(spool)
            while True:
                body = await _request(url, token, "GET", "/admin/backup", query=query)
                page = msgspec.convert(body, BackupPage, str_keys=True)
                for record in merger.add(page):
                    writer.write(record)
                update(writer.contents.messages, total)
                if not page.next:
                    break
                query = {"after": page.next}
            for record in merger.finish():
                writer.write(record)

    name = "standard output" if is_standard_output(file) else file
    try:
        with open_destination(file) as output:
            writer = BackupWriter(output)
            commands.run_or_exit(save(writer, administer(url, token, _estimate_messages)))
            writer.finish()
    except OSError as error:
        commands.fail(f"cannot write {name}: {error.strerror or error}", 1)
    terminal.echo(f"Saved {_describe(writer.contents)} to {name}.", error=is_standard_output(file))


async def _estimate_messages(client: Administrator) -> int:
    """Return the total for a backup's progress bar, or 0 if some queues have no owner."""
    with suppress(IncompleteList):
        return sum(info.messages for info in await client.queues())
    return 0


@main.command(short_help="Load a backup into a running cluster.")
@connection_options
@click.option(
    "--queue",
    "queues",
    multiple=True,
    metavar="NAME",
    help="Restore only this queue, without its dead-letter queue or any topic. Can be repeated.",
)
@click.option("--merge", is_flag=True, help="Also add to queues that already hold messages.")
@click.option(
    "--resume",
    "run",
    type=click.IntRange(1, 2**53),
    metavar="NUMBER",
    help="Continue the interrupted restore that printed this number.",
)
@click.argument("file", type=click.Path(exists=True, dir_okay=False, allow_dash=True))
def restore(
    url: tuple[str, ...],
    token: Token | None,
    queues: tuple[str, ...],
    merge: bool,
    run: int | None,
    file: str,
) -> None:
    """Load the backup in FILE into a running cluster of any size.

    The whole file is checked first. Its settings and subscriptions replace existing ones with the
    same names, except that an existing queue keeps a longer retention, with a warning. The messages
    get new IDs. A queue accepts them even beyond its max_length, and the cluster can have any
    replication factor.

    With --queue, only the settings and messages of the named queues are restored, including the
    messages that topics still kept for them. Only those queues must be empty. A dead-letter queue
    is a queue of its own, so name it too if you want its dead letters. The setting dead_letter is
    restored without a check for a cycle with the queues that are left out.

    If a request gets no definite response, as in a failover, the command exits with 69. Continue
    with --resume. That request may still run later, and then sets its settings and subscriptions
    again.

    Queues keep their settings, including SQS attributes and tags. Topics keep their subscriptions,
    and the messages that a subscriber has not received yet. Messages keep their bodies, headers,
    priorities, groups, order and enqueued_at. Delays and TTLs end at their original times, and dead
    letters can still be redriven.

    Receipts, leases, attempt counts and the deduplication window are not restored. A message's age
    for retention_ms starts again.

    If FILE is -, the backup is read from standard input into a private temporary file in TMPDIR, so
    that it can be checked first. The number for --resume is valid only for the same backup and
    the same --queue options.

    Windows PowerShell 5 changes the encoding of piped text, so use files or cmd there, for `backup`
    too.
    """
    name = "standard input" if file == STANDARD_STREAM else file

    def check_cluster(contents: Contents) -> None:
        existing = administer(url, token, lambda client: client.queues())
        occupied = [
            info.name for info in existing if info.messages and info.name in contents.queues
        ]
        if occupied and not (merge or run):
            commands.fail(
                f"the queue {occupied[0]} already holds messages, which a restore may duplicate: "
                "purge it, use --merge, or select other queues with --queue",
                1,
            )

    async def load(source: BinaryIO, contents: Contents) -> int:
        run_number = run or _run_number(1 + secrets.randbits(_RANDOM_BITS), contents)
        terminal.echo(
            f"If this restore is interrupted, repeat it with --resume {run_number}.", error=True
        )
        offset = expired = messages = 0
        with progress.bar("Restoring") as update:
            for batch in _batches(source, contents):
                body = {"run": run_number, "offset": offset, "records": msgspec.to_builtins(batch)}
                result = await _request(url, token, "POST", "/admin/restore", body=body)
                expired += result["expired"]
                for kept in msgspec.convert(result.get("kept_retentions", []), list[KeptRetention]):
                    terminal.echo(terminal.escape(f"warning: {kept}"), error=True)
                offset += len(batch)
                messages += sum(isinstance(record, MessageRecord) for record in batch)
                update(messages, contents.messages)
        return expired

    try:
        with open_source(file) as source:
            contents = _check(source, frozenset(queues))
            if run is not None and run != _run_number(run >> _CHECK_BITS, contents):
                commands.fail(
                    f"--resume {run} does not belong to {name}: check the number and the file, and "
                    "give the same --queue options as before",
                    1,
                )
            check_cluster(contents)
            expired = commands.run_or_exit(load(source, contents))
    except InvalidBackupError as error:
        commands.fail(f"cannot restore {name}: {error}", 1)
    except OSError as error:
        commands.fail(f"cannot read {name}: {error.strerror or error}", 1)
    contents.messages -= expired
    skipped = f" Skipped {_count(expired, 'expired message')}." if expired else ""
    terminal.echo(f"Restored {_describe(contents)}.{skipped}")


def _run_number(random_part: int, contents: Contents) -> int:
    """Return the number of a restore, which ends in a checksum of its random part and the backup.

    Resuming with a mistyped number would store messages twice. A node recognizes a message by its
    position among the records that are sent, so resuming with another backup or another selection
    of queues would skip or repeat messages.
    """
    # No name of a queue contains NUL.
    subject = "\0".join([contents.sha256, *sorted(contents.selection)])
    digest = hashlib.sha256(f"{random_part}/{subject}".encode()).digest()
    return random_part << _CHECK_BITS | int.from_bytes(digest) % (1 << _CHECK_BITS)


def _check(source: BinaryIO, selection: frozenset[str]) -> Contents:
    """Read a whole backup, and summarize its selected records. Raise `InvalidBackupError`."""
    contents, size = Contents(selection=selection), source.seek(0, os.SEEK_END)
    records = read_records(source, contents)
    for record, _ in progress.track("Checking", records, size, lambda r: r[1]):
        if contents.selects(record):
            contents.add(record)
    if unknown := sorted(selection - contents.queues):
        raise InvalidBackupError(
            f"it has no queue {' or '.join(map(repr, unknown))}. Check the name. A backup omits "
            "an empty queue without settings"
        )
    return contents


def _batches(source: BinaryIO, contents: Contents) -> Iterator[list[BackupRecord]]:
    """Split the selected records into requests. Messages that were pending in a topic come last."""
    batch: list[BackupRecord] = []
    batch_bytes = declarations = 0
    for wants_pending in (False, True) if contents.has_pending else (False,):
        for record, size in read_records(source, contents):
            is_message = isinstance(record, MessageRecord)
            is_pending = isinstance(record, MessageRecord) and record.pending
            if is_pending != wants_pending or not contents.selects(record):
                continue
            is_full = len(batch) == MAX_BATCH or declarations == MAX_DECLARATIONS
            if batch and (is_full or batch_bytes + size > MAX_REQUEST_BYTES):
                yield batch
                batch, batch_bytes, declarations = [], 0, 0
            batch.append(record)
            batch_bytes += size
            declarations += not is_message
    if batch:
        yield batch


def _describe(contents: Contents) -> str:
    return (
        f"{_count(contents.messages, 'message')}, {_count(len(contents.queues), 'queue')} and "
        f"{_count(len(contents.topics), 'topic')}"
    )


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
