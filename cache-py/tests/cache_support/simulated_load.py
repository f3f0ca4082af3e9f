"""Applications that use the shipped client in a simulation, and the checks of their results."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Hashable
from contextlib import asynccontextmanager, suppress
from itertools import count
from typing import Any

from cache_support.simulated_servers import WAIT_LIMIT_S, Servers
from mesi_cache import CacheClient, CacheUnavailable, VersionMismatch
from testkit.checkers.linearizable import Register, VersionedRegister, check
from testkit.checkers.models import ILLEGAL
from testkit.history import History, Operation
from testkit.sim.liveness import pace_client
from testkit.sim.virtual_loop import Process

APPLICATIONS = 3
CALLS_PER_CLIENT = 40
EXPIRY_TOLERANCE_S = 0.1
READER_FAULTS = ("reader killed", "reader frozen", "reader suspended", "reader cut off")


class EvictableRegister(VersionedRegister):
    """A versioned register whose value may be deleted at any time."""

    def step(self, state: Any, operation: Operation) -> Hashable:
        next_state = super().step(state, operation)
        may_create = operation.kind == "cas" and not operation.argument["expected_version"]
        if next_state is ILLEGAL or (may_create and operation.status == "unknown"):
            return super().step((None, 0, state[2]), operation)
        return next_state


class Load:
    """The applications of one run.

    Registers get reads, writes, compare-and-sets and deletes. Counters get reads and increments.
    The busy keys provoke races. The others are written so rarely that a lost write is not hidden by
    the next one. Half of the clients have a near cache, and so does a reader that keeps failing.

    Attributes:
        expiry_disruptions: Counts the events after which a value may expire at another time.
    """

    def __init__(self, cluster: Servers, *, may_evict: bool) -> None:
        self._cluster = cluster
        self._loop = cluster.loop
        self._rng = cluster.loop.rng
        self._coverage = cluster.loop.coverage
        self._may_evict = may_evict
        self.history = History(clock=lambda: int(self._loop.time() * 1e6))
        self.expiry_disruptions = 0
        self._numbers = count(1)
        self._may_call = asyncio.Event()
        self._calls_in_flight = 0
        self._paused_s = 0.0  # When the latest pause began.
        self.use_new_keys()

    def use_new_keys(self) -> None:
        """Continue with keys that have no history."""
        prefix = next(self._numbers)
        self.keys = [f"{prefix}:register{index}" for index in range(12)]
        self._busy_keys = self.keys[:3]
        if not self._may_evict:  # An increment with an unknown outcome could not be checked.
            self.keys += [f"{prefix}:counter{index}" for index in range(3)]
            self._busy_keys.append(self.keys[-1])

    def start(self) -> None:
        """Start the applications. An exception in one of them ends the run."""
        self._may_call.set()
        applications = [self._run_application(f"app{index}") for index in range(APPLICATIONS)]
        for application in (*applications, self._check_expiry(), self._run_failing_readers()):
            task = self._loop.process("application").spawn(application)
            task.add_done_callback(lambda task: task.result())

    async def pause(self) -> None:
        """Let the calls in flight finish, and start no further ones."""
        self._may_call.clear()
        self._paused_s = self._loop.time()
        async with asyncio.timeout(WAIT_LIMIT_S):
            while self._calls_in_flight:  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(0.01)

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Make no calls during the block."""
        await self.pause()
        yield
        self._may_call.set()

    async def _run_application(self, name: str) -> None:
        rng, versions = self._rng, dict[str, int]()
        while True:
            members = self._cluster.members
            # A client that does not route to the homes makes its node cache other nodes' keys.
            hosts = rng.choice(((), rng.sample(members, len(members)), [rng.choice(members)]))
            options = {"timeout": rng.choice((1, 5, 10)), "capacity": rng.choice((0, 0, 2, 100))}
            async with self._cluster.client(hosts, **options) as cache:
                for _ in range(CALLS_PER_CLIENT):
                    while not self._may_call.is_set():
                        await self._may_call.wait()
                    self._calls_in_flight += 1
                    await self._call(cache, name, versions)
                    self._calls_in_flight -= 1
                    await asyncio.sleep(rng.choice((0, 0, 0.002, 0.05, 0.4)))
                    await pace_client(self._loop, len(members))

    async def _run_failing_readers(self) -> None:
        """Read busy and rare keys through one near cache after another, and make each fail."""
        rng = self._rng
        while True:
            process = self._loop.process(f"reader{next(self._numbers)}")
            cache = self._cluster.client(capacity=100, timeout=0.3)
            for index in (0, 2, 5, -1):
                task = process.spawn(self._keep_reading(cache, process, index))
                task.add_done_callback(lambda task: task.result())
            await asyncio.sleep(rng.uniform(1, 5))
            self._coverage.hit(fault := rng.choice(READER_FAULTS))
            if fault == "reader cut off":
                for host in self._cluster.members:
                    self._loop.net.blackhole_between(process.name, host.name)
            elif fault != "reader killed":
                process.pause()
                await asyncio.sleep(rng.choice((0.3, 0.7, 1.5)))
                process.resume()
                if fault == "reader suspended":  # The program resumes before any of its timers.
                    for key in self._busy_keys:
                        await self._read_near(cache, process.name, key)
            await asyncio.sleep(1)
            process.kill()
            await pace_client(self._loop, len(self._cluster.members))

    async def _keep_reading(self, cache: CacheClient, process: Process, index: int) -> None:
        while True:
            await self._read_near(cache, f"{process.name}.{index}", self.keys[index])
            await asyncio.sleep(self._rng.uniform(0, 0.3))

    async def _read_near(self, cache: CacheClient, name: str, key: str) -> None:
        """Record a read, unless it overlaps a procedure that is allowed to lose data."""
        if not self._may_call.is_set():
            return
        operation, started_s = self.history.invoke(name, "read", key), self._loop.time()
        try:
            result = await _read(cache, key)
        except CacheUnavailable as error:
            self.history.fail(operation, info=error)
            return
        if started_s > self._paused_s:
            self.history.ok(operation, result)
            self._coverage.hit("near hits", self._loop.time() == started_s)
        else:
            self.history.fail(operation)

    async def _call(self, cache: CacheClient, name: str, versions: dict[str, int]) -> None:
        rng, number = self._rng, next(self._numbers)
        key = rng.choice(self._busy_keys if rng.random() < 0.7 else self.keys)
        options = {"idempotency_key": f"call{number}"} if rng.random() < 0.2 else {}
        kinds = ("incr",) if "counter" in key else ("write", "write", "cas", "cas", "delete")
        argument: Any = None
        call: Awaitable[Any]
        match kind := "read" if rng.random() < 0.5 else rng.choice(kinds):
            case "read":
                call = _read(cache, key)
            case "incr":
                argument, call = 1, cache.incr(key, **options)
            case "write":
                argument, call = number, cache.set(key, number, **options)
            case "cas":
                argument = {"expected_version": versions.get(key, 0), "value": number}
                call = cache.cas(key, versions.get(key, 0), number, **options)
            case _ if key.endswith("register2"):  # No other key has this prefix.
                self._coverage.hit("clear")
                call = _clear(cache, key)
            case _:
                call = cache.delete(key, **options)
        operation = self.history.invoke(name, kind, key, argument)
        try:
            self.history.ok(operation, await call)
        except VersionMismatch as error:
            self.history.ok(operation, False)
            versions[key] = error.version
            self._coverage.hit("mismatches")
        except CacheUnavailable as error:
            has_no_effect = error.definite or kind == "read"
            (self.history.fail if has_no_effect else self.history.unknown)(operation, info=error)
            self._coverage.hit("definite failures" if has_no_effect else "unknown outcomes")
        else:
            self._coverage.hit(kind)

    async def _check_expiry(self) -> None:
        """Write values with a TTL, and check that each expires neither early nor late."""
        while True:
            await asyncio.sleep(0.5)
            await self._may_call.wait()
            with suppress(CacheUnavailable):
                hosts = self._rng.choice(((), [self._rng.choice(self._cluster.members)]))
                async with self._cluster.client(hosts, capacity=0 if hosts else 1) as cache:
                    await self._watch_expiry(cache, self._rng.choice((0.5, 4)))

    async def _watch_expiry(self, cache: CacheClient, ttl_s: float) -> None:
        key, now_s = f"brief{next(self._numbers)}", self._loop.time
        disruptions, earliest_s = self.expiry_disruptions, now_s() + ttl_s - EXPIRY_TOLERANCE_S
        await cache.set(key, 1, ttl=ttl_s)
        latest_s = now_s() + ttl_s + EXPIRY_TOLERANCE_S
        while True:
            await asyncio.sleep(self._rng.uniform(0, ttl_s / 2))
            started_s = now_s()
            value = await cache.get(key)
            if disruptions != self.expiry_disruptions:
                return
            if value is None:
                assert self._may_evict or now_s() >= earliest_s, f"{key} has expired early"
                self._coverage.hit("expiries")
                return
            assert started_s <= latest_s, f"{key} is served {started_s - latest_s} s too long"

    async def write_until_healthy(self) -> None:
        """Write new keys rapidly while the cluster recovers, and require that none is lost.

        Keys are copied within a few milliseconds, which the applications' writes would rarely meet.
        """
        recovery = asyncio.ensure_future(self._cluster.until_healthy())
        acknowledged: dict[str, int] = {}
        async with self._cluster.client(timeout=10) as cache:
            while not (recovery.done() or self._may_evict):
                number = next(self._numbers)
                values = {f"once{number}:{index}": number for index in range(4)}
                with suppress(CacheUnavailable):
                    await cache.set_many(values)
                    acknowledged |= values
                await asyncio.sleep(self._rng.uniform(0, 0.02))
            await recovery
            lost = acknowledged.items() - (await cache.get_many(acknowledged)).items()
        assert not lost, f"acknowledged writes are lost: {sorted(lost)}"
        self._coverage.hit("writes during a recovery", len(acknowledged))

    async def read_and_write(self, keys: list[str]) -> None:
        """Read and then write each register among `keys`, to reveal old values and versions."""
        async with self._cluster.client(timeout=10) as cache:
            for key in [key for key in keys if "register" in key]:
                read = self.history.invoke("operator", "read", key)
                self.history.ok(read, await _read(cache, key))
                write = self.history.invoke("operator", "write", key, next(self._numbers))
                self.history.ok(write, await cache.set(key, write.argument))

    async def read_everywhere(self) -> dict[str, Any]:
        """Read all keys through each member, which must succeed. Return the last results."""
        results = {}
        for host in self._cluster.members:
            async with self._cluster.client([host], timeout=10) as cache:
                for key in self.keys:
                    operation = self.history.invoke("operator", "read", key)
                    results[key] = await _read(cache, key)
                    self.history.ok(operation, results[key])
        return results

    def check(self) -> None:
        """Require that the history is linearizable."""
        registers = [each for each in self.history if "register" in each.key]
        check(registers, EvictableRegister() if self._may_evict else VersionedRegister()).require()
        check([each for each in self.history if "counter" in each.key], Register()).require()


async def _clear(cache: CacheClient, key: str) -> None:
    await cache.clear(key)


async def _read(cache: CacheClient, key: str) -> Any:
    entry = await cache.entry(key)
    if entry is None:
        return None
    return entry.value if "counter" in key else {"value": entry.value, "version": entry.version}
