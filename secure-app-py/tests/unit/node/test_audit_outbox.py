"""Tests that every decided (committed) write gets exactly one audit entry, even after a crash.

The watermark is a pair of a record number and an audit log line. All records up to that number have
durable audit entries, so recovery only has to check later records.
"""

from pathlib import Path

import msgspec
import pytest

from secure_store.core.audit import AuditWatermark, VerifyCode, verify
from secure_store.core.keyspace.changes import AuditInfo, PutValue, encode_changes
from secure_store.core.replication.records import EMPTY_LOG, Record, next_record
from secure_store.node.audit_outbox import MAX_LINES_AFTER_WATERMARK, AuditOutbox
from secure_store.storage.audit.audit_files import raw_lines
from secure_store.storage.audit.audit_log import AuditLog
from secure_store.storage.keyring import Keyring

KEY = b"m" * 32


def make_history(count: int, *, node: str = "nodeA") -> list[tuple[tuple, Record]]:
    """Return (changes, record) pairs for `count` audited writes."""
    history = []
    last = EMPTY_LOG
    for n in range(1, count + 1):
        changes = (
            PutValue(f"k{n}", 1, b"1", n, 0),
            AuditInfo(node, "set_value", "127.0.0.1", f"k{n}", f"req-{n}", 1_000 + n, "me"),
        )
        record = next_record("c", last, 1, encode_changes(changes))
        last = record.position
        history.append((changes, record))
    return history


class AuditDirectory:
    """One node's audit directory, which a test can reopen and damage."""

    def __init__(self, path: Path) -> None:
        self.path = path / "audit.log"
        self.keyring = Keyring.open_or_create(path / "keyring.json", KEY)

    def open(self) -> tuple[AuditLog, AuditOutbox]:
        audit = AuditLog("nodeA", "log", self.keyring, (self.path,), on_state=lambda _: None)
        audit.start()
        return audit, AuditOutbox("nodeA", audit)

    def lose_lines(self, count: int) -> None:
        """Remove the last `count` lines of the log, as a power failure could."""
        lines = list(raw_lines(self.path))
        self.path.write_bytes(b"".join(lines[: len(lines) - count]))

    def audited_records(self) -> list[int]:
        """Verify the chain, and return the record numbers that its entries refer to."""
        assert verify(raw_lines(self.path), self.keyring.audit_mac_key).code is VerifyCode.OK
        numbers = [msgspec.json.decode(raw).get("record", 0) for raw in raw_lines(self.path)]
        return [number for number in numbers if number]


@pytest.fixture
def audit_dir(tmp_path: Path) -> AuditDirectory:
    return AuditDirectory(tmp_path)


async def decide_all(
    audit_dir: AuditDirectory, history: list[tuple[tuple, Record]]
) -> AuditWatermark:
    """Decide all records, stop cleanly, and return the watermark that could be saved."""
    audit, outbox = audit_dir.open()
    for changes, record in history:
        entry_seq = outbox.on_decided(changes, record.seq)
        assert entry_seq == audit.last_seq
        if (written := audit.wait_written(entry_seq)) is not None:
            await written
    audit.stop()
    return outbox.durable_watermark()


async def test_entry_is_in_file_when_reported_written(audit_dir: AuditDirectory) -> None:
    history = make_history(3)
    audit, outbox = audit_dir.open()
    for changes, record in history:
        entry_seq = outbox.on_decided(changes, record.seq)
        if (written := audit.wait_written(entry_seq)) is not None:
            await written
        assert audit_dir.audited_records()[-1] == record.seq
    audit.stop()


async def test_lost_entries_are_recovered_once(audit_dir: AuditDirectory) -> None:
    history = make_history(6)
    await decide_all(audit_dir, history)
    audit_dir.lose_lines(2)
    for expected_recovered in (2, 0):  # The second start has nothing to recover.
        audit, outbox = audit_dir.open()
        records = [record for _, record in history]
        assert outbox.recover(AuditWatermark(1, 1), records, 6) == expected_recovered
        audit.stop()
        assert audit_dir.audited_records() == [1, 2, 3, 4, 5, 6]


async def test_record_decided_after_start_is_audited_once(audit_dir) -> None:
    history = make_history(5)
    await decide_all(audit_dir, history[:4])
    audit_dir.lose_lines(2)  # Entries 3 and 4 are lost. Record 5 was never decided.
    audit, outbox = audit_dir.open()
    assert outbox.recover(AuditWatermark(), [record for _, record in history], 3) == 1
    for changes, record in history:
        outbox.on_decided(changes, record.seq)  # The engine replays unapplied records.
    audit.stop()
    assert audit_dir.audited_records() == [1, 2, 3, 4, 5]


async def test_existing_entry_is_not_duplicated_when_record_is_decided_again(
    audit_dir: AuditDirectory,
) -> None:
    history = make_history(3)
    await decide_all(audit_dir, history)
    audit, outbox = audit_dir.open()
    assert outbox.recover(AuditWatermark(), [record for _, record in history], 1) == 0
    for changes, record in history:
        assert outbox.on_decided(changes, record.seq) == 0
    audit.stop()
    assert audit_dir.audited_records() == [1, 2, 3]


