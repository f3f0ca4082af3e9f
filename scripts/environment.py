"""Create a virtual environment and install requirements files into it.

    python environment.py VENV FILE...

A file is installed again only if its contents or the environment's Python have changed. If there is
nothing to do, nothing is printed. The exit code is 0 on success, or 1 with a message on stderr.
"""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import sys
import venv
from pathlib import Path

from processes import echo, exclusive_lock

MIN_PYTHON = (3, 11)
NEWEST_TESTED_PYTHON = (3, 15)


def interpreter_path(directory: Path) -> Path:
    """Return the path of the interpreter of the virtual environment in `directory`."""
    return directory / ("Scripts/python.exe" if sys.platform == "win32" else "bin/python")


def _is_usable(directory: Path) -> bool:
    """Return whether the environment's interpreter runs, is recent enough and has pip."""
    check_code = (
        "import sys, importlib.util as u; "
        f"sys.exit(sys.version_info < {MIN_PYTHON} or u.find_spec('pip') is None)"
    )
    try:
        result = subprocess.run(
            [interpreter_path(directory), "-c", check_code], capture_output=True, check=False
        )
    except OSError:
        return False
    return result.returncode == 0


def stamp_path(directory: Path, requirements: Path) -> Path:
    """Return the path of the empty file that marks these requirements as installed."""
    venv_config = (directory / "pyvenv.cfg").read_bytes()
    digest = hashlib.sha256(venv_config + b"\0" + requirements.read_bytes()).hexdigest()
    return directory / "installed" / digest[:32]


def _create(directory: Path) -> None:
    echo(f"Creating {directory} with Python {sys.version.split()[0]} ({sys.executable})")
    # EnvBuilder(clear=True) would empty any directory. Delete only a former virtual environment.
    if (directory / "pyvenv.cfg").exists():
        shutil.rmtree(directory)
    try:
        venv.EnvBuilder(with_pip=True, symlinks=sys.platform != "win32").create(directory)
    except (OSError, subprocess.CalledProcessError) as error:
        shutil.rmtree(directory, ignore_errors=True)
        raise SystemExit(
            f"error: could not create {directory}: {error}\n"
            "On Debian and Ubuntu, run: apt-get install python3-venv"
        ) from error


def prepare(directory: Path, requirements_files: list[Path]) -> None:
    """Create the environment if necessary, and install the files that are not yet installed."""
    lock_path = (
        Path(__file__).resolve().parent.parent / ".run" / (directory.name.lstrip(".") + ".lock")
    )
    with exclusive_lock(lock_path, f"Waiting for another process that is preparing {directory}"):
        if not _is_usable(directory):
            _create(directory)
        missing = [file for file in requirements_files if not stamp_path(directory, file).exists()]
        if not missing:
            return
        echo("Installing " + ", ".join(str(file) for file in missing))
        command = [str(interpreter_path(directory)), "-m", "pip", "install", "--quiet"]
        command += ["--disable-pip-version-check", "--no-input", "--no-warn-script-location"]
        # The newest release of an indirect dependency may have no wheel for this platform.
        command += ["--prefer-binary"]
        for file in missing:
            command += ["-r", str(file)]
        if subprocess.run(command, check=False).returncode != 0:
            raise SystemExit("error: pip could not install the requirements; see its output above")
        for file in missing:
            stamp = stamp_path(directory, file)
            stamp.parent.mkdir(exist_ok=True)
            stamp.touch()


def main(argv: list[str]) -> None:
    """Prepare the environment that is given on the command line."""
    if len(argv) < 2:
        raise SystemExit(__doc__)
    if sys.version_info[:2] > NEWEST_TESTED_PYTHON:
        current, newest = sys.version.split()[0], ".".join(map(str, NEWEST_TESTED_PYTHON))
        echo(f"note: Python {current} is newer than {newest}, the newest tested version")
    prepare(Path(argv[0]), [Path(argument) for argument in argv[1:]])


if __name__ == "__main__":
    main(sys.argv[1:])
