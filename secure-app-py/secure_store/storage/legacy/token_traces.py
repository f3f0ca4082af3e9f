"""The traces of a tokens file in the data of releases up to 0.8.0, which stored no mark."""

from secure_store.core.access.lineage import FILE_PREFIX, read_static_ids
from secure_store.core.keyspace.changes import AuditInfo, decode_changes
from secure_store.storage.database.database import Database

MAX_RECORDS = 1000  # Each start with the demo tokens reads this much of the log's end.


def has_traces_of_tokens_file(database: Database) -> bool:
    """Return whether the node has loaded a tokens file, or a token from one has changed the data.

    A replica and a backup have only the second kind of trace.
    """
    # Releases from 0.4.0 on wrote this file as soon as they had loaded a token from a file.
    if database.path.with_name("static_roles.json").exists():
        return True
    tokens = database.load_tokens().by_accessor.values()
    if any(read_static_ids(token.ceilings, token.parent) for token in tokens):
        return True
    (first_seq,) = database.db.execute("SELECT min(seq) FROM log").fetchone()
    after_seq = max((first_seq or 1) - 1, database.last().seq - MAX_RECORDS)
    return any(
        type(change) is AuditInfo and change.who.startswith(FILE_PREFIX)
        for record in database.read_log(after_seq, MAX_RECORDS, 1 << 62) or ()
        for change in decode_changes(record.payload)
    )
