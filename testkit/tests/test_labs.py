"""The labs: their copies contain no solution, and their graders judge solutions correctly."""

import difflib
import json
import os
import re
import subprocess
import sys
import zipfile

import pytest

from testkit import mutations
from testkit.labs import live_cluster, workspace
from testkit.labs.catalog import LABS, LabFile
from testkit.labs.limits import CheckTimeout
from testkit.labs.skeleton import SkeletonError, remove_solution
from testkit.sim.loading import ROOT
from testkit.tests.lab_files import OTHER_SOLUTIONS, filled_files, original_files
from testkit.visualize import Recording

ELECTION, REPLICATION, DEADLOCK, RING, MESI, ACCESS = LABS
each_lab = pytest.mark.parametrize("lab", LABS, ids=lambda lab: lab.name)


def runs_grader(test):
    return pytest.mark.full(pytest.mark.cluster(test))


def removed_lines(lab):
    skeletons = filled_files(lab, {})
    return [
        line[1:].strip()
        for path, text in original_files(lab).items()
        for line in difflib.unified_diff(text.splitlines(), skeletons[path].splitlines())
        if line.startswith("- ")
    ]


@pytest.fixture
def check(tmp_path):
    """Provide a function that extracts an exported lab, replaces files and returns the grade."""

    def check(lab, files, encoding="utf-8", **env):
        workspace.export(lab, tmp_path / "lab.zip")
        with zipfile.ZipFile(tmp_path / "lab.zip") as archive:
            archive.extractall(tmp_path / "tugas é")
        directory = tmp_path / "tugas é" / f"lab-{lab.number}"
        workspace.write_files(
            {path: text.encode(encoding) for path, text in files.items()}, directory
        )
        process = subprocess.run(
            [sys.executable, directory / "check.py", "--json=grade.json"],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": "", **env},
            capture_output=True,
            check=False,
        )
        assert not process.stderr, process.stderr.decode()
        grade = json.loads((tmp_path / "grade.json").read_text("utf-8"))
        assert process.returncode == bool(grade["failure"])
        assert (directory / "failure.html").exists() == ("failed" in grade["stages"].values())
        return list(grade["stages"].values()), grade["failure"]

    return check


@each_lab
def test_copy_contains_no_solution(lab):
    files = workspace.build_files(lab)
    assert not [name for name in files if re.search(r"\.pyc|\.toml|DESIGN|/test_", name)]
    everything = "\n".join(
        line.strip() for data in files.values() for line in data.decode().splitlines()
    )
    lines = removed_lines(lab)
    passages = ["\n".join(lines[start : start + 3]) for start in range(len(lines) - 2)]
    assert not [passage for passage in passages if len(passage) > 60 and passage in everything]


@each_lab
def test_lab_is_short_and_its_handout_names_each_function(lab):
    bodies = OTHER_SOLUTIONS.get(lab.name)
    lines = "".join(bodies.values()).splitlines() if bodies else removed_lines(lab)
    assert 20 <= len(lines) <= 100
    handout = workspace.render_handout(lab)
    assert len(handout.splitlines()) <= 60  # One printed page.
    assert not [name for file in lab.files for name in file.functions if f"`{name}`" not in handout]


@pytest.mark.parametrize(
    ("source", "file"),
    [
        ('def renamed():\n    """Doc."""\n    return 1\n', LabFile("a.py", ("decide",))),
        ("def decide():\n    return 1\n", LabFile("a.py", ("decide",))),
        ("OTHER: dict = {}\n", LabFile("a.py", rows=("1",), tables=("TABLE",))),
        ("TABLE: dict = {1: 2, 3: 4}\n", LabFile("a.py", rows=("1",), tables=("TABLE",))),
    ],
)
def test_changed_source_is_not_handed_out(source, file):
    with pytest.raises(SkeletonError):
        remove_solution(source, file)


@runs_grader
@each_lab
def test_original_code_passes(lab, check):
    stages, failure = check(lab, original_files(lab))
    assert (set(stages), failure) == ({"passed"}, "")


