"""Simulated worker processes that share a list of addresses.

Each address is a *slot* that one worker claims. While a slot is unclaimed, another worker runs a
*stand-in* node on it, so that the keys stored there stay available. A key's *home* is the node that
stores it.
"""

import asyncio
import os
from pathlib import Path
from typing import Any

import pytest

from cache_support.simulated_workers import Worker, Workers, nodes, until
from mesi_cache import CacheNode, CacheUnavailable, ConfigError
from mesi_cache.api.member import Member
from mesi_cache.embedded import address_slots
from mesi_cache.embedded.lifecycle import SINGLE_SLOT_TIMEOUT_S
from mesi_cache.node.cluster_responses import MembersResponse
from testkit.sim.streams import StreamLoop

pytestmark = pytest.mark.full

KEYS = [f"k{number}" for number in range(12)]  # Enough keys to cover every home.


@pytest.fixture(autouse=True)
def _use_tmp_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # The default data directories are relative paths.


def new_node(count: int = 2) -> CacheNode:
    """Create a node with a shared list of `count` addresses, as each worker would."""
    return CacheNode(addr=[f"127.0.0.1:{number + 1}" for number in range(count)])


def members_of(worker: Worker) -> MembersResponse:
    """Return the body of `GET /members` at the worker's node."""
    return worker.cache._member.require_node().membership.describe()


async def increment_all(caller: Worker, expected: int) -> None:
    """Increment all keys concurrently, and assert that each reaches `expected`."""
    increments = [caller.call(caller.cache.incr(key)) for key in KEYS]
    assert await asyncio.gather(*increments) == [expected] * len(KEYS)


def test_slot_in_use_fails_no_task(workers: Workers) -> None:
    """Sentry's `AsyncioIntegration` reports each task that ends with an exception."""
    tasks: list[asyncio.Task[object]] = []

    def create_task(loop: Any, coroutine: Any, **options: Any) -> asyncio.Task[object]:
        tasks.append(asyncio.Task(coroutine, loop=loop, **options))
        return tasks[-1]

    async def main(loop: StreamLoop) -> None:
        await workers.start(new_node(), "one")
        loop.set_task_factory(create_task)
        await workers.start(new_node(), "two")
        finished = [task for task in tasks if task.done() and not task.cancelled()]
        assert finished
        assert [task.exception() for task in finished if task.exception()] == []

    workers.run(main, seed=1)


