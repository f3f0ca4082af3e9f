"""The mark of a database that has been served with a tokens file.

The demo tokens are public, so a node must never accept them for such data. The mark is a row in
`meta`, which backups include. It is not replicated. Instead, a node with the demo tokens halts when
it meets a peer with a tokens file, before it receives any data.
"""

from contextlib import suppress

from secure_store.storage.database.damage import DATABASE_ERRORS
from secure_store.storage.database.database import Database
from secure_store.storage.legacy.token_traces import has_traces_of_tokens_file

_ROW = "secured"


def mark_secured(database: Database) -> None:
    """Mark a database, in the caller's transaction."""
    database.put_meta(_ROW, b"1")


def is_secured(database: Database) -> bool:
    """Return whether a database has the mark, or an earlier release has used a tokens file."""
    with suppress(*DATABASE_ERRORS):  # The integrity checks report damage, and can repair it.
        row = database.db.execute("SELECT 1 FROM meta WHERE name = ?", (_ROW,)).fetchone()
        return row is not None or has_traces_of_tokens_file(database)
    return False
