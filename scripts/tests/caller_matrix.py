"""Run the lock client's caller tests, and those of earlier releases, on each supported Python.

`make callers` runs this script. Its arguments are the path of uv, and the Python versions or
interpreters to use. Each of them runs the tests of the current client with and without coverage.
"""

import os
import subprocess
import sys
from pathlib import Path

from testkit.releases import RELEASES

ROOT = Path(__file__).parents[2]
WORK_DIR = ROOT / ".run/callers"
TESTS = "distributed-lock-py/tests/cluster"
# The first release that had each file. A file runs in every release in which it differs from today.
FIRST_VERSIONS = {
    "test_lock_objects.py": "0.3.0",
    "test_callers.py": "0.4.0",
    "test_owners.py": "0.5.0",
}
# In 0.3.0, two generators that were started with `next` shared a hold. 0.4.0 forbids that.
CONFLICTING_TEST = "test_interleaved_blocks_in_one_thread_end_their_own_holds"
CONFLICT = f"{RELEASES['0.3.0']} and {CONFLICTING_TEST} and options1"


def collect_files():
    files = [ROOT / TESTS / name for name in FIRST_VERSIONS]
    for name, first_version in FIRST_VERSIONS.items():
        for commit in list(RELEASES.values())[list(RELEASES).index(first_version) :]:
            source = subprocess.check_output(["git", "show", f"{commit}:{TESTS}/{name}"], cwd=ROOT)
            if source != (ROOT / TESTS / name).read_bytes():
                files.append(WORK_DIR / name.replace(".py", f"_{commit}.py"))
                files[-1].write_bytes(source)
    (WORK_DIR / "conftest.py").write_bytes((ROOT / TESTS / "conftest.py").read_bytes())
    return files


def prepare_environment(uv, python):
    """Return the interpreter of an environment. uv looks for a version that pyenv lacks."""
    environment = WORK_DIR / Path(python).name
    if not Path(python).exists():
        python = next(Path.home().glob(f".pyenv/versions/{python}.*/bin/python3"), python)
    options = ["--no-project", "--allow-existing", "--no-python-downloads"]
    subprocess.run([uv, "-q", "venv", *options, "--python", python, environment], check=True)
    files = ["-r", "distributed-lock-py/requirements.txt", "-r", "testkit/requirements-callers.txt"]
    subprocess.run([uv, "-q", "pip", "install", "-p", environment, *files], cwd=ROOT, check=True)
    return environment / "bin/python"


def main(uv, *pythons):
    WORK_DIR.mkdir(parents=True, exist_ok=True)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    pytest = ["-m", "pytest", "-q", "--tb=short", "-k", f"not ({CONFLICT})", *collect_files()]
    has_failed = False
    for python in pythons:
        interpreter = prepare_environment(uv, python)
        data_file = interpreter.parents[1] / "coverage"
        coverage = ["-m", "coverage", "run", f"--data-file={data_file}"]
        for label, prefix in (("without", []), ("with", coverage)):
            print(f"Python {python} {label} coverage", flush=True)
            has_failed |= bool(subprocess.call([interpreter, *prefix, *pytest], cwd=ROOT))
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
