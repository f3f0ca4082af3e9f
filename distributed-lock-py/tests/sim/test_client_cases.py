"""Tests of `LockClient` against real nodes, in virtual time."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import AsyncExitStack, aclosing
from contextvars import Context
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any
from uuid import UUID

import pytest
from aiohttp import web

from lock_manager.client import (
    DeadlockDetected,
    LeaseLost,
    LockClient,
    LockHeld,
    LockTimeout,
    Refused,
    Unavailable,
)
from lock_manager.core.locks.commands import Acquire, Release, Withdraw
from lock_manager.node.service import NodeService
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_support.simulated_cluster import HTTP_PORT
from lock_support.simulated_service import Balancer, SimulatedService, simulate_service
from testkit.sim.virtual_loop import current_process

pytestmark = [pytest.mark.sim, pytest.mark.full]

type TestBody = Callable[[SimulatedService], Coroutine[Any, Any, None]]


def simulate(main: TestBody, **options: Any) -> None:
    """Run `main` as a simulated application against a new cluster."""
    with TemporaryDirectory() as root:
        simulate_service(Path(root), Random(7), main, **options)


async def use_lock(client: LockClient, name: str, hold_s: float = 0.0, **options: Any) -> int:
    """Hold a lock for `hold_s` and return its fencing token."""
    async with client.lock(name, **options) as held:
        await asyncio.sleep(hold_s)
        return held.fencing_token


@pytest.mark.parametrize("name", [42, None, ("order", 42)])
def test_non_string_name_is_rejected_immediately(name: Any) -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as client, asyncio.timeout(60):
            with pytest.raises(Refused, match="lock_name"):
                await use_lock(client, name)
            assert await use_lock(client, "42")

    simulate(main)


# Tasks that share a client


def test_tasks_get_exclusive_lock_in_arrival_order() -> None:
    async def main(service: SimulatedService) -> None:
        holder_count, order = 0, []

        async def work(client: LockClient, number: int) -> None:
            nonlocal holder_count
            for _ in range(4):
                async with client.lock("jobs"):
                    holder_count += 1
                    assert holder_count == 1
                    order.append(number)
                    await asyncio.sleep(0.05)
                    holder_count -= 1

        async with LockClient(service.urls) as client:
            await asyncio.gather(*[work(client, number) for number in range(3)])
        assert order == [0, 1, 2] * 4

    simulate(main)


@pytest.mark.parametrize(
    ("lock_options", "max_holders"),
    [({"lock_type": "shared"}, 5), ({"lock_type": "semaphore", "limit": 3}, 3)],
)
def test_each_task_gets_its_own_shared_hold_or_permit(
    lock_options: dict[str, Any], max_holders: int
) -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as client:
            tasks = [use_lock(client, "a", 3.0, ttl_ms=600, **lock_options) for _ in range(5)]
            tokens = asyncio.gather(*tasks)
            await asyncio.sleep(2)
            assert len(service.holders("a")) == max_holders
            assert len(set(await tokens)) == 5
            assert service.holders("a") == []

    simulate(main)


def test_nested_acquire_does_not_convert_or_release_shared_hold() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as client:
            first = asyncio.create_task(use_lock(client, "a", 1.0, lock_type="shared"))
            await asyncio.sleep(0.1)
            async with client.lock("a", lock_type="shared"):
                await first
                with pytest.raises(LockTimeout):
                    await use_lock(client, "a")
                await use_lock(client, "a", lock_type="shared")
                assert len(service.holders("a")) == 1

    simulate(main)


def test_uuid_and_its_string_are_the_same_lock() -> None:
    async def main(service: SimulatedService) -> None:
        name: Any = UUID(int=42)
        async with LockClient(service.urls) as client, client.lock(name):
            with pytest.raises(LockHeld):
                await use_lock(client, str(name), wait_ms=0)

    simulate(main)


def test_reopened_client_is_unaffected_by_delayed_release() -> None:
    async def main(service: SimulatedService) -> None:
        net, client = service.loop.net, LockClient(service.urls)

        async def request() -> None:
            async with client:
                await use_lock(client, "a", 0.5)

        first_task = asyncio.create_task(request())
        await asyncio.sleep(0.4)
        net.delay_ms_by_port[HTTP_PORT] = (600, 600)  # Delay the release.
        await asyncio.sleep(0.2)
        first_task.cancel()
        net.delay_ms_by_port[HTTP_PORT] = (0.05, 1)
        await asyncio.sleep(0.01)
        async with client, client.lock("a", ttl_ms=None):
            await asyncio.sleep(2)
            assert len(service.holders("a")) == 1

    simulate(main)


def test_canceled_task_passes_lock_to_next_task() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as client:
            first = asyncio.create_task(use_lock(client, "a", 1.0))
            await asyncio.sleep(0.1)
            second = asyncio.create_task(use_lock(client, "a"))
            third = asyncio.create_task(use_lock(client, "a"))
            with pytest.raises(LockHeld):
                await use_lock(client, "a", wait_ms=0)
            with pytest.raises(LockTimeout):
                await use_lock(client, "a", wait_ms=100)
            second.cancel()
            assert await third == await first + 1

    simulate(main)


def test_delayed_release_does_not_affect_newer_hold(monkeypatch) -> None:
    received = []
    submit = NodeService.submit

    def record(node, command, listener):
        received.append(command)
        return submit(node, command, listener)

    monkeypatch.setattr(NodeService, "submit", record)

    async def main(service: SimulatedService) -> None:
        loop = service.loop
        async with LockClient(service.urls) as client, LockClient(service.urls) as other_client:
            first_task = asyncio.create_task(use_lock(client, "a", 0.5))
            await asyncio.sleep(0.4)
            assert service.leader is not None
            loop.net.delay_ms_by_port[HTTP_PORT] = (300, 900)  # Delay the release.
            await asyncio.sleep(0.3)
            first_task.cancel()
            await asyncio.sleep(0.01)
            loop.net.delay_ms_by_port[HTTP_PORT] = (0.05, 1)
            async with client.lock("a", ttl_ms=None) as held:
                with pytest.raises(LockTimeout):
                    await use_lock(other_client, "a", wait_ms=5_000)
                assert service.holders("a") == [client.client_id]
                assert not held.lost
        releases = [command for command in received if isinstance(command, Release)]
        assert len(releases) >= 2
        assert all(release.fencing_token for release in releases)

    simulate(main)


def test_canceled_acquire_leaves_no_waiter() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as ann, LockClient(service.urls) as bob:
            async with ann.lock("a"):
                for after_s in (0.0005, 0.001, 0.002, 0.003, 0.005, 0.5, 3.0):
                    with pytest.raises(TimeoutError):
                        async with asyncio.timeout(after_s):
                            await use_lock(bob, "a", ttl_ms=None)
                    assert service.waiters("a") == []
            assert await use_lock(ann, "a", wait_ms=0)

    simulate(main)


def test_delayed_acquire_has_no_effect_after_abort(monkeypatch) -> None:
    delayed = []
    submit = NodeService.submit

    def delay_acquire(node, command, listener):
        if isinstance(command, Acquire):
            delayed.append(command)
            raise ApiError(504, "Gateway timeout", definite=False)
        return submit(node, command, listener)

    async def main(service: SimulatedService) -> None:
        monkeypatch.setattr(NodeService, "submit", delay_acquire)
        async with LockClient(service.urls) as client:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.5):
                    await use_lock(client, "a", ttl_ms=None)
            monkeypatch.undo()
            service.submit(delayed[0])
            await asyncio.sleep(0.1)
            assert service.holders("a") == []

    simulate(main)


def test_rest_of_partially_lost_grant_is_released() -> None:
    async def main(service: SimulatedService) -> None:
        net = service.loop.net
        async with LockClient(service.urls) as client:
            await use_lock(client, "a")
            net.delay_ms_by_port[HTTP_PORT] = (100, 100)
            task = asyncio.create_task(use_both_locks(client))
            await asyncio.sleep(0.15)
            assert service.holders("a") == [client.client_id]
            service.force_release("a")
            net.reset(lambda each: each.address[1] == HTTP_PORT)  # Drop the response.
            net.delay_ms_by_port[HTTP_PORT] = (0.05, 1)
            with pytest.raises(LeaseLost):
                await task
            assert service.holders("b") == []

    async def use_both_locks(client: LockClient) -> None:
        async with client.locks(["a", "b"], ttl_ms=None):
            pass

    simulate(main)


def test_deadlock_is_reported_only_to_tasks_that_hold_locks() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as ann, LockClient(service.urls) as bob:
            async with ann.lock("a"), asyncio.timeout(20):
                holder_task = asyncio.create_task(use_lock(bob, "b", 3.0))
                await asyncio.sleep(0.1)
                waiter_task = asyncio.create_task(use_lock(bob, "a"))
                await asyncio.sleep(0.1)
                # The cluster sees ann and bob waiting for each other. It is not a real deadlock,
                # because bob's task that holds "b" is not waiting.
                independent = asyncio.create_task(use_lock(ann, "b"), context=Context())
                assert await independent > await holder_task
                async with LockClient(service.urls) as cyd, cyd.lock("c"):
                    blocked = asyncio.create_task(use_lock(cyd, "a"))
                    await asyncio.sleep(0.1)
                    with pytest.raises(DeadlockDetected):
                        await use_lock(ann, "c")
                    blocked.cancel()
            await waiter_task

    simulate(main)


def test_restarted_client_gets_no_deadlock_from_its_earlier_holds() -> None:
    async def main(service: SimulatedService) -> None:
        async def hold_a_and_wait_for_b(client: LockClient) -> None:
            async with client.lock("a", lock_type="shared"):
                await use_lock(client, "b")

        async with (
            LockClient(service.urls, client_id="ann") as earlier,
            LockClient(service.urls, client_id="ann") as restarted,
            LockClient(service.urls) as bob,
            asyncio.timeout(60),
        ):
            holds = [use_lock(earlier, "a", 3.0, lock_type="shared"), use_lock(earlier, "b", 3.0)]
            tasks = [asyncio.create_task(hold) for hold in holds]
            await asyncio.sleep(0.5)
            tasks.append(asyncio.create_task(hold_a_and_wait_for_b(bob)))
            await asyncio.sleep(0.5)
            token = await use_lock(restarted, "a")
            assert token > await tasks[0]
            await asyncio.gather(*tasks)

    simulate(main)


async def use_pair(client: LockClient, first: str, second: str) -> None:
    async with client.lock(first, wait=600):
        await asyncio.sleep(0.1)
        await use_lock(client, second, 0.1, wait=600)


def test_ordered_locks_never_deadlock() -> None:
    async def main(service: SimulatedService) -> None:
        random = Random(1)
        async with LockClient(service.urls) as ann, LockClient(service.urls) as bob:
            pairs = [sorted(random.sample("abcdefgh", 2)) for _ in range(40)]
            await asyncio.gather(*(use_pair(random.choice((ann, bob)), *pair) for pair in pairs))

    simulate(main)


def test_cycle_among_the_tasks_of_one_client_has_one_victim() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as client:
            tasks = [use_pair(client, *pair) for pair in ("ab", "bc", "ca")]
            results = await asyncio.gather(*tasks, return_exceptions=True)
            assert [type(error) for error in results if error] == [DeadlockDetected]

    simulate(main)


@pytest.mark.parametrize("uses_one_client", [False, True])
def test_caller_with_many_locks_waits_and_is_part_of_cycles(uses_one_client: bool) -> None:
    async def use_pair_among_many(client: LockClient, first: str, second: str) -> None:
        async with AsyncExitStack() as stack:
            for number in range(40):
                await stack.enter_async_context(client.lock(f"{first}{number}"))
            await both_hold.wait()
            await use_lock(client, f"{second}7", wait=600)

    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as ann, LockClient(service.urls) as bob:
            results = await asyncio.gather(
                use_pair_among_many(ann, "a", "b"),
                use_pair_among_many(ann if uses_one_client else bob, "b", "a"),
                return_exceptions=True,
            )
            assert [type(error) for error in results if error] == [DeadlockDetected]

    both_hold = asyncio.Barrier(2)
    simulate(main)


def test_one_request_withdraws_each_wait(monkeypatch) -> None:
    received, submit = [], NodeService.submit

    def record(node, command, listener):
        request = submit(node, command, listener)
        received.append(type(command))
        return request

    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as client, client.lock("a", ttl=60):
            tasks = [
                asyncio.create_task(use_lock(client, "a", lock_type="shared")) for _ in range(50)
            ]
            await asyncio.sleep(2.5)
            monkeypatch.setattr(NodeService, "submit", record)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            assert (received, service.waiters("a")) == ([Withdraw] * 50, [])

    simulate(main)


# Leases


def test_loss_is_detected_despite_later_acquire() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as client:
            for ttl_ms, detection_limit_s in ((1_500, 1.0), (None, 11.0)):
                started_s = service.loop.time()
                with pytest.raises(LeaseLost):
                    await hold(service, client, ttl_ms)
                assert service.loop.time() - started_s < detection_limit_s

    async def hold(service: SimulatedService, client: LockClient, ttl_ms: int | None) -> None:
        async with client.lock("a", ttl_ms=ttl_ms):
            service.force_release("a")
            await use_lock(client, "b")
            await asyncio.sleep(60)

    simulate(main)


@pytest.mark.parametrize("ttl_ms", [10_000, None])
def test_loss_is_detected_by_release_before_next_keepalive(ttl_ms: int | None) -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as client:
            with pytest.raises(LeaseLost):
                async with client.lock("a", ttl_ms=ttl_ms):
                    service.force_release("a")

    simulate(main)


def test_expiry_after_block_ends_is_not_a_loss() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as client:
            async with client.lock("a", ttl_ms=300) as held:
                service.loop.net.delay_ms_by_port[HTTP_PORT] = (450, 450)
            assert not held.lost

    simulate(main)


def test_lease_is_renewed_while_event_loop_is_blocked() -> None:
    async def main(service: SimulatedService) -> None:
        program = current_process()
        assert program is not None
        async with LockClient(service.urls) as client, client.lock("a", ttl_ms=1_000) as held:
            program.pause()
            service.loop.call_later(30, program.resume, context=Context())
            await asyncio.sleep(0)
            assert not held.lost
            assert service.holders("a") == [client.client_id]
        await asyncio.sleep(30)
        assert not held.lost  # A released lock is not lost.

    simulate(main)


@pytest.mark.parametrize("blocks", [1, 2])
def test_grant_is_renewed_until_a_blocked_event_loop_reads_it(blocks: int) -> None:
    async def main(service: SimulatedService) -> None:
        program, loop = current_process(), service.loop
        assert program is not None
        await service.cluster.call("/acquire", {"lock_name": "a", "client_id": "ann"})
        async with LockClient(service.urls) as client:
            waiting = asyncio.create_task(use_lock(client, "a", 2.0, ttl_ms=1_000))
            await asyncio.sleep(0.3)
            loop.net.delay_ms_by_port[HTTP_PORT] = (20, 20)
            loop.call_later(0.5, service.force_release, "a", context=Context())
            for _ in range(blocks):  # The second block delays the response to the renewal.
                program.pause()
                loop.call_later(30, program.resume, context=Context())
                await asyncio.sleep(30.01)
                assert service.holders("a") == [client.client_id]
            assert await waiting

    simulate(main)


def test_short_lease_is_renewed_alongside_earlier_long_lease() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as client, client.lock("a", ttl_ms=60_000):
            await asyncio.sleep(1)
            async with client.lock("b", ttl_ms=600) as held:
                await asyncio.sleep(5)
                assert not held.lost

    simulate(main)


def test_partitioned_client_detects_expiry_by_its_own_clock() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as client:
            await use_lock(client, "a")
            # The slow network shows that the client measures the lease from when it sent the
            # request, not from when it received the response.
            service.loop.net.delay_ms_by_port[HTTP_PORT] = (100, 150)
            started_s = service.loop.time()
            with pytest.raises(LeaseLost):
                await hold(service, client)
            assert 1.9 < service.loop.time() - started_s < 2.01
            service.loop.net.heal()

    async def hold(service: SimulatedService, client: LockClient) -> None:
        async with client.lock("a", ttl_ms=2_000) as held:
            for machine in service.machines:
                service.loop.net.blackholed.add(service.addresses(machine)[0])
            await held.wait_lost()

    simulate(main)


def test_closing_client_interrupts_holders_and_waiters() -> None:
    async def main(service: SimulatedService) -> None:
        client = LockClient(service.urls)
        async with client:
            holding = asyncio.create_task(use_lock(client, "a", 60, ttl_ms=None))
            waiting = asyncio.create_task(use_lock(client, "a"))
            await asyncio.sleep(1)
        with pytest.raises(LeaseLost):
            await holding
        with pytest.raises(RuntimeError, match="closed"):
            await waiting
        with pytest.raises(RuntimeError, match="async with"):
            await use_lock(client, "a")
        assert service.holders("a") == []
        async with client:
            await use_lock(client, "a", wait_ms=0)

    simulate(main)


# Reaching the cluster


def test_configured_urls_are_used_when_advertised_urls_are_unreachable() -> None:
    async def main(service: SimulatedService) -> None:
        blackholed = service.loop.net.blackholed
        blackholed.update((f"172.17.0.{number}", 8000) for number in (1, 2, 3))
        for urls in (service.urls, service.urls[::-1]):
            async with LockClient(urls) as client:
                started_s = service.loop.time()
                await use_lock(client, "a")
                assert service.loop.time() - started_s < 3
                started_s = service.loop.time()
                async with client.lock("a", ttl_ms=900) as held:
                    await asyncio.sleep(20)
                    assert not held.lost
                assert service.loop.time() - started_s < 20.1

    simulate(main, advertised=lambda number: f"172.17.0.{number}:8000")


def test_redirect_from_remote_node_to_loopback_is_not_followed() -> None:
    async def main(service: SimulatedService) -> None:
        async def grant(_: web.BaseRequest) -> web.Response:
            """Act as an unrelated cluster on the client's machine."""
            token = {"lock_name": "a", "fencing_token": 1, "expires_in_ms": 10_000}
            return web.json_response({"status": "acquired", **token})

        async def serve() -> None:
            runner = web.ServerRunner(web.Server(grant), handle_signals=False)
            await runner.setup()
            for number in (1, 2, 3):
                await web.TCPSite(runner, "127.0.0.1", 8000 + number).start()
                # On a node's own machine, these ports belong to that node's cluster.
                service.loop.net.blackhole_between(f"node{number}", "unrelated")

        await service.loop.process("unrelated").spawn(serve())
        async with LockClient(service.urls) as client, client.lock("a"):
            assert service.holders("a") == [client.client_id]

    simulate(main, advertised=lambda number: f"127.0.0.1:{8000 + number}")


