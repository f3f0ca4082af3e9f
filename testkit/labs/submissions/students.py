"""Divide a directory or a course site's download into one submission for each student.

Each entry is one submission, unless several names identify the same student. A file whose name
identifies no student is never joined with another student's files.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from testkit.labs.catalog import Lab
from testkit.labs.submissions import collection, names
from testkit.labs.submissions.entries import (
    MEGABYTE,
    Budget,
    Entry,
    File,
    Folder,
    SubmissionError,
    find_entry,
    is_system_name,
    open_container,
)
from testkit.labs.submissions.selection import PROJECT_DIRECTORIES, select_files
from testkit.labs.submissions.source_text import PYTHON_SUFFIX

MAX_DOWNLOAD_FILES: Final = 1_000_000
MAX_DOWNLOAD_BYTES: Final = 10_000 * MEGABYTE
_MAX_WRAPPERS: Final = 4
_UNKNOWN_STUDENT: Final = (
    "The student is unknown, because the name does not identify one. Look up the file's owner."
)
_ONLINE_TEXT: Final = "Moodle's online text is not graded."


@dataclass(slots=True)
class Submission:
    """The entries that belong to one row of the table."""

    name: str
    entries: list[Entry]
    remarks: list[str] = field(default_factory=list)


def find_submissions(directory: Path) -> list[Path]:
    """Return the entries of `directory`, except those that an operating system adds."""
    return [path for path in sorted(directory.iterdir()) if not is_system_name(path.name)]


def _is_container(entry: Entry) -> bool:
    return isinstance(entry, Folder) or entry.is_archive


def _is_python(entry: Entry) -> bool:
    return isinstance(entry, File) and bool(PYTHON_SUFFIX.search(entry.name))


def _is_project(entries: Sequence[Entry]) -> bool:
    """Return whether the entries are the top level of the project or of a lab's copy."""
    return any(entry.name in PROJECT_DIRECTORIES for entry in entries)


def _find_only_container(entries: Sequence[Entry]) -> Entry | None:
    """Return the folder or archive that has all the code. Documents may be next to it."""
    with_code = [entry for entry in entries if _is_container(entry) or _is_python(entry)]
    return with_code[0] if len(with_code) == 1 and _is_container(with_code[0]) else None


def _group_moodle_entries(entries: Sequence[Entry]) -> list[Submission]:
    submissions: dict[str, Submission] = {}
    for entry in entries:
        if match := names.MOODLE_NAME.fullmatch(entry.name):
            submission = submissions.setdefault(match["student"], Submission(match["student"], []))
            submission.entries.append(replace(entry, name=match["file"] or entry.name))
            if match["plugin"] == "onlinetext":
                submission.remarks = [_ONLINE_TEXT]
    return list(submissions.values())


def _group_other_entries(lab: Lab, entries: Sequence[Entry]) -> list[Submission]:
    submissions: list[Submission] = []
    by_student: dict[str, Submission] = {}
    base_names = Counter(names.COUNTER.sub("", entry.name) for entry in entries)
    documents = [entry for entry in entries if not _is_container(entry) and not _is_python(entry)]
    for entry in (entry for entry in entries if entry not in documents):
        student = names.find_student(lab, entry)
        earlier = by_student.get(student.casefold())
        if earlier and len(lab.files) > 1 and all(map(_is_python, [entry, *earlier.entries])):
            earlier.name = student
            earlier.entries.append(entry)
            continue
        submissions.append(submission := Submission(entry.name, [entry]))
        if not student:
            submission.remarks.append(_UNKNOWN_STUDENT)
            continue
        by_student[student.casefold()] = submission
        if base_names[names.COUNTER.sub("", entry.name)] > 1:
            submission.remarks.append("Several files have this name. Look up their owners.")
    # Documents do not affect a grade, so a looser match is safe for them.
    owners = {names.remove_generic_words(key): each for key, each in by_student.items()}
    for entry in documents:
        student = names.find_student(lab, entry)
        keys = map(names.remove_generic_words, (student, *student.split(" - ")))
        if owner := next(filter(None, (owners.get(key.casefold()) for key in keys)), None):
            owner.entries.append(entry)
        else:
            submissions.append(
                Submission(entry.name, [entry], [] if student else [_UNKNOWN_STUDENT])
            )
    return submissions


def _group(lab: Lab, entries: Sequence[Entry]) -> list[Submission]:
    others = [entry for entry in entries if not names.MOODLE_NAME.fullmatch(entry.name)]
    return _group_moodle_entries(entries) + _group_other_entries(lab, others)


