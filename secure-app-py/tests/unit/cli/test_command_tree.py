"""Tests of the exit codes, flag spellings and error output that scripts rely on.

Client commands report errors as click does. Admin commands report them on one line, like a node.
"""

import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from click.shell_completion import ShellComplete

from secure_store.cli.main import main
from secure_store.cli.maintenance.doctor import doctor_command
from secure_store.config import Config
from secure_store.transport.tls import make_certificate
from secure_store.vendor.nodekit.config.settings import HelpRequested, load
from secure_store.vendor.nodekit.system import process
from store_support import script
from testkit.cluster import Reservation

ADMIN_COMMANDS = (
    "approle audit backup cert doctor init key login policy promote quarantine restore token"
)
CLIENT_COMMANDS = "delete destroy export get history import list run set status undelete"
CHECK = "policy check reader read"


class Result(NamedTuple):
    exit_code: int
    stdout: str
    stderr: str


type Run = Callable[[str, str], Result]


@pytest.fixture
def run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[Run]:
    """Yield a function that runs a command line. No node listens at the configured URL."""
    monkeypatch.chdir(tmp_path)
    Path("p.json").write_text(
        '[{"pattern":"a","verbs":["read"]},{"pattern":"-5","verbs":["read"]}]'
    )
    Path("a.env").write_text("A=1\n")
    Path("token").write_text("t")
    make_certificate(Path("server.crt"), Path("server.key"), ("127.0.0.1",))
    reservation = Reservation()
    monkeypatch.setenv("SECURE_STORE_URL", f"https://{reservation.address}")
    for name in ("TOKEN", "CERT", "CA"):
        monkeypatch.delenv(f"SECURE_STORE_{name}", raising=False)

    def run_command(program: str, command: str) -> Result:
        monkeypatch.setattr(process, "program", "main.py")
        if program == "main.py":
            return Result(script.main(shlex.split(command)), *capsys.readouterr())
        with pytest.raises(SystemExit) as exited:
            main(shlex.split(command), prog_name=program)
        return Result(exited.value.code, *capsys.readouterr())

    yield run_command
    reservation.release()


def test_help_lists_every_command(run: Run) -> None:
    listing = run("secure-store", "--help").stdout.partition("Commands:\n")[2].partition("\n\n")[0]
    names = [line.split()[0] for line in listing.splitlines()]
    assert names == sorted(f"{ADMIN_COMMANDS} {CLIENT_COMMANDS} dev members serve witness".split())


@pytest.mark.parametrize("program", ["main.py", "secure-store"])
def test_admin_commands_have_help(run: Run, program: str) -> None:
    for name in ADMIN_COMMANDS.split():
        for flag in ("-h", "--help"):
            exit_code, stdout, stderr = run(program, f"{name} {flag}")
            assert (exit_code, stderr) == (0, "")
            assert f"usage: {program} {name}".lower() in stdout.lower()


@pytest.mark.parametrize("program", ["main.py", "secure-store"])
def test_witness_parses_its_flags_as_a_node_does(run: Run, program: str) -> None:
    assert "Run a witness" in run(program, "witness --help").stdout
    exit_code, _, stderr = run(program, "witness --unknown")
    assert exit_code == 2
    assert stderr.startswith(f"{program} witness: error: ")


