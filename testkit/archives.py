"""Extraction of the tar archives in the tests' fixtures, on every supported Python."""

import tarfile
from pathlib import Path


def extract_fixture(archive_path: Path, directory: Path) -> None:
    """Extract a tar archive of this repository into `directory`. The archive must be trusted."""
    with tarfile.open(archive_path) as archive:
        # Extraction filters are new in Python 3.11.4, and Debian 12 has 3.11.2.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(directory)  # noqa: S202 - the archive is trusted
