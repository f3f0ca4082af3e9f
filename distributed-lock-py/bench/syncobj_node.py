"""A PySyncObj node with a lock manager, controlled through stdin and stdout.

PySyncObj has no network API for clients, so the clients are threads in this process. This saves the
cost of HTTP, an advantage that the result table mentions.

The arguments are this node's address, the other nodes' addresses and the data directory.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any

import threaded

TIMEOUT_S = 5.0


def main() -> None:
    """Start the node and execute commands until stdin is closed."""
    address, others, directory = sys.argv[1], sys.argv[2].split(","), sys.argv[3]
    pysyncobj: Any = import_module("pysyncobj")
    batteries: Any = import_module("pysyncobj.batteries")
    manager = batteries.ReplLockManager(autoUnlockTime=60, selfID=address)
    settings = pysyncobj.SyncObjConf(
        journalFile=f"{directory}/journal",
        fullDumpFile=f"{directory}/dump",
        logCompactionMinEntries=10**9,
        logCompactionMinTime=10**9,
        # By default, PySyncObj polls its sockets and sends only every 50 ms.
        autoTickPeriod=0.001,
        appendEntriesPeriod=0.002,
    )
    node = pysyncobj.SyncObj(address, others, consumers=[manager], conf=settings)
    for line in sys.stdin:
        command = json.loads(line)
        match command["action"]:
            case "status":
                is_leader = str(node._getLeader()) == address
                result: Any = {"ready": bool(node.isReady()), "is_leader": is_leader}
            case "load":
                operations = _make_operations(manager, address, command["clients"], command["lock"])
                result = threaded.closed_loop(operations, command["seconds"])
            case _:
                result = _run_clients_with_retries(manager, address, command["seconds"])
        print(json.dumps(result), flush=True)


def _make_operations(
    manager: Any, address: str, clients: int, lock: str
) -> list[Callable[[], None]]:
    consumer = manager._consumer()  # Bypass tryAcquire, which uses the node's ID as the client ID.

    def make_operation(number: int) -> Callable[[], None]:
        name, client = lock or f"own-{address}-{number}", f"{address}-{number}"

        def acquire_and_release() -> None:
            deadline = time.monotonic() + TIMEOUT_S
            # PySyncObj has no wait queue, so clients poll for a held lock.
            while not consumer.acquire(name, client, time.time(), sync=True, timeout=TIMEOUT_S):
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{name} was not acquired")
            consumer.release(name, client, sync=True, timeout=TIMEOUT_S)

        return acquire_and_release

    return [make_operation(number) for number in range(clients)]


def _run_clients_with_retries(manager: Any, address: str, seconds: float) -> list[float]:
    """Run four clients that retry on errors, and return the completion time of each pair."""
    completed_at: list[float] = []
    deadline = time.perf_counter() + seconds

    def make_operation(number: int) -> Callable[[], None]:
        def acquire_and_release() -> None:
            name = f"f-{address}-{number}"
            try:
                if manager.tryAcquire(name, sync=True, timeout=0.5):
                    manager.release(name, sync=True, timeout=0.5)
                    completed_at.append(time.perf_counter())
            except import_module("pysyncobj").SyncObjException:
                time.sleep(min(0.01, max(0.0, deadline - time.perf_counter())))

        return acquire_and_release

    threaded.closed_loop([make_operation(number) for number in range(4)], seconds)
    return completed_at


if __name__ == "__main__":
    main()
