"""Tests of the program name and output handling of `main.py` and `secure-store`."""

import errno
import os
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from secure_store.cli.main import main
from secure_store.cli.maintenance import keys
from secure_store.vendor.nodekit.system import process
from store_support import script


def run_script(args: list[str]) -> None:
    raise SystemExit(script.main(args))


@pytest.mark.parametrize("command", ["token --help", "key rotate --help", "token list --pin 1"])
def test_output_uses_invoked_program_name(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    # Both entry points set `process.program`. Patching it first restores it after the test.
    monkeypatch.setattr(process, "program", "main.py")
    with pytest.raises(SystemExit):
        run_script(command.split())
    script_output = "".join(capsys.readouterr())
    assert "main.py" in script_output
    executable_output = CliRunner().invoke(main, command.split(), prog_name="secure-store").output
    assert executable_output.split() == script_output.replace("main.py", "secure-store").split()


@pytest.mark.parametrize("command", ["policy check r read a --file p.json", "token --help"])
def test_broken_pipe_exits_with_1(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("p.json").write_text('{"r":[{"pattern":"a","verbs":["read"]}]}')
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    with os.fdopen(write_fd, "w") as output:
        monkeypatch.setattr(sys, "stdout", output)
        assert script.main(command.split()) == 1


def test_cert_on_full_disk_reports_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def raise_disk_full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(keys, "make_certificate", raise_disk_full)
    files = ["--cert", str(tmp_path / "a.crt"), "--key", str(tmp_path / "a.key")]
    assert script.main(["cert", *files]) == 2
    assert f"{tmp_path / 'a.crt'}: " in capsys.readouterr().err


@pytest.mark.parametrize(
    ("args", "exit_code"),
    [
        (["-5", "--file", "p.json"], 2),
        (["-a b", "--file", "p.json"], 2),
        (["--file", "p.json", "--", "-k"], 0),
        (["-k", "--file", "p.json"], 2),
        (["k", "--file", "p.json", "--ca", "-h"], 2),
        (["k", "--file", "p.json", "--ca"], 2),
    ],
)
def test_argument_with_leading_hyphen_needs_a_separator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, args: list[str], exit_code: int
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("p.json").write_text('[{"pattern":"*","verbs":["read"]}]')
    assert script.main(["policy", "check", "reader", "read", *args]) == exit_code
