"""The table of releases, and their extraction from the repository's git history."""

import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).resolve().parents[1]

RELEASES: Final = {
    "0.1.0": "fe99f0f",
    "0.2.0": "0cb3cf2",
    "0.3.0": "2dff7b7d",
    "0.4.0": "dd8e70ca",
    "0.5.0": "50cfe15a",
    "0.6.0": "6df5335d",
    "0.7.0": "04bc7261",
    "0.8.0": "01940935",
}
"""The last commit of each version, oldest first."""

LAST_VERSION: Final = next(reversed(RELEASES))
LAST_RELEASE: Final = RELEASES[LAST_VERSION]


class HistoryError(RuntimeError):
    """A release cannot be extracted, as in a downloaded archive or a shallow clone."""


def extract_release(commit: str, path: str, root: Path) -> Path:
    """Extract the top-level directory of `path` as of `commit` below `root`, and return `path`."""
    if shutil.which("git") is None:
        raise HistoryError("git is not installed")
    archive, directory = root / "old.zip", path.partition("/")[0]
    command = ["git", "-C", str(_ROOT), "archive", "-o", str(archive), commit, directory]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise HistoryError(f"the git history is not available: {result.stderr.strip()}")
    shutil.unpack_archive(archive, root / "released")
    return root / "released" / path


def release_directory(version: str) -> Path:
    """Return the directory into which `released_file` extracts a release."""
    return _ROOT / ".run/released" / RELEASES[version]


def released_file(version: str, path: str) -> Path:
    """Return a file of a release, given its path in the repository.

    All callers share one copy of the file's top-level directory, and so its compiled bytecode and
    its fork server. Compiling a service takes more CPU time than running a cluster of it.
    """
    release_dir, directory = release_directory(version), path.partition("/")[0]
    if not (release_dir / directory).exists():
        release_dir.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=release_dir) as staging_dir:
            extracted = extract_release(RELEASES[version], directory, Path(staging_dir))
            try:
                extracted.rename(release_dir / directory)
            except OSError:
                if not (release_dir / directory).exists():  # Otherwise another process was faster.
                    raise
    return release_dir / path
