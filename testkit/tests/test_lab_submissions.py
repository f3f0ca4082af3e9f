"""Finding a lab's files in the forms in which one student submits them."""

import ast
import codecs
import shutil
import tarfile

import pytest

from testkit.labs import workspace
from testkit.labs.catalog import LABS
from testkit.labs.submissions import SubmissionError, collection, read_submission
from testkit.labs.submissions.comparison import Comparison, compare
from testkit.labs.submissions.entries import find_entry
from testkit.labs.submissions.selection import select_files
from testkit.labs.submissions.source_text import decode_source
from testkit.labs.workspace import write_files
from testkit.sim.loading import ROOT
from testkit.tests.lab_files import filled_files, original_files, solved_files, zip_files

ELECTION, _, DEADLOCK, RING, MESI, _ = LABS
TABLE = MESI.files[0].path
PATH = ELECTION.files[0].path
WORK = solved_files(ELECTION)[PATH]
SOLUTION = original_files(ELECTION)[PATH].encode()
SKELETON = filled_files(ELECTION, {})[PATH].encode()
QUEUE_ELECTION = "queue-py/message_queue/core/replication/election.py"


def lab_copy(root, content, name="election"):
    """Return the files by which a lab's copy is recognized, with `content` as election.py."""
    others = ("check.py", "testkit/labs/catalog.py", f"testkit/labs/stages/{name}.py")
    package = {f"{root}/{PATH}": content, f"{root}/{PATH.replace('election', '__init__')}": b""}
    return {f"{root}/{path}": b"" for path in others} | package


PROJECT = {
    PATH: SOLUTION,
    PATH.replace("election", "__init__"): b"",
    QUEUE_ELECTION: b"",
    "testkit/labs/catalog.py": b"",
    "testkit/labs/stages/election.py": b"",
}


@pytest.fixture
def select(tmp_path):
    """Provide a function that selects from a directory `ann` with the given files."""

    def select(files, lab=ELECTION):
        write_files(files, tmp_path / "ann")
        return select_files(lab, [find_entry(tmp_path / "ann")])

    return select


def chosen(selection):
    return [str(file.path).removeprefix("ann/") for file in selection.files.values()]


@pytest.mark.parametrize("is_zipped", [False, True])
@pytest.mark.parametrize(
    "files",
    [
        {"table.py": b"mine"},
        {"my lab/Table.PY": b"mine", "__MACOSX/my lab/._Table.PY": b"", "report.pdf": b""},
        {f"lab-5/{TABLE}": b"mine", "lab-5/core/directory/table.py": b"", "lab-5/check.py": b""},
        {"table.py": b"mine", ".venv/Lib/site-packages/rich/table.py": b""},
        {"a/table.py": b"mine", "b/table.py": b"mine"},
        {"table_1122.py": b"mine", "._table_1122.py": b"", "stable.py": b"", "test_table.py": b""},
    ],
)
def test_only_the_labs_files_are_taken(tmp_path, files, is_zipped):
    path = tmp_path / "ann"
    write_files(files, path)
    if is_zipped:
        shutil.make_archive(tmp_path / "ann_upload" / "lab", "zip", path)
        path = tmp_path / "ann_upload"
    assert read_submission(MESI, path) == {TABLE: b"mine"}


FORMS = {
    "lab1.zip/election.py": {"lab1.zip": zip_files({"election.py": WORK})},
    "election_1122.py": {"election_1122.py": WORK},
    "a.zip/election_1123.py": {"a.zip": zip_files({"election_1123.py": WORK})},
    "a.ZIP/b.zip/c/election.py": {
        "a.ZIP": zip_files({"b.zip": zip_files({"c\\election.py": WORK})})
    },
    "up.zip/election.py": {"up.zip": zip_files({"../../election.py": WORK})},
    "election.py.txt": {"election.py.txt": WORK},
    "election.txt": {"election.txt": WORK, "notes.txt": b"My election.py"},
    "tugas.py": {"tugas.py": WORK, "main.py": b"print()"},
    "election (1).py": {"election (1).py": WORK, "election.py": SKELETON},
    "final.py": {"final.py": WORK, "election.py": b""},
    "election.py": {"election.py": WORK, "rest.rar": b"Rar!", "broken.zip": b"PK"},
    f".run/lab-1/{PATH}": {
        **PROJECT,
        **lab_copy(".run/lab-1", WORK),
        **lab_copy(".run/lab-2", SOLUTION, "replication"),
        ".run/lab-1.zip": zip_files(lab_copy("lab-1", SKELETON)),
        f".run/released/0a1b/{PATH}": WORK + b"old = 1",
    },
}


