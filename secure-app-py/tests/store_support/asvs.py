"""The table in `docs/asvs.md`, which names the tests of each security requirement."""

import re
from pathlib import Path

SERVICE_DIR = Path(__file__).resolve().parents[2]


def read_evidence():
    """Return the requirement numbers and the set of test names of each row."""
    rows = re.findall(r"(?m)^\| (\d.*?) \|(.*)", (SERVICE_DIR / "docs/asvs.md").read_text("utf-8"))
    return [(numbers, set(re.findall(r"`(test_\w+)`", rest))) for numbers, rest in rows]
