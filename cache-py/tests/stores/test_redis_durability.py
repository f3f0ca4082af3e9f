"""What real nodes undo in Redis, by default and with `--fsync=always`."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from cache_support.origin_servers import needs_redis, redis_command, redis_server
from cache_support.processes import argv, wait_connected
from mesi_cache import CacheClient
from testkit.cluster import Cluster, until

pytestmark = [needs_redis, pytest.mark.cluster, pytest.mark.full]

DURABLE = ("--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0")


@asynccontextmanager
async def running_nodes(
    root: Path, port: int, *flags: str, count: int = 1
) -> AsyncIterator[tuple[Cluster, CacheClient]]:
    """Run nodes that cache only the latest key, and a client that uses only the first node."""
    flags = (f"--store=redis://127.0.0.1:{port}", "--capacity=1", "--lease_ms=2000", *flags)
    async with Cluster(argv(*flags), count, root=root) as cluster:
        await wait_connected(cluster)
        async with CacheClient(cluster.url(0), route_to_home=False) as cache:
            yield cluster, cache


async def wait_for_value(port: int, key: str, value: str | None) -> None:
    text = json.dumps(value).encode()
    expected = b"$-1\r\n" if value is None else b"$%d\r\n%b\r\n" % (len(text), text)

    async def has_value() -> bool:
        return await redis_command(port, "GET", f"mesi_cache:{key}") == expected

    await until(has_value, f"Redis has {value!r} for {key}")


def read_files(root: Path, pattern: str) -> bytes:
    """Return the contents of the matching files, except those that a node deletes meanwhile."""
    contents = b""
    for path in root.rglob(pattern):
        with suppress(FileNotFoundError):
            contents += path.read_bytes()
    return contents


async def write_back(cache: CacheClient, port: int, values: dict[str, str]) -> None:
    """Write `values`, and wait until the node has recorded their write-back."""
    await cache.set_many(values)
    for key, value in values.items():
        await wait_for_value(port, key, value)
    # A later write-back begins only after this one has ended.
    last = str(await cache.incr("write-backs"))
    await cache.set("last", last)
    await wait_for_value(port, "last", last)


async def crash_and_restart(cluster: Cluster) -> None:
    cluster.power_cut()
    cluster.start(0)
    await wait_connected(cluster)


@pytest.mark.parametrize("policy", ["back", "through"])
@pytest.mark.parametrize("command", [("DEL", "mesi_cache:a", "mesi_cache:b"), ("FLUSHALL",)])
async def test_default_undoes_no_deletion(
    tmp_path: Path, policy: str, command: tuple[str, ...]
) -> None:
    async with (
        redis_server(tmp_path) as port,
        running_nodes(tmp_path / "nodes", port, f"--write_policy={policy}") as (cluster, cache),
    ):
        await write_back(cache, port, {"a": "1", "b": "1"})
        await redis_command(port, *command)
        assert await cache.get("a") is None
        await crash_and_restart(cluster)
        assert await cache.get("b") is None
        await write_back(cache, port, {})
        assert await redis_command(port, "EXISTS", "mesi_cache:a", "mesi_cache:b") == b":0\r\n"


async def test_deletion_is_visible_after_the_only_cached_copy_is_lost(tmp_path: Path) -> None:
    values = {f"k{number}": "1" for number in range(20)}  # Both nodes are the home of some.
    async with (
        redis_server(tmp_path) as port,
        running_nodes(tmp_path / "nodes", port, "--capacity=100", count=2) as (cluster, cache),
    ):
        await write_back(cache, port, values)
        await until(lambda: not read_files(tmp_path, "log-*.bin"), "both nodes have written back")
        cluster.kill(0)
        await redis_command(port, "FLUSHALL")
        cluster.start(0)
        await wait_connected(cluster)
        assert await cache.get_many(values) == {}


@pytest.mark.parametrize("policy", ["back", "through"])
async def test_default_keeps_no_local_copy(tmp_path: Path, policy: str) -> None:
    root = tmp_path / "nodes"
    async with (
        redis_server(tmp_path) as port,
        running_nodes(root, port, f"--write_policy={policy}") as (_, cache),
    ):
        await write_back(cache, port, {"k": "conspicuous"})
        await until(lambda: not read_files(root, "log-*.bin"), "the log is empty")
        database = read_files(root, "memory.db*")
    assert b"write-backs" in database  # It has the keys, for their versions.
    assert b"conspicuous" not in database


async def test_copies_undo_a_loss_but_no_del(tmp_path: Path) -> None:
    async with (
        redis_server(tmp_path) as port,
        running_nodes(tmp_path / "nodes", port, "--fsync=always") as (cluster, cache),
    ):
        await write_back(cache, port, dict.fromkeys(("deleted", "flushed", "evicted"), "1"))
        await redis_command(port, "DEL", "mesi_cache:deleted")
        assert await cache.get("deleted") is None
        await redis_command(port, "CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        await redis_command(port, "CONFIG", "SET", "maxmemory", "100mb")
        await redis_command(port, "DEL", "mesi_cache:evicted")  # It looks like an eviction now.
        assert await cache.get("evicted") == "1"
        await redis_command(port, "FLUSHALL")  # It looks like a restart without persistence.
        await crash_and_restart(cluster)
        await wait_for_value(port, "flushed", "1")
        assert await cache.get("deleted") is None


@pytest.mark.parametrize("restarts", [False, True])
async def test_copies_undo_the_loss_of_a_failover(tmp_path: Path, restarts: bool) -> None:
    for name in ("primary", "replica"):
        (tmp_path / name).mkdir()
    async with (
        redis_server(tmp_path / "primary", *DURABLE) as port,
        redis_server(tmp_path / "replica", *DURABLE) as replica,
        running_nodes(tmp_path / "nodes", port, "--fsync=always") as (cluster, cache),
    ):
        await redis_command(replica, "REPLICAOF", "127.0.0.1", str(port))
        await write_back(cache, port, {"order": "open", "token": "valid"})
        await wait_for_value(replica, "token", "valid")
        await redis_command(replica, "REPLICAOF", "NO", "ONE")
        await cache.delete("token")
        version = await cache.set("order", "paid")
        await write_back(cache, port, {})
        await redis_command(port, "SHUTDOWN", "NOSAVE")

        async def replica_has_the_address() -> bool:
            return await redis_command(replica, "CONFIG", "SET", "port", str(port)) == b"+OK\r\n"

        await until(replica_has_the_address, "the replica listens on the primary's port")
        if restarts:
            await crash_and_restart(cluster)
        entry = await cache.entry("order")
        assert entry is not None
        assert (entry.value, entry.version) == ("paid", version)
        assert await cache.get("token") is None
        await wait_for_value(port, "order", "paid")
        await wait_for_value(port, "token", None)
