"""Find a Python that can run the project, or get one through uv.

    python interpreter.py [--json | --check]

This prints the interpreter's path. With `--json`, the path is an ASCII-only JSON string, because
Python and Windows PowerShell assume different code pages for a pipe. Messages go to stderr.
`--check` prints nothing, and exits with 1 if the running interpreter is too old.

If no interpreter fits, this installs a pinned uv into `.run/` with the available pip, unless a
recent uv is installed already. If uv has no supported Python yet, it downloads one into its own
directory, which `uv python dir` prints.

If the variable PYTHON is set, no other interpreter is used. Nothing here needs root, or changes
`PATH`, a shell profile or the Windows registry.

This file must run on Python 3.8, so it imports nothing else from the project.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

MIN_PYTHON = (3, 15)
PYTHON_VERSION = ".".join(map(str, MIN_PYTHON))
# Each version of uv has a fixed list of downloads. Earlier ones lack this Python's final release.
MIN_UV = (0, 13)
UV_VERSION = "0.14.1"  # The same as in .ci/requirements-uv.txt.
UV_DIRECTORY = Path(__file__).resolve().parent.parent / ".run" / f"uv-{UV_VERSION}"
# Unlike a plain version number, a range selects no prerelease for the download.
_UV_REQUEST = f">={PYTHON_VERSION},<3.{MIN_PYTHON[1] + 1}"

# A file such as json.py in the working directory must not make an interpreter look broken.
_PROBE = """
import sys
sys.path = [directory for directory in sys.path if directory]
import importlib.util, json
modules = [importlib.util.find_spec(name) is not None for name in ("ensurepip", "pip")]
print(json.dumps([sys.executable, sys.version_info[1]] + modules))
"""


class Interpreter(NamedTuple):
    """An installed Python 3.

    Attributes:
        path: The path of the program.
        minor: The minor version, such as 8 for Python 3.8.
        has_venv: Whether it can create a virtual environment with pip. Debian and Ubuntu move that
            ability into a separate package.
        has_pip: Whether pip is installed.
    """

    path: str
    minor: int
    has_venv: bool
    has_pip: bool

    @property
    def is_recent(self) -> bool:
        """Whether the project supports this version."""
        return self.minor >= MIN_PYTHON[1]

    @property
    def defect(self) -> str:
        """The reason why the project cannot use this interpreter, or "" if it can."""
        if not self.is_recent:
            return f"3.{self.minor} is too old"
        return "" if self.has_venv else f"3.{self.minor} has no venv module"


class InstallationError(Exception):
    """A program could not be installed."""


def interpreter_path(directory: Path) -> Path:
    """Return the path of the interpreter of the virtual environment in `directory`."""
    return directory / ("Scripts/python.exe" if sys.platform == "win32" else "bin/python")


def probe(*command: str | Path) -> Interpreter | None:
    """Describe the Python 3 that a command starts. Return None if it starts none."""
    try:
        result = subprocess.run(
            [*command, "-c", _PROBE], stdin=subprocess.DEVNULL, capture_output=True, check=True
        )
        # A `sitecustomize` module or a wrapper script can print something first.
        return Interpreter(*json.loads(result.stdout.splitlines()[-1]))
    except (OSError, subprocess.CalledProcessError, IndexError, ValueError):
        return None


def _list_interpreters() -> Iterator[Interpreter]:
    """Yield this interpreter, and then the others on `PATH`."""
    minors = range(MIN_PYTHON[1], 7, -1)
    # In a virtual environment, the link leads to the base interpreter, which may have pip.
    names = [sys.executable, os.path.realpath(sys.executable), "python3"]
    names += [*(f"python3.{minor}" for minor in minors), "python"]
    # A bare name would make Windows prefer the directory of the running interpreter to `PATH`.
    commands = [[path] for path in map(shutil.which, names) if path]
    if sys.platform == "win32":
        commands.append(["py", "-3"])
    yield from filter(None, (probe(*command) for command in commands))


def _run(command: list[str | Path], **variables: str) -> None:
    """Run an installer with additional environment variables, and show its output on stderr."""
    try:
        subprocess.run(command, env={**os.environ, **variables}, stdout=sys.stderr, check=True)
    except subprocess.CalledProcessError as error:
        raise InstallationError(
            f"{Path(command[0]).name} failed, perhaps because there is no network"
        ) from error


def _is_recent_uv(path: str) -> bool:
    output = subprocess.run([path, "--version"], capture_output=True, check=False).stdout
    return tuple(map(int, re.findall(rb"\d+", output)[:2])) >= MIN_UV


def _find_uv() -> str | None:
    """Return the path of a uv that can download the supported Python, or None."""
    # uv's installer uses ~/.local/bin, which an already open terminal may not have on its PATH.
    directories = [Path.home() / ".local" / "bin", UV_DIRECTORY / "bin", UV_DIRECTORY / "Scripts"]
    paths = (shutil.which("uv", path=str(each)) for each in [*os.get_exec_path(), *directories])
    return next((path for path in paths if path and _is_recent_uv(path)), None)


def _install_uv() -> None:
    """Install the pinned uv into `UV_DIRECTORY`, with the pip of any interpreter."""
    installer = next((each for each in _list_interpreters() if each.has_pip or each.has_venv), None)
    if installer is None:
        raise InstallationError("no recent uv is installed, and there is no pip to install one")
    print(f"Installing uv {UV_VERSION} into {UV_DIRECTORY}", file=sys.stderr, flush=True)
    UV_DIRECTORY.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=UV_DIRECTORY.parent) as name:
        python, target = Path(installer.path), Path(name, "uv")
        if not installer.has_pip:
            _run([python, "-m", "venv", Path(name, "pip")])
            python = interpreter_path(Path(name, "pip"))
        options = ["--quiet", "--disable-pip-version-check", "--no-user", "--only-binary=:all:"]
        _run(
            [python, "-m", "pip", "install", *options, "--target", target, f"uv=={UV_VERSION}"],
            PIP_REQUIRE_VIRTUALENV="0",
        )
        # An interrupted installation must not look complete. Another script may have been faster.
        if not UV_DIRECTORY.exists():
            target.rename(UV_DIRECTORY)


def obtain_uv() -> str:
    """Return the path of the user's uv if it is recent, or else install one inside the checkout.

    Raises:
        InstallationError: No interpreter has pip, or pip has failed.
    """
    if _find_uv() is None:
        _install_uv()
    uv = _find_uv()
    if uv is None:
        raise InstallationError(f"{UV_DIRECTORY} contains no uv that can be run")
    return uv


def _find_with_uv(uv: str) -> str | None:
    """Return the path of a supported interpreter that uv has downloaded, or None."""
    command = [uv, "python", "find", "--no-project", "--system", "--managed-python", _UV_REQUEST]
    result = subprocess.run(command, capture_output=True, check=False)
    return None if result.returncode else os.fsdecode(result.stdout).strip()


def _obtain_with_uv(uv: str) -> str:
    """Return the path of one of uv's interpreters, after downloading one if necessary."""
    if _find_with_uv(uv) is None:
        _run([uv, "python", "install", "--no-bin", "--no-registry", _UV_REQUEST])
    path = _find_with_uv(uv)
    if path is None:
        raise InstallationError(f"{uv} does not find the Python that it has installed")
    return path


