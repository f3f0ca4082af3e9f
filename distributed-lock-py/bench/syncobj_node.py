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

STEP_S = 5.0


def main() -> None:
    """Start the node and execute commands until stdin is closed."""
    own, others, directory = sys.argv[1], sys.argv[2].split(","), sys.argv[3]
    library: Any = import_module("pysyncobj")
    batteries: Any = import_module("pysyncobj.batteries")
    manager = batteries.ReplLockManager(autoUnlockTime=60, selfID=own)
    settings = library.SyncObjConf(
        journalFile=f"{directory}/journal",
        fullDumpFile=f"{directory}/dump",
        logCompactionMinEntries=10**9,
        logCompactionMinTime=10**9,
        # By default, PySyncObj polls its sockets and sends only every 50 ms.
        autoTickPeriod=0.001,
        appendEntriesPeriod=0.002,
    )
    node = library.SyncObj(own, others, consumers=[manager], conf=settings)
    for line in sys.stdin:
        command = json.loads(line)
        match command["do"]:
            case "status":
                leads = str(node._getLeader()) == own
                answer: Any = {"ready": bool(node.isReady()), "leads": leads}
            case "load":
                works = _works(manager, own, command["clients"], command["lock"])
                answer = threaded.closed_loop(works, command["seconds"])
            case _:
                answer = _stream(manager, own, command["seconds"])
        print(json.dumps(answer), flush=True)


def _works(manager: Any, own: str, clients: int, lock: str) -> list[Callable[[], None]]:
    shared = manager._consumer()  # Bypass tryAcquire, which uses the node's ID as the client ID.

    def work_of(number: int) -> Callable[[], None]:
        name, client = lock or f"own-{own}-{number}", f"{own}-{number}"

        def pair() -> None:
            deadline = time.monotonic() + STEP_S
            # PySyncObj has no wait queue, so clients poll for a held lock.
            while not shared.acquire(name, client, time.time(), sync=True, timeout=STEP_S):
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{name} was not acquired")
            shared.release(name, client, sync=True, timeout=STEP_S)

        return pair

    return [work_of(number) for number in range(clients)]


def _stream(manager: Any, own: str, seconds: float) -> list[float]:
    """Run four clients that retry on errors, and return the completion time of each pair."""
    done: list[float] = []
    until = time.perf_counter() + seconds

    def work_of(number: int) -> Callable[[], None]:
        def pair() -> None:
            name = f"f-{own}-{number}"
            try:
                if manager.tryAcquire(name, sync=True, timeout=0.5):
                    manager.release(name, sync=True, timeout=0.5)
                    done.append(time.perf_counter())
            except import_module("pysyncobj").SyncObjException:
                time.sleep(min(0.01, max(0.0, until - time.perf_counter())))

        return pair

    threaded.closed_loop([work_of(number) for number in range(4)], seconds)
    return done


if __name__ == "__main__":
    main()
