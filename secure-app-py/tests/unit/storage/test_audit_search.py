"""Tests of the paged, backward search of the audit log."""

from pathlib import Path

import pytest

from secure_store.core.audit import FIRST_MAC, AuditEntry, LineEncoder
from secure_store.storage.audit.audit_files import search_entries, segment_path

LINES = 50


@pytest.fixture
def log(tmp_path: Path) -> Path:
    """Write 50 entries to two segments. Every tenth entry belongs to the user Budi."""
    encoder, mac = LineEncoder(bytes(32)), FIRST_MAC
    path = tmp_path / "audit.log"
    for seq in range(1, LINES + 1):
        who = "Budi" if seq % 10 == 0 else "anna"
        entry = AuditEntry(
            action="get",
            addr="",
            node="nodeA",
            outcome="allowed",
            request_id=f"r{seq}",
            seq=seq,
            status=200,
            ts="2026-01-01T00:00:00.000Z",
            who=who,
        )
        line, mac = encoder.encode(mac, entry)
        with (segment_path(path, 1) if seq <= 20 else path).open("ab") as f:
            f.write(line)
    return path


def search(
    log: Path, text: str, before: int, limit: int, max_scanned: int
) -> tuple[list[str], int | None]:
    """Return the matching sequence numbers, and the `before` value for the next page or None."""
    lines, next_before = search_entries(log, text, before, limit, max_scanned)
    return [line.decode().split('"seq":')[1].split(",")[0] for line in lines], next_before


def test_search_returns_newest_first_and_resumes(log: Path) -> None:
    assert search(log, "budi", LINES + 1, 100, 15) == (["50", "40"], 36)
    assert search(log, "budi", 36, 100, 15) == (["30"], 21)
    assert search(log, "budi", 21, 100, 100) == (["20", "10"], None)
    assert search(log, "budi", LINES + 1, 2, 100) == (["50", "40"], 40)


def test_search_ignores_json_field_names(log: Path) -> None:
    assert search(log, '"who"', LINES + 1, 100, 100) == ([], None)
    assert search(log, "nobody", 1, 100, 100) == ([], None)
