"""Run the lock client's caller tests, and those of earlier releases, on each supported Python.

`make callers` runs this script. Its arguments are the path of uv, and the Python versions or
interpreters to use. Each of them runs the tests of the current client with and without coverage.
The default is Python 3.11 to 3.15. `PYTHONS="3.11 /path/to/python3.15"` selects other interpreters,
which must be installed.
"""

import os
import subprocess
import sys
from itertools import chain
from pathlib import Path

ROOT = Path(__file__).parents[2]
WORK_DIR = ROOT / ".run/callers"
# The tests whose results depend on the interpreter's frames and bytecode.
CALLER_TESTS = [
    f"distributed-lock-py/tests/cluster/test_{name}.py"
    for name in ("lock_objects", "callers", "owners")
]


def prepare_environment(uv, python):
    """Return the interpreter of an environment. uv looks for a version that pyenv and CI lack."""
    environment = WORK_DIR / Path(python).name
    if not Path(python).exists():
        from_pyenv = Path.home().glob(f".pyenv/versions/{python}.*/bin/python3")
        python = next(chain(from_pyenv, ROOT.glob(f".run/python{python}/bin/python3")), python)
    options = ["--no-project", "--allow-existing", "--no-python-downloads"]
    subprocess.run([uv, "-q", "venv", *options, "--python", python, environment], check=True)
    files = ["-r", "distributed-lock-py/requirements.txt", "-r", "testkit/requirements-callers.txt"]
    files += ["-r", "testkit/requirements.txt"]
    subprocess.run([uv, "-q", "pip", "install", "-p", environment, *files], cwd=ROOT, check=True)
    return environment / "bin/python"


def main(uv, *pythons):
    WORK_DIR.mkdir(parents=True, exist_ok=True)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    tests = ["-m", "scripts.tests.released_callers", *CALLER_TESTS]
    has_failed = False
    for python in pythons:
        interpreter = prepare_environment(uv, python)
        data_file = interpreter.parents[1] / "coverage"
        coverage = ["-m", "coverage", "run", f"--data-file={data_file}"]
        for label, prefix in (("without", []), ("with", coverage)):
            print(f"Python {python} {label} coverage", flush=True)
            has_failed |= bool(subprocess.call([interpreter, *prefix, *tests], cwd=ROOT))
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
