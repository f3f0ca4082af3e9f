"""Tests that a temporarily wrong wall clock does not advance the agreed time."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from secure_store.core.changes import PutValue, encode_changes
from secure_store.core.cluster_clock import WINDOW_MS, ConservativeClock
from secure_store.core.effects import DurableState
from secure_store.core.records import ORIGIN, next_record
from secure_store.core.tokens import TokenSet
from secure_store.storage.database import Database
from secure_store.storage.keyring import Keyring

HOUR_MS = 3_600_000
NOON_MS = 1_800_000_000_000


def test_an_hour_ahead_for_some_seconds_is_not_believed() -> None:
    time = ConservativeClock(NOON_MS, 0)
    for steady_ms in range(0, 3 * WINDOW_MS, 2_000):
        is_wrong = 100_000 <= steady_ms < 130_000
        wall_ms = NOON_MS + steady_ms + (HOUR_MS if is_wrong else 0)
        assert time.update(wall_ms, steady_ms) == NOON_MS + steady_ms


def test_a_start_with_a_wrong_clock_goes_on_from_the_last_record() -> None:
    time = ConservativeClock(NOON_MS, 50_000)
    assert time.update(NOON_MS + HOUR_MS, 51_000) == NOON_MS + 1_000
    assert time.update(NOON_MS + 2_000, 52_000) == NOON_MS + 2_000


def test_a_clock_that_stays_ahead_is_believed_in_the_end_and_one_that_goes_back_at_once() -> None:
    time = ConservativeClock(0, 0)  # No time has been stored.
    for steady_ms in range(0, WINDOW_MS + 1, 10_000):
        assert time.update(NOON_MS + steady_ms, steady_ms) == steady_ms
    later = WINDOW_MS + 10_000
    assert time.update(NOON_MS + later, later) == NOON_MS + later
    assert time.update(NOON_MS - HOUR_MS, later) == NOON_MS - HOUR_MS


def test_a_clock_that_is_wrong_at_a_write_and_at_the_next_start_is_not_believed(
    tmp_path: Path,
) -> None:
    keyring = Keyring.open_or_create(tmp_path / "keyring.json", b"m" * 32)
    wrong_ms = NOON_MS + HOUR_MS
    with closing(Database(tmp_path / "store.db", keyring, writable=True)) as database:
        time = ConservativeClock(database.agreed_ms(NOON_MS), 0)
        written = PutValue("k", 1, b"1", wrong_ms, wrong_ms + 1)
        record = next_record("c", ORIGIN, 1, encode_changes((written,)))
        with database.transaction():
            database.append((record,))
            database.save_state(DurableState())
            database.apply_records((record,), TokenSet(), time.update(wrong_ms, 1_000))
    with closing(Database(tmp_path / "store.db", keyring)) as database:
        again = ConservativeClock(database.agreed_ms(wrong_ms), 5)
    assert again.update(wrong_ms, 5) == NOON_MS + 1_000
