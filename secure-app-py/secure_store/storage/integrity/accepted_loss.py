"""The rebuilding of a data directory for `doctor --accept_data_loss`.

The salvaged data matches no position of the old log. The node therefore becomes the primary of a
new epoch with a new history, and the other node quarantines its own data when it follows.
"""

import secrets
import shutil
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from secure_store.core.audit import AuditWatermark
from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.messages import Role
from secure_store.core.replication.records import HASH_BYTES, Position
from secure_store.storage.data_dir import mark_original
from secure_store.storage.database.connection import PAGE_BYTES
from secure_store.storage.database.damage import DATABASE_ERRORS
from secure_store.storage.database.database import Database
from secure_store.storage.integrity import commit_marker, repair
from secure_store.storage.integrity.commit_marker import CommitMarker
from secure_store.storage.integrity.salvage import salvage
from secure_store.storage.integrity.wal_frames import apply_frames
from secure_store.storage.keyring import Keyring
from secure_store.vendor.nodekit.system import files

_PAGE_COUNT_OFFSET = 28  # In SQLite's header. With 0, the file's size determines the count.


class Salvaged(NamedTuple):
    """A new database with the readable data, and a summary of what it has and lacks."""

    path: Path
    key_count: int
    last_seq: int
    losses: list[str]


def salvage_copy(copy: Path, keyring: Keyring, state: DurableState) -> Salvaged:
    """Salvage a private copy of a database, which may be missing, into a file next to it.

    If its write-ahead log is damaged, the result with or without the later frames may be better.
    A log that belongs to an earlier database hides rows, so the main file is also tried alone.
    """
    sources, wal = [copy], Path(f"{copy}-wal")
    copy.touch()
    alone = None
    if wal.exists():
        main_file = shutil.copyfile(copy, copy.with_name("no-frames.db"))
        alone = _salvage_file(main_file, keyring, state)
        main_file.unlink()
        sources.append(shutil.copyfile(copy, copy.with_name("all-frames.db")))
        apply_frames(wal, sources[-1])
    results = [_salvage_file(source, keyring, state) for source in sources]
    # An earlier state must not win by having keys that were destroyed since.
    if alone is not None and all(alone.last_seq >= result.last_seq for result in results):
        results.append(alone)
    return max(results, key=lambda result: (result.key_count, result.last_seq))


def _salvage_file(copy: Path, keyring: Keyring, state: DurableState) -> Salvaged:
    if not _has_readable_schema(copy, keyring):
        _replace_schema(copy, keyring)
    path = copy.with_name(f"salvaged-{copy.name}")
    with closing(Database(copy, keyring)) as source:
        losses = salvage(source, path, known_state=state)
    with closing(Database(path, keyring)) as result:
        (key_count,) = result.db.execute("SELECT count(*) FROM keys").fetchone()
        return Salvaged(path, key_count, result.last().seq, losses)


def _has_readable_schema(path: Path, keyring: Keyring) -> bool:
    if not path.stat().st_size:
        return False
    try:
        with closing(Database(path, keyring)) as database:
            database.db.execute("SELECT 1 FROM keys, vals, log, meta WHERE 0").fetchall()
    except DATABASE_ERRORS:
        return False
    return True


def _replace_schema(path: Path, keyring: Keyring) -> None:
    """Overwrite the first page, which has only the header and the schema, with a new database's.

    The tables are always created in the same order, so they have the same root pages. If an earlier
    release has placed them elsewhere, their rows fail to decrypt and are reported as lost.
    """
    template = path.with_name("template.db")
    Database(template, keyring, writable=True).close()
    content = bytearray(template.read_bytes())
    content[_PAGE_COUNT_OFFSET : _PAGE_COUNT_OFFSET + 4] = bytes(4)
    with path.open("r+b") as file:
        file.write(content[:PAGE_BYTES] if path.stat().st_size > PAGE_BYTES else content)


def install(
    data_dir: Path, keyring: Keyring, salvaged: Salvaged, marker: CommitMarker, cluster_id: str
) -> Path | None:
    """Replace the database with a salvaged one. Return the directory of the old files, if any."""
    with closing(Database(salvaged.path, keyring, writable=True)) as database:
        old = database.load_state()
        # The lost data may have reached any epoch. The Unix time exceeds them all, and lets the
        # later salvage prevail if both nodes are salvaged.
        epoch = max(old.epoch + 2, int(time.time()))
        seq = max(database.last().seq, marker.progress.last_seq) + 1
        with database.transaction():
            database.drop_log(Position(epoch, seq, secrets.token_bytes(HASH_BYTES)))
            database.save_watermark(AuditWatermark(seq, marker.watermark.line))
            database.save_state(
                DurableState(
                    role=Role.PRIMARY,
                    cluster_id=old.cluster_id or cluster_id or secrets.token_hex(16),
                    epoch=epoch,
                    mode=old.mode,
                    peer_url=old.peer_url,
                    peer_id=old.peer_id,
                )
            )
        staged = data_dir / "salvaged.db"
        database.copy_to(staged)
    directory = repair.set_database_aside(data_dir)
    files.replace(staged, data_dir / "store.db")
    with closing(Database(data_dir / "store.db", keyring, writable=True)) as database:
        commit_marker.MarkerFile(database).close()
    mark_original(data_dir)
    return directory
