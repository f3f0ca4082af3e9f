"""Tests of embedded nodes in several real processes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cache_support.embedded_nodes import free_ports
from mesi_cache.blocking import CacheNode

pytestmark = [pytest.mark.cluster, pytest.mark.full]

KEYS = [f"k{number}" for number in range(20)]
CRON_JOB = """
import sys
from mesi_cache.blocking import CacheNode
cache = CacheNode(sys.argv[2:], data_dir=sys.argv[1] or None)
cache.set_many({f"k{number}": "new" for number in range(20)})
"""
# The fork happens while a thread has bound the port but has not yet opened the data directory.
FORK_WHILE_OPENING = """
import asyncio, os, socket, sys, threading
from mesi_cache import CacheNode
from mesi_cache.storage.main_memory import MainMemory

is_opening, is_forking, open_memory = threading.Event(), threading.Event(), MainMemory.open
os.register_at_fork(before=is_forking.set)  # This runs before the handlers of the cache.
def open_slowly(*arguments):
    is_opening.set()
    is_forking.wait()
    return open_memory(*arguments)
MainMemory.open = open_slowly

async def start_and_stop():
    async with CacheNode(sys.argv[1]):
        pass

thread = threading.Thread(target=asyncio.run, args=(start_and_stop(),))
thread.start()
is_opening.wait()
reader, writer = os.pipe()
if os.fork() == 0:
    os.close(writer)
    os.read(reader, 1)  # Stay alive until the parent exits.
    os._exit(0)
thread.join()
host, port = sys.argv[1].split(":")
socket.create_server((host, int(port))).close()
asyncio.run(start_and_stop())
"""


def run_program(source: str, directory: Path, *arguments: str) -> None:
    result = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", source, *arguments],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).resolve().parents[2])},
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize("shares_directory", [True, False])
def test_job_from_another_directory_leaves_no_stale_value(
    tmp_path: Path, shares_directory: bool
) -> None:
    addrs = [f"127.0.0.1:{port}" for port in free_ports(2)]
    with CacheNode(addrs, data_dir=tmp_path / "web") as web:
        web.set_many(dict.fromkeys(KEYS, "old"))
        run_program(CRON_JOB, tmp_path, str(tmp_path / "web") if shares_directory else "", *addrs)
        values = web.get_many(KEYS)
    assert set(values.values()) <= {"new"}
    assert len(values) == len(KEYS) or not shares_directory


@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
def test_child_keeps_nothing_that_its_parent_was_opening(tmp_path: Path) -> None:
    run_program(FORK_WHILE_OPENING, tmp_path, f"127.0.0.1:{free_ports(1)[0]}")


LAZY_NODE = """
import sys
import mesi_cache.blocking

for name in ("missing", "missing.name", "__main__"):
    assert not hasattr(mesi_cache, name) and not hasattr(mesi_cache.blocking, name)
assert not {"mesi_cache.config", "mesi_cache.embedded"} & {*sys.modules}
assert mesi_cache.ConfigError is mesi_cache.blocking.ConfigError
assert mesi_cache.blocking.CacheNode.__module__ == "mesi_cache.blocking.node"
"""


def test_node_loads_only_when_it_is_used(tmp_path: Path) -> None:
    run_program(LAZY_NODE, tmp_path)


NODE_IMPORTS = """
import sys
import mesi_cache.server

assert "mesi_cache.client" not in sys.modules
from mesi_cache import CacheNode, PickleSerializer

assert not {"mesi_cache.client.cluster", "mesi_cache.client.protocol"} & {*sys.modules}
"""


def test_nodes_load_no_http_client(tmp_path: Path) -> None:
    run_program(NODE_IMPORTS, tmp_path)


NODE_AFTER_MAIN_THREAD = """
import os, sys, threading
from mesi_cache import blocking

def use_node():
    threading.main_thread().join()
    with blocking.CacheNode(sys.argv[1], data_dir="data") as node:
        node.set("a", 1)
        assert node.get("a") == 1

threading.excepthook = lambda failure: (print(failure, file=sys.stderr), os._exit(1))
threading.Thread(target=use_node).start()
"""


def test_node_can_first_be_used_after_the_main_thread_has_ended(tmp_path: Path) -> None:
    run_program(NODE_AFTER_MAIN_THREAD, tmp_path, f"127.0.0.1:{free_ports(1)[0]}")
