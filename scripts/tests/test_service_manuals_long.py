"""Run the benchmark and test commands of the services' manuals. Requires LONG_COMMANDS=1.

Each command is run as documented, with extra flags that shorten it.
"""

import os

import pytest

from scripts.tests.checkout import CHECKOUT_MARKS, temporary_checkout
from scripts.tests.manual_pages import shell_lines

pytestmark = [
    *CHECKOUT_MARKS,
    pytest.mark.full,
    pytest.mark.skipif(os.environ.get("LONG_COMMANDS") != "1", reason="requires LONG_COMMANDS=1"),
    pytest.mark.timeout(1200),
]
SHORT_RUN = "--rounds 1 --seconds 0.2"


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    with temporary_checkout(tmp_path_factory.mktemp("pages") / "checkout") as checkout:
        yield checkout


def test_cache_test_commands(checkout):
    suite, sim, mutations, litmus, races, model, soak = shell_lines("cache-py/DESIGN.md", "Tests")
    assert " passed" in checkout.shell(f"{suite} -k test_tables")
    assert checkout.shell(sim).count("\n") > 1000
    assert "caught" in checkout.shell(f"{mutations} a-joiner-gets-the-dead-value --workers 1")
    assert " 0 failed" in checkout.shell(f"{litmus} --runs 20")
    assert " 0 failed" in checkout.shell(races)
    assert "worlds" in checkout.shell(f"{model} --worlds 50 --deviations 0")
    assert "1 passed" in checkout.shell(soak.replace("SOAK_MINUTES=30", "SOAK_MINUTES=0"))


def test_store_test_commands(checkout):
    suite, sim, mutations, fuzz = shell_lines("secure-app-py/DESIGN.md", "Tests")
    assert " passed" in checkout.shell(f"{suite} -k test_asvs")
    assert "3 seed(s) ok" in checkout.shell(f"{sim} --seeds 3")
    assert "caught" in checkout.shell(f"{mutations} one-disk-is-enough --workers 1")
    assert " passed" in checkout.shell(fuzz.replace("FUZZ_EXAMPLES=200", "FUZZ_EXAMPLES=2"))


def test_cache_benchmarks(checkout):
    clearing, restart, *_ = shell_lines("docs/speed.md", "Other features")
    assert "1,000 keys" in checkout.shell(f"{clearing} --keys 1000")
    sizes = "--cache_values 1000 --store_values 1000"
    assert checkout.shell(f"{restart} {sizes}").count("100 missed writes") == 4


def test_store_benchmark(checkout):
    *_, failover = shell_lines("docs/speed.md", "Other features")
    assert "slowest other set" in checkout.shell(f"{failover} --rounds 1")


def test_queue_benchmarks(checkout):
    (depth,) = shell_lines("docs/speed.md", "A deep queue")
    _, _, rebalancing, _ = shell_lines("docs/speed.md", "Other features")
    assert "kill -9" in checkout.shell(f"{depth} --messages 20000")
    assert "join" in checkout.shell(f"{rebalancing} --messages 1000")


def test_sqs_benchmark(checkout):
    (bench,) = shell_lines("queue-py/docs/coming-from-sqs.md", "Speed")
    assert "send," in checkout.shell(f"{bench} {SHORT_RUN} --port {checkout.port_base}")
