"""A randomized simulation of real nodes and the shipped client.

Applications use the cache while the machines and the network fail, and while an operator follows
the procedures in the manual. The simulation checks that:

* Reads, writes, compare-and-sets, increments and deletes are linearizable.
* No acknowledged write is lost, except where docs/guarantees.md allows it.
* Values expire on time, and an evicted value is never served again.
* The cluster becomes healthy again after each step, and a revoked token is rejected.
* The cluster fails over or restarts at a random time scale (see `testkit.sim.liveness`).
* No node halts or logs an error.

The server is unmodified, and runs in virtual time with real log and SQLite files. The seed decides
when each job of a worker thread runs, and how much of the unsynced log survives a power failure.
Each run combines crashes, pauses, partitions, clock steps and disk faults. Readers with near caches
are killed, frozen, suspended and cut off too, also during `clear`, eviction and expiry.

The files `sim/test_node_*.py` and `sim/test_near_cache.py` use the same nodes for single scenarios.
They assert exact bounds, such as the time of a failover.

Replay a seed with `python -m cache_support.node_simulation SEED`, in the tests directory.
"""

import asyncio
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

from cache_support.liveness import CacheLiveness
from cache_support.simulated_disks import Host
from cache_support.simulated_load import Load
from cache_support.simulated_servers import Servers, simulate
from mesi_cache.core.placement import Placement
from testkit.damage import Damage, apply_damage

FAULTS = (
    "kill",
    "kill all",
    "crash in a transaction",
    "crash in a sync",
    "terminate",
    "pause",
    "isolate",
    "cut link",
    "one-way loss",
    "reset",
    "slow disks",
    "hung disk",
    "clock step",
)
PROCEDURES = (
    "cut_power_of_one",
    "cut_power_of_all",
    "add_member",
    "remove_member",
    "replace_member",
    "replace_disk",
    "damage_file",
    "restore_one",
    "restore_all",
    "revoke_token",
)
FAULT_STEPS = 3
FLUSH_S = 0.2
FAST_SYNC_S = 0.0002
STORE_BYTES = 5_000


