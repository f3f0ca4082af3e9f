"""The JavaScript that the theme would load from unpkg.com, so that the site works offline."""

import shutil
import subprocess
import tarfile
from pathlib import Path

from mkdocs.exceptions import PluginError

DIAGRAMS = "assets/mermaid.min.js"
# Browsers start no web worker on a page that is opened from disk, and the search needs one.
SEARCH_WORKER = "assets/iframe-worker.js"  # mkdocs.yml names this path too.
# The npm package, version and file for each path on the site.
SOURCES = {
    DIAGRAMS: ("mermaid", "13.0.0", "dist/mermaid.min.js"),
    SEARCH_WORKER: ("iframe-worker", "1.0.4", "shim/index.js"),
}


def generate_files(cache: Path) -> dict[str, bytes]:
    """Return each script by its path on the site. Only the first build downloads the packages."""
    files = {}
    for path, (package, version, member) in SOURCES.items():
        archive = cache / f"{package}-{version}.tgz"
        if not archive.exists():
            _download(f"{package}@{version}", cache)
        with tarfile.open(archive) as contents:
            file = contents.extractfile(f"package/{member}")
            if file is None:
                raise PluginError(f"{member} in {archive} is not a file")
            files[path] = file.read()
    return files


def _download(package: str, cache: Path) -> None:
    npm = shutil.which("npm")
    if npm is None:
        raise PluginError(f"cannot download {package} for the site: install npm")
    cache.mkdir(parents=True, exist_ok=True)
    command = [npm, "pack", "--loglevel=error", "--no-update-notifier", package]
    subprocess.run(command, cwd=cache, check=True)  # noqa: S603 - fixed arguments
