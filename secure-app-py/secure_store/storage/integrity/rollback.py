"""Detection of a database that was replaced with an older copy.

A database cannot reveal this by itself, but the audit log can. The entry of each write names its
record's epoch and sequence number, and is written only after the record is durable on this node.
The log only grows until the node has stored a higher epoch, whose primary may replace it with a
shorter one. An audit entry that refers to a record beyond the end of the database therefore proves
a rollback, unless the database knows a higher epoch than that record's.

This check also works if an attacker has rolled back the commit marker together with the database.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from secure_store.config import ConfigError
from secure_store.storage.audit.audit_files import newest_record
from secure_store.storage.database.database import Database


def detect_rollback(database: Database, audit_files: Iterable[Path], key: bytes) -> str:
    """Return a description of the rollback, or "" if the database is as new as the audit log.

    Only entries after the watermark (the audit position stored in the database) are examined. The
    node may be running, because the database's position is read after the audit entries. For that
    reason, `database` must have no open transaction.

    Raises:
        ConfigError: An audit file cannot be read.
    """
    if database.load_state().repair is not None:
        return ""  # The node knows that it lacks records, and is copying them.
    watermark = database.load_watermark()
    for path in audit_files:
        if not path.is_file():
            continue  # The file does not exist yet, or is a pipe, which would block.
        try:
            epoch, record_seq, entry_seq = newest_record(path, key, watermark.line)
        except OSError as e:
            raise ConfigError(f"audit file {e.filename}: {e.strerror or e}") from None
        last = database.last()
        if (epoch, record_seq) > (last.epoch, last.seq) and database.load_state().epoch <= epoch:
            return (
                f"the database ends at record {last.seq} of epoch {last.epoch}, but audit entry "
                f"{entry_seq} refers to record {record_seq} of epoch {epoch}: the database "
                "was replaced with an older copy"
            )
    return ""
