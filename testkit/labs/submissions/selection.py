"""Choose the lab's files among all files of a submission, and explain that choice.

A Python file is a candidate for one of the lab's files if it defines that file's functions, or if
its name contains that file's name. `_Candidate.rank` orders the candidates. If the best ones
differ, the submission is not graded.

The student's own work is preferred to an unchanged file or a copy of the solution. Next, the path
that best matches the original wins, so `election.py` is chosen instead of `election_final.py`.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import PurePosixPath
from typing import Final

from testkit.labs.catalog import LABS, Lab, LabFile
from testkit.labs.submissions.collection import CollectedFile, collect_files
from testkit.labs.submissions.comparison import Comparison, compare
from testkit.labs.submissions.entries import Entry, LimitError
from testkit.labs.submissions.source_text import PYTHON_SUFFIX
from testkit.sim.loading import ROOT

PROJECT_DIRECTORIES: Final = frozenset({"testkit", "nodekit", *(lab.directory for lab in LABS)})
_MAX_LISTED_FILES: Final = 12


@dataclass(slots=True)
class Selection:
    """The files to grade, and what the lecturer needs to know about the others.

    Attributes:
        files: The chosen files, by their path in the lab. It is empty if `problem` is set.
        found: The paths in the lab that have a candidate, even if none was chosen.
        missing: The names of the lab's files for which the submission has nothing to grade.
        ignored: The other files, each with the reason if that is not obvious.
        remarks: Sentences about copied, unchanged and unreadable files.
        problem: Why the submission cannot be graded, or "".
        is_complete: Whether every archive, directory and Python file could be read.
    """

    files: dict[str, CollectedFile] = field(default_factory=dict)
    found: set[str] = field(default_factory=set)
    missing: list[str] = field(default_factory=list)
    ignored: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)
    problem: str = ""
    is_complete: bool = True


class _Origin(IntEnum):
    """The source of a candidate's code. A higher value is preferred."""

    REPOSITORY = 0  # The solution, in its place in the project or in a copy of another lab.
    SKELETON = 1
    COPY = 2  # The solution, in a place where the student put it.
    STUDENT = 3


_REASONS: Final = {
    _Origin.REPOSITORY: "the repository's solution",
    _Origin.SKELETON: "unchanged from the handout",
    _Origin.COPY: "a copy of the repository's solution",
    _Origin.STUDENT: "another version",
}


@dataclass(frozen=True, slots=True)
class _Candidate:
    """A submitted file that could be one of the lab's files."""

    file: CollectedFile
    comparison: Comparison
    has_definitions: bool
    origin: _Origin
    name_score: int
    is_in_lab_copy: bool

    @property
    def rank(self) -> tuple[int, ...]:
        """The sort key. The highest one wins."""
        return self.has_definitions, self.origin, self.name_score, self.is_in_lab_copy


def word_pattern(*words: str) -> re.Pattern[str]:
    """Return a pattern for whole words in a file name. "ring" matches "ring_2" but not "string"."""
    return re.compile(rf"(?<![^\W\d_])(?:{'|'.join(words)})(?![^\W\d_])", re.IGNORECASE)


def _has_definitions(text: str, lab_file: LabFile) -> bool:
    """Return whether most of the lab's parts are defined, even if the text has a syntax error."""
    patterns = [
        *(rf"def\s+{name}\b" for name in lab_file.functions),
        *(rf"\n{name}\s*[:=]" for name in lab_file.tables),
    ]
    return 2 * sum(bool(re.search(pattern, text)) for pattern in patterns) > len(patterns)


def _score_name(path: PurePosixPath, lab_file: LabFile) -> int:
    """Return 0 for an unrelated name, 1 for a similar one, and more for each equal path segment."""
    original = PurePosixPath(lab_file.path)
    name = path.name.lower()
    if not word_pattern(original.stem).search(name) or word_pattern("tests?").search(name):
        return 0
    parts = tuple(part.lower() for part in path.parts)
    lengths = range(1, len(original.parts) + 1)
    return 1 + sum(parts[-length:] == original.parts[-length:] for length in lengths)


def _is_other_project_file(lab: Lab, path: PurePosixPath) -> bool:
    """Return whether the project has this file outside the lab, such as the queue's election.py."""
    return any(
        (ending := "/".join(path.parts[index:])) not in (file.path for file in lab.files)
        and ending.isascii()
        and len(ending) < 200  # A longer name would make `is_file` raise an error.
        and (ROOT / ending).is_file()
        for index, part in enumerate(path.parts)
        if part in PROJECT_DIRECTORIES
    )