def test_wait_behind_balancer_keeps_position_and_timeout() -> None:
    """The balancer sends each connection to a different node and closes idle ones."""

    async def main(service: SimulatedService) -> None:
        Balancer(service, timeout_s=2)
        loop = service.loop
        async with (
            LockClient(service.urls) as ann,
            LockClient([Balancer.URL]) as bob,
            LockClient(service.urls) as cyd,
        ):
            async with ann.lock("a"):
                started_s = loop.time()
                with pytest.raises(LockTimeout):
                    await use_lock(bob, "a", wait_ms=3_000)
                assert 2.9 < loop.time() - started_s < 3.5
                bob_task = asyncio.create_task(use_lock(bob, "a", wait_ms=60_000))
                await asyncio.sleep(1)
                cyd_task = asyncio.create_task(use_lock(cyd, "a", wait_ms=60_000))
                await asyncio.sleep(20)
                assert service.waiters("a") == [bob.client_id, cyd.client_id]
            assert await bob_task < await cyd_task

    simulate(main, advertised=lambda number: f"172.17.0.{number}:8000")


@pytest.mark.parametrize("node", ["node1", "node2", "node3"])
def test_observer_behind_balancer_leaves_a_silent_node(node: str) -> None:
    """Probes reach the healthy nodes, so they do not show that the poll's node is silent."""

    async def main(service: SimulatedService) -> None:
        Balancer(service, timeout_s=3600)
        async with (
            LockClient(service.urls) as ann,
            LockClient(f"{Balancer.URL}/lock") as bob,
            aclosing(bob.observe("a")) as leaders,
        ):
            assert await anext(leaders) is None
            change = asyncio.ensure_future(anext(leaders))
            await asyncio.sleep(1)
            service.loop.net.blackhole_between(node, "balancer")
            async with ann.lock("a"), asyncio.timeout(10):
                assert (await change).client_id == ann.client_id

    simulate(main)


