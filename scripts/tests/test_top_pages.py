"""The pages that begin at the top of the repository, typed into bash as they stand there."""

import shlex

import pytest

from scripts.tests.checkout import NEEDS, checked_out
from scripts.tests.manual_pages import program
from scripts.tests.manual_runner import Reader, lines
from scripts.tests.releases import MAIN
from scripts.tests.sandbox import ROOT

pytestmark = NEEDS
# A node that a busy machine holds up must not change the answers that the pages show.
PATIENT = {"LOCK_MANAGER_ELECTION_TIMEOUT_MS": "2000", "MESI_CACHE_LEASE_MS": "6000"}


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    with checked_out(tmp_path_factory.mktemp("pages") / "checkout") as made:
        yield made


def test_the_first_screen_the_walkthrough_and_a_program_with_locks(checkout):
    start, demo, test, stop = lines("README.md")
    assert lines("README.id.md") == [start, demo, test, stop]
    checkout.type(start, **PATIENT)
    assert "INVALIDATE key=nama-kota S->I" in checkout.follow("docs/running.md", "The walkthrough")
    code = shlex.quote(program("distributed-lock-py/docs/python.md"))
    said = checkout.type(f"python -c {code}", PYTHONPATH="distributed-lock-py/src")
    assert said == "write with fencing token 2\nboth are held\n"
    assert "Every answer was as expected: lock queue cache secure" in checkout.type(demo)
    assert "pytest" in checkout.type(f"{test} --version")  # without it, this suite would recurse
    assert checkout.type(stop).count(": stopped") == 4


def test_a_variable_moves_the_ports(checkout):
    (start,) = lines("docs/running.md", "Ports, data, variables")
    base = checkout.port_base + 100
    assert f"127.0.0.1:{base}" in checkout.type(start.replace("18000", str(base)))
    checkout.type("./scripts/stop.sh lock")


@pytest.mark.parametrize("service", MAIN)
async def test_nodes_start_by_hand(service, tmp_path):
    folder = (ROOT / MAIN[service]).parent
    section = "\n".join(lines("docs/running.md", "By hand, one terminal a node"))
    block = section.split(f"cd {folder.relative_to(ROOT)}\n")[1].partition("\ncd ")[0]
    install, *nodes = block.splitlines()
    assert (folder / install.removeprefix("pip install -r ")).is_file()
    with Reader(service, tmp_path) as reader:
        for node in nodes:
            await reader.type(node)
        await reader.ready()
        assert len(reader.nodes) == (2 if service == "secure" else 3)


def test_make_lists_its_verbs_and_checks_with_linters_and_tests(checkout):
    verbs, check = lines("CONTRIBUTING.md", "Contributing")
    assert check in checkout.type(verbs)
    would = checkout.type(f"{check} --dry-run")  # it includes this suite
    assert all(tool in would for tool in ("ruff", "mypy", "shellcheck", "scripts/test.sh"))


def test_an_edit_of_nodekit_reaches_the_four_packages(checkout):
    (checkout.root / "nodekit/edited.py").touch()
    checkout.follow("nodekit/README.md", "nodekit")
    assert len(list(checkout.root.glob("*-py/**/vendor/nodekit/edited.py"))) == 4
