"""The conversions of databases that earlier releases wrote. `storage/legacy.py` lists them."""

import logging
import sqlite3
from pathlib import Path

from mesi_cache.storage.database import free_space
from mesi_cache.storage.database.database_check import schema_checksum
from mesi_cache.storage.database.row_checksums import TABLES
from mesi_cache.storage.database.sqlite_schema import SCHEMA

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
