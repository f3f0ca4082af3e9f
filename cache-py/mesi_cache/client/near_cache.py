"""A client's coherent copies. `core/near/` has the protocol.

Hits are served in the calling thread. The sessions run on the background loop, even for an asyncio
client, because every write in the cluster would otherwise wait for a blocked application loop.

cache-py/docs/reference.md states which keys are copied, how copies delay writes, and why a client
may get none.
"""

import asyncio
import logging
import math
import os
import time
import weakref
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from mesi_cache.client.near_stream import NearStream
from mesi_cache.client.process_exit import ExitWatch, can_run_background_thread
from mesi_cache.client.routing import HomeRouter
from mesi_cache.clock import now_ms
from mesi_cache.core.near.borrower import Borrower
from mesi_cache.core.step import Found
from mesi_cache.vendor.nodekit.client.runtime import forking
from mesi_cache.vendor.nodekit.client.runtime.background import BackgroundLoop, Waiter, shared_loop
from mesi_cache.vendor.nodekit.system.tasks import wait_for_event

log = logging.getLogger(__name__)

RELEASE_TIMEOUT_S = 0.5  # For the homes' confirmation. Without it, the leases expire soon anyway.
MIN_RETRY_MS = 100
MAX_RETRY_MS = 10_000
FAILURES_BEFORE_WARNING = 7  # A failover or a restart causes fewer.
# The pause after a stall grows quickly enough that one process cannot use up the delay budget that
# it shares with its neighbors. See `core/near/delay_budget.py`.
FIRST_STALL_PAUSE_MS = 2_000
STALL_PAUSE_FACTOR = 4
MAX_STALL_PAUSE_MS = 120_000
STALL_MEMORY_MS = 60_000  # A stall this long after the end of a pause counts as the first one.


