"""The matrix of damaged files, with real nodes in virtual time.

Each case writes some secrets, stops one host or all of them, damages one file, and starts the hosts
again. Until the pair has healed, no read may return anything but the last acknowledged value or an
error. A node may refuse to start only where a repair would be unsafe, and the case then follows the
remedy in the manual. Finally, the node that was damaged must serve every secret by itself.
"""

import asyncio
import itertools
from enum import Enum
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest import mock

from secure_store.node import disk_monitor
from secure_store.storage.integrity import commit_marker
from store_support.simulated_host import Host
from store_support.simulated_pair import FROM_PRIMARY, SimulatedPair, simulate
from testkit.damage import Damage, apply_damage

DATABASE_FILES = ("store.db", "store.db-wal", "store.db-shm")
NODE_FILES = (
    *DATABASE_FILES,
    "commits",
    "origin.id",
    "keyring.json",
    "identity.json",
    "clock.json",
    "audit/audit.log",
    "audit/anchors",
)
WITNESS_FILES = ("witness.json", "witness.copy.json")
LATE_S = 4.0  # Longer than a failover.
SCAN_INTERVAL_S = 1.0


class Target(Enum):
    """The role of the host whose file is damaged."""

    PRIMARY = "primary"
    REPLICA = "replica"
    LONE_PRIMARY = "lone primary"  # It has acknowledged writes while its replica was down.
    SINGLE_NODE = "single node"
    WITNESS = "witness"  # It has withdrawn the replica, as for `LONE_PRIMARY`.


class Order(Enum):
    """The hosts that stop, and the order in which they start again."""

    OTHERS_RUN = "others run"
    DAMAGED_FIRST = "damaged first"
    DAMAGED_LAST = "damaged last"


class Case(NamedTuple):
    """One cell of the matrix."""

    target: Target
    has_witness: bool
    file: str
    damage: Damage
    order: Order
    is_killed: bool

    def __str__(self) -> str:
        parts = (
            self.target.value,
            "with witness" if self.has_witness else "no witness",
            self.file,
            self.damage.value,
            self.order.value,
            "kill" if self.is_killed else "stop",
        )
        return "-".join(parts).replace(" ", "_")


def list_cases() -> list[Case]:
    """Return every combination that can occur."""

    def is_possible(case: Case) -> bool:
        if case.target is Target.WITNESS:
            return case.has_witness and case.file in WITNESS_FILES
        if case.target is Target.SINGLE_NODE and (
            case.has_witness or case.order is not Order.OTHERS_RUN or case.file == "audit/anchors"
        ):
            return False
        # A clean stop removes the write-ahead log and its index.
        return case.file in NODE_FILES and (case.is_killed or case.file not in DATABASE_FILES[1:])

    both = (True, False)
    cells = itertools.product(Target, both, (*NODE_FILES, *WITNESS_FILES), Damage, Order, both)
    return list(filter(is_possible, itertools.starmap(Case, cells)))


