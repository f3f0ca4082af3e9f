"""Tests of the backing stores: garbage collection, handover and external origins.

An *origin* is an external store, to which other applications may also write. A *handover* moves
keys to the node that becomes their *home* (the node that stores them).

Records are written as `Record(value, version, expires_ms)`. A record whose value is None is a
*tombstone*, which preserves the version of a deleted key. A key without a record starts above the
store's *version floor*. Saving no records only runs the store's periodic work at the given time.
"""

import asyncio
import sqlite3
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from cache_support.fake_origin import FakeOrigin
from mesi_cache.config import ConfigError
from mesi_cache.core.records import LogEntry, Outcome, Record
from mesi_cache.storage import store
from mesi_cache.storage.database import sqlite_file
from mesi_cache.storage.database.file_store import SqliteStore
from mesi_cache.storage.database.sqlite_file import SqliteFile
from mesi_cache.storage.origin import origin_file
from mesi_cache.storage.origin.origin_file import OriginFile
from mesi_cache.storage.origin.origin_store import OriginStore
from mesi_cache.storage.origin.origins import OriginWrite, PutResult
from mesi_cache.storage.store import (
    EXPIRY_GRACE_MS,
    LoadResult,
    MemoryStore,
    SaveBatch,
    StoreUnavailableError,
)
from mesi_cache.storage.store_factory import Store

NOW_MS = 1_700_000_000_000.0


@pytest.fixture
def threads() -> Iterator[tuple[ThreadPoolExecutor, ThreadPoolExecutor]]:
    with ThreadPoolExecutor(1) as reader, ThreadPoolExecutor(1) as writer:
        yield reader, writer


@pytest.fixture(params=["memory", "sqlite"])
async def backend(
    request: pytest.FixtureRequest,
    tmp_path: Path,
    threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor],
) -> AsyncIterator[Store]:
    if request.param == "memory":
        yield MemoryStore()
        return
    created = SqliteStore(SqliteFile(tmp_path / "m.db", "me", "sqlite"), *threads)
    yield created
    created.close()


async def save(target: Store, *records: tuple[str, Record], cluster_ms: float = NOW_MS) -> None:
    await target.save(SaveBatch(records, [], [], cluster_ms))


async def load_one(source: Store, key: str) -> LoadResult:
    return (await source.load([key]))[0]


async def test_collected_tombstones_raise_version_floor(
    backend: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "MAX_TOMBSTONES", 10)
    monkeypatch.setattr(sqlite_file, "MAX_TOMBSTONES", 10)
    keys = [f"k{number}" for number in range(150)]
    for number, key in enumerate(keys):
        await save(backend, (key, Record(None, number + 1)), ("alive", Record(b"1", number + 1)))
    if isinstance(backend, SqliteStore):
        row_count = len(backend.file.read_records(keys))
    else:
        assert isinstance(backend, MemoryStore)
        row_count = len(backend._records) - 1
    assert row_count <= 11
    for number, key in enumerate(keys):
        record = await load_one(backend, key)
        assert isinstance(record, Record)
        assert record.value is None
        assert record.version >= number + 1
    assert await load_one(backend, "alive") == Record(b"1", 150)
    assert await load_one(backend, "never written") is None


async def test_long_expired_value_is_removed_and_keeps_version(backend: Store) -> None:
    expires_ms = int(NOW_MS) + 1000
    await save(backend, ("short", Record(b"1", 7, expires_ms)), ("no_ttl", Record(b"1", 1)))
    await save(backend, cluster_ms=expires_ms + EXPIRY_GRACE_MS - 1)
    # Still within the grace period.
    assert await load_one(backend, "short") == Record(b"1", 7, expires_ms)
    await save(backend, cluster_ms=expires_ms + EXPIRY_GRACE_MS + 1)
    assert await load_one(backend, "short") == Record(None, 7)
    assert await load_one(backend, "no_ttl") == Record(b"1", 1)


