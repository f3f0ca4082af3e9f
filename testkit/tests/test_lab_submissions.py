"""Finding a lab's files in the forms in which students submit them."""

import csv
import shutil

import pytest

from testkit.labs.catalog import LABS
from testkit.labs.grader import Grade
from testkit.labs.submissions import SubmissionError, read_submission, write_table
from testkit.labs.workspace import write_files

MESI = LABS[4]
TABLE = MESI.files[0].path


@pytest.mark.parametrize("is_zipped", [False, True])
@pytest.mark.parametrize(
    "files",
    [
        {"table.py": b"mine"},
        {"my lab/Table.PY": b"mine", "__MACOSX/my lab/._Table.PY": b"", "report.pdf": b""},
        {f"lab-5/{TABLE}": b"mine", "lab-5/core/directory/table.py": b"", "lab-5/check.py": b""},
        {"table.py": b"mine", ".venv/Lib/site-packages/rich/table.py": b""},
        {"a/table.py": b"mine", "b/table.py": b"mine"},
    ],
)
def test_only_the_labs_files_are_taken(tmp_path, files, is_zipped):
    path = tmp_path / "ann"
    write_files(files, path)
    if is_zipped:
        shutil.make_archive(tmp_path / "ann_upload" / "lab", "zip", path)
        path = tmp_path / "ann_upload"
    assert read_submission(MESI, path) == {TABLE: b"mine"}


@pytest.mark.parametrize(
    ("name", "files", "reason"),
    [
        ("ann", {"ann/old/table.py": b"1", "ann/new/table.py": b"2"}, "several versions"),
        ("ann.zip", {"ann.zip": b"truncated"}, "cannot be read"),
        ("ann.rar", {"ann.rar": b"Rar!"}, "contains table.py"),
    ],
)
def test_unusable_submission_has_a_reason(tmp_path, name, files, reason):
    write_files(files, tmp_path)
    with pytest.raises(SubmissionError, match=reason):
        read_submission(MESI, tmp_path / name)


def test_table_keeps_names_as_text(tmp_path):
    grades = {"=1+1": Grade(failure="a\nb"), "Dewi, é": Grade({"One": "passed", "Two": "failed"})}
    write_table(grades, tmp_path / "grades.csv")
    with (tmp_path / "grades.csv").open(encoding="utf-8-sig", newline="") as file:
        assert list(csv.reader(file))[1:] == [
            ["'=1+1", "0", "skipped", "skipped", "a\nb"],
            ["Dewi, é", "1", "passed", "failed", ""],
        ]
