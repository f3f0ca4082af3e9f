"""Tests for running user commands: exit codes, signals and termination of descendants."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from nodekit.cli import subprocesses

posix = pytest.mark.skipif(sys.platform == "win32", reason="requires sh and POSIX signals")
# Starts a child that ignores SIGTERM and stays connected to the port in argv[1] until it dies.
FAMILY = """
import subprocess, sys
stays = '''
import signal, socket, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN)
socket.create_connection(("127.0.0.1", int(sys.argv[1]))).recv(1)
'''
subprocess.run([sys.executable, "-c", stays, sys.argv[1]])
"""


async def _wrote(path: Path) -> str:
    """Wait until the file contains a complete line, and return that line."""
    async with asyncio.timeout(30):
        while not (line := _line(path)):  # noqa: ASYNC110 - polling a file
            await asyncio.sleep(0.01)
    return line


def _line(path: Path) -> str:
    text = path.read_text() if path.exists() else ""
    return text.strip() if text.endswith("\n") else ""


@posix
@pytest.mark.parametrize(
    ("command", "code"),
    [("exit 3", 3), ("kill -9 $$", 137), ('read x; test "$x$A" = hellob', 0)],
)
def test_its_exit_code_is_what_a_shell_would_say(command: str, code: int) -> None:
    async def main(commands: subprocesses.CommandRunner) -> int:
        return await commands.run(["sh", "-c", command], {"A": "b"}, b"hello\n")

    assert subprocesses.run(main) == code


@posix
def test_what_cannot_be_run_has_the_codes_of_shells(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async def main(commands: subprocesses.CommandRunner) -> int:
        return await commands.run([str(tmp_path)], {}) * 1000 + await commands.run(["no-such"], {})

    assert subprocesses.run(main) == 126_127
    assert capfd.readouterr().err.splitlines()[-1] == "no-such: No such file or directory"


@posix
def test_a_signal_reaches_the_command_and_all_that_it_started(tmp_path: Path) -> None:
    inner = f"trap 'echo got > {tmp_path}/inner; exit' TERM; echo up > {tmp_path}/up"
    script = f"({inner}; for i in $(seq 500); do sleep 0.01; done) & wait"

    async def main(commands: subprocesses.CommandRunner) -> int:
        running = asyncio.create_task(commands.run(["sh", "-c", script], {}, b""))
        await _wrote(tmp_path / "up")
        os.kill(os.getpid(), signal.SIGTERM)
        code = await running
        assert await _wrote(tmp_path / "inner") == "got"
        assert commands.signaled.is_set()
        return code

    assert subprocesses.run(main) == 128 + signal.SIGTERM


@posix
def test_a_signal_while_nothing_runs_ends_the_wait() -> None:
    async def main(_: subprocesses.CommandRunner) -> int:
        os.kill(os.getpid(), signal.SIGINT)
        await asyncio.Event().wait()
        return 0

    assert subprocesses.run(main) == 128 + signal.SIGINT


@pytest.mark.parametrize("on_terminal", [False, True])
def test_a_cancelled_command_leaves_no_process_behind(
    on_terminal: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subprocesses, "_owns_terminal", lambda: on_terminal)

    async def main(commands: subprocesses.CommandRunner) -> int:
        came: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
        server = await asyncio.start_server(lambda *both: came.put_nowait(both), "127.0.0.1", 0)
        command = [sys.executable, "-c", FAMILY, str(server.sockets[0].getsockname()[1])]
        running = asyncio.create_task(commands.run(command, {}, b""))
        reader, writer = await came.get()
        server.close()
        running.cancel()
        await asyncio.wait((running,))
        with closing(writer), suppress(ConnectionResetError):  # Windows reports a reset, not EOF.
            await asyncio.wait_for(reader.read(), 30)
        return running.cancelled()

    assert subprocesses.run(main)


def test_ctrl_c_on_a_terminal_ends_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subprocesses, "_owns_terminal", lambda: True)

    async def main(commands: subprocesses.CommandRunner) -> int:
        commands.handle_signal(signal.SIGINT)
        await asyncio.Event().wait()
        return 0

    assert subprocesses.run(main) == 128 + signal.SIGINT


@pytest.mark.skipif(sys.platform != "win32", reason="only Windows has implicit file extensions")
def test_a_batch_file_is_found_by_its_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "nightly.cmd").write_text("@exit 7\n")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    assert subprocesses.run(lambda commands: commands.run(["nightly"], {}, b"")) == 7


@pytest.mark.skipif(not subprocesses.parent_death_prefix(), reason="requires setpriv --pdeathsig")
def test_a_command_ends_when_this_process_is_killed(tmp_path: Path) -> None:
    program = (
        "import sys; from nodekit.cli import subprocesses; subprocesses.run(lambda runner: "
        "runner.run(sys.argv[1:], {}))"
    )
    script = f"trap 'echo ended > {tmp_path}/end; exit' TERM; echo $$ > {tmp_path}/pid; "
    loop = "for i in $(seq 500); do sleep 0.01; done"
    killed = subprocess.Popen([sys.executable, "-c", program, "sh", "-c", script + loop])
    asyncio.run(_wrote(tmp_path / "pid"))
    killed.kill()
    killed.wait()
    assert asyncio.run(_wrote(tmp_path / "end")) == "ended"
