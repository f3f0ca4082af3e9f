"""Helpers for the scenarios in which disks fail under real nodes in virtual time."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import wraps
from itertools import count
from random import Random
from typing import Any

from lock_manager.client import LockClient
from lock_support.simulated_service import SimulatedService, simulate_service
from testkit.sim.machines import Machine

STORE_FILES = ("raft.sqlite3", "raft.sqlite3-wal", "commits", "identity.json")
DAMAGE_ERROR = "The store was moved"
"""A text in the error that a node logs when it sets its store aside at startup."""


def simulated(*, size: int = 3, flags: tuple[str, ...] = ()) -> Callable[..., Any]:
    """Run an async test in virtual time, and pass it a running cluster as `service`."""

    def decorate(test):
        @wraps(test)
        def run(tmp_path, **arguments):
            def script(service):
                return test(service, **arguments)

            simulate_service(tmp_path, Random(1), script, size=size, flags=flags)

        first, *others = inspect.signature(test).parameters.values()
        run.__signature__ = inspect.Signature([first.replace(name="tmp_path"), *others])
        del run.__wrapped__
        return run

    return decorate


def followers(service: SimulatedService) -> list[Machine]:
    return [machine for machine in service.machines if machine is not service.leader]


async def time_until(
    service: SimulatedService, condition: Callable[[], object], limit_s: float = 60
) -> float:
    """Wait until the condition holds, and return the virtual time that has passed."""
    start_s = service.loop.time()
    async with asyncio.timeout(limit_s):
        while not condition():  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.005)
    return service.loop.time() - start_s


async def until_all_vote(service: SimulatedService) -> None:
    """Wait until every node is running, ready and a voter with its current store."""

    def is_voting(machine: Machine) -> bool:
        node = service.cluster.nodes[machine]
        is_current = service.cluster.processes[machine] is machine.process
        return (
            is_current and not node.hello.is_catching_up and node.monitor.not_ready_reason() is None
        )

    await time_until(service, lambda: all(map(is_voting, service.machines)))


async def readiness(service: SimulatedService, machine: Machine) -> tuple[int, str]:
    """Return the status of `/readyz`, and its reason together with its warnings."""
    status, body = await service.cluster.request(machine, "/readyz")
    return status, " ".join([body.get("reason", ""), *body.get("warnings", [])])


class Ledger:
    """A record of the grants and releases that the cluster has confirmed."""

    def __init__(self, service: SimulatedService) -> None:
        self._cluster = service.cluster
        self._numbers = count()
        self._last_token = 0
        self.tokens: dict[str, int] = {}  # By lock name.

    async def acquire(self, lock_count: int, **fields: Any) -> None:
        for _ in range(lock_count):
            name = f"lock-{next(self._numbers)}"
            body = {"lock_name": name, "client_id": "ledger", "request_id": name, **fields}
            token = (await self._cluster.call("/acquire", body))["fencing_token"]
            assert token > self._last_token, "a fencing token was issued again"
            self._last_token = self.tokens[name] = token

    async def release(self, name: str) -> None:
        body = {"lock_name": name, "client_id": "ledger", "request_id": f"release {name}"}
        await self._cluster.call("/release", body)
        del self.tokens[name]

    async def check(self) -> None:
        """Check that exactly the confirmed locks are held, and that the cluster accepts more."""
        locks = (await self._cluster.call("/locks"))["locks"]
        assert {
            lock["lock_name"]: lock["holders"][0]["fencing_token"]
            for lock in locks
            if lock["lock_name"].startswith("lock-")
        } == self.tokens
        await self.acquire(1)


@asynccontextmanager
async def client_waits(service: SimulatedService) -> AsyncIterator[list[float]]:
    """Run the shipped client during the block, and collect the duration of each of its calls."""
    waits_s: list[float] = []
    is_running = True

    async def use_locks() -> None:
        async with LockClient(service.urls, client_id="application", timeout=120) as client:
            while is_running:
                start_s = service.loop.time()
                async with client.lock("application", ttl_ms=None, wait_ms=60_000):
                    waits_s.append(service.loop.time() - start_s)
                    start_s = service.loop.time()
                waits_s.append(service.loop.time() - start_s)
                await asyncio.sleep(0.15)

    task = service.loop.process("application").spawn(use_locks())
    await asyncio.sleep(0.3)
    yield waits_s
    is_running = False
    await task
