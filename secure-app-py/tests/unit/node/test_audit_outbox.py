"""Tests that every decided write gets exactly one audit entry, even after a crash."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from secure_store.core.audit import AuditWatermark, VerifyCode, verify
from secure_store.core.changes import AuditInfo, PutValue, encode_changes
from secure_store.core.records import ORIGIN, Record, next_record
from secure_store.node.audit_outbox import MAX_LINES_AFTER_WATERMARK, AuditOutbox
from secure_store.storage.audit_files import raw_lines
from secure_store.storage.audit_log import AuditLog
from secure_store.storage.keyring import Keyring

KEY = b"m" * 32


def history(count: int, *, node: str = "nodeA") -> list[tuple[tuple, Record]]:
    """Return (changes, record) pairs for `count` audited writes."""
    made = []
    last = ORIGIN
    for n in range(1, count + 1):
        changes = (
            PutValue(f"k{n}", 1, b"1", n, 0),
            AuditInfo(node, "set_value", "127.0.0.1", f"k{n}", f"req-{n}", 1_000 + n, "me"),
        )
        record = next_record("c", last, 1, encode_changes(changes))
        last = record.position
        made.append((changes, record))
    return made


class World:
    """One node's audit directory, which a test can reopen and damage."""

    def __init__(self, path: Path) -> None:
        self.path = path / "audit.log"
        self.keyring = Keyring.open_or_create(path / "keyring.json", KEY)

    def open(self) -> tuple[AuditLog, AuditOutbox]:
        audit = AuditLog("nodeA", "log", self.keyring, (self.path,), on_state=lambda _: None)
        audit.start()
        return audit, AuditOutbox("nodeA", audit)

    def lose_lines(self, count: int) -> None:
        lines = list(raw_lines(self.path))
        self.path.write_bytes(b"".join(lines[: len(lines) - count]))

    def records(self) -> list[int]:
        """Verify the chain, and return the record numbers that its entries refer to."""
        assert verify(raw_lines(self.path), self.keyring.audit_mac_key).code is VerifyCode.OK
        found = [msgspec.json.decode(raw).get("record", 0) for raw in raw_lines(self.path)]
        return [number for number in found if number]


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


async def run(world: World, made: list[tuple[tuple, Record]]) -> AuditWatermark:
    """Decide all records, stop cleanly, and return the watermark that could be saved."""
    audit, outbox = world.open()
    for changes, record in made:
        line = outbox.on_decided(changes, record.seq)
        assert line == audit.last_seq
        if (filed := audit.wait_written(line)) is not None:
            await filed
    audit.stop()
    return outbox.durable_watermark()


async def test_a_line_is_in_the_file_before_it_counts_as_written(world: World) -> None:
    made = history(3)
    audit, outbox = world.open()
    for changes, record in made:
        line = outbox.on_decided(changes, record.seq)
        if (filed := audit.wait_written(line)) is not None:
            await filed
        assert world.records()[-1] == record.seq
    audit.stop()


async def test_lines_that_a_power_cut_lost_are_written_at_the_start_once(world: World) -> None:
    made = history(6)
    await run(world, made)
    world.lose_lines(2)
    for expected in (2, 0):  # The second start has nothing to recover.
        audit, outbox = world.open()
        kept = [record for _, record in made]
        assert outbox.recover(AuditWatermark(1, 1), kept, 6) == expected
        audit.stop()
        assert world.records() == [1, 2, 3, 4, 5, 6]


async def test_what_is_decided_after_the_start_gets_its_line_then_and_only_once(world) -> None:
    made = history(5)
    await run(world, made[:4])
    world.lose_lines(2)  # Entries 3 and 4 are lost. Record 5 was never decided.
    audit, outbox = world.open()
    assert outbox.recover(AuditWatermark(), [record for _, record in made], 3) == 1
    for changes, record in made:
        outbox.on_decided(changes, record.seq)  # The engine replays unapplied records.
    audit.stop()
    assert world.records() == [1, 2, 3, 4, 5]


