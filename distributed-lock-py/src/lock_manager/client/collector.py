"""Garbage collections that release the locks of abandoned generators.

A web framework does not close the generator of a streaming response whose client has disconnected.
The generator stays in a reference cycle, and a quiet process may not collect that for hours. Its
lease would be renewed all that time.
"""

from __future__ import annotations

import gc
import logging
import time

from lock_manager.vendor.nodekit.client.background import start_native_thread

MIN_INTERVAL_S = 1.0
MAX_CPU_SHARE = 0.02

log = logging.getLogger(__name__)


class Collector:
    """A rate limit on the garbage collections of one process."""

    def __init__(self) -> None:
        self._due_s = 0.0

    def collect_if_due(self) -> None:
        """Start a full collection, unless one ran recently or the application has disabled them."""
        now_s = time.monotonic()
        if now_s >= self._due_s and gc.isenabled():
            self._due_s = now_s + MIN_INTERVAL_S
            try:
                # The application's finalizers may block, which must not delay the renewals.
                start_native_thread(self._collect, "lock garbage collection")
            except RuntimeError as error:  # Python 3.12 and later start no threads during shutdown.
                log.debug("cannot collect abandoned generators: %s", error)

    def _collect(self) -> None:
        started_cpu_s = time.thread_time()
        gc.collect()
        pause_s = (time.thread_time() - started_cpu_s) / MAX_CPU_SHARE
        self._due_s = time.monotonic() + max(MIN_INTERVAL_S, pause_s)


collector = Collector()
