"""Tests for the one-node fixtures, which run an application's own test suite."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testkit.cluster import Reservation
from testkit.cluster.waiting import TIMEOUT_SCALE

pytestmark = [pytest.mark.cluster, pytest.mark.full]

ROOT = Path(__file__).resolve().parents[2]
SOURCES = ("", "distributed-lock-py/src", "queue-py", "cache-py", "secure-app-py")
PREFIXES = ("LOCK_MANAGER", "MESSAGE_QUEUE", "MESI_CACHE", "SECURE_STORE")
ALL_FIXTURES = "lock_node queue_node cache_node secure_node"
PLUGIN = ("-p", "testkit.fixtures.plugin")

APPLICATION = """
from lock_manager.blocking import LockClient
from mesi_cache.blocking import CacheClient
from message_queue.blocking import QueueClient
from secure_store.blocking import SecureClient

locks, queue, cache, store = LockClient(), QueueClient(), CacheClient(), SecureClient()
"""
# Each test checks that its node is empty, and then leaves state behind for its next run.
SUITE = """
import json
from urllib.request import Request, urlopen

import pytest

pytestmark = pytest.mark.parametrize("run", range(3))


def request(node, path, body=None, method=None):
    data = body and json.dumps(body).encode()
    with urlopen(Request(node.url + path, data, method=method)) as response:
        return json.load(response)


def test_lock(lock_node, run):
    from application import locks

    with locks.lock("job", wait=0, min_hold=600) as held:
        assert held.fencing_token == 1


def test_queue(queue_node, run):
    from application import queue

    assert request(queue_node, "/queues")["queues"] == []
    assert request(queue_node, "/topics")["topics"] == []
    queue.subscribe("events", "copies")
    queue.publish("events", run, idempotency_key="key")
    queue.produce("jobs", run, idempotency_key="key")
    queue.produce("jobs", "later", delay=600)
    for name in ("jobs", "copies"):
        [message] = request(queue_node, f"/consume?queue={name}&max=9&wait_ms=20000")["messages"]
        assert (message["body"], message["attempt"]) == (run, 1)
    assert request(queue_node, "/queues/jobs")["settings"]["max_deliveries"] != 1
    request(queue_node, "/queues/jobs", {"max_deliveries": 1}, "PUT")
    queue.produce("streamed", run)
    for message in queue.consume("streamed"):
        assert message.body == run
        break


def test_cache(cache_node, run):
    from application import cache

    assert cache.get("count") is None
    cache.incr("count", idempotency_key="key")
    cache.incr("count")
    assert cache.get("count") == 2


def test_store(secure_node, run):
    from application import store

    assert store.get_prefix("") == {}
    assert "reader" not in store.policies()
    assert not any(token.get("name") == "leftover" for token in store.tokens())
    store.set("secret", run, idempotency_key="key")
    assert store.set("secret", run).version == 2
    store.put_policy("reader", [{"pattern": "*", "verbs": ["read"]}])
    store.create_token("reader", name="leftover")
"""
ENVIRONMENT_SUITE = """
import os
import subprocess
import sys

SHELL = dict(os.environ)
PROGRAM = '''
from application import *
with locks.lock("job"):
    queue.produce("jobs", 1), cache.set("key", 2), store.set("key", 3)
'''


def test_subprocess(monkeypatch, lock_node, queue_node, cache_node, secure_node):
    assert "production" not in str([os.environ[name] for name in SHELL.keys() & os.environ.keys()])
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
    with cache_node.client() as cache, secure_node.client() as store:
        assert (cache.get("key"), store.get("key").value) == (2, 3)
    monkeypatch.setenv("MESSAGE_QUEUE_URL", "changed by the test")


async def test_asyncio_client(secure_node):
    async with secure_node.client() as store:
        assert await store.get_prefix("") == {}


def test_variables_are_restored():
    assert {**os.environ, "PYTEST_CURRENT_TEST": ""} == {**SHELL, "PYTEST_CURRENT_TEST": ""}


def test_failure_shows_the_log(lock_node):
    assert False
"""


def run_suite(directory: Path, files: dict[str, str], *options: str) -> str:
    """Run pytest in a shell whose variables are those of another cluster, and return the output."""
    for name, text in {"application.py": APPLICATION, **files}.items():
        (directory / name).write_text(text)
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    env["PYTHONPATH"] = os.pathsep.join(str(ROOT / source) for source in SOURCES)
    unused_port = Reservation()
    for prefix in PREFIXES:
        env[f"{prefix}_URL"] = f"https://{unused_port.address}/production"
        env[f"{prefix}_TOKEN"] = "production-token"
        env[f"{prefix}_TOKENS_FILE"] = "absent.json"  # A node that read this would not start.
    result = subprocess.run(
        [sys.executable, "-m", "pytest", f"--basetemp={directory / 'temp'}", *options],
        cwd=directory,
        env=env | {"SECURE_STORE_SECRET_ID": "production-secret"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=110 * TIMEOUT_SCALE,
        check=False,
    )
    unused_port.release()
    return result.stdout


@pytest.mark.parametrize("workers", ["0", "2"])
def test_clients_from_an_import_get_empty_nodes(tmp_path: Path, workers: str) -> None:
    files = {
        "pytest.ini": f"[pytest]\nnode_fixtures = {ALL_FIXTURES}",
        "conftest.py": "import application",
        "test_shop.py": SUITE,
    }
    output = run_suite(tmp_path, files, *PLUGIN, "-n", workers)
    assert "= 12 passed in" in output, output


def test_variables_are_replaced_during_a_test(tmp_path: Path) -> None:
    files = {
        "conftest.py": "pytest_plugins = 'testkit.fixtures.plugin'",
        "test_shop.py": ENVIRONMENT_SUITE,
    }
    output = run_suite(tmp_path, files, "--asyncio-mode=auto")
    assert "1 failed, 3 passed" in output, output
    assert "- lock node -" in output
    assert "WON election" in output


def test_client_from_an_import_needs_the_setting(tmp_path: Path) -> None:
    tests = "".join(f"def test_{name}({name}): pass\n" for name in ALL_FIXTURES.split())
    output = run_suite(tmp_path, {"test_shop.py": f"import application\n{tests}"}, *PLUGIN)
    assert "= 4 errors in" in output, output
    assert "Add queue_node to the setting node_fixtures" in output


def test_suite_without_fixtures_is_left_alone(tmp_path: Path) -> None:
    test = """
import os, sys

def test_guest():
    assert "testkit.cluster" not in sys.modules
    assert os.environ["MESSAGE_QUEUE_TOKEN"] == "production-token"
"""
    output = run_suite(tmp_path, {"test_shop.py": test}, *PLUGIN)
    assert "= 1 passed in" in output, output


def test_misspelled_setting_is_rejected(tmp_path: Path) -> None:
    output = run_suite(tmp_path, {}, *PLUGIN, "-o", "node_fixtures=queue")
    assert "node_fixtures: expected one of lock_node, queue_node" in output, output