def test_wait_keeps_position_when_leader_hangs() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as ann, LockClient(service.urls) as bob:
            async with ann.lock("a", ttl_ms=20_000):
                waiting = asyncio.create_task(use_lock(bob, "a", wait_ms=60_000))
                await asyncio.sleep(3)
                assert service.leader is not None
                service.leader.process.pause()
                await asyncio.sleep(8)
                assert service.waiters("a") == [bob.client_id]
            assert await waiting

    simulate(main)


def test_token_is_sent() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls, token="secret") as client:
            await use_lock(client, "a")
        async with LockClient(service.urls) as anonymous:
            with pytest.raises(Refused, match="401"):
                await use_lock(anonymous, "a")

    simulate(main, tokens={"secret": "write"})


def test_unreachable_cluster_raises_unavailable_with_cause() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(["http://10.9.9.9:8000"], timeout=2) as client:
            started_s = service.loop.time()
            with pytest.raises(
                Unavailable, match=r"no node responded to /acquire .*10\.9\.9\.9"
            ) as raised:
                await use_lock(client, "a", wait_ms=0)
            assert raised.value.definite  # The request was never sent.
            assert service.loop.time() - started_s < 2.1

    simulate(main)


def test_wait_times_out_on_time_despite_failovers() -> None:
    async def main(service: SimulatedService) -> None:
        async def replace_leaders() -> None:
            for _ in range(3):
                await asyncio.sleep(18)
                leader = await service.wait_for_leader()
                leader.kill()
                await asyncio.sleep(1)
                leader.start()

        async with (
            LockClient(service.urls) as holder,
            LockClient(service.urls, timeout=2) as client,
            holder.lock("a"),
        ):
            faults, started_s = asyncio.create_task(replace_leaders()), service.loop.time()
            with pytest.raises(LockTimeout):
                await use_lock(client, "a", wait=60)
            assert 60 <= service.loop.time() - started_s < 63
            await faults
            await asyncio.sleep(3)
            assert service.waiters("a") == []

    simulate(main)