class NearCache:
    """The copies of one client in one process. Any thread may call the public methods."""

    def __init__(self, capacity: int, router: HomeRouter) -> None:
        forking.check()
        self._capacity = capacity
        self._router = router
        self._reset()
        _caches.add(self)

    def _reset(self) -> None:
        self._borrower = Borrower(self._capacity)
        self._background: BackgroundLoop | None = None  # None until the first key is borrowed.
        # Only the background loop changes the remaining fields. The dictionaries are by home.
        self._streams: dict[str, NearStream] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._failures = Counter[str]()  # Consecutive failures to start a session.
        self._retry_at_ms: dict[str, float] = {}
        self._stall_pause_ms = 0  # The length of the latest pause after a stall.
        self._paused_until_ms = -math.inf

    def reset_after_fork(self) -> None:
        """Forget the parent's copies, whose revocations a forked child would not receive."""
        forking.abandon(self._tasks)
        self._reset()

    def lookup_value(self, key: str) -> bytes | None:
        """Return the stored text of `key` if there is a valid copy."""
        forking.check()
        copy = self._borrower.lookup(key, now_ms())
        return None if copy is None else copy.value

    def lookup(self, key: str) -> Found | None:
        """Do the same as `lookup_value`, and include the version and the expiry time."""
        forking.check()
        at_ms = now_ms()
        copy = self._borrower.lookup(key, at_ms)
        if copy is None:
            return None
        left_ms = copy.expires_ms - at_ms
        expires_ms = 0 if left_ms == math.inf else int(time.time() * 1000 + left_ms)
        return Found(copy.value, copy.version, "S", True, expires_ms)

    def record_miss(self, key: str, found: Found) -> None:
        """Borrow a key that an ordinary read has found, if it deserves a copy."""
        home = self._router.home(key)
        if (
            home
            and now_ms() >= max(self._retry_at_ms.get(home, 0.0), self._paused_until_ms)
            and self._borrower.should_borrow(key, found.version, len(found.value))
            and can_run_background_thread()
        ):
            try:
                background = self._background = shared_loop()
            except RuntimeError as error:  # The interpreter is exiting, or has too many threads.
                log.debug("cannot start the thread of the near cache: %s", error)
                return
            background.call_soon(self._borrow, home, key)

    async def release(self) -> None:
        """Give all copies back, so that no write waits for their leases."""
        loop, released = asyncio.get_running_loop(), asyncio.Event()

        def notify() -> None:
            with suppress(RuntimeError):  # The caller has timed out and closed its loop.
                loop.call_soon_threadsafe(released.set)

        self.start_release(notify)
        await wait_for_event(released, RELEASE_TIMEOUT_S)

    def release_blocking(self) -> None:
        """Do the same as `release`, from code without an event loop."""
        released = Waiter()
        self.start_release(released.set)
        released.wait(RELEASE_TIMEOUT_S)

    def start_release(self, on_released: Callable[[], None]) -> None:
        """Start to give all copies back. Any thread may call `on_released` afterward."""
        forking.check()
        if self._background is None:
            on_released()
        else:
            self._background.call_soon(self._end_sessions, on_released)

    # --- On the background loop ---

    def _borrow(self, home: str, key: str) -> None:
        if _exit_watch.is_exiting or now_ms() < self._paused_until_ms:
            return
        if home not in self._streams:
            _exit_watch.start()
            stream = self._streams[home] = NearStream(
                self._borrower, self._flush_all, self._pause_after_stall
            )
            task = self._tasks[home] = asyncio.create_task(self._run(home, stream))
            task.add_done_callback(lambda _: self._on_session_ended(home))
        self._streams[home].borrow(key)
        asyncio.get_running_loop().call_soon(self._flush_all)

    def _flush_all(self) -> None:
        for stream in self._streams.values():
            stream.flush()

    async def _run(self, home: str, stream: NearStream) -> None:
        self._failures[home] += 1  # Also after an unexpected error, the next session must wait.
        try:
            await stream.run(home, self._router.paths_to(home))
            del self._failures[home]
        except OSError as error:
            is_lasting = self._failures[home] == FAILURES_BEFORE_WARNING
            log.log(
                logging.WARNING if is_lasting else logging.DEBUG,
                "the near cache gets no copies from %s, so each read is a request: %s",
                home,
                str(error) or type(error).__name__,
            )
        finally:
            pause_ms = MIN_RETRY_MS << min(self._failures[home], FAILURES_BEFORE_WARNING)
            self._retry_at_ms[home] = now_ms() + min(pause_ms, MAX_RETRY_MS)

    def _pause_after_stall(self) -> None:
        """Keep no copies for a while, because each further stall would delay writes again."""
        at_ms = now_ms()
        if at_ms < self._paused_until_ms:  # Another session has reported the same stall.
            return
        is_repeated = at_ms < self._paused_until_ms + STALL_MEMORY_MS
        pause_ms = (
            self._stall_pause_ms * STALL_PAUSE_FACTOR if is_repeated else FIRST_STALL_PAUSE_MS
        )
        self._stall_pause_ms = min(pause_ms, MAX_STALL_PAUSE_MS)
        self._paused_until_ms = at_ms + self._stall_pause_ms
        log.log(
            logging.WARNING if is_repeated else logging.INFO,
            "process %d has stalled, which delays writes, so its near cache is off for %d s",
            os.getpid(),
            self._stall_pause_ms // 1000,
        )
        self._end_sessions(lambda: None)

    def _on_session_ended(self, home: str) -> None:
        """Forget a session. After the pause, the next miss starts another."""
        _, task = self._streams.pop(home), self._tasks.pop(home)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("the near cache's session with %s failed", home, exc_info=error)

    def _end_sessions(self, on_ended: Callable[[], None]) -> None:
        for home, stream in self._streams.items():
            if stream.is_connected:
                stream.end()
            else:
                self._tasks[home].cancel()
        ended = asyncio.gather(*self._tasks.values(), return_exceptions=True)
        ended.add_done_callback(lambda _: on_ended())


def _release_all(should_wait: bool) -> None:
    for cache in list(_caches):
        if should_wait:
            cache.release_blocking()
        else:
            cache.start_release(lambda: None)


_caches: weakref.WeakSet[NearCache] = weakref.WeakSet()
_exit_watch = ExitWatch(_release_all)


@forking.after_fork
def _after_fork_in_child() -> None:
    for cache in list(_caches):
        cache.reset_after_fork()
