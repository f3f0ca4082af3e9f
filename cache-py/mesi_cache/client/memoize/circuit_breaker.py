"""A circuit breaker that limits the cost of a cache outage to one short wait.

A key's *home* is the node that stores it. While a home is not responding, its circuit is open:
requests for its keys fail immediately, and `memoize` calls the function directly. One background
task probes the home and closes the circuit when the home responds. A key that fails while its home
is healthy has a circuit of its own.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Protocol

from mesi_cache.core.records import Operation, Outcome
from mesi_cache.core.step import Found, Unavailable
from mesi_cache.errors import CacheError, CacheUnavailable, NotRunning
from mesi_cache.vendor.nodekit.client.runtime.stalls import ResponseTimeout
from mesi_cache.vendor.nodekit.observability.logs import RateLimitedLogger
from mesi_cache.vendor.nodekit.system.tasks import start_restarting

log = logging.getLogger(__name__)

REQUEST_TIMEOUT_S = 0.5
PROBE_INTERVAL_S = 0.5
MAX_PROBE_CANDIDATES = 1_000


class KeyAccess(Protocol):
    """The access to undecoded values that `CacheNode` and `CacheClient` give to `memoize`."""

    async def read(self, key: str) -> Found | None:
        """Return the JSON text and version of `key`, or raise `CacheUnavailable`."""

    async def change(self, key: str, operation: Operation) -> Outcome:
        """Apply `operation`, or raise `CacheUnavailable`."""

    def home(self, key: str) -> str:
        """Return the name of the key's home."""

    async def changed(self, key: str, within_s: float) -> None:
        """Wait until `key` may have changed, for at most `within_s` seconds."""


class CircuitBreaker:
    """A cache wrapper that detects an outage within `REQUEST_TIMEOUT_S` and then fails fast.

    The client's own delays open no circuit, because a burst would then bypass the cache. While the
    client's loop or queues are overloaded, detecting an outage can take up to its `timeout`.

    Args:
        cache: The cache.
        backlog_moved_s: Returns when a request last left the queues of an HTTP client.
    """

    def __init__(
        self, cache: KeyAccess, backlog_moved_s: Callable[[], float] | None = None
    ) -> None:
        self._cache = cache
        self._backlog_moved_s = backlog_moved_s
        self._warnings = RateLimitedLogger()
        self._open_homes: set[str] = set()
        self._open_keys: dict[str, str] = {}  # Key -> its home.
        self._probes: dict[str, asyncio.Task[None]] = {}  # One task per home.

    async def read(self, key: str) -> Found | None:
        """Read `key` through the breaker."""
        return await self._call(key, lambda: self._cache.read(key))

    async def change(self, key: str, operation: Operation) -> Outcome:
        """Write through the breaker. After a timeout, the write may still take effect."""
        return await self._call(key, lambda: self._cache.change(key, operation))

    async def reset(self) -> None:
        """Stop probing, and close all circuits."""
        probes = list(self._probes.values())
        for probe in probes:
            probe.cancel()
        await asyncio.gather(*probes, return_exceptions=True)

    async def _call[T](self, key: str, request: Callable[[], Awaitable[T]]) -> T:
        if self._open_keys and (
            key in self._open_keys or self._cache.home(key) in self._open_homes
        ):
            raise CacheUnavailable(
                Unavailable(True, "The key's home has not responded recently"), key
            )
        try:
            async with ResponseTimeout(REQUEST_TIMEOUT_S, self._backlog_moved_s):
                return await request()
        except TimeoutError:
            self._open_circuit(key)
            raise CacheUnavailable(
                Unavailable(False, "The key's home is responding too slowly"), key
            ) from None
        except CacheUnavailable as e:
            if not isinstance(e, NotRunning):  # A stopped node is not an outage.
                self._open_circuit(key)
            raise

    def _open_circuit(self, key: str) -> None:
        """Open the circuits of `key` and its home, and start probing the home."""
        home = self._cache.home(key)
        self._open_homes.add(home)
        self._open_keys[key] = home
        if home not in self._probes:
            self._warnings.log(
                log,
                f"a request to {home or 'the cache'} has failed or timed out: memoized functions "
                "run without the cache for its keys until it responds",
            )
            task = self._probes[home] = start_restarting(
                "probe an unavailable cache node", lambda: self._probe_until_healthy(home)
            )
            task.add_done_callback(lambda _: self._close_circuits(home))

    async def _probe_until_healthy(self, home: str) -> None:
        """Probe `home` and its failed keys until all of them respond."""
        candidates = (f"memoize:is-it-back:{number}" for number in range(MAX_PROBE_CANDIDATES))
        probe_key = next((name for name in candidates if self._cache.home(name) == home), None)
        if probe_key is None:
            return  # A failover has moved the keys to other homes.
        while failed_keys := [key for key, key_home in self._open_keys.items() if key_home == home]:
            if home not in self._open_homes:  # The home is healthy, so probe the keys.
                results = await asyncio.gather(*map(self._responds, failed_keys))
                for key, succeeded in zip(failed_keys, results, strict=True):
                    if succeeded:
                        del self._open_keys[key]
                if not all(results):
                    await asyncio.sleep(PROBE_INTERVAL_S)
            elif await self._responds(probe_key, REQUEST_TIMEOUT_S):
                self._open_homes.discard(home)
            else:  # The home is down, so close all of its circuits when it is back.
                while True:
                    if await self._responds(probe_key):
                        return
                    await asyncio.sleep(PROBE_INTERVAL_S)

    async def _responds(self, key: str, timeout_s: float | None = None) -> bool:
        try:
            async with ResponseTimeout(timeout_s, self._backlog_moved_s):
                await self._cache.read(key)
        except TimeoutError:
            return False
        except CacheError as e:  # Callers must see other errors, such as a revoked token.
            return isinstance(e, NotRunning) or not isinstance(e, CacheUnavailable)
        return True

    def _close_circuits(self, home: str) -> None:
        """Close the circuits of `home` and all of its keys."""
        del self._probes[home]
        self._open_homes.discard(home)
        self._open_keys = {
            key: key_home for key, key_home in self._open_keys.items() if key_home != home
        }
