"""Tools in a source tree run that tree's code, even if the services are installed too."""

import json
import sys
from pathlib import Path

import pytest

from deploy.tests.installed import ROOT, Installation
from scripts.tests.releases import main_file_of
from testkit.fixtures.services import LAYOUTS
from testkit.labs import workspace
from testkit.labs.catalog import LABS
from testkit.releases import LAST_RELEASE, LAST_VERSION
from testkit.sim.loading import SERVICES
from testkit.tests.lab_files import original_files

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.timeout(120, func_only=True),  # The installation has its own timeouts.
    pytest.mark.skipif(sys.platform == "win32", reason="uses the POSIX layout of an environment"),
]
DEADLOCK = LABS[2]
DEV_PORT = 21_900  # Outside the ephemeral range, as in test_installed.py.
# `dev` does not restart a node that exits with 2.
FAILING_MODULE = "print('imported the installed', __name__)\nraise SystemExit(2)\n"


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    """Install the services, and make each import of an installed copy end the process."""
    installation = Installation(tmp_path_factory.mktemp("installed"))
    (site_packages,) = installation.bin_dir.parent.glob("lib/*/site-packages")
    (site_packages / "testkit").mkdir()
    for package in ("testkit", *(layout.package for layout in LAYOUTS.values())):
        (site_packages / package / "__init__.py").write_text(FAILING_MODULE)
    return installation


@pytest.fixture
def lab_dir(tmp_path: Path) -> Path:
    workspace.write_files(workspace.build_files(DEADLOCK), tmp_path)
    return tmp_path


def test_lab_grades_its_own_files(installation: Installation, lab_dir: Path) -> None:
    installation.run("python", "check.py", "--json=grade.json", cwd=lab_dir, exit_code=1)
    grade = json.loads((lab_dir / "grade.json").read_text("utf-8"))
    assert "is still empty" in grade["failure"]
    assert "passed" not in grade["stages"].values()
    solution = {path: text.encode() for path, text in original_files(DEADLOCK).items()}
    workspace.write_files(solution, lab_dir)
    assert "All stages passed" in installation.run("python", "check.py", cwd=lab_dir)


def test_cluster_of_a_lab_runs_its_own_files(installation: Installation, lab_dir: Path) -> None:
    output = []
    with installation.start(
        "python", lab_dir / "cluster.py", f"--port={DEV_PORT}", "--nodes=1"
    ) as process:
        try:
            assert process.stdout is not None
            for line in process.stdout:
                output.append(line)
                if "LOCK_MANAGER_URL" in line:  # The cluster is ready.
                    break
        finally:
            process.terminate()
            output.append(process.communicate()[0])
    assert process.returncode == 0, "".join(output)


@pytest.mark.parametrize("service", SERVICES)
def test_simulation_uses_the_tree(installation: Installation, service: str) -> None:
    program = f"from testkit.sim import loading; loading.load({service!r})"
    installation.run("python", "-c", program, cwd=ROOT)


def test_stories_use_the_tree(installation: Installation, tmp_path: Path) -> None:
    page = tmp_path / "stories.html"
    installation.run("python", "-m", "testkit.story", "all", f"--html={page}", cwd=ROOT)


def test_playgrounds_use_the_tree(installation: Installation) -> None:
    program = "from testkit.playground import session as s; list(map(s.Session, s.PLAYGROUNDS))"
    installation.run("python", "-c", program, cwd=ROOT)


@pytest.mark.parametrize(
    "script",
    ["queue-py/bench/depth.py", "cache-py/bench/clearing.py", "secure-app-py/bench/failover.py"],
)
def test_benchmark_uses_the_tree(installation: Installation, script: str) -> None:
    installation.run("python", ROOT / script, "--help")


def test_fixture_runs_the_package_that_the_tests_import(installation: Installation) -> None:
    (installation.work_dir / "conftest.py").write_text("pytest_plugins = 'testkit.fixtures.plugin'")
    (installation.work_dir / "test_nodes.py").write_text("def test_start(lock_cluster): pass")
    import_roots = f"pythonpath='{ROOT}' '{main_file_of('lock').parent}'"
    command = ("python", "-m", "pytest", "-o", import_roots, "--basetemp=temp")
    installation.run(*command, env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"})


def test_mutation_is_applied_to_the_tested_code(installation: Installation) -> None:
    arguments = (SERVICES["lock"], "vote-twice-in-a-term")
    installation.run("python", "-m", "testkit.mutations", *arguments, cwd=ROOT)


def test_release_takes_precedence_over_the_tree(installation: Installation, tmp_path: Path) -> None:
    main_file_of("lock", LAST_VERSION)  # This skips the test if the git history is missing.
    program = (
        "import pathlib, sys; from testkit.mistakes.__main__ import load, use_release; "
        "use_release('lock', sys.argv[1], pathlib.Path(sys.argv[2])); "
        "print(load('lock_manager').__file__)"
    )
    output = installation.run("python", "-c", program, LAST_RELEASE, tmp_path, cwd=ROOT)
    assert Path(output.strip()).is_relative_to(tmp_path)
