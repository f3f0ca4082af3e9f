"""The operating manual lists the flags that a node accepts."""

from pathlib import Path

from message_queue.config import Config
from message_queue.vendor.nodekit.config.settings import settings_table


def test_manual_contains_current_flag_table() -> None:
    page = Path(__file__).parents[2] / "docs" / "operating.md"
    assert settings_table(Config) in page.read_text(encoding="utf-8")