async def test_overwritten_value_ignores_old_expiry(backend: Store) -> None:
    expires_ms = int(NOW_MS) + 1000
    await save(backend, ("k", Record(b"1", 1, expires_ms)))
    await save(backend, ("k", Record(b"2", 2)))
    await save(backend, cluster_ms=expires_ms + EXPIRY_GRACE_MS + 1)
    assert await load_one(backend, "k") == Record(b"2", 2)


async def test_reserved_keys_are_stored(backend: Store) -> None:
    """Keys that start with NUL are reserved for internal records, such as idempotency keys."""
    await save(backend, ("\x00once\x00a", Record(b"1", 1)), ("\x00once\x00b", Record(b"2", 1)))
    assert await backend.load(["\x00once\x00a", "\x00once\x00b", "\x00once\x00"]) == [
        Record(b"1", 1),
        Record(b"2", 1),
        None,
    ]


async def test_idempotency_rows_are_kept_until_they_expire(
    tmp_path: Path, threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor]
) -> None:
    file = SqliteFile(tmp_path / "m.db", "me", "sqlite")
    rows = [
        (f"n{number}", "fingerprint", int(NOW_MS) + number, Outcome("done", 1)) for number in (5, 9)
    ]
    await SqliteStore(file, *threads).save(SaveBatch([], [], rows, NOW_MS))
    assert file.read_saved_state().idempotency_rows == rows
    await SqliteStore(file, *threads).save(SaveBatch([], [], [], NOW_MS + 6))
    assert file.read_saved_state().idempotency_rows == rows[1:]
    file.close()


def test_file_created_for_another_store_is_rejected(tmp_path: Path) -> None:
    SqliteFile(tmp_path / "m.db", "me", "sqlite").close()
    with pytest.raises(ConfigError, match="was created for sqlite, not for http://origin"):
        OriginFile(tmp_path / "m.db", "me", "http://origin")


# --- Handover ---


async def _hand_over(source: Store, target: Store, *keys: str) -> int:
    """Transfer `keys` from `source` to `target`, and return the number of pages."""
    cursor: str | None = ""
    pages = 0
    while cursor is not None:
        rows, cursor = await source.export_page(cursor, set(keys).intersection)
        await target.import_page(rows, {})
        pages += 1
    return pages


@pytest.mark.parametrize("kind", ["memory", "sqlite", "fake"])
@pytest.mark.parametrize("limit", ["PAGE_SIZE", "PAGE_BYTES"])
async def test_handover_is_complete_and_keeps_newer_records(
    limit: str,
    kind: str,
    tmp_path: Path,
    threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store, limit, 3)
    monkeypatch.setattr(sqlite_file, "SWEEP_BATCH_SIZE", 3)
    origin = FakeOrigin()

    def open_store(name: str) -> Store:
        if kind == "memory":
            return MemoryStore()
        file = (SqliteFile if kind == "sqlite" else OriginFile)(tmp_path / name, name, kind)
        if kind == "sqlite":
            return SqliteStore(file, *threads)
        return OriginStore(origin, file, *threads)

    old, new = open_store("old"), open_store("new")
    origin.failing_keys = {"k5"}  # The write to k5 stays pending during the handover.
    records = {f"k{number}": Record(b"%d" % number, number + 1) for number in range(8)}
    records["gone"] = Record(None, 9)
    await save(old, *records.items(), ("others", Record(b"1", 1)))
    # k3 is written at the new home before the handover transfers its old record.
    await save(new, ("k3", Record(b'"newer"', 7)))
    await old.set_version_floor(50)
    assert await _hand_over(old, new, *records) >= 3
    origin.failing_keys = set()
    await save(new, cluster_ms=NOW_MS + 60_000)
    expected = {**records, "k3": Record(b'"newer"', 7)}
    assert {key: await load_one(new, key) for key in expected} == expected
    assert not await new.has("others") or kind == "fake"
    assert await load_one(new, "never") == Record(None, 50)
    await new.keep_only(lambda keys: {*keys} - {"k1"})
    assert await new.has("k2")
    assert not await new.has("k1")
    for backend in (old, new):
        backend.close()


# --- External origins ---


