"""A circuit breaker for blocking callers that continue without the cache during an outage.

A key's *home* is the node that stores it. A call fails only after the client has waited for a
failover. Other homes may then be down too, so one thread for each home probes it until it responds.
Meanwhile, callers skip the keys of that home. An outage thus costs one wait, however many homes it
affects and however long it lasts.

A home with a full disk accepts only reads and deletes. Deletes still go to it, because they free
the disk. Reads are skipped, because they would return values whose update has been skipped.

The breaker of `memoize` needs an event loop, and opens before a failover can complete. That suits
results that can be computed again, but here it would drop invalidations in every failover.
"""

import logging
import threading
import time
from contextlib import suppress

from mesi_cache.blocking.base import BlockingCache
from mesi_cache.client.operations import MAX_VERSION, CacheOperations
from mesi_cache.client.process_exit import can_run_background_thread
from mesi_cache.errors import CacheError, CacheUnavailable, NotRunning, VersionMismatch
from mesi_cache.vendor.nodekit.client.runtime import forking
from mesi_cache.vendor.nodekit.client.transport.socket_transport import run_inline

log = logging.getLogger(__name__)

PROBE_INTERVAL_S = 0.25
FIRST_PROBE_TIMEOUT_S = 0.5  # How long callers wait to learn whether a home is affected.
PROBE_CANDIDATES = 1_000  # Enough keys to include one of every home.
_ALL_HOMES = ""  # The home of every key while the members are unknown.


class _Probe:
    """The state of one home that has not responded since a call failed."""

    def __init__(self, key: str) -> None:
        self.key = key
        self.accepts_deletes = False  # Whether the latest delete of `key` succeeded.
        self.has_result = threading.Event()  # Set when the first attempt ends.
        self.result_due_s = time.monotonic() + FIRST_PROBE_TIMEOUT_S
        self.generation = forking.generation()  # A forked child lacks the probe's thread.

    def attempt(self, operations: CacheOperations) -> bool:
        """Return whether all calls to the home would end without waiting for an outage."""
        is_deleted = False
        try:
            run_inline(operations.get(self.key))  # The token may permit only reads.
            run_inline(operations.delete(self.key))
            self.accepts_deletes = is_deleted = True
            with suppress(VersionMismatch):  # This write never matches.
                run_inline(operations.cas(self.key, MAX_VERSION, 0))
        except CacheError as error:  # Callers must see other errors, such as a revoked token.
            self.accepts_deletes = is_deleted
            return isinstance(error, NotRunning) or not isinstance(error, CacheUnavailable)
        return True


class OutageGuard:
    """The homes of one cache that are down. Any thread may call the methods."""

    def __init__(self, cache: BlockingCache) -> None:
        self._cache = cache
        self._probes: dict[str, _Probe] = {}  # By home. Removing an entry ends its thread.

    def is_down(self, key: str | None, *, is_delete: bool = False) -> bool:
        """Return whether to skip a call for `key`. None stands for a call that needs all homes."""
        if not self._probes:
            return False
        if self._is_home_down(_ALL_HOMES, is_delete):
            return True
        homes = list(self._probes) if key is None else [self._cache._home(key)]
        return any(self._is_home_down(home, is_delete) for home in homes)

    def _is_home_down(self, home: str, is_delete: bool) -> bool:
        probe = self._probes.get(home)
        if probe is None:
            return False
        if probe.generation != forking.generation():
            self.reset()
            return False
        probe.has_result.wait(max(0.0, probe.result_due_s - time.monotonic()))
        return self._probes.get(home) is probe and not (is_delete and probe.accepts_deletes)

    def record_failure(self, error: CacheUnavailable) -> None:
        """Start to probe every home that has no probe yet."""
        if isinstance(error, NotRunning) or not can_run_background_thread():
            return
        # Unlike the methods of the cache, these do not restart a node that has been stopped.
        self._probe_all_homes(self._cache._operations())

    def _probe_all_homes(self, operations: CacheOperations) -> None:
        keys = (f"mesi_cache:outage-probe:{number}" for number in range(PROBE_CANDIDATES))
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
                if self._cache._home(probe.key) != home:  # The client has a new member list.
                    self._probe_all_homes(operations)
                    return
                if probe.attempt(operations):
                    if probe.has_result.is_set() or time.monotonic() > probe.result_due_s:
                        log.warning(
                            "using %s again: values whose change was skipped are stale",
                            home or "the cache",
                        )
                    return
                probe.has_result.set()
                time.sleep(PROBE_INTERVAL_S)
        except Exception:  # Without a working probe, callers would skip a healthy home forever.
            log.exception("the outage probe failed, restarting at the next failed call")
        finally:
            self._finish(home, probe)

    def _finish(self, home: str, probe: _Probe) -> None:
        if self._probes.get(home) is probe:
            self._probes.pop(home, None)
        probe.has_result.set()
