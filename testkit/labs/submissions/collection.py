"""Collect the files of one submission from all its directories and archives."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Final

from testkit.labs.submissions.entries import (
    MEGABYTE,
    Budget,
    Entry,
    File,
    Folder,
    LimitError,
    SubmissionError,
    open_container,
    reading,
)
from testkit.labs.submissions.source_text import PYTHON_SUFFIX, decode_source

# These leave room for the whole project with its virtual environments.
MAX_FILES: Final = 100_000
MAX_BYTES: Final = 1_000 * MEGABYTE
MAX_SOURCE_BYTES: Final = MEGABYTE
MAX_ARCHIVE_DEPTH: Final = 4


@dataclass(frozen=True, slots=True)
class CollectedFile:
    """A file of a submission.

    Attributes:
        path: Its path in the submission. An archive counts as a directory.
        text: The decoded content of a file that may be Python source, and otherwise None.
        problem: Why a source file, an archive or a directory could not be read, or "".
    """

    path: PurePosixPath
    text: str | None = None
    problem: str = ""


def collect_files(entries: Sequence[Entry]) -> list[CollectedFile]:
    """Return all files in and below `entries`, sorted by path.

    Raises:
        LimitError: The submission has too many files or bytes.
    """
    files = _collect(entries, PurePosixPath(), 0, Budget(MAX_FILES, MAX_BYTES))
    return sorted(files, key=lambda file: file.path)


def _collect(
    entries: Sequence[Entry], parent: PurePosixPath, archive_depth: int, budget: Budget
) -> list[CollectedFile]:
    files = []
    pending = [(parent / entry.name, entry) for entry in entries]
    while pending:
        path, entry = pending.pop()
        if not archive_depth:  # An archive's members are counted when it is opened.
            budget.spend(file_count=1)
        try:
            if isinstance(entry, Folder):
                pending += [(path / child.name, child) for child in _scan(entry, path)]
            elif entry.is_archive:
                files += _collect_archive(entry, path, archive_depth + 1, budget)
            else:
                files.append(CollectedFile(path, _read_source(entry, budget)))
        except LimitError:
            raise
        except SubmissionError as error:
            files.append(CollectedFile(path, problem=str(error)))
    return files


def _scan(folder: Folder, path: PurePosixPath) -> Sequence[Entry]:
    if folder.is_link and len(path.parts) > 1:  # It could lead to a loop or to another student.
        raise SubmissionError("it is a link to a directory")
    if path.parts[-2:] == (".run", "released"):  # The project's tests extract old releases here.
        return []
    return folder.scan()


def _collect_archive(
    file: File, path: PurePosixPath, depth: int, budget: Budget
) -> list[CollectedFile]:
    if depth > MAX_ARCHIVE_DEPTH:
        raise SubmissionError(f"it exceeds the limit of {MAX_ARCHIVE_DEPTH} nested archives")
    with open_container(file, budget) as entries:
        return _collect(entries, path, depth, budget)


def _read_source(file: File, budget: Budget) -> str | None:
    is_python = PYTHON_SUFFIX.search(file.name)
    if not is_python and not file.name.lower().endswith(".txt"):
        return None
    with reading(), file.open() as stream:
        data = stream.read(MAX_SOURCE_BYTES + 1)
    budget.spend(byte_count=len(data))
    if len(data) <= MAX_SOURCE_BYTES:
        return decode_source(data)
    if is_python:
        raise SubmissionError(
            f"it exceeds the limit of {MAX_SOURCE_BYTES // MEGABYTE} MB for a Python file"
        )
    return None
