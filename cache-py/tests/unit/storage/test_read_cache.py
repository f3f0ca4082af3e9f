"""Tests of the read cache, which must be bounded and never return an outdated record."""

from hypothesis import given, settings
from hypothesis import strategies as st

from mesi_cache.core.records import Record
from mesi_cache.storage.records.read_cache import OVERHEAD_BYTES, ReadCache

MAX_BYTES = 40 * OVERHEAD_BYTES


@given(
    st.lists(
        st.tuples(st.sampled_from("abcdefgh"), st.integers(0, 3 * OVERHEAD_BYTES) | st.none()),
        max_size=60,
    )
)
@settings(deadline=None)
def test_returns_latest_record_within_size_limit(puts: list[tuple[str, int | None]]) -> None:
    """Each put is a key and the size of its value, or None for a delete."""
    cache, newest = ReadCache(MAX_BYTES), dict[str, Record]()
    for version, (key, size) in enumerate(puts):
        newest[key] = Record(None if size is None else b"x" * size, version)
        cache.put(key, newest[key])
        assert cache.size_bytes <= MAX_BYTES
        for other_key in "abcdefgh":
            assert cache.get(other_key) in (None, newest.get(other_key))
    cached_count = sum(cache.get(key) is not None for key in newest)
    assert cache.size_bytes >= cached_count * OVERHEAD_BYTES


def test_evicts_least_recently_used() -> None:
    cache = ReadCache(MAX_BYTES)
    for number in range(39):
        cache.put(f"k{number:02}", Record(b"", number))
    assert cache.get("k00") == Record(b"", 0)
    cache.put("new", Record(b"", 1))
    cache.put("newer", Record(b"", 1))
    assert cache.get("k00") is not None
    assert cache.get("k01") is None


def test_oversized_record_removes_previous_one() -> None:
    cache = ReadCache(MAX_BYTES)
    cache.put("a", Record(b"1", 1))
    cache.put("a", Record(b"x" * MAX_BYTES, 2))
    assert cache.get("a") is None
    assert cache.size_bytes == 0


def test_zero_limit_disables_cache() -> None:
    cache = ReadCache(0)
    cache.put("a", Record(b"1", 1))
    assert cache.get("a") is None
