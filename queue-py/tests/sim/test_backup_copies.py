"""Simulations of a backup during which messages and a topic's pending copies move."""

from io import BytesIO
from itertools import count
from pathlib import Path

import msgspec
import pytest

from message_queue.cli.backup_pages import PageMerger
from message_queue.core.backup_records import BackupPage, MessageRecord
from message_queue.core.placement.ring import partition_of
from message_queue.node.partition.body_reader import BodyReader
from queue_support.sim.client_world import World, simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]
FIRST, MIDDLE, LAST = (
    next(name for n in count() if partition_of(name := f"q{n}") == partition)
    for partition in (0, 30, 63)
)


async def fill(world: World, topic: str) -> None:
    """Put the first of 20 messages of one group into the queue `MIDDLE`."""
    settings = {"max_length": 1, "max_deliveries": 1, "dead_letter": FIRST}
    await world.request("PUT", f"/queues/{MIDDLE}", settings)
    await world.request("PUT", f"/topics/{topic}/subscriptions/{MIDDLE}")
    messages = [{"body": n, "group_id": "g"} for n in range(20)]
    await world.request("POST", "/publish", {"topic": topic, "messages": messages})


async def back_up(world: World) -> list[MessageRecord]:
    merger, records, after = PageMerger(BytesIO()), [], ""
    while True:
        body = await world.request("GET", f"/admin/backup?after={after}")
        page = msgspec.convert(body, BackupPage, str_keys=True)
        records += [record for record in merger.add(page) if isinstance(record, MessageRecord)]
        if not (after := page.next):
            return [*records, *merger.finish()]


@pytest.mark.parametrize("topic", [FIRST, MIDDLE, LAST])
def test_copies_that_arrive_during_every_pass_are_saved_once_and_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, topic: str
) -> None:
    async def scenario(world: World) -> None:
        limits, read = count(3, 2), BodyReader.read

        async def admit_and_read(reader: BodyReader, lsns: list[int]) -> object:
            if reader.machine.partition == partition_of(MIDDLE):
                await world.request("PUT", f"/queues/{MIDDLE}", {"max_length": next(limits)})
                await world.sleep(1.2)
            return await read(reader, lsns)

        await fill(world, topic)
        monkeypatch.setattr(BodyReader, "read", admit_and_read)
        records = await back_up(world)
        assert [int(record.body) for record in records] == list(range(20))
        assert 0 < sum(record.pending for record in records) < 19

    simulate(1, tmp_path, scenario)


def test_copy_that_becomes_a_dead_letter_during_the_last_pass_is_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        read = BodyReader.read

        async def fail_and_read(reader: BodyReader, lsns: list[int]) -> object:
            if reader.machine.partition == partition_of(MIDDLE):
                await world.request("GET", f"/consume?queue={MIDDLE}&visibility_ms=1")
                await world.sleep(1.5)
            return await read(reader, lsns)

        await fill(world, LAST)
        monkeypatch.setattr(BodyReader, "read", fail_and_read)
        records = await back_up(world)
        dead, queued = (
            [int(record.body) for record in records if record.queue == queue]
            for queue in (FIRST, MIDDLE)
        )
        assert dead == list(range(len(dead)))
        assert queued == list(range(queued[0], 20))
        # Nothing is missing. Guarantee 13 allows a new dead letter to appear in both queues.
        assert 0 < queued[0] <= len(dead)

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize("is_redriven", [False, True], ids=["dead_letter", "redrive"])
def test_message_that_moves_to_an_already_read_partition_is_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_redriven: bool
) -> None:
    queue, dead = (FIRST, LAST) if is_redriven else (LAST, FIRST)

    async def scenario(world: World) -> None:
        read = BodyReader.read

        async def fail_delivery() -> None:
            await world.request("GET", f"/consume?queue={queue}&visibility_ms=1")
            await world.sleep(1.5)

        async def move_and_read(reader: BodyReader, lsns: list[int]) -> object:
            if reader.machine.partition == partition_of(MIDDLE):
                monkeypatch.setattr(BodyReader, "read", read)
                if is_redriven:
                    await world.request("POST", f"/queues/{queue}/redrive")
                else:
                    await fail_delivery()
            return await read(reader, lsns)

        await world.request("PUT", f"/queues/{queue}", {"max_deliveries": 1, "dead_letter": dead})
        await world.produce(queue, 1)
        await world.produce(MIDDLE, 1)
        if is_redriven:
            await fail_delivery()
        monkeypatch.setattr(BodyReader, "read", move_and_read)
        assert [record.queue for record in await back_up(world)] == [MIDDLE, FIRST]

    simulate(1, tmp_path, scenario)
