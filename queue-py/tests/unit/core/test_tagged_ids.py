"""Tests of the tags in message IDs, their UUID form, and the marks that tagged epochs combine."""

from uuid import UUID

import msgspec
import pytest

from message_queue.core.delivery.epoch_tags import NEVER_ISSUED, TAG_PREFIX, EpochTags
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import DEDUPE_WINDOW_MS
from message_queue.core.ids import message_id, message_uuid, pack_lsn, parse_id, tag_lsn
from message_queue.core.operations import NewMessage, Produce
from message_queue.core.replication import AckDraft, Draft, RunDraft, SetDraft
from message_queue.node.responses import render
from queue_support.delivery_helpers import restore

EPOCH, TAG = 1024, (1 << 29) - 1


@pytest.mark.parametrize("tag", [0, 1, TAG])
@pytest.mark.parametrize("partition", [0, 63])
def test_uuid_refers_to_the_same_message(partition: int, tag: int) -> None:
    native_id = message_id(partition, tag_lsn(pack_lsn(EPOCH, 7), tag))
    text = message_uuid(native_id)
    assert (str(UUID(text)), UUID(text).version) == (text, 4)
    assert parse_id(text) == parse_id(text.upper()) == (partition, tag_lsn(pack_lsn(EPOCH, 7), tag))
    assert parse_id(text[:-1] + "6") is None


@pytest.mark.parametrize("tag", [0, TAG])
def test_ids_distinguish_epochs_with_the_same_low_bits(tag: int) -> None:
    epochs = [EPOCH + (cycle << 24) for cycle in range(3)]
    tags = EpochTags(epochs[2], tag)
    tags.restore_setting(f"{TAG_PREFIX}{epochs[1]:x}", b"7")
    lsns = [pack_lsn(epoch, 1) for epoch in epochs]
    for lsn in lsns:
        tags.restore_epoch_of(lsn)
    for lsn in lsns:
        parsed = parse_id(message_uuid(message_id(5, tags.tagged(lsn))))
        assert parsed is not None
        assert (parsed.partition, tags.resolve(parsed.lsn)) == (5, lsn)
    assert tags.resolve(tag_lsn(lsns[0], 8)) >= NEVER_ISSUED


def produce(machine: PartitionMachine, now_ms: int, *dedupe_ids: str) -> None:
    messages = tuple(NewMessage(b"1", dedupe_id=dedupe_id) for dedupe_id in dedupe_ids)
    machine.produce(1, Produce("q", messages, batch=True), now_ms, 0)


def commit(machine: PartitionMachine) -> tuple[Draft, ...]:
    drafts, proposals = machine.take_batch(1 << 20)
    machine.on_proposed(proposals, machine.last_seq + 1 if drafts else 0, 0)
    machine.on_committed(machine.last_seq, 0)
    return drafts


def last_ids(machine: PartitionMachine) -> list[str]:
    _, result = machine.finished[-1]
    assert result is not None
    ids: list[str] = msgspec.json.decode(render(result).body)["ids"]
    return ids


def test_tag_is_stored_with_the_first_batch_that_is_not_rejected() -> None:
    machine = PartitionMachine(0, EPOCH, lambda _: True, tag=TAG)
    produce(machine, 0, "a")
    machine.on_rejected(machine.take_batch(1 << 20)[1], 0)
    for dedupe_id, expected_settings in (("b", 1), ("c", 0)):
        produce(machine, 0, dedupe_id)
        assert sum(isinstance(draft, SetDraft) for draft in commit(machine)) == expected_settings


def test_combined_marks_survive_a_failover_and_expire_together() -> None:
    machine = PartitionMachine(0, EPOCH, lambda _: True, tag=TAG)
    produce(machine, 0, "a")
    produce(machine, 3, "b", "c")
    _, marks, setting = commit(machine)
    assert isinstance(marks, RunDraft)
    assert isinstance(setting, SetDraft)
    successor = PartitionMachine(0, 2 * EPOCH, lambda _: True)
    restore(successor, [(pack_lsn(EPOCH, 4), marks.meta, 0)], {setting.key: setting.value}, b"", 0)
    produce(successor, 10, "b", "c")
    assert commit(successor) == ()
    assert last_ids(successor) == last_ids(machine)
    for leader in (machine, successor):
        leader.tick(DEDUPE_WINDOW_MS)
        assert commit(leader) == (AckDraft(((EPOCH, 4, 4),)),)
        assert leader.dedupe_window.memory_bytes == 0