async def test_a_line_that_is_there_is_not_written_again_when_its_record_is_decided_anew(
    world: World,
) -> None:
    made = history(3)
    await run(world, made)
    audit, outbox = world.open()
    assert outbox.recover(AuditWatermark(), [record for _, record in made], 1) == 0
    for changes, record in made:
        assert outbox.on_decided(changes, record.seq) == 0
    audit.stop()
    assert world.records() == [1, 2, 3]


async def test_the_node_that_took_the_request_tells_of_it_and_no_other(world: World) -> None:
    made = history(3, node="nodeB")
    audit, outbox = world.open()
    for changes, record in made:
        assert outbox.on_decided(changes, record.seq) == 0
    assert outbox.recover(AuditWatermark(), [record for _, record in made], 3) == 0
    assert outbox.durable_watermark() == AuditWatermark(3, 0)
    audit.stop()
    assert world.records() == []


async def test_another_history_with_the_same_numbers_has_lines_of_its_own(world: World) -> None:
    await run(world, history(4))
    audit, outbox = world.open()
    old = [record for _, record in history(4)]
    outbox.recover(AuditWatermark(1, 1), old, 1)
    outbox.on_snapshot(2)  # Records 3 and 4 have been quarantined.
    assert (outbox.durable_watermark(), outbox.installs) == (AuditWatermark(2, 1), 1)
    changes = (AuditInfo("nodeA", "set_value", "", "other", "other-3", 9_000, "me"),)
    assert outbox.on_decided(changes, 3) > 0
    audit.stop()
    assert world.records() == [1, 2, 3, 4, 3]


async def test_only_what_is_durable_may_be_saved_as_told(world: World) -> None:
    made = history(2)
    audit, outbox = world.open()
    outbox.on_decided(*_of(made[0]))
    assert outbox.durable_watermark() == AuditWatermark()
    durable = audit.append(
        "x", addr="", outcome="denied", request_id="", status=403, who="", urgent=True
    )
    assert durable is not None
    await durable
    assert outbox.durable_watermark() == AuditWatermark(1, 1)
    audit.stop()


async def test_a_start_looks_at_few_lines_however_much_was_read(world: World) -> None:
    audit, outbox = world.open()
    changes, record = history(1)[0]
    outbox.on_decided(changes, record.seq)
    for _ in range(MAX_LINES_AFTER_WATERMARK + 10):
        audit.append_read("get", "127.0.0.1", "r", "me", "k")
    durable = audit.append(
        "x", addr="", outcome="denied", request_id="", status=403, who="", urgent=True
    )
    assert durable is not None
    assert outbox.durable_watermark().line == 0, "the entries are not durable yet"
    await durable
    outbox.durable_watermark()
    marked = outbox.durable_watermark()
    assert marked == AuditWatermark(1, audit.seq)
    audit.stop()


def _of(made: tuple[tuple, Record]) -> tuple[tuple, int]:
    return made[0], made[1].seq


async def test_lines_that_wait_for_their_records_decision_are_found_by_the_next_start_too(
    world: World,
) -> None:
    """Crash twice, the second time before all records of the first run are decided again."""
    made = history(6)
    told = await run(world, made[:2])
    await run(world, made[2:])  # No watermark is saved after record 2.
    audit, outbox = world.open()
    assert outbox.recover(told, [record for _, record in made], 4) == 0
    # Records 5 and 6 have entries, but are not decided again yet.
    saved = outbox.durable_watermark()
    audit.stop()
    assert saved.record == 4
    audit, outbox = world.open()
    assert outbox.recover(saved, [record for _, record in made], 6) == 0
    assert outbox.durable_watermark() == AuditWatermark(6, audit.last_seq)
    audit.stop()
    assert world.records() == [1, 2, 3, 4, 5, 6]
