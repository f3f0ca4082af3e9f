"""Tests of each service's main.py during startup, before the server is running."""

import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from nodekit import PYTHON_VERSION
from scripts.tests.laptop import find_pyenv_python

ROOT = Path(__file__).resolve().parents[2]
# The directory of each main.py, and the package and module that it imports.
ENTRY_POINTS = (
    ("distributed-lock-py/src", "lock_manager", "vendor"),
    ("queue-py", "message_queue", "vendor"),
    ("cache-py", "mesi_cache", "vendor"),
    ("secure-app-py", "secure_store", "vendor"),
)


@pytest.mark.skipif(sys.platform == "win32", reason="requires POSIX signals")
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize(("directory", "package_name", "module"), ENTRY_POINTS)
def test_signal_during_imports_exits_cleanly(
    tmp_path: Path, directory: str, package_name: str, module: str, signum: signal.Signals
) -> None:
    shutil.copy(ROOT / directory / "main.py", tmp_path)
    package = tmp_path / package_name
    package.mkdir()
    (package / "__init__.py").touch()
    # Simulate a slow import that swallows every exception, including KeyboardInterrupt.
    (package / f"{module}.py").write_text(
        "import pathlib, time\n"
        "pathlib.Path(__file__).with_name('importing').touch()\n"
        "while True:\n"
        "    try:\n"
        "        time.sleep(0.05)\n"
        "    except BaseException:\n"
        "        pass\n"
    )
    process = subprocess.Popen(
        [sys.executable, "main.py", "--id=a"], cwd=tmp_path, stderr=subprocess.PIPE
    )
    try:
        deadline = time.monotonic() + 30
        while not (package / "importing").exists():
            assert time.monotonic() < deadline
            time.sleep(0.01)
        process.send_signal(signum)
        _, stderr = process.communicate(timeout=30)
    finally:
        process.kill()
        process.wait()
    assert (process.returncode, stderr) == (0, b"")


@pytest.mark.skipif(not hasattr(sys, "lazy_modules"), reason="this Python has no lazy imports")
@pytest.mark.parametrize(("directory", "package_name", "module"), ENTRY_POINTS)
def test_missing_dependency_is_reported_with_the_install_command(
    directory: str, package_name: str, module: str
) -> None:
    # -S hides the installed packages.
    message = _failure_message(sys.executable, "-S", ROOT / directory / "main.py")
    assert Path(message.partition("pip install -r ")[2].strip('"')).is_file()


@pytest.mark.parametrize("minor", [8, 11, 13])
@pytest.mark.parametrize(("directory", "package_name", "module"), ENTRY_POINTS)
def test_old_python_is_reported(directory: str, package_name: str, module: str, minor: int) -> None:
    message = _failure_message(find_pyenv_python(minor), ROOT / directory / "main.py")
    assert f"Python {PYTHON_VERSION} or newer" in message
    assert "python.org/downloads" in message
    assert Path(message.partition("--with-requirements ")[2].strip('"')).is_file()


@pytest.mark.parametrize("minor", [8, 13])
@pytest.mark.parametrize(
    ("directory", "module"), [*(entry[:2] for entry in ENTRY_POINTS), (".", "testkit.bench")]
)
def test_module_reports_old_python(monkeypatch, directory: str, module: str, minor: int) -> None:
    monkeypatch.chdir(ROOT / directory)
    message = _failure_message(find_pyenv_python(minor), "-m", module)
    assert f"Python {PYTHON_VERSION} or newer" in message


@pytest.mark.full
@pytest.mark.parametrize(
    ("directory", "minor"),
    [("distributed-lock-py", 8), ("queue-py", 11), ("cache-py", 12), ("secure-app-py", 13)],
)
def test_pip_reports_old_python_as_the_manual_quotes(directory: str, minor: int) -> None:
    pip = [find_pyenv_python(minor), "-m", "pip", "install", "--no-index"]
    pip += ["-r", ROOT / directory / "requirements.txt"]
    message = subprocess.run(pip, capture_output=True, text=True).stderr.splitlines()[-1]
    assert f"python.{PYTHON_VERSION}.or.newer.is.needed" in message
    assert message.removeprefix("ERROR: ") in (ROOT / "deploy/runbook.md").read_text("utf-8")


def _failure_message(*command: str | Path) -> str:
    """Run a command that must fail with a single line on stderr, and return that line."""
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert result.returncode == 1
    (message,) = result.stderr.strip().splitlines()
    return message