class MatrixRun:
    """One run of a case."""

    def __init__(self, pair: SimulatedPair, case: Case) -> None:
        self.pair = pair
        self.case = case
        self.secrets: dict[str, str] = {}
        self.is_single = case.target is Target.SINGLE_NODE
        self.hosts = (pair.a,) if self.is_single else pair.hosts
        victims = {Target.REPLICA: pair.b, Target.WITNESS: pair.witness}
        self.victim = victims.get(case.target, pair.a)

    @property
    def path(self) -> Path:
        if self.case.file == "audit/anchors":
            return self.pair.anchors_path(self.victim)
        return self.victim.directory / self.case.file

    async def write(self, numbers: range, label: str) -> None:
        for number in numbers:
            key, value = f"key{number}", f"{label} {number} " * 20
            await self.pair.until_written(self.pair.a, key, value)
            self.secrets[key] = value

    async def check_reads(self) -> None:
        """Check that no node claims to be the primary and returns an outdated or wrong value."""
        for node in self.pair.nodes:
            for key in list(self.secrets)[::5] if node.process is not None else ():
                reply = await self.pair.get(node, f"/get?key={key}", FROM_PRIMARY)
                assert reply.status in (0, 200, 421, 500, 503), (node, key, reply)
                assert reply.status != 200 or reply.json["value"] == self.secrets[key], (node, key)

    async def stop(self, *hosts: Host) -> None:
        for host in hosts:
            if self.case.is_killed:
                host.kill()
            else:
                await self.pair.stop(host)

    async def prepare(self) -> bytes | None:
        """Write the secrets, and return an older copy of the file."""
        pair = self.pair
        if self.is_single:
            del pair.a.flags["replica"]
            pair.a.start()
        else:
            await pair.start()
        await self.write(range(8), "old")
        await asyncio.sleep(1.1)  # The records are applied, and the anchors are stored.
        # A restart moves the first secrets from the write-ahead log into the database file.
        for host in reversed(self.hosts):
            await pair.stop(host)
        older_database = (self.victim.directory / "store.db").exists() and (
            self.victim.directory / "store.db"
        ).read_bytes()
        for host in self.hosts:
            host.start()
        await self.write(range(4, 10), "newer")
        if not self.is_single:
            assert await pair.until_ready() is pair.a
        older_content = self.path.read_bytes()
        if self.case.target in (Target.LONE_PRIMARY, Target.WITNESS):
            pair.b.kill()
        await self.write(range(8, 12), "applied")
        await asyncio.sleep(0.6)
        await self.write(range(10, 16), "last")
        return older_database or None if self.case.file == "store.db" else older_content

    async def run(self) -> str:
        pair, case, victim = self.pair, self.case, self.victim
        older_content = await self.prepare()
        others = [host for host in reversed(self.hosts) if host is not victim]
        # The replica stops before the primary, so that the roles stay as they are.
        everyone = [host for host in (pair.b, pair.a, pair.witness) if host in self.hosts]
        await self.stop(*([victim] if case.order is Order.OTHERS_RUN else everyone))
        intact_content = self.path.read_bytes()
        if not apply_damage(self.path, case.damage, Random(str(case)), older_content=older_content):
            return "unchanged"
        if case.order is Order.DAMAGED_LAST:
            late = victim
        else:
            late = pair.b if victim is pair.a else pair.a
        for host in (victim, *others):
            if host is not late:
                host.start()
        if not self.is_single:
            await asyncio.sleep(LATE_S)
            await self.check_reads()
            late.start()
        await asyncio.sleep(2 * SCAN_INTERVAL_S)
        await self.check_reads()
        outcome = "served"
        reason = (await pair.get(victim, "/readyz")).json.get("reason", "")
        if "store.db" in reason and "--accept_data_loss" in reason:  # It waits for the operator.
            await pair.stop(victim)
            victim.refusal = reason
        if victim.refusal:
            await self.follow_remedy(intact_content)
            outcome = "refused"
        elif victim.has_logged("repairing: "):
            outcome = "repaired"
        return await self.check_healed() or outcome

    async def follow_remedy(self, intact_content: bytes) -> None:
        case, victim = self.case, self.victim
        name = "store.db" if case.file in DATABASE_FILES else self.path.name
        assert name in victim.refusal, "the error does not name the file"
        if case.file in DATABASE_FILES:
            assert case.target in (Target.LONE_PRIMARY, Target.SINGLE_NODE), "a repair was safe"
            assert not list(victim.directory.glob("damaged-*")), "the only copy was set aside"
        if self.path.is_dir():
            self.path.rmdir()
        if case.file in ("identity.json", "audit/audit.log"):
            self.path.unlink(missing_ok=True)
        elif case.file == "keyring.json" and case.target is Target.REPLICA:
            victim.erase()
            self.pair.remove_anchors(self.pair.a)
        else:
            self.path.write_bytes(intact_content)  # This shows that the refusal destroyed nothing.
        victim.exit_codes.clear()
        victim.start()

    async def check_healed(self) -> str:
        """Check that the damaged node alone serves every secret. Return any special outcome."""
        pair = self.pair
        survivor = pair.b if self.victim is pair.witness else self.victim
        if self.is_single:
            await pair.until_listening(survivor)
            if survivor.has_logged("store.db is damaged"):
                assert "store.db is damaged" in str((await pair.get(survivor, "/readyz")).json)
                return "reported"
        else:
            await pair.until_ready()
            await pair.until(self.is_undamaged)
            primary = await pair.until_ready()
            if primary is not survivor:
                assert (await pair.promote(survivor)).status == 200
                await pair.until_ready()
            pair.other(survivor).kill()
        await pair.until_written(survivor, "healed", 1)
        assert {key: await pair.read(survivor, key) for key in self.secrets} == self.secrets
        assert commit_marker.read_marker(survivor.directory) is not None
        return ""

    async def is_undamaged(self) -> bool:
        statuses = [await self.pair.status(node) for node in self.pair.nodes]
        return all(status and status["disk_problem"] is None for status in statuses)


def run_case(case: Case, root: Path) -> str:
    """Run a case, and return how it ended, such as `repaired` or `refused`."""

    async def script(pair: SimulatedPair) -> str:
        pair.expects_refusals = True
        pair.expected_errors += ["store.db", "audit checkpoint", "does not match its MAC"]
        return await MatrixRun(pair, case).run()

    with mock.patch.object(disk_monitor, "SCAN_INTERVAL_S", SCAN_INTERVAL_S):
        return simulate(
            root, Random(str(case)), script, has_witness=case.has_witness, replication="available"
        )
