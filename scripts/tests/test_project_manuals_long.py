"""Run shortened versions of the manuals' long-running commands. Requires LONG_COMMANDS=1."""

import os
import re
import shlex

import pytest

from scripts.tests.checkout import CHECKOUT_MARKS, temporary_checkout
from scripts.tests.manual_pages import code_blocks, python_program, shell_lines
from scripts.tests.sandbox import LONG_TIMEOUTS, ROOT
from testkit.cluster import until

pytestmark = [
    *CHECKOUT_MARKS,
    pytest.mark.full,
    pytest.mark.skipif(os.environ.get("LONG_COMMANDS") != "1", reason="requires LONG_COMMANDS=1"),
    pytest.mark.timeout(1200),
]


@pytest.fixture
def checkout(tmp_path):
    with temporary_checkout(tmp_path / "checkout") as checkout:
        yield checkout


@pytest.fixture
def classroom_timeouts(monkeypatch):
    """Drop the tests' election timeout, which is too short for the heartbeats of slow motion."""
    monkeypatch.delitem(LONG_TIMEOUTS, "LOCK_MANAGER_ELECTION_TIMEOUT_MS")


async def test_guided_tour(checkout, classroom_timeouts):
    def count_elections():
        logs = checkout.root.glob(".run/lock/node*.log")
        return sum(log.read_text().count("WON election") for log in logs)

    for line in shell_lines("docs/tour.md"):
        if line.endswith(" heal"):
            await until(
                lambda: count_elections() >= 2,
                "a second leader is elected",
                timeout_s=90,
                poll_s=0.5,
            )
        assert checkout.shell(line)
    assert (checkout.root / ".run/figure-8.html").is_file()


def test_classroom_faults_and_stories(checkout, classroom_timeouts):
    assert "in slow motion" in checkout.run_examples("docs/classroom.md", "Slow motion")
    assert "delayed by 250 ms" in checkout.run_examples("docs/classroom.md", "Break it on purpose")
    assert "split-vote" in checkout.run_examples("docs/classroom.md", "Step by step")
    assert {page.stem for page in checkout.root.glob(".run/*.html")} == {"stories", "races"}


def test_exercise_fails_until_fixed(checkout):
    create, check, solution, reset, sheet = shell_lines("docs/classroom.md", "Exercises")
    assert ".run/exercise-7" in checkout.shell(create)
    assert "failed" in checkout.shell(check, exit_code=2)
    buggy_file = checkout.shell(solution).splitlines()[0]
    correct_source, exercise_file = (
        (checkout.root / buggy_file).read_bytes(),
        checkout.root / ".run/exercise-7" / buggy_file,
    )
    exercise_file.write_bytes(correct_source)
    assert "Fixed" in checkout.shell(check)
    checkout.shell(reset)
    assert exercise_file.read_bytes() != correct_source
    assert "\n| 30 |" in checkout.shell(sheet)


def test_seed_replay_and_mutation_examples(checkout):
    replay, mutation = shell_lines("CONTRIBUTING.md", "Tests")
    assert checkout.shell(replay).count("\n") > 1000
    assert "caught" in checkout.shell(mutation)


def test_http_server_benchmark(checkout):
    assert "aiohttp" in checkout.run_examples("nodekit/README.md", "Performance")


def test_benchmark_harness(checkout):
    (line,) = shell_lines("docs/speed.md", "Running the benchmarks")
    (release_line,) = shell_lines("docs/speed.md", "Comparing with an earlier release")
    assert "Lock and release" in checkout.shell(f"{line} --seconds 0.2")
    history = f'GIT_DIR="$(git -C "{ROOT}" rev-parse --absolute-git-dir)"'  # The copy has none.
    assert "full queue" in checkout.shell(f"{history} {release_line} --seconds 0.2 --rounds 1")


def test_wide_benchmark(checkout):
    (line,) = shell_lines("docs/speed.md", "Find operations that scale badly")
    assert "| queue.publish-to-one | http | count 50 |" in checkout.shell(line)
    assert "| lock.status |" in checkout.shell('make bench SERVICE=wide ARGS="lock.status"')


def test_sizing_commands(checkout):
    for line in shell_lines("docs/sizing.md"):
        assert "| cache | 3 |" in checkout.shell(f"{line} --nodes 3 --seconds 0.5")


def test_make_bench_runs_every_service(checkout):
    output = checkout.shell('make bench ARGS="--seconds=0.5 --rounds=1 --no_peers"')
    assert all(title in output for title in ("Lock and release", "Produce", "Cache", "Store"))


def test_lock_test_command(checkout):
    (line,) = shell_lines("distributed-lock-py/DESIGN.md")
    short_run = {"MODEL_RUNS": 10, "SIM_SEEDS": 40, "SOAK": 0.2, "DAMAGE_EVERY": 4096}
    line = re.sub(r"([A-Z_]+)=\d+", lambda match: f"{match[1]}={short_run[match[1]]}", line)
    selection = "against_model or raft_simulation or test_chaos or test_damage"
    assert " passed" in checkout.shell(f"{line} -k '{selection}'")


def read_until(text, process):
    """Read the output of `process` and return the first line that contains `text`."""
    return next(line for line in process.stdout if text in line)


def test_recipe_and_health_check_with_installed_cluster(checkout):
    install, dev, recipe = shell_lines("recipes/README.md", "Recipes")
    (status,) = shell_lines("deploy/monitoring.md", "Check health")
    checkout.shell(install)
    with checkout.background(f"{dev} --port={checkout.port_base}") as cluster:
        export = read_until("export", cluster)
        checkout.shell(export + status)
        with checkout.background(export + recipe) as scheduler:
            assert read_until("is running jobs with fencing token", scheduler)


def test_installed_testkit_provides_cluster_fixtures(checkout, tmp_path):
    install, run = shell_lines("docs/clients.md", "Test your program with pytest")
    program = python_program("docs/clients.md", "Test your program with pytest")
    (tmp_path / "test_orders.py").write_text(program)
    checkout.shell(install)
    assert "2 passed" in checkout.shell(f"cd {shlex.quote(str(tmp_path))} && {run}")
    (settings,) = code_blocks(
        "docs/clients.md", "Test an application that creates its client on import"
    )
    (tmp_path / "pyproject.toml").write_text(settings.text)
    (tmp_path / "conftest.py").write_text(
        "import message_queue; queue = message_queue.QueueClient()"
    )
    assert "2 passed" in checkout.shell(f"cd {shlex.quote(str(tmp_path))} && {run}")


def test_queue_test_commands(checkout):
    suite, seeds, soak, mutations = shell_lines("queue-py/DESIGN.md")
    assert " passed" in checkout.shell(f"{suite} -k test_replicator")
    assert " passed" in checkout.shell(f"{seeds.replace('=500', '=40')} -k faults_lose_no_message")
    assert " passed" in checkout.shell(soak.replace("SOAK=5", "SOAK=0"))
    assert "caught" in checkout.shell(f"{mutations} promise-before-fsync --workers 1")
