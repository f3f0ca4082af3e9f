"""The `quarantine` command, which shows writes that only a replaced primary had."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import click
import msgspec

from secure_store.api.keys import large_values
from secure_store.cli.common import NodeOptions, expand_path, node_options, warn
from secure_store.cli.failures import CommandError
from secure_store.cli.parsing import Command
from secure_store.clock import wall_ms
from secure_store.config import ConfigError
from secure_store.core.internal_keys import INTERNAL_PREFIX
from secure_store.core.keyspace import kv
from secure_store.core.keyspace.changes import (
    AuditInfo,
    CacheResponse,
    Change,
    Destroy,
    Genesis,
    KeySettings,
    MarkDeleted,
    PutValue,
    decode_changes,
)
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.core.keyspace.large_values import chunks_prefix, parse_manifest
from secure_store.core.replication.records import Record
from secure_store.storage.database.database import Database
from secure_store.storage.view import StoreView
from secure_store.vendor.nodekit.cli.terminal import echo

PAGE_RECORDS = 256
PAGE_BYTES = 8 << 20


@click.command(
    "quarantine",
    cls=Command,
    examples=[
        "main.py quarantine --id nodeA",
        "main.py quarantine --id nodeA data/nodeA/quarantine-epoch1-seq40.db",
    ],
)
@node_options
@click.argument("files", nargs=-1)
def quarantine_command(node: NodeOptions, files: tuple[str, ...]) -> None:
    """Show the writes that were lost in a forced promotion.

    A replaced primary whose history has diverged saves its old database as a quarantined copy. This
    command prints one JSON object for each set, delete and destroy that the other node never had.
    Values are printed in plaintext. Token and policy changes are only counted.
    A version that was deleted or destroyed, or has expired, has "readable":false and a null value.

    A change has "certain":false if the copy does not show whether both nodes had it. Do not repeat
    such a change without checking it. Such changes appear after an accepted loss, after a failover
    during an upgrade, or if the copy lacks the last record that the other node had at its
    promotion. The count of token and policy changes then includes uncertain ones too. An uncertain
    change can show a value that the other node has since removed from the key's history.

    The command reads the copy's log, which has the last 20,000 writes or 64 MiB. It exits with 1 if
    earlier writes were lost too.

    FILES defaults to all quarantined copies in the data directory.

    After an automatic failover, a copy normally holds only writes that were never acknowledged.
    """
    data_dir, keyring = node.open()
    paths = [expand_path(file) for file in files] or sorted(data_dir.glob("quarantine-*.db"))
    for path in paths:
        if not path.is_file():
            raise ConfigError(f"{path} does not exist")
    other_changes = unlisted_writes = 0
    try:
        with closing(Database(data_dir / "store.db", keyring)) as current:
            for path in paths:
                with closing(Database(path, keyring)) as copy:
                    other_changes += _print_lost_changes(copy, current)
                    unlisted_writes += _count_unlisted_writes(copy)
    except (sqlite3.Error, CorruptDataError, msgspec.MsgspecError) as e:
        raise CommandError(str(e)) from None
    warn(f"{len(paths)} copies, {other_changes} other changes (tokens, policies, AppRoles)")
    if unlisted_writes:
        raise CommandError(
            f"{unlisted_writes} earlier lost writes are not listed, because the log no longer has "
            "them. Keep the copies, which still contain their values"
        )


def _count_unlisted_writes(copy: Database) -> int:
    """Return the number of records after the common history that the copy's log has dropped."""
    start, (first_seq, _, _) = copy.load_state().epoch_start, copy.log_size()
    last_dropped_seq = first_seq - 1 if first_seq else copy.last().seq
    return max(0, last_dropped_seq - start.seq) if start else 0


def _print_lost_changes(copy: Database, current: Database) -> int:
    """Print the changes of keys that only the copy has. Return the number of other such changes."""
    copy_view, current_view, other_changes = _load_view(copy), _load_view(current), 0
    # The other node's history has only records of a later epoch after `start`. If the copy contains
    # that record too, the hash chain proves that the two histories are equal up to it.
    start = copy.load_state().epoch_start
    shared_seq = start.seq if start and copy.position(start.seq) == start else 0
    for record in _iter_records(copy, max(shared_seq, copy.log_size()[0] - 1)):
        is_certain = start is not None and record.seq > start.seq
        for change in decode_changes(record.payload):
            if isinstance(change, AuditInfo | CacheResponse | Genesis) or (
                not is_certain and _is_in_store(record, change, current)
            ):
                continue
            row = _describe_change(change)
            if row is None or row["key"].startswith(INTERNAL_PREFIX):
                other_changes += 1
                continue
            if isinstance(change, PutValue):
                row |= _describe_value(change, copy_view, current_view)
            line = {"file": copy.path.name, "epoch": record.epoch, "seq": record.seq, **row}
            echo(msgspec.json.encode(line if is_certain else {**line, "certain": False}).decode())
    return other_changes


def _is_in_store(record: Record, change: Change, store: Database) -> bool:
    """Return whether a store still has a record, or the value that one of its changes has set."""
    return store.position(record.seq) == record.position or (
        isinstance(change, PutValue) and store.value(change.key, change.version) == change.value
    )


def _iter_records(database: Database, after_seq: int) -> Iterator[Record]:
    """Yield the records of the replication log after record `after_seq`."""
    while page := database.read_log(after_seq, PAGE_RECORDS, PAGE_BYTES):
        yield from page
        after_seq = page[-1].seq


def _load_view(database: Database) -> StoreView:
    """Return the state after the last record, including the records that the tables lack."""
    view = StoreView(database, None)
    for record in _iter_records(database, database.applied().seq):
        view.make_visible(decode_changes(record.payload), record.seq)
    return view


def _describe_value(change: PutValue, copy: StoreView, current: StoreView) -> dict[str, object]:
    """Return the fields for a value. It must be readable in each history that has its version."""
    key, number, now_ms = change.key, change.version, wall_ms()
    is_readable = copy.read(key, number, now_ms) == (number, change.value)
    state = current.state(key)
    version = None if state is None else state.find(number)
    if version is not None and version.created_ms == change.created_ms:
        is_readable &= kv.find_readable(state, number, now_ms) is not None
    if not is_readable:
        return {"value": None, "readable": False}
    return {"value": msgspec.Raw(_full_value(change.value, copy))}


def _full_value(text: bytes, copy: StoreView) -> bytes:
    """Return a stored value. For a large one, return null if its chunks are already removed."""
    manifest = parse_manifest(text)
    if manifest is None:
        return text
    keys = [f"{chunks_prefix(manifest.upload_id)}{index}" for index in range(manifest.chunk_count)]
    chunks = [copy.value(key, 1) or b"" for key in keys]
    return large_values.assemble(manifest, chunks) if all(chunks) else b"null"


def _describe_change(change: Change) -> dict[str, Any] | None:
    """Return the fields to print, or None if the change affects no key."""
    match change:
        case PutValue(key, version, _, created_ms):
            return {
                "change": "set",
                "key": key,
                "version": version,
                "created_ms": created_ms,
            }
        case MarkDeleted(key, _, _, KeySettings() as settings):
            return {"change": "settings", "key": key, "notes": settings.notes}
        case MarkDeleted(key, version, deleted_ms):
            kind = "delete" if deleted_ms else "undelete"
            return {"change": kind, "key": key, "version": version}
        case Destroy(key, version):
            return {"change": "destroy", "key": key, "version": version}
        case _:
            return None
