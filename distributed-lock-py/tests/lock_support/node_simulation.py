"""A randomized simulation of real nodes and the shipped client.

Applications take locks while the machines and the network fail, and while an operator follows the
procedures in the manual. The simulation checks that:

* Conflicting holds never overlap, and fencing tokens increase, also across a restore.
* A lease lasts for its whole duration, and then expires.
* No grant cuts a minimum hold time short, and no watch returns stale holders.
* A read shows every grant and every release that was confirmed before it.
* Observers end with the final state, and the nodes end with equal states.
* The cluster fails over or restarts at a random time scale (see `testkit.sim.liveness`).
* The state machine's invariants hold, no node halts or logs an error, and a revoked token is
  rejected.

Every run includes each kind of fault, a disk replacement, a damaged file, membership changes, a
token reload and a restore. The scenarios with time limits in `sim/test_node_cases.py` and the tests
of the client use the same servers.
"""

import asyncio
from contextlib import aclosing
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from unittest import mock

from lock_manager.client import Holder, LockClient, LockHeld, LockTimeout
from lock_manager.core.locks import machine as lock_machine
from lock_support import lock_invariants
from lock_support.disk_faults import DAMAGE_ERROR, STORE_FILES
from lock_support.http_clients import HttpClients
from lock_support.liveness import LockLiveness
from lock_support.simulated_cluster import (
    HTTP_PORT,
    RAFT_PORT,
    WAIT_LIMIT_S,
    SimulatedCluster,
    simulate,
)
from testkit.checkers import elections, locks
from testkit.damage import Damage, apply_damage
from testkit.history import History
from testkit.sim.coverage import Coverage
from testkit.sim.machines import Machine

LOCKS = ("a", "b", "c")
APPLICATIONS = 3
FAULTS = (
    "kill",
    "crash in a commit",
    "power cut",
    "terminate",
    "pause",
    "isolate",
    "reset",
    "one-way loss",
    "slow disks",
    "hung disk",
    "clock step",
)
LEASE_MS = 400
ABANDONED_WAITER_S = 1.0
"""The time after which the last abandoned wait and its lease have ended."""
TOKEN = "application"


