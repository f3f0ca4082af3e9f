"""The clients of the simulation of real nodes, and the checks of what they have observed."""

import asyncio
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any

from secure_store import Conflict, NotFound, SecureClient, Unavailable
from store_support.simulated_host import Host
from store_support.simulated_pair import FROM_PRIMARY, SimulatedPair
from testkit.checkers import linearizable
from testkit.history import History, Operation
from testkit.sim.coverage import Coverage
from testkit.sim.liveness import pace_client

KEYS = ("w", "x", "y", "z")
CLIENT_TIMEOUTS_S = (0.3, 12.0)


class Workload:
    """Applications that use the pair until `stop` is called.

    Attributes:
        processes: The simulated processes of the applications.
        ledger: The keys that were each written once, and whose write was acknowledged.
        are_reads_current: False while reads at a primary may be stale. Without a witness, a primary
            that was replaced while it was down serves reads until it has reached the other node.
    """

    def __init__(self, pair: SimulatedPair, rng: Random, coverage: Coverage) -> None:
        self.processes = [pair.loop.process(f"client{number}") for number in range(3)]
        self.history = History(clock=lambda: int(pair.loop.time() * 1e6))
        self.ledger: list[str] = []
        self.are_reads_current = True
        self._pair = pair
        self._rng = rng
        self._coverage = coverage
        self._is_stopping = False
        self._is_busy = asyncio.Event()  # While it is set, the applications do not pause.
        self._tasks: list[asyncio.Task[None]] = []
        self._primaries: dict[int, Host] = {}  # The node that has served reads in each epoch.

    def start(self) -> None:
        """Start the applications. The failure of one ends the run."""
        first, second, third = self.processes
        self._tasks = [
            first.spawn(self._use_registers(first.name, CLIENT_TIMEOUTS_S[0])),
            second.spawn(self._use_registers(second.name, CLIENT_TIMEOUTS_S[1])),
            third.spawn(self._fill_ledger()),
            *(asyncio.create_task(self._probe(node)) for node in self._pair.nodes),
        ]
        for task in self._tasks:
            task.add_done_callback(lambda task: task.result())

    async def stop(self) -> None:
        """Let the operations in flight finish."""
        self._is_stopping = True
        await asyncio.gather(*self._tasks)

    async def burst(self, duration_s: float) -> None:
        """Let the applications run without pauses, so that a fault hits requests in flight."""
        self._is_busy.set()
        await asyncio.sleep(duration_s)
        self._is_busy.clear()

    async def _think(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._rng.choice((0, 0.05, 0.3, 0.8))):
                await self._is_busy.wait()

    # The shipped client

    async def _use_registers(self, name: str, timeout_s: float) -> None:
        rng, versions = self._rng, dict.fromkeys(KEYS, 0)
        async with self._pair.client(timeout=timeout_s, read_from="primary") as store:
            for number in count():
                if self._is_stopping:
                    return
                key, kind = (
                    rng.choice(KEYS),
                    rng.choice(("read", "write", "write", "cas", "delete")),
                )
                argument: Any = None if kind in ("read", "delete") else f"{name}-{number}"
                if kind == "cas":
                    argument = {"expected_version": versions[key], "value": argument}
                operation = self.history.invoke(name, kind, key, argument)
                await self._attempt(store, operation)
                if operation.status == "ok" and kind != "read":
                    versions[key] = operation.result or 0
                await pace_client(self._pair.loop, len(self._pair.hosts))
                await self._think()

    async def _attempt(self, store: SecureClient, operation: Operation) -> None:
        """Run an operation, sometimes with a short timeout, and record its outcome."""
        try:
            async with asyncio.timeout(self._rng.choice((None,) * 6 + (0.002, 1.0))):
                result = await self._perform(store, operation)
        except TimeoutError:
            self._coverage.hit("canceled calls")
            self.history.unknown(operation)
        except Unavailable as error:
            self._coverage.hit("definite failures" if error.definite else "unknown outcomes")
            (self.history.fail if error.definite else self.history.unknown)(operation)
        else:
            self._complete(operation, result)

    async def _perform(self, store: SecureClient, operation: Operation) -> object:
        key, argument = operation.key, operation.argument
        try:
            match operation.kind:
                case "read":
                    entry = await store.get(key)
                    return {"value": entry.value, "version": entry.version}
                case "write":
                    return (await store.set(key, argument)).version
                case "cas":
                    return (await store.set(key, **argument)).version
                case _:
                    await store.delete(key)
                    return None
        except (Conflict, NotFound) as error:
            if not error.definite:
                raise Unavailable(str(error), definite=False) from error
            self._coverage.hit(type(error).__name__)
            return False if isinstance(error, Conflict) else None

    def _complete(self, operation: Operation, result: object) -> None:
        if operation.kind != "read" or self.are_reads_current:
            self.history.ok(operation, result)
        else:
            self.history.fail(operation)

    async def _fill_ledger(self) -> None:
        async with self._pair.client(timeout=CLIENT_TIMEOUTS_S[1]) as store:
            for number in count():
                if self._is_stopping:
                    return
                try:
                    written = await store.set(key := f"ledger/{number}", number)
                except Unavailable:
                    continue
                self.ledger.append(key)
                self._coverage.hit("degraded writes" if written.degraded else "replicated writes")
                await self._think()

    # A client that keeps using one node, because it has missed every failover

    async def _probe(self, node: Host) -> None:
        """Read at one node, and check that a node never serves after a later primary has."""
        while not self._is_stopping:
            await asyncio.sleep(self._rng.uniform(0, 0.5))
            newest_epoch = max(self._primaries, default=0)
            before = await self._pair.status(node)
            if before.get("role") != "primary" or not await self.read(node, self._rng.choice(KEYS)):
                continue
            epoch = before["epoch"]
            if self.are_reads_current and (await self._pair.status(node)).get("epoch") == epoch:
                assert self._primaries.setdefault(epoch, node) is node, f"two primaries in {epoch}"
                assert epoch >= newest_epoch, f"{node} serves after its epoch {epoch} has ended"

    async def read(self, node: Host, key: str) -> bool:
        """Add a read at one node to the history. Return whether it has served as the primary."""
        operation = self.history.invoke(f"reader-{node}", "read", key)
        reply = await self._pair.get(node, f"/get?key={key}", FROM_PRIMARY)
        if reply.status == 200:
            version = int(reply.headers["ETag"].strip('"'))
            self._complete(operation, {"value": reply.json["value"], "version": version})
        elif reply.status == 404:
            self._complete(operation, None)
        else:
            assert reply.status in (0, 421, 503), reply
            self.history.fail(operation)
        return reply.status in (200, 404)

    # Checks after the run

    async def check(self, primary: Host) -> None:
        """Check that the history is linearizable, and that both nodes have all writes."""
        pair = self._pair
        for key in KEYS:
            assert await self.read(primary, key)
            first, second = [await pair.get(node, f"/get?key={key}") for node in pair.nodes]
            assert first.json.get("value") == second.json.get("value"), f"the nodes differ in {key}"
        linearizable.check(self.history, linearizable.VersionedRegister()).require()
        for node in pair.nodes:
            await self.check_ledger(node)

    async def check_ledger(self, node: Host) -> None:
        """Check that a node has every acknowledged key of the ledger."""
        async with self._pair.client([self._pair.url(node)], read_from="any") as store:
            stored = {key async for key in store.list("ledger/")}
        lost = [key for key in self.ledger if key not in stored]
        assert not lost, f"{node} lacks acknowledged writes: {lost}"
