"""Create a virtual environment and install requirements files into it.

    python environment.py VENV FILE...

A file is installed again only if its contents or the environment's Python have changed. If there is
nothing to do, nothing is printed. An existing environment is never deleted.

The exit code is 0 on success, or 1 with a message on stderr.
"""

import hashlib
import subprocess
import sys
import venv
from itertools import count
from pathlib import Path

from interpreter import (
    MIN_PYTHON,
    PYTHON_VERSION,
    InstallationError,
    Interpreter,
    format_remedy,
    interpreter_path,
    obtain_uv,
    probe,
)
from processes import echo, exclusive_lock


def stamp_path(directory: Path, requirements: Path) -> Path:
    """Return the path of the empty file that marks these requirements as installed."""
    config_file = directory / "pyvenv.cfg"
    venv_config = config_file.read_bytes() if config_file.exists() else b""  # conda writes none.
    digest = hashlib.sha256(venv_config + b"\0" + requirements.read_bytes()).hexdigest()
    return directory / "installed" / digest[:32]


def _move_aside(directory: Path) -> None:
    """Rename an environment that the project cannot use.

    It may hold the user's own packages, and still work with an older Python or on another system
    that shares the directory, such as Windows beside WSL.
    """
    paths = (directory.with_name(f"{directory.name}.old{number}") for number in count(1))
    new_path = next(path for path in paths if not path.exists())
    directory.rename(new_path)
    echo(f"The Python in {directory} is too old or does not run. Moved it to {new_path}")


def _create(directory: Path) -> Interpreter:
    if (directory / "pyvenv.cfg").exists() or (directory / "conda-meta").exists():
        _move_aside(directory)
    echo(f"Creating {directory} with Python {sys.version.split()[0]} ({sys.executable})")
    venv.EnvBuilder(symlinks=sys.platform != "win32").create(directory)
    interpreter = probe(interpreter_path(directory))
    if interpreter is None:
        raise InstallationError("its interpreter does not run")
    return interpreter


def _add_pip(interpreter: Interpreter) -> None:
    """Install pip into an environment that lacks it, such as a new one or one from uv."""
    if interpreter.has_venv:
        # Without -I, a file such as queue.py in the current directory would replace a module.
        command = [interpreter.path, "-I", "-m", "ensurepip", "--default-pip"]
    else:
        command = [obtain_uv(), "pip", "install", f"--python={interpreter.path}", "pip"]
    if subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode != 0:
        raise InstallationError("pip could not be added to it")


def prepare(directory: Path, requirements_files: list[Path]) -> None:
    """Create the environment if necessary, and install the files that are not yet installed."""
    lock_path = (
        Path(__file__).resolve().parent.parent / ".run" / (directory.name.lstrip(".") + ".lock")
    )
    with exclusive_lock(lock_path, f"Waiting for another process that is preparing {directory}"):
        interpreter = probe(interpreter_path(directory))
        if interpreter is None or not interpreter.is_recent:
            interpreter = _create(directory)
        missing = [file for file in requirements_files if not stamp_path(directory, file).exists()]
        if not missing:
            return
        if not interpreter.has_pip:
            _add_pip(interpreter)
        echo("Installing " + ", ".join(str(file) for file in missing))
        command = [str(interpreter_path(directory)), "-m", "pip", "install", "--quiet"]
        command += ["--disable-pip-version-check", "--no-input", "--no-warn-script-location"]
        # The newest release of an indirect dependency may have no wheel for this platform.
        command += ["--prefer-binary"]
        for file in missing:
            command += ["-r", str(file)]
        if subprocess.run(command, check=False).returncode != 0:
            raise SystemExit(
                "error: pip could not install the requirements; see its output above. If an "
                f"interrupted installation has damaged pip itself, delete {directory}."
            )
        for file in missing:
            stamp = stamp_path(directory, file)
            stamp.parent.mkdir(exist_ok=True)
            stamp.touch()


def main(argv: list[str]) -> None:
    """Prepare the environment that is given on the command line."""
    if len(argv) < 2:
        raise SystemExit(__doc__)
    if sys.version_info[:2] > MIN_PYTHON:
        current = sys.version.split()[0]
        echo(f"note: Python {current} is newer than {PYTHON_VERSION}, the tested version")
    try:
        prepare(Path(argv[0]), [Path(argument) for argument in argv[1:]])
    except InstallationError as error:
        raise SystemExit(
            f"error: could not prepare {argv[0]}: {error}.\n{format_remedy()}"
        ) from error
    except OSError as error:
        raise SystemExit(f"error: could not prepare {argv[0]}: {error}") from error


if __name__ == "__main__":
    main(sys.argv[1:])
