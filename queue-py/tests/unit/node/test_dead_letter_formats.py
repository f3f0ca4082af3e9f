"""Tests that a new leader resumes from each stored format of notes and dead letters."""

from pathlib import Path

import msgspec
import pytest

from message_queue.core.ids import parse_id
from message_queue.core.operations import NewMessage, Produce
from queue_support.solo_partition import SoloNode, consume, produce_numbered, queue_length, until

PROVENANCE = b'"source_id":"x","source":"s","reason":"max_deliveries","nack_reason":"why"'


async def fail_over_with_note(node: SoloNode, queue: str, key: str, note: object) -> None:
    assert await (await node.lead(queue)).store_note(key, msgspec.msgpack.encode(note))
    node.crash()
    await node.lead(queue)


@pytest.mark.parametrize(("more_fields", "reason"), [([], None), ([["why"]], "why")])
async def test_note_of_a_move(
    tmp_path: Path, more_fields: list[object], reason: str | None
) -> None:
    async with SoloNode.opened(tmp_path) as node:
        [message_id] = await produce_numbered(node, "s", 1)
        note = [[[parse_id(message_id).lsn, 5]], *more_fields]
        await fail_over_with_note(node, "s", "note/dead/s", note)
        await until(lambda: queue_length(node, "s") == 0)
        [letter] = await consume(node, "s.dead", 9)
        assert letter.get("nack_reason") == reason


@pytest.mark.parametrize(("kind", "moved"), [("0.6.0", [0, 1]), ("counted", [0]), ("single", [2])])
async def test_note_of_a_redrive(tmp_path: Path, kind: str, moved: list[int]) -> None:
    async with SoloNode.opened(tmp_path) as node:
        letters = tuple(NewMessage(b"%d" % n, provenance=PROVENANCE) for n in range(3))
        response = await node.execute(Produce("s.dead", letters, batch=True))
        last = parse_id(msgspec.json.decode(response.body)["ids"][-1]).lsn
        notes = {
            "0.6.0": ["s", last, 2, False, None],
            "counted": ["s", last, 2, False, None, None, 1],
            "single": ["s", 0, 1, False, None, last, 0],
        }
        await fail_over_with_note(node, "s.dead", "note/redrive/s.dead", notes[kind])
        leader = await node.lead("s.dead")
        await until(lambda: not leader.mover.redriving)
        assert [message["body"] for message in await consume(node, "s", 9)] == moved
        assert {letter["nack_reason"] for letter in await consume(node, "s.dead", 9)} == {"why"}
