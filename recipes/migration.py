"""Migrate a database while holding a distributed lock.

Run this script on every machine before it starts a new version of the application. The first
machine to acquire the lock applies the migrations, and the others wait until it has finished.

Usage:

    python migration.py shop.db && ./start-server
"""

import os
import sqlite3
import sys
from contextlib import closing

from lock_manager.blocking import LockClient

MIGRATIONS = (
    "CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER)",
    "ALTER TABLE orders ADD COLUMN currency TEXT DEFAULT 'IDR'",
)


def migrate(db: sqlite3.Connection, fencing_token: int) -> int:
    """Apply the pending migrations and return how many were applied.

    Each migration runs in the same transaction as the row that records it.

    Every new lock holder receives a higher fencing token. Rejecting a token lower than the highest
    one on record stops a machine that was paused while it held the lock and resumed after another
    machine had taken over.
    """
    # The `turn` column stores the fencing token of the lock holder that applied the migration.
    db.execute("CREATE TABLE IF NOT EXISTS migrated (version INTEGER, turn INTEGER)")
    applied = 0
    for version, statement in enumerate(MIGRATIONS, 1):
        db.execute("BEGIN IMMEDIATE")
        row = db.execute("SELECT max(version), max(turn) FROM migrated").fetchone()
        latest_version, highest_token = row
        if fencing_token < (highest_token or 0):
            db.execute("ROLLBACK")
            raise RuntimeError("the lock was lost: another machine has taken over the migration")
        if version > (latest_version or 0):
            db.execute(statement)
            db.execute("INSERT INTO migrated VALUES (?, ?)", (version, fencing_token))
            applied += 1
        db.execute("COMMIT")
    return applied


def main(path: str) -> None:
    """Acquire the migration lock and migrate the SQLite database at `path`."""
    urls = os.environ.get("LOCK_MANAGER_URL", "http://127.0.0.1:8000").split(",")
    with (
        LockClient(urls) as client,
        client.lock("migrations", wait_ms=600_000) as lock,
        closing(sqlite3.connect(path, isolation_level=None)) as db,
    ):
        print(f"applied {migrate(db, lock.fencing_token)} migrations")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: migration.py DATABASE")
    main(sys.argv[1])