@pytest.mark.parametrize("secret", ["", "two\nlines"])
def test_single_worker_stands_in_and_releases_slots(
    workers: Workers, secret: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CLUSTER_SECRET", raising=False)
    if secret:
        monkeypatch.setenv("CLUSTER_SECRET", secret)

    async def main(loop: StreamLoop) -> None:
        one = await workers.start(new_node(3), "one")
        await increment_all(one, 1)
        assert len(loop.net.listening) == 3
        two = await workers.start(new_node(3), "two")
        await increment_all(two, 2)
        await increment_all(one, 3)
        assert one.cache.url != two.cache.url
        await two.call(two.cache.stop())
        await increment_all(one, 4)
        await one.call(one.cache.stop())
        assert not loop.net.listening
        started_s = loop.time()
        reloaded = await workers.start(new_node(3), "again")  # As with uvicorn --reload.
        await increment_all(reloaded, 5)
        assert loop.time() < started_s + 1  # The restart did not wait for old leases to expire.

    workers.run(main, seed=1)


def test_program_can_change_its_working_directory(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        worker = await workers.start(new_node(3))
        await increment_all(worker, 1)
        os.chdir(elsewhere)
        await asyncio.sleep(3)
        await increment_all(worker, 2)
        await worker.call(worker.cache.stop())
        os.chdir(tmp_path)
        await increment_all(await workers.start(new_node(3)), 3)

    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    workers.run(main, seed=13)
    assert not list(elsewhere.iterdir())


@pytest.mark.skipif(os.name == "nt", reason="Windows cannot delete the working directory")
def test_absolute_data_dir_needs_no_working_directory(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        node = CacheNode(addr="127.0.0.1:1", data_dir=tmp_path / "data")
        await increment_all(await workers.start(node), 1)

    (tmp_path / "deleted").mkdir()
    os.chdir(tmp_path / "deleted")
    (tmp_path / "deleted").rmdir()
    workers.run(main, seed=14)


def test_reload_replaces_workers_without_failures(workers: Workers) -> None:
    """On SIGHUP, gunicorn starts the new workers before it stops the old ones."""

    async def main(loop: StreamLoop) -> None:
        old = [await workers.start(new_node(), f"old {number}") for number in (1, 2)]
        await increment_all(old[0], 1)
        urls = {worker.cache.url for worker in old}
        new = [await workers.start(new_node(), f"new {number}") for number in (1, 2)]
        # Startup must not block, because uvicorn waits for it before stopping old workers.
        assert loop.time() < 5
        stopping = [worker.call(worker.cache.stop()) for worker in old]
        await asyncio.gather(increment_all(new[0], 2), *stopping)
        await increment_all(new[1], 3)
        assert {worker.cache.url for worker in new} == urls

    workers.run(main, seed=2)


def test_killed_worker_is_covered_by_stand_in(workers: Workers) -> None:
    async def main(loop: StreamLoop) -> None:
        one, two = [await workers.start(new_node(), name) for name in ("one", "two")]
        await increment_all(two, 1)
        workers.kill(two)
        await increment_all(one, 2)
        three = await workers.start(new_node(), "three")
        await increment_all(three, 3)

    workers.run(main, seed=3)


def test_extra_worker_waits_for_free_address(workers: Workers) -> None:
    async def main(loop: StreamLoop) -> None:
        one, two = [await workers.start(new_node(), name) for name in ("one", "two")]
        three = await workers.start(new_node(), "three")
        with pytest.raises(CacheUnavailable, match="one address for each process"):
            await three.call(three.cache.get("k"))
        await two.call(two.cache.stop())
        await increment_all(three, 1)
        await one.call(one.cache.stop())
        four = await workers.start(new_node(), "four")
        five = await workers.start(new_node(), "five")
        await five.call(five.cache.stop())  # Stop it while it is waiting for a slot.
        await increment_all(four, 2)

    workers.run(main, seed=4)


def test_restarted_home_waits_for_outstanding_leases(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        home, peer = [await workers.start(cache) for cache in nodes(2, tmp_path)]
        await until(lambda: bool(peer.cache.status()["peers_connected"]), "the nodes are connected")
        key = next(key for key in KEYS if peer.cache.home(key) == home.cache.url)
        await home.call(home.cache.set(key, "old"))
        assert await peer.call(peer.cache.get(key)) == "old"
        loop.net.blackholed.add(("127.0.0.1", 1))  # Hide the restart from the other node.
        loop.net.blackholed.add(("127.0.0.1", 2))
        await home.call(home.cache.stop())
        await home.call(home.cache.start())
        assert await peer.call(peer.cache.get(key)) == "old"
        await home.call(home.cache.set(key, "new"))
        with pytest.raises(CacheUnavailable):
            await peer.call(peer.cache.get(key))

    workers.run(main, seed=6)


def test_start_waits_for_single_address_to_become_free(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        old = await workers.start(CacheNode(addr="127.0.0.1:1"), "old")
        started_s = loop.time()
        with pytest.raises(ConfigError, match="already in use"):
            await workers.start(CacheNode(addr="127.0.0.1:1"), "other")
        assert loop.time() - started_s >= SINGLE_SLOT_TIMEOUT_S
        starting = asyncio.ensure_future(workers.start(CacheNode(addr="127.0.0.1:1"), "new"))
        await asyncio.sleep(5)
        await old.call(old.cache.set("k", "kept"))
        await old.call(old.cache.stop())
        new = await starting
        assert await new.call(new.cache.get("k")) == "kept"

    workers.run(main, seed=5)


@pytest.mark.parametrize(
    "steps",  # The number of addresses and of processes in each run of the program.
    [
        ((2, 1), (3, 3), (2, 2), (1, 1), (2, 1)),
        pytest.param(((3, 1), (4, 2), (3, 2)), marks=pytest.mark.full),
        pytest.param(((3, 2), (5, 2), (2, 2), (5, 1)), marks=pytest.mark.full),
    ],
)
def test_address_list_can_grow_and_shrink(
    workers: Workers, steps: tuple[tuple[int, int], ...], caplog: pytest.LogCaptureFixture
) -> None:
    async def main(loop: StreamLoop) -> None:
        expected = 0
        for count, processes in steps:
            running = [await workers.start(new_node(count)) for _ in range(processes)]
            for _ in range(2):
                for worker in running:
                    expected += 1
                    await increment_all(worker, expected)
                await asyncio.sleep(8)  # Give removed members time to leave.
            assert len(members_of(running[0]).members) == len(loop.net.listening) == count
            for worker in running:
                await worker.call(worker.cache.stop())

    workers.run(main, seed=7)
    assert not [record for record in caplog.records if record.exc_info]


def test_address_can_return_if_the_program_stopped_right_after_it_left(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run_program(count: int, expected: int) -> None:
        worker = await workers.start(new_node(count))
        await increment_all(worker, expected)
        await asyncio.sleep(8)
        assert len(members_of(worker).members) == count
        await worker.call(worker.cache.stop())

    async def main(loop: StreamLoop) -> None:
        await run_program(3, 1)
        with monkeypatch.context() as patch:
            patch.setattr(address_slots, "archive_data_dir", lambda _: None)
            await run_program(2, 2)
        await run_program(3, 3)

    workers.run(main, seed=8)


@pytest.mark.parametrize("error", [OSError("too many open files"), RuntimeError("a bug")])
def test_address_management_continues_after_errors(
    workers: Workers, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise error

    async def main(loop: StreamLoop) -> None:
        one, two = [await workers.start(new_node(), name) for name in ("one", "two")]
        three = await workers.start(new_node(), "three")
        await increment_all(one, 1)
        with monkeypatch.context() as patch:
            patch.setattr(Member, "start", fail)  # For both the stand-in and the waiting worker.
            await two.call(two.cache.stop())
            await asyncio.sleep(3)
        await increment_all(three, 2)
        await three.call(three.cache.stop())
        await increment_all(one, 3)

    workers.run(main, seed=9)


def test_unusable_address_is_reported_and_skipped(
    workers: Workers, caplog: pytest.LogCaptureFixture
) -> None:
    damaged_file = Path("data/127.0.0.1-1/members.json")
    damaged_file.parent.mkdir(parents=True)
    damaged_file.write_text("damaged")

    async def main(loop: StreamLoop) -> None:
        worker = await workers.start(new_node(3))
        caplog.clear()
        await asyncio.sleep(3)
        assert caplog.text.count(str(damaged_file)) == 1
        await asyncio.to_thread(damaged_file.unlink)
        await increment_all(worker, 1)

    workers.run(main, seed=10)


def test_process_with_two_votes_is_reported(
    workers: Workers, caplog: pytest.LogCaptureFixture
) -> None:
    async def main(loop: StreamLoop) -> None:
        running = [await workers.start(new_node(4)) for _ in range(3)]
        await asyncio.sleep(3)
        ((warning,),) = {tuple(members_of(worker).warnings) for worker in running}
        assert "http://127.0.0.1:4" in warning
        assert caplog.messages.count(warning) == 1
        running.append(await workers.start(new_node(4)))
        await asyncio.sleep(3)
        assert not any(members_of(worker).warnings for worker in running)

    workers.run(main, seed=11)
