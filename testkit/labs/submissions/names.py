"""Read a student's name from the name of a submitted file or directory."""

import re
from pathlib import PurePosixPath
from typing import Final

from testkit.labs.catalog import Lab
from testkit.labs.submissions.entries import ARCHIVE_SUFFIX, Entry, Folder
from testkit.labs.submissions.selection import word_pattern
from testkit.labs.submissions.source_text import PYTHON_SUFFIX

# Moodle's "Download all submissions" has a directory "NAME_ID_assignsubmission_PLUGIN" for each
# student and plugin, with a final underscore in some versions. Without its option "Download
# submissions in folders", it has files "NAME_ID_assignsubmission_PLUGIN_FILE" instead.
MOODLE_NAME: Final = re.compile(
    r"(?P<student>.+?)_assignsubmission_(?P<plugin>[a-z0-9]+)(_(?P<file>.*))?", re.DOTALL
)
# Google Classroom keeps all files of an assignment in one Drive folder, under the names that the
# students chose. Drive adds a timestamp to the download's name, and numbers equal names.
DRIVE_DOWNLOAD: Final = re.compile(r"-\d{8}T\d{6}Z(-\d+)+")
DRIVE_COUNTER: Final = re.compile(r"(?<=\S)\(\d+\)")
COUNTER: Final = re.compile(r"\s?\(\d+\)")

# Words that describe a file instead of its author, in English and Indonesian.
_GENERIC_WORD: Final = (
    "(?:lab|assignment|homework|submission|solution|answer|report|project|code|src|core|raft|main|"
    "archive|work|my|of|old|new|final|fix|fixed|draft|backup|copy|version|v|"
    "tugas|praktikum|jawaban|laporan|solusi|proyek|kode|lama|baru|revisi|salinan)"
)
_GENERIC_WORDS: Final = re.compile(
    word_pattern(_GENERIC_WORD).pattern + r"(?:[-_ ]?0?\d(?!\d))?", re.IGNORECASE
)
_SEPARATORS: Final = " -_."


def find_base_name(entry: Entry) -> str:
    """Return the entry's name without its suffix and without a counter such as "(1)"."""
    name = COUNTER.sub("", entry.name)
    if isinstance(entry, Folder):
        return name
    suffix = PYTHON_SUFFIX.search(name) or ARCHIVE_SUFFIX.search(name)
    return name[: suffix.start()] if suffix else PurePosixPath(name).stem


def remove_generic_words(name: str) -> str:
    """Return `name` without the words that describe a file. "Lab 1 Report_Ann" becomes "Ann"."""
    return _GENERIC_WORDS.sub("", name).strip(_SEPARATORS)


def find_student(lab: Lab, entry: Entry) -> str:
    """Return the part of the entry's name that can identify a student, or "" if it has none.

    The result is "Ann Lee" for "Ann Lee - ring.py", "1122" for "ring_1122.py", and "" for
    "ring(1).py" and "lab4.zip".
    """
    stems = word_pattern(*(PurePosixPath(file.path).stem for file in lab.files))
    name = stems.sub("", find_base_name(entry))
    if not any(character.isalnum() for character in remove_generic_words(name)):
        return ""
    sides = [side.strip(_SEPARATORS) for side in name.split(" - ")]
    return " - ".join(side for side in sides if remove_generic_words(side))
