"""A simulation of applications that use `LockClient` against real nodes that fail.

Each application is a simulated process with several tasks. Blocking the event loop is modeled by
pausing that process. The client's background thread is a second process, which keeps running.

A "block" is the body of an `async with client.locks(...)` statement. The simulation checks that:

* Conflicting blocks never overlap, and semaphore limits hold. A block stops counting as soon as it
  can detect that its lock was lost.
* Fencing tokens increase.
* No lock is held or awaited at the end.
"""

import asyncio
import pickle
from contextvars import Context
from pathlib import Path
from random import Random
from typing import Any

from lock_manager.client import (
    LeaseLost,
    LockClient,
    LockHandle,
    LockHeld,
    LockTimeout,
    Unavailable,
    session,
)
from lock_support.client_threads import THREADS
from lock_support.simulated_service import SimulatedService, simulate_service
from testkit.checkers import locks as lock_checker
from testkit.history import History, Operation
from testkit.sim.coverage import Coverage
from testkit.sim.virtual_loop import current_process

LOCKS = ("a", "b", "c")
LOCK_TYPES: dict[str, list[dict[str, Any]]] = {
    "a": [{"lock_type": "exclusive"}],
    "b": [{"lock_type": "exclusive"}, {"lock_type": "shared"}],
    "c": [{"lock_type": "semaphore", "limit": 2}],
}


