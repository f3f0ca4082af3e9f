"""The benches and test runs that the services' pages name, in their smallest form: LONG_COMMANDS=1.

Each line is typed as it stands, with flags after it that make it short.
"""

import os

import pytest

from scripts.tests.checkout import NEEDS, checked_out
from scripts.tests.manual_runner import lines

pytestmark = [
    *NEEDS,
    pytest.mark.skipif(os.environ.get("LONG_COMMANDS") != "1", reason="needs LONG_COMMANDS=1"),
    pytest.mark.timeout(1200),
]
BRIEFLY = "--rounds 1 --seconds 0.2"


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    with checked_out(tmp_path_factory.mktemp("pages") / "checkout") as made:
        yield made


def test_the_cache_is_tested_in_every_way(checkout):
    suite, sim, bugs, litmus, races, model, soak = lines("cache-py/docs/testing.md")
    assert " passed" in checkout.type(f"{suite} -k test_tables")
    assert checkout.type(sim).count("\n") > 1000
    assert "caught" in checkout.type(f"{bugs} a-joiner-gets-the-dead-value --workers 1")
    assert " 0 failed" in checkout.type(f"{litmus} --runs 20")
    assert " 0 failed" in checkout.type(races)
    assert "worlds" in checkout.type(f"{model} --worlds 50")
    assert "1 passed" in checkout.type(soak.replace("SOAK_MINUTES=30", "SOAK_MINUTES=0"))


def test_the_secure_store_is_tested_in_every_way(checkout):
    suite, sim, bugs, fuzz = lines("secure-app-py/DESIGN.md", "Tests")
    assert " passed" in checkout.type(f"{suite} -k test_asvs")
    assert "3 seed(s) ok" in checkout.type(f"{sim} --seeds 3")
    assert "caught" in checkout.type(f"{bugs} one-disk-is-enough --workers 1")
    assert " passed" in checkout.type(fuzz.replace("FUZZ_EXAMPLES=200", "FUZZ_EXAMPLES=2"))


def test_the_cache_is_measured(checkout):
    (bench,) = lines("cache-py/docs/speed.md")
    assert "floor" in checkout.type(f"{bench} {BRIEFLY}")


def test_the_secure_store_is_measured(checkout):
    (bench,) = lines("secure-app-py/docs/speed.md")
    assert "floor" in checkout.type(f"{bench} {BRIEFLY}")


def test_the_queue_is_measured(checkout):
    beside, depth, growth, moving = lines("queue-py/docs/speed.md")
    assert "produce" in checkout.type(f"{beside} {BRIEFLY}")
    assert "kill -9" in checkout.type(f"{depth} --messages 20000")
    assert "256" in checkout.type(f"{growth} {BRIEFLY}")
    assert "join" in checkout.type(f"{moving} --messages 1000")


def test_sqs_is_measured(checkout):
    (bench,) = lines("queue-py/docs/coming-from-sqs.md", "Speed")
    assert "send," in checkout.type(f"{bench} {BRIEFLY} --port {checkout.port_base}")
