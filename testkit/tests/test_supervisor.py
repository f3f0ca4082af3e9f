"""A crashed worker or a timeout ends a test run, and leaves no process behind."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux can adopt orphans"),
]

ROOT = Path(__file__).resolve().parents[2]
SUPERVISOR = (sys.executable, "-m", "testkit.supervisor")
SUITE = """
import os, pathlib, signal, subprocess, time
import pytest

@pytest.fixture
def hanging_teardown():
    yield
    time.sleep(600)

@pytest.mark.timeout({timeout_s})
def test_failure(request):
    daemon = subprocess.Popen(["sleep", "600"], start_new_session=True)
    if not (fork := os.fork()):
        time.sleep(600)
    pathlib.Path("pids").write_text(f"{{daemon.pid}} {{fork}} {{os.getpid()}}")
    {failure}

@pytest.mark.timeout(0)
def test_that_never_ends():
    time.sleep(600)
"""


def assert_all_have_ended(pids):
    assert pids
    assert [pid for pid in pids if Path("/proc", pid).exists()] == []


@pytest.mark.parametrize(
    ("failure", "timeout_s"),
    [
        ("os.kill(os.getpid(), signal.SIGKILL)", 0),
        ("time.sleep(600)", 2),
        ("signal.signal(signal.SIGALRM, signal.SIG_IGN); time.sleep(600)", 2),
        ("request.getfixturevalue('hanging_teardown'); assert False", 2),
    ],
)
def test_failure_ends_the_run_and_its_processes(tmp_path, failure, timeout_s):
    (tmp_path / "test_suite.py").write_text(SUITE.format(failure=failure, timeout_s=timeout_s))
    plugins = ("xdist.plugin", "pytest_timeout", "testkit.hangs")
    result = subprocess.run(
        [*SUPERVISOR, sys.executable, "-m", "pytest", "-n1", *(f"-p{name}" for name in plugins)],
        cwd=tmp_path,
        env={
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        },
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 1, result.stdout + result.stderr
    assert "FAILED test_suite.py::test_failure" in result.stdout
    assert_all_have_ended((tmp_path / "pids").read_text().split())


def test_sigterm_ends_the_command_and_its_daemons():
    script = "setsid sleep 600 & echo $$ $!; wait"
    command = [*SUPERVISOR, "sh", "-c", script]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as supervisor:
        assert supervisor.stdout is not None
        pids = supervisor.stdout.readline().split()
        supervisor.terminate()
    assert supervisor.returncode == 128 + signal.SIGTERM
    assert_all_have_ended(pids)
