"""Tests for running user commands: exit codes, signals and termination of descendants."""

import asyncio
import os
import signal
import sys
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest

from nodekit.cli import subprocesses, supervisor

posix_only = pytest.mark.skipif(sys.platform == "win32", reason="requires sh and POSIX signals")
# A script that starts a child process. The child ignores SIGTERM and stays connected to the port in
# argv[1], so the connection closes only when the child has been killed.
SPAWN_STUBBORN_CHILD = """
import subprocess, sys
child_script = '''
import signal, socket, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN)
socket.create_connection(("127.0.0.1", int(sys.argv[1]))).recv(1)
'''
subprocess.run([sys.executable, "-c", child_script, sys.argv[1]])
"""


async def _wait_for_line(path: Path) -> str:
    """Wait until the file contains a complete line, and return that line."""
    async with asyncio.timeout(30):
        while not (line := _read_line(path)):  # noqa: ASYNC110 - polling a file
            await asyncio.sleep(0.01)
    return line


def _read_line(path: Path) -> str:
    text = path.read_text() if path.exists() else ""
    return text.strip() if text.endswith("\n") else ""


@posix_only
@pytest.mark.parametrize(
    ("command", "code"),
    [("exit 3", 3), ("kill -9 $$", 137), ('read x; test "$x$A" = hellob', 0)],
)
def test_exit_code_follows_shell_convention(command: str, code: int) -> None:
    async def main(runner: subprocesses.CommandRunner) -> int:
        return await runner.run(["sh", "-c", command], {"A": "b"}, b"hello\n")

    assert subprocesses.run(main) == code


