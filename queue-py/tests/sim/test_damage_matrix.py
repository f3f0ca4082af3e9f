"""Each kind of damage to each file of one node, in each role and with each order of restarts.

The last messages and acks are stored only on the damaged node and on one intact node, so a node
that overlooks its damage can elect a leader without them. `DISK_MATRIX=all` runs every case.
"""

import asyncio
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest

from message_queue.core.ids import unpack_lsn
from message_queue.core.placement.ring import partition_of
from message_queue.storage.integrity import scan
from message_queue.storage.segments import HEADER
from queue_support.sim.servers import Server, ServerCluster, simulate
from testkit.damage import Damage, apply_damage, sample_matrix

pytestmark = [pytest.mark.sim, pytest.mark.full]

QUEUE = "jobs"
SEGMENTS = ("first segment", "middle segment", "last segment", "last record")
OTHER_FILES = (
    "identity.json",
    "incarnation",
    "anchor",
    "anchor.id",
    "directory.json",
    "sightings.json",
    "log/anchor",
    "log/anchor.id",
    "log/end",
    "log/segments.json",
    "log/index.snapshot",
    "log/reserve",
)
ORDERS = ("others keep running", "intact node late", "damaged node late")


class Case(NamedTuple):
    file: str
    damage: Damage
    role: str
    order: str

    def __str__(self) -> str:
        return "-".join((self.file, self.damage.value, self.role, self.order)).replace(" ", "_")


CASES = [
    Case(*values) for values in product(SEGMENTS + OTHER_FILES, Damage, ("owner", "other"), ORDERS)
]
SEVERE_CASES = [
    Case("last record", Damage.FLIPPED_BIT, "owner", "intact node late"),
    Case("last segment", Damage.MISSING, "other", "intact node late"),
    Case("middle segment", Damage.MISSING, "owner", "intact node late"),
    Case("identity.json", Damage.FLIPPED_BIT, "owner", "others keep running"),
]


async def produce(cluster: ServerCluster, count: int) -> dict[str, str]:
    """Produce messages that fill a segment for every 16, and return their bodies by ID."""
    bodies = [cluster.rng.randbytes(2000).hex() for _ in range(count)]
    return {
        (await cluster.call("POST", "/produce", {"queue": QUEUE, "body": body}))["id"]: body
        for body in bodies
    }


def find_file(machine: Server, name: str) -> Path:
    if name not in SEGMENTS:
        return machine.directory / name
    paths = sorted(machine.directory.glob("log/segment-*.log"))
    paths = [path for path in paths if path.stat().st_size > len(HEADER)]
    return paths[{"first segment": 0, "middle segment": -2}.get(name, -1)]


async def require_repair(cluster: ServerCluster, machine: Server, count: int) -> None:
    """Wait until a node reports no repair, and check that it can read all messages itself."""
    await asyncio.sleep(2.5)
    status, body = await cluster.request(machine, "GET", "/readyz")
    assert (status, body.keys()) == (200, {"status", "cluster_id"})
    assert machine.process is not None
    assert machine.node is not None
    store, partition = machine.node.store, partition_of(QUEUE)
    lsns = [unpack_lsn(lsn) for lsn in store.recovered.index.lsns(partition)]
    puts, damaged = await machine.process.spawn(store.read(partition, lsns))
    assert (len(puts), damaged) == (count, [])


async def run_case(cluster: ServerCluster, case: Case, *, stops_cleanly: bool) -> None:
    owner, other, lagging = cluster.roles(QUEUE)
    damaged, intact = (owner, other) if case.role == "owner" else (other, owner)
    messages = await produce(cluster, 18)
    assert damaged.process is not None
    assert damaged.node is not None
    await asyncio.sleep(1.1)
    lagging.kill()
    if case.file == "log/index.snapshot" or cluster.rng.random() < 0.3:
        assert await damaged.process.spawn(damaged.node.store.compactor.snapshot())
    older = {
        path.relative_to(damaged.directory): path.read_bytes()
        for path in damaged.directory.rglob("*")
        if path.is_file()
    }
    messages |= await produce(cluster, 18)
    acked_id = next(iter(messages))
    await cluster.call("POST", "/ack", {"message_id": acked_id})
    del messages[acked_id]
    messages |= await produce(cluster, 1)

    for machine in [damaged] if case.order == "others keep running" else [damaged, intact]:
        machine.terminate() if stops_cleanly else machine.kill()
    await cluster.until(lambda: damaged.process is None)
    await cluster.until(lambda: case.order == "others keep running" or intact.process is None)
    path = find_file(damaged, case.file)
    offset = path.stat().st_size - 20 if case.file == "last record" else None
    older_content = older.get(path.relative_to(damaged.directory), HEADER)
    apply_damage(path, case.damage, cluster.rng, older_content=older_content, offset=offset)

    cluster.expected_errors += ["has damaged records", "is missing"]
    late = damaged if case.order == "damaged node late" else intact
    for machine in (damaged, intact, lagging):
        if machine is not late:
            machine.start()
    await asyncio.sleep(2.5)
    if case in SEVERE_CASES[:3]:
        status, body = await cluster.request(damaged, "GET", "/readyz")
        assert status == 503
        assert path.name in body["reason"]
    late.start()
    await cluster.until(cluster.is_balanced)
    await require_repair(cluster, damaged, len(messages))
    intact.kill()
    assert {m["id"]: m["body"] for m in await cluster.consume_all(QUEUE)} == messages


