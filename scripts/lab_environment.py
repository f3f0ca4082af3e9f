"""Give the commands of an exported lab a supported Python with the lab's packages.

The lab's check.py and cluster.py import this file with the student's own Python, so it must run on
Python 3.8.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path
from typing import NoReturn

from interpreter import MIN_PYTHON, interpreter_path, obtain_python, probe

SCRIPTS = Path(__file__).resolve().parent
VENV = SCRIPTS.parent / ".venv"
REQUIREMENTS = SCRIPTS.parent / "requirements.txt"


def _is_complete() -> bool:
    """Return whether this Python is supported, and has the packages that all platforms need."""
    names = re.findall(r"^([\w.-]+)==[^;\n]*$", REQUIREMENTS.read_text("utf-8"), re.MULTILINE)
    return sys.version_info >= MIN_PYTHON and all(any(distributions(name=name)) for name in names)


def _prepare() -> Path:
    """Create or update the lab's own environment, and return its interpreter."""
    existing = probe(interpreter_path(VENV))
    python = existing.path if existing and existing.is_recent else obtain_python()
    if exit_code := subprocess.call([python, SCRIPTS / "environment.py", VENV, REQUIREMENTS]):
        sys.exit(exit_code)
    return interpreter_path(VENV)


def _replace_process(python: str | Path, arguments: list[str]) -> NoReturn:
    if sys.platform == "win32":
        # Windows has no exec. The child receives Ctrl-C too, so wait for it to shut down.
        signal.signal(signal.SIGINT, lambda *_: None)
        sys.exit(subprocess.call([python, *arguments]))
    else:
        os.execv(python, [str(python), *arguments])  # noqa: S606 - the lab's own script


def run(script: Path, *arguments: str) -> NoReturn:
    """Replace this process with a script, in the lab's environment if this Python cannot run it."""
    _replace_process(sys.executable if _is_complete() else _prepare(), [str(script), *arguments])


def enter() -> None:
    """Restart this process in the lab's environment, unless its Python can already run the lab."""
    if _is_complete():
        return
    python = _prepare()
    # A restart in the same environment would repeat forever if a package had been uninstalled.
    if sys.version_info < MIN_PYTHON or Path(sys.prefix).resolve() != VENV.resolve():
        _replace_process(python, sys.argv)
