"""Tests of wrapped commands with real processes, signals and terminals."""

import os
import select
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from nodekit.cli import supervisor
from nodekit.tests.wrapper import EXIT_LEASE_LOST
from testkit.cluster import until_blocking
from testkit.cluster.waiting import TIMEOUT_SCALE

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="requires sh and POSIX signals"),
]
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has subreapers")

TIMEOUT_S = 20 * TIMEOUT_SCALE
WRAPPER = [sys.executable, "-m", "nodekit.tests.wrapper"]
WRAP = shlex.join(WRAPPER)
IDLE = "for i in $(seq 1200); do sleep 0.05; done"
# A worker that records SIGTERM but does not exit.
STUBBORN_WORKER = f"trap 'echo yes > warned' TERM; echo $$ > worker; {IDLE}"
# Ways to start worker.sh so that it is not a direct child, or not in the job's process group.
NEW_SESSION = shlex.join(
    [sys.executable, "-c", "import os; os.setsid(); os.execlp('sh', 'sh', 'worker.sh')"]
)
LAUNCHERS = [
    pytest.param("sh worker.sh; echo done", id="grandchild"),
    pytest.param(f"{NEW_SESSION}; echo done", id="new session"),
    pytest.param(f"({NEW_SESSION} &); {IDLE}", id="daemon", marks=linux_only),
]


wait_until = partial(until_blocking, poll_s=0.01)


def is_running(pid: int) -> bool:
    return pid in supervisor.read_process_table()


