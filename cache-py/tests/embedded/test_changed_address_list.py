"""Changes of the address list that would abandon the stored keys or mix two clusters."""

import asyncio
from collections.abc import Iterable
from pathlib import Path

import pytest

from cache_support.simulated_workers import Workers
from mesi_cache import CacheNode, ConfigError
from mesi_cache.api.member import Member
from testkit.sim.streams import StreamLoop

KEYS = [f"k{number}" for number in range(12)]  # Enough keys to cover every home.


@pytest.fixture(autouse=True)
def _use_tmp_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def new_node(ports: Iterable[int], data_dir: str | None) -> CacheNode:
    return CacheNode([f"127.0.0.1:{port}" for port in ports], data_dir=data_dir)


async def run_program(workers: Workers, ports: Iterable[int], data_dir: str | None) -> int:
    """Run a program that increments all keys, and return their common value."""
    worker = await workers.start(new_node(ports, data_dir))
    await asyncio.sleep(4)  # Give the members time to join and leave.
    (count,) = {await worker.call(worker.cache.incr(key)) for key in KEYS}
    await worker.call(worker.cache.stop())
    return count


async def fail(*_: object, **__: object) -> None:
    raise OSError("the process ends before its member starts")


@pytest.mark.full
def test_all_addresses_can_be_replaced_in_two_steps(workers: Workers) -> None:
    async def main(loop: StreamLoop) -> None:
        assert await run_program(workers, [1, 2], "own") == 1
        assert await run_program(workers, [2, 3], "own") == 2
        assert await run_program(workers, [3, 4], "own") == 3

    workers.run(main, seed=1)


@pytest.mark.parametrize("data_dir", [None, "own"])
def test_address_that_never_joined_does_not_count_as_a_member(
    workers: Workers, monkeypatch: pytest.MonkeyPatch, data_dir: str | None
) -> None:
    async def main(loop: StreamLoop) -> None:
        assert await run_program(workers, [1], data_dir) == 1
        holder = await workers.start(new_node([1], data_dir))
        with monkeypatch.context() as patch:
            patch.setattr(Member, "start", fail)
            with pytest.raises(OSError, match="process ends"):
                await workers.start(new_node([1, 5], data_dir))
        await holder.call(holder.cache.stop())
        for ports in ([5], [5, 6, 7]):
            with pytest.raises(ConfigError, match=r"127\.0\.0\.1:1"):
                await run_program(workers, ports, data_dir)
        assert await run_program(workers, [1, 5], data_dir) == 2

    workers.run(main, seed=2)


@pytest.mark.full
@pytest.mark.parametrize("data_dir", [None, "data"])
def test_programs_share_a_directory_but_no_list_spans_their_clusters(
    workers: Workers, caplog: pytest.LogCaptureFixture, data_dir: str | None
) -> None:
    async def main(loop: StreamLoop) -> None:
        for count in (1, 2):
            for ports in ([1, 2], [3, 4]):
                assert await run_program(workers, ports, data_dir) == count
        assert caplog.text.count(str(Path("data/127.0.0.1-1"))) == 1
        with pytest.raises(ConfigError, match="different clusters"):
            await run_program(workers, [1, 3], data_dir)

    workers.run(main, seed=3)


@pytest.mark.full
@pytest.mark.parametrize("has_run_alone", [False, True])
def test_list_cannot_change_before_all_members_have_connected(
    workers: Workers, has_run_alone: bool
) -> None:
    async def main(loop: StreamLoop) -> None:
        peers = [f"http://127.0.0.1:{port}" for port in (1, 2, 3)]
        if has_run_alone:
            alone = await workers.start(CacheNode("127.0.0.1:3", peers))
            await alone.call(alone.cache.stop())
        running = [await workers.start(CacheNode(f"127.0.0.1:{port}", peers)) for port in (1, 2)]
        await asyncio.sleep(2)
        for worker in running:
            await worker.call(worker.cache.stop())
        for ports in ([1, 2, 4], [3, 4], [1, 2, 3, 4], [1, 2]):
            with pytest.raises(ConfigError):
                await run_program(workers, ports, None)
        assert await run_program(workers, [1, 2, 3], None) == 1
        assert await run_program(workers, [1, 2, 4], None) == 2

    workers.run(main, seed=5)