def _has_several_students(lab: Lab, entries: Sequence[Entry], *, is_download: bool) -> bool:
    """Return whether the entries are a class, as opposed to one student's files and backups.

    In a class, several entries have the same file of the lab. Unless the entries are known to be a
    download, their names must also suggest different students.
    """
    holders: dict[str, list[Submission]] = {file.path: [] for file in lab.files}
    for submission in _group(lab, entries):
        selection = select_files(lab, submission.entries)
        for path in selection.found if selection.is_complete else holders:
            holders[path].append(submission)
    return any(
        is_download
        or sum(_UNKNOWN_STUDENT not in each.remarks for each in submissions) > 1
        or sum(bool(names.COUNTER.search(each.name)) for each in submissions) > 1
        or any(names.DRIVE_COUNTER.search(each.name) for each in submissions)
        for submissions in holders.values()
        if len(submissions) > 1
    )


class _Download:
    """A class's files. Archives that contain several students stay open until `stack` closes."""

    def __init__(self, lab: Lab, stack: ExitStack) -> None:
        self._lab = lab
        self._stack = stack

    def open(self, entry: Entry) -> Sequence[Entry]:
        budget = Budget(MAX_DOWNLOAD_FILES, MAX_DOWNLOAD_BYTES)
        return self._stack.enter_context(open_container(entry, budget))

    def split(self, entries: Sequence[Entry], depth: int, *, is_download: bool) -> list[Submission]:
        """Return the submissions among `entries`, and those inside any entry that is a class."""
        only_container = _find_only_container(entries)
        submissions, remaining = [], []
        for entry in entries:
            is_alone = entry is only_container
            is_inner_download = (is_download and is_alone) or _has_drive_name(entry)
            if not self._is_class(entry, depth, is_alone=is_alone, is_download=is_inner_download):
                remaining.append(entry)
                continue
            inner = self.split(self.open(entry), depth + 1, is_download=is_inner_download)
            prefix = "" if is_alone else f"{entry.name}/"
            submissions += [replace(each, name=prefix + each.name) for each in inner]
        return submissions + _group(self._lab, remaining)

    def _is_class(self, entry: Entry, depth: int, *, is_alone: bool, is_download: bool) -> bool:
        if depth >= _MAX_WRAPPERS or not _is_container(entry):
            return False
        if names.MOODLE_NAME.fullmatch(entry.name):
            return False
        budget = (
            Budget(MAX_DOWNLOAD_FILES, MAX_DOWNLOAD_BYTES)
            if is_alone or is_download
            else Budget(collection.MAX_FILES, collection.MAX_BYTES)
        )
        try:
            with open_container(entry, budget) as entries:
                if any(names.MOODLE_NAME.fullmatch(each.name) for each in entries):
                    return True
                if _is_project(entries) or not (is_alone or is_download):
                    return False
                if inner := _find_only_container(entries):
                    is_download = is_download or _has_drive_name(inner)
                    return self._is_class(inner, depth + 1, is_alone=True, is_download=is_download)
                return _has_several_students(self._lab, entries, is_download=is_download)
        except SubmissionError:
            return False  # The entry becomes a submission, and its row reports the same error.


def _has_drive_name(entry: Entry) -> bool:
    return bool(names.DRIVE_DOWNLOAD.search(entry.name))


def _is_one_submission(lab: Lab, entries: Sequence[Entry]) -> bool:
    """Return whether the lecturer has passed a single student's directory instead of a class."""
    python_names = [entry.name.lower() for entry in entries if _is_python(entry)]
    # A service's directory proves nothing, because extracting one student's ZIP file can create it.
    return any(entry.name == "testkit" for entry in entries) or (
        len(lab.files) > 1
        and not any(map(_is_container, entries))
        and sorted(python_names) == sorted(Path(file.path).name for file in lab.files)
    )


@contextmanager
def open_submissions(lab: Lab, path: Path) -> Iterator[list[Submission]]:
    """Provide the submissions in a directory or an archive, sorted and with unique names.

    Raises:
        SubmissionError: `path` cannot be read, or contains no submissions.
    """
    root = find_entry(path.resolve())
    if not path.exists():
        raise SubmissionError("it does not exist")
    if not _is_container(root):
        raise SubmissionError("it is neither a directory nor an archive")
    with ExitStack() as stack:
        download = _Download(lab, stack)
        entries = download.open(root)
        if not entries:
            raise SubmissionError("it contains no submissions")
        if _is_one_submission(lab, entries):
            submissions = [Submission(root.name, list(entries))]
        else:
            is_download = isinstance(root, File) or _has_drive_name(root)
            submissions = download.split(entries, 0, is_download=is_download)
        unique: dict[str, Submission] = {}
        for submission in sorted(submissions, key=lambda each: each.name):
            name, number = submission.name, 1
            while name in unique:
                number += 1
                name = f"{submission.name} #{number}"
            unique[name] = replace(submission, name=name)
        yield list(unique.values())
