"""The blocking embedded node, which runs on the background event loop."""

import asyncio
import gc
import logging
import os
import weakref
from collections.abc import Sequence
from functools import partial
from typing import Any, Self

from mesi_cache import embedded
from mesi_cache.blocking.base import BlockingCache
from mesi_cache.blocking.memoized import ResultSource
from mesi_cache.client.memoize.computations import consume_exception
from mesi_cache.client.memoize.names import NameRegistry
from mesi_cache.client.operations import CacheOperations
from mesi_cache.client.validation import check_key
from mesi_cache.core.step import Found
from mesi_cache.embedded.member_operations import ThreadOperations
from mesi_cache.errors import NotRunning
from mesi_cache.vendor.nodekit.client.runtime import forking
from mesi_cache.vendor.nodekit.client.runtime.blocking import (
    Blocking,
    run,
    signature_of,
    wrap_method,
)
from mesi_cache.vendor.nodekit.system.threads import ExitSafeExecutor

log = logging.getLogger(__name__)


class _BackgroundNode(embedded.CacheNode):
    """A node on the background loop, with operations that other threads can call."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.for_threads = ThreadOperations(
            self._member, self._codec.serializer, miss_on_outage=self._miss_on_outage
        )

    async def stop(self) -> None:
        """Stop the node. See `mesi_cache.CacheNode.stop`."""
        _owners.pop(self, None)
        await self.memoized.stop_probing()
        await super().stop()

    def metrics(self) -> dict[str, object]:
        """Return the same data as `GET /metrics`, including the latest hits of other threads."""
        self.for_threads.record_hits()
        return super().metrics()

    @property
    def addresses(self) -> frozenset[str]:
        """The URLs of the addresses that the node may claim."""
        return self._member.slot_urls

    @property
    def should_stop_before_fork(self) -> bool:
        """Whether the process looks like a server that has imported the program and now forks.

        Such a process would occupy an address that one of its workers needs. Stopping is harmless
        if the other processes take over the address, and if no other thread is using the node.
        """
        return self._member.is_worker_pool and self.for_threads.is_only_caller()


# The running nodes of this process, and the blocking objects that started them.
_owners: dict[_BackgroundNode, weakref.ref[CacheNode]] = {}
# The URLs of the nodes that were running when this process was forked without Python's hooks. Their
# threads may have been waiting for the interpreter lock, in which case any new thread deadlocks.
_inherited_urls: set[str] = set()
_prepared_loops: weakref.WeakSet[asyncio.AbstractEventLoop] = weakref.WeakSet()


class CacheNode(BlockingCache, Blocking[_BackgroundNode]):
    """A member of the cache cluster that runs in this process, with blocking methods.

    The node starts on first use, runs in a background thread, and stops when the interpreter exits.
    Hits are served in the calling thread. The rules of `mesi_cache.CacheNode` for lists of
    addresses and for data directories apply.

    If a process has used a node with a list of addresses from only one thread and then forks, as
    `gunicorn --preload` does, it first releases its address for the workers. Its next call claims
    an address again. A node that has `peers` on other machines keeps its address.
    """

    @signature_of(embedded.CacheNode)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(partial(_BackgroundNode, *args, **kwargs))
        self._source = ResultSource(
            self._find, self.delete, self.inner, kwargs.get("serializer"), NameRegistry()
        )

    def reset_state(self) -> None:
        """Forget the node without stopping it. This is used after a fork."""
        super().reset_state()
        self._starting: asyncio.Task[_BackgroundNode] | None = None

    def inner(self) -> _BackgroundNode:
        """Return the asynchronous node, and start it first if necessary."""
        forking.check()
        if self._client is not None:
            return self._client
        if _inherited_urls:
            raise NotRunning(
                "this process was forked in C while an embedded cache node was running at "
                f"{min(_inherited_urls)}: start the node after the fork, or use CacheClient"
            )
        node = run(self._start_once(self._factory()))
        node.for_threads.record_caller()
        return node

    async def _start_once(self, node: _BackgroundNode) -> _BackgroundNode:
        """Start `node`, unless another caller is first. An interrupt does not cancel the start."""
        if self._client is not None:
            return self._client
        if self._starting is None:
            self._starting = asyncio.create_task(self._start(node))
            self._starting.add_done_callback(consume_exception)
        return await asyncio.shield(self._starting)

    async def _start(self, node: _BackgroundNode) -> _BackgroundNode:
        try:
            _prepare_loop()
            await _stop_discarded_nodes(node.addresses)
            await node.start()
            _owners[node] = weakref.ref(self)
            self._client = node
        finally:
            self._starting = None
        return node

    def __exit__(self, *exc_info: Any) -> None:
        with self._open_lock:  # Another thread's block must wait until the port is free again.
            super().__exit__(*exc_info)

    @property
    def url(self) -> str:
        """The URL of this node's HTTP API."""
        return self.inner().url

    def start(self) -> Self:
        """Start the node and return it. The first use of the node also starts it."""
        self.inner()
        return self

    def stop(self) -> None:
        """Evict all cached values, save logged writes and release the port, within 5 s."""
        self.close()

    home = wrap_method(_BackgroundNode.home)
    status = wrap_method(_BackgroundNode.status)
    metrics = wrap_method(_BackgroundNode.metrics)

    def _operations(self) -> CacheOperations:
        forking.check()
        return (self._client or self.inner()).for_threads

    def _home(self, key: str) -> str:
        node = client._member.node if (client := self._client) is not None else None
        return "" if node is None else node.machine.placement.home(check_key(key))

    def _find(self, key: str, generation_key: str) -> Sequence[Found | None]:
        operations = self.inner().for_threads
        operations.record_caller()
        return operations.peek(key), operations.peek(generation_key)


def _prepare_loop() -> None:
    """Give the background loop worker threads that let a node stop while the interpreter exits."""
    loop = asyncio.get_running_loop()
    if loop not in _prepared_loops:
        _prepared_loops.add(loop)
        loop.set_default_executor(ExitSafeExecutor(thread_name_prefix="mesi_cache"))


async def _stop_discarded_nodes(addresses: frozenset[str]) -> None:
    """Release `addresses` from nodes that the program has replaced, as in a rerun notebook cell."""
    holders = {node: owner for node, owner in _owners.items() if node.url in addresses}
    if holders:
        gc.collect()
    for node in [node for node, owner in holders.items() if owner() is None]:
        await node.stop()


def _before_fork() -> None:
    forking.check()
    for node, owner in list(_owners.items()):
        if (cache := owner()) is not None and node.should_stop_before_fork:
            log.debug("releasing %s before a fork; the next call starts the node again", node.url)
            cache.close()


@forking.after_fork
def _after_fork_in_child() -> None:
    if forking.was_detected_late():
        _inherited_urls.update(node.url for node in _owners)
    _owners.clear()


if hasattr(os, "register_at_fork"):
    # Hooks that run before a fork are called in reverse order of registration. This one therefore
    # runs while the locks of `logging`, `concurrent.futures` and `fork_guard` are still free.
    os.register_at_fork(before=_before_fork)
