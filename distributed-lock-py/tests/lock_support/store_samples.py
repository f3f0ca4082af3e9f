"""Sample data for the storage tests."""

from lock_manager.core.raft import Configuration, EntryKind, LogEntry, Member
from lock_manager.storage import Owner

OWNER = Owner("node1", 1, "127.0.0.1:7000", "127.0.0.1:8000")
MEMBERS = Configuration((Member(node_id=1), Member(node_id=2)))


def entry(index: int, term: int, size: int = 40) -> LogEntry:
    """Return a log entry with a payload of `size` bytes."""
    return LogEntry(index, term, EntryKind.COMMAND, bytes([index % 251]) * size)
