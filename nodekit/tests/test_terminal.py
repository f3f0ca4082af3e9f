"""Tests for command output to terminals and pipes."""

from __future__ import annotations

import re

import pytest

from nodekit.cli import progress, terminal

EVIL = "a\x1b[2Jb\u202ec\nd"


def test_a_terminal_is_told_nothing_by_what_clients_store(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    terminal.print_value(EVIL + "\te")
    assert capsys.readouterr().out == "a\\x1b[2Jb\\u202ec\nd\te\n"


def test_a_pipe_gets_every_byte(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    terminal.print_value(EVIL)
    assert capfdbinary.readouterr().out == EVIL.encode() + b"\n"


def test_a_table_is_columns_for_people_and_lines_of_json_for_scripts(
    capfd: pytest.CaptureFixture[str],
) -> None:
    rows: list[dict[str, object]] = [
        {"lock_name": "a\nb", "waiters": 2, "more": 1},
        {"lock_name": "c", "waiters": None},
    ]
    terminal.print_table(("lock_name", "waiters"), rows)
    assert capfd.readouterr().out == "LOCK NAME  WAITERS\na\\x0ab     2\nc          -\n"
    terminal.print_table(("lock_name", "waiters"), rows[1:], always_json=True)
    assert capfd.readouterr().out == '{"lock_name":"c","waiters":null}\n'


@pytest.mark.parametrize("on_terminal", [True, False])
def test_progress_is_shown_to_people_only(capsys, monkeypatch, on_terminal):
    monkeypatch.setattr("sys.stderr.isatty", lambda: on_terminal)
    assert list(progress.track("Reading", ["a", "bcd"], 4, len)) == ["a", "bcd"]
    out, err = capsys.readouterr()
    assert out == ""
    assert re.findall(r"(\d+)%", err) == (["0", "25", "100"] if on_terminal else [])