def test_first_wait_of_a_client_with_one_url_survives_a_failover() -> None:
    async def main(service: SimulatedService) -> None:
        async with LockClient(service.urls) as holder, holder.lock("a"):
            leader = service.leader
            assert leader is not None
            async with LockClient(service.cluster.url(leader)) as client:
                service.loop.call_later(0.3, leader.kill)
                with pytest.raises(LockTimeout):
                    await use_lock(client, "a", wait=5)

    simulate(main)


# Blocks in asynchronous generators


async def locked_rows(client: LockClient, pause_s: float, ttl: float = 3) -> AsyncGenerator[int]:
    async with client.lock("a", ttl=ttl):
        for row in range(100):
            yield row
            await asyncio.sleep(pause_s)


@pytest.mark.parametrize(("generator_s", "body_s"), [(1, 0), (0, 1)])
def test_loss_ends_a_loop_over_a_generator(generator_s: float, body_s: float) -> None:
    async def main(service: SimulatedService) -> None:
        rows = []

        async def read_all() -> None:
            async with aclosing(locked_rows(client, generator_s)) as generator:
                async for row in generator:
                    rows.append(row)
                    await asyncio.sleep(body_s)

        async with LockClient(service.urls) as client:
            service.loop.call_later(2.5, service.force_release, "a")
            with pytest.raises(LeaseLost):
                await read_all()
            task = asyncio.current_task()
            assert task is not None
            assert (len(rows) <= 5, task.cancelling()) == (True, 0)

    simulate(main)