@pytest.mark.parametrize("program", ["main.py", "secure-store"])
@pytest.mark.parametrize(
    ("command", "exit_code", "message"),
    [
        (f"{CHECK} a --file p.json", 0, ""),
        (f"{CHECK} b --file p.json", 1, ""),
        (f"{CHECK} --file p.json -- -5", 0, ""),
        (f"{CHECK} -5 --file p.json", 2, "error: No such option"),
        (f"{CHECK} a --FILE=p.json --Token-File x", 0, ""),
        (
            f"{CHECK} a --file p.json \N{EM DASH}Token-File x",
            2,
            "error: Type --Token-File with two",
        ),
        (f"{CHECK} a --file --url", 2, "error: Invalid value for '--file': the value is missing"),
        (f"{CHECK} a --file p.json --token-file x --token_file y", 2, "error: Invalid value for"),
        (f"{CHECK} a --file p.json --url ftp://unused", 0, ""),
        ("key new.key", 0, ""),
        ("key a.env", 2, "error: a.env already exists"),
        ("key rotat", 2, "error: No such command 'rotat'."),
        ("token", 2, "error: Missing command."),
        ("token lost", 2, "error: No such command 'lost'."),
        ("approle list-secret-ids", 2, "error: Missing argument"),
        ("token list --tokn-File x", 2, "error: No such option"),
        ("token list --url", 2, "error: Option '--url' requires an argument"),
        ("token list --url ftp://a", 2, "error: --url: not the URL of a node"),
        ("token list --timeout x", 2, "error: Invalid value for '--timeout'"),
        ("token list --cert missing", 2, "error: --cert/--ca/--pin: certificate missing"),
        ("token list", 2, "error: a token is required"),
        ("token list --token_file token --timeout 0", 1, "refused: "),
    ],
)
def test_admin_command_reports_an_error_on_one_line(
    run: Run, program: str, command: str, exit_code: int, message: str
) -> None:
    result = run(program, command)
    assert result.exit_code == exit_code
    assert result.stderr.startswith(f"{program}: {message}" if message else "")
    assert len(result.stderr.splitlines()) == bool(message)


@pytest.mark.parametrize(
    ("command", "exit_code", "message"),
    [
        ("IMPORT a.env --prefix a/ --Dry-Run --TOKEN-FILE x", 0, ""),
        ("POLICY check reader read a --file p.json", 0, ""),
        ("get", 2, "Usage: secure-store get"),
        ("get a --tokenFile token", 2, "Usage: secure-store get"),
        ("get a --url ftp://a", 2, "Usage: secure-store get"),
        ("import a.env --prefix a/ --dry_run --url ftp://a", 2, "Usage: secure-store import"),
        ("get a", 2, "secure-store: a token is required"),
        ("get a --cert missing", 2, "secure-store: --cert/--ca/--pin: certificate missing"),
        ("get a --token_file token --timeout -1", 2, "secure-store: --timeout: expected"),
        ("get a --token_file token --timeout 0", 69, "secure-store: "),
        ("status", 1, ""),
        ("unknown", 2, "Usage: secure-store"),
    ],
)
def test_client_command_follows_click_conventions(
    run: Run, command: str, exit_code: int, message: str
) -> None:
    result = run("secure-store", command)
    assert result.exit_code == exit_code
    assert result.stderr.startswith(message)


def test_script_has_every_command(run: Run) -> None:
    for name in f"{CLIENT_COMMANDS} dev members".split():
        exit_code, stdout, _ = run("main.py", f"{name} --help")
        assert exit_code == 0
        assert stdout.startswith(f"Usage: main.py {name} ")


@pytest.mark.parametrize(
    ("words", "incomplete", "expected"),
    [("", "to", ["token"]), ("key", "ro", ["rotate"]), ("token list --url", "", [])],
)
def test_completion_reaches_admin_commands(
    monkeypatch: pytest.MonkeyPatch, words: str, incomplete: str, expected: list[str]
) -> None:
    monkeypatch.setattr(process, "program", "main.py")
    completer = ShellComplete(main, {}, "secure-store", "_SECURE_STORE_COMPLETE")
    assert [item.value for item in completer.get_completions(words.split(), incomplete)] == expected


@pytest.mark.cluster
@pytest.mark.skipif(not hasattr(sys, "lazy_modules"), reason="this Python has no lazy imports")
def test_help_imports_no_admin_command() -> None:
    code = (
        "import sys; from secure_store.cli.main import main; "
        "main(['--help'], standalone_mode=False); print(*sys.modules)"
    )
    service_dir = Path(script.__file__).parents[2]
    output = subprocess.check_output([sys.executable, "-c", code], cwd=service_dir, text=True)
    heavy_modules = {
        "secure_store.cli.maintenance.doctor",
        "secure_store.cli.access.tokens",
        "secure_store.server",
    }
    assert "secure_store.cli.main" in output.split()
    assert heavy_modules.isdisjoint(output.split())


def test_doctor_accepts_every_flag_of_a_node() -> None:
    with pytest.raises(HelpRequested) as caught:
        load(Config, ["--help"], {}, "SECURE", "")
    flags = set(re.findall(r"--\w+", str(caught.value))) - {"--help"}
    assert flags <= {flag for option in doctor_command.params for flag in option.opts}
