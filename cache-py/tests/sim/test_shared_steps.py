"""Tests of shared steps, and of the work that an idle node skips, in virtual time."""

import asyncio
from unittest import mock

import pytest

from cache_support.simulated_servers import simulate
from mesi_cache.core.messages import Hello
from mesi_cache.core.replication.controller import Replication
from mesi_cache.core.replication_messages import Replicated
from mesi_cache.node import client_calls
from mesi_cache.node.client_calls import ClientCalls
from mesi_cache.node.node import NodeDriver
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.vendor.nodekit.lifecycle.lifecycle import Lifecycle

pytestmark = [pytest.mark.sim, pytest.mark.full]


def spy(owner, name):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def run_with_home(tmp_path, program):
    """Call `program` with a warm client and 300 keys that have the same home."""

    async def script(cluster):
        hosts = await cluster.start(3)
        keys = cluster.keys_at(hosts[0], 300)
        async with cluster.client() as cache:
            for _ in range(3):
                await asyncio.gather(*(cache.set(key, 0) for key in keys))
                await asyncio.sleep(0.1)
            await program(cache, keys)

    simulate(tmp_path, script)


def test_concurrent_writes_share_log_writes(tmp_path):
    async def program(cache, keys):
        with spy(MainMemory, "append") as append:
            assert await asyncio.gather(*map(cache.incr, keys[:12])) == [1] * 12
        sizes = [len(call.args[1]) for call in append.call_args_list]
        assert sum(sizes) == 2 * 12  # At the home and at the backups.
        assert len(sizes) <= 6

    run_with_home(tmp_path, program)


@pytest.mark.parametrize(("call_count", "step_count"), [(1, 3), (12, 1)])
def test_frames_share_a_step_only_on_a_busy_node(tmp_path, call_count, step_count):
    on_batch, first, last = NodeDriver.on_batch, [Hello()], [Hello()]

    def surround_confirmations(driver, hello, messages):
        is_confirmation = any(isinstance(message, Replicated) for message in messages)
        for frame in (first, messages, last) if is_confirmation else (messages,):
            on_batch(driver, hello, frame)

    async def program(cache, keys):
        with spy(NodeDriver, "_dispatch") as dispatch:
            await asyncio.gather(*map(cache.incr, keys[:call_count]))
        steps, frames = zip(*(call.args[1::2] for call in dispatch.call_args_list), strict=True)
        start = next(index for index, frame in enumerate(frames) if frame is first)
        assert frames[start + 2] is last
        assert len({*steps[start : start + 3]}) == step_count

    with mock.patch.object(NodeDriver, "on_batch", surround_confirmations):
        run_with_home(tmp_path, program)


def test_step_has_a_limited_number_of_calls(tmp_path, monkeypatch):
    monkeypatch.setattr(client_calls, "MAX_ARRIVALS", 5)

    async def program(cache, keys):
        with spy(ClientCalls, "_start") as start:
            assert await asyncio.gather(*map(cache.incr, keys)) == [1] * len(keys)
        assert max(len(call.args[1]) for call in start.call_args_list) == 5

    run_with_home(tmp_path, program)


def test_lone_write_starts_immediately(tmp_path):
    begin, delayed = ClientCalls.begin, []

    def record(calls, *arguments):
        begin(calls, *arguments)
        delayed.append(bool(calls._arrivals))

    async def program(cache, keys):
        await cache.set(keys[0], 1)  # The first call after a burst expects others.
        with mock.patch.object(ClientCalls, "begin", record):
            for key in keys[:5]:
                await cache.set(key, 1)
        assert delayed == [False] * 5

    run_with_home(tmp_path, program)


def test_idle_member_does_not_examine_all_peers_for_each_message(tmp_path):
    size, duration_s = 7, 5

    async def script(cluster):
        hosts = await cluster.start(size)
        await asyncio.sleep(3)
        with spy(Replication, "advance") as advance, spy(Lifecycle, "refresh") as refresh:
            await asyncio.sleep(duration_s)
        # In each second, a member receives 48 heartbeats and grants, and 12 reports.
        assert advance.call_count <= 48 / 2 * size * duration_s
        assert refresh.call_count <= 12 / 2 * size * duration_s
        async with cluster.client(hosts, timeout=0.1) as cache:  # The leases are still valid.
            await cache.set_many({key: 1 for host in hosts for key in cluster.keys_at(host, 1)})

    simulate(tmp_path, script)
