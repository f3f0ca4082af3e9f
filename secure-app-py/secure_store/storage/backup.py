"""Creating, verifying and restoring backups. A backup is a single file.

The file consists of these parts, in order:

    magic line | u32 length | manifest (JSON) | keyring.json | store.db | HMAC-SHA256

The data is encrypted as it is at rest, so reading it requires the master key that was in use at the
time. The HMAC covers all preceding bytes, with a key derived from the keyring. The database is a
consistent copy made with `VACUUM INTO`, from a running or stopped node. Every row is verified
before the file gets its final name.

The copy has only the state tables, with the whole log applied. The log, a partly received snapshot
and free pages are left out, because they can contain values that have been destroyed.

A restored store is a new cluster. It has a new cluster ID and new audit keys, starts in the next
epoch, and has an empty log. Nodes of the old cluster and the restored node reject each other, so
neither overwrites the other. An empty node can join it and receives a snapshot.

The restored role is stored as primary, so a wrong flag cannot make the node a replica. The audit
keys are new because two logs that are signed with the same key would look like a fork.
"""

import hashlib
import hmac
import os
import shutil
import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

import msgspec

from secure_store.config import ConfigError
from secure_store.core.audit import AuditWatermark
from secure_store.core.internal_keys import FIRST_VALID_KEY
from secure_store.core.keyspace.changes import Destroy
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.messages import Role
from secure_store.storage import unused_chunks
from secure_store.storage.audit.audit_files import read_tail
from secure_store.storage.data_dir import RESTORE_TEMP_DIR, Identity
from secure_store.storage.database.damage import DATABASE_ERRORS, is_damage_error
from secure_store.storage.database.database import Database
from secure_store.storage.database.state_tables import DecidedRecord
from secure_store.storage.integrity.salvage import salvage
from secure_store.storage.keyring import Keyring
from secure_store.storage.legacy.response_cleanup import ResponseCleanup
from secure_store.storage.secured_mark import is_secured, mark_secured
from secure_store.storage.view import StoreView
from secure_store.vendor.nodekit.formats import checked_json
from secure_store.vendor.nodekit.lifecycle.record import RECORD_FILE, SIGHTINGS_FILE, read_record
from secure_store.vendor.nodekit.system.data_dir import is_in_use
from secure_store.vendor.nodekit.system.files import (
    create_directory,
    flush_and_sync,
    make_private,
    rename,
    replace,
    sync_directory,
    temporary_path,
    write_durably,
)

MAGIC = b"SECURE-STORE-BACKUP 1\n"
MAC_BYTES = 32
MAX_MANIFEST_BYTES = 64 << 10
MAX_KEYRING_BYTES = 1 << 20
PARTS = ("keyring.json", "store.db")
_CHUNK_BYTES = 1 << 20
# SQLite errors that concern the destination, since nothing else is written.
_OUTPUT_ERRORS = ("SQLITE_FULL", "SQLITE_CANTOPEN", "SQLITE_READONLY", "SQLITE_IOERR_WRITE")


