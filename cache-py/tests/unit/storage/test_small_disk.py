"""A node can save whatever it has accepted, on a real small file system (guarantee 14)."""

from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import pytest

from cache_support.embedded_nodes import nodes
from mesi_cache import CacheUnavailable
from testkit.cluster import until
from testkit.cluster.disks import small_file_system_or_skip

pytestmark = pytest.mark.full


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    with small_file_system_or_skip(tmp_path / "disk", 16 << 20) as directory:
        yield directory


@pytest.mark.parametrize("value_bytes", [300, 2_100])
async def test_bulk_load_leaves_room_for_clear(disk: Path, value_bytes: int) -> None:
    """Scattered small values change many pages, and each larger one takes a page of its own."""
    async with nodes(1, disk, capacity=10) as (cache,):
        memory = cache._member.require_node()._memory
        for start in range(0, 40_000, 200):
            keys = [sha256(b"%d" % number).hexdigest() for number in range(start, start + 200)]
            try:
                await cache.set_many(dict.fromkeys(keys, "x" * value_bytes))
            except CacheUnavailable:
                await until(lambda: not memory.unsaved.count, "all accepted writes are saved")
        assert 2_000 < await cache.clear() < 40_000
        await until(lambda: not memory.log.is_full, "the deletes have freed the disk")
        await cache.set("a", 1)