async def test_only_receiving_node_audits_write(audit_dir: AuditDirectory) -> None:
    history = make_history(3, node="nodeB")
    audit, outbox = audit_dir.open()
    for changes, record in history:
        assert outbox.on_decided(changes, record.seq) == 0
    assert outbox.recover(AuditWatermark(), [record for _, record in history], 3) == 0
    assert outbox.durable_watermark() == AuditWatermark(3, 0)
    audit.stop()
    assert audit_dir.audited_records() == []


async def test_records_after_snapshot_get_new_entries(audit_dir: AuditDirectory) -> None:
    await decide_all(audit_dir, make_history(4))
    audit, outbox = audit_dir.open()
    old_records = [record for _, record in make_history(4)]
    outbox.recover(AuditWatermark(1, 1), old_records, 1)
    outbox.on_snapshot(2)  # The snapshot ends at record 2, so records 3 and 4 are discarded.
    assert (outbox.durable_watermark(), outbox.snapshot_count) == (AuditWatermark(2, 1), 1)
    changes = (AuditInfo("nodeA", "set_value", "", "other", "other-3", 9_000, "me"),)
    assert outbox.on_decided(changes, 3) > 0
    audit.stop()
    assert audit_dir.audited_records() == [1, 2, 3, 4, 3]


@pytest.mark.parametrize("visible_seq", [1, 4])
async def test_records_that_follow_a_shorter_snapshot_are_not_audited_again(
    audit_dir: AuditDirectory, visible_seq: int
) -> None:
    history = make_history(4)
    await decide_all(audit_dir, history)
    audit, outbox = audit_dir.open()
    outbox.recover(AuditWatermark(1, 1), [record for _, record in history], visible_seq)
    undecided = [(record, changes) for changes, record in history[visible_seq:]]
    outbox.before_snapshot(history[visible_seq - 1][1].position, undecided)
    outbox.on_snapshot(2)
    for changes, record in history[2:]:
        outbox.on_decided(changes, record.seq, record.epoch)
    audit.stop()
    assert audit_dir.audited_records() == [1, 2, 3, 4]


async def test_records_are_not_audited_again_after_a_repair(audit_dir: AuditDirectory) -> None:
    history = make_history(4)
    await decide_all(audit_dir, history)
    audit, outbox = audit_dir.open()
    outbox.recover(AuditWatermark(1, 1), [], 0)  # The repair has discarded the log.
    outbox.before_snapshot(EMPTY_LOG, [])
    outbox.on_snapshot(2)
    for changes, record in history[2:]:
        outbox.on_decided(changes, record.seq, record.epoch)
    audit.stop()
    assert audit_dir.audited_records() == [1, 2, 3, 4]


async def test_watermark_covers_only_durable_entries(audit_dir: AuditDirectory) -> None:
    history = make_history(2)
    audit, outbox = audit_dir.open()
    outbox.on_decided(*_changes_and_seq(history[0]))
    assert outbox.durable_watermark() == AuditWatermark()
    durable = audit.append(
        "x", addr="", outcome="denied", request_id="", status=403, who="", urgent=True
    )
    assert durable is not None
    await durable
    assert outbox.durable_watermark() == AuditWatermark(1, 1)
    audit.stop()


async def test_watermark_advances_with_reads_alone(audit_dir: AuditDirectory) -> None:
    audit, outbox = audit_dir.open()
    changes, record = make_history(1)[0]
    outbox.on_decided(changes, record.seq)
    for _ in range(MAX_LINES_AFTER_WATERMARK + 10):
        audit.append_read("get", "127.0.0.1", "r", "me", "k")
    durable = audit.append(
        "x", addr="", outcome="denied", request_id="", status=403, who="", urgent=True
    )
    assert durable is not None
    assert outbox.durable_watermark().line == 0, "the entries are not durable yet"
    await durable
    outbox.durable_watermark()
    watermark = outbox.durable_watermark()
    assert watermark == AuditWatermark(1, audit.seq)
    audit.stop()


def _changes_and_seq(item: tuple[tuple, Record]) -> tuple[tuple, int]:
    return item[0], item[1].seq


async def test_watermark_does_not_pass_entries_of_undecided_records(
    audit_dir: AuditDirectory,
) -> None:
    """Crash twice, the second time before all records of the first run are decided again."""
    history = make_history(6)
    watermark = await decide_all(audit_dir, history[:2])
    await decide_all(audit_dir, history[2:])  # No watermark is saved after record 2.
    audit, outbox = audit_dir.open()
    assert outbox.recover(watermark, [record for _, record in history], 4) == 0
    # Records 5 and 6 have entries, but are not decided again yet.
    saved_watermark = outbox.durable_watermark()
    audit.stop()
    assert saved_watermark.record == 4
    audit, outbox = audit_dir.open()
    assert outbox.recover(saved_watermark, [record for _, record in history], 6) == 0
    assert outbox.durable_watermark() == AuditWatermark(6, audit.last_seq)
    audit.stop()
    assert audit_dir.audited_records() == [1, 2, 3, 4, 5, 6]