@pytest.mark.parametrize("expected", FORMS)
def test_students_work_is_graded(select, expected):
    selection = select(FORMS[expected] | {"laporan.pdf": b"%PDF"})
    assert chosen(selection) == [expected]
    assert selection.files[PATH].text == WORK.decode()
    assert not [remark for remark in selection.remarks if not remark.startswith("Skipped")]


@pytest.mark.parametrize("compression", ["", "gz", "bz2", "xz"])
def test_tar_file_is_read(tmp_path, compression):
    write_files({"lab/election.py": WORK, "lab/._election.py": b"\0\5"}, tmp_path)
    path = tmp_path / f"ann.tar.{compression}".rstrip(".")
    with tarfile.open(path, f"w:{compression}") as archive:  # type: ignore[call-overload]
        archive.add(tmp_path / "lab", "./lab")
    assert read_submission(ELECTION, path) == {PATH: WORK}


@pytest.mark.full
def test_renamed_and_missing_files_of_a_larger_lab(select):
    ring, step, _ = solved_files(RING).values()
    files = {"ring (1).py": ring, "ring_step.py": step, "test_leader.py": b"", "leader.pdf": b""}
    selection = select(files, RING)
    assert chosen(selection) == ["ring (1).py", "ring_step.py"]
    assert selection.missing == ["leader.py"]
    assert selection.ignored == ["ann/leader.pdf", "ann/test_leader.py"]


def test_work_in_the_projects_own_file_is_graded_with_a_remark(select):
    selection = select(PROJECT | {PATH: WORK})
    assert chosen(selection) == [PATH]
    assert "starts with the repository's solution" in selection.remarks[0]


def test_copied_helpers_are_flagged(select):
    (solution,) = original_files(DEADLOCK).values()
    copy = solution.replace("    graph.reduce()\n", "    graph.reduce()\n    print()\n")
    (remark,) = select({"deadlock.py": copy.encode()}, DEADLOCK).remarks
    assert "has a copy of the repository's solution for _caller_of" in remark


def test_other_version_is_reported(select):
    selection = select({"election.py": WORK, "election (1).py": WORK + b"x = 1"})
    assert chosen(selection) == ["election.py"]
    assert selection.ignored == ["ann/election (1).py (another version)"]
    assert selection.remarks == ["ann/election.py was chosen instead of ann/election (1).py."]


def test_correct_table_is_preferred_to_its_draft(select):
    table = original_files(MESI)[TABLE].encode()
    draft = table.replace(b"= {\n", b"= {\n    None: None,\n")
    selection = select({"table.py": table, "table_old.py": draft}, MESI)
    assert chosen(selection) == ["table.py"]
    assert selection.remarks == [
        "ann/table.py equals the repository's solution, as a correct table may.",
        "ann/table.py was chosen instead of ann/table_old.py.",
    ]


@pytest.mark.parametrize(
    "files", [PROJECT, lab_copy("lab-2", SOLUTION, "replication")], ids=["project", "other lab"]
)
def test_repositorys_own_file_is_not_graded(select, files):
    selection = select(files)
    assert not selection.files
    assert "only the repository's solution" in selection.problem


@pytest.mark.parametrize(
    ("content", "remark"),
    [(SKELETON, "unchanged from the handout"), (SOLUTION, "copy of the repository's solution")],
    ids=["skeleton", "solution"],
)
def test_labs_copy_is_graded_with_a_remark(select, content, remark):
    selection = select(PROJECT | lab_copy(".run/lab-1", content))
    assert chosen(selection) == [f".run/lab-1/{PATH}"]
    assert remark in selection.remarks[0]


@pytest.mark.parametrize(
    "disguise",
    [
        lambda text: text.replace("\n", "\r\n"),
        lambda text: "# By Ann\n" + text.replace("        return\n", "        return  # No.\n"),
        lambda text: text.replace('"""Count a vote', '"""Hitung suara'),
        lambda text: ast.unparse(ast.parse(text)),
        lambda text: text.replace("(reason :=", "(r :=").replace("request, reason)", "request, r)"),
        lambda text: text.replace("    state.votes = {}\n", "    state.votes = dict()\n"),
    ],
    ids=["line endings", "comments", "docstring", "layout", "variable", "one function"],
)
def test_disguised_copy_is_flagged(select, disguise):
    selection = select({"election.py": disguise(SOLUTION.decode()).encode()})
    assert "copy of the repository's solution" in selection.remarks[0]