def choose_remedy(interpreters: list[Interpreter]) -> str:
    """Return one command that installs what this system lacks."""
    if sys.platform == "win32":
        return f"winget install --id Python.Python.{PYTHON_VERSION}"
    if sys.platform == "darwin" and shutil.which("brew"):
        return f"brew install python@{PYTHON_VERSION}"
    uv = _find_uv()
    # Debian's venv package makes a recent Python usable. For an old Python, that package provides
    # pip, with which the next attempt can install uv.
    lacks_installer = not uv and not any(each.has_pip or each.has_venv for each in interpreters)
    incomplete = [each for each in interpreters if not each.has_venv]
    minors = [each.minor for each in incomplete if each.is_recent or lacks_installer]
    if minors and shutil.which("apt-get"):
        return f"sudo apt-get install python3.{max(minors)}-venv"
    if uv:
        return f'"{uv}" python install {PYTHON_VERSION}'
    return "curl -LsSf https://astral.sh/uv/install.sh | sh"


def format_remedy() -> str:
    """Return the last lines of the message about a failed installation."""
    command = choose_remedy(list(_list_interpreters()))
    return f"Run this command with a network connection, and then try again:\n  {command}"


def obtain_python() -> str:
    """Return the path of a supported interpreter that can create virtual environments.

    Raises:
        SystemExit: There is none, and uv could not provide one. The message has a remedy.
    """
    requirement = f"Python {PYTHON_VERSION} or newer is required"
    if selected := os.environ.get("PYTHON"):
        interpreter = probe(selected)
        if interpreter is None or interpreter.defect:
            raise SystemExit(
                f"error: {requirement}, but the variable PYTHON selects {selected}: "
                f"{interpreter.defect if interpreter else 'it does not run as Python 3'}\n"
                "Remove that variable, and the script will find or install a suitable Python."
            )
        return interpreter.path
    interpreters = []
    for interpreter in _list_interpreters():
        if not interpreter.defect:
            return interpreter.path
        interpreters.append(interpreter)
    defects = ", and ".join(dict.fromkeys(each.defect for each in interpreters))
    print(f"{requirement}, but {defects}. Getting one through uv.", file=sys.stderr, flush=True)
    try:
        return _obtain_with_uv(obtain_uv())
    except (InstallationError, OSError) as error:
        raise SystemExit(
            f"error: could not get Python: {error}.\n"
            "If the download is blocked, install Python from https://www.python.org/downloads/.\n"
            f"{format_remedy()}"
        ) from error


if __name__ == "__main__":
    if "--check" in sys.argv:
        sys.exit(sys.version_info < MIN_PYTHON)
    try:
        print(json.dumps(obtain_python()) if "--json" in sys.argv else obtain_python())
    except KeyboardInterrupt:
        sys.exit(130)
