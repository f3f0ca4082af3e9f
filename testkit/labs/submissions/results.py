"""Write the grades so that spreadsheets, terminals and file systems treat all names as text."""

import csv
import re
import unicodedata
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

from testkit.labs.grader import Grade

# Control characters, line separators, bidirectional overrides, and undecodable bytes of a name.
_UNPRINTABLE: Final = re.compile("[\0-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
_MONTH: Final = "(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
_FORMULA_SIGNS: Final = ("=", "+", "-", "@")
# A spreadsheet would run these as formulas, or convert them to numbers, dates and booleans.
_NOT_TEXT: Final = re.compile(
    rf"[=+\-@#'].*|true|false|(?=.*\d)([\d\s.,:/%$€£()+\-e]|[ap]m|{_MONTH})+",
    re.IGNORECASE | re.DOTALL,
)
# These numbers keep their digits, and an apostrophe would break a lookup in the class list. Excel
# displays longer ones with an exponent.
_PLAIN_NUMBER: Final = re.compile(r"[1-9][0-9]{0,10}")
_RESERVED_ON_WINDOWS: Final = re.compile(r"(con|prn|aux|nul|com\d|lpt\d) *(\.|$)", re.IGNORECASE)
_MAX_CELL_CHARACTERS: Final = 30_000  # Excel's limit is 32,767.
_MAX_NAME_BYTES: Final = 120


class Report(Grade):
    """A grade, with an account of the files on which it is based.

    Attributes:
        graded: The submitted files that ran.
        missing: The lab's files that count as not started.
        ignored: The other submitted files.
        remarks: Sentences that the lecturer should read before using the grade.
        replay: The name of the page that replays the first failure, or "".
    """

    graded: list[str] = []  # noqa: RUF012 - msgspec copies the default
    missing: list[str] = []  # noqa: RUF012
    ignored: list[str] = []  # noqa: RUF012
    remarks: list[str] = []  # noqa: RUF012
    replay: str = ""


def escape(text: str) -> str:
    """Return `text` as one line, with an escape sequence for each unprintable character."""
    return _UNPRINTABLE.sub(lambda match: ascii(match[0])[1:-1], text)


def choose_page_name(submission_name: str, used_names: Collection[str]) -> str:
    """Return a file name that is valid on every system, and new even if case is ignored."""
    stem = re.sub(r'[<>:"/\\|?*]|^[.\s]', "_", _UNPRINTABLE.sub("_", submission_name))
    stem = stem.encode()[:_MAX_NAME_BYTES].decode(errors="ignore")
    if _RESERVED_ON_WINDOWS.match(stem):
        stem = f"_{stem}"
    used = {name.casefold() for name in used_names}
    name, number = f"{stem}.html", 1
    while name.casefold() in used:
        number += 1
        name = f"{stem}-{number}.html"
    return name


def _format_cell(*lines: str) -> str:
    text = "\n".join(map(escape, lines))[:_MAX_CELL_CHARACTERS]
    # Some spreadsheets accept full-width signs and digits.
    is_converted = _NOT_TEXT.fullmatch(unicodedata.normalize("NFKC", text).strip())
    return f"'{text}" if is_converted and not _PLAIN_NUMBER.fullmatch(text) else text


def _format_name(name: str) -> str:
    """Return the name for lookups in a class list. Only a formula gets an apostrophe."""
    text = escape(name)
    is_formula = unicodedata.normalize("NFKC", text).lstrip().startswith(_FORMULA_SIGNS)
    return f"'{text}" if is_formula else text


def _format_report(grade: Grade) -> dict[str, str]:
    if not isinstance(grade, Report):
        return {}
    return {
        "Remarks": _format_cell(*grade.remarks),
        "Graded files": _format_cell(*grade.graded),
        "Missing files": _format_cell(*grade.missing),
        "Ignored files": _format_cell(*grade.ignored),
        "Replay": _format_cell(grade.replay),
    }


def write_table(grades: Mapping[str, Grade], path: Path) -> None:
    """Write one row for each submission to a CSV file that spreadsheets can open."""
    titles = list(dict.fromkeys(title for grade in grades.values() for title in grade.stages))
    reports = {name: _format_report(grade) for name, grade in grades.items()}
    if any(_format_cell(name) != _format_name(name) for name in grades):
        for name, report in reports.items():
            report["Submission as text"] = _format_cell(name)
    columns = list(dict.fromkeys(column for report in reports.values() for column in report))
    with path.open("w", encoding="utf-8-sig", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(
            ["Submission", "Stages passed", *map(_format_cell, titles), "First failure", *columns]
        )
        for name, grade in grades.items():
            writer.writerow(
                [
                    _format_name(name),
                    grade.passed_count,
                    *(_format_cell(grade.stages.get(title, "skipped")) for title in titles),
                    _format_cell(*grade.failure.splitlines()),
                    *(reports[name].get(column, "") for column in columns),
                ]
            )