@pytest.fixture
async def origin_store(
    tmp_path: Path, threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor]
) -> AsyncIterator[tuple[OriginStore, FakeOrigin]]:
    origin = FakeOrigin()
    created = OriginStore(origin, OriginFile(tmp_path / "m.db", "me", "fake"), *threads)
    yield created, origin
    created.close()


async def test_origin_value_gets_new_version_only_when_it_changes(
    origin_store: tuple[OriginStore, FakeOrigin],
) -> None:
    backend, origin = origin_store
    origin.values["k"] = b'"A"'
    assert await load_one(backend, "k") == Record(b'"A"', 1)
    assert await load_one(backend, "k") == Record(b'"A"', 1)
    origin.values["k"] = b'"B"'  # Written by another application.
    assert await load_one(backend, "k") == Record(b'"B"', 2)
    del origin.values["k"]
    assert await load_one(backend, "k") == Record(None, 3)
    assert await load_one(backend, "never") == Record(None, 0)


async def test_saved_record_reaches_origin_with_version_and_expiry(
    origin_store: tuple[OriginStore, FakeOrigin],
) -> None:
    backend, origin = origin_store
    await save(
        backend, ("a", Record(b"1", 4, 99)), ("b", Record(None, 2)), ("\x00r", Record(b"0", 1))
    )
    assert origin.values == {"a": b"1"}
    assert await backend.load(["a", "b", "\x00r"]) == [
        Record(b"1", 4, 99),
        Record(None, 2),
        Record(b"0", 1),
    ]
    assert "\x00r" not in origin.keys_read


async def test_outage_keeps_writes_locally_and_fails_other_reads(
    origin_store: tuple[OriginStore, FakeOrigin],
) -> None:
    backend, origin = origin_store
    await save(backend, ("k", Record(b"1", 1)), ("unread", Record(b"1", 1)))
    origin.unavailable = True
    await save(backend, ("k", Record(b"2", 2)))
    assert await load_one(backend, "k") == Record(b"2", 2)
    assert isinstance(await load_one(backend, "unread"), StoreUnavailableError)
    assert backend.outage_reason == "connection refused"
    assert (backend.pending_count, origin.values["k"]) == (1, b"1")
    await save(backend, ("later", Record(b"3", 1)))  # The outage is already known.
    origin.unavailable = False
    await save(backend, cluster_ms=NOW_MS + 1_000)
    assert origin.values["later"] == b"3"
    assert (backend.outage_reason, backend.pending_count, origin.values["k"]) == ("", 0, b"2")
    assert await load_one(backend, "k") == Record(b"2", 2)


async def test_failing_key_is_retried_independently(
    origin_store: tuple[OriginStore, FakeOrigin],
) -> None:
    backend, origin = origin_store
    origin.failing_keys = {"bad"}
    await save(backend, ("good", Record(b"1", 1)), ("bad", Record(b"1", 1)))
    for second in range(1, 10):
        await save(backend, (f"k{second}", Record(b"1", 1)), cluster_ms=NOW_MS + 1_000 * second)
    assert origin.keys_written.count("good") == origin.keys_written.count("k1") == 1
    assert 3 <= origin.keys_written.count("bad") <= 5  # Exponential backoff.
    assert (backend.outage_reason, backend.pending_count) == ("", 1)
    assert await load_one(backend, "bad") == Record(b"1", 1)
    origin.failing_keys.clear()
    await save(backend, cluster_ms=NOW_MS + 60_000)
    assert (backend.pending_count, origin.values["bad"]) == (0, b"1")


# --- Late writes, which time out but reach the origin later ---


