"""The detection of a write-ahead log that was put back beside a later database.

SQLite applies any log that it finds, so the old pages would hide the later ones, and the next
checkpoint would overwrite them. The commit marker proves that a database needs no log.

A start sets such a log aside only if the database alone is intact and matches the marker.
"""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from secure_store.config import ConfigError
from secure_store.storage.database.damage import DATABASE_ERRORS, is_damage_error
from secure_store.storage.database.database import Database
from secure_store.storage.integrity.commit_marker import read_marker, read_progress
from secure_store.storage.keyring import Keyring

WAL_FILE = "store.db-wal"


def has_stray_wal(data_dir: Path, keyring: Keyring) -> bool:
    """Return whether the database has every commit by itself, and the log damages or reverts it.

    Raises:
        ConfigError: A file cannot be read, for a reason other than damage.
    """
    path, marker = data_dir / "store.db", read_marker(data_dir)
    if marker is None or not (path.is_file() and (data_dir / WAL_FILE).is_file()):
        return False

    def has_every_commit(database: Database) -> bool:
        return database.has_schema() and read_progress(database) == marker.progress

    def is_intact(database: Database) -> bool:
        database.check_rows()
        # A repair restarts the count of saved states, so an old log can have a higher progress.
        return (
            read_progress(database) >= marker.progress
            and database.load_state().epoch >= marker.state.epoch
            and database.last().seq >= marker.progress.last_seq
            and database.db.execute("PRAGMA quick_check(1)").fetchall() == [("ok",)]
            and all(database.snapshot_rows())  # This raises if a row cannot be decrypted.
        )

    # The first check is cheap, and fails if the node has written since its last checkpoint.
    return (
        _passes(has_every_commit, path, keyring, omits_wal=True)
        and not _passes(is_intact, path, keyring, omits_wal=False)
        and _passes(is_intact, path, keyring, omits_wal=True)
    )


def _passes(
    check: Callable[[Database], bool], path: Path, keyring: Keyring, *, omits_wal: bool
) -> bool:
    """Run a check on the database. Damage counts as a failed check."""
    try:
        with closing(Database(path, keyring, omits_wal=omits_wal)) as database:
            database.begin_read()
            return check(database)
    except ConfigError as e:
        if not is_damage_error(e.__cause__):
            raise
    except DATABASE_ERRORS as e:
        if not (is_damage_error(e) or isinstance(e, UnicodeDecodeError)):
            raise ConfigError(f"cannot read {path}: {e}") from None
    return False