@posix_only
def test_unrunnable_and_missing_commands_exit_with_126_and_127(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert subprocesses.run(lambda runner: runner.run([str(tmp_path)], {})) == 126
    assert subprocesses.run(lambda runner: runner.run(["no-such"], {})) == 127
    assert capfd.readouterr().err.splitlines()[-1] == "no-such: No such file or directory"


@posix_only
def test_descendants_are_terminated_after_a_signal_ends_the_command(tmp_path: Path) -> None:
    subshell_setup = f"trap 'echo got > {tmp_path}/inner; exit' TERM; echo up > {tmp_path}/up"
    script = f"({subshell_setup}; for i in $(seq 500); do sleep 0.01; done) & wait"

    async def main(runner: subprocesses.CommandRunner) -> int:
        run_task = asyncio.create_task(runner.run(["sh", "-c", script], {}, b""))
        await _wait_for_line(tmp_path / "up")
        os.kill(os.getpid(), signal.SIGTERM)
        code = await run_task
        assert await _wait_for_line(tmp_path / "inner") == "got"
        assert runner.signaled.is_set()
        return code

    assert subprocesses.run(main) == 128 + signal.SIGTERM


@posix_only
def test_signal_without_running_command_cancels_main() -> None:
    async def main(_: subprocesses.CommandRunner) -> int:
        os.kill(os.getpid(), signal.SIGINT)
        await asyncio.Event().wait()
        return 0

    assert subprocesses.run(main) == 128 + signal.SIGINT


def test_descendants_include_every_generation_and_no_other_process() -> None:
    parents = {13: 12, 12: 11, 11: 10, 10: 1, 20: 1, 21: 20}
    table = {pid: (parent, "start time") for pid, parent in parents.items()}
    assert supervisor.with_descendants([10, 99], table) == [10, 11, 12, 13]


def test_cancellation_kills_all_descendants() -> None:
    async def main(runner: subprocesses.CommandRunner) -> int:
        connections: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = (
            asyncio.Queue()
        )
        server = await asyncio.start_server(
            lambda *streams: connections.put_nowait(streams), "127.0.0.1", 0
        )
        command = [
            sys.executable,
            "-c",
            SPAWN_STUBBORN_CHILD,
            str(server.sockets[0].getsockname()[1]),
        ]
        run_task = asyncio.create_task(runner.run(command, {}, b"", grace_s=0.1))
        reader, writer = await connections.get()
        server.close()
        run_task.cancel()
        await asyncio.wait((run_task,))
        with closing(writer), suppress(ConnectionResetError):  # Windows reports a reset, not EOF.
            await asyncio.wait_for(reader.read(), 30)
        return run_task.cancelled()

    assert subprocesses.run(main)


def test_ctrl_c_on_terminal_cancels_main(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subprocesses, "_is_in_foreground", lambda: True)

    async def main(runner: subprocesses.CommandRunner) -> int:
        runner.handle_signal(signal.SIGINT)
        await asyncio.Event().wait()
        return 0

    assert subprocesses.run(main) == 128 + signal.SIGINT


@pytest.mark.skipif(sys.platform != "win32", reason="only Windows has implicit file extensions")
def test_batch_file_is_found_without_extension(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "nightly.cmd").write_text("@exit 7\n")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    assert subprocesses.run(lambda runner: runner.run(["nightly"], {}, b"")) == 7


def test_missing_program_differs_from_exit_code_127() -> None:
    with pytest.raises(subprocesses.CannotStart, match="no-such") as raised:
        subprocesses.run(lambda runner: runner.run(["no-such"], {}, check_start=True))
    assert raised.value.exit_code == 127
    command = [sys.executable, "-S", "-c", "raise SystemExit(127)"]
    assert subprocesses.run(lambda runner: runner.run(command, {}, check_start=True)) == 127


@posix_only
def test_script_without_shebang_runs_and_may_ignore_a_large_input(tmp_path: Path) -> None:
    script = tmp_path / "script"
    script.write_text('exit "$1"\n')
    script.chmod(0o700)
    assert subprocesses.run(lambda runner: runner.run([str(script), "5"], {}, bytes(1 << 20))) == 5


def test_expiring_lease_kills_the_command() -> None:
    expires_s = time.monotonic() + 0.3
    lease = subprocesses.Lease(lambda: expires_s - time.monotonic(), warning_s=0)
    command = [sys.executable, "-S", "-c", "import time; time.sleep(600)"]
    with pytest.raises(subprocesses.LeaseExpiring):
        subprocesses.run(lambda runner: runner.run(command, {}, b"", lease=lease))


@posix_only
def test_revoked_lease_kills_the_command_without_polling(monkeypatch) -> None:
    monkeypatch.setattr("nodekit.cli.jobs.LEASE_POLL_INTERVAL_S", 600)
    lease = subprocesses.Lease(lambda: 0 if lease.revoked.is_set() else 600, warning_s=0)

    async def run_and_revoke(runner: subprocesses.CommandRunner) -> int:
        asyncio.get_running_loop().call_later(0.05, lease.revoked.set)
        return await runner.run(["sleep", "600"], {}, b"", lease=lease)

    with pytest.raises(subprocesses.LeaseExpiring):
        subprocesses.run(run_and_revoke)


@pytest.mark.skipif(sys.platform == "darwin", reason="macOS cannot track a short-lived parent")
def test_background_process_is_awaited_on_request(tmp_path: Path) -> None:
    late_write = f"import time; time.sleep(0.2); open({str(tmp_path / 'done')!r}, 'w').close()"
    spawn = "import subprocess, sys; subprocess.Popen([sys.executable, '-S', '-c', sys.argv[1]])"
    command = [sys.executable, "-S", "-c", spawn, late_write]
    assert subprocesses.run(lambda runner: runner.run(command, {}, wait_for_descendants=True)) == 0
    assert (tmp_path / "done").exists()


@posix_only
def test_later_commands_behave_like_the_first(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    script = 'echo "$(cat) ${A-unset} $(ps -o pgid= -p $$)" >> output; exit 3'

    async def main(runner: subprocesses.CommandRunner) -> int:
        for variables in ({"A": "1"}, {"A": "2"}, {}):
            assert await runner.run(["sh", "-c", script], variables, b"input") == 3
        with pytest.raises(subprocesses.CannotStart):
            await runner.run(["no-such"], {}, check_start=True)
        # Variables that are too large concern only this call, so they do not raise CannotStart.
        return await runner.run(["true"], {"A": "a" * (3 << 20)}, check_start=True)

    assert subprocesses.run(main) == subprocesses.EXIT_CANNOT_RUN
    assert [line.split() for line in (tmp_path / "output").read_text().splitlines()] == [
        ["input", value, str(os.getpgrp())] for value in ("1", "2", "unset")
    ]


@posix_only
def test_commands_still_start_after_the_fork_server_has_died(tmp_path):
    command = ["sh", "-c", 'ps -o ppid= -p $PPID > "$0"', str(tmp_path / "server")]

    async def main(runner: subprocesses.CommandRunner) -> int:
        for _ in range(2):
            await runner.run(command, {})
        server_pid = int((tmp_path / "server").read_text())
        assert server_pid != os.getpid()
        os.kill(server_pid, signal.SIGKILL)
        while server_pid in supervisor.read_process_table():  # noqa: ASYNC110 - not our child to reap
            await asyncio.sleep(0.01)
        return await runner.run(command, {}) + await runner.run(command, {})

    assert subprocesses.run(main) == 0