class NodeSimulation:
    """One run of the simulation."""

    def __init__(self, cluster: SimulatedCluster, rng: Random) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.rng = rng
        self.coverage = Coverage()
        self.history = History(clock=lambda: int(self.loop.time() * 1e6))
        self.members = list(cluster.machines)
        self.is_ending = False
        self.last_token = 0
        self.observed: dict[str, Holder | None] = {}

    def client(self, name: str) -> LockClient:
        url = self.cluster.url(self.rng.choice(self.cluster.machines[:3]))
        urls = [url, *map(self.cluster.url, self.cluster.machines[:3])]
        return LockClient(urls, client_id=name, token=TOKEN, timeout=WAIT_LIMIT_S)

    # Applications

    async def run_application(self, name: str) -> None:
        async with self.client(name) as client:
            while not self.is_ending:
                await self.use_lock(client, self.rng.choice(LOCKS))
                await asyncio.sleep(self.rng.choice((0, 0.02, 0.2)))

    async def use_lock(self, client: LockClient, name: str) -> None:
        """Acquire a lock without a lease, and check what reads show during and after the hold."""
        rng, history = self.rng, self.history
        lock_type = "shared" if name == "b" and rng.random() < 0.5 else "exclusive"
        acquire = history.invoke(client.client_id, "acquire", name, {"type": lock_type})
        wait_ms = rng.choice((0, 100, 3000))
        try:
            async with client.lock(name, lock_type=lock_type, wait_ms=wait_ms, ttl_ms=None) as held:
                token = held.fencing_token
                history.ok(acquire, token)
                self.last_token = max(self.last_token, token)
                await asyncio.sleep(rng.choice((0, 0, 0.01, 0.3)))
                if rng.random() < 0.3:
                    assert token in await self.tokens(client, name), "a read misses a grant"
                release = history.invoke(client.client_id, "release", name)
        except (LockHeld, LockTimeout) as error:
            history.fail(acquire)
            self.coverage.hit(type(error).__name__)
            return
        history.ok(release)
        self.coverage.hit("grants")
        if rng.random() < 0.3:
            assert token not in await self.tokens(client, name), "a read misses a release"

    async def abandon_leases(self) -> None:
        """Acquire locks with short leases and never release them, like clients that crash."""
        for number in count():
            await asyncio.sleep(self.rng.uniform(0.5, 2))
            if self.is_ending:
                return
            name, client_id = self.rng.choice(LOCKS), f"crashing{number}"
            acquire = self.history.invoke(client_id, "acquire", name, {"ttl_ms": LEASE_MS})
            body = {"lock_name": name, "client_id": client_id, "ttl_ms": LEASE_MS, "wait_ms": 500}
            leader = await self.find_leader() or self.members[0]
            status, result = await self.cluster.request(leader, "/acquire", body)
            if status == 200:
                self.history.ok(acquire, result["fencing_token"])
                self.coverage.hit("abandoned leases")
            else:
                self.history.unknown(acquire)

    async def tokens(self, client: LockClient, name: str) -> list[int]:
        return [holder.fencing_token for holder in await client.holders(name)]

    async def observe(self, name: str) -> None:
        async with (
            self.client(f"observer-{name}") as client,
            aclosing(client.observe(name)) as seen,
        ):
            async for holder in seen:
                self.observed[name] = holder
                self.coverage.hit("observations")

    # Faults

    async def inject_fault(self, fault: str = "") -> None:
        """Cause the given fault or a random one, and repair it after a while."""
        rng, net = self.rng, self.loop.net
        machine, other = rng.sample(self.members, 2)
        if rng.random() < 0.5:
            machine = await self.find_leader() or machine
        fault = fault or rng.choice(FAULTS)
        self.coverage.hit(fault)
        process = machine.process
        match fault:
            case "kill":
                machine.kill()
            case "crash in a commit":
                machine.statements_until_crash = rng.randrange(12)
            case "power cut":
                for member in self.members:
                    member.kill(loses_power=True)
            case "terminate":
                machine.terminate()
            case "pause" if process is not None:
                process.pause()
            case "isolate":
                for member in self.members:
                    if member is not machine:
                        net.blackhole_between(machine.name, member.name)
            case "reset":
                net.reset(lambda _: rng.random() < 0.5)
            case "one-way loss":
                net.blackhole_between(machine.name, other.name, one_way=True)
            case "slow disks":
                for member in self.members:
                    member.sync_s = rng.choice((0.0002, 0.02, 0.1))
            case "hung disk":
                machine.hang_disk()
            case "clock step":
                machine.clock_error_s = rng.uniform(-86_400, 86_400)
        await asyncio.sleep(rng.choice((0.05, 0.5, 1.5)))
        if process is not None and process.paused:
            process.resume()
        net.heal()
        machine.resume_disk()
        machine.statements_until_crash = None
        if fault == "terminate":
            await self.until_stopped(machine)
        for member in self.members:
            member.start()

    async def slow_down(self, seed: int) -> None:
        await LockLiveness(self.cluster, self.members).run_random(seed)

    async def find_leader(self) -> Machine | None:
        for machine in self.members:
            if (await self.cluster.request(machine, "/status"))[1].get("leader_id") == machine.name:
                return machine
        return None

    async def until_stopped(self, machine: Machine) -> None:
        async with asyncio.timeout(WAIT_LIMIT_S):
            while machine.process is not None:  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(0.01)

    # Procedures

    async def replace_disk(self) -> None:
        await self.until_all_vote()
        machine = self.rng.choice(self.members)
        machine.erase()
        machine.start()
        await self.remove(machine)
        await self.add(machine)

    async def damage_file(self) -> None:
        """Damage a file of a stopped node, which must repair itself during a further fault."""
        await self.until_all_vote()
        rng, machine = self.rng, self.rng.choice(self.members)
        machine.kill()
        path = machine.directory / rng.choice(STORE_FILES)
        apply_damage(path, rng.choice((Damage.TRUNCATED, Damage.MISSING)), rng, offset=0)
        self.cluster.expected_error = DAMAGE_ERROR
        machine.start()
        await asyncio.sleep(rng.uniform(0.01, 0.5))
        # The node logs the error when it opens its store, for which it needs its peers' reports.
        async with asyncio.timeout(WAIT_LIMIT_S):
            while self.cluster.processes[machine] is not machine.process:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        self.cluster.expected_error = None
        await self.inject_fault()
        await self.until_all_vote()

    async def resize(self) -> None:
        await self.until_all_vote()
        if len(self.members) > 3:
            machine = self.members.pop()
            await self.remove(machine)
            machine.erase()
            return
        cluster = self.cluster
        machine = cluster.machines[3] if len(cluster.machines) > 3 else cluster.add_machine()
        cluster.joiners.add(machine.name)
        self.members.append(machine)
        await self.add(machine)

    async def remove(self, machine: Machine) -> None:
        body = {"action": "remove", "id": machine.name}
        await self.cluster.call("/admin/members", body, also="Not a member")

    async def add(self, machine: Machine) -> None:
        host = self.cluster.host(machine)
        addresses = {"raft_addr": f"{host}:{RAFT_PORT}", "http_addr": f"{host}:{HTTP_PORT}"}
        body = {"action": "add", "id": machine.name, **addresses}
        await self.cluster.call("/admin/members", body, also="Already a member")
        machine.start()
        if self.rng.random() < 0.5:
            await self.inject_fault()
        await self.until_all_vote()

    async def until_all_vote(self) -> None:
        async with asyncio.timeout(WAIT_LIMIT_S):
            while True:
                statuses = [await self.cluster.request(each, "/status") for each in self.members]
                if all(
                    status.get("leader")
                    and not status["repair"]
                    and sum(peer["voter"] for peer in status["peers"]) == len(self.members)
                    for _, status in statuses
                ):
                    return
                await asyncio.sleep(0.1)

    async def transfer(self) -> None:
        await self.cluster.call("/admin/transfer", {})

    async def revoke_token(self) -> None:
        for tokens, expected_status in (({"temporary": "read"}, 200), ({}, 401)):
            self.cluster.write_tokens({TOKEN: "write", **tokens})
            await asyncio.sleep(2)
            for machine in self.members:
                status, _ = await self.cluster.request(machine, "/status", token="temporary")
                assert status == expected_status, f"{machine.name} has not reloaded its tokens"

    async def back_up_and_restore(self) -> None:
        """Move a held lock to a cluster of empty disks, while one node fails."""
        cluster = self.cluster
        hold = {"lock_name": "restored", "client_id": "holder", "request_id": "restored"}
        token = (await cluster.call("/acquire", hold))["fencing_token"]
        backup = await cluster.call("/admin/backup")
        lost = {"lock_name": "lost", "client_id": "holder", "request_id": "lost"}
        last_token = (await cluster.call("/acquire", lost))["fencing_token"]
        for machine in cluster.machines:
            machine.erase()
        self.members = cluster.machines = cluster.machines[:3]
        cluster.joiners.clear()
        cluster.flags.append("--await_restore")
        for machine in self.members:
            machine.start()
        await cluster.call("/acquire", lost, also="Waiting for restore")
        fault = asyncio.ensure_future(self.inject_fault())
        body = {**backup, "request_id": "restore"}
        if "error" in await cluster.call("/admin/restore", body, also="Clock is behind"):
            body |= {"min_fencing_token": last_token + 1, "request_id": "repeated"}
            await cluster.call("/admin/restore", body, also="Cluster is not empty")
        await fault
        async with self.client("reader") as client:
            assert await self.tokens(client, "restored") == [token]
        assert (await cluster.call("/acquire", lost))["fencing_token"] > last_token
        self.coverage.hit("restores")

    # The run

    async def run(self, seed: int) -> None:
        cluster, rng = self.cluster, self.rng
        cluster.flags.append(f"--snapshot_entries={rng.choice((20, 100, 20_000))}")
        cluster.write_tokens({TOKEN: "write"})
        for machine in self.members:
            machine.start()
        await self.until_all_vote()
        observers = [self.loop.process("observer").spawn(self.observe(name)) for name in "ac"]
        applications = [
            self.loop.process(name).spawn(self.run_application(name))
            for name in (f"application{number}" for number in range(APPLICATIONS))
        ]
        applications.append(self.loop.create_task(self.abandon_leases()))
        clients = HttpClients(cluster, rng, self.history, self.coverage, lambda: self.is_ending)
        applications.append(self.loop.process("HTTP clients").spawn(clients.run()))
        steps = [partial(self.inject_fault, fault) for fault in FAULTS]
        steps += [self.replace_disk, self.damage_file, self.resize, self.resize]
        steps += [self.transfer, self.revoke_token]
        for step in (*rng.sample(steps, len(steps)), partial(self.slow_down, seed)):
            await asyncio.sleep(rng.uniform(0, 0.5))
            await step()
            for node in cluster.nodes.values():
                lock_invariants.check(node.service.state_and_time()[0], allow_overdue=True)
        self.is_ending = True
        async with asyncio.timeout(2 * WAIT_LIMIT_S):
            await asyncio.gather(*applications)
        await asyncio.sleep(ABANDONED_WAITER_S)
        await self.check_final_state()
        for observer in observers:
            assert observer.cancel(), observer.result()
        await asyncio.wait(observers)
        machines = cluster.machines
        await self.back_up_and_restore()
        locks.check(self.history).require()
        self.coverage.update(elections.check(self.history).require().counts)
        for machine in machines:
            machine.terminate()
            await self.until_stopped(machine)
            assert not any(machine.exit_codes), f"{machine.name} has halted"

    async def check_final_state(self) -> None:
        final = {"lock_name": "a", "client_id": "final", "request_id": "final", "wait_ms": 3000}
        token = (await self.cluster.call("/acquire", final))["fencing_token"]
        assert token > self.last_token
        await asyncio.sleep(3)
        assert {
            name: holder and holder.fencing_token for name, holder in self.observed.items()
        } == {
            "a": token,
            "c": None,
        }, "an observer has missed the final state"
        for machine in self.members:
            _, listing = await self.cluster.request(machine, "/locks?consistency=stale")
            holds = [(lock["lock_name"], lock["holders"]) for lock in listing["locks"]]
            assert [(name, [hold["fencing_token"] for hold in held]) for name, held in holds] == [
                ("a", [token])
            ], f"{machine.name} has a different state: {holds}"


def run_node_simulation(seed: int, root: Path) -> NodeSimulation:
    """Run the simulation in an empty directory. A failure's message includes the seed."""
    rng = Random(seed)

    async def script(cluster: SimulatedCluster) -> NodeSimulation:
        simulation = NodeSimulation(cluster, rng)
        await simulation.run(seed)
        return simulation

    try:
        # With a limit of one, several leases that end together behave like a mass expiry.
        with mock.patch.object(lock_machine, "MAX_EXPIRATIONS_PER_BATCH", rng.choice((1, 1_000))):
            return simulate(root, rng, script)
    except Exception as error:
        raise AssertionError(f"node simulation, seed {seed}: {error!r}") from error