class NodeSimulation:
    """One run.

    The six seeds from each multiple of six use every mode of durability and every procedure, both
    with and without backups. Everything else is drawn at random.
    """

    def __init__(self, cluster: Servers, seed: int) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.rng = cluster.loop.rng
        self.coverage = cluster.loop.coverage
        self.seed = seed
        self.copies = 1 + seed % 2
        self.durability = ("--fsync=commit", "--fsync=interval", "--write_policy=through")[seed % 3]
        self.procedures = Random(seed // 6).sample(PROCEDURES, len(PROCEDURES))[seed % 6 // 2 :: 3]
        self.may_evict = seed % 5 == 4
        self.load = Load(cluster, may_evict=self.may_evict)
        self._latest_clock_error_s = 0.0  # The furthest that any wall clock has been ahead.

    @property
    def members(self) -> list[Host]:
        return self.cluster.members

    @property
    def has_backups(self) -> bool:
        return self.copies == 2 and len(self.members) >= 3

    @property
    def syncs_every_write(self) -> bool:
        return self.durability != "--fsync=interval"

    # --- Faults ---

    async def inject_faults(self, count: int = 1) -> None:
        """Cause faults that overlap in time, and then repair all of them."""
        for _ in range(count):
            self._begin_fault(self.rng.choice(FAULTS))
            await asyncio.sleep(self.rng.choice((0.02, 0.3, 1.2, 2.5)))
        self.loop.net.heal()
        for host in self.members:
            host.statements_until_crash = host.syncs_until_crash = None
            host.sync_s = FAST_SYNC_S
            host.resume_disk()
            if host.process is not None and host.process.paused:
                host.process.resume()
        await asyncio.sleep(0.001)  # A resumed process receives its signal.
        await self.cluster.stop(*(host for host in self.members if host.stop_event.is_set()))
        self.cluster.start_all()

    def _begin_fault(self, fault: str) -> None:
        rng, net = self.rng, self.loop.net
        host, other = rng.sample(self.members, 2)
        self.coverage.hit(fault)
        match fault:
            case "kill":
                self._crash(host)
            case "kill all":
                for member in self.members:
                    self._crash(member)
            case "crash in a transaction":
                host.statements_until_crash = rng.randrange(12)
            case "crash in a sync":
                host.syncs_until_crash = rng.randrange(4)
            case "terminate":
                host.terminate()
            case "pause" if host.process is not None:
                host.process.pause()
            case "isolate":
                self.cluster.isolate(host)
            case "cut link" | "one-way loss":
                net.blackhole_between(host.name, other.name, one_way=fault == "one-way loss")
            case "reset":
                net.reset(lambda _: rng.random() < 0.5)
            case "slow disks":
                for member in self.members:
                    member.sync_s = rng.choice((FAST_SYNC_S, 0.02, 0.2))
            case "hung disk":
                host.hang_disk()
            case "clock step":
                host.clock_error_s = rng.uniform(-86_400, 86_400)
                self._latest_clock_error_s = max(self._latest_clock_error_s, host.clock_error_s)

    def _crash(self, host: Host) -> None:
        """Kill a node, possibly with a power failure if that cannot lose acknowledged writes."""
        loses_power = self.syncs_every_write and self.rng.random() < 0.5
        self.load.expiry_disruptions += loses_power
        host.kill(loses_power=loses_power)
        if self.rng.random() < 0.3:
            host.start()

    async def _sometimes_inject_fault(self) -> None:
        await asyncio.sleep(self.rng.choice((0, 0.01, 0.1, 0.3)))
        if self.rng.random() < 0.6:
            await self.inject_faults()

    async def cut_power_of_one(self) -> None:
        if not (self.has_backups or self.syncs_every_write):
            await self.cut_power_of_all()
            return
        self.load.expiry_disruptions += not self.has_backups
        self.rng.choice(self.members).kill(loses_power=True)
        await asyncio.sleep(self.rng.choice((0, 2)))
        self.cluster.start_all()

    async def cut_power_of_all(self) -> None:
        """Cut the power. Without a sync for every write, only the last `--flush_ms` may be lost."""

        def cut_power() -> None:
            self.load.expiry_disruptions += 1
            for host in self.members:
                host.kill(loses_power=True)
            self.cluster.start_all()

        if self.syncs_every_write:
            cut_power()
            return
        keys = [f"unsynced{index}" for index in range(6)]
        async with self.load.paused(), self.cluster.client() as cache:
            await cache.set_many(dict.fromkeys(keys, "synced"))
            await asyncio.sleep(FLUSH_S + 0.01)
            await cache.set_many(dict.fromkeys(keys, "unsynced"))
            cut_power()
        await self.cluster.until_healthy()
        async with self.cluster.client() as cache:
            assert self.may_evict or len(await cache.get_many(keys)) == len(keys)

    # --- Procedures ---

    async def add_member(self) -> None:
        self.cluster.join()
        await self._sometimes_inject_fault()

    async def remove_member(self) -> None:
        if len(self.members) < 3:
            await self.add_member()
            return
        host = self.cluster.leaving = self.rng.choice(self.members)
        remaining = [member for member in self.members if member is not host]
        removal = asyncio.ensure_future(self._remove(host, remaining, lost=False))
        await self._sometimes_inject_fault()
        await removal
        self.members.remove(host)
        await self.cluster.stop(host)

    async def _remove(self, host: Host, remaining: list[Host], *, lost: bool) -> None:
        """Repeat the request until the member list shows that `host` has left."""
        url = self.cluster.url(host)

        async def problem() -> object:
            contact = self.rng.choice(remaining)
            status, body = await self.cluster.request(contact, "/members")
            if status != 200 or body["change"] is not None:
                return status, body
            if all(member["url"] != url for member in body["members"]):
                return None
            return await self.cluster.request(contact, "/admin/leave", {"addr": url, "lost": lost})

        await self.cluster.until(problem)

    async def replace_member(self) -> None:
        """Declare a member lost, and add a new one."""
        host = self.rng.choice(self.members)
        async with self._losing_data_of(host):
            host.erase()
            self.members.remove(host)
            await asyncio.sleep(self.rng.choice((0, 2)))
            await self._remove(host, self.members, lost=True)
        await self.add_member()

    async def replace_disk(self) -> None:
        host = self.rng.choice(self.members)
        if not self.cluster.is_initial_member(host):  # It would lose its name with its disk.
            await self.replace_member()
            return
        async with self._losing_data_of(host):
            host.erase()
            await asyncio.sleep(self.rng.choice((0, 2)))
            if not self.has_backups:
                host.accept_data_loss()
            host.start()

    async def damage_file(self) -> None:
        """Kill one member or all, and damage a file that the member can repair."""
        host = self.rng.choice(self.members)
        for member in self.members if self.rng.random() < 0.5 else [host]:
            member.kill()
        patterns = ("memory.db*", "log-*.bin") if self.has_backups else ("*.json", "progress.bin")
        path = self.rng.choice(sorted(host.directory.glob(self.rng.choice(patterns))))
        self.load.expiry_disruptions += path.name == "clock.json"
        apply_damage(path, self.rng.choice(list(Damage)), self.rng)
        self.cluster.start_all()

    async def restore_one(self) -> None:
        """Start a member from a copy of its data directory that predates its latest start."""
        host = self.rng.choice(self.members)
        await self.cluster.stop(host)
        copy = self._copy_directory(host)
        host.start()
        await self.cluster.until_healthy()
        await asyncio.sleep(1)
        await self.cluster.stop(host)
        original = self._copy_directory(host)
        self._set_clocks()
        host.restore(copy)
        host.start()
        if not self.has_backups:  # The node waits for its real directory.
            await asyncio.sleep(2)
            host.restore(original)
            host.start()

    @asynccontextmanager
    async def _losing_data_of(self, host: Host) -> AsyncIterator[None]:
        """Run a block that destroys a member's data. Without backups, that deletes its keys."""
        self._set_clocks()
        if self.has_backups:
            yield
            await self.cluster.until_healthy()
            return
        history = self.load.history
        names = {
            member["url"]: member["name"]
            for member in (await self.cluster.get(host, "/members"))["members"]
        }
        home, name = Placement([*names.values()]).home, names[self.cluster.url(host)]
        async with self.load.paused():  # A retry would be applied twice, since its outcome is lost.
            lost_keys = [key for key in self.load.keys if home(key) == name]
            deletions = [history.invoke("loss", "delete", key) for key in lost_keys]
            self.load.expiry_disruptions += 1
            yield
        await self.cluster.until_healthy()
        for deletion in deletions:
            history.ok(deletion)
        await self.load.read_and_write(lost_keys)

    def _set_clocks(self) -> None:
        """Meet the manual's condition that no clock is behind the time of an earlier start."""
        self._latest_clock_error_s += 10 if self._latest_clock_error_s else 0
        for host in self.members:
            host.clock_error_s = self._latest_clock_error_s

    async def restore_all(self) -> None:
        """Return to copies of all data directories that were taken at the same instant."""
        async with self.load.paused():
            expected = await self.load.read_everywhere()
            if self.rng.random() < 0.5:
                await self.cluster.stop(*self.members)
            copies = [self._copy_directory(host) for host in self.members]
            self.cluster.start_all()
        await self.inject_faults()
        await self.cluster.until_healthy()
        async with self.load.paused():
            await self.load.read_everywhere()
            self.load.expiry_disruptions += 1
            self.load.use_new_keys()
            for host, copy in zip(self.members, copies, strict=True):
                host.restore(copy)
            self.cluster.start_all()
        await self.cluster.until_healthy()
        async with self.cluster.client() as cache:
            restored = await cache.get_many(expected)
        values = {
            key: result["value"] if isinstance(result, dict) else result
            for key, result in expected.items()
            if result is not None and (key in restored or not self.may_evict)
        }
        assert restored == values, f"restored {restored} instead of {values}"

    def _copy_directory(self, host: Host) -> Path:
        copy = self.cluster.root / f"copy of {host.name} at {self.loop.time()}"
        return shutil.copytree(host.directory, copy)

    async def revoke_token(self) -> None:
        for tokens, expected_status in (({"temporary": "read"}, 200), ({}, 401)):
            self.cluster.write_tokens(tokens)
            await asyncio.sleep(1.5)
            for host in self.members:
                status, _ = await self.cluster.request(host, "/status", token="temporary")
                assert status == expected_status, f"{host.name} has not reloaded its tokens"

    async def overfill(self) -> None:
        """Write more than `--store_bytes`, and wait until all nodes are within that limit."""
        async with self.cluster.client(timeout=10) as cache:
            await cache.set_many({f"filler{index}": "x" * 400 for index in range(40)})
        evictions: dict[Host, int] = {}

        async def problem() -> object:
            for host in self.members:
                metrics = await self.cluster.get(host, "/metrics")
                evictions[host] = metrics["store_evictions"]
                if metrics["stored_bytes"] > STORE_BYTES:
                    return f"{host.name} stores {metrics['stored_bytes']} bytes"
            return None

        await self.cluster.until(problem)
        self.coverage.hit("evictions", sum(evictions.values()))

    # --- The run ---

    async def run(self) -> None:
        cluster, rng = self.cluster, self.rng
        self.loop.net.delay_ms = (0.05, rng.choice((1, 1, 10)))
        flags = [f"--copies={self.copies}", self.durability, "--lease_ms=1000"]
        flags += [f"--capacity={rng.choice((2, 100))}"]
        flags += [f"--store_bytes={STORE_BYTES}"] * self.may_evict
        await cluster.start(rng.choice((3, 3, 4)), *flags)
        self.load.start()
        steps = ["faults"] * FAULT_STEPS + self.procedures
        steps += ["overfill"] * 2 * self.may_evict
        for step in rng.sample(steps, len(steps)):
            await asyncio.sleep(rng.uniform(0, 1))
            self.coverage.hit(step)
            if step == "faults":
                await self.inject_faults(rng.choice((1, 1, 2, 3)))
                await self._sometimes_inject_fault()  # This one interrupts the recovery.
            else:
                await getattr(self, step)()
            await self.load.write_until_healthy()
        if not self.may_evict:  # An eviction would reset the counter that this step checks.
            await CacheLiveness(cluster).run_random(self.seed, can_fail_over=self.has_backups)
        await self.load.pause()
        await self.load.read_everywhere()
        await cluster.stop(*self.members)
        self.load.check()


def run_node_simulation(seed: int, root: Path) -> NodeSimulation:
    """Run the simulation in a new directory. A failure's message includes the seed."""

    async def script(cluster: Servers) -> NodeSimulation:
        simulation = NodeSimulation(cluster, seed)
        await simulation.run()
        return simulation

    try:
        simulation = simulate(root, script, seed)
    except Exception as error:
        raise AssertionError(f"node simulation, seed {seed}: {error!r}") from error
    shutil.rmtree(root)
    return simulation


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        print(run_node_simulation(int(sys.argv[1]), Path(directory, "run")).coverage.table())
