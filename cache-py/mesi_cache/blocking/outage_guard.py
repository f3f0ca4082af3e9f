"""A circuit breaker for blocking callers that continue without the cache during an outage.

A key's *home* is the node that stores it. A call fails only after the client has waited for a
failover. Other homes may then be down too, so one thread for each home probes it until it responds.
Meanwhile, callers skip the keys of that home. An outage thus costs one wait, however many homes it
affects and however long it lasts.

The breaker in `memoize/` needs an event loop, and opens before a failover can complete. That suits
results that can be computed again, but here it would drop invalidations in every failover.
"""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress

from mesi_cache.blocking.base import BlockingCache
from mesi_cache.client.process_exit import can_run_background_thread
from mesi_cache.errors import CacheError, CacheUnavailable, NotRunning, VersionMismatch
from mesi_cache.operations import MAX_VERSION, CacheOperations
from mesi_cache.vendor.nodekit.client import forking
from mesi_cache.vendor.nodekit.client.socket_transport import run_inline

log = logging.getLogger(__name__)

PROBE_INTERVAL_S = 0.25
FIRST_PROBE_TIMEOUT_S = 0.5  # How long callers wait to learn whether a home is affected.
PROBE_CANDIDATES = 1_000  # Enough keys to include one of every home.
_ALL_HOMES = ""  # The home of every key while the members are unknown.


class _Probe:
    """The state of one home that has not responded since a call failed."""

    def __init__(self, key: str) -> None:
        self.key = key
        self.has_result = threading.Event()  # Set when the first attempt ends.
        self.result_due_s = time.monotonic() + FIRST_PROBE_TIMEOUT_S
        self.generation = forking.generation()  # A forked child lacks the probe's thread.


class OutageGuard:
    """The homes of one cache that are down. Any thread may call the methods."""

    def __init__(self, cache: BlockingCache) -> None:
        self._cache = cache
        self._probes: dict[str, _Probe] = {}  # By home. Removing an entry ends its thread.

    def is_down(self, key: str | None) -> bool:
        """Return whether to skip a call for `key`. None stands for a call that needs all homes."""
        if not self._probes:
            return False
        homes = list(self._probes) if key is None else (_ALL_HOMES, self._cache._home(key))
        return any(map(self._is_home_down, homes))

    def _is_home_down(self, home: str) -> bool:
        probe = self._probes.get(home)
        if probe is None:
            return False
        if probe.generation != forking.generation():
            self.reset()
            return False
        probe.has_result.wait(max(0.0, probe.result_due_s - time.monotonic()))
        return self._probes.get(home) is probe

    def record_failure(self, error: CacheUnavailable) -> None:
        """Start to probe every home that has no probe yet."""
        if isinstance(error, NotRunning) or not can_run_background_thread():
            return
        # Unlike the methods of the cache, these do not restart a node that has been stopped.
        operations = self._cache._operations()
        keys = (f"outage-probe:{number}" for number in range(PROBE_CANDIDATES))
        for home, key in {self._cache._home(key): key for key in keys}.items():
            probe = _Probe(key)
            if self._probes.setdefault(home, probe) is probe:
                self._start(home, probe, operations)

    def reset(self) -> None:
        """Stop probing, and treat all homes as available."""
        self._probes.clear()

    def _start(self, home: str, probe: _Probe, operations: CacheOperations) -> None:
        arguments = home, probe, operations
        try:
            threading.Thread(target=self._run, args=arguments, name="outage", daemon=True).start()
        except RuntimeError as error:  # The interpreter is exiting, or has too many threads.
            log.debug("cannot probe the cache: %s", error)
            self._finish(home, probe)

    def _run(self, home: str, probe: _Probe, operations: CacheOperations) -> None:
        try:
            while self._probes.get(home) is probe:
                if _responds(operations, probe.key):
                    if probe.has_result.is_set() or time.monotonic() > probe.result_due_s:
                        log.warning(
                            "using %s again: values whose change was skipped are stale",
                            home or "the cache",
                        )
                    return
                probe.has_result.set()
                time.sleep(PROBE_INTERVAL_S)
        finally:
            self._finish(home, probe)

    def _finish(self, home: str, probe: _Probe) -> None:
        if self._probes.get(home) is probe:
            self._probes.pop(home, None)
        probe.has_result.set()


def _responds(operations: CacheOperations, key: str) -> bool:
    """Return whether calls for `key` would end without waiting for an outage."""
    try:
        run_inline(operations.get(key))
        # A home with a full disk still serves reads. This write never matches.
        with suppress(VersionMismatch):
            run_inline(operations.cas(key, MAX_VERSION, 0))
    except CacheError as error:  # Callers must see other errors, such as a revoked token.
        return isinstance(error, NotRunning) or not isinstance(error, CacheUnavailable)
    return True