class Sandbox:
    """A working directory, and the processes that a test starts in it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: list[subprocess.Popen[bytes]] = []
        self.terminal, self._device = os.openpty()
        self._screen = b""
        (directory / "worker.sh").write_text(STUBBORN_WORKER)

    def start(self, *command: str, **variables: str) -> subprocess.Popen[bytes]:
        environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2]), **variables}
        with (self.directory / "output").open("ab") as output:
            process = subprocess.Popen(
                command,
                cwd=self.directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self.processes.append(process)
        return process

    def wrap(self, script: str, **variables: str) -> subprocess.Popen[bytes]:
        return self.start(*WRAPPER, "sh", "-c", script, **variables)

    def start_shell(self) -> None:
        """Start an interactive shell with job control on the terminal."""
        login = (
            "import os, signal, sys; os.login_tty(os.open(sys.argv[1], os.O_RDWR)); "
            "signal.signal(signal.SIGINT, signal.SIG_DFL); "
            "os.execlp('bash', 'bash', '--norc', '--noediting', '-i')"
        )
        self.start(sys.executable, "-c", login, os.ttyname(self._device), PS1="> ", HISTFILE="")
        self.expect("> ")

    def type(self, text: str) -> None:
        os.write(self.terminal, text.encode())

    def expect(self, text: str) -> None:
        """Wait until the terminal shows the text, and discard everything up to it."""
        while text.encode() not in self._screen:
            assert select.select([self.terminal], [], [], TIMEOUT_S)[0], self._screen
            self._screen += os.read(self.terminal, 4096)
        self._screen = self._screen.partition(text.encode())[2]

    def read(self, name: str) -> str:
        """Wait until a file ends with a complete line, and return its text."""
        path = self.directory / name
        wait_until(lambda: path.exists() and path.read_text().endswith("\n"))
        return path.read_text().strip()

    def touch(self, name: str) -> None:
        (self.directory / name).touch()

    def close(self) -> None:
        roots = [process.pid for process in self.processes if process.poll() is None]
        pids = supervisor.with_descendants(roots, supervisor.read_process_table())
        supervisor.send_signal(pids, signal.SIGKILL)
        os.close(self.terminal)
        os.close(self._device)
        for process in self.processes:
            process.wait()


@pytest.fixture
def sandbox(tmp_path: Path) -> Iterator[Sandbox]:
    # Under nohup, the commands would inherit an ignored SIGHUP.
    previous_handler = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    instance = Sandbox(tmp_path)
    yield instance
    instance.close()
    signal.signal(signal.SIGHUP, previous_handler)


# No part of the job outlives the wrapper or the lease.


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_sigterm_waits_for_the_cleanup_of_descendants(sandbox: Sandbox, launcher: str) -> None:
    cleanup = "echo yes > warned; until [ -e proceed ]; do sleep 0.02; done; echo yes > clean; exit"
    (sandbox.directory / "worker.sh").write_text(f"trap '{cleanup}' TERM; echo $$ > worker; {IDLE}")
    wrapper = sandbox.wrap(f"echo $$ > command; {launcher}")
    worker = int(sandbox.read("worker"))
    wrapper.terminate()
    sandbox.read("warned")
    wait_until(lambda: not is_running(int(sandbox.read("command"))))
    with pytest.raises(subprocess.TimeoutExpired):
        wrapper.wait(0.3)
    sandbox.touch("proceed")
    assert wrapper.wait(TIMEOUT_S) == 128 + signal.SIGTERM
    assert not is_running(worker)
    assert sandbox.read("clean")


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_job_is_killed_after_the_wrapper_is_killed(sandbox: Sandbox, launcher: str) -> None:
    wrapper = sandbox.wrap(launcher, LEASE_S="2")
    worker = int(sandbox.read("worker"))
    wrapper.kill()
    sandbox.read("warned")
    wait_until(lambda: not is_running(worker))  # The lease ends long before the grace period.


@linux_only
def test_job_is_killed_with_its_process_group(sandbox: Sandbox) -> None:
    wrapper = sandbox.wrap(f"{NEW_SESSION}; echo done", GRACE_S="0.1")
    worker = int(sandbox.read("worker"))
    os.killpg(wrapper.pid, signal.SIGKILL)
    wait_until(lambda: not is_running(worker))


@linux_only
def test_job_is_killed_after_the_supervisor_is_killed(sandbox: Sandbox) -> None:
    wrapper = sandbox.wrap(f"echo $PPID > supervisor; ({NEW_SESSION} &); {IDLE}")
    worker = int(sandbox.read("worker"))
    os.kill(int(sandbox.read("supervisor")), signal.SIGKILL)
    assert wrapper.wait(TIMEOUT_S) == 128 + signal.SIGKILL
    assert not is_running(worker)


def test_job_is_warned_and_killed_when_the_lease_is_not_extended(sandbox: Sandbox) -> None:
    wrapper = sandbox.wrap(f"{NEW_SESSION}; echo done", LEASE_S="2")
    worker = int(sandbox.read("worker"))
    with pytest.raises(subprocess.TimeoutExpired):
        wrapper.wait(2.5)  # The job outlives the first lease.
    sandbox.touch("disconnected")
    assert wrapper.wait(TIMEOUT_S) == EXIT_LEASE_LOST
    assert not is_running(worker)
    assert sandbox.read("warned")


def test_job_is_killed_while_the_wrapper_is_suspended(sandbox: Sandbox) -> None:
    wrapper = sandbox.wrap("sh worker.sh; echo done", LEASE_S="2")
    worker = int(sandbox.read("worker"))
    wrapper.send_signal(signal.SIGSTOP)
    wait_until(lambda: not is_running(worker))
    wrapper.send_signal(signal.SIGCONT)
    assert wrapper.wait(TIMEOUT_S) == EXIT_LEASE_LOST


def test_ctrl_z_does_not_let_the_job_outlive_the_lease(sandbox: Sandbox) -> None:
    sandbox.start_shell()
    job = shlex.quote(f"{NEW_SESSION}; echo done")
    sandbox.type(f"LEASE_S=2 {WRAP} sh -c {job} < /dev/null\n")
    worker = int(sandbox.read("worker"))
    sandbox.type("\x1a")
    sandbox.expect("Stopped")
    wait_until(lambda: not is_running(worker))
    sandbox.type("fg; echo code=$?\n")
    sandbox.expect(f"code={EXIT_LEASE_LOST}")


@linux_only
def test_wrapper_waits_for_background_processes_and_names_them(sandbox: Sandbox) -> None:
    wrapper = sandbox.wrap("sh worker.sh & exit 3", GRACE_S="0.1")
    worker = int(sandbox.read("worker"))
    wait_until(lambda: str(worker) in sandbox.read("output"))
    assert wrapper.poll() is None
    wrapper.terminate()
    assert wrapper.wait(TIMEOUT_S) == 3
    assert not is_running(worker)


def test_ps_finds_the_same_descendants_as_the_default_method(sandbox: Sandbox) -> None:
    if not os.path.exists("/bin/ps"):
        pytest.skip("requires ps")
    process = sandbox.start("sh", "-c", "sh -c 'echo $$ > worker; exec sleep 60'; echo done")
    expected = [process.pid, int(sandbox.read("worker"))]
    for table in (supervisor.read_process_table(), supervisor._run_ps()):
        assert supervisor.with_descendants([process.pid], table) == expected


# The command behaves as it does without the wrapper.


def test_hangup_is_ignored_under_nohup(sandbox: Sandbox) -> None:
    script = "trap 'exit 7' USR1; kill -HUP $WRAPPER $$; kill -USR1 $WRAPPER; " + IDLE
    assert sandbox.start("nohup", *WRAPPER, "sh", "-c", script).wait(TIMEOUT_S) == 7


def test_other_signals_reach_only_the_command(sandbox: Sandbox) -> None:
    script = "sh worker.sh & trap 'echo yes > got' USR2; echo yes > up; " + IDLE
    wrapper = sandbox.wrap(script)
    worker = int(sandbox.read("worker"))
    sandbox.read("up")
    wrapper.send_signal(signal.SIGUSR2)
    sandbox.read("got")
    assert is_running(worker)
    assert wrapper.poll() is None


@pytest.mark.parametrize("name", ["HUP", "TERM"])
def test_command_manages_its_children_after_a_signal(sandbox: Sandbox, name: str) -> None:
    worker = "echo $$ > worker; until [ -e proceed ]; do sleep 0.02; done; echo yes > finished"
    (sandbox.directory / "worker.sh").write_text(worker)
    script = f"trap 'echo yes > got' {name}; sh worker.sh & echo yes > up; wait; wait"
    wrapper = sandbox.wrap(script)
    sandbox.read("worker")
    sandbox.read("up")
    wrapper.send_signal(signal.Signals[f"SIG{name}"])
    sandbox.read("got")
    sandbox.touch("proceed")
    assert sandbox.read("finished")
    assert wrapper.wait(TIMEOUT_S) == 0


def test_children_are_terminated_when_sighup_kills_the_command(sandbox: Sandbox) -> None:
    wrapper = sandbox.wrap("sh worker.sh; echo done", GRACE_S="0.1")
    worker = int(sandbox.read("worker"))
    wrapper.send_signal(signal.SIGHUP)
    assert wrapper.wait(TIMEOUT_S) == 128 + signal.SIGHUP
    assert not is_running(worker)


def test_command_inherits_descriptors_and_default_signal_actions(sandbox: Sandbox) -> None:
    script = f"{WRAP} cat <(echo hi) > copy; {WRAP} sh -c 'kill -PIPE $$'; echo $? > code"
    sandbox.start("bash", "-c", script)
    assert (sandbox.read("copy"), int(sandbox.read("code"))) == ("hi", 128 + signal.SIGPIPE)


def test_command_can_prompt_on_the_terminal_while_its_input_is_a_pipe(sandbox: Sandbox) -> None:
    sandbox.start_shell()
    sandbox.type(f"echo x | {WRAP} sh -c 'echo > up; read a < /dev/tty; read b; echo $a$b > got'\n")
    sandbox.read("up")
    sandbox.type("password\n")
    assert sandbox.read("got") == "passwordx"


def test_job_continues_after_ctrl_z_and_fg(sandbox: Sandbox) -> None:
    sandbox.start_shell()
    script = "echo > up; until [ -e proceed ]; do sleep 0.02; done; read a; echo $a > got"
    sandbox.type(f"{WRAP} sh -c '{script}'\n")
    sandbox.read("up")
    sandbox.type("\x1a")
    sandbox.expect("Stopped")
    sandbox.expect("\n> ")
    sandbox.type("fg\n")
    sandbox.expect("proceed")  # The shell prints the command that it resumes.
    sandbox.touch("proceed")
    sandbox.type("resumed\n")
    assert sandbox.read("got") == "resumed"


@pytest.mark.parametrize(("trap", "iterations"), [("", 1), ("trap 'exit 130' INT;", 2)])
def test_ctrl_c_ends_a_loop_unless_the_command_handles_it(sandbox, trap, iterations) -> None:
    sandbox.start_shell()
    job = shlex.quote(f'{trap} echo "$0" >> runs; [ "$0" = 2 ] || read a')
    (sandbox.directory / "loop.sh").write_text(f"for i in 1 2; do {WRAP} sh -c {job} $i; done")
    sandbox.type("bash loop.sh\n")
    sandbox.read("runs")
    sandbox.type("\x03")
    sandbox.expect("> ")
    assert len(sandbox.read("runs").split()) == iterations
