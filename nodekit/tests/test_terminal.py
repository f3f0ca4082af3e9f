"""Tests for command output to terminals and pipes."""

import re

import pytest

from nodekit.cli import progress, terminal

UNSAFE_TEXT = "a\x1b[2Jb\u202ec\nd"


def test_control_characters_are_escaped_on_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    terminal.print_value(UNSAFE_TEXT + "\te")
    assert capsys.readouterr().out == "a\\x1b[2Jb\\u202ec\nd\te\n"


def test_pipe_receives_value_unchanged(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    terminal.print_value(UNSAFE_TEXT)
    assert capfdbinary.readouterr().out == UNSAFE_TEXT.encode() + b"\n"


def test_table_prints_columns_or_json_lines(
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
def test_progress_is_shown_only_on_terminal(capsys, monkeypatch, on_terminal):
    monkeypatch.setattr("sys.stderr.isatty", lambda: on_terminal)
    assert list(progress.track("Reading", ["a", "bcd"], 4, len)) == ["a", "bcd"]
    out, err = capsys.readouterr()
    assert out == ""
    assert re.findall(r"(\d+)%", err) == (["0", "25", "100"] if on_terminal else [])
