"""A check that the tests named in `docs/asvs.md`, the OWASP ASVS security checklist, exist."""

from __future__ import annotations

import re
from pathlib import Path

SERVICE_DIR = Path(__file__).resolve().parents[2]


def test_asvs_table_refers_to_existing_tests() -> None:
    table = [
        line
        for line in (SERVICE_DIR / "docs" / "asvs.md").read_text().splitlines()
        if re.match(r"\| \d", line)
    ]
    assert len(table) > 30
    defined_tests = set()
    for path in (SERVICE_DIR / "tests").rglob("test_*.py"):
        defined_tests |= set(
            re.findall(r"^(?:async )?def (test_\w+)", path.read_text(), re.MULTILINE)
        )
    for row in table:
        test_names = re.findall(r"`(test_\w+)`", row)
        assert test_names, f"no test for {row[:40]}"
        assert set(test_names) <= defined_tests, set(test_names) - defined_tests
