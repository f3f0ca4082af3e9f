"""A randomized simulation of real nodes, the real witness and the shipped client.

Applications use the pair while the machines and the network fail, and while an operator follows the
procedures in the manual. The seed also chooses the replication mode, and whether the pair
has a witness. The simulation checks that:

* The clients' history is linearizable, and both nodes end with every acknowledged write.
* Each epoch has one primary, which serves no read once a later primary has.
* Both audit logs match the peer's anchors, and together record every acknowledged write.
* Revoked and expired tokens stay rejected, and changed tokens and policies files take effect.
* The pair fails over or restarts at a random time scale (see `testkit.sim.liveness`).
* No process halts or logs an unexpected error, and `doctor` finds the stored data intact.

Replay a seed with `python -m store_support.node_simulation SEED`, in the tests directory.
"""

import asyncio
import json
import sys
import tempfile
from collections import Counter
from functools import partial
from pathlib import Path
from random import Random
from unittest import mock

from secure_store.node.audit_outbox import REPLACED_DETAIL
from secure_store.storage.writer import space_upkeep
from store_support.liveness import StoreLiveness
from store_support.node_workload import Workload
from store_support.simulated_host import Host
from store_support.simulated_pair import SimulatedPair, simulate
from testkit.damage import Damage, apply_damage
from testkit.sim.coverage import Coverage

FAULTS = (
    "kill",
    "crash in a transaction",
    "power loss",
    "power loss everywhere",
    "terminate",
    "pause",
    "isolate",
    "one-way loss",
    "reset",
    "slow disks",
    "clock step",
    "client trouble",
)
TOKEN_TTL_MS = 200
RELOAD_S = 2.0  # The time within which a changed file takes effect.


