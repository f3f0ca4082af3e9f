"""Rebuilding a damaged store from its intact rows, which only an operator can request.

The file `salvaged.json` marks the result until a leader has raised the fencing tokens above those
in the lost entries. `core.log_report` limits the node's part in elections until then.
"""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from lock_manager.core.raft import EntryKind, HardState, LogEntry, RestoredState, Snapshot
from lock_manager.storage import directory, tables
from lock_manager.storage.commit_counter import read_commit_count
from lock_manager.storage.directory import DATABASE_FILE, SALVAGED_FILE
from lock_manager.storage.errors import CorruptStoreError
from lock_manager.storage.identity import SERVICE, Identity, Owner
from lock_manager.storage.integrity.inspection import last_configuration, read_identity
from lock_manager.storage.loading import VALUE_ERRORS, stage_store
from lock_manager.vendor.nodekit.formats import checked_json
from lock_manager.vendor.nodekit.system import files
from lock_manager.vendor.nodekit.system.sqlite import temporary_copy

# The lost rows may contain later terms and votes. Reusing a term could give two different entries
# the same index and term, so the salvaged store skips more terms than a cluster can have used.
SKIPPED_TERMS = 1_000_000
_DAMAGE = (CorruptStoreError, sqlite3.Error, *VALUE_ERRORS)


class _Marker(msgspec.Struct):
    token_floor: int


class Salvage(NamedTuple):
    """The usable part of a store, and the number of entries known to be missing from it."""

    identity: Identity
    image: RestoredState
    lost_entries: int

    @property
    def last_index(self) -> int:
        """The index of the last entry that is kept."""
        return self.image.snapshot.index + len(self.image.entries)


def plan_salvage(path: Path) -> Salvage | None:
    """Read the intact rows without changing the directory. Return `None` if they form no store."""
    if not (path / DATABASE_FILE).is_file():
        return None
    # The WAL may belong to an earlier state of the database, and would then hide later rows.
    plans = filter(None, (_plan(path, omits_wal=omits_wal) for omits_wal in (False, True)))
    return max(plans, key=lambda plan: plan.last_index, default=None)


def _plan(path: Path, *, omits_wal: bool) -> Salvage | None:
    with (
        suppress(*_DAMAGE),
        temporary_copy(path / DATABASE_FILE, omits_wal=omits_wal) as copy,
        closing(sqlite3.connect(copy)) as connection,
    ):
        image, lost_entries = _read_log(connection, tables.load_snapshot(connection))
        identity = _find_identity(path, connection, image)
        if identity is not None and last_configuration(image).members:
            return Salvage(identity, image, lost_entries)
    return None


def _read_log(connection: sqlite3.Connection, snapshot: Snapshot) -> tuple[RestoredState, int]:
    """Return the usable log, and the number of lost entries.

    The log of a member of a larger cluster ends before the first damaged entry, because it must
    match the other members' logs. A single node also keeps the later entries.
    """
    term, last_index = snapshot.term, snapshot.index
    with suppress(*_DAMAGE):
        state = tables.load_state(connection)
        term, last_index = state.hard_state.term, max(last_index, state.last_index)
    with suppress(*_DAMAGE):
        last_index = max(last_index, tables.load_last_entry(connection).index)
    entries: list[LogEntry] = []
    gaps: list[int] = []  # Offsets in `entries`.
    while True:
        index = snapshot.index + len(entries) + 1
        try:
            entries.append(tables.load_entry(connection, index))
        except _DAMAGE:
            if index > last_index:
                break
            gaps.append(len(entries))
            entry_term = entries[-1].term if entries else snapshot.term
            entries.append(LogEntry(index, entry_term, EntryKind.NOOP, b""))
    hard_state = HardState(max(term, entries[-1].term if entries else 0) + SKIPPED_TERMS)
    image = RestoredState(hard_state=hard_state, snapshot=snapshot, entries=tuple(entries))
    if gaps and len(last_configuration(image).members) > 1:
        return replace(image, entries=image.entries[: gaps[0]]), len(entries) - gaps[0]
    return image, len(gaps)


def _find_identity(
    path: Path, connection: sqlite3.Connection, image: RestoredState
) -> Identity | None:
    """Return the stored identity, or rebuild it from the log if it does not fit the database."""
    identity, store_id = None, None
    with suppress(CorruptStoreError):
        identity = read_identity(path)
    with suppress(*_DAMAGE):
        store_id = tables.load_store_id(connection)
    if identity is not None and store_id in (None, identity.store_id):
        return identity
    for member in last_configuration(image).members:
        if member.store_id == store_id:
            owner = Owner(member.name, member.node_id, member.raft_addr, member.http_addr)
            return Identity(SERVICE, owner, member.store_id)
    return None


def apply_salvage(path: Path, salvage: Salvage, token_floor: int) -> Path | None:
    """Replace the store in a locked directory, and return where its files were set aside."""
    files.write_durably(path / SALVAGED_FILE, checked_json.encode(_Marker(token_floor)))
    stage_store(path, salvage.identity, salvage.image, commits=read_commit_count(path) or 0)
    return directory.install_staged_store(path)


def read_token_floor(path: Path) -> int:
    """Return the number above which tokens must continue after a salvage, or else 0."""
    try:
        return checked_json.decode((path / SALVAGED_FILE).read_bytes(), _Marker).token_floor
    except FileNotFoundError:
        return 0
    except msgspec.DecodeError as error:
        raise CorruptStoreError(f"the accompanying file {SALVAGED_FILE!r} is damaged") from error