@runs_grader
@each_lab
def test_empty_lab_passes_no_stage(lab, check):
    stages, failure = check(lab, {})
    assert set(stages) == {"failed", "skipped"}
    assert re.search("is still empty|has no row", failure)


@runs_grader
@pytest.mark.parametrize("lab", [lab for lab in LABS if lab is not MESI], ids=lambda lab: lab.name)
def test_other_solution_passes_as_notepad_saves_it(lab, check):
    files = filled_files(lab, OTHER_SOLUTIONS[lab.name])
    files = {path: text.replace("\n", "\r\n") for path, text in files.items()}
    stages, failure = check(lab, files, "utf-8-sig")
    assert (set(stages), failure) == ({"passed"}, "")


@runs_grader
@pytest.mark.parametrize(
    ("lab", "function_count", "stage_count"),
    [
        (ELECTION, 3, 1),
        (REPLICATION, 2, 1),
        (REPLICATION, 4, 2),
        (RING, 2, 1),
        (RING, 5, 2),
        (ACCESS, 2, 1),
        (ACCESS, 4, 2),
    ],
)
def test_stage_needs_no_later_function(lab, function_count, stage_count, check):
    bodies = dict(list(OTHER_SOLUTIONS[lab.name].items())[:function_count])
    stages, failure = check(lab, filled_files(lab, bodies))
    assert stages.index("failed") == stage_count, failure


@runs_grader
@pytest.mark.parametrize(
    ("lab", "bug", "rule"),
    [
        (ELECTION, "vote-twice-in-a-term", "one candidate per term"),
        (ELECTION, "vote-for-a-stale-log", "at least as up to date"),
        (REPLICATION, "count-an-old-terms-entry", "figure 8"),
        (REPLICATION, "leader-counts-itself-too-early", "only once it is on disk"),
        (REPLICATION, "late-append-truncates", "removes no entries"),
        (REPLICATION, "ack-before-fsync", "Despite crashes"),
        (RING, "old-replicas-not-asked", "of each group"),
        (RING, "commit-after-one-replica", "a majority has it on disk"),
        (MESI, "an-upgrade-that-lost-writes-on-its-old-copy", "leaves no copy"),
        (ACCESS, "deny-loses-ties", "deny wins"),
    ],
)
def test_known_bug_fails_with_its_rule(lab, bug, rule, check):
    (mutation,) = (entry for entry in mutations.load(ROOT / lab.directory) if entry.id == bug)
    source = mutations.mutated_source(mutation, ROOT / lab.directory)
    _, failure = check(lab, original_files(lab) | {f"{lab.directory}/{mutation.file}": source})
    assert rule in failure.splitlines()[0]


@runs_grader
@pytest.mark.parametrize(
    ("old", "new", "rule"),
    [
        ("holds + ahead", "holds", "ahead of it in the queue"),
        ("while changed:", "while False:", "A cycle is no deadlock"),
        ("in graph.get(path[-1], [])", "in set(graph.get(path[-1], []))", "the same cycle"),
    ],
)
def test_wrong_deadlock_search_fails_with_its_rule(old, new, rule, check):
    body = OTHER_SOLUTIONS["deadlock"]["find_cycle"].replace(old, new)
    _, failure = check(DEADLOCK, filled_files(DEADLOCK, {"find_cycle": body}))
    assert rule in failure.splitlines()[0]


