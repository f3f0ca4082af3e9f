"""Tests of the paged, backward search of the audit log."""

from __future__ import annotations

from pathlib import Path

import pytest

from secure_store.core.audit import FIRST_MAC, AuditEntry, LineEncoder
from secure_store.storage.audit_files import search_entries, segment_path

LINES = 50


@pytest.fixture
def log(tmp_path: Path) -> Path:
    """Write 50 entries to two segments. Every tenth entry belongs to the user Budi."""
    chainer, mac = LineEncoder(bytes(32)), FIRST_MAC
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
        line, mac = chainer.encode(mac, entry)
        with (segment_path(path, 1) if seq <= 20 else path).open("ab") as f:
            f.write(line)
    return path


def found(log: Path, text: str, before: int, limit: int, most: int) -> tuple[list[str], int | None]:
    lines, on = search_entries(log, text, before, limit, most)
    return [line.decode().split('"seq":')[1].split(",")[0] for line in lines], on


def test_the_newest_come_first_and_the_search_goes_on_where_it_was(log: Path) -> None:
    assert found(log, "budi", LINES + 1, 100, 15) == (["50", "40"], 36)
    assert found(log, "budi", 36, 100, 15) == (["30"], 21)
    assert found(log, "budi", 21, 100, 100) == (["20", "10"], None)
    assert found(log, "budi", LINES + 1, 2, 100) == (["50", "40"], 40)


def test_what_only_the_seal_of_a_line_has_in_it_is_not_found(log: Path) -> None:
    assert found(log, '"who"', LINES + 1, 100, 100) == ([], None)
    assert found(log, "nobody", 1, 100, 100) == ([], None)