@pytest.mark.parametrize("is_closed", [False, True])
def test_loss_cancels_the_task_that_has_entered_a_suspended_generator(is_closed: bool) -> None:
    async def main(service: SimulatedService) -> None:
        async def read_one_row() -> None:
            await anext(generator)
            await asyncio.sleep(600)

        async with LockClient(service.urls) as client:
            generator = locked_rows(client, 1)
            reader = asyncio.create_task(read_one_row())
            await asyncio.sleep(2)
            if not is_closed:
                service.force_release("a")
                await asyncio.sleep(5)
                assert reader.cancelled()
        await asyncio.sleep(1)
        assert (reader.cancelled(), service.holders("a")) == (True, [])
        await generator.aclose()

    simulate(main)


@pytest.mark.parametrize("reads_header", [False, True])
def test_loss_cancels_a_loop_body_that_never_repeats(reads_header: bool) -> None:
    async def main(service: SimulatedService) -> None:
        async def process_first_row() -> None:
            async with aclosing(locked_rows(client, 0)) as generator:
                if reads_header:
                    await anext(generator)
                async for _ in (row async for row in generator):
                    service.force_release("a")
                    return await asyncio.sleep(60)
            return None

        async with LockClient(service.urls) as client:
            with pytest.raises(LeaseLost):
                await process_first_row()

    simulate(main)
