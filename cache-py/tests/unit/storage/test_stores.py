"""Tests of the backing stores: garbage collection, handover and external origins."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from cache_support.fake_origin import FakeOrigin
from mesi_cache.config import ConfigError
from mesi_cache.core.records import Outcome, Record
from mesi_cache.storage import sqlite_store, store
from mesi_cache.storage.origin_store import OriginStore
from mesi_cache.storage.sqlite_store import SqliteFile, SqliteStore
from mesi_cache.storage.store import (
    EXPIRY_GRACE_MS,
    LoadResult,
    MemoryStore,
    SaveBatch,
    Store,
    StoreUnavailableError,
)

NOW_MS = 1_700_000_000_000.0


@pytest.fixture
def threads() -> Iterator[tuple[ThreadPoolExecutor, ThreadPoolExecutor]]:
    with ThreadPoolExecutor(1) as reader, ThreadPoolExecutor(1) as writer:
        yield reader, writer


@pytest.fixture(params=["memory", "sqlite"])
async def kept(
    request: pytest.FixtureRequest,
    tmp_path: Path,
    threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor],
) -> AsyncIterator[Store]:
    if request.param == "memory":
        yield MemoryStore()
        return
    opened = SqliteStore(SqliteFile(tmp_path / "m.db", "me", "sqlite"), *threads)
    yield opened
    opened.close()


async def save(into: Store, *records: tuple[str, Record], wall_ms: float = NOW_MS) -> None:
    await into.save(SaveBatch(records, [], [], wall_ms))


async def one(of: Store, key: str) -> LoadResult:
    return (await of.load([key]))[0]


async def test_tombstones_go_and_their_versions_never_come_again(
    kept: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "MAX_TOMBSTONES", 10)
    monkeypatch.setattr(sqlite_store, "MAX_TOMBSTONES", 10)
    keys = [f"k{number}" for number in range(150)]
    for number, key in enumerate(keys):
        await save(kept, (key, Record(None, number + 1)), ("alive", Record(b"1", number + 1)))
    if isinstance(kept, SqliteStore):
        rows = len(kept._file.rows(keys))
    else:
        assert isinstance(kept, MemoryStore)
        rows = len(kept._records) - 1
    assert rows <= 11
    for number, key in enumerate(keys):
        record = await one(kept, key)
        assert isinstance(record, Record)
        assert record.value is None
        assert record.version >= number + 1
    assert await one(kept, "alive") == Record(b"1", 150)
    assert await one(kept, "never written") is None


async def test_a_value_whose_time_is_long_over_is_removed_and_its_version_stays_used(
    kept: Store,
) -> None:
    expires_ms = int(NOW_MS) + 1000
    await save(kept, ("short", Record(b"1", 7, expires_ms)), ("ever", Record(b"1", 1)))
    await save(kept, wall_ms=expires_ms + EXPIRY_GRACE_MS - 1)
    assert await one(kept, "short") == Record(b"1", 7, expires_ms)  # Still within the grace period.
    await save(kept, wall_ms=expires_ms + EXPIRY_GRACE_MS + 1)
    assert await one(kept, "short") == Record(None, 7)
    assert await one(kept, "ever") == Record(b"1", 1)


async def test_a_value_written_again_is_not_removed_for_its_old_deadline(kept: Store) -> None:
    expires_ms = int(NOW_MS) + 1000
    await save(kept, ("k", Record(b"1", 1, expires_ms)))
    await save(kept, ("k", Record(b"2", 2)))
    await save(kept, wall_ms=expires_ms + EXPIRY_GRACE_MS + 1)
    assert await one(kept, "k") == Record(b"2", 2)


async def test_keys_that_no_client_can_name_are_kept_like_others(kept: Store) -> None:
    await save(kept, ("\x00once\x00a", Record(b"1", 1)), ("\x00once\x00b", Record(b"2", 1)))
    assert await kept.load(["\x00once\x00a", "\x00once\x00b", "\x00once\x00"]) == [
        Record(b"1", 1),
        Record(b"2", 1),
        None,
    ]


async def test_names_of_changes_are_kept_until_their_time_is_over(
    tmp_path: Path, threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor]
) -> None:
    file = SqliteFile(tmp_path / "m.db", "me", "sqlite")
    rows = [(f"n{number}", "print", int(NOW_MS) + number, Outcome("done", 1)) for number in (5, 9)]
    await SqliteStore(file, *threads).save(SaveBatch([], [], rows, NOW_MS))
    assert file.restored().idempotency_rows == rows
    await SqliteStore(file, *threads).save(SaveBatch([], [], [], NOW_MS + 6))
    assert file.restored().idempotency_rows == rows[1:]
    file.close()


def test_a_file_made_for_another_store_is_refused(tmp_path: Path) -> None:
    SqliteFile(tmp_path / "m.db", "me", "sqlite").close()
    with pytest.raises(ConfigError, match="was created for sqlite, not for http://origin"):
        SqliteFile(tmp_path / "m.db", "me", "http://origin")


# --- Handover ---


async def _hand_over(source: Store, target: Store, *keys: str) -> int:
    """Transfer `keys` from `source` to `target`, and return the number of pages."""
    after: str | None = ""
    pages = 0
    while after is not None:
        rows, after = await source.page(after, lambda key: key in keys)
        await target.import_page(rows)
        pages += 1
    return pages


@pytest.mark.parametrize("kind", ["memory", "sqlite", "fake"])
@pytest.mark.parametrize("limit", ["PAGE_SIZE", "PAGE_BYTES"])
async def test_what_is_handed_over_arrives_whole_and_overwrites_nothing_newer(
    limit: str,
    kind: str,
    tmp_path: Path,
    threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store, limit, 3)
    monkeypatch.setattr(sqlite_store, "PAGE_SIZE", 3)
    origin = FakeOrigin()

    def opened(name: str) -> Store:
        if kind == "memory":
            return MemoryStore()
        file = SqliteFile(tmp_path / name, name, kind)
        if kind == "sqlite":
            return SqliteStore(file, *threads)
        return OriginStore(origin, file, *threads)

    old, new = opened("old"), opened("new")
    origin.failing_keys = {"k5"}  # Its write stays pending during the handover.
    records = {f"k{number}": Record(b"%d" % number, number + 1) for number in range(8)}
    records["gone"] = Record(None, 9)
    await save(old, *records.items(), ("others", Record(b"1", 1)))
    # Written at the new home before its page arrives.
    await save(new, ("k3", Record(b'"newer"', 7)))
    await old.set_version_floor(50)
    assert await _hand_over(old, new, *records) >= 3
    origin.failing_keys = set()
    await save(new, wall_ms=NOW_MS + 60_000)
    expected = {**records, "k3": Record(b'"newer"', 7)}
    assert {key: await one(new, key) for key in expected} == expected
    assert not await new.has("others") or kind == "fake"
    assert await one(new, "never") == Record(None, 50)
    await new.keep_only(lambda key: key != "k1")
    assert await new.has("k2")
    assert not await new.has("k1")
    for each in (old, new):
        each.close()


# --- External origins ---


@pytest.fixture
async def far(
    tmp_path: Path, threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor]
) -> AsyncIterator[tuple[OriginStore, FakeOrigin]]:
    origin = FakeOrigin()
    opened = OriginStore(origin, SqliteFile(tmp_path / "m.db", "me", "fake"), *threads)
    yield opened, origin
    opened.close()


async def test_what_the_origin_has_is_read_through_at_a_version_that_stays(
    far: tuple[OriginStore, FakeOrigin],
) -> None:
    kept, origin = far
    origin.values["k"] = b'"A"'
    assert await one(kept, "k") == Record(b'"A"', 1)
    assert await one(kept, "k") == Record(b'"A"', 1)
    origin.values["k"] = b'"B"'  # Written by another application.
    assert await one(kept, "k") == Record(b'"B"', 2)
    del origin.values["k"]
    assert await one(kept, "k") == Record(None, 3)
    assert await one(kept, "never") == Record(None, 0)


async def test_what_is_saved_goes_to_the_origin_and_keeps_version_and_deadline(
    far: tuple[OriginStore, FakeOrigin],
) -> None:
    kept, origin = far
    await save(kept, ("a", Record(b"1", 4, 99)), ("b", Record(None, 2)), ("\x00r", Record(b"0", 1)))
    assert origin.values == {"a": b"1"}
    assert await kept.load(["a", "b", "\x00r"]) == [
        Record(b"1", 4, 99),
        Record(None, 2),
        Record(b"0", 1),
    ]
    assert "\x00r" not in origin.keys_read


async def test_while_an_origin_is_away_nothing_is_read_old_and_what_is_written_is_kept_here(
    far: tuple[OriginStore, FakeOrigin],
) -> None:
    kept, origin = far
    await save(kept, ("k", Record(b"1", 1)), ("unread", Record(b"1", 1)))
    origin.unavailable = True
    await save(kept, ("k", Record(b"2", 2)))
    assert await one(kept, "k") == Record(b"2", 2)
    assert isinstance(await one(kept, "unread"), StoreUnavailableError)
    assert (kept.outage_reason, kept.pending_count, origin.values["k"]) == ("away", 1, b"1")
    await save(kept, ("later", Record(b"3", 1)))  # The outage is already known.
    origin.unavailable = False
    await save(kept, wall_ms=NOW_MS + 1_000)
    assert origin.values["later"] == b"3"
    assert (kept.outage_reason, kept.pending_count, origin.values["k"]) == ("", 0, b"2")
    assert await one(kept, "k") == Record(b"2", 2)


async def test_one_bad_key_waits_alone_and_no_other_is_written_again(
    far: tuple[OriginStore, FakeOrigin],
) -> None:
    kept, origin = far
    origin.failing_keys = {"bad"}
    await save(kept, ("good", Record(b"1", 1)), ("bad", Record(b"1", 1)))
    for second in range(1, 10):
        await save(kept, (f"k{second}", Record(b"1", 1)), wall_ms=NOW_MS + 1_000 * second)
    assert origin.keys_written.count("good") == origin.keys_written.count("k1") == 1
    assert 3 <= origin.keys_written.count("bad") <= 5  # Exponential backoff.
    assert (kept.outage_reason, kept.pending_count) == ("", 1)
    assert await one(kept, "bad") == Record(b"1", 1)
    origin.failing_keys.clear()
    await save(kept, wall_ms=NOW_MS + 60_000)
    assert (kept.pending_count, origin.values["bad"]) == (0, b"1")


# --- Writes that timed out ---


async def test_a_change_that_takes_effect_after_its_time_out_does_not_undo_what_came_later(
    far: tuple[OriginStore, FakeOrigin],
) -> None:
    kept, origin = far
    origin.times_out = True
    await save(kept, ("k", Record(b'"one"', 1)), ("gone", Record(None, 2)))
    origin.times_out = False
    await save(kept, ("k", Record(b'"two"', 2)), ("gone", Record(b"3", 3)), wall_ms=NOW_MS + 500)
    assert origin.values == {"k": b'"two"', "gone": b"3"}
    origin.apply_delayed()
    assert origin.values == {"k": b'"one"'}
    assert await one(kept, "k") == Record(b'"two"', 2)
    assert await one(kept, "gone") == Record(b"3", 3)
    await save(kept, wall_ms=NOW_MS + 2_000)
    assert origin.values == {"k": b'"two"', "gone": b"3"}
    for minute in range(1, 7):
        await save(kept, wall_ms=NOW_MS + 60_000 * minute)
    origin.keys_read.clear()
    await save(kept, wall_ms=NOW_MS + 600_000)
    assert origin.keys_read == []  # The late-write window has passed.
    assert await one(kept, "k") == Record(b'"two"', 2)


async def test_what_others_write_while_a_late_change_is_possible_stays(
    far: tuple[OriginStore, FakeOrigin],
) -> None:
    kept, origin = far
    origin.times_out = True
    await save(kept, ("read", Record(b"1", 1)), ("unread", Record(b"1", 1)))
    origin.times_out = False
    await save(kept, ("read", Record(b"2", 2)), ("unread", Record(b"2", 2)), wall_ms=NOW_MS + 500)
    origin.values = {"read": b'"theirs"', "unread": b'"theirs"'}
    assert await one(kept, "read") == Record(b'"theirs"', 3)
    await save(kept, wall_ms=NOW_MS + 5_000)
    assert origin.values == {"read": b'"theirs"', "unread": b'"theirs"'}
    assert await one(kept, "read") == Record(b'"theirs"', 3)
    assert await one(kept, "unread") == Record(b'"theirs"', 3)


async def test_what_a_killed_node_was_writing_may_still_arrive(
    tmp_path: Path, threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor]
) -> None:
    origin, file = FakeOrigin(), SqliteFile(tmp_path / "m.db", "me", "fake")
    log = [("k", Record(b"1", 1)), ("k", Record(b"2", 2))]
    kept = OriginStore(origin, file, *threads, logged=log)
    await save(kept, log[-1])
    origin.values["k"] = b"1"
    assert await one(kept, "k") == Record(b"2", 2)
    await save(kept, wall_ms=NOW_MS + 5_000)
    assert origin.values["k"] == b"2"
    kept.close()


async def test_what_a_stopping_node_was_writing_may_still_arrive(
    far: tuple[OriginStore, FakeOrigin], monkeypatch: pytest.MonkeyPatch
) -> None:
    kept, origin = far
    with monkeypatch.context() as patched:
        patched.setattr(origin, "put", AsyncMock(side_effect=asyncio.CancelledError))
        with pytest.raises(asyncio.CancelledError):
            await save(kept, ("k", Record(b"1", 1)))
    await save(kept, ("k", Record(b"2", 2)))
    origin.values["k"] = b"1"
    assert await one(kept, "k") == Record(b"2", 2)


@pytest.mark.parametrize("trouble", ["a late change", "an outage"])
async def test_a_value_whose_time_is_up_does_not_come_back_after(
    trouble: str, far: tuple[OriginStore, FakeOrigin]
) -> None:
    kept, origin = far
    expires_ms = int(NOW_MS) + 500
    origin.times_out = trouble == "a late change"
    await save(kept, ("k", Record(b"1", 1)))
    origin.times_out = False
    await save(kept, ("k", Record(b"2", 2, expires_ms)))
    origin.unavailable = trouble == "an outage"
    await save(kept, ("k", Record(None, 3, expires_ms)), wall_ms=expires_ms)
    origin.unavailable = False
    await save(kept, wall_ms=expires_ms + 5_000)
    assert origin.values == {}


async def test_what_is_wrong_with_an_origin_is_said_before_anybody_asks_for_it(
    far: tuple[OriginStore, FakeOrigin], monkeypatch: pytest.MonkeyPatch
) -> None:
    kept, origin = far
    monkeypatch.setattr(origin, "register", AsyncMock(return_value=False))  # Like an HTTP origin.
    origin.unavailable = True
    await save(kept)
    assert kept.outage_reason == "away"
    origin.unavailable, origin.failing_keys = False, {"k"}
    await save(kept, ("k", Record(b"1", 1)))
    assert kept.warnings == ["writes are waiting for the store: away"]


# --- Origins shared with other applications ---


async def test_a_deadline_removes_what_was_written_here_and_nothing_else(
    far: tuple[OriginStore, FakeOrigin],
) -> None:
    kept, origin = far
    expires_ms = int(NOW_MS) + 1_000
    names = ("asked", "unasked", "mine", "unasked mine")
    await save(kept, *((name, Record(b"1", 1, expires_ms)) for name in names))
    origin.values |= {"asked": b'"theirs"', "unasked": b'"theirs"'}
    ran_out = Record(None, 2, expires_ms)  # What the home logs when the key is read.
    await save(kept, ("asked", ran_out), ("mine", ran_out), wall_ms=expires_ms + 1)
    await save(kept, wall_ms=expires_ms + EXPIRY_GRACE_MS + 1)
    assert origin.values == {"asked": b'"theirs"', "unasked": b'"theirs"'}
    for name, version in (("asked", 3), ("unasked", 2)):
        assert await one(kept, name) == Record(b'"theirs"', version)
    assert await one(kept, "mine") == Record(None, 2)


async def test_a_store_that_knows_deadlines_is_told_and_believed(
    far: tuple[OriginStore, FakeOrigin],
) -> None:
    kept, origin = far
    origin.ttls_ms = {}
    await save(kept, ("k", Record(b"1", 1, int(NOW_MS) + 7_000)), ("ever", Record(b"1", 1)))
    assert origin.ttls_ms == {"k": 7_000, "ever": 0}
    origin.values["theirs"], origin.ttls_ms["theirs"] = b"1", 50_000
    before_ms = time.time() * 1000
    record = await one(kept, "theirs")
    assert isinstance(record, Record)
    assert before_ms + 49_000 < record.expires_ms < before_ms + 60_000
    assert await one(kept, "ever") == Record(b"1", 1)


async def test_versions_do_not_begin_again_when_a_data_directory_is_lost(
    tmp_path: Path, threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor]
) -> None:
    origin = FakeOrigin()
    origin.homes = set()
    for life in ("first", "second"):
        file = SqliteFile(tmp_path / life, "me", "fake")
        kept = OriginStore(origin, file, *threads, owner="me")
        record = await one(kept, "k")
        fresh = await one(kept, "never")
        if life == "first":
            assert (record, fresh) == (Record(None, 0), Record(None, 0))
            await save(kept, ("k", Record(b"1", 5)))
        else:
            assert isinstance(record, Record)
            assert isinstance(fresh, Record)
            assert (record.value, fresh.value) == (b"1", None)
            assert min(record.version, fresh.version) > 1_000_000
        again = OriginStore(origin, file, *threads, owner="me")
        assert await one(again, "k") == (record if life == "second" else Record(b"1", 5))
        kept.close()


async def test_what_a_store_may_forget_is_kept_here_too_when_nothing_may_be_lost(
    tmp_path: Path, threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor]
) -> None:
    origin, file = FakeOrigin(), SqliteFile(tmp_path / "m.db", "me", "fake")
    kept = OriginStore(origin, file, *threads, keep_until_durable=True)
    for keep_ms in (5_000.0, float("inf")):
        origin.loss_window_ms = keep_ms
        await save(kept, ("k", Record(b"1", 1)), ("other", Record(b"1", 1)))
        origin.values.clear()  # Simulate a crash or an eviction at the origin.
        origin.values["other"] = b'"theirs"'
        assert await one(kept, "k") == Record(b"1", 1)
        await save(kept, wall_ms=NOW_MS + 5_001)
        if keep_ms < 10_000:
            assert origin.values == {"k": b"1", "other": b'"theirs"'}
        assert await one(kept, "other") == Record(b'"theirs"', 2)
    kept.close()


@pytest.mark.parametrize("keep_ms", [5_000.0, float("inf")])
@pytest.mark.parametrize("first", ["read", "write"])
async def test_a_store_that_comes_back_with_older_data_undoes_nothing(
    keep_ms: float,
    first: str,
    tmp_path: Path,
    threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor],
) -> None:
    origin, file = FakeOrigin(), SqliteFile(tmp_path / "m.db", "me", "fake")
    origin.loss_window_ms = keep_ms
    kept = OriginStore(origin, file, *threads, keep_until_durable=True)
    await save(kept, *((key, Record(b"1", 1)) for key in ("k", "gone", "shared")))
    origin.values["shared"] = b'"theirs"'
    snapshot = dict(origin.values), origin.marker
    await save(kept, ("k", Record(b"2", 2)), ("gone", Record(None, 2)), wall_ms=NOW_MS + 6_000)
    kept.close()
    origin.values, origin.marker = snapshot
    kept = OriginStore(
        origin, SqliteFile(tmp_path / "m.db", "me", "fake"), *threads, keep_until_durable=True
    )
    if first == "read":
        assert await kept.load(["k", "gone"]) == [Record(b"2", 2), Record(None, 2)]
    await save(kept, ("new", Record(b"1", 1)), wall_ms=NOW_MS + 7_000)
    assert origin.values == {"k": b"2", "shared": b'"theirs"', "new": b"1"}
    kept.close()


async def test_what_is_kept_for_a_forgetful_store_goes_when_it_is_dead(
    tmp_path: Path,
    threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sqlite_store, "MAX_TOMBSTONES", 0)
    origin, file = FakeOrigin({"gone": b"1"}), SqliteFile(tmp_path / "m.db", "me", "fake")
    origin.loss_window_ms = float("inf")
    kept = OriginStore(origin, file, *threads, keep_until_durable=True)
    assert await one(kept, "gone") == Record(b"1", 1)
    await save(kept, ("gone", Record(None, 5)), ("short", Record(b"1", 1, 1)))
    assert not await kept.has("gone")
    assert not await kept.has("short")
    assert await one(kept, "gone") == Record(None, 5)
    kept.close()


async def test_what_a_read_only_origin_refuses_is_kept_here(
    far: tuple[OriginStore, FakeOrigin],
) -> None:
    kept, origin = far
    origin.values = {"k": b"0", "gone": b"0", "other": b"0"}
    origin.read_only = True
    await save(kept, ("k", Record(b"1", 2)), ("gone", Record(None, 2)))
    assert await kept.load(["k", "gone", "other"]) == [
        Record(b"1", 2),
        Record(None, 2),
        Record(b"0", 1),
    ]
    origin.read_only = False
    await save(kept, ("k", Record(b"3", 3)))
    assert origin.values["k"] == b"3"
    assert await one(kept, "k") == Record(b"3", 3)


async def test_an_overdue_value_is_removed_at_the_origin(
    far: tuple[OriginStore, FakeOrigin],
) -> None:
    kept, origin = far
    await save(kept, ("k", Record(b"1", 3, int(NOW_MS))), ("new", Record(b"1", 1, int(NOW_MS))))
    late_ms = NOW_MS + EXPIRY_GRACE_MS + 1
    await save(kept, ("new", Record(b"2", 2)), wall_ms=late_ms)
    assert origin.values == {"new": b"2"}
    assert await one(kept, "k") == Record(None, 3)


async def test_what_is_forgotten_of_versions_is_bounded_and_never_comes_again(
    far: tuple[OriginStore, FakeOrigin], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite_store, "MAX_ORIGIN_VERSIONS", 15)
    kept, origin = far
    for number in range(80):
        await save(kept, (f"k{number}", Record(b"1", 5)))
    with sqlite3.connect(kept._file._writer.execute("PRAGMA database_list").fetchone()[2]) as db:
        assert db.execute("SELECT count(*) FROM known").fetchone()[0] <= 16
    for number in range(80):
        origin.values[f"k{number}"] = b"2"
        record = await one(kept, f"k{number}")
        assert isinstance(record, Record)
        assert record.version > 5
    await asyncio.sleep(0)


def test_a_quota_fails_the_save_and_not_the_node(tmp_path: Path) -> None:
    resource = pytest.importorskip("resource")
    file = SqliteFile(tmp_path / "memory.db", "me", "sqlite")
    record = Record(b"1" * 2_000_000, 1)
    saving = SaveBatch([("k", record)], [], [], NOW_MS)
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1_000_000, before[1]))
    try:
        with pytest.raises(StoreUnavailableError):
            file.save(saving, collect_all=True)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    file.save(saving, collect_all=True)
    assert file.load(["k"]) == [record]
    file.close()
