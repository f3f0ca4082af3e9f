"""Dividing a class's files into rows, and writing those rows to grades.csv."""

import csv
import zipfile

import pytest

from testkit.labs.catalog import LABS
from testkit.labs.grader import Grade
from testkit.labs.submissions import SubmissionError, grade_all, runner, write_table
from testkit.labs.submissions.results import Report, choose_page_name
from testkit.labs.submissions.selection import select_files
from testkit.labs.submissions.students import open_submissions
from testkit.labs.workspace import write_files
from testkit.tests.lab_files import zip_files

ELECTION, RING = LABS[0], LABS[3]
DRIVE = "Lab 1-20260301T101500Z-1-001"


def read_rows(path, lab=ELECTION):
    """Return the content of each row's files. "?" marks a row whose student is unknown."""
    with open_submissions(lab, path) as submissions:
        return {
            each.name + "?" * any("unknown" in remark for remark in each.remarks): "".join(
                file.text or "" for file in select_files(lab, each.entries).files.values()
            )
            for each in submissions
        }


def read_table(path):
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.reader(file))


def wrap(directory, files):
    return {f"{directory}/{name}": content for name, content in files.items()}


@pytest.fixture(params=["directory", "wrapped", "zip", "wrapped zip", "zip in a directory"])
def download(request, tmp_path):
    """Provide a function that stores a class's files in one of the forms that a lecturer has."""

    def download(files):
        if "wrapped" in request.param:
            files = wrap("Raft election", files) | {"__MACOSX/._Raft election": b""}
        if "zip" in request.param:
            files = {"download.zip": zip_files(files)}
        write_files(files, tmp_path)
        return tmp_path / "download.zip" if request.param.endswith("zip") else tmp_path

    return download


@pytest.mark.parametrize("separator", ["/", "_/", "_"], ids=["folders", "old folders", "flat"])
def test_moodle_download_has_one_row_for_each_student(download, separator):
    files = {
        ("Ann Lee_11", "file", "election.py"): b"a",
        ("Ann Lee_11", "file", "laporan.pdf"): b"",
        ("Ann Lee_11", "onlinetext", "onlinetext.html"): b"<p>Hello</p>",
        ("Ann Lee_12", "file", "lab1.zip"): zip_files({"lab-1/election.py": b"b"}),
        ("José_13", "file", "election.py.txt"): b"c",
        ("Dan_14", "onlinetext", "onlinetext.html"): b"<p>See my fork</p>",
    }
    path = download(
        {
            f"{student}_assignsubmission_{plugin}{separator}{name}": content
            for (student, plugin, name), content in files.items()
        }
    )
    assert read_rows(path) == {"Ann Lee_11": "a", "Ann Lee_12": "b", "José_13": "c", "Dan_14": ""}


def test_classroom_download_attributes_only_named_files(download):
    files = {
        "election.py": b"a",
        "election(1).py": b"b",
        "lab1.zip": zip_files({"election.py": b"c"}),
        "laporan.pdf": b"",
        "Dewi - election.py": b"d",
        "Dewi - my notes.pdf": b"",
        "election_1122.py": b"e",
        "1122_laporan.pdf": b"",
        "Lab1_Fay.zip": zip_files({"election.py": b"f"}),
        "Lab 1 Report FAY.docx": b"",
        "1133_laporan.pdf": b"",
    }
    assert read_rows(download(files)) == {
        "election.py?": "a",
        "election(1).py?": "b",
        "lab1.zip?": "c",
        "laporan.pdf?": "",
        "Dewi - election.py": "d",
        "election_1122.py": "e",
        "Lab1_Fay.zip": "f",
        "1133_laporan.pdf": "",
    }


def test_files_of_a_larger_lab_are_joined_only_by_a_students_name(download):
    patterns = ("Ann - {}.py", "{} - Bob Ray.py", "{}_0042.py", "{}(1).py")
    files = {
        pattern.format(stem): f"{stem[0]}{number}".encode()
        for number, pattern in enumerate(patterns)
        for stem in ("ring", "step", "leader")
    }
    assert read_rows(download(files), RING) == {
        "Ann": "r0s0l0",
        "Bob Ray": "r1s1l1",
        "0042": "r2s2l2",
        "ring(1).py?": "r3",
        "step(1).py?": "s3",
        "leader(1).py?": "l3",
    }


def test_each_directory_and_file_is_a_student(download):
    files = {"ann/election.py": b"a", "bob.zip": zip_files({"x.py": b"b"}), "cyd.py": b"c"}
    assert read_rows(download(files)) == {"ann": "a", "bob.zip": "b", "cyd.py": "c"}


def test_extracted_service_directory_does_not_hide_the_class(tmp_path):
    write_files({"ann.py": b"a", "bob/election.py": b"b", ELECTION.files[0].path: b"c"}, tmp_path)
    assert read_rows(tmp_path) == {"ann.py": "a", "bob": "b", ELECTION.directory: "c"}


def test_several_downloads_stay_apart(tmp_path):
    moodle = zip_files({"Ann_1_assignsubmission_file/election.py": b"a"})
    drive = wrap(f"{DRIVE}/Lab 1", {"election.py": b"b", "lab1.py": b"c"})
    write_files({"Kelas A.zip": moodle, "late.py": b"d", **drive}, tmp_path)
    assert read_rows(tmp_path) == {
        "Kelas A.zip/Ann_1": "a",
        f"{DRIVE}/election.py?": "b",
        f"{DRIVE}/lab1.py?": "c",
        "late.py": "d",
    }