async def test_late_write_does_not_undo_newer_write(
    origin_store: tuple[OriginStore, FakeOrigin],
) -> None:
    backend, origin = origin_store
    origin.times_out = True
    await save(backend, ("k", Record(b'"one"', 1)), ("gone", Record(None, 2)))
    origin.times_out = False
    await save(
        backend, ("k", Record(b'"two"', 2)), ("gone", Record(b"3", 3)), cluster_ms=NOW_MS + 500
    )
    assert origin.values == {"k": b'"two"', "gone": b"3"}
    origin.apply_delayed()
    assert origin.values == {"k": b'"one"'}
    assert await load_one(backend, "k") == Record(b'"two"', 2)
    assert await load_one(backend, "gone") == Record(b"3", 3)
    await save(backend, cluster_ms=NOW_MS + 2_000)
    assert origin.values == {"k": b'"two"', "gone": b"3"}
    for minute in range(1, 7):
        await save(backend, cluster_ms=NOW_MS + 60_000 * minute)
    origin.keys_read.clear()
    await save(backend, cluster_ms=NOW_MS + 600_000)
    # The store no longer expects late writes, so it has stopped checking for them.
    assert origin.keys_read == []
    assert await load_one(backend, "k") == Record(b'"two"', 2)


async def test_foreign_write_is_kept_during_late_write_window(
    origin_store: tuple[OriginStore, FakeOrigin],
) -> None:
    backend, origin = origin_store
    origin.times_out = True
    await save(backend, ("read", Record(b"1", 1)), ("unread", Record(b"1", 1)))
    origin.times_out = False
    await save(
        backend, ("read", Record(b"2", 2)), ("unread", Record(b"2", 2)), cluster_ms=NOW_MS + 500
    )
    origin.values = {"read": b'"theirs"', "unread": b'"theirs"'}
    assert await load_one(backend, "read") == Record(b'"theirs"', 3)
    await save(backend, cluster_ms=NOW_MS + 5_000)
    assert origin.values == {"read": b'"theirs"', "unread": b'"theirs"'}
    assert await load_one(backend, "read") == Record(b'"theirs"', 3)
    assert await load_one(backend, "unread") == Record(b'"theirs"', 3)


async def test_late_write_from_before_crash_is_repaired(
    tmp_path: Path, threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor]
) -> None:
    origin, file = FakeOrigin(), OriginFile(tmp_path / "m.db", "me", "fake")
    log = [("k", Record(b"1", 1)), ("k", Record(b"2", 2))]
    backend = OriginStore(origin, file, *threads)
    backend.recover([LogEntry(*entry) for entry in log], may_be_sent=True)
    await save(backend, log[-1])
    origin.values["k"] = b"1"
    assert await load_one(backend, "k") == Record(b"2", 2)
    await save(backend, cluster_ms=NOW_MS + 5_000)
    assert origin.values["k"] == b"2"
    backend.close()


async def test_late_write_from_canceled_save_is_recognized(
    origin_store: tuple[OriginStore, FakeOrigin], monkeypatch: pytest.MonkeyPatch
) -> None:
    backend, origin = origin_store
    with monkeypatch.context() as patched:
        patched.setattr(origin, "put", AsyncMock(side_effect=asyncio.CancelledError))
        with pytest.raises(asyncio.CancelledError):
            await save(backend, ("k", Record(b"1", 1)))
    await save(backend, ("k", Record(b"2", 2)))
    origin.values["k"] = b"1"
    assert await load_one(backend, "k") == Record(b"2", 2)


@pytest.mark.parametrize("failure", ["late write", "outage"])
async def test_expired_value_is_deleted_despite_failure(
    failure: str, origin_store: tuple[OriginStore, FakeOrigin]
) -> None:
    backend, origin = origin_store
    expires_ms = int(NOW_MS) + 500
    origin.times_out = failure == "late write"
    await save(backend, ("k", Record(b"1", 1)))
    origin.times_out = False
    await save(backend, ("k", Record(b"2", 2, expires_ms)))
    origin.unavailable = failure == "outage"
    await save(backend, ("k", Record(None, 3, expires_ms)), cluster_ms=expires_ms)
    origin.unavailable = False
    await save(backend, cluster_ms=expires_ms + 5_000)
    assert origin.values == {}