@pytest.mark.parametrize("case", dict.fromkeys(SEVERE_CASES + sample_matrix(CASES, 3)), ids=str)
def test_damage_loses_nothing_and_is_repaired(tmp_path: Path, case: Case) -> None:
    seed = CASES.index(case)
    stops_cleanly = case not in SEVERE_CASES and seed % 5 == 0
    simulate(seed, tmp_path, lambda cluster: run_case(cluster, case, stops_cleanly=stops_cleanly))


@pytest.mark.parametrize(
    ("file", "damage"),
    sample_matrix(
        [
            (file, damage)
            for file, damage in product(SEGMENTS[1:3], Damage)
            if damage is not Damage.OLDER_COPY
        ],
        2,
    ),
)
def test_scan_finds_and_repairs_damage_on_a_running_follower(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, damage: Damage
) -> None:
    monkeypatch.setattr(scan, "PAUSE_S", 3.0)

    async def script(cluster: ServerCluster) -> None:
        messages = await produce(cluster, 36)
        await asyncio.sleep(0.2)
        follower = cluster.roles(QUEUE)[1]
        path = find_file(follower, file)
        cluster.expected_errors += [f"{path.name} has damaged records", f"{path.name} is missing"]
        content = path.read_bytes()
        apply_damage(path, damage, cluster.rng)
        if file == "last segment" and damage in (Damage.MISSING, Damage.UNREADABLE):
            assert await cluster.until(path.is_file) < 1  # It is restored from the open file.
            assert path.read_bytes().startswith(content)
            await require_repair(cluster, follower, len(messages))
            return
        assert await cluster.until(lambda: cluster.errors) < 3.5
        await require_repair(cluster, follower, len(messages))
        assert not path.exists()
        assert (path.parent / "quarantine" / path.name).exists() != (damage is Damage.MISSING)

    simulate(1, tmp_path, script)


@pytest.mark.parametrize("restarts", [False, True])
def test_segment_with_the_content_of_another_is_repaired(tmp_path: Path, restarts: bool) -> None:
    async def script(cluster: ServerCluster) -> None:
        messages = await produce(cluster, 52)
        owner = cluster.roles(QUEUE)[0]
        paths = sorted(owner.directory.glob("log/segment-*.log"))
        source, target = paths[1].name, paths[2].name
        owner.kill()
        if not restarts:
            await cluster.start(owner)  # After a restart, the bodies are no longer in memory.
        cluster.expected_errors.append(f"{target} has damaged records")
        log_directory = owner.directory / "log"
        assert (log_directory / source).stat().st_size >= (log_directory / target).stat().st_size
        (log_directory / target).write_bytes((log_directory / source).read_bytes())
        if restarts:
            await cluster.start(owner)
            assert cluster.errors
        assert {m["id"]: m["body"] for m in await cluster.consume_all(QUEUE)} == messages
        await require_repair(cluster, owner, len(messages))

    simulate(1, tmp_path, script)


@pytest.mark.parametrize(
    ("file", "damage"),
    sample_matrix(
        [
            pair
            for pair in product(("ring.json", "identity.json"), Damage)
            if pair[1] != Damage.OLDER_COPY
        ],
        1,
    ),
)
def test_joined_node_recovers_its_place_in_the_ring(
    tmp_path: Path, file: str, damage: Damage
) -> None:
    async def script(cluster: ServerCluster) -> None:
        joiner = cluster.servers[-1]
        messages = await produce(cluster, 2)
        joiner.start()
        await cluster.until(lambda: joiner.node and joiner.node.replicator.ring.version == 3)
        await asyncio.sleep(0.5)
        joiner.kill()
        apply_damage(joiner.directory / file, damage, cluster.rng)
        await cluster.start(joiner)
        status = await cluster.call("GET", "/status", via=joiner)
        assert (status["position"], status["ring_version"]) == (3, 3)
        assert {m["id"]: m["body"] for m in await cluster.consume_all(QUEUE, joiner)} == messages

    simulate(1, tmp_path, script)
