"""Tests of the blocking client's watch across a fork, with and without greenlets."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from store_support.cluster import DEADLINE_S, MAIN, make_pair
from testkit.patches import MONKEY_PATCHES

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.skipif(not hasattr(os, "fork"), reason="Windows has no fork"),
]
PROGRAM = """
import os, psutil, sys
from secure_store.blocking import SecureClient, Trust
store = SecureClient(sys.argv[1], "token-admin-123", tls=Trust(cert="server.crt"))
invalid = store.watch(b"only the iterator raises an error")
unused = store.watch()
fd_count = psutil.Process().num_fds()
unused.close()
assert psutil.Process().num_fds() == fd_count - 1
changes = store.watch()
store.set("k", "before")
assert next(changes).value == "before"  # The watch began before the iteration.
if (pid := os.fork()) == 0:
    store.set("k", "after")
    os._exit(next(changes).value != "after")
assert os.waitpid(pid, 0)[1] == 0
assert next(changes).value == "after"
"""


async def test_parent_and_forked_child_both_continue_a_watch(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        for patch in ("", *MONKEY_PATCHES.values()):
            result = await asyncio.to_thread(
                subprocess.run,
                [sys.executable, "-c", patch + PROGRAM, ",".join(cluster.urls)],
                cwd=tmp_path,
                env={**os.environ, "PYTHONPATH": str(MAIN.parent)},
                capture_output=True,
                timeout=2 * DEADLINE_S,
            )
            assert result.returncode == 0, (patch, result.stderr.decode())
