"""A broken invariant stops the node, whichever input reveals it. Each test plants one bug."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers, simulate
from cache_support.simulated_workers import Workers, nodes
from mesi_cache import CacheUnavailable
from mesi_cache.core.directory import controller
from mesi_cache.core.directory.table import Action, Event, State
from mesi_cache.core.records import Outcome, Record
from mesi_cache.core.replication.agreement import Agreement
from mesi_cache.core.step import Step
from mesi_cache.core.view_state import ViewState
from mesi_cache.storage.directory.epoch_file import EpochFile
from mesi_cache.storage.log.commit_log import CommitLog
from testkit.sim.streams import StreamLoop

pytestmark = pytest.mark.sim

type Trigger = Callable[[Servers, Host, Host], Awaitable[object]]


def assert_home_halts(root: Path, rule: str, trigger: Trigger, *flags: str, size: int = 2) -> None:
    """Call `trigger` with a home and another node, and require that the home stops."""

    async def script(cluster: Servers) -> None:
        home, other, *_ = await cluster.start(size, *flags)
        cluster.expects_errors = True
        await trigger(cluster, home, other)
        await asyncio.sleep(3)
        assert home.exit_codes == [1]
        assert "Invariant violated: " + rule in cluster.errors[0]

    simulate(root, script)


async def write(cluster: Servers, host: Host, home: Host) -> int:
    """Write a key of `home` through `host`, and return the status."""
    body = {"key": cluster.keys_at(home, 1)[0], "value": 1}
    return (await cluster.request(host, "/write", body))[0]


@pytest.mark.parametrize("source", ["client", "peer"])
def test_second_owner_is_not_granted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    async def trigger(cluster: Servers, home: Host, other: Host) -> None:
        owner, writer = (other, home) if source == "client" else (home, other)
        assert await write(cluster, owner, home) == 200
        monkeypatch.setitem(
            controller.TABLE, (State.EM, Event.CHANGE), (State.EM, (Action.GRANT_M,))
        )
        assert await write(cluster, writer, home) in (0, 503)

    assert_home_halts(tmp_path, "a key with an owner has no other copy", trigger)


def reuse_version(_: object, record: Record, *__: object) -> tuple[Outcome, Record]:
    return Outcome("done", record.version), Record(b"1", record.version)


@pytest.mark.parametrize("source", ["load", "timer"])
def test_version_is_not_reused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    async def trigger(cluster: Servers, home: Host, other: Host) -> None:
        if source == "timer":  # The write is evaluated when the paused owner's lease expires.
            assert await write(cluster, other, home) == 200
            assert other.process is not None
            other.process.pause()
        monkeypatch.setattr(controller, "evaluate", reuse_version)
        assert await write(cluster, home, home) in (0, 503)

    assert_home_halts(tmp_path, "a write increases the version by one", trigger)


def test_unsynced_write_does_not_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def trigger(cluster: Servers, home: Host, _: Host) -> None:
        monkeypatch.setattr(CommitLog, "sync", lambda _: asyncio.sleep(0))
        assert await write(cluster, home, home) in (0, 503)

    assert_home_halts(tmp_path, "only durable writes commit", trigger, "--write_policy=through")


def test_epoch_is_not_reused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def trigger(cluster: Servers, *_: Host) -> None:
        monkeypatch.setattr(EpochFile, "advance", lambda file: asyncio.sleep(0, file.epoch))
        cluster.members[-1].kill()

    assert_home_halts(tmp_path, "the epoch must increase", trigger, size=3)


def test_chosen_view_is_not_forgotten(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def forget(agreement: Agreement, step: Step, *_: Any) -> None:
        agreement.update(step, ViewState())

    async def trigger(cluster: Servers, *_: Host) -> None:
        monkeypatch.setattr(Agreement, "receive", forget)
        cluster.members[-1].kill()

    assert_home_halts(tmp_path, "the chosen view and the promise", trigger, size=3)


def test_embedded_node_serves_nothing_until_it_is_restarted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    workers = Workers(monkeypatch)

    async def main(_: StreamLoop) -> None:
        worker = await workers.start(*nodes(1, tmp_path))
        cache = worker.cache
        await worker.call(cache.set("cached", 1))
        with monkeypatch.context() as patch:
            patch.setattr(controller, "evaluate", reuse_version)
            with pytest.raises(CacheUnavailable):
                await worker.call(cache.set("broken", 1))
        with pytest.raises(CacheUnavailable):
            await worker.call(cache.get("cached"))
        await worker.call(cache.stop())
        await worker.call(cache.start())
        assert await worker.call(cache.get_many(["cached", "broken"])) == {"cached": 1}

    workers.run(main, seed=0)
