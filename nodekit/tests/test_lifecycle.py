"""Tests for the lifecycle of data directories, with real files and reports passed by hand."""

import os
import shutil
import sys
from collections.abc import Sequence
from enum import Enum
from itertools import permutations, product
from pathlib import Path
from random import Random
from unittest import mock

import pytest
from msgspec.structs import replace

from nodekit.config.settings import ConfigError
from nodekit.lifecycle import record
from nodekit.lifecycle.decision import decide
from nodekit.lifecycle.directory import OpenDirectoryFacts
from nodekit.lifecycle.facts import Condition, History, Inspection, Report, Run, Sighting, State
from nodekit.lifecycle.lifecycle import Lifecycle

NAMES = ("a", "b", "c")


class Wait(Enum):
    PEERS = "Start them"


class ToyFacts(OpenDirectoryFacts):
    """The facts of a service whose repair needs two intact peers."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def members(self) -> Sequence[str]:
        return NAMES

    def find_missing_proof(self, peers: Sequence[Report]) -> Wait | None:
        return (
            None if sum(peer.condition is Condition.INTACT for peer in peers) >= 2 else Wait.PEERS
        )

    def position(self) -> int:
        return inspect(self.directory).position

    def has_moved(self) -> bool:
        return False

    def on_change(self) -> None:
        pass


def inspect(directory: Path) -> Inspection:
    """Inspect the directory of a service whose only data is a number."""
    file = directory / "data"
    if not file.exists():
        return Inspection(Condition.EMPTY)
    return Inspection(Condition.INTACT, int(file.read_text("utf-8")))


def load(directory: Path, name: str, **options: bool) -> Lifecycle:
    directory.mkdir(parents=True, exist_ok=True)
    node = Lifecycle(directory, "toy", name, ToyFacts(directory), fresh_start="", **options)
    node.load(inspect(directory))
    return node


async def save(node: Lifecycle) -> None:
    node.open(ToyFacts(node.directory))
    await node.wait_until_recorded()
    await node.close()


async def exchange(nodes: Sequence[Lifecycle]) -> None:
    """Let the nodes save their records and report to each other until nothing is left to learn."""
    for _ in range(3):
        for node in nodes:
            node.open(ToyFacts(node.directory))
            await node.wait_until_recorded()
        for sender, recipient in permutations(nodes, 2):
            if recipient.observe(sender.report()) is None:
                recipient.on_link_up(sender.report())
        for node in nodes:
            await node.close()


async def run_cluster(root: Path, position: int) -> list[Lifecycle]:
    """Start all nodes, repair those that may be repaired, and write up to `position`."""
    nodes = [load(root / name, name) for name in NAMES]
    await exchange(nodes)
    for node in nodes:
        assert node.state in (State.BOOTSTRAPPING, State.SERVING, State.REPAIRING)
        if node.condition is Condition.OUTDATED:
            node.set_aside([node.directory / "data"])
        (node.directory / "data").write_text(str(position), "utf-8")
        node.update(inspect(node.directory))
    await exchange(nodes)
    assert {node.state for node in nodes} == {State.SERVING}
    assert len({node.record.cluster_id for node in nodes}) == 1
    return nodes


@pytest.mark.parametrize("clock_step_s", [0, -86_400])
@pytest.mark.parametrize("steps", list(product(("restart", "empty", "first"), repeat=3)))
async def test_only_the_latest_directory_of_a_member_serves(
    tmp_path: Path, steps: tuple[str, ...], clock_step_s: int
) -> None:
    copies: list[Path] = []
    with (
        mock.patch.object(record, "time") as clock,
        mock.patch("secrets.randbelow", Random(0).randrange),
    ):
        for position, step in enumerate(("restart", *steps), 1):
            clock.time.return_value = 1e9 + position * (1 + clock_step_s)
            if step != "restart":
                shutil.rmtree(tmp_path / "a")
            if step == "first":
                shutil.copytree(copies[0], tmp_path / "a")
            await run_cluster(tmp_path, position)
            copies.append(shutil.copytree(tmp_path / "a", tmp_path / f"copy{position}"))
        for copy in copies:
            node = load(copy, "a")
            node.observe(load(tmp_path / "b", "b").report())
            assert node.state is (State.SERVING if copy == copies[-1] else State.WAITING)


async def test_empty_directory_that_only_waited_does_not_supersede_the_real_one(
    tmp_path: Path,
) -> None:
    await run_cluster(tmp_path, 1)
    nodes = [load(tmp_path / "mount point", "a"), load(tmp_path / "b", "b")]
    await exchange(nodes)
    assert [node.state for node in nodes] == [State.WAITING, State.SERVING]
    nodes = [load(tmp_path / name, name) for name in "ab"]
    await exchange(nodes)
    assert [node.state for node in nodes] == [State.SERVING, State.SERVING]


async def test_other_clusters_directory_is_refused_and_disturbs_no_peer(tmp_path: Path) -> None:
    await run_cluster(tmp_path / "old", 9)
    await run_cluster(tmp_path, 1)
    nodes = [load(tmp_path / path, path[-1]) for path in ("old/a", "b", "c")]
    await exchange(nodes)
    assert [node.state for node in nodes] == [State.REFUSED, State.SERVING, State.SERVING]
    assert nodes[1].warnings()
    await run_cluster(tmp_path / "old", 10)
    await run_cluster(tmp_path, 2)


async def test_second_process_is_refused_while_the_first_is_linked(tmp_path: Path) -> None:
    original, peer, _ = await run_cluster(tmp_path, 1)
    clone = load(shutil.copytree(tmp_path / "a", tmp_path / "clone"), "a")
    await exchange([clone, peer, original])
    assert (clone.state, original.state) == (State.REFUSED, State.SERVING)


async def test_linked_peer_can_outdate_a_serving_node_with_only_a_sighting(tmp_path: Path) -> None:
    node, peer, _ = await run_cluster(tmp_path, 1)
    report = peer.report("a")
    node.observe(report)
    node.observe(replace(report, position=2))
    assert node.state is State.SERVING
    later = Sighting("another directory", report.sightings["a"].run + 1, 9)
    node.observe(replace(report, sightings={"a": later}))
    assert node.condition is Condition.OUTDATED


async def test_accepted_loss_makes_an_old_copy_current(tmp_path: Path) -> None:
    await run_cluster(tmp_path, 1)
    copy = shutil.copytree(tmp_path / "a", tmp_path / "copy")
    await run_cluster(tmp_path, 2)
    with mock.patch.object(record, "time") as clock:
        clock.time.return_value = 5e9
        record.accept_loss(copy, load(copy, "a").record, inspect(copy))
    node = load(copy, "a")
    node.observe(load(tmp_path / "b", "b").report())
    assert node.state is State.SERVING


@pytest.mark.parametrize("name", [record.RECORD_FILE, record.SIGHTINGS_FILE])
async def test_one_damaged_record_file_is_restored_from_the_other(
    tmp_path: Path, name: str
) -> None:
    before = (await run_cluster(tmp_path, 1))[0].status()
    (tmp_path / "a" / name).write_bytes(b"\0" * 100)
    assert (await run_cluster(tmp_path, 1))[0].status() == before
    assert before.directory_id in (tmp_path / "a" / name).read_text("utf-8")


async def test_missing_data_is_damage_and_not_a_first_start(tmp_path: Path) -> None:
    await run_cluster(tmp_path, 1)
    (tmp_path / "a/data").rename(tmp_path / "data")
    node = load(tmp_path / "a", "a")
    await save(node)
    assert (node.condition, node.state) == (Condition.DAMAGED, State.WAITING)
    (tmp_path / "data").rename(tmp_path / "a/data")
    assert load(tmp_path / "a", "a").state is State.SERVING


def test_directory_must_be_prepared_for_this_member(tmp_path: Path) -> None:
    with pytest.raises(ConfigError):
        load(tmp_path, "a", require_prepared=True)
    record.prepare_directory(tmp_path, "toy", "a")
    assert load(tmp_path, "a", require_prepared=True).state is State.BOOTSTRAPPING
    with pytest.raises(ConfigError):
        load(tmp_path, "b", require_prepared=True)


def test_decisions_are_safe_in_every_situation_of_three_nodes() -> None:
    situations = list(product(Condition, ("", "one", "two")))
    for cluster, running_count in product(product(situations, repeat=3), (1, 2, 3)):
        reports = [
            Report(member=name, condition=condition, cluster_id=cluster_id, members=NAMES)
            for name, (condition, cluster_id) in zip(NAMES, cluster, strict=True)
        ]
        serving_clusters = set()
        for me in reports[:running_count]:
            known = [peer for peer in reports if peer is not me]
            running = known[: running_count - 1]
            state, reason, _ = decide(me, known, running, ToyFacts(Path()))
            if state is State.SERVING:
                assert me.condition is Condition.INTACT
                serving_clusters.add(me.cluster_id)
            elif state is State.BOOTSTRAPPING:
                assert me.condition is Condition.EMPTY
                assert not any(report.cluster_id for report in reports)
            elif state is State.REPAIRING:
                assert [peer.condition for peer in running] == [Condition.INTACT] * 2
                assert len({report.cluster_id for report in reports} - {""}) <= 1
                assert me.condition not in (Condition.INTACT, Condition.UNREADABLE)
            else:
                assert reason
        assert len(serving_clusters - {""}) <= 1


def test_first_format_of_the_record_is_readable(tmp_path: Path) -> None:
    """Do not change these bytes. Any later format must be able to read them."""
    (tmp_path / record.RECORD_FILE).write_bytes(
        b'{"service":"toy","member":"a","cluster_id":"c1","history":{"directory_id":"d1",'
        b'"first_run":5,"runs":[[5,0],[8,40]]},"sightings":{"b":["d2",7,41]},"crc32":"77be4668"}'
    )
    history = History("d1", 5, (Run(5, 0), Run(8, 40)))
    expected = record.Record("toy", "a", "c1", history, {"b": Sighting("d2", 7, 41)})
    assert record.read_record(tmp_path) == expected


def test_sighting_with_a_written_mark_is_readable(tmp_path: Path) -> None:
    """Do not change these bytes either."""
    (tmp_path / record.RECORD_FILE).write_bytes(
        b'{"service":"toy","member":"a","cluster_id":"c","history":{"directory_id":"",'
        b'"first_run":0,"runs":[]},"sightings":{"b":["e",20,7,true]},"crc32":"c46b066c"}'
    )
    sightings = {"b": Sighting("e", 20, 7, has_written=True)}
    assert record.read_record(tmp_path) == record.Record("toy", "a", "c", sightings=sightings)


@pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="requires root")
def test_files_that_root_updates_keep_their_owner(tmp_path: Path) -> None:
    os.chown(tmp_path, 54321, 54321)
    record.prepare_directory(tmp_path, "toy", "a")
    (tmp_path / f"{record.SIGHTINGS_FILE}.new").touch()
    updated = record.Record("toy", "a", "cluster")
    record.write_record(tmp_path, updated)
    assert record.read_record(tmp_path) == updated
    assert {path.stat().st_uid for path in tmp_path.iterdir()} == {54321}


@pytest.mark.parametrize(
    ("sighting", "is_covered"),
    [
        (Sighting("d", 20, 7, has_written=True), False),  # A copy has continued on its own.
        (Sighting("d", 20, 7), True),  # The run changed nothing, or a crash has hidden it.
        (Sighting("d", 10, 7, has_written=True), True),
        (Sighting("d", 5, 2, has_written=True), True),  # The history no longer lists that run.
    ],
)
def test_higher_position_does_not_cover_the_writes_of_a_copy(sighting, is_covered) -> None:
    assert History("d", 1, (Run(10, 3), Run(30, 9))).covers(sighting) is is_covered
