"""Tests of `OriginStore` with a real Redis server as its origin (external backing store).

Records are written as `Record(value, version, expires_ms)`, where a value of None means that the
key is absent. A *foreign* value is one that another application wrote to Redis.
"""

import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cache_support.origin_servers import needs_redis, redis_command, redis_server
from mesi_cache.core.records import Record
from mesi_cache.storage.origin.origin_file import OriginFile
from mesi_cache.storage.origin.origin_store import OriginStore
from mesi_cache.storage.origin.origins import OriginValue, OriginWrite
from mesi_cache.storage.origin.redis_origin import RedisOrigin
from mesi_cache.storage.store import EXPIRY_GRACE_MS, LoadResult, SaveBatch, StoreUnavailableError

pytestmark = [needs_redis, pytest.mark.full]


@pytest.fixture
async def port(tmp_path: Path) -> AsyncIterator[int]:
    async with redis_server(tmp_path) as port:
        yield port


@pytest.fixture
def threads() -> Iterator[tuple[ThreadPoolExecutor, ThreadPoolExecutor]]:
    with ThreadPoolExecutor(1) as reader, ThreadPoolExecutor(1) as writer:
        yield reader, writer


type Threads = tuple[ThreadPoolExecutor, ThreadPoolExecutor]


def _open_store(
    path: Path, url: str, threads: Threads, *, keeps_copies: bool = False
) -> OriginStore:
    file = OriginFile(path, "me", "redis")
    return OriginStore(
        RedisOrigin(url, 1000), file, *threads, owner="me", keeps_copies=keeps_copies
    )


async def _save(store: OriginStore, *records: tuple[str, Record], cluster_ms: float = 0.0) -> None:
    """Save `records` at the wall-clock time `cluster_ms`, or at the current time if it is 0."""
    await store.save(SaveBatch(records, [], [], cluster_ms or time.time() * 1000))


async def _load_one(store: OriginStore, key: str) -> LoadResult:
    return (await store.load([key]))[0]


async def test_expiry_uses_redis_ttl_and_spares_foreign_values(
    port: int, tmp_path: Path, threads: Threads
) -> None:
    store = _open_store(tmp_path / "m.db", f"redis://127.0.0.1:{port}", threads)
    soon_ms = int(time.time() * 1000) + 100_000
    await _save(store, ("k", Record(b"1", 1, soon_ms)), ("no_ttl", Record(b"1", 1)))
    pttl = await redis_command(port, "PTTL", "mesi_cache:k")
    assert 0 < int(pttl.strip()[1:]) <= 100_000
    assert await redis_command(port, "PTTL", "mesi_cache:no_ttl") == b":-1\r\n"
    record = await _load_one(store, "k")
    assert isinstance(record, Record)
    assert abs(record.expires_ms - soon_ms) < 5_000
    await redis_command(port, "SET", "mesi_cache:k", '"theirs"')
    await _save(store, ("k", Record(None, 2, soon_ms)), cluster_ms=soon_ms + EXPIRY_GRACE_MS + 1)
    assert await redis_command(port, "GET", "mesi_cache:k") == b'$8\r\n"theirs"\r\n'
    for key, foreign_value in (("same", "1"), ("bytes", b"\xff")):
        await _save(store, (key, Record(b"1", 1, soon_ms)))
        await store._origin._client.set(f"mesi_cache:{key}", foreign_value)  # type: ignore[attr-defined]  # a RedisOrigin
        await _save(store, (key, Record(None, 2, soon_ms)), cluster_ms=soon_ms + 1)
        assert await redis_command(port, "EXISTS", f"mesi_cache:{key}") == b":1\r\n"
    assert store.pending_count == 0
    store.file.is_from_first_release = True
    await _save(store, ("mine", Record(b"1", 1, soon_ms)))
    await redis_command(port, "PERSIST", "mesi_cache:mine")  # The first release set no TTL.
    assert await _load_one(store, "mine") == Record(b"1", 1, soon_ms)
    await _save(store, ("mine", Record(None, 2, soon_ms)), cluster_ms=soon_ms + 1)
    assert await redis_command(port, "EXISTS", "mesi_cache:mine") == b":0\r\n"
    await store.stop()
    store.close()


async def test_value_in_its_last_millisecond_still_expires(port: int) -> None:
    origin = RedisOrigin(f"redis://127.0.0.1:{port}?prefix=", 1000)
    # The key is read until it has expired, so some PTTL commands see its last millisecond.
    for ttl_ms in range(1, 20):
        await origin.put([OriginWrite("k", b"1", ttl_ms)])
        while values := [value for value in await origin.get(["k"] * 5) if value is not None]:
            assert all(isinstance(value, OriginValue) and value.ttl_ms for value in values)
    await origin.stop()


