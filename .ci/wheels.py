"""Check that the services can be installed without a compiler on every supported platform.

    python wheels.py UV

UV is the path of the `uv` program. Unlike pip, it evaluates environment markers for the target
platform. The exit code is 1 if a direct or indirect dependency has no wheel.
"""

import os
import subprocess
import sys
from itertools import product
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "scripts"))

from interpreter import PYTHON_VERSION  # noqa: E402 - scripts/ is not a package

# The platforms of the README and docs/running.md.
SYSTEMS = ("manylinux_2_28", "apple-darwin", "pc-windows-msvc")
PROCESSORS = ("x86_64", "aarch64")
OLDEST_MACOS = "12.0"
# What the scripts install, and what `pip install .` installs.
REQUIREMENTS = {
    "pins": [*sorted(ROOT.glob("*-py/requirements.txt")), ROOT / "testkit/requirements.txt"],
    "ranges": [ROOT / "pyproject.toml"],
}


def resolve(uv: str, files: list[Path], platform: str) -> str:
    """Resolve requirements as wheels. Return the resolver's error, or "" on success."""
    command = [uv, "pip", "compile", "--quiet", "--no-python-downloads", "--only-binary=:all:"]
    command += [f"--python={sys.executable}", f"--python-version={PYTHON_VERSION}"]
    result = subprocess.run(  # noqa: S603 - fixed arguments
        [*command, f"--python-platform={platform}", *map(str, files)],
        env={**os.environ, "MACOSX_DEPLOYMENT_TARGET": OLDEST_MACOS},
        capture_output=True,
        text=True,
        check=False,
    )
    return f"exit code {result.returncode}\n{result.stderr}" if result.returncode else ""


def main(uv: str) -> int:
    """Print each combination that cannot be installed, and return the exit code."""
    combinations = list(product(REQUIREMENTS, PROCESSORS, SYSTEMS))
    failure_count = 0
    for name, processor, system in combinations:
        if error := resolve(uv, REQUIREMENTS[name], f"{processor}-{system}"):
            print(f"The {name} fail on {processor}-{system}: {error}")
            failure_count += 1
    print(f"{len(combinations) - failure_count} of {len(combinations)} combinations have wheels")
    return 1 if failure_count else 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1]))