class NodeSimulation:
    """One run of the simulation."""

    def __init__(self, pair: SimulatedPair, rng: Random) -> None:
        self.pair = pair
        self.rng = rng
        self.coverage = Coverage()
        self.workload = Workload(pair, rng, self.coverage)
        self.has_witness = pair.witness in pair.hosts
        self.revoked_tokens: list[str] = []
        self.expired_tokens: list[str] = []
        self.audited_keys: set[str] = set()  # From the audit logs that `check_disk` has read.

    # Faults

    async def inject_fault(self, fault: str = "") -> None:
        """Cause the given fault or a random one, and repair it after a while."""
        pair, rng, net = self.pair, self.rng, self.pair.loop.net
        host, other = rng.sample(pair.hosts, 2)
        if rng.random() < 0.4 and (await pair.status(other)).get("role") == "primary":
            host, other = other, host
        await self.workload.burst(rng.uniform(0, 0.02))
        fault = fault or rng.choice(FAULTS)
        self.coverage.hit(fault)
        pair.note(f"{fault} at {host}")
        client = rng.choice(self.workload.processes)
        match fault:
            case "kill":
                host.kill()
            case "crash in a transaction":
                host.statements_until_crash = rng.randrange(40)
                await self.workload.burst(0.01)
            case "power loss":
                host.kill(loses_power=True)
            case "power loss everywhere":
                for each in pair.hosts:
                    each.kill(loses_power=True)
            case "terminate":
                host.terminate()
            case "pause":
                host.pause()
            case "isolate":
                pair.partition(host)
            case "one-way loss":
                net.blackhole_between(host.name, other.name, one_way=True)
            case "reset":
                net.reset_probability = 0.05
            case "slow disks":
                for node in pair.nodes:
                    node.sync_s = rng.choice((0.0002, 0.005, 0.03))
            case "clock step":
                host.clock_error_s = rng.uniform(-86_400, 86_400)
            case "client trouble":
                client.pause()
                net.blackhole_between(rng.choice(self.workload.processes).name, host.name)
        await asyncio.sleep(rng.choice((0.02, 0.3, 1.2, 2.2)))
        if rng.random() < 0.2 and fault != "terminate":
            self.coverage.hit("overlapping faults")
            pair.note(f"power loss at {(victim := rng.choice(pair.hosts))}")
            victim.kill(loses_power=True)
        host.resume()
        client.resume()
        net.heal()
        net.reset_probability, host.statements_until_crash = 0, None
        if fault == "terminate":
            await pair.until_stopped(host)
        for each in pair.hosts:
            each.start()

    async def maybe_inject_fault(self) -> None:
        if self.rng.random() < 0.5:
            await self.inject_fault()

    # Procedures

    async def promote(self) -> None:
        """Promote the replica while the primary runs, and perhaps while a fault begins."""
        replica = self.pair.other(await self.pair.until_ready())
        self.workload.are_reads_current = self.has_witness
        promotion = asyncio.create_task(self.pair.promote(replica))
        await self.maybe_inject_fault()
        self.coverage.hit("handovers", (await promotion).status == 200)
        await self.pair.until_ready()
        self.workload.are_reads_current = True

    async def stop_primary(self) -> None:
        """Stop the primary cleanly, and let the replica take over before it returns."""
        primary = await self.pair.until_ready()
        await self.pair.stop(primary)
        if not self.has_witness:
            self.workload.are_reads_current = False
            await self.pair.promote(self.pair.other(primary))
        await asyncio.sleep(0.3)
        await self.pair.start()
        self.workload.are_reads_current = True

    async def outrun_replica(self) -> None:
        """Cut off a running replica until the log is trimmed, so that it needs a snapshot."""
        pair = self.pair
        primary = await pair.until_ready()
        replica = pair.other(primary)

        def count_snapshots() -> int:
            return sum("snapshot: installing" in message for _, message in replica.log)

        snapshots = count_snapshots()
        await pair.until_written(primary, "outrun", "old")
        assert await pair.read(replica, "outrun") == "old"
        pair.partition(replica)
        await pair.until_written(primary, "outrun", "new")
        for _ in range(2):  # The primary trims a batch of records when it applies the next one.
            await self.workload.burst(0.01)
            await asyncio.sleep(0.6)
        pair.loop.net.heal()
        await self.maybe_inject_fault()
        await pair.until_ready()
        self.coverage.hit("snapshots for a running replica", count_snapshots() > snapshots)
        assert [await pair.read(node, "outrun") for node in pair.nodes] == ["new", "new"]

    async def replace_replica(self) -> None:
        pair = self.pair
        primary = await pair.until_ready()
        replica = pair.other(primary)
        await pair.stop(replica)
        self.check_disk(replica)
        replica.erase()
        await asyncio.sleep(0.2)  # The primary may still be storing the replica's last checkpoint.
        pair.remove_anchors(primary)
        pair.assign_flags(primary=primary)
        replica.start()
        await self.maybe_inject_fault()
        await pair.until_ready()
        self.coverage.hit("replaced replicas")

    async def damage_database(self) -> None:
        """Kill a node under load, and damage its database. The node must repair itself."""
        pair, rng = self.pair, self.rng
        node = rng.choice(pair.nodes)
        await pair.until_ready()
        await self.workload.burst(rng.uniform(0, 0.02))
        node.kill()
        pair.expected_errors.append("The database was moved")
        path = node.directory / rng.choice(("store.db", "store.db-wal"))
        damage = rng.choice((Damage.TRUNCATED, Damage.MISSING))
        pair.note(f"{path.name} of {node}: {damage.value}")
        apply_damage(path, damage, rng, offset=0)
        await asyncio.sleep(rng.choice((0.02, 0.3)))
        node.start()
        await pair.until_ready()

    async def hang_disk(self) -> None:
        pair = self.pair
        node = self.rng.choice(pair.nodes)
        await pair.until_ready()
        pair.expected_errors.append("the audit disk hangs")
        pair.note(f"the disk of {node} hangs")
        node.hang_disk()
        await asyncio.sleep(self.rng.choice((0.6, 1.1, 2.2)))
        node.resume_disk()
        await pair.until_ready()

    async def replace_witness(self) -> None:
        await self.pair.until_ready()
        self.pair.witness.erase()
        self.pair.witness.start()
        await self.maybe_inject_fault()

    async def revoke_token(self) -> None:
        pair = self.pair
        primary = await pair.until_ready()
        created = await pair.request(primary, "POST", "/tokens", {"roles": ["user"]})
        assert created.status == 200, created
        await self.expect(created.json["token"], "/whoami", 200)
        fault = asyncio.create_task(self.maybe_inject_fault())
        body = {"accessor": created.json["accessor"]}
        if (await pair.request(primary, "DELETE", "/tokens", body)).status == 200:
            self.revoked_tokens.append(created.json["token"])
            self.coverage.hit("revocations")
        await fault

    async def expire_token(self) -> None:
        primary = await self.pair.until_ready()
        body = {"roles": ["user"], "ttl_ms": TOKEN_TTL_MS}
        token = (await self.pair.request(primary, "POST", "/tokens", body)).json["token"]
        await asyncio.sleep(2 * TOKEN_TTL_MS / 1000)
        await self.expect(token, "/whoami", 401)
        self.expired_tokens.append(token)

    async def check_invalid_tokens(self) -> None:
        """Check that no primary accepts a revoked or expired token. A disconnected replica may."""
        for token in (*self.revoked_tokens, *self.expired_tokens):
            for node in self.pair.nodes:
                path, headers = "/get?key=x", {"X-Read-From": "primary"}
                reply = await self.pair.request(node, "GET", path, None, headers, token=token)
                assert reply.status in (0, 401, 421, 429, 503), f"{node} accepts an invalid token"

    async def reload_access_files(self) -> None:
        pair = self.pair
        await pair.until_ready()
        policy = {"guest": [{"pattern": "*", "verbs": ["read"]}]}
        for tokens, policies, status in (
            ({"visitor": "guest"}, policy, 404),
            ({"visitor": "guest"}, {}, 403),
            ({}, {}, 401),
        ):
            uses_sighup = self.rng.random() < 0.7
            for node in pair.nodes:
                pair.write_tokens(node, tokens)
                pair.write_file(node, "policies.json", json.dumps(policies))
                if uses_sighup:
                    node.send_sighup()
            await asyncio.sleep(0 if uses_sighup else RELOAD_S)
            await self.expect("visitor", "/get?key=missing", status)

    async def expect(self, token: str, path: str, status: int) -> None:
        """Check the status with which both nodes respond to a token."""
        for node in self.pair.nodes:
            reply = await self.pair.request(node, "GET", path, token=token)
            assert reply.status == status, f"{node}: expected {status}, got {reply}"

    async def renew_certificate(self) -> None:
        host = self.rng.choice(self.pair.hosts)
        certificate = self.pair.create_certificate(host)
        await asyncio.sleep(1.1)
        self.pair.install_certificate(host, certificate)
        await asyncio.sleep(1.1)
        self.pair.write_file(host, "pinned.crt", (host.files / "node.crt").read_text("ascii"))
        self.pair.loop.net.reset()
        await self.pair.until_ready()

    async def rotate_keys(self) -> None:
        await self.pair.until_ready()
        node, body = self.rng.choice(self.pair.nodes), {"master": self.rng.random() < 0.5}
        assert (await self.pair.request(node, "POST", "/admin/rotate", body)).status == 200
        await self.maybe_inject_fault()

    async def restore_backup(self, source: Host) -> None:
        """Replace the pair with a new one that starts from the backup of a running node."""
        pair = self.pair
        self.run_command(source, "backup", "--out=backup", "--allow_stale")
        await pair.stop(*pair.hosts)
        for node in pair.nodes:
            self.check_disk(node)
        for host in pair.hosts:
            host.erase()
        self.run_command(source, "restore", "--from=backup")
        self.expired_tokens.clear()  # After a restore, expiry depends on the wall clock.
        pair.assign_flags(primary=source)
        for host in pair.hosts:
            host.start()
        await self.maybe_inject_fault()
        await pair.until_written(await pair.until_ready(), "restored", 1)
        for node in pair.nodes:
            await self.workload.check_ledger(node)
        await self.check_invalid_tokens()
        self.coverage.hit("restores")

    # Checks of the disks

    def run_command(self, node: Host, *arguments: str) -> None:
        result = self.pair.run_command(node, *arguments)
        assert result.returncode == 0, f"{arguments} on {node}: {result.stdout} {result.stderr}"

    def check_disk(self, node: Host) -> None:
        """Verify a stopped node's audit log, and collect what it records."""
        anchors = self.pair.anchors_path(self.pair.other(node))
        self.run_command(node, "audit", "verify", *[f"--anchors={anchors}"] * anchors.exists())
        records: Counter[tuple[int, int]] = Counter()
        for entry in self.pair.audit_entries(node):
            if entry["action"].startswith("pair."):
                self.coverage.hit(entry["action"])
            is_replaced = entry.get("detail") == REPLACED_DETAIL
            if entry["action"] == "set_value" and (entry["outcome"] == "allowed" or is_replaced):
                self.audited_keys.add(entry["key"])
            if entry.get("record"):
                records[entry["epoch"], entry["record"]] += 1
            self.coverage.hit("audited replaced records", is_replaced)
        assert max(records.values(), default=1) == 1, f"{node} has audited a record twice"

    # The run

    async def run(self, seed: int, mode: str, step_count: int | None) -> None:
        pair, rng = self.pair, self.rng
        for node in pair.nodes:  # A primary without the flag would select the default mode.
            node.flags["replication"] = mode
        self.coverage.hit(f"{mode} runs")
        await pair.start()
        self.workload.start()
        steps = [partial(self.inject_fault, fault) for fault in FAULTS]
        steps += [self.promote, self.stop_primary, self.replace_replica, self.rotate_keys]
        steps += [self.revoke_token, self.expire_token, self.damage_database]
        steps += [self.reload_access_files, self.renew_certificate]
        steps += [self.replace_witness, self.hang_disk] * self.has_witness
        steps += [self.outrun_replica] * (mode == "available")
        for step in rng.sample(steps, step_count or len(steps)):
            await asyncio.sleep(rng.uniform(0, 0.6))
            pair.note(getattr(step, "__name__", "fault"))
            await step()
            await self.check_invalid_tokens()
        if step_count is None:
            # A forced promotion may lose writes, and in `strict` mode one node accepts none.
            can_fail_over = self.has_witness and mode == "available"
            await StoreLiveness(pair).run_random(seed, can_fail_over=can_fail_over)
        await self.workload.stop()
        await self.workload.check(await pair.until_ready())
        await self.restore_backup(rng.choice(pair.nodes))
        unaudited = [key for key in self.workload.ledger if key not in self.audited_keys]
        assert not unaudited, f"acknowledged writes have no audit entry: {unaudited}"
        await pair.stop(*pair.hosts)
        for host in pair.hosts:
            self.coverage.hit("files cut by power loss", host.damaged_files)


def run_node_simulation(seed: int, root: Path, step_count: int | None = None) -> NodeSimulation:
    """Run the simulation in an empty directory.

    Odd seeds have a witness, and every third seed uses `strict` mode. By default, every fault and
    every procedure occurs. `step_count` limits their number.
    """
    rng = Random(seed)

    async def script(pair: SimulatedPair) -> NodeSimulation:
        simulation = NodeSimulation(pair, rng)
        await simulation.run(seed, "strict" if seed % 3 == 2 else "available", step_count)
        return simulation

    # With these limits, a short run trims the log, sends snapshots and writes checkpoints.
    limits = {"MAX_LOG_RECORDS": 100 if seed % 5 == 4 else 5, "CHECKPOINT_BYTES": 256 << 10}
    try:
        with mock.patch.multiple(space_upkeep, **limits):
            return simulate(root, rng, script, has_witness=seed % 2 == 1)
    except Exception as error:
        error.add_note(f"node simulation, seed {seed}")
        raise


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        print(run_node_simulation(int(sys.argv[1]), Path(directory)).coverage.table())
