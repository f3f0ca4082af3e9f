"""Tests that the audit log reveals a database that was replaced with an older copy."""

import shutil
from pathlib import Path

import pytest

from secure_store.core.audit import AuditWatermark
from secure_store.core.keyspace.changes import AuditInfo, PutValue, encode_changes
from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.records import EMPTY_LOG, Position, next_record
from secure_store.node.audit_outbox import AuditOutbox
from secure_store.storage.audit.audit_log import AuditLog
from secure_store.storage.database.database import Database
from secure_store.storage.integrity.rollback import detect_rollback
from secure_store.storage.keyring import Keyring


class NodeFiles:
    """One node's files, written in the real order: first the record, then its audit entry."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.keyring = Keyring.open_or_create(directory / "keyring.json", b"m" * 32)
        self.path, self.log = directory / "store.db", directory / "audit.log"
        self.last: Position = EMPTY_LOG
        self.epoch = 1
        Database(self.path, self.keyring, writable=True).close()

    def write(self, count: int, *, save_watermark: bool = True) -> None:
        """Write `count` audited records.

        With `save_watermark`, also store in the database how far the audit log has progressed.
        """
        database = Database(self.path, self.keyring, writable=True)
        audit = AuditLog("nodeA", "log", self.keyring, (self.log,), on_state=lambda _: None)
        audit.start()
        outbox = AuditOutbox("nodeA", audit)
        outbox.recover(database.load_watermark(), (), self.last.seq)
        for _ in range(count):
            number = self.last.seq + 1
            changes = (
                PutValue(f"k{number}", 1, b"1", 1, 0),
                AuditInfo("nodeA", "set_value", "", f"k{number}", f"r{number}", 1, "me"),
            )
            record = next_record("c", self.last, self.epoch, encode_changes(changes))
            with database.transaction():
                database.append((record,))
            outbox.on_decided(changes, record.seq, record.epoch)
            self.last = record.position
        audit.stop()
        if save_watermark:
            with database.transaction():
                database.save_watermark(AuditWatermark(self.last.seq, audit.last_seq))
        database.close()

    def copy(self) -> Path:
        copy_path = self.directory / "kept.db"
        database = Database(self.path, self.keyring, writable=True)
        copy_path.unlink(missing_ok=True)
        database.copy_to(copy_path)
        database.close()
        return copy_path

    def roll_back_to(self, copy_path: Path) -> None:
        for path in self.directory.glob("store.db*"):
            path.unlink()
        shutil.copy(copy_path, self.path)

    def detect(self) -> str:
        """Return a description of the rollback, or an empty string if none is detected."""
        database = Database(self.path, self.keyring)
        try:
            return detect_rollback(database, (self.log,), self.keyring.audit_mac_key)
        finally:
            database.close()


@pytest.fixture
async def node(tmp_path: Path) -> NodeFiles:
    return NodeFiles(tmp_path)


@pytest.mark.parametrize("save_watermark", [True, False])
async def test_rollback_is_detected_from_later_audit_entries(
    node: NodeFiles, save_watermark: bool
) -> None:
    node.write(3, save_watermark=save_watermark)
    copy_path = node.copy()
    assert node.detect() == ""
    node.write(1, save_watermark=save_watermark)
    assert node.detect() == ""
    node.roll_back_to(copy_path)
    assert "ends at record 3 of epoch 1" in node.detect()
    assert "refers to record 4 of epoch 1" in node.detect()


async def test_shorter_log_of_higher_epoch_is_not_rollback(node: NodeFiles) -> None:
    """A former primary with records 1 to 5 installs a snapshot at record 3 of epoch 2."""
    node.write(5, save_watermark=False)  # Killed before it saved the watermark.
    database = Database(node.path, node.keyring, writable=True)
    with database.transaction():
        database.install(Position(2, 3, b"h" * 32), DurableState(epoch=2, cluster_id="c"))
    database.close()
    assert node.detect() == ""
    node.last, node.epoch = Position(2, 3, b"h" * 32), 2
    node.write(1)
    assert node.detect() == ""


async def test_entries_with_foreign_mac_are_ignored(node: NodeFiles, tmp_path: Path) -> None:
    """Entries with another key's MAC may be forged, or may predate a restore from backup."""
    other_dir = tmp_path / "other"
    other_dir.mkdir()
    other_node = NodeFiles(other_dir)
    other_node.write(9)
    node.write(2)
    shutil.copy(other_node.log, node.log)
    assert node.detect() == ""
