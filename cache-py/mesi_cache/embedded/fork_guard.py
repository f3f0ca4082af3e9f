"""Keeps a forked child from holding the ports and data directories of its parent's members.

A child inherits every listening socket and directory lock. If it kept one, the address would accept
connections that no process serves, and no other process could claim the address. The child
therefore closes all of them. For that list to be complete, a fork waits while a thread is opening
or closing a member.

The two sides poll instead of sharing a lock. Under gevent, a lock that was created before
`threading` was patched would block all greenlets of a thread, including the one that holds it.
"""

import os
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager

from mesi_cache.node.lifecycle.resources import MemberResources
from mesi_cache.vendor.nodekit.client.runtime import forking

POLL_INTERVAL_S = 0.002
MAX_FORK_DELAY_S = 30.0

open_resources: weakref.WeakSet[MemberResources] = weakref.WeakSet()
"""The resources that a child must close. Change this set only inside `delaying_forks`."""

_active_blocks: set[object] = set()
_waiting_forks: list[None] = []


@contextmanager
def delaying_forks() -> Iterator[None]:
    """Keep the process from forking during the block. This may sleep, so use a worker thread."""
    block = object()
    try:
        while True:
            _active_blocks.add(block)
            if not _waiting_forks:
                break
            _active_blocks.discard(block)
            time.sleep(POLL_INTERVAL_S)
        yield
    finally:
        _active_blocks.discard(block)


def close_resources(resources: MemberResources) -> None:
    """Close a member's resources. This blocks."""
    with delaying_forks():
        open_resources.discard(resources)
        resources.close()


def _before_fork() -> None:
    forking.check()
    _waiting_forks.append(None)
    deadline_s = time.monotonic() + MAX_FORK_DELAY_S
    while _active_blocks and time.monotonic() < deadline_s:
        time.sleep(POLL_INTERVAL_S)


@forking.after_fork
def _after_fork_in_child() -> None:
    _waiting_forks.clear()
    _active_blocks.clear()
    for resources in list(open_resources):
        forking.abandon(resources)  # SQLite files must not be closed in a child.
        resources.listener.close()
        resources.data_dir.close()
    open_resources.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_waiting_forks.pop)
