"""The readers and migrations of the formats that earlier releases wrote.

These formats have their reader here:

    Written by    Format                                      Reader
    0.1.0         No `members.json`                           `recover_member_names`
    0.1.0         An epoch that counts the starts             `convert_epoch`
    Up to 0.3.0   A database without checksums                `add_checksums`
    0.4.0         `started.json` with a relative path         `require_default_database`
    Up to 0.8.0   Values in a table without row IDs           `convert_value_table`

For the others, the reader is one branch of the code for the current format:

    0.1.0         Fingerprints of idempotent operations       `IdempotencyKey.for_operation`
    0.1.0         Values in Redis without their TTL           `OriginFile.is_from_first_release`
    Up to 0.2.0   Digests of an origin's exact text           `origin.origins.known_digests`
    Up to 0.2.0   No `replication.json`                       `ReplicationFile`
    Up to 0.2.0   Outcomes without their key                  `core/directory/outcomes.py`
    Up to 0.3.0   JSON files without a mirror or a checksum   `MirroredFile`, `LockedDirectory`
    Up to 0.3.0   A database without incremental vacuum       `database/free_space.py`
    Up to 0.3.0   Values without a last use                   `store.ValueInfo`
    0.3.0, 0.4.0  The peers' starts in `replication.json`     `node/lifecycle/start_records.py`
    0.4.0         `progress.bin` without the last write       `read_progress`
    Up to 0.4.0   A database without an ID                    `SqliteFile.database_id`
    Up to 0.4.0   No `directory.json`                         nodekit's `Lifecycle`

A field that a later release has added to a stored struct has a default. `tests/fixtures/FORMATS.md`
lists the formats and their fixtures.
"""

import logging
import sqlite3
from collections.abc import Callable, Iterable
from pathlib import Path

from mesi_cache.config import ConfigError
from mesi_cache.storage.database import free_space
from mesi_cache.storage.database.database_check import schema_checksum
from mesi_cache.storage.database.row_checksums import TABLES
from mesi_cache.storage.database.sqlite_schema import SCHEMA
from mesi_cache.vendor.nodekit.config.errors import DirectoryError

log = logging.getLogger(__name__)

# The old table keeps the indexes and the trigger, so `SCHEMA` creates those only after the DROP.
_COPY_VALUE_TABLE = f"""
BEGIN IMMEDIATE;
ALTER TABLE main_memory RENAME TO old_main_memory;
{SCHEMA}
INSERT INTO main_memory SELECT * FROM old_main_memory;
DROP TABLE old_main_memory;
{SCHEMA}
"""  # noqa: S608 - constants


def recover_member_names(
    directory: Path, candidates: Iterable[set[str]], is_original: Callable[[set[str]], bool]
) -> set[str]:
    """Return the first of `candidates` that is the member list of a directory of release 0.1.0.

    That release stored only a fingerprint of the list, with which `is_original` compares the names.

    Raises:
        ConfigError: No candidate matches.
    """
    for names in candidates:
        if is_original(names):
            return names
    raise DirectoryError(
        f"{directory} was created by the first release with a different list of "
        "members: start it once with its original --peers"
    )


def convert_epoch(stored: int) -> int:
    """Return a stored epoch in the current unit.

    A small epoch is a start count from release 0.1.0, whose sequence numbers had 11 more counter
    bits. It is scaled, so that new sequence numbers are above the old ones.
    """
    return (stored + 1) << 11 if stored < 1 << 24 else stored


def add_checksums(connection: sqlite3.Connection) -> None:
    """Compute the checksums of all existing rows."""
    for table in TABLES.values():
        connection.execute(
            f"INSERT INTO {table.checksums} "  # noqa: S608 - constants
            f"SELECT t.{table.key}, {table.checksum_of('t')} FROM {table.name} t"
        )


def convert_value_table(
    connection: sqlite3.Connection, path: Path, space: free_space.DiskSpace
) -> None:
    """Copy the values from a table WITHOUT ROWID to an ordinary one, in one transaction.

    All queries work on both forms, also those of release 0.8.0. If the disk lacks the space or the
    file is locked, the node therefore keeps the old table until a later start. The rows and their
    checksums do not change, so a conversion cannot hide damage. Later checkpoints return the old
    table's pages to the file system.

    Call this before the connection has temporary triggers, which would be dropped with the table.
    """
    query = "SELECT 1 FROM sqlite_master WHERE name = 'main_memory' AND sql GLOB '*WITHOUT ROWID'"
    if not connection.execute(query).fetchall():
        return
    # The copy is no larger than all tables together. It must fit into the WAL and into the file.
    copy_bytes = space.used_bytes + free_space.MIN_FREE_BYTES
    if copy_bytes <= space.transaction_bytes:
        log.info("converting %s (%d MiB) to a faster format", path, space.used_bytes >> 20)
        with free_space.if_possible(), connection:
            connection.executescript(_COPY_VALUE_TABLE)
            checksum = schema_checksum(connection)
            connection.execute("UPDATE about SET value = ? WHERE name = 'schema'", (checksum,))
            connection.execute(
                f"REPLACE INTO about_checksums SELECT name, {TABLES['about'].checksum_of('t')} "  # noqa: S608 - constants
                "FROM about t WHERE name = 'schema'"
            )
        free_space.empty_wal(connection)
    if connection.execute(query).fetchall():
        log.warning(
            "%s keeps its old format, in which large values slow down all keys: to convert it, "
            "restart the node with %d MiB of free disk space while no other program uses the file",
            path,
            (2 * copy_bytes >> 20) + 2,
        )


def require_default_database(default: Path, recorded: Path) -> None:
    """Raise `ConfigError` if the last start used a database that `doctor` cannot locate.

    Release 0.4.0 stored only the path `recorded`, which may be relative to the node's working
    directory. `default` is the usual database in the data directory.
    """
    default_names = default.parent.resolve().name, default.name
    if not default.exists() and (recorded.parent.name, recorded.name) != default_names:
        raise ConfigError(f"the last start used {recorded}: pass its path as --store=sqlite:PATH")
