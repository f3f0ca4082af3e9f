"""Follow the labs' manual as a student and as a lecturer, with make and with both scripts."""

import csv
import shutil

import pytest

from scripts.tests.checkout import CHECKOUT_MARKS, temporary_checkout
from scripts.tests.manual_pages import code_blocks, shell_lines
from scripts.tests.sandbox import ROOT
from testkit.labs.catalog import LABS
from testkit.tests.lab_files import zip_files

pytestmark = [*CHECKOUT_MARKS, pytest.mark.full]
ELECTION_FILE = LABS[0].files[0].path


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    with temporary_checkout(tmp_path_factory.mktemp("labs") / "my checkout") as checkout:
        yield checkout


def test_student_sees_the_documented_failure(checkout):
    create, check = shell_lines("docs/labs.md", "Solve a lab")
    assert check in checkout.shell(create)
    work = (ROOT / ELECTION_FILE).read_text("utf-8").replace(" or reply.term != state.term:", ":")
    (checkout.root / ".run/lab-1" / ELECTION_FILE).write_text(work, "utf-8")
    assert "is unchanged" in checkout.shell(create)
    (example,) = (block for block in code_blocks("docs/labs.md") if block.language == "text")
    assert example.text in checkout.shell(check, exit_code=2)


def test_check_passes_its_options_to_the_grader(checkout):
    checkout.shell("./scripts/lab.sh 4")
    with (checkout.root / ".run/lab-4" / LABS[3].files[0].path).open("a") as file:
        file.write("print('my output')\n")
    assert "my output" not in checkout.shell("./scripts/lab.sh 4 check --no_browser", exit_code=1)
    assert "my output" in checkout.shell("./scripts/lab.sh 4 check --debug", exit_code=1)


def test_lecturer_exports_and_grades(checkout):
    checkout.run_examples("docs/labs.md", "Hand out a lab")
    files = {
        "Ann_1_assignsubmission_file/election.py.txt": (ROOT / ELECTION_FILE)
        .read_text("utf-8")
        .encode("utf-16"),
        "Bob_2_assignsubmission_file/lab.zip": (checkout.root / ".run/lab-1.zip").read_bytes(),
        "Cyd_3_assignsubmission_file/cyd.py": b"import os\nos._exit(0)\n",
    }
    (checkout.root / "submissions.zip").write_bytes(zip_files(files))
    checkout.run_examples("docs/labs.md", "Grade submissions")
    results = checkout.root / ".run/lab-1-grades"
    with (results / "grades.csv").open(encoding="utf-8-sig", newline="") as file:
        rows = {row["Submission"]: row for row in csv.DictReader(file)}
    scores = {name: row["Stages passed"] for name, row in rows.items()}
    assert scores == {"Ann_1": "5", "Bob_2": "0", "Cyd_3": "0"}
    assert "copy of the repository's solution" in rows["Ann_1"]["Remarks"]
    assert [page.name for page in results.glob("*.html")] == [rows["Bob_2"]["Replay"]]


@pytest.mark.parametrize(
    "script", ["../scripts/lab.sh", "pwsh -NoProfile -File ../scripts/lab.ps1"]
)
def test_script_finds_submissions_relative_to_the_caller(checkout, script):
    if script.startswith("pwsh") and not shutil.which("pwsh"):
        pytest.skip("requires pwsh")
    (checkout.root / "docs/Kelas A/dan").mkdir(parents=True, exist_ok=True)
    assert "dan: 0 stages" in checkout.shell(f"cd docs && {script} 6 grade 'Kelas A'")
    assert "not been started" in checkout.shell(f"cd docs && {script} 6 check 2>&1", exit_code=1)
