"""Detection of a database that was replaced with an older copy.

A database cannot reveal this by itself, but the audit log can. The entry of each write names its
record's epoch and sequence number, and is written only after the record is durable on this node.
The log only grows until the node has stored a higher epoch, whose primary may replace it with a
shorter one. An audit entry that refers to a record beyond the end of the database therefore proves
a rollback, unless the database knows a higher epoch than that record's.

This check also works if an attacker has rolled back the commit marker together with the database.
"""

from collections.abc import Sequence
from pathlib import Path

from secure_store.config import ConfigError
from secure_store.storage.audit.audit_files import newest_record
from secure_store.storage.database.database import Database


def detect_rollback(database: Database, audit_files: Sequence[Path], key: bytes) -> str:
    """Return a description of the rollback, or "" if the database is as new as the audit log.

    Only entries after the watermark (the audit position stored in the database) are examined. The
    node may be running, because the database's position is read after the audit entries. For that
    reason, `database` must have no open transaction.

    Raises:
        ConfigError: None of the audit files can be read.
    """
    if database.load_state().repair is not None:
        return ""  # The node knows that it lacks records, and is copying them.
    audited = read_audited_records(audit_files, key, database.load_watermark().line)
    for epoch, record_seq, entry_seq in audited:
        last = database.last()
        if (epoch, record_seq) > (last.epoch, last.seq) and database.load_state().epoch <= epoch:
            return (
                f"the database ends at record {last.seq} of epoch {last.epoch}, but audit entry "
                f"{entry_seq} refers to record {record_seq} of epoch {epoch}: the database "
                "was replaced with an older copy"
            )
    return ""


def read_audited_records(
    audit_files: Sequence[Path], key: bytes, after_seq: int
) -> list[tuple[int, int, int]]:
    """Return the `newest_record` of each copy of the audit log that exists and can be read.

    Raises:
        ConfigError: None of the audit files can be read.
    """
    records, failures = [], []
    for path in audit_files:
        try:
            if path.is_file():  # The file may not exist yet, or be a pipe, which would block.
                records.append(newest_record(path, key, after_seq))
        except OSError as e:
            failures.append(f"audit file {e.filename or path}: {e.strerror or e}")
    if failures and len(failures) == len(audit_files):
        raise ConfigError("; ".join(failures))
    return records
