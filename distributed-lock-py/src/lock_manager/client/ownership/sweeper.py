"""The release of the frames and the abandoned generators that holds keep alive."""

import gc
import logging
import time
from collections.abc import Callable, Iterable

from lock_manager.client.claims import CallerClaim
from lock_manager.vendor.nodekit.client.runtime.background import start_native_thread

MIN_COLLECTION_INTERVAL_S = 1.0
MAX_COLLECTION_CPU_SHARE = 0.02

log = logging.getLogger(__name__)


class _Sweeper:
    """The cleanup that follows each renewal of leases.

    A web framework does not close the generator of a streaming response whose client has
    disconnected. The generator stays in a reference cycle, and a quiet process may not collect that
    for hours. Its lease would be renewed all that time.
    """

    def __init__(self) -> None:
        self._collection_due_s = 0.0

    def sweep(self, claims: Iterable[CallerClaim], *, may_collect: bool) -> None:
        """Drop the frames of ended calls, and collect garbage if a generator may be abandoned."""
        holds = [hold for claim in list(claims) for hold in list(claim.holds)]
        garbage: list[object] = []
        has_suspended_stream = False
        for lock_holds in {hold.lock_holds for hold in holds}:
            garbage += lock_holds.former_holders.pop_ended_failures()
        for scope in filter(None, (hold.owner.scope for hold in holds)):
            garbage += scope.unpin_returned_calls()
            if may_collect and (stream := scope.stream) is not None and stream.f_back is None:
                has_suspended_stream = True
        if garbage:
            self._start(garbage.clear)
        now_s = time.monotonic()
        if has_suspended_stream and now_s >= self._collection_due_s and gc.isenabled():
            self._collection_due_s = now_s + MIN_COLLECTION_INTERVAL_S
            self._start(self._collect)

    @staticmethod
    def _start(function: Callable[[], None]) -> None:
        try:
            # The application's finalizers may block, which must not delay the renewals.
            start_native_thread(function, "lock garbage collection")
        except RuntimeError as error:  # Python starts no threads during shutdown.
            log.debug("cannot collect abandoned generators: %s", error)

    def _collect(self) -> None:
        started_cpu_s = time.thread_time()
        gc.collect()
        pause_s = (time.thread_time() - started_cpu_s) / MAX_COLLECTION_CPU_SHARE
        self._collection_due_s = time.monotonic() + max(MIN_COLLECTION_INTERVAL_S, pause_s)


sweep = _Sweeper().sweep