async def test_origin_failures_are_reported_without_reads(
    origin_store: tuple[OriginStore, FakeOrigin], monkeypatch: pytest.MonkeyPatch
) -> None:
    backend, origin = origin_store
    monkeypatch.setattr(origin, "register", AsyncMock(return_value=False))  # Like an HTTP origin.
    origin.unavailable = True
    await save(backend)
    assert backend.outage_reason == "connection refused"
    origin.unavailable, origin.failing_keys = False, {"k"}
    await save(backend, ("k", Record(b"1", 1)))
    assert backend.warnings == ["writes are waiting for the store: connection refused"]


# --- Origins shared with other applications ---


async def test_expiry_deletes_only_own_values(origin_store: tuple[OriginStore, FakeOrigin]) -> None:
    backend, origin = origin_store
    expires_ms = int(NOW_MS) + 1_000
    names = ("read", "unread", "own", "own unread")
    await save(backend, *((name, Record(b"1", 1, expires_ms)) for name in names))
    origin.values |= {"read": b'"theirs"', "unread": b'"theirs"'}
    expiry = Record(None, 2, expires_ms)  # What the home logs when the key is read.
    await save(backend, ("read", expiry), ("own", expiry), cluster_ms=expires_ms + 1)
    await save(backend, cluster_ms=expires_ms + EXPIRY_GRACE_MS + 1)
    assert origin.values == {"read": b'"theirs"', "unread": b'"theirs"'}
    for name, version in (("read", 3), ("unread", 2)):
        assert await load_one(backend, name) == Record(b'"theirs"', version)
    assert await load_one(backend, "own") == Record(None, 2)


async def test_ttl_is_written_to_and_read_from_origin(
    origin_store: tuple[OriginStore, FakeOrigin],
) -> None:
    backend, origin = origin_store
    origin.ttls_ms = {}
    await save(backend, ("k", Record(b"1", 1, int(NOW_MS) + 7_000)), ("no_ttl", Record(b"1", 1)))
    assert origin.ttls_ms == {"k": 7_000, "no_ttl": 0}
    origin.values["theirs"], origin.ttls_ms["theirs"] = b"1", 50_000
    before_ms = time.time() * 1000
    record = await load_one(backend, "theirs")
    assert isinstance(record, Record)
    assert before_ms + 49_000 < record.expires_ms < before_ms + 60_000
    assert await load_one(backend, "no_ttl") == Record(b"1", 1)


async def test_versions_start_higher_after_disk_loss(
    tmp_path: Path, threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor]
) -> None:
    origin = FakeOrigin()
    origin.homes = set()
    for directory in ("first", "second"):
        file = OriginFile(tmp_path / directory, "me", "fake")
        backend = OriginStore(origin, file, *threads, owner="me")
        record = await load_one(backend, "k")
        fresh = await load_one(backend, "never")
        if directory == "first":
            assert (record, fresh) == (Record(None, 0), Record(None, 0))
            await save(backend, ("k", Record(b"1", 5)))
        else:
            assert isinstance(record, Record)
            assert isinstance(fresh, Record)
            assert (record.value, fresh.value) == (b"1", None)
            assert min(record.version, fresh.version) > 1_000_000
        reopened = OriginStore(origin, file, *threads, owner="me")
        assert await load_one(reopened, "k") == (
            record if directory == "second" else Record(b"1", 5)
        )
        backend.close()


async def test_recovery_skips_only_saved_records(
    origin_store: tuple[OriginStore, FakeOrigin],
) -> None:
    backend, origin = origin_store
    origin.failing_keys = {"pending"}
    await save(backend, *((key, Record(b"1", 1)) for key in ("saved", "pending", "tied")))
    origin.values["tied"] = b'"theirs"'
    assert await load_one(backend, "tied") == Record(b'"theirs"', 2)
    saved = [LogEntry(key, Record(b"1", 1)) for key in ("saved", "pending", "tied")]
    unsaved = [LogEntry(key, Record(b"2", 2)) for key in ("saved", "pending", "tied", "new")]
    recovered = backend.recover([*saved, *unsaved], may_be_sent=False)
    assert [entry for entry in recovered if entry.record] == unsaved


# --- Local copies (--fsync=always) ---

type OpenStore = Callable[..., OriginStore]


