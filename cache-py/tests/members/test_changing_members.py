"""Members that move, are replaced, lose their disks or are misconfigured.

These tests run complete nodes, with connections and files, on virtual time. See
`tests/cluster/test_members.py` for real processes under load, and `tests/sim` for crashes at every
step of a change.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import aiohttp
import msgspec
import pytest

from cache_support.simulated_workers import Worker, Workers, until
from mesi_cache import CacheNode, CacheUnavailable, ConfigError
from testkit.sim.streams import StreamLoop

KEYS = {f"k{number}": number for number in range(24)}  # Enough keys to cover every home.


@pytest.fixture
def workers(monkeypatch: pytest.MonkeyPatch) -> Workers:
    return Workers(monkeypatch)


def node(root: Path, who: str, port: int, *peers: int, **flags: object) -> CacheNode:
    return CacheNode(
        addr=f"127.0.0.1:{port}",
        id=who,
        data_dir=root / who,
        peers=[f"http://127.0.0.1:{peer}" for peer in peers],
        **flags,
    )


async def begin(workers: Workers, root: Path, count: int = 3) -> list[Worker]:
    """Start nodes a, b, ... on ports 1, 2, ..., and write `KEYS`."""
    ports = range(1, count + 1)
    found = [
        await workers.start(node(root, "abcdef"[port - 1], port, *ports), "abcdef"[port - 1])
        for port in ports
    ]
    await linked(*found)
    await found[0].do(found[0].cache.set_many(KEYS))
    return found


async def linked(*nodes: Worker) -> None:
    for each in nodes:
        await until(
            lambda e=each: len(_status(e)["peers_connected"]) == len(nodes) - 1, "connected"
        )  # type: ignore[misc]


def _status(of: Worker) -> Mapping[str, Any]:
    return of.cache.status()


async def settled(*nodes: Worker) -> None:
    """Wait until the nodes have the same member list and no change is in progress."""

    def agreed() -> bool:
        lists = {_members(each) for each in nodes}
        return len(lists) == 1 and lists.pop()[1:] == (len(nodes), ())

    await until(agreed, "the change is complete")
    await linked(*nodes)


def _members(of: Worker) -> tuple[int, int, tuple[str, ...]]:
    assert of.cache._member.node is not None
    members = of.cache._member.node.machine.membership.members
    return members.version, len(members.names), members.previous


async def ask(by: Worker, port: int, path: str, **body: object) -> tuple[int, Any]:
    """Send an operator's request from `worker`'s process."""

    async def call() -> tuple[int, Any]:
        url = f"http://127.0.0.1:{port}{path}"
        async with aiohttp.ClientSession() as session, session.post(url, json=body) as answer:
            return answer.status, await answer.json()

    return await by.do(call())


async def all_there(by: Worker) -> None:
    assert await by.do(by.cache.get_many(KEYS)) == KEYS


def test_members_that_move_are_found_one_by_one_and_all_at_once(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b, c = await begin(workers, tmp_path)
        await b.do(b.cache.stop())
        b = await workers.start(node(tmp_path, "b", 12, 1, 3), "b")
        await linked(a, b, c)
        await all_there(b)
        await all_there(a)
        workers.kill(a)  # a must find b's new address in members.json, not in its flags.
        a = await workers.start(node(tmp_path, "a", 1, 2, 3), "a")
        await linked(a, b, c)
        for each in (a, b, c):
            workers.kill(each)
        a, b, c = [
            await workers.start(node(tmp_path, who, port, 21, 22, 23), who)
            for who, port in (("a", 21), ("b", 22), ("c", 23))
        ]
        await linked(a, b, c)
        for each in (a, b, c):
            await all_there(each)
        assert _members(a)[0] == 1  # The member list is unchanged.

    workers.run(main, seed=1)


def test_a_copy_of_a_members_data_is_not_that_member(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b = await begin(workers, tmp_path, 2)
        await b.do(b.cache.set("k0", "newer"))
        shutil.copytree(tmp_path / "b", tmp_path / "copy" / "b")
        copy = await workers.start(node(tmp_path / "copy", "b", 9, 1), "copy")
        twin = copy.cache._member.node
        assert twin is not None
        await until(lambda: "a copy of its data" in str(twin.not_ready_reason()), "it is rejected")
        mine = next(key for key in KEYS if _home(copy, key) == b.cache.url)
        with pytest.raises(CacheUnavailable, match="a copy of its data"):
            await copy.do(copy.cache.get(mine))
        assert _status(a)["peers_connected"] == ["http://127.0.0.1:2"]
        assert await a.do(a.cache.get("k0")) == "newer"

    workers.run(main, seed=2)


def test_a_member_that_is_gone_is_given_up_and_another_takes_its_place(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b, c = await begin(workers, tmp_path)
        assert c.cache._member.node is not None
        home = c.cache._member.node.machine.placement.home
        gone = {key for key in KEYS if home(key) == c.cache.url}
        workers.kill(c)
        await until(lambda: len(_status(a)["peers_connected"]) == 1, "c is disconnected")
        status, body = await ask(a, 1, "/admin/leave", addr="127.0.0.1:3")
        assert (status, body["error"]) == (409, "A member is absent")
        status, body = await ask(a, 2, "/admin/leave", addr="c", lost=True)
        assert (status, body["status"]) == (202, "leaving")
        await settled(a, b)
        d = await workers.start(node(tmp_path, "d", 3, join="http://127.0.0.1:2"), "d")
        await settled(a, b, d)
        left = {key: value for key, value in KEYS.items() if key not in gone}
        assert gone
        assert await d.do(d.cache.get_many(KEYS)) == left
        assert await a.do(a.cache.set(min(gone), 1)) > 1_000_000  # No version is reused.

    workers.run(main, seed=3)


def test_a_lost_disk_is_noticed_and_its_versions_do_not_come_again(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b, c = await begin(workers, tmp_path)
        workers.kill(b)
        shutil.rmtree(tmp_path / "b")
        b = await workers.start(node(tmp_path, "b", 2, 1, 3), "b")
        await linked(a, b, c)
        versions = {await a.do(a.cache.set(key, 0)) for key in KEYS}
        assert min(versions) == 2
        assert all(version == 2 or version > 1_000_000 for version in versions)

    workers.run(main, seed=4)


@pytest.mark.parametrize("leases_are_over", [False, True])
def test_no_timer_of_a_restarted_node_outlives_it(
    leases_are_over: bool, workers: Workers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main(loop: StreamLoop) -> None:
        _, b, c = await begin(workers, tmp_path)
        if not leases_are_over:
            workers.kill(c)  # The recall cannot complete without c.
        workers.kill(b)
        b = await workers.start(node(tmp_path, "b", 2, 1, 3), "b")
        stopped = b.cache._member.require_node()
        if leases_are_over:
            await until(lambda: not _not_ready(b), "its old leases have expired")
            await b.do(b.cache.get_many(KEYS))
        await b.do(b.cache.stop())
        late = Mock()
        monkeypatch.setattr(stopped.machine, "tick", late)
        monkeypatch.setattr(stopped, "_wait_for_leases", late)
        await asyncio.sleep(10)
        late.assert_not_called()

    workers.run(main, seed=4)


async def no_version_comes_again(by: Worker) -> None:
    """Assert that lost keys restart at a high version. All `KEYS` were written once before."""
    versions = {await by.do(by.cache.set(key, 0)) for key in KEYS}
    assert min(versions) == 2
    assert max(versions) > 1_000_000


def _not_ready(of: Worker) -> str:
    assert of.cache._member.node is not None
    return of.cache._member.node.not_ready_reason() or ""


@pytest.mark.parametrize("emptied", ["b", "bc"])
def test_emptied_disks_are_noticed_also_when_they_come_back_first(
    workers: Workers, tmp_path: Path, emptied: str
) -> None:
    async def main(loop: StreamLoop) -> None:
        for each in await begin(workers, tmp_path):
            await each.do(each.cache.stop())
        for who in emptied:
            shutil.rmtree(tmp_path / who)
        back: list[Worker] = []
        for who, port in (("b", 2), ("c", 3), ("a", 1)):
            back.append(await workers.start(node(tmp_path, who, port, 1, 2, 3), who))
            await until(lambda: not _not_ready(back[-1]), "it is ready")
        await no_version_comes_again(back[-1])

    workers.run(main, seed=9)


def test_an_emptied_disk_under_a_clock_that_is_behind_is_refused_and_says_why(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b = await begin(workers, tmp_path, 2)
        workers.kill(b)
        shutil.rmtree(tmp_path / "b")
        workers.clock_behind_s = 7 * 3600
        b = await workers.start(node(tmp_path, "b", 2, 1), "b")
        await until(lambda: "set the clock" in _not_ready(b), "it is rejected")
        assert not _not_ready(a)
        await b.do(b.cache.stop())
        workers.clock_behind_s = 0
        b = await workers.start(node(tmp_path, "b", 2, 1), "b")
        await no_version_comes_again(b)

    workers.run(main, seed=10)


def test_a_life_on_an_emptied_disk_has_a_higher_epoch_however_soon_it_begins(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        epochs = set()
        for _ in range(3):
            a = await workers.start(node(tmp_path, "a", 1, 2), "a")
            epochs.add(_status(a)["epoch"])
            workers.kill(a)
            shutil.rmtree(tmp_path / "a")
        assert len(epochs) == 3

    workers.run(main, seed=11)


def test_an_only_founder_with_an_emptied_disk_learns_of_those_who_joined(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        (a,) = await begin(workers, tmp_path, 1)
        b = await workers.start(node(tmp_path, "b", 2, join="http://127.0.0.1:1"), "b")
        await settled(a, b)
        workers.kill(a)
        shutil.rmtree(tmp_path / "a")
        a = await workers.start(node(tmp_path, "a", 1), "a")
        await settled(a, b)
        await no_version_comes_again(b)

    workers.run(main, seed=12)


@pytest.mark.parametrize(("who", "port", "other"), [("a", 1, 2), ("b", 2, 1)])
def test_a_member_that_has_moved_is_found_by_a_newcomer_and_can_leave(
    workers: Workers, tmp_path: Path, who: str, port: int, other: int
) -> None:
    async def main(loop: StreamLoop) -> None:
        both = await begin(workers, tmp_path, 2)
        stays = both[other - 1]
        workers.kill(both[port - 1])
        moved = await workers.start(node(tmp_path, who, 12, other), who)
        await linked(stays, moved)
        c = await workers.start(node(tmp_path, "c", 3, join=stays.cache.url), "c")
        await settled(stays, moved, c)
        assert (await ask(c, 3, "/admin/leave", addr=who))[0] == 202
        await settled(stays, c)
        await all_there(c)

    workers.run(main, seed=13)


def test_two_members_that_are_gone_are_given_up_together(workers: Workers, tmp_path: Path) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b, c = await begin(workers, tmp_path)
        workers.kill(b)
        workers.kill(c)
        assert (await ask(a, 1, "/admin/leave", addr="b, 127.0.0.1:3", lost=True))[0] == 202
        await settled(a)
        await no_version_comes_again(a)
        status, body = await ask(a, 1, "/admin/leave", addr="a", lost=True)
        assert (status, body["error"]) == (409, "The last member cannot leave")

    workers.run(main, seed=14)


@pytest.mark.parametrize("written_to", ["b", "ab"])
def test_all_began_alone_by_mistake(workers: Workers, tmp_path: Path, written_to: str) -> None:
    async def main(loop: StreamLoop) -> None:
        ports = {"a": 1, "b": 2}
        for who, port in ports.items():
            alone = await workers.start(node(tmp_path, who, port), who)
            if who in written_to:
                await alone.do(alone.cache.set_many(KEYS))
            await alone.do(alone.cache.stop())
        a, b = [await workers.start(node(tmp_path, who, ports[who], 1, 2), who) for who in ports]
        if written_to == "ab":
            await until(
                lambda: all("except one" in _not_ready(x) for x in (a, b)), "both report it"
            )
            workers.kill(a)
            shutil.rmtree(tmp_path / "a")
            a = await workers.start(node(tmp_path, "a", 1, 2), "a")
        await settled(a, b)
        await all_there(a)

    workers.run(main, seed=15)


def test_an_orderly_stop_does_not_forget_the_leases_of_the_life_before(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b = await begin(workers, tmp_path, 2)
        workers.kill(a)  # b cannot tell this from a partition in which a keeps its copies.
        workers.kill(b)
        b = await workers.start(node(tmp_path, "b", 2, 1), "b")
        await b.do(b.cache.stop())
        started = msgspec.json.decode((tmp_path / "b" / "started.json").read_bytes())
        assert started["longest_lease_ms"] == 2_000

    workers.run(main, seed=16)


def test_who_began_alone_by_mistake_is_corrected_and_hands_over_what_it_has(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        alone = await workers.start(node(tmp_path, "a", 1), "alone")
        await alone.do(alone.cache.set_many(KEYS))
        await alone.do(alone.cache.stop())
        a = await workers.start(node(tmp_path, "a", 1, 2), "a")
        b = await workers.start(node(tmp_path, "b", 2, 1), "b")
        await settled(a, b)
        await all_there(b)
        homes = {_home(b, key) for key in KEYS}
        assert homes == {a.cache.url, b.cache.url}

    workers.run(main, seed=5)


def test_keys_that_come_back_to_an_old_home_are_not_what_they_were_there(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b = await begin(workers, tmp_path, 2)
        c = await workers.start(node(tmp_path, "c", 3, join="http://127.0.0.1:1"), "c")
        await settled(a, b, c)
        newer = {key: value + 100 for key, value in KEYS.items() if value % 2}
        await b.do(b.cache.set_many(newer))
        for key in sorted(KEYS.keys() - newer.keys()):
            assert await c.do(c.cache.delete(key))
        assert (await ask(a, 1, "/admin/leave", addr="c"))[0] == 202
        await settled(a, b)
        assert await a.do(a.cache.get_many(KEYS)) == newer
        assert await b.do(b.cache.get_many(KEYS)) == newer
        await c.do(c.cache.stop())
        with pytest.raises(ConfigError, match="has left the cluster"):
            await workers.start(node(tmp_path, "c", 3, 1, 2), "c")

    workers.run(main, seed=7)


def _home(by: Worker, key: str) -> str:
    assert by.cache._member.node is not None
    return by.cache._member.node.machine.placement.home(key)


def test_after_an_orderly_stop_that_leaves_no_copy_the_next_start_waits_for_no_lease(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        a, b = await begin(workers, tmp_path, 2)
        await b.do(b.cache.get_many(KEYS))
        waits = []
        for each in (b, a):
            await each.do(each.cache.stop())
        for who in "ab":
            started = msgspec.json.decode((tmp_path / who / "started.json").read_bytes())
            waits.append(started["longest_lease_ms"])
        assert waits == [0, 2_000]  # b stopped while a still held copies of its keys.

    workers.run(main, seed=8)


def test_the_keeper_of_the_list_can_leave_and_the_last_member_cannot(
    workers: Workers, tmp_path: Path
) -> None:
    async def main(loop: StreamLoop) -> None:
        nodes = {each.cache.url: each for each in await begin(workers, tmp_path)}
        while len(nodes) > 1:
            some = next(iter(nodes.values()))
            assert some.cache._member.node is not None
            keeper = some.cache._member.node.machine.membership.members.coordinator
            port = int(keeper.rpartition(":")[2])
            status, body = await ask(some, port, "/admin/leave", addr=keeper)
            assert (status, body["status"]) == (202, "leaving")
            gone = nodes.pop(keeper)
            await settled(*nodes.values())
            with pytest.raises(CacheUnavailable, match="has left the cluster"):
                await gone.do(gone.cache.get("k0"))
            await gone.do(gone.cache.stop())
        (last,) = nodes.values()
        await all_there(last)
        status, body = await ask(last, int(last.cache.url[-1]), "/admin/leave", addr=last.cache.url)
        assert (status, body["error"]) == (409, "The last member cannot leave")

    workers.run(main, seed=6)
