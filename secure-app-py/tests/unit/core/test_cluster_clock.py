"""Tests that a temporarily wrong wall clock does not advance the agreed time.

The agreed time is the conservative time that a node stores in its database. It follows a forward
jump of the wall clock only after the jump has lasted for `WINDOW_MS`.
"""

from contextlib import closing
from pathlib import Path

from secure_store.core.access.tokens import TokenSet
from secure_store.core.keyspace.changes import PutValue, encode_changes
from secure_store.core.keyspace.cluster_clock import WINDOW_MS, ConservativeClock
from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.records import EMPTY_LOG, next_record
from secure_store.storage.database.database import Database
from secure_store.storage.keyring import Keyring

HOUR_MS = 3_600_000
NOON_MS = 1_800_000_000_000


def test_brief_forward_jump_is_ignored() -> None:
    clock = ConservativeClock(NOON_MS, 0)
    for monotonic_ms in range(0, 3 * WINDOW_MS, 2_000):
        is_wrong = 100_000 <= monotonic_ms < 130_000
        wall_ms = NOON_MS + monotonic_ms + (HOUR_MS if is_wrong else 0)
        assert clock.update(wall_ms, monotonic_ms) == NOON_MS + monotonic_ms


def test_restart_with_wrong_clock_continues_from_stored_time() -> None:
    clock = ConservativeClock(NOON_MS, 50_000)
    assert clock.update(NOON_MS + HOUR_MS, 51_000) == NOON_MS + 1_000
    assert clock.update(NOON_MS + 2_000, 52_000) == NOON_MS + 2_000


def test_lasting_forward_jump_and_backward_jump_are_followed() -> None:
    clock = ConservativeClock(0, 0)  # No time has been stored.
    for monotonic_ms in range(0, WINDOW_MS + 1, 10_000):
        assert clock.update(NOON_MS + monotonic_ms, monotonic_ms) == monotonic_ms
    after_window_ms = WINDOW_MS + 10_000
    assert clock.update(NOON_MS + after_window_ms, after_window_ms) == NOON_MS + after_window_ms
    assert clock.update(NOON_MS - HOUR_MS, after_window_ms) == NOON_MS - HOUR_MS


def test_wrong_clock_during_write_and_restart_is_ignored(tmp_path: Path) -> None:
    keyring = Keyring.open_or_create(tmp_path / "keyring.json", b"m" * 32)
    wrong_ms = NOON_MS + HOUR_MS
    with closing(Database(tmp_path / "store.db", keyring, writable=True)) as database:
        clock = ConservativeClock(database.agreed_ms(NOON_MS), 0)
        written = PutValue("k", 1, b"1", wrong_ms, wrong_ms + 1)
        record = next_record("c", EMPTY_LOG, 1, encode_changes((written,)))
        with database.transaction():
            database.append((record,))
            database.save_state(DurableState())
            database.apply_records((record,), TokenSet(), clock.update(wrong_ms, 1_000))
    with closing(Database(tmp_path / "store.db", keyring)) as database:
        restarted = ConservativeClock(database.agreed_ms(wrong_ms), 5)
    assert restarted.update(wrong_ms, 5) == NOON_MS + 1_000
