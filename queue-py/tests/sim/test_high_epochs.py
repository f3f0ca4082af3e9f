"""Simulations of partitions that have had so many elections that their LSNs exceed 64 bits."""

import shutil
from functools import partial
from pathlib import Path

import msgspec
import pytest

from message_queue.core.ids import message_uuid
from message_queue.core.messages import EpochRecord
from message_queue.core.operations import (
    Export,
    ExportPage,
    NewMessage,
    Publication,
    Publish,
    Redrive,
    ShowTopic,
    Subscribe,
)
from message_queue.core.placement.ring import partition_of
from message_queue.node.node import QueueNode
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]

EPOCHS_IN_64_BITS = 1 << 24
FIXTURE = Path(__file__).parents[1] / "fixtures" / "format_high_epochs.tar.xz"


async def raise_epochs(count: int, node: QueueNode) -> None:
    records = [
        EpochRecord(partition, state.current_epoch + count, state.ring)
        for partition, state in node.store.states.items()
    ]
    node.store.persist(0, records)
    await node.store.flush()


async def skip_epochs(cluster: ScriptedCluster, count: int) -> None:
    """Restart the cluster as if every partition had used up `count` epochs meanwhile."""
    for machine in cluster.machines:
        await cluster.spawn(partial(raise_epochs, count), machine)
    cluster.power_cut()
    await cluster.start_all()


def test_ids_stay_valid_and_distinct(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        ids = await cluster.produce("jobs", 0)
        for body in (1, 2):
            await skip_epochs(cluster, EPOCHS_IN_64_BITS)
            ids += await cluster.produce("jobs", body)
        messages = await cluster.consume("jobs")
        assert [message["id"] for message in messages] == ids
        assert int(messages[0]["receipt"].partition(".")[0]) > 2 * EPOCHS_IN_64_BITS
        await cluster.sleep(0.5)
        owner, other, _ = cluster.roles("jobs")
        await owner.stop()
        assert await cluster.consume("jobs") == []  # The successor has received the leases.
        await cluster.start_all()
        for _ in range(2):
            assert (await cluster.ack(message_uuid(ids[1]), via=other)).statuses == (200,)
        await skip_epochs(cluster, 0)
        assert bodies(await cluster.consume("jobs")) == [0, 2]
        for message_id in ids[::2]:
            assert (await cluster.ack(message_id, via=other)).statuses == (200,)
        await skip_epochs(cluster, 0)
        assert await cluster.consume("jobs") == []

    run_script(tmp_path, script)


def test_topics_dead_letters_and_backups_keep_working(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("jobs", max_deliveries=1)
        await cluster.configure("full", max_length=1)
        for queue in ("jobs", "full"):
            await cluster.call(Subscribe("orders", queue))
        for body in (b"1", b"2", b"3"):
            await cluster.call(Publish("orders", (Publication(NewMessage(body)),)))
            await skip_epochs(cluster, EPOCHS_IN_64_BITS)
        await cluster.call(Subscribe("orders", "late"))
        messages = await cluster.consume("jobs", visibility_ms=100)
        assert bodies(messages) == [1, 2, 3]
        await cluster.sleep(1)
        assert (await cluster.ack(messages[2]["id"])).statuses == (409,)
        assert (await cluster.call(Redrive("jobs.dead")))["messages"] == 3
        page, records = ExportPage([], 0, 0), 0
        for machine in cluster.machines:
            export = Export(partition_of("jobs"), page.position, page.upto)
            response = await cluster.request(export, machine)
            page = msgspec.msgpack.decode(response.body, type=ExportPage)
            records += sum(b'"type":"message"' in record for record in page.records)
        assert records == 3
        await skip_epochs(cluster, 0)
        assert bodies(await cluster.consume("jobs")) == [1, 2, 3]
        assert await cluster.consume("late") == []

    run_script(tmp_path, script)


def test_stored_positions_progress_and_notes_are_opened(tmp_path: Path) -> None:
    """The fixture's topic has sent 1, 2 and 3 to `jobs` and `deleted`, but only 1 to `full`.

    The three messages in `jobs` are on their way to `jobs.dead`, which has room for one.
    """

    async def script(cluster: ScriptedCluster) -> None:
        for machine in cluster.machines:
            machine.erase()
        shutil.unpack_archive(FIXTURE, tmp_path)
        await cluster.start_all()
        topic = await cluster.call(ShowTopic("orders"))
        assert [item["pending"] for item in topic["subscriptions"]] == [0, 2, 0]
        for queue in ("full", "jobs.dead"):
            await cluster.configure(queue, max_length=None)
        await cluster.sleep(6)
        expected = {"deleted": [], "jobs": [], "full": [1, 2, 3], "jobs.dead": [1, 2, 3]}
        assert {queue: bodies(await cluster.consume(queue)) for queue in expected} == expected

    run_script(tmp_path, script)