class _Selector:
    """The selection for one submission."""

    def __init__(self, lab: Lab, files: Sequence[CollectedFile]) -> None:
        self._lab = lab
        self._paths = {file.path for file in files}
        self._files = [file for file in files if not _is_other_project_file(lab, file.path)]
        # The top directories of the project and of the labs' copies.
        self._roots = {
            path.parents[2] for path in self._paths if path.match("testkit/labs/catalog.py")
        }
        self._selection = Selection()
        self._reasons: dict[CollectedFile, str] = {}  # For each candidate.

    def select(self) -> Selection:
        selection = self._selection
        for lab_file in self._lab.files:
            self._choose(lab_file)
        unreadable = [f"{file.path}: {file.problem}" for file in self._files if file.problem]
        selection.is_complete = not unreadable
        selection.remarks += [f"Skipped {line}." for line in _shorten(unreadable)]
        if not selection.files and not selection.problem:
            selection.problem = self._explain_absence(unreadable)
        if selection.problem:
            selection.files = {}
        selection.ignored = _shorten(self._list_ignored())
        return selection

    def _find_candidates(self, lab_file: LabFile) -> list[_Candidate]:
        python_files = [file for file in self._files if PYTHON_SUFFIX.search(file.path.name)]
        accepts_any_name = len(self._lab.files) == len(python_files) == 1
        candidates = []
        for file in self._files:
            if file.text is None:
                continue
            name_score = _score_name(file.path, lab_file)
            defined = [each for each in self._lab.files if _has_definitions(file.text, each)]
            is_named = (name_score or accepts_any_name) and PYTHON_SUFFIX.search(file.path.name)
            if lab_file in defined or (is_named and not defined):
                comparison = compare(file.text, lab_file)
                is_in_lab_copy = self._is_in_lab_copy(file.path)
                origin = self._find_origin(file.path, comparison, lab_file)
                candidates.append(
                    _Candidate(file, comparison, bool(defined), origin, name_score, is_in_lab_copy)
                )
        return candidates

    def _is_in_lab_copy(self, path: PurePosixPath) -> bool:
        """Return whether the path is in a copy of this lab, which has only this lab's stages."""
        return any(
            parent / "check.py" in self._paths
            and parent / f"testkit/labs/stages/{self._lab.name}.py" in self._paths
            for parent in path.parents
        )

    def _find_origin(
        self, path: PurePosixPath, comparison: Comparison, lab_file: LabFile
    ) -> _Origin:
        if not comparison.is_solution:
            return _Origin.SKELETON if comparison.is_skeleton else _Origin.STUDENT
        is_in_package = path.with_name("__init__.py") in self._paths
        if is_in_package and not self._is_in_lab_copy(path):
            return _Origin.REPOSITORY
        # A correct table may equal the solution, so it still counts as the student's own work.
        return _Origin.STUDENT if lab_file.tables else _Origin.COPY

    def _choose(self, lab_file: LabFile) -> None:
        selection, name = self._selection, PurePosixPath(lab_file.path).name
        candidates = self._find_candidates(lab_file)
        self._reasons |= {each.file: _REASONS[each.origin] for each in candidates}
        if not candidates:
            selection.missing.append(name)
            return
        selection.found.add(lab_file.path)
        best = max(candidates, key=lambda each: each.rank)
        tied = [each.file for each in candidates if each.rank == best.rank]
        if best.origin is _Origin.REPOSITORY:
            selection.missing.append(name)
            selection.remarks.append(f"The only {name} is the repository's solution.")
        elif best.origin is _Origin.STUDENT and len({file.text for file in tied}) > 1:
            paths = ", ".join(_shorten([str(file.path) for file in tied]))
            selection.problem = selection.problem or f"it has several versions of {name}: {paths}"
        else:
            selection.files[lab_file.path] = best.file
            selection.remarks += _remark_on(best, lab_file)
            if not best.is_in_lab_copy and any(
                root / lab_file.path == best.file.path for root in self._roots
            ):
                selection.remarks.append(
                    f"{best.file.path} was edited in a place that starts with the repository's "
                    "solution, instead of in this lab's copy."
                )
            others = [each for each in candidates if each.file.text != best.file.text]
            self._reasons |= {each.file: "identical" for each in candidates if each not in others}
            selection.remarks += _shorten(
                [
                    f"{best.file.path} was chosen instead of {each.file.path}."
                    for each in others
                    if each.has_definitions and each.origin >= _Origin.COPY
                ]
            )

    def _explain_absence(self, unreadable: Sequence[str]) -> str:
        if unreadable:
            return f"of {unreadable[0]}"
        if self._selection.found:
            return (
                "it has only the repository's solution. Ask for the student's own files from "
                f".run/lab-{self._lab.number}, which Git ignores"
            )
        return f"it has no Python file that could be {' or '.join(self._selection.missing)}"

    def _list_ignored(self) -> list[str]:
        """List the candidates first. Omit the rest of a project or of a lab's copy."""
        chosen = list(self._selection.files.values())
        return [
            *(
                f"{file.path} ({reason})"
                for file, reason in self._reasons.items()
                if file not in chosen
            ),
            *(
                str(file.path)
                for file in self._files
                if file not in self._reasons
                and (file.problem or self._roots.isdisjoint(file.path.parents))
            ),
        ]


def _remark_on(candidate: _Candidate, lab_file: LabFile) -> list[str]:
    path, copied = candidate.file.path, candidate.comparison.copied_functions
    if candidate.comparison.is_solution and lab_file.tables:
        return [f"{path} equals the repository's solution, as a correct table may."]
    if candidate.origin is not _Origin.STUDENT:
        return [f"{path} is {_REASONS[candidate.origin]}."]
    if copied:
        return [f"{path} has a copy of the repository's solution for {', '.join(copied)}."]
    if not candidate.has_definitions:
        return [f"{path} lacks the definitions of {PurePosixPath(lab_file.path).name}."]
    return []


def _shorten(lines: Sequence[str]) -> list[str]:
    hidden_count = len(lines) - _MAX_LISTED_FILES
    return [*lines[:_MAX_LISTED_FILES], *([f"{hidden_count} more"] if hidden_count > 0 else [])]


def select_files(lab: Lab, entries: Sequence[Entry]) -> Selection:
    """Choose the lab's files from the submission that consists of `entries`."""
    try:
        files = collect_files(entries)
    except LimitError as error:
        return Selection(problem=f"{error}. Ask for the lab's files alone", is_complete=False)
    return _Selector(lab, files).select()