@pytest.fixture
def open_store(
    tmp_path: Path, threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor]
) -> Iterator[OpenStore]:
    """Yield a function that opens a store, by default on the same file each time."""
    with ExitStack() as stack:

        def open_store(
            origin: FakeOrigin, name: str = "m.db", *, keeps_copies: bool = True
        ) -> OriginStore:
            file = stack.enter_context(closing(OriginFile(tmp_path / name, "me", "fake")))
            return OriginStore(origin, file, *threads, keeps_copies=keeps_copies)

        yield open_store


@pytest.mark.parametrize("evicts", [False, True])
async def test_absent_key_is_deleted_unless_the_origin_evicts(
    open_store: OpenStore, evicts: bool
) -> None:
    origin = FakeOrigin()
    backend = open_store(origin)
    await save(backend, ("k", Record(b"1", 1)), ("other", Record(b"1", 1)))
    origin.values, origin.evicts = {"other": b'"theirs"'}, evicts
    assert await backend.load(["k", "other"]) == [
        Record(b"1", 1) if evicts else Record(None, 2),
        Record(b'"theirs"', 2),
    ]


@pytest.mark.parametrize("keeps_copies", [True, False])
@pytest.mark.parametrize("first_access", ["read", "write"])
async def test_origin_rollback_is_repaired(
    open_store: OpenStore, first_access: str, keeps_copies: bool
) -> None:
    origin = FakeOrigin()
    backend = open_store(origin)
    await save(backend, *((key, Record(b"1", 1)) for key in ("k", "gone", "shared")))
    origin.values["shared"] = b'"theirs"'
    snapshot = dict(origin.values), origin.marker
    await save(
        backend, ("k", Record(b"2", 2)), ("gone", Record(None, 2)), cluster_ms=NOW_MS + 6_000
    )
    backend.close()
    origin.values, origin.marker = snapshot
    backend = open_store(origin, keeps_copies=keeps_copies)
    if first_access == "read":
        assert await backend.load(["k", "gone"]) == [Record(b"2", 2), Record(None, 2)]
    await save(backend, ("new", Record(b"1", 1)), cluster_ms=NOW_MS + 7_000)
    assert origin.values == {"k": b"2", "shared": b'"theirs"', "new": b"1"}


@pytest.mark.parametrize("evicts", [False, True])
async def test_copies_are_deleted_once_the_origin_has_them(
    open_store: OpenStore, evicts: bool
) -> None:
    origin, keys = FakeOrigin(), ["absent", "present"]
    backend = open_store(origin)
    await save(backend, *((key, Record(b"1", 1)) for key in keys))
    backend.close()
    origin.values, origin.evicts = {"present": b"1"}, evicts
    backend = open_store(origin, keeps_copies=False)
    await save(backend)
    assert sorted(origin.values) == (keys if evicts else ["present"])
    assert backend.file.read_records(keys) == {}
    origin.values, origin.marker = {}, 0
    await save(backend)
    assert await load_one(backend, "present") == Record(None, 2)


