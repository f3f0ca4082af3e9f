"""The pages' commands that are long by nature, in their smallest form: LONG_COMMANDS=1."""

import os
import re
import shlex

import pytest

from scripts.tests.checkout import NEEDS, checked_out
from scripts.tests.manual_pages import program
from scripts.tests.manual_runner import lines
from testkit.cluster import until

pytestmark = [
    *NEEDS,
    pytest.mark.skipif(os.environ.get("LONG_COMMANDS") != "1", reason="needs LONG_COMMANDS=1"),
    pytest.mark.timeout(1200),
]


@pytest.fixture
def checkout(tmp_path):
    with checked_out(tmp_path / "checkout") as made:
        yield made


async def test_the_whole_tour(checkout):
    def elections():
        logs = checkout.root.glob(".run/lock/node*.log")
        return sum(log.read_text().count("WON election") for log in logs)

    assert lines("LEARN.id.md") == lines("LEARN.md")
    for line in lines("LEARN.md"):
        if line.endswith(" heal"):
            await until(lambda: elections() >= 2, "another leader", timeout_s=90, poll_s=0.5)
        assert checkout.type(line)
    assert (checkout.root / ".run/figure-8.html").is_file()


def test_a_class_breaks_a_cluster_and_steps_through_stories(checkout):
    assert "in slow motion" in checkout.follow("docs/classroom.md", "Slow motion")
    assert "slow by 250 ms" in checkout.follow("docs/classroom.md", "Break it on purpose")
    assert "split-vote" in checkout.follow("docs/classroom.md", "Step by step")
    assert {page.stem for page in checkout.root.glob(".run/*.html")} == {"stories", "races"}


def test_an_exercise_fails_until_it_is_fixed(checkout):
    begin, check, solution, again, sheet = lines("docs/classroom.md", "Exercises")
    assert ".run/exercise-7" in checkout.type(begin)
    assert "failed" in checkout.type(check, code=2)
    file = checkout.type(solution).splitlines()[0]
    right, copy = (checkout.root / file).read_bytes(), checkout.root / ".run/exercise-7" / file
    copy.write_bytes(right)
    assert "Mended" in checkout.type(check)
    checkout.type(again)
    assert copy.read_bytes() != right
    assert "\n| 30 |" in checkout.type(sheet)


def test_a_seed_is_replayed_and_a_planted_bug_is_caught(checkout):
    assert checkout.follow("CONTRIBUTING.md", "A failed simulation").count("\n") > 1000
    assert "caught" in checkout.follow("CONTRIBUTING.md", "A planted bug")


def test_the_front_is_measured_beside_aiohttp(checkout):
    assert "aiohttp" in checkout.follow("nodekit/README.md", "Speed")


def test_the_lock_manager_is_measured(checkout):
    enter, *benches = lines("distributed-lock-py/docs/speed.md")
    smallest = "--seconds 0.3 --runs 1 --kills 1 --peer_kills 1 --held 1000 --nodes 3"
    for bench in benches:
        assert "pairs/s" in checkout.type(f"{enter} && {bench} {smallest}")


def test_the_lock_managers_tests_take_their_variables(checkout):
    (line,) = lines("distributed-lock-py/DESIGN.md")
    smallest = {"MODEL_RUNS": 10, "SIM_SEEDS": 40, "SOAK": 0.2, "DAMAGE_EVERY": 4096}
    line = re.sub(r"([A-Z_]+)=\d+", lambda found: f"{found[1]}={smallest[found[1]]}", line)
    which = "against_model or raft_simulation or test_chaos or test_damage"
    assert " passed" in checkout.type(f"{line} -k '{which}'")


def line_with(word, process):
    return next(line for line in process.stdout if word in line)


def test_a_recipe_and_a_health_check_run_beside_an_installed_cluster(checkout):
    install, dev, recipe = lines("recipes/README.md")
    (status,) = lines("deploy/README.md")
    checkout.type(install)
    with checkout.terminal(f"{dev} --port={checkout.port_base}") as cluster:
        export = line_with("export", cluster)
        checkout.type(export + status)
        with checkout.terminal(export + recipe) as scheduler:
            assert line_with("schedules, turn", scheduler)


def test_an_installed_testkit_gives_another_suite_its_cluster(checkout, tmp_path):
    install, run = lines("testkit/README.md")
    (tmp_path / "test_orders.py").write_text(program("testkit/README.md"))
    checkout.type(install)
    assert "1 passed" in checkout.type(f"cd {shlex.quote(str(tmp_path))} && {run}")


def test_the_queue_is_tested_in_every_way(checkout):
    suite, seeds, soak, bugs = lines("queue-py/tests/README.md")
    assert " passed" in checkout.type(f"{suite} -k test_replicator")
    assert " passed" in checkout.type(f"{seeds.replace('=500', '=40')} -k crashes_pauses_and_cuts")
    assert " passed" in checkout.type(soak.replace("SOAK=5", "SOAK=0"))
    assert "caught" in checkout.type(f"{bugs} promise-before-fsync --workers 1")
