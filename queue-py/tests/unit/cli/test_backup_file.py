"""Tests of how a backup file stores nack reasons."""

from io import BytesIO
from pathlib import Path

import pytest

from message_queue.cli import backup_file
from message_queue.cli.backup_file import BackupWriter, Contents, InvalidBackupError, read_records
from message_queue.core.backup_records import BackupRecord, MessageRecord, TopicRecord

FIXTURE = Path(__file__).parents[2] / "fixtures" / "backup_nack_reasons.jsonl"
SOURCE = '"source_id":"x","source":"s","reason":"max_deliveries"'
RECORDS: list[BackupRecord] = [
    TopicRecord("events", {}, {}),
    MessageRecord("s", "0"),
    MessageRecord("s.dead", "1", origin=f'{{{SOURCE},"nack_reason":"why"}}'),
    MessageRecord("s.dead", "2", origin=f"{{{SOURCE}}}"),
    MessageRecord("s.dead", "3", origin=f'{{{SOURCE},"nack_reason":"é\\n"}}'),
]


def write_backup() -> bytes:
    writer = BackupWriter(file := BytesIO())
    for record in RECORDS:
        writer.write(record)
    writer.finish()
    return file.getvalue()


def read_backup(data: bytes) -> list[BackupRecord]:
    file, contents = BytesIO(data), Contents()
    list(read_records(file, contents))
    return [record for record, _ in read_records(file, contents)]


def test_reasons_are_stored_in_the_last_line() -> None:
    _, *records, trailer = write_backup().splitlines()
    assert not any(b"nack_reason" in record for record in records)
    assert [*records, trailer] == FIXTURE.read_bytes().splitlines()[1:]
    assert read_backup(FIXTURE.read_bytes()) == RECORDS


def test_reasons_beyond_the_limit_stay_in_their_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_file, "MAX_REASONS_BYTES", 1)
    data = write_backup()
    assert "é".encode() not in data.splitlines()[-1]
    assert read_backup(data) == RECORDS


def test_changed_reason_is_detected() -> None:
    with pytest.raises(InvalidBackupError, match="checksum"):
        read_backup(FIXTURE.read_bytes().replace(b"why", b"how"))