@pytest.mark.full
@pytest.mark.parametrize("lab", [lab for lab in LABS if lab is not MESI], ids=lambda lab: lab.name)
def test_independent_solution_is_not_flagged(lab):
    solutions = solved_files(lab)
    for file in lab.files:
        comparison = compare(solutions[file.path].decode(), file)
        assert comparison == Comparison()


@pytest.mark.full
@pytest.mark.parametrize("lab", [ELECTION, MESI], ids=lambda lab: lab.name)
def test_real_project_is_graded_only_on_the_labs_copy(select, lab):
    project = {
        path.relative_to(ROOT).as_posix(): path.read_bytes()
        for directory in (lab.import_root, "queue-py/message_queue/core", "testkit/labs")
        for path in (ROOT / directory).rglob("*.py")
    }
    assert "only the repository's solution" in select({"a.zip": zip_files(project)}, lab).problem
    project |= {f".run/lab/{path}": data for path, data in workspace.build_files(lab).items()}
    selection = select({"a.zip": zip_files(project)}, lab)
    assert chosen(selection) == [f"a.zip/.run/lab/{file.path}" for file in lab.files]
    assert len(selection.ignored) == len(lab.files)


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
)
def test_text_is_decoded_as_an_editor_saves_it(encoding, newline):
    text = "# José’s § 5\nx = 1\n"
    assert decode_source(text.replace("\n", newline).encode(encoding)) == text


@pytest.mark.parametrize(
    ("data", "value"),
    [
        (codecs.BOM_UTF16_BE + "x = 'é'".encode("utf-16-be"), "é"),
        ("# -*- coding: cp1251 -*-\n# я\nx = 'a'".encode("cp1251"), "a"),
        ("# coding: ansi\n# José\nx = 'a'".encode("cp1252"), "a"),
        ("#!python\n# coding=utf-16\nx = 'é'".encode("utf-16"), "é"),
        ("# 、選挙\nx = 'a'".encode("cp932"), "a"),
    ],
)
def test_python_can_compile_the_decoded_text(data, value):
    assert ast.dump(ast.parse(decode_source(data).encode())) == ast.dump(
        ast.parse(f"x = {value!r}")
    )


def encrypted_zip():
    data = bytearray(zip_files({"table.py": b"mine"}))
    data[data.index(b"PK\1\2") + 8] |= 1
    return bytes(data)


def nested_zip(depth):
    return zip_files({"a.zip": nested_zip(depth - 1)} if depth > 1 else {"table.py": b"mine"})


UNUSABLE = {
    "several versions": {"old/table.py": b"1", "new/table.py": b"2"},
    "a.zip: it cannot be read": {"a.zip": b"truncated"},
    "a.tar.gz: it cannot be read": {"a.tar.gz": b"\x1f\x8b\x08"},
    "a.rar: it has an unsupported archive format": {"a.rar": b"Rar!"},
    "a.7z: it has an unsupported archive format": {"a.7z": b"7z\xbc\xaf\x27\x1c"},
    "a.zip: it has an unsupported archive format": {"a.zip": b"Rar!\x1a\x07"},
    "needs a password": {"a.zip": encrypted_zip()},
    "4 nested archives": {"a.zip": nested_zip(5)},
    "1 MB for a Python file": {"a.zip": zip_files({"table.py": bytes(1_000_001)})},
    "no Python file that could be table.py": {"table.pdf": b""},
}


@pytest.mark.parametrize("reason", UNUSABLE)
def test_unusable_submission_has_a_reason(tmp_path, reason):
    write_files(UNUSABLE[reason], tmp_path)
    with pytest.raises(SubmissionError, match=reason):
        read_submission(MESI, tmp_path)


@pytest.mark.parametrize(
    ("limit", "value", "reason"), [("MAX_FILES", 15, "15 files"), ("MAX_BYTES", 15_000, "0.015 MB")]
)
def test_limits_apply_to_all_archives_together(select, monkeypatch, limit, value, reason):
    monkeypatch.setattr(collection, limit, value)
    archive = zip_files({f"{number}.py": b"#" * 1_000 for number in range(10)})
    assert chosen(select({"election.py": b"", "a.zip": archive})) == ["election.py"]
    assert f"exceeds the limit of {reason}" in select({"b.zip": archive}).problem