@pytest.mark.parametrize(
    ("lab", "files", "expected"),
    [
        (ELECTION, {"election.py": b"a", "laporan.pdf": b""}, "a"),
        (ELECTION, {"election.py": b"a", "helper.py": b"", "election (1).py": b"b"}, "a"),
        (ELECTION, {"election.py": b"a", "ann.zip": zip_files({"election.py": b"a"})}, "a"),
        (ELECTION, {"lab-1/election.py": b"a", "lab-1/election_old.py": b"b"}, "a"),
        (ELECTION, {"old/election.py": b"a", "new/election.py": b"b"}, ""),
        (RING, {"ring.py": b"r", "step.py": b"s", "leader.py": b"l"}, "rsl"),
        (RING, {"placement/ring.py": b"r", "replication/step.py": b"s"}, "rs"),
    ],
)
def test_only_student_is_not_mistaken_for_a_class(tmp_path, lab, files, expected):
    write_files(files, tmp_path / "ann")
    assert read_rows(tmp_path, lab) == {"ann": expected}


def test_students_own_directory_can_be_graded(tmp_path):
    write_files({"ring.py": b"r", "step.py": b"s", "leader.py": b"l"}, tmp_path / "ann")
    assert read_rows(tmp_path / "ann", RING) == {"ann": "rsl"}


def test_zip_file_keeps_equal_names_and_empty_directories(tmp_path):
    with zipfile.ZipFile(tmp_path / "class.zip", "w") as archive:
        archive.writestr("bob/", b"")
        archive.writestr("ann.py", b"a")
        with pytest.warns(UserWarning, match="Duplicate"):
            archive.writestr("ann.py", b"b")
    assert read_rows(tmp_path / "class.zip") == {"ann.py": "a", "ann.py #2": "b", "bob": ""}


def test_names_in_a_zip_file_from_macos_are_decoded(tmp_path):
    data = zip_files({"Jose__.py": b"a"}).replace(b"Jose__", "Jose\u0301".encode())
    (tmp_path / "class.zip").write_bytes(data)
    assert read_rows(tmp_path / "class.zip") == {"José.py": "a"}


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("absent", "does not exist"),
        ("empty", "contains no submissions"),
        ("a.pdf", "neither a directory nor an archive"),
        ("a.zip", "cannot be read"),
    ],
)
def test_unusable_download_has_a_reason(tmp_path, name, reason):
    write_files({"empty/.DS_Store": b"", "a.pdf": b"", "a.zip": b"PK"}, tmp_path)
    with pytest.raises(SubmissionError, match=reason):
        read_rows(tmp_path / name)


def test_bad_submission_does_not_stop_the_run(tmp_path, monkeypatch):
    def run_check(directory):
        if (directory / ELECTION.files[0].path).read_text() == "crash":
            raise KeyError("unexpected")
        return Grade({"One": "passed"})

    monkeypatch.setattr(runner, "_run_check", run_check)
    monkeypatch.setattr("testkit.labs.workspace.build_files", lambda _: {})
    files = {"ann.py": b"crash", "bob.rar": b"", "cyd/election.py": b"", "cyd/a.pdf": b""}
    write_files(files, tmp_path / "class")
    assert len(list(grade_all(ELECTION, tmp_path / "class", tmp_path))) == 3
    header, *rows = read_table(tmp_path / "grades.csv")
    assert header[:4] == ["Submission", "Stages passed", "One", "First failure"]
    ann, bob, cyd = (dict(zip(header, row, strict=True)) for row in rows)
    assert "KeyError" in ann["First failure"]
    assert bob["Missing files"] == "election.py"
    assert (cyd["Stages passed"], cyd["Graded files"]) == ("1", "cyd/election.py")
    assert cyd["Ignored files"] == "cyd/a.pdf"


def test_table_keeps_names_as_text(tmp_path):
    grades = {"=1+1": Grade(failure="a\nb"), "Dewi, é": Grade({"One": "passed", "Two": "failed"})}
    write_table(grades, tmp_path / "grades.csv")
    assert read_table(tmp_path / "grades.csv")[1:] == [
        ["'=1+1", "0", "skipped", "skipped", "a\nb"],
        ["Dewi, é", "1", "passed", "failed", ""],
    ]


NUMBERS_AND_DATES = ["0042", "1" * 12, "1e5", "E0123456", "3-4", "Mar 1", "TRUE"]
CONVERTED = ["=A1", " +1", "-a", "@a", "＝A1", *NUMBERS_AND_DATES]


@pytest.mark.parametrize(
    ("text", "cell"),
    [
        *((text, f"'{text}") for text in CONVERTED),
        *((text, text) for text in ["1122", "1" * 11, "0042.py", "Mae", "李雷", "Ann_12"]),
        ("\t=A1", "\\t=A1"),
        ("a\0\x1b[2J\u202e\udce9", "a\\x00\\x1b[2J\\u202e\\udce9"),
    ],
    ids=ascii,
)
def test_every_cell_stays_text(tmp_path, text, cell):
    report = Report({text: text}, text, [text], [text], [text], [text], text)
    write_table({text: report}, tmp_path / "grades.csv")
    header, row = read_table(tmp_path / "grades.csv")
    assert header[2] == cell
    if text in NUMBERS_AND_DATES:
        assert header[-1] == "Submission as text"
        assert row == [text, "0", *[cell] * 8]
    else:
        assert row == [cell, "0", *[cell] * 7]


@pytest.mark.parametrize(
    ("name", "page"),
    [
        ("José 0042.zip", "José 0042.zip.html"),
        ("../a:b\n", "_._a_b_.html"),
        ("CON", "_CON.html"),
        ("Ann", "Ann-2.html"),
        ("é" * 200, "é" * 60 + ".html"),
    ],
    ids=["ordinary", "separators", "reserved", "taken", "long"],
)
def test_replay_has_a_valid_and_unique_file_name(name, page):
    assert choose_page_name(name, ["ann.html"]) == page
