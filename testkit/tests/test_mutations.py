"""Tests for the mutation runner, using a toy service with a single function."""

import getpass
import subprocess
from pathlib import Path

import pytest

from testkit import mutations

pytestmark = pytest.mark.full

MUTATION_TEMPLATE = """
[[bug]]
id = "{id}"
file = "toy/sums.py"
old = "{old}"
new = "{new}"
catch = ["tests/test_sums.py::{test}"]
why = "sums must add"
"""


@pytest.fixture
def service(tmp_path: Path) -> Path:
    service_dir = tmp_path / "toy-py"
    (service_dir / "toy").mkdir(parents=True)
    (service_dir / "tests").mkdir()
    (service_dir / "toy" / "sums.py").write_text("def add(a, b):\n    return a + b\n")
    (service_dir / "tests" / "test_sums.py").write_text(
        "import sys, pathlib\n"
        "sys.path.insert(0, str(pathlib.Path(__file__).parents[1]))\n"
        "from toy.sums import add\n"
        "def test_add(): assert add(1, 2) == 3\n"
        "def test_zero(): assert add(0, 0) == 0\n"
    )
    return service_dir


def write_table(service: Path, *rows: dict[str, str]) -> None:
    text = "".join(MUTATION_TEMPLATE.format(**row) for row in rows)
    (service / "tests" / "mutations.toml").write_text(text)


SUBTRACT = {"id": "minus", "old": "a + b", "new": "a - b", "test": "test_add"}


def test_caught_and_surviving_mutations_are_reported(
    service: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_table(service, SUBTRACT, {**SUBTRACT, "id": "undetected", "test": "test_zero"})
    assert mutations.run(service) == 1
    output = capsys.readouterr().out
    assert "test_sums.py test_add: " in output
    assert "s  SURVIVED" in output
    assert "1 of 2 mutations caught" in output
    assert "a + b" in (service / "toy" / "sums.py").read_text(), "the original file must not change"


def test_hang_is_reported_and_counted_separately(
    service: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with (service / "tests" / "test_sums.py").open("a") as tests:
        tests.write(
            "import pytest, time\n"
            "@pytest.mark.timeout(0.3, func_only=True)\n"
            "def test_slow():\n"
            "    while add(1, 2) != 3: time.sleep(0.01)\n"
        )
    write_table(service, {**SUBTRACT, "test": "test_slow"})
    monkeypatch.setattr(mutations, "SLOW_THRESHOLD_S", 0.0)
    assert mutations.run(service, baseline=False) == 0
    output = capsys.readouterr().out
    assert "s  HUNG: tests/test_sums.py test_slow" in output
    assert "1 of 1 mutations caught\n1 of these only by a timeout: minus\n" in output
    assert "slower than 0 s: minus" in output


def test_mutations_can_be_selected_by_id(service: Path) -> None:
    write_table(service, SUBTRACT, {**SUBTRACT, "id": "undetected", "test": "test_zero"})
    assert mutations.run(service, ["minus"], baseline=False) == 0


def test_stale_mutation_and_duplicate_id_are_errors(service: Path) -> None:
    write_table(service, {**SUBTRACT, "old": "a * b"})
    with pytest.raises(mutations.MutationError, match="occurs 0 times"):
        mutations.run(service)
    write_table(service, SUBTRACT, SUBTRACT)
    with pytest.raises(mutations.MutationError, match="duplicate mutation IDs"):
        mutations.run(service)


def test_missing_or_always_failing_test_fails_the_run(service: Path) -> None:
    write_table(service, {**SUBTRACT, "test": "test_missing"})
    assert mutations.run(service) == 1
    with (service / "tests" / "test_sums.py").open("a") as tests:
        tests.write("def test_broken(): assert False\n")
    write_table(service, {**SUBTRACT, "test": "test_broken"})
    assert mutations.run(service) == 1


def test_files_of_earlier_pytest_runs_are_left_alone(service: Path, tmp_path: Path) -> None:
    earlier_runs = [tmp_path / f"pytest-of-{getpass.getuser()}" / f"pytest-{n}" for n in range(5)]
    for directory in earlier_runs:
        directory.mkdir(parents=True)
    (service / "tests" / "test_files.py").write_text("def test_it(tmp_path): assert tmp_path\n")
    env = {"TMPDIR": str(tmp_path)}
    exit_code, output = mutations.run_tests(service, ["tests/test_files.py"], env, 60)
    assert exit_code == 0, output
    assert all(directory.exists() for directory in earlier_runs)


@pytest.mark.parametrize(
    ("changed", "count"), [("toy/other.py", 0), ("toy/sums.py", 1), ("tests/test_sums.py", 1)]
)
def test_mutations_can_be_selected_by_their_changed_files(service, capsys, changed, count):
    write_table(service, SUBTRACT)
    (service / "toy/other.py").touch()
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org"]
    for arguments in ("init", "add .", "commit --no-gpg-sign --message=base"):
        subprocess.run([*git, *arguments.split()], cwd=service.parent, check=True)
    with (service / changed).open("a") as file:
        file.write("# A change.\n")
    assert mutations.run(service, baseline=False, since="HEAD") == 0
    assert f"{count} of {count} mutations caught" in capsys.readouterr().out
    with pytest.raises(mutations.MutationError, match="cannot compare with missing"):
        mutations.run(service, since="missing")
