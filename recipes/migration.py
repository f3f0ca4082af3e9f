"""A migration under a lock. Every machine runs this when it starts a new version: the first one
migrates, the others wait until that is done.

    python migration.py shop.db && ./start-server
"""

from __future__ import annotations

import os
import sqlite3
import sys
from contextlib import closing

from lock_manager.blocking import LockClient

MIGRATIONS = (
    "CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER)",
    "ALTER TABLE orders ADD COLUMN currency TEXT DEFAULT 'IDR'",
)


def migrate(db: sqlite3.Connection, turn: int) -> int:
    """How many migrations were missing. Each is one transaction with the note that it is done.

    `turn` is higher for each holder of the lock. The database refuses one that is lower than it has
    seen: a machine that stood still while it held the lock, and wakes after the next one."""
    db.execute("CREATE TABLE IF NOT EXISTS migrated (version INTEGER, turn INTEGER)")
    done = 0
    for version, statement in enumerate(MIGRATIONS, 1):
        db.execute("BEGIN IMMEDIATE")
        last, newest = db.execute("SELECT max(version), max(turn) FROM migrated").fetchone()
        if turn < (newest or 0):
            db.execute("ROLLBACK")
            raise RuntimeError("somebody else migrates by now")
        if version > (last or 0):
            db.execute(statement)
            db.execute("INSERT INTO migrated VALUES (?, ?)", (version, turn))
            done += 1
        db.execute("COMMIT")
    return done


def main(path: str) -> None:
    urls = os.environ.get("LOCK_MANAGER_URL", "http://127.0.0.1:8000").split(",")
    with (
        LockClient(urls) as client,
        client.lock("migrations", wait_ms=600_000) as held,
        closing(sqlite3.connect(path, isolation_level=None)) as db,
    ):
        print(f"{migrate(db, held.fencing_token)} migrations were missing")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: migration.py DATABASE")
    main(sys.argv[1])
