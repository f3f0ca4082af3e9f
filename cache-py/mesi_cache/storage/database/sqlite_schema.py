"""The schema of a node's SQLite file, and the statements that are used in several places.

The tables are:

    main_memory   Values and tombstones.
    last_uses     The last use of each key in main_memory (see `store.py`).
    floors        Version floors of removed keys (see `store.py`).
    known         Version and digest of each value that is stored at the origin.
    owed          Writes that the origin may not have yet. Their values are in main_memory.
    applied       Outcomes by operation ID.
    retries       Outcomes by idempotency key.
    about         Metadata of the file, including the last marker sent to the origin.

`row_checksums.py` adds a table of checksums for each of them, except `last_uses`.
"""

# The names of tables and columns are part of the file format. Some differ from the Python names:
# `owed.taken` is `PendingWriteBack.accepted`, `owed.again_ms` is `PendingWriteBack.retry_at_ms`,
# and `retries.print` is the fingerprint of an idempotent write.
#
# Only a table with small rows may be WITHOUT ROWID. Its rows are the keys of its B-tree, so a
# search reads each row on its path completely, including all overflow pages.
SCHEMA = """
CREATE TABLE IF NOT EXISTS main_memory (
    key TEXT UNIQUE NOT NULL, value BLOB, version INTEGER NOT NULL, expires_ms INTEGER NOT NULL
);
CREATE INDEX IF NOT EXISTS tombstones ON main_memory (version) WHERE value IS NULL;
CREATE INDEX IF NOT EXISTS deadlines ON main_memory (expires_ms) WHERE expires_ms > 0;
CREATE TABLE IF NOT EXISTS last_uses (key TEXT PRIMARY KEY, at_us INTEGER NOT NULL) WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS delete_last_use AFTER DELETE ON main_memory
BEGIN DELETE FROM last_uses WHERE key = old.key; END;
CREATE TABLE IF NOT EXISTS floors (bucket INTEGER PRIMARY KEY, version INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS known (
    key TEXT UNIQUE NOT NULL, version INTEGER NOT NULL, digest BLOB, expires_ms INTEGER NOT NULL
);
CREATE INDEX IF NOT EXISTS known_deadlines ON known (expires_ms) WHERE expires_ms > 0;
CREATE TABLE IF NOT EXISTS applied (source TEXT, floor INTEGER, operation_id INTEGER, outcome BLOB);
CREATE TABLE IF NOT EXISTS retries (
    name TEXT PRIMARY KEY, print TEXT NOT NULL, until_ms INTEGER NOT NULL, outcome BLOB NOT NULL
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS retries_until ON retries (until_ms);
CREATE TABLE IF NOT EXISTS about (name TEXT PRIMARY KEY, value TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS owed (
    key TEXT PRIMARY KEY, taken INTEGER NOT NULL, tries INTEGER NOT NULL, again_ms INTEGER NOT NULL,
    sent BLOB NOT NULL
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS owed_again ON owed (again_ms);
CREATE INDEX IF NOT EXISTS owed_untaken ON owed (key) WHERE taken = 0;
"""
TABLES = ("main_memory", "known", "owed")  # The tables that are indexed by cache key.
# For each table of an origin, a query that returns a result if the import of a key must be skipped.
# An `owed` row is imported only if its value has already arrived in `main_memory`.
SKIP_IMPORT = {
    "known": "SELECT 1 FROM main_memory WHERE key = ?1 UNION SELECT 1 FROM known WHERE key = ?1",
    "owed": "SELECT 1 WHERE NOT EXISTS (SELECT 1 FROM main_memory WHERE key = ?1) "
    "OR EXISTS (SELECT 1 FROM owed WHERE key = ?1)",
}
RAISE_FLOOR = (
    "INSERT INTO floors VALUES (?, ?) ON CONFLICT (bucket) DO UPDATE "
    "SET version = max(version, excluded.version)"
)
# A key that has been removed since its last use gets no row.
SET_LAST_USES = (
    "REPLACE INTO last_uses "
    "SELECT key, column2 FROM (VALUES {}) CROSS JOIN main_memory ON key = column1"
)
COUNT_TOMBSTONES = "SELECT count(*) FROM main_memory WHERE value IS NULL"
COUNT_ORIGIN_VERSIONS = "SELECT count(*) FROM known"
COUNT_PENDING = "SELECT count(*) FROM owed WHERE taken = 0"
NEXT_RETRY_MS = "SELECT coalesce(min(again_ms), 1 << 62) FROM owed"
