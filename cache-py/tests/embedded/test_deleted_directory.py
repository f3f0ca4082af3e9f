"""Embedded nodes whose files are deleted while their program runs."""

import asyncio
import shutil
import sys
from pathlib import Path

import pytest

from cache_support.embedded_nodes import free_ports, nodes
from mesi_cache import CacheNode, CacheUnavailable, blocking
from testkit.cluster import until

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(sys.platform == "win32", reason="open files cannot be deleted"),
]


def delete_atomically(directory: Path) -> None:
    """Delete a directory in which a node may be creating files."""
    shutil.rmtree(directory.rename(directory.with_name("deleted")))


async def test_blocking_node_continues_empty(tmp_path: Path) -> None:
    directory, address = tmp_path / "cache", f"127.0.0.1:{free_ports(1)[0]}"
    with blocking.CacheNode(addr=address, data_dir=directory) as cache:
        results = iter(range(100))
        load = cache.memoize(key=lambda: "result", prefix="load")(lambda: next(results))
        cache.set("a", load())
        delete_atomically(directory)
        await until((directory / "memory.db").exists, "the node has restarted")
        cache.set("b", 1)
        assert cache.get_many(["a", "b"]) == {"b": 1}
        assert [load(), load()] == [1, 1]


async def test_partial_deletion_names_a_remedy_that_works(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with nodes(1, tmp_path) as (cache,):
        database = tmp_path / "0" / "memory.db"
        database.unlink()
        await until(lambda: "cannot start" in caplog.text, "the restart has failed")
        with pytest.raises(CacheUnavailable, match="delete their data directories"):
            await cache.set("a", 1)
        delete_atomically(database.parent)
        await until(database.exists, "the node has restarted")
        await cache.set("a", 1)


async def test_stop_ends_a_restart(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with nodes(1, tmp_path) as (cache,):
        delete_atomically(tmp_path / "0")
        await until(lambda: "restarting" in caplog.text, "the node is restarting")
        await cache.stop()
        assert asyncio.all_tasks() == {asyncio.current_task()}
        await cache.start()
        await cache.set("a", 1)


async def move_directory(cache: CacheNode, directory: Path) -> Path:
    """Move a node's directory, and wait until the node has decided whether to restart."""
    moved = await asyncio.to_thread(directory.rename, directory.with_name("moved"))
    await until(lambda: cache._member._recovery is not None, "the node has halted")
    with pytest.raises(CacheUnavailable, match="restart this process"):
        await cache.get("absent")
    return moved


async def test_moved_directory_can_be_put_back(tmp_path: Path) -> None:
    async with nodes(1, tmp_path) as (cache,):
        await cache.set("a", 1)
        moved = await move_directory(cache, tmp_path / "0")
        await cache.stop()
        assert asyncio.all_tasks() == {asyncio.current_task()}
        assert not (tmp_path / "0").exists()
        moved.rename(tmp_path / "0")
        await cache.start()
        assert await cache.get("a") == 1


async def test_node_restarts_once_its_moved_directory_is_deleted(tmp_path: Path) -> None:
    async with nodes(1, tmp_path) as (cache,):
        shutil.rmtree(await move_directory(cache, tmp_path / "0"))
        await until((tmp_path / "0" / "memory.db").exists, "the node has restarted")
        await cache.set("a", 1)


async def test_other_fatal_errors_cause_no_restart(tmp_path: Path) -> None:
    async with nodes(1, tmp_path) as (cache,):
        cache._member.require_node()._executor.halt()
        with pytest.raises(CacheUnavailable, match="restart this process"):
            await cache.set("a", 1)