class Part(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The name, size and hash of one file in a backup."""

    name: str
    size: int
    sha256: str


class Manifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The description of a backup's contents."""

    made_at: str  # UTC.
    node: str
    cluster_id: str
    epoch: int
    seq: int  # The last record in the backup.
    record_hash: str
    keys: int
    audit_seq: int  # The last entry of the node's audit log.
    audit_mac: str
    parts: tuple[Part, ...]


class BackupError(Exception):
    """A backup cannot be created, or is not valid."""


# Creating a backup


def create(
    data_dir: Path,
    keyring: Keyring,
    out: Path,
    *,
    node: str,
    made_at: str,
    on_salvage: Callable[[list[str]], None] | None = None,
    on_stale: Callable[[str], None] | None = None,
) -> Manifest:
    """Atomically write a backup of `data_dir` to the new file `out`, with mode 0600.

    The node may be running. With `on_salvage`, a corrupt store is salvaged instead of rejected, and
    that function receives the known losses. With `on_stale`, a store that may lack acknowledged
    writes is accepted too, and that function receives the reason.

    Raises:
        BackupError: The store is corrupt, empty or possibly stale, or the file cannot be written.
    """
    if out.exists():
        raise BackupError(f"{out} already exists and will not be overwritten")
    full_copy, database_copy, temp_path = (temporary_path(out) for _ in range(3))
    try:
        with closing(Database(data_dir / "store.db", keyring)) as source:
            was_secured = is_secured(source)  # The copy may lack the traces of an earlier release.
            if on_salvage is None or _is_intact(source):
                source.copy_to(full_copy)
            else:
                on_salvage(salvage(source, full_copy))
        # Read the keyring after the copy, so that it includes any key added in between. If a
        # rotation has just retired a key that the copy needs, the inspection fails.
        keyring_file = (data_dir / "keyring.json").read_bytes()
        _check_copy(data_dir, keyring, full_copy, on_stale)
        _copy_current_state(full_copy, database_copy, keyring, was_secured=was_secured)
        full_copy.unlink()
        manifest = _describe_copy(
            data_dir, keyring, keyring_file, database_copy, node=node, made_at=made_at
        )
        fd = os.open(temp_path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(fd, "wb") as f:
            make_private(temp_path)  # Windows ignores the mode passed to os.open().
            mac = hmac.new(keyring.derive(b"backup"), digestmod="sha256")
            manifest_json = msgspec.json.encode(manifest)
            for chunk in (
                MAGIC,
                len(manifest_json).to_bytes(4, "big"),
                manifest_json,
                keyring_file,
            ):
                f.write(chunk)
                mac.update(chunk)
            with database_copy.open("rb") as source:
                while chunk := source.read(_CHUNK_BYTES):
                    f.write(chunk)
                    mac.update(chunk)
            f.write(mac.digest())
            flush_and_sync(f)
        rename(temp_path, out)
        sync_directory(out.parent)
    except OSError as e:
        is_output_error = not e.filename or Path(e.filename).parent == out.parent
        raise BackupError(
            f"{out.parent if is_output_error else e.filename}: {e.strerror}"
        ) from None
    except (sqlite3.Error, CorruptDataError) as e:
        is_output_error = getattr(e, "sqlite_errorname", "") in _OUTPUT_ERRORS
        raise BackupError(f"{out.parent if is_output_error else data_dir}: {e}") from None
    finally:
        for path in (full_copy, database_copy, temp_path):
            path.unlink(missing_ok=True)
    return manifest


def _is_intact(database: Database) -> bool:
    database.begin_read()
    try:
        return not list(database.inspect())
    except DATABASE_ERRORS as e:
        if not (is_damage_error(e) or isinstance(e, UnicodeDecodeError)):
            raise
        return False
    finally:
        database.rollback()


def _check_copy(
    data_dir: Path, keyring: Keyring, path: Path, on_stale: Callable[[str], None] | None
) -> None:
    """Raise `BackupError` unless a copy of the database is intact and complete."""
    with closing(Database(path, keyring)) as database:
        database.begin_read()
        if problems := list(database.inspect()):
            raise BackupError(
                f"{data_dir} is corrupt (the doctor command lists all damage): {problems[0]}"
            )
        durable = database.load_state()
    if durable.repair is not None:
        raise BackupError(f"{data_dir} is being repaired, so its data is incomplete")
    if durable.role is Role.UNJOINED:
        raise BackupError(f"{data_dir} contains no data yet")
    if durable.visible_limit is not None:
        raise BackupError(
            f"{data_dir}: this node's data is about to be replaced; back up the other node"
        )
    if reason := _describe_staleness(data_dir, durable):
        if on_stale is None:
            raise BackupError(
                f"{reason}. Back up the running primary instead. If it is lost or the whole pair "
                "is stopped, pass --allow_stale"
            )
        on_stale(reason)


def _describe_staleness(data_dir: Path, durable: DurableState) -> str:
    """Return why the other node may have acknowledged writes that this directory lacks, or ""."""
    if durable.role is Role.REPLICA:
        return f"{data_dir} is a replica, and may lack writes of the primary {durable.peer_url}"
    if durable.failover_armed and not is_in_use(data_dir):
        return f"{data_dir} is a stopped primary, and {durable.peer_url} may have taken over"
    return ""


def _copy_current_state(source: Path, target: Path, keyring: Keyring, *, was_secured: bool) -> None:
    """Copy a private database, and leave out every place that can hold a destroyed value."""
    with closing(Database(source, keyring)) as database:
        # A writable connection would need a write-ahead log, which some backup volumes cannot hold.
        database.db.executescript("PRAGMA query_only = OFF; PRAGMA secure_delete = OFF")
        with database.transaction(fsync=False):
            _apply_log(database, database.agreed_ms(0))
            database.drop_log(database.last())
            database.stage((), first=True)
            _drop_unused_chunks(database)
            if was_secured:
                mark_secured(database)
        cleanup = ResponseCleanup(database)
        while not cleanup.is_finished:
            cleanup.run_step()
        database.copy_to(target)


def _drop_unused_chunks(database: Database) -> None:
    """Remove the chunks of destroyed large values, which the primary does only after a delay."""
    view = StoreView(database, None)
    keys = [
        key
        for upload_id in unused_chunks.upload_ids(view)
        if not unused_chunks.is_needed(view, upload_id, now_ms=0)
        for key in unused_chunks.upload_keys(view, upload_id)
    ]
    removal = DecidedRecord(tuple(Destroy(key, 0) for key in keys), database.last())
    database.apply_decided([removal], view.tokens, database.agreed_ms(0))


def _describe_copy(
    data_dir: Path,
    keyring: Keyring,
    keyring_file: bytes,
    database_copy: Path,
    *,
    node: str,
    made_at: str,
) -> Manifest:
    with closing(Database(database_copy, keyring)) as database:
        database.check_rows()
        last, durable = database.last(), database.load_state()
        key_count = _count_restored_keys(database)
    audit_tail = read_tail(data_dir / "audit" / "audit.log", keyring.audit_mac_key)
    with database_copy.open("rb") as f:
        database_hash = hashlib.file_digest(f, "sha256").hexdigest()
    parts = (
        Part(PARTS[0], len(keyring_file), hashlib.sha256(keyring_file).hexdigest()),
        Part(PARTS[1], database_copy.stat().st_size, database_hash),
    )
    return Manifest(
        made_at,
        node,
        durable.cluster_id,
        durable.epoch,
        last.seq,
        last.hash.hex(),
        key_count,
        audit_tail.seq,
        audit_tail.mac.hex(),
        parts,
    )


def _apply_log(database: Database, now_ms: int) -> None:
    """Apply the records that the tables lack, in the caller's transaction."""
    tail = database.read_log(database.applied().seq, 1 << 62, 1 << 62)  # No limits.
    if tail is None:
        raise CorruptDataError("the log has a gap")
    database.apply_records(tail, database.load_tokens(), now_ms)


def _count_restored_keys(database: Database) -> int:
    """Return the number of keys after a restore, or raise the error with which it would fail.

    The database must be a private copy. Its content stays unchanged.
    """
    database.db.execute("PRAGMA query_only = OFF")
    database.begin()
    try:
        _apply_log(database, 0)
        count_sql = "SELECT count(*) FROM keys WHERE key >= ?"  # Leave out the internal keys.
        return int(database.db.execute(count_sql, (FIRST_VALID_KEY,)).fetchone()[0])
    finally:
        database.rollback()


# Verifying and restoring a backup


def verify(path: Path, master: bytes, directory: Path) -> tuple[Manifest, Keyring]:
    """Unpack a backup into an empty directory, and verify the HMAC and every row.

    Raises:
        BackupError: The backup is invalid. `directory` may contain partial data.
        OSError: A file cannot be read or written.
    """
    with path.open("rb") as f:
        manifest, header = _read_manifest(f, path)
        sizes = [part.size for part in manifest.parts]
        if len(header) + sum(sizes) + MAC_BYTES != path.stat().st_size:
            raise BackupError(f"{path} is truncated or has trailing data")
        keyring_file = f.read(sizes[0])
        (directory / PARTS[0]).write_bytes(keyring_file)
        try:
            keyring = Keyring.open_or_create(directory / PARTS[0], master)
        except ConfigError as e:
            raise BackupError(
                f"{path}: {str(e).removeprefix(f'{directory / PARTS[0]}: ')}"
            ) from None
        mac = hmac.new(keyring.derive(b"backup"), digestmod="sha256")
        mac.update(header)
        mac.update(keyring_file)
        digest = hashlib.sha256()
        remaining = sizes[1]
        with (directory / PARTS[1]).open("wb") as out:
            while remaining and (chunk := f.read(min(_CHUNK_BYTES, remaining))):
                remaining -= len(chunk)
                mac.update(chunk)
                digest.update(chunk)
                out.write(chunk)
        if not hmac.compare_digest(mac.digest(), f.read()):
            raise BackupError(f"{path} is corrupt: the MAC does not match")
    hashes = [hashlib.sha256(keyring_file).hexdigest(), digest.hexdigest()]
    if hashes != [part.sha256 for part in manifest.parts]:
        raise BackupError(f"{path} is corrupt: a part does not match the manifest")
    _check_database(directory / PARTS[1], keyring, manifest, path)
    return manifest, keyring


def read_manifest(path: Path) -> Manifest:
    """Read a backup's manifest without verifying it. Raise `BackupError` if it is malformed."""
    with path.open("rb") as f:
        return _read_manifest(f, path)[0]


def _read_manifest(f: BinaryIO, path: Path) -> tuple[Manifest, bytes]:
    """Return the manifest, and the bytes from the start of the file to the manifest's end."""
    header = f.read(len(MAGIC) + 4)
    size = int.from_bytes(header[len(MAGIC) :], "big")
    if header[: len(MAGIC)] != MAGIC or len(header) != len(MAGIC) + 4 or size > MAX_MANIFEST_BYTES:
        raise BackupError(f"{path} is not a secure store backup")
    text = f.read(size)
    try:
        manifest = msgspec.json.decode(text, type=Manifest)
    except msgspec.MsgspecError, UnicodeDecodeError:
        raise BackupError(f"{path} is corrupt: the manifest cannot be read") from None
    sizes = [part.size for part in manifest.parts]
    if tuple(part.name for part in manifest.parts) != PARTS or min(sizes) < 0:
        raise BackupError(f"{path} is corrupt: the manifest lists unexpected parts")
    if sizes[0] > MAX_KEYRING_BYTES:
        raise BackupError(f"{path} is corrupt: the keyring is too large")
    return manifest, header + text


def _check_database(database_path: Path, keyring: Keyring, manifest: Manifest, path: Path) -> None:
    try:
        with closing(Database(database_path, keyring)) as database:
            database.begin_read()
            problems = list(database.inspect())
            last, durable = database.last(), database.load_state()
            database.end_read()
            if not problems:
                _count_restored_keys(database)
    except (sqlite3.Error, CorruptDataError) as e:
        raise BackupError(f"{path} is corrupt: {e}") from None
    if problems:
        raise BackupError(f"{path} is corrupt: {problems[0]}")
    expected = (manifest.cluster_id, manifest.epoch, manifest.seq, manifest.record_hash)
    if expected != (durable.cluster_id, durable.epoch, last.seq, last.hash.hex()):
        raise BackupError(f"{path} is corrupt: the log position does not match the manifest")


def restore(
    path: Path,
    master: bytes,
    data_dir: Path,
    *,
    node: str,
    fresh_cluster_id: str,
    keep_tokens: bool,
    now_ms: int,
) -> Manifest:
    """Restore a backup into `data_dir`, which must be empty or absent.

    The backup is verified and prepared in a temporary directory, so an error changes nothing. If
    `data_dir` exists, the temporary directory is created inside it, because `data_dir` may be a
    mount point or belong to another user.

    Raises:
        BackupError: The backup is invalid or `data_dir` is not empty.
        OSError: A file cannot be read or written.
    """
    dir_exists = data_dir.exists()
    if dir_exists and not _is_unused(data_dir):
        raise BackupError(f"{data_dir} is not empty and will not be overwritten")
    create_directory(data_dir.parent)
    temp_path = (
        data_dir / RESTORE_TEMP_DIR
        if dir_exists
        else data_dir.with_name(f".{data_dir.name}.restore")
    )
    temp_path.mkdir(mode=0o700)
    try:
        manifest, keyring = verify(path, master, temp_path)
        try:
            _start_new_cluster(
                temp_path, keyring, fresh_cluster_id, keep_tokens=keep_tokens, now_ms=now_ms
            )
        except (sqlite3.Error, CorruptDataError) as e:
            raise BackupError(f"{path}: {e}") from None
        identity = Identity("secure_store", node)
        write_durably(temp_path / "identity.json", checked_json.encode(identity))
        write_durably(temp_path / "restored.json", msgspec.json.encode(manifest))
        if dir_exists:
            _move_into_data_dir(temp_path, data_dir)
        else:
            replace(temp_path, data_dir)
        sync_directory(data_dir.parent)
    finally:
        if temp_path.exists():
            shutil.rmtree(temp_path)
    return manifest


def _is_unused(data_dir: Path) -> bool:
    """Return whether a directory is empty, or has only been prepared for a node."""
    names, record = {entry.name for entry in data_dir.iterdir()}, read_record(data_dir)
    if record is not None and not record.history.runs:
        names -= {RECORD_FILE, SIGHTINGS_FILE}
    return names <= {"lost+found"}


def _move_into_data_dir(temp_path: Path, data_dir: Path) -> None:
    """Move the restored files into `data_dir` and, if running as root, give them its owner.

    A node does not start while the temporary directory exists, so it never sees a partial restore.
    """
    owner = data_dir.stat()
    moved: list[Path] = []
    try:
        for entry in sorted(temp_path.iterdir()):
            if sys.platform != "win32" and os.geteuid() == 0:
                os.chown(entry, owner.st_uid, owner.st_gid)
            moved.append(entry.rename(data_dir / entry.name))
        sync_directory(data_dir)
    except OSError:
        for entry in moved:
            entry.unlink()
        raise


def _start_new_cluster(
    directory: Path, keyring: Keyring, cluster_id: str, *, keep_tokens: bool, now_ms: int
) -> None:
    """Apply the rest of the log, then make a verified store the primary of a new cluster."""
    keyring.renew_audit_keys()
    with closing(Database(directory / PARTS[1], keyring, writable=True)) as database:
        old_state, position = database.load_state(), database.last()
        with database.transaction():
            if is_secured(database):  # The traces of an earlier release are about to be dropped.
                mark_secured(database)
            _apply_log(database, now_ms)
            if not keep_tokens:
                database.drop_tokens()
            database.drop_log(position)
            database.save_watermark(AuditWatermark(position.seq, 0))
            database.save_state(
                DurableState(
                    role=Role.PRIMARY,
                    cluster_id=cluster_id,
                    epoch=old_state.epoch + 1,
                    mode=old_state.mode,
                )
            )
            database.rebuild_summary()
        database.db.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def restored_from(data_dir: Path) -> Manifest | None:
    """Return the manifest of the backup that this directory was restored from, or None."""
    try:
        return msgspec.json.decode((data_dir / "restored.json").read_bytes(), type=Manifest)
    except OSError, msgspec.MsgspecError:
        return None
