"""CI resumes after a failed step, reports an incomplete audit, and selects the right tests."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from scripts.tests.sandbox import ROOT

PIPELINE = """
set -euo pipefail
. .ci/lib.sh
git() { echo "$REVISION_FOR_TEST"; }
work() { echo "$1" >>"$LOGS/calls"; [ "$1" != "$FAILING" ]; echo "$1 ended" >>"$LOGS/calls"; }
lint() { step work lint; }
open_logs "$LOGS"
timed work install
step work first
in_background lint
finish_background
step work last
print_summary
"""


@pytest.mark.skipif(sys.platform == "win32", reason="CI runs in bash")
@pytest.mark.parametrize(
    ("failing", "repeated"), [("lint", ["lint", "last"]), ("last", ["last"])], ids=["lint", "last"]
)
def test_resumed_run_starts_at_the_failed_step(tmp_path, failing, repeated):
    def run(revision, failing):
        (tmp_path / "calls").write_text("")
        variables = [f"LOGS={tmp_path}", f"FAILING={failing}", f"REVISION_FOR_TEST={revision}"]
        command = ["env", *variables, "bash", "-c", PIPELINE]
        result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        return result, (tmp_path / "calls").read_text().splitlines()

    failed, calls = run("broken", failing)
    assert (failed.returncode, calls[-1]) == (1, failing)
    resumed, calls = run("fixed", "")
    assert resumed.returncode == 0, resumed.stderr
    assert calls[::2] == ["install", *repeated]
    assert "broken work first" in resumed.stdout.partition("was resumed")[2]


AUDIT = """
set -euo pipefail
. .ci/lib.sh
git() { echo revision; }
audit() { [ "$CI_AUDIT" = required ] && return "$AUDIT_EXIT_CODE"; }
open_logs "$LOGS"
timed audit_dependencies audit
print_summary
"""


@pytest.mark.skipif(sys.platform == "win32", reason="CI runs in bash")
@pytest.mark.parametrize(
    ("audit_code", "setting", "exit_code", "summary"),
    [
        (0, "", 0, "0 steps skipped"),
        (3, "", 0, "1 steps skipped\n### skipped the audit"),
        (3, "required", 3, ""),
        (1, "", 1, ""),
    ],
)
def test_incomplete_audit_counts_as_skipped(tmp_path, audit_code, setting, exit_code, summary):
    variables = [f"LOGS={tmp_path}", f"AUDIT_EXIT_CODE={audit_code}", f"CI_AUDIT={setting}"]
    command = ["env", *variables, "bash", "-c", AUDIT]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == exit_code, result.stderr
    assert summary in result.stdout


SELECTION = """
set -euo pipefail
git init --quiet . && git add .
git -c user.name=test -c user.email=test@example.org commit --quiet --no-gpg-sign --message=base
. .ci/lib.sh
open_logs "$LOGS"
for file in $CHANGED; do echo >>"$file"; done
select_gate_tests
printf 'selected %s\\n' "${gate_tests[@]}"
"""


@pytest.mark.skipif(sys.platform == "win32", reason="CI runs in bash")
@pytest.mark.skipif(shutil.which("git") is None, reason="requires git")
@pytest.mark.parametrize(
    ("base", "changed", "services"),
    [
        ("", "", "ab"),
        ("HEAD", "README.md", ""),
        ("HEAD", "a-py/node.py", "a"),
        ("HEAD", "b-py/untracked.py", "b"),
        ("HEAD", "b-py/README.md", "b"),
        ("HEAD", "nodekit/shared.py", "ab"),
        ("HEAD", "untracked.txt", "ab"),
    ],
)
def test_gate_selects_the_services_that_a_change_can_affect(tmp_path, base, changed, services):
    clone = tmp_path / "clone"
    for name in (".ci/lib.sh", "scripts/lib.sh", ".python-version", ".node-version"):
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, clone / name)
    for name in ("README.md", "a-py/node.py", "b-py/README.md", "nodekit/shared.py"):
        (clone / name).parent.mkdir(exist_ok=True)
        (clone / name).touch()
    (clone / ".ci/gate-tests.txt").write_text("# A rule.\nnodekit/tests\na-py/tests\nb-py/tests\n")
    # In a git hook, variables such as GIT_DIR would point to the real repository.
    variables = [f"PATH={os.environ['PATH']}", f"LOGS={tmp_path}", f"CI_BASE={base}"]
    command = ["env", "-i", *variables, f"CHANGED={changed}", "bash", "-c", SELECTION]
    output = subprocess.check_output(command, cwd=clone, text=True)
    expected = ["nodekit/tests", *(f"{name}-py/tests" for name in services)]
    assert re.findall("selected (.*)", output) == expected
    assert output.count("### skipped the full tests") == 2 - len(services)


@pytest.mark.parametrize("name", [".ci/gate-tests.txt", "testkit/slow-tests.txt"])
def test_listed_tests_exist(name):
    lines = (ROOT / name).read_text("utf-8").splitlines()
    paths = [path for line in lines for path in line.partition("#")[0].split()]
    assert paths
    assert [path for path in paths if not (ROOT / path.partition("::")[0]).exists()] == []
