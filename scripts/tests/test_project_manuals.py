"""Run the shell examples of the top-level manuals exactly as they are written."""

import shlex
from pathlib import Path

import pytest

from scripts.tests.checkout import CHECKOUT_MARKS, temporary_checkout
from scripts.tests.manual_pages import matches_example, python_program, shell_commands, shell_lines
from scripts.tests.releases import MAIN_FILES
from scripts.tests.sandbox import ROOT

pytestmark = [*CHECKOUT_MARKS, pytest.mark.full]


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    with temporary_checkout(tmp_path_factory.mktemp("pages") / "checkout") as checkout:
        yield checkout


def test_shop_runs_on_the_started_clusters(tmp_path):
    (run, _), *requests = shell_commands("recipes/README.md", "Run the example shop")
    with temporary_checkout(tmp_path / "checkout") as checkout:
        assert "Start all four clusters" in checkout.shell(f"{run.strip()} 2>&1", exit_code=1)
        checkout.shell("./scripts/start.sh")
        with checkout.background(f"exec {run.strip()} 2>&1") as shop:
            assert any("Running on" in line for line in shop.stdout)
            for command, expected in requests:
                assert matches_example(checkout.shell(command), expected)
            assert any("shipped order" in line for line in shop.stdout)
        assert shop.returncode == 0


def test_readme_scripts_and_lock_example(checkout):
    start, demo, test, stop = shell_lines("README.md")
    assert shell_lines("README.id.md") == [start, demo, test, stop]
    # test_containers.py runs this command.
    (compose,) = shell_lines("deploy/containers.md", "Start all four clusters")
    for page in ("README.md", "README.id.md"):
        assert f"`{compose}`" in (ROOT / page).read_text("utf-8")
    # On a busy machine, the default lease could expire and turn a documented hit into a miss.
    checkout.shell(start, MESI_CACHE_LEASE_MS="6000")
    code = shlex.quote(
        python_program("distributed-lock-py/docs/python.md", "Python client of the lock manager")
        + python_program(
            "distributed-lock-py/docs/python.md", "Use `acquire` or a decorator instead of a block"
        )
        + python_program("distributed-lock-py/docs/python.md", "Elect a leader")
    )
    output = checkout.shell(f"python -c {code}", PYTHONPATH="distributed-lock-py/src")
    assert output.splitlines() == [
        "write with fencing token 1",
        "both are held",
        "fencing token 3",
        "shipping 42",
        "the leader is http://10.0.0.7:9000",
        "no leader",
    ]
    assert "Every response was as expected: lock queue cache secure" in checkout.shell(demo)
    # Without --version, the command would run this test suite recursively.
    assert "pytest" in checkout.shell(f"{test} --version")
    assert checkout.shell(stop).count(": stopped") == 4


def test_port_base_example(checkout):
    (start,) = shell_lines("docs/running.md", "Use other ports")
    base = checkout.port_base + 100
    assert f"127.0.0.1:{base}" in checkout.shell(start.replace("18000", str(base)))
    checkout.shell("./scripts/stop.sh lock")


@pytest.mark.parametrize("service", MAIN_FILES)
def test_service_readme_names_its_directory_and_requirements(service):
    """test_service_manuals.py runs the README's other commands, but skips these two."""
    main_file = Path(MAIN_FILES[service])
    lines = shell_lines(f"{main_file.parts[0]}/README.md")
    (install,) = (line for line in lines if line.startswith("pip "))
    assert lines[0] == f"cd {main_file.parent.as_posix()}"
    assert (ROOT / main_file.parent / install.removeprefix("pip install -r ")).is_file()


def test_make_help_and_make_check(checkout):
    list_targets, check = shell_lines("CONTRIBUTING.md", "Contributing")
    assert check in checkout.shell(list_targets)
    commands = checkout.shell(f"{check} --dry-run")  # A real run would include this test.
    assert all(tool in commands for tool in ("ruff", "mypy", "shellcheck", "scripts/test.sh"))


def test_make_nodekit_updates_all_copies(checkout):
    (checkout.root / "nodekit/edited.py").touch()
    checkout.run_examples("nodekit/README.md", "Changing nodekit")
    assert len(list(checkout.root.glob("*-py/**/vendor/nodekit/edited.py"))) == 4
