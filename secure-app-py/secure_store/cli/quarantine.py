"""The `quarantine` command, which shows writes that only a replaced primary had."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from typing import Any

import click
import msgspec

from secure_store.api import large_values
from secure_store.cli.common import NodeOptions, echo, expand_path, node_options, warn
from secure_store.cli.failures import CommandError
from secure_store.cli.parsing import Command
from secure_store.config import ConfigError
from secure_store.core import kv
from secure_store.core.changes import (
    Change,
    Destroy,
    KeySettings,
    MarkDeleted,
    PutValue,
    decode_changes,
)
from secure_store.core.internal_keys import INTERNAL_PREFIX
from secure_store.core.kv import CorruptDataError
from secure_store.core.large_values import chunks_prefix, parse_manifest
from secure_store.core.records import Record
from secure_store.storage.database import Database
from secure_store.storage.view import StoreView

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
def quarantine_command(node: NodeOptions, files: tuple[str, ...]) -> int:
    """Show the writes that were lost in a forced promotion.

    A replaced primary whose history has diverged saves its old database as a quarantined copy. This
    command prints one JSON object for each set, delete and destroy that is in a copy but not in the
    current store. Values are printed in plaintext. Token and policy changes are only counted.
    A version that was deleted or destroyed, or has expired, has "readable":false and a null value.

    FILES defaults to all quarantined copies in the data directory.
    """
    data_dir, keyring = node.open()
    paths = [expand_path(file) for file in files] or sorted(data_dir.glob("quarantine-*.db"))
    for path in paths:
        if not path.is_file():
            raise ConfigError(f"{path} does not exist")
    other_changes = 0
    try:
        current_store = Database(data_dir / "store.db", keyring)
        current_view = _load_view(current_store)
        for path in paths:
            copy = Database(path, keyring)
            copy_view = _load_view(copy)
            for record in _iter_records(copy, max(0, copy.log_size()[0] - 1)):
                if current_store.position(record.seq) == record.position:
                    continue  # Both histories contain this record.
                for change in decode_changes(record.payload):
                    row = _describe_change(change, current_store)
                    if row is not None and row["key"].startswith(INTERNAL_PREFIX):
                        other_changes += 1
                    elif row is not None:
                        if isinstance(change, PutValue):
                            row |= _describe_value(change, copy_view, current_view)
                        line = {"file": path.name, "epoch": record.epoch, "seq": record.seq, **row}
                        echo(msgspec.json.encode(line).decode())
                    elif not isinstance(change, PutValue):
                        other_changes += 1
            copy.close()
        current_store.close()
    except (sqlite3.Error, CorruptDataError, msgspec.MsgspecError) as e:
        raise CommandError(str(e)) from None
    warn(f"{len(paths)} copies, {other_changes} other changes (tokens, policies, audit)")
    return 0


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
    key, number, now_ms = change.key, change.version, time.time_ns() // 1_000_000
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


def _describe_change(change: Change, current_store: Database) -> dict[str, Any] | None:
    """Return the fields to print, or None if the change affects no key or is already stored."""
    match change:
        case PutValue(key, version, value, created_ms):
            if current_store.value(key, version) == value:
                return None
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
