"""Tests of the program name and output handling of `main.py` and `secure-store`."""

from __future__ import annotations

import errno
import os
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from secure_store import config
from secure_store.cli import keys, script
from secure_store.cli.main import main
from secure_store.vendor.nodekit.system import process


def called(words: list[str]) -> None:
    raise SystemExit(script.main(words))


@pytest.mark.parametrize("words", ["token --help", "key rotate --help", "token list --pin 1"])
def test_an_operators_command_names_itself_as_it_was_typed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], words: str
) -> None:
    monkeypatch.setattr(process, "program", "main.py")  # Both entry points overwrite it.
    with pytest.raises(SystemExit):
        called(words.split())
    of_the_file = "".join(capsys.readouterr())
    assert "main.py" in of_the_file
    installed = CliRunner().invoke(main, words.split(), prog_name="secure-store").output
    assert installed.split() == of_the_file.replace("main.py", "secure-store").split()


@pytest.mark.parametrize("program", ["main.py", "secure-store"])
def test_a_node_names_the_commands_that_help_it(
    monkeypatch: pytest.MonkeyPatch, program: str
) -> None:
    monkeypatch.setattr(process, "program", f"{program} serve".replace(".py serve", ".py"))
    assert config.command_line("doctor") == f"{program} doctor"


@pytest.mark.parametrize("words", ["policy check r read a --file p.json", "token --help"])
def test_a_reader_who_has_seen_enough_ends_a_command_quietly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("p.json").write_text('{"r":[{"pattern":"a","verbs":["read"]}]}')
    reads, writes = os.pipe()
    os.close(reads)
    with os.fdopen(writes, "w") as output:
        monkeypatch.setattr(sys, "stdout", output)
        assert script.main(words.split()) == 1


def test_a_certificate_that_finds_no_room_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(keys, "make_certificate", full)
    files = ["--cert", str(tmp_path / "a.crt"), "--key", str(tmp_path / "a.key")]
    assert script.main(["cert", *files]) == 2
    assert f"{tmp_path / 'a.crt'}: " in capsys.readouterr().err