async def test_read_fails_if_the_expiry_is_unknown(port: int) -> None:
    await redis_command(port, "ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all", "-pttl")
    await redis_command(port, "SET", "mesi_cache:k", "1", "EX", "100")
    origin = RedisOrigin(f"redis://app:pw@127.0.0.1:{port}", 1000)
    (error,) = await origin.get(["k"])
    await origin.stop()
    assert isinstance(error, StoreUnavailableError)
    assert "'pttl' command" in str(error)


async def test_local_copy_does_not_hide_a_foreign_expiry(
    port: int, tmp_path: Path, threads: Threads
) -> None:
    store = _open_store(tmp_path / "m.db", f"redis://127.0.0.1:{port}", threads, keeps_copies=True)
    await _save(store, ("k", Record(b"1", 1)))
    await redis_command(port, "EXPIRE", "mesi_cache:k", "100")
    record = await _load_one(store, "k")
    await store.stop()
    store.close()
    assert isinstance(record, Record)
    assert (record.value, record.version) == (b"1", 1)
    assert 0 < record.expires_ms <= (time.time() + 101) * 1000


async def test_key_of_other_type_is_not_absent_or_overwritten(
    port: int, tmp_path: Path, threads: Threads
) -> None:
    store = _open_store(tmp_path / "m.db", f"redis://127.0.0.1:{port}", threads)
    await redis_command(port, "RPUSH", "mesi_cache:list", "a")
    record = await _load_one(store, "list")
    assert isinstance(record, StoreUnavailableError)
    assert "does not hold a string" in str(record)
    assert store.outage_reason == ""
    await _save(store, ("list", Record(b"1", 1)), ("k", Record(b"1", 1)))
    assert await redis_command(port, "TYPE", "mesi_cache:list") == b"+list\r\n"
    assert await redis_command(port, "GET", "mesi_cache:k") == b"$1\r\n1\r\n"
    # The acknowledged write is kept locally.
    assert await _load_one(store, "list") == Record(b"1", 1)
    await store.stop()
    store.close()


async def test_durability_warnings_and_failure_reasons(
    port: int, tmp_path: Path, threads: Threads
) -> None:
    store = _open_store(tmp_path / "m.db", f"redis://127.0.0.1:{port}", threads, keeps_copies=True)
    await _save(store, ("k", Record(b"1", 1)))
    assert any("appendonly no" in warning for warning in store.warnings)
    await redis_command(port, "FLUSHALL")
    assert await _load_one(store, "k") == Record(b"1", 1)
    await redis_command(port, "SET", "mesi_cache:k", "0")  # Simulate a rollback to an old snapshot.
    # With `keeps_copies` (--fsync=always), the local copy overrides the older value.
    assert await _load_one(store, "k") == Record(b"1", 1)
    await redis_command(port, "FLUSHALL")
    await store.stop()
    store.close()
    for name, value in (("maxmemory", "100mb"), ("maxmemory-policy", "allkeys-lru")):
        await redis_command(port, "CONFIG", "SET", name, value)
    await redis_command(port, "CONFIG", "SET", "requirepass", "secret")
    store = _open_store(tmp_path / "n.db", f"redis://:wrong@127.0.0.1:{port}", threads)
    assert isinstance(await _load_one(store, "k"), StoreUnavailableError)
    assert "WRONGPASS" in store.outage_reason or "invalid" in store.outage_reason
    assert "wrong" not in store.outage_reason
    await store.stop()
    store.close()
    store = _open_store(tmp_path / "o.db", f"redis://:secret@127.0.0.1:{port}", threads)
    assert await _load_one(store, "k") == Record(None, 0)
    assert any("allkeys-lru" in warning for warning in store.warnings)
    await store.stop()
    store.close()


async def test_versions_start_higher_after_disk_loss(
    port: int, tmp_path: Path, threads: Threads
) -> None:
    versions = []
    for directory in ("first", "second"):
        store = _open_store(tmp_path / directory, f"redis://127.0.0.1:{port}", threads)
        record = await _load_one(store, "k")
        assert isinstance(record, Record)
        versions.append(record.version)
        await _save(store, ("k", Record(b"1", record.version + 7)))
        await store.stop()
        store.close()
    assert versions[0] == 0
    assert versions[1] > 1_000_000
