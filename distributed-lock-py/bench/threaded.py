"""Closed-loop load for blocking clients, with one thread per client."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from itertools import chain


def closed_loop(
    operations: Sequence[Callable[[], object]], seconds: float
) -> tuple[list[float], float]:
    """Repeat each operation in its own thread, and return the latencies and the elapsed time.

    The first error ends the run and is raised.
    """
    latencies_s: list[list[float]] = [[] for _ in operations]
    errors: list[Exception] = []
    run_start = time.perf_counter()
    deadline = run_start + seconds

    def repeat(operation: Callable[[], object], thread_latencies: list[float]) -> None:
        try:
            while (start := time.perf_counter()) < deadline and not errors:
                operation()
                thread_latencies.append(time.perf_counter() - start)
        except Exception as error:  # noqa: BLE001 - raised again in the calling thread
            errors.append(error)

    threads = [
        threading.Thread(target=repeat, args=(operation, thread_latencies))
        for operation, thread_latencies in zip(operations, latencies_s, strict=True)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
    elapsed_s = time.perf_counter() - run_start
    return list(chain.from_iterable(latencies_s)), elapsed_s