OWN_VOTE = "state.send_when_durable(VoteReply(sender=state.me, to=state.me"
TYPICAL_BUGS = {
    "term without adopt_term": (
        ELECTION,
        "roles.adopt_term(state, request.term, request.sender)",
        "state.set_hard_state(request.term, None)",
        "becomes a follower.*Look at: _decide_vote",
    ),
    "own vote counted directly": (
        ELECTION,
        OWN_VOTE,
        "state.votes[state.me] = True  #",
        "own vote.*Look at: start_election",
    ),
    "own vote never sent": (
        ELECTION,
        OWN_VOTE,
        "#",
        "sent itself nothing.*Look at: start_election",
    ),
    "one pre-vote suffices": (
        ELECTION,
        "quorum.has_majority(state.votes, state.members.voters):\n        start",
        "reply.granted:\n        start",
        "minority of pre-votes.*Look at: on_vote_reply",
    ),
    "entry's term ignored": (
        REPLICATION,
        " and state.log.term_at(n) == state.term",
        "",
        "figure 8.*commit is 4, expected 0.*Look at: advance_commit",
    ),
    "matching entries rewritten": (
        REPLICATION,
        "list(entries[i:])",
        "list(entries)",
        "first one that conflicts.*Look at: _missing_entries",
    ),
    "retry too far back": (
        REPLICATION,
        "prev_index - 1",
        "prev_index - 2",
        "not past the last.*Look at: _find_possible_match",
    ),
    "replicas in a set": (
        RING,
        "tuple(out[:copies])",
        "tuple(set(out[:copies]))",
        "in clockwise order",
    ),
    "own write not committed": (
        RING,
        "upto\nself._commit()",
        "upto",
        "Look at: on_own_write$",
    ),
    "wildcard node replaced": (ACCESS, "if node.plus is None:", "if True:", "Look at: _insert$"),
}


@runs_grader
@pytest.mark.parametrize("bug", TYPICAL_BUGS)
def test_feedback_points_at_the_faulty_function(bug, check):
    lab, old, new, feedback = TYPICAL_BUGS[bug]
    bodies = {name: body.replace(old, new) for name, body in OTHER_SOLUTIONS[lab.name].items()}
    _, failure = check(lab, filled_files(lab, bodies))
    assert re.search(feedback, failure, re.DOTALL), failure


@runs_grader
@pytest.mark.parametrize(
    ("old", "new", "stage", "row"),
    [
        ("E.DATA_E: (S.E,", "E.DATA_E: (S.S,", 0, "DATA_E leads to S"),
        ("E.COMMIT: (S.M,", "E.COMMIT: (S.E,", 0, "COMMIT leads to E"),
        ("E.EVICT:", "# E.EVICT:", 1, "no row for EVICT"),
        ("E.INV: (S.IS_D_I,", "E.INV: (S.IS_D,", 2, "INV leads to IS_D"),
    ],
)
def test_wrong_row_fails_in_its_own_stage(old, new, stage, row, check):
    files = {path: text.replace(old, new) for path, text in original_files(MESI).items()}
    stages, failure = check(MESI, files)
    assert stages.index("failed") == stage, failure
    assert row in failure


@runs_grader
def test_slow_cluster_is_reported_as_a_time_limit(monkeypatch):
    monkeypatch.setattr(live_cluster, "TIMEOUT_S", 0.0)
    with pytest.raises(CheckTimeout, match="TEST_TIMEOUT_SCALE"):
        live_cluster.run(ELECTION, Recording("A lab"))


@runs_grader
@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("print('é ✓')\nreturn key[9]", r"IndexError.*policy\.py, line \d+, in matches.*é ✓"),
        ("raise SystemExit(0)", "SystemExit"),
        ("return (", r"Python 3\.\d+ can import.*SyntaxError.*policy\.py, line \d+"),
        (
            # The bound keeps this test harmless if the limit fails.
            "paths = []\nwhile len(paths) < 1000:\n    print(1)\n    paths.append(b'x' * 10**6)\n"
            "while True:\n    pass",
            r"^Memory limit.*endless loop.*in matches.*Your last output:(\n1){20}$",
        ),
        (
            "while True:\n    print(key)",
            "^Time limit.*endless loop.*TEST_TIMEOUT_SCALE=3.*in matches",
        ),
    ],
)
def test_crash_names_the_line(body, message, check):
    files = filled_files(ACCESS, {"matches": body})
    _, failure = check(ACCESS, files, PYTHONIOENCODING="cp1252", TEST_TIMEOUT_SCALE="1")
    assert re.search(message, failure, re.DOTALL)


@runs_grader
def test_last_stage_runs_the_students_code(check):
    bodies = dict(OTHER_SOLUTIONS["access"])
    bodies["_search"] = f"if segments == ['kunci1']:\n    return True\n{bodies['_search']}"
    stages, failure = check(ACCESS, filled_files(ACCESS, bodies))
    assert stages == ["passed", "passed", "passed", "failed"]
    assert "but must be 403" in failure