class ClientSimulation:
    """One run of the client simulation."""

    def __init__(self, service: SimulatedService, rng: Random) -> None:
        self.loop = loop = service.loop
        self.rng = rng
        self.service = service
        self.coverage = Coverage()
        self.history = History(clock=lambda: int(loop.time() * 1e6))
        self.stopped = False
        self.attempts = 0
        self.running_blocks: dict[str, tuple[list[Operation], Any]] = {}
        self.sessions: list[session.Session] = []

    # Applications

    async def run_application(self, client: LockClient, always_leased: bool = False) -> None:
        """Run several tasks on one client, which is closed and reopened from time to time."""
        while not self.stopped:
            async with client:
                assert client._session is not None
                self.sessions.append(client._session)
                tasks = [
                    asyncio.create_task(self.run_worker(client, always_leased)) for _ in range(3)
                ]
                if self.rng.random() < 0.5:
                    await asyncio.gather(*tasks)
                    continue
                await asyncio.sleep(self.rng.uniform(0, 4))
                self.coverage.hit("closed while in use")
            await asyncio.gather(*tasks)

    async def run_crashing_application(self) -> None:
        """Repeatedly start an application, pause and resume all its threads, and then kill it."""
        while not self.stopped:
            process = self.loop.process("crashing")
            client = LockClient(self.service.urls, client_id=f"crashing{self.attempts}")
            process.spawn(self.run_application(client, always_leased=True))
            await asyncio.sleep(self.rng.uniform(0.1, 2))
            processes = [process, *THREADS.get(process, ())]
            for member_process in processes:
                member_process.pause()
            await asyncio.sleep(self.rng.uniform(0.1, 3))
            for member_process in processes:
                member_process.resume()
            await asyncio.sleep(self.rng.uniform(0.1, 2))
            for member_process in (process, *THREADS.get(process, ())):
                member_process.kill()
            for holder_id in [
                holder_id
                for holder_id in self.running_blocks
                if holder_id.startswith(client.client_id)
            ]:
                self.record_block_end(holder_id)
            self.coverage.hit("applications killed")

    async def run_worker(self, client: LockClient, always_leased: bool) -> None:
        for _ in range(self.rng.randrange(4, 12)):
            if self.stopped:
                return
            attempt = asyncio.create_task(self.run_attempt(client, always_leased))
            if self.rng.random() < 0.25:
                self.loop.call_later(self.rng.choice((0.001, 0.01, 0.3)), attempt.cancel)
            await asyncio.wait((attempt,))
            if attempt.cancelled():
                self.coverage.hit("cancelled")
            else:
                attempt.result()
            await asyncio.sleep(self.rng.uniform(0, 0.05))

    async def run_attempt(self, client: LockClient, always_leased: bool) -> None:
        """Acquire one or two random locks, run a block, and record the outcome in the history."""
        rng = self.rng
        self.attempts += 1
        holder_id = f"{client.client_id}/{self.attempts}"
        names = rng.sample(LOCKS, 2) if rng.random() < 0.15 else [rng.choice(LOCKS)]
        wait_ms = rng.choice((0, 200, 2_000, 8_000))
        ttl_ms = rng.choice((600, 1_500, 5_000) if always_leased else (None, 600, 1_500, 5_000))
        requests = [{"lock_name": name, **rng.choice(LOCK_TYPES[name])} for name in names]
        operations = [
            self.history.invoke(
                holder_id,
                "acquire",
                request["lock_name"],
                {**request, "type": request["lock_type"], "together": holder_id},
            )
            for request in requests
        ]
        try:
            async with asyncio.timeout(rng.choice((None, None, 0.05, 1.0))):
                async with client.locks(requests, wait_ms=wait_ms, ttl_ms=ttl_ms) as held:
                    for operation in operations:
                        self.history.ok(operation, held.fencing_token)
                    self.running_blocks[holder_id] = (operations, held._lease)
                    try:
                        await self.run_block(client, held)
                    finally:
                        self.record_block_end(holder_id)
            self.coverage.hit("blocks")
        except (LockHeld, LockTimeout, LeaseLost, Unavailable) as error:
            # DeadlockDetected is not expected, because a task holds no lock while it waits.
            self.coverage.hit(type(error).__name__)
        except TimeoutError:
            self.coverage.hit("application timeouts")
        except RuntimeError as error:
            if "LockClient" not in str(error):
                raise
            self.coverage.hit("interrupted by close")
        for operation in operations:
            if operation.completed_us is None:
                self.history.fail(operation)

    def record_block_end(self, holder_id: str) -> None:
        """Record the end of a block.

        Its hold ends now, or earlier if a loss was detectable earlier.
        """
        operations, lease = self.running_blocks.pop(holder_id)
        ended_us = min(lease.lost_s, lease.expires_s, 1e9) * 1e6
        for operation in operations:
            duration_us = ended_us - operation.invoked_us
            operation.argument["ttl_ms"] = max(0.0, duration_us / 1e3)
            self.history.invoke(holder_id, "release", operation.key)

    async def run_block(self, client: LockClient, held: LockHandle) -> None:
        """Spend some time in a block. Occasionally block the event loop or outlast the lease."""
        rng = self.rng
        roll = rng.random()
        if roll < 0.1:
            self.coverage.hit("blocked loops")
            application = current_process()
            assert application is not None
            application.pause()
            self.loop.call_later(rng.uniform(0, 4), application.resume, context=Context())
            await asyncio.sleep(0)
        elif roll < 0.2:
            await asyncio.sleep(rng.uniform(0, 5))
        else:
            await asyncio.sleep(rng.uniform(0, 0.2))

    # Faults

    async def inject_faults(self) -> None:
        net, rng = self.loop.net, self.rng
        while not self.stopped:
            await asyncio.sleep(rng.uniform(0.1, 1.5))
            machine = rng.choice(self.service.machines)
            match rng.randrange(7):
                case 0 if machine.process is not None:
                    machine.process.pause()
                    self.loop.call_later(rng.uniform(0.1, 3), machine.process.resume)
                case 1:
                    machine.kill()
                    await asyncio.sleep(rng.uniform(0.1, 2))
                    machine.start()
                case 2:
                    net.reset()
                case 3:
                    for address in self.service.addresses(machine):
                        net.blackholed.add(address)
                        self.loop.call_later(rng.uniform(0.1, 3), net.end_blackhole, address)
                case 4:
                    net.reset_probability = rng.choice((0, 0, 0.05))
                case 5:
                    net.idle_limit_s = rng.choice((None, 1.5, 2.5))
                case 6 if self.service.leader is not None:
                    name = rng.choice(LOCKS)
                    self.history.invoke("operator", "force_release", name)
                    self.service.force_release(name)
                    self.coverage.hit("forced releases")

    async def run(self) -> None:
        original_client = LockClient(self.service.urls[:2], timeout=3)
        # A copy, like the one in a forked process, must act as a separate client.
        copied_client = pickle.loads(pickle.dumps(original_client))  # noqa: S301 - the data is trusted
        applications = [
            self.loop.process(f"program{number}").spawn(self.run_application(client))
            for number, client in enumerate(
                (original_client, copied_client, LockClient(self.service.urls[2:]))
            )
        ]
        crashing_task = self.loop.create_task(self.run_crashing_application())
        fault_task = self.loop.create_task(self.inject_faults())
        await asyncio.sleep(10)
        self.stopped = True
        await fault_task
        net = self.loop.net
        net.reset_probability, net.idle_limit_s = 0.0, None
        await asyncio.sleep(5)  # Let paused and unreachable processes recover.
        async with asyncio.timeout(60):
            await asyncio.gather(*applications, crashing_task)
        await asyncio.sleep(15)
        self.coverage.hit("elections", self.service.term - 1)
        lock_checker.check(self.history).require()
        remaining = {name: self.service.holders(name) for name in self.service.state.table.locks}
        # A client that is closed while no node responds abandons its locks. Abandoned locks without
        # a lease may stay held.
        abandoned = {
            (name, claim.client_id)
            for client_session in self.sessions
            for claim in client_session.unsettled
            if claim.is_released and claim.spec.options.ttl_ms is None
            for name in claim.spec.names
        }
        for name, holders in list(remaining.items()):
            if holders and all((name, holder) in abandoned for holder in holders):
                assert not self.service.waiters(name)
                del remaining[name]
        assert not remaining, f"locks are still held or awaited: {remaining}"


def run_client_simulation(seed: int, root: Path) -> Coverage:
    """Run the simulation and return its coverage. A failure's message includes the seed."""
    rng = Random(seed)

    async def script(service: SimulatedService) -> Coverage:
        simulation = ClientSimulation(service, rng)
        await simulation.run()
        return simulation.coverage

    try:
        return simulate_service(root, rng, script)
    except Exception as error:
        raise AssertionError(f"client simulation, seed {seed}: {error!r}") from error
