"""Tests of the blocking classes in programs that gevent or eventlet has patched."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from cache_support.embedded_nodes import free_ports
from testkit.patches import MONKEY_PATCHES

pytestmark = [pytest.mark.full, pytest.mark.cluster]

IMPORT = "from mesi_cache.blocking import CacheClient, CacheNode"
PROGRAM = """
import asyncio, sys, threading, time
import mesi_cache.client.memoize.circuit_breaker
mesi_cache.client.memoize.circuit_breaker.REQUEST_TIMEOUT_S = 30  # The machine may be slow.

def in_parallel(function):
    results = []
    threads = [threading.Thread(target=lambda: results.append(function())) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return sorted(results)

node = CacheNode([sys.argv[1]])
for name, cache in (("node", node), ("client", CacheClient(sys.argv[1], timeout=30))):
    calls = []

    @cache.memoize(prefix=name)
    def load():
        calls.append(None)
        time.sleep(0.05)  # Let the other greenlets find the claim.
        return "result"

    assert in_parallel(lambda: cache.incr(name)) == list(range(1, 9))
    assert in_parallel(load) == ["result"] * 8 and len(calls) == 1
try:
    asyncio.get_running_loop()
except RuntimeError:
    print("no event loop is visible")
"""


@pytest.mark.parametrize("is_patched_first", [True, False])
@pytest.mark.parametrize("library", MONKEY_PATCHES)
def test_greenlets_share_the_cache(tmp_path: Path, library: str, is_patched_first: bool) -> None:
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    patch = MONKEY_PATCHES[library]
    preamble = (patch, IMPORT) if is_patched_first else (IMPORT, patch)
    package_dir = Path(__file__).resolve().parents[2]
    source = "\n".join(
        (f"import sys; sys.path.insert(0, {str(package_dir)!r})", *preamble, PROGRAM)
    )
    result = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", source, f"127.0.0.1:{free_ports(1)[0]}"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (result.returncode, result.stdout) == (0, "no event loop is visible\n"), result.stderr
    assert "could not close" not in result.stderr