@pytest.mark.parametrize("moment", ["before the writes", "between the writes"])
async def test_failover_during_a_save_is_not_hidden_by_its_marker(
    open_store: OpenStore, moment: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    origin = FakeOrigin()
    backend, put = open_store(origin), origin.put
    await save(backend, ("old", Record(b"1", 1)))

    async def put_and_fail_over(changes: Sequence[OriginWrite]) -> list[PutResult]:
        if moment == "between the writes":  # Only the former primary has received the first one.
            return [None, StoreUnavailableError("connection reset")]
        origin.values, origin.marker = {}, 0
        return await put(changes)

    with monkeypatch.context() as patched:
        patched.setattr(origin, "put", put_and_fail_over)
        await save(backend, ("a", Record(b"1", 1)), ("b", Record(b"1", 1)))
    await save(backend, cluster_ms=NOW_MS + 5_000)
    assert sorted(origin.values) == ["a", "b", "old"]


@pytest.mark.parametrize("loss", ["before the handover", "after the handover"])
async def test_copies_protect_keys_that_have_moved(open_store: OpenStore, loss: str) -> None:
    origin, new_origin = FakeOrigin(), FakeOrigin()  # Each home has its own marker.
    old_home, new_home = open_store(origin), open_store(new_origin, "new.db")
    await save(old_home, ("k", Record(b"1", 1)))
    if loss == "before the handover":
        origin.values, origin.marker = {}, 0
    new_origin.values = origin.values
    cursor: str | None = ""
    while cursor is not None:
        rows, cursor = await old_home.export_page(cursor, list)
        await new_home.import_page(rows, {})
    if loss == "after the handover":
        new_origin.values, new_origin.marker = {}, 0
    assert await load_one(new_home, "k") == Record(b"1", 1)


async def test_locally_kept_tombstones_and_expired_values_are_collected(
    tmp_path: Path,
    threads: tuple[ThreadPoolExecutor, ThreadPoolExecutor],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sqlite_file, "MAX_TOMBSTONES", 0)
    origin, file = FakeOrigin({"gone": b"1"}), OriginFile(tmp_path / "m.db", "me", "fake")
    backend = OriginStore(origin, file, *threads, keeps_copies=True)
    assert await load_one(backend, "gone") == Record(b"1", 1)
    await save(backend, ("gone", Record(None, 5)), ("short", Record(b"1", 1, 1)))
    assert not await backend.has("gone")
    assert not await backend.has("short")
    assert await load_one(backend, "gone") == Record(None, 5)
    backend.close()


async def test_writes_rejected_by_origin_are_kept_locally(
    origin_store: tuple[OriginStore, FakeOrigin],
) -> None:
    backend, origin = origin_store
    origin.values = {"k": b"0", "gone": b"0", "other": b"0"}
    origin.read_only = True
    await save(backend, ("k", Record(b"1", 2)), ("gone", Record(None, 2)))
    assert await backend.load(["k", "gone", "other"]) == [
        Record(b"1", 2),
        Record(None, 2),
        Record(b"0", 1),
    ]
    origin.read_only = False
    await save(backend, ("k", Record(b"3", 3)))
    assert origin.values["k"] == b"3"
    assert await load_one(backend, "k") == Record(b"3", 3)


async def test_long_expired_value_is_deleted_at_origin(
    origin_store: tuple[OriginStore, FakeOrigin],
) -> None:
    backend, origin = origin_store
    await save(backend, ("k", Record(b"1", 3, int(NOW_MS))), ("new", Record(b"1", 1, int(NOW_MS))))
    late_ms = NOW_MS + EXPIRY_GRACE_MS + 1
    await save(backend, ("new", Record(b"2", 2)), cluster_ms=late_ms)
    assert origin.values == {"new": b"2"}
    assert await load_one(backend, "k") == Record(None, 3)


async def test_origin_versions_are_bounded_and_not_reused(
    origin_store: tuple[OriginStore, FakeOrigin], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(origin_file, "MAX_ORIGIN_VERSIONS", 15)
    backend, origin = origin_store
    for number in range(80):
        await save(backend, (f"k{number}", Record(b"1", 5)))
    with sqlite3.connect(backend.file._writer.execute("PRAGMA database_list").fetchone()[2]) as db:
        assert db.execute("SELECT count(*) FROM known").fetchone()[0] <= 16
    for number in range(80):
        origin.values[f"k{number}"] = b"2"
        record = await load_one(backend, f"k{number}")
        assert isinstance(record, Record)
        assert record.version > 5
    await asyncio.sleep(0)


def test_quota_error_is_recoverable(tmp_path: Path) -> None:
    resource = pytest.importorskip("resource")
    file = SqliteFile(tmp_path / "memory.db", "me", "sqlite")
    record = Record(b"1" * 2_000_000, 1)
    batch = SaveBatch([("k", record)], [], [], NOW_MS)
    original_limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1_000_000, original_limits[1]))
    try:
        with pytest.raises(StoreUnavailableError):
            file.save(batch)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, original_limits)
    file.save(batch)
    assert file.load(["k"]) == [record]
    file.close()
