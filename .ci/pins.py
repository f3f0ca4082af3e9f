"""Regenerate the requirements files, which pin all direct and indirect dependencies.

    python pins.py UV [--upgrade | --upgrade-package NAME]

UV is the path of the `uv` program. Without an option, a pin changes only if its source requires it.

The files are installed together in several combinations, so all sources are first resolved as one.
Each file is complete on its own, because users copy single services. The files have no hashes,
because pip would then refuse to install them together with a source directory.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "scripts"))

from interpreter import PYTHON_VERSION  # noqa: E402 - scripts/ is not a package

TOOL_DIRECTORIES = (".ci", "docs/site", "testkit", "testkit/bench")

# A requirements file cannot state which Python it needs, so on an old one pip would report some pin
# as missing. Instead, the first requirement has a version that is the explanation. PyPI cannot host
# a local version, so nothing can satisfy it. A URL would not do, because uv opens it despite the
# marker.
PYTHON_CHECK = (
    f"# The next line installs nothing. It makes pip explain the need for a newer Python.\n"
    f"aiosignal==0+python.{PYTHON_VERSION}.or.newer.is.needed"
    f" ; python_version < '{PYTHON_VERSION}'\n"
)


def find_sources() -> dict[Path, Path]:
    """Return the source of each generated file."""
    sources = {
        source.with_name("requirements.txt"): source for source in ROOT.glob("*-py/pyproject.toml")
    }
    for directory in TOOL_DIRECTORIES:
        for source in (ROOT / directory).glob("requirements*.in"):
            sources[source.with_suffix(".txt")] = source
    return dict(sorted(sources.items()))


def resolve(uv: str, output: Path, *arguments: str | Path) -> None:
    """Write pins for all platforms to `output`, and prefer the versions that it already has."""
    command = [uv, "pip", "compile", "--quiet", "--no-python-downloads", "--no-header"]
    command += ["--no-annotate", "--universal", "--fork-strategy=fewest"]
    command += [f"--python={sys.executable}", f"--python-version={PYTHON_VERSION}"]
    subprocess.run([*command, f"--output-file={output}", *arguments], check=True)  # noqa: S603 - no shell


def main(uv: str, *options: str) -> None:
    """Rewrite all files, unless their sources conflict."""
    sources = find_sources()
    with tempfile.TemporaryDirectory() as directory:
        combined = Path(directory, "combined.txt")
        combined.write_bytes(b"\n".join(file.read_bytes() for file in sources if file.exists()))
        resolve(uv, combined, *options, *sources.values())
        for file, source in sources.items():
            resolve(uv, file, f"--constraints={combined}", source)
            header = f"# Generated from {source.name} by `make pins`. Do not edit.\n"
            if source.name == "pyproject.toml":
                header += PYTHON_CHECK
            file.write_bytes(header.encode() + file.read_bytes())


if __name__ == "__main__":
    main(*sys.argv[1:])
