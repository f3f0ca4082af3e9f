"""Incremental listing of many lines (cached keys) while the cache is in use."""

import json
from pathlib import Path
from random import Random

import pytest

from mesi_cache import CacheNode
from mesi_cache.core.cache import slots
from mesi_cache.core.cache.line import Line, Session
from mesi_cache.node import diagnostics
from testkit.cluster import free_port


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slots, "SORT_CHUNK_SIZE", 7)
    monkeypatch.setattr(diagnostics, "SORT_CHUNK_SIZE", 7)


@pytest.mark.parametrize("policy", ["lru", "s3fifo"])
def test_each_line_is_listed_once_despite_concurrent_changes(policy: slots.Policy) -> None:
    cache_slots, session, rng = slots.create_slots(policy, 100), Session(1), Random(1)
    for number in range(100):
        cache_slots.add(Line(f"k{number}", "home", session))
    initial_keys, untouched, listed = list(cache_slots), set(cache_slots), []
    for number, line in enumerate(cache_slots.ranked()):
        # `ranked` yields None where the caller may return to the event loop.
        listed += [line.key] if line is not None else []
        if number % 3 == 0:
            key = rng.choice(list(cache_slots))
            untouched.discard(key)
            cache_slots.touch(key)
            cache_slots[key].last_used = slots.next_use()
            cache_slots.remove(cache_slots.victim())
            cache_slots.add(Line(f"new{number}", "home", session))
    assert sorted(listed) == sorted(initial_keys)
    assert [key for key in listed if key in untouched] == [
        k for k in initial_keys if k in untouched
    ]


@pytest.mark.parametrize("policy", ["lru", "s3fifo"])
async def test_pages_are_in_eviction_order(tmp_path: Path, policy: str) -> None:
    rng = Random(2)
    cache = CacheNode(
        addr=f"127.0.0.1:{free_port()}", data_dir=tmp_path, capacity=40, policy=policy
    )
    async with cache:
        node = cache._member.require_node()
        for _ in range(300):
            key = f"k{rng.randrange(50)}"
            match rng.randrange(3):
                case 0:
                    await cache.set(key, 1)
                case 1:
                    await cache.get(key)
                case _:
                    await cache.entry(key)
        expected = [line.key for line in cache._hit_path[0].in_order()]
        listed, cursor = [], 0
        while cursor is not None:
            page = json.loads(await node.diagnostics.lines(6, cursor))
            listed += [row["key"] for row in page["lines"]]
            cursor = page.get("next")
    assert listed == expected
    assert len(listed) > 30
