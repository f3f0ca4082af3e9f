"""A pytest plugin that keeps garbage collection pauses short.

A test process runs the proxies between the nodes, and often a client that must renew a lease. A
full collection stops all of its threads while it examines every imported module and collected test.
On a busy machine, that can take longer than an election timeout, and a healthy cluster then loses
its leader.

This plugin freezes the objects that exist before each test file starts, and later collections skip
them. Enable it with `pytest -p testkit.gc_pauses`.
"""

import gc

import pytest


@pytest.fixture(scope="module", autouse=True)
def _frozen_heap() -> None:
    """Collect the garbage of the previous file, and exclude the rest from later collections."""
    gc.collect()
    gc.freeze()
