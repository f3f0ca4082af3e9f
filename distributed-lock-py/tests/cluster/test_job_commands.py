"""End-to-end tests of `lock-manager run`, `elect` and `leader`."""

import asyncio
import json
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from lock_support.cluster import LockCluster, make_cluster
from lock_support.command_line import COMMAND, finish, lock_manager, read_line, started
from testkit.cluster import until

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.skipif(sys.platform == "win32", reason="requires a POSIX shell and signals"),
]
# A job whose worker ignores SIGTERM, is not the command itself, and writes to the file in $0.
STUBBORN_JOB = (
    "sh",
    "-c",
    '(trap "" TERM; echo started; for i in $(seq 3000); do echo OLD >>"$0"; sleep 0.02; done); :',
)
NEXT_JOB = ("sh", "-c", 'for i in 1 2 3 4 5; do echo NEW >>"$0"; sleep 0.05; done')


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LockCluster]:
    # A job is killed only 0.1 s before its lease expires. The lock delay covers a stall of the
    # process that kills it.
    flags = ("--lock_delay_ms=400",)
    async with make_cluster(tmp_path_factory.mktemp("jobs"), size=1, extra_flags=flags) as cluster:
        yield cluster


async def wait_for_waiter(cluster: LockCluster, name: str) -> None:
    async def has_waiter() -> bool:
        reply = await cluster.request(await cluster.leader(), f"/locks/{name}")
        return bool(reply.json.get("waiters"))

    await until(has_waiter)


@pytest.mark.parametrize("signal_name", ["SIGTERM", "SIGKILL", "SIGSTOP"])
async def test_job_ends_before_next_holder_starts(
    cluster: LockCluster, tmp_path: Path, signal_name: str
) -> None:
    log = tmp_path / "log"
    run = ("run", signal_name, "--ttl=3", "--grace=0.5")
    async with started(cluster.urls, *run, *STUBBORN_JOB, log) as first:
        assert await read_line(first) == "started"
        async with started(cluster.urls, *run, *NEXT_JOB, log) as second:
            await wait_for_waiter(cluster, signal_name)
            first.send_signal(getattr(signal, signal_name))
            assert (await finish(second)).code == 0
    assert "OLD" not in log.read_text().partition("NEW")[2]


async def test_forced_release_kills_job_before_next_renewal(
    cluster: LockCluster, tmp_path: Path
) -> None:
    run = ("run", "forced", "--ttl=1h", "--grace=10m")
    async with started(cluster.urls, *run, *STUBBORN_JOB, tmp_path / "log") as process:
        assert await read_line(process) == "started"
        assert (await lock_manager(cluster.urls, "release", "forced", "--force")).code == 0
        assert (await finish(process)).code == 70  # The pipes close only when the worker is dead.


async def test_max_time_stops_job_and_frees_lock(cluster: LockCluster, tmp_path: Path) -> None:
    run = ("run", "slow", "--wait=0", "--max-time=300ms", "--grace=0.1")
    assert (await lock_manager(cluster.urls, *run, *STUBBORN_JOB, tmp_path / "log")).code == 124
    assert (await cluster.request(0, "/locks/slow")).json["holders"] == []


async def test_same_line_on_three_machines_runs_job_once(cluster: LockCluster) -> None:
    run = ("run", "nightly", "--min-hold=10m")
    assert (await lock_manager(cluster.urls, *run, "no-such-program")).code == 127
    results = await asyncio.gather(*(lock_manager(cluster.urls, *run, "true") for _ in range(2)))
    late_result = await lock_manager(cluster.urls, *run, "true")
    assert sorted(result.code for result in (*results, late_result)) == [0, 75, 75]


async def test_conflict_exit_code_skips_only_a_held_lock_quietly(cluster: LockCluster) -> None:
    run = ("run", "quiet", "--min_hold=10m")
    assert (await lock_manager(cluster.urls, *run, "-E", 0, "false")).code == 1
    assert await lock_manager(cluster.urls, *run, "-E", 0, "false") == (0, "", "")
    options = ("--wait=50ms", "--conflict-exit-code=9")
    assert await lock_manager(cluster.urls, *run, *options, "false") == (9, "", "")


async def test_semaphore_admits_jobs_up_to_limit(cluster: LockCluster) -> None:
    run = ("run", "pool", "--limit=3", "--wait=0")
    async with started(cluster.urls, *run, "--permits=2", "sh", "-c", "echo up; sleep 60") as first:
        assert await read_line(first) == "up"
        assert (await lock_manager(cluster.urls, *run, "--permits=2", "true")).code == 75
        assert (await lock_manager(cluster.urls, *run, "true")).code == 0


async def test_nested_run_on_same_lock_fails_immediately(cluster: LockCluster) -> None:
    inner = (*COMMAND, "run", "middle", *COMMAND, "run", "outer", "true")
    result = await lock_manager(cluster.urls, "run", "outer", *inner)
    assert (result.code, "enclosing" in result.stderr) == (75, True)


async def test_observer_follows_election_across_failover(tmp_path: Path) -> None:
    # The failover must end before the first candidate gives up on releasing its lock.
    async with make_cluster(tmp_path, election_timeout_ms=300) as cluster:
        urls = cluster.urls
        assert (await lock_manager(urls, "leader", "boss")).code == 1
        async with (
            started(urls, "leader", "boss", "--watch") as observer,
            started(urls, "elect", "boss", "first:80", "--ttl=60") as first,
        ):
            assert "elected" in await read_line(first)
            while (line := await read_line(observer)) != "first:80":
                assert line == ""
                assert not observer.stdout.at_eof()
            async with started(urls, "elect", "boss", "second:80", "--ttl=60") as second:
                await wait_for_waiter(cluster, "boss")
                cluster.kill(await cluster.leader())
                first.terminate()
                assert "elected" in await read_line(second)
                assert await read_line(observer) == "second:80"
                result = await lock_manager(urls, "leader", "boss", "--json")
                token = json.loads(result.stdout)["fencing_token"]
                await lock_manager(urls, "release", "boss", "--fencing-token", token)
                assert (await finish(second)).code == 70
                assert await read_line(observer) == ""
