"""The stored formats of earlier releases, and the code that reads or migrates them.

The SQLite schema is the same in all releases. Most old formats only lack a later field, and
therefore have no reader of their own. The rules for replaying old log entries belong to the state
machine. `tests/fixtures/FORMATS.md` lists the commit that introduced each format.

Files:

* A database without `auto_vacuum` (created by 0.1.0 to 0.3.0): `enable_incremental_vacuum`.
* `identity.json` without a checksum (0.1.0 to 0.3.0): nodekit's `checked_json` reads it, and
  `startup.open_database` adds the checksum.
* A directory without `directory.json` and `sightings.json`, and thus without a cluster ID (0.1.0 to
  0.4.0): nodekit's `Lifecycle` creates them. Until the cluster has an ID, a repair may need
  `node.lifecycle.repair.RepairProgress.choose_successor`.

Log entries, which `core.locks.machine.LockMachine` must replay with their original effect:

* Batches with rules version 0 (0.1.0): `_advance_time` limits how many lock delays end, and
  `_grant_to_waiters` does not expire overdue holds first.
* `RaiseTokens` and `Restore` in batches with rules version 2 (0.3.0): they do not make the
  keepalives of unknown clients fail. See `DATA_LOSS_RULES`.
* Requests before `EnableSessions` (0.1.0 to 0.4.0, and later logs until that command):
  `_admit` treats a numbered request ID like any other, and `_may_exceed_limit` exempts no release.
* Requests before `EnableGrantCounts` (0.1.0 to 0.5.0): holds do not count them, and `_withdraw`
  releases every hold that its request was granted.

Snapshots:

* Formats 1 (0.1.0 and 0.2.0), 2 (0.3.0), 3 (0.4.0), 4 and 5 (0.5.0):
  `core.locks.snapshot.SnapshotReader` uses the defaults of the later fields.
"""

import sqlite3


def enable_incremental_vacuum(connection: sqlite3.Connection) -> None:
    """Shrink a database that has no `auto_vacuum`, and enable that mode.

    This copies the whole database through the WAL, so the disk needs as much free space.
    """
    connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
    connection.execute("VACUUM")
