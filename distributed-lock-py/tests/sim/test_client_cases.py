"""Tests of `LockClient` against a simulated service, on virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from random import Random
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
from lock_manager.core.locks.commands import Release
from lock_support.client_service import COMMANDS, Balancer, Service
from lock_support.lock_programs import threads_are_processes
from testkit.sim.streams import StreamLoop, run_streaming
from testkit.sim.virtual_loop import current_process

pytestmark = pytest.mark.sim

Play = Callable[[Service], Coroutine[Any, Any, None]]


def play(main: Play, advertised: Callable[[int], str] | None = None) -> None:
    """Run `main` as a simulated application against a new service."""

    async def begin(loop: StreamLoop) -> None:
        service = Service(loop, Random(7), advertised)
        await asyncio.sleep(0.1)
        await loop.process("program").spawn(main(service))

    with threads_are_processes():
        run_streaming(begin, Random(7))


async def take(client: LockClient, name: str, hold_s: float = 0.0, **more: Any) -> int:
    """Hold a lock for `hold_s` and return its fencing token."""
    async with client.lock(name, **more) as held:
        await asyncio.sleep(hold_s)
        return held.fencing_token


@pytest.mark.parametrize("name", [42, None, ("order", 42)])
def test_a_name_that_is_no_text_is_refused_and_not_waited_for(name: Any) -> None:
    async def main(service: Service) -> None:
        async with LockClient(service.urls) as client, asyncio.timeout(60):
            with pytest.raises(Refused, match="lock_name"):
                await take(client, name)
            assert await take(client, "42")

    play(main)


# Tasks that share a client


def test_tasks_that_share_a_client_take_turns_whoever_comes_during_a_hand_over() -> None:
    async def main(service: Service) -> None:
        inside, order = 0, []

        async def work(client: LockClient, number: int) -> None:
            nonlocal inside
            for _ in range(4):
                async with client.lock("jobs"):
                    inside += 1
                    assert inside == 1
                    order.append(number)
                    await asyncio.sleep(0.05)
                    inside -= 1

        async with LockClient(service.urls) as client:
            await asyncio.gather(*[work(client, number) for number in range(3)])
        assert order == [0, 1, 2] * 4

    play(main)


@pytest.mark.parametrize(
    ("way", "together"), [({"lock_type": "shared"}, 5), ({"lock_type": "semaphore", "limit": 3}, 3)]
)
def test_tasks_that_share_a_client_have_a_share_or_a_permit_each(
    way: dict[str, Any], together: int
) -> None:
    async def main(service: Service) -> None:
        async with LockClient(service.urls) as client:
            tasks = [take(client, "a", 3.0, ttl_ms=600, **way) for _ in range(5)]
            tokens = asyncio.gather(*tasks)
            await asyncio.sleep(2)
            assert len(service.holders("a")) == together
            assert len(set(await tokens)) == 5
            assert service.holders("a") == []

    play(main)


def test_a_second_sharer_neither_converts_nor_frees_its_hold_by_asking_again() -> None:
    async def main(service: Service) -> None:
        async with LockClient(service.urls) as client:
            first = asyncio.create_task(take(client, "a", 1.0, lock_type="shared"))
            await asyncio.sleep(0.1)
            async with client.lock("a", lock_type="shared"):
                await first
                with pytest.raises(LockTimeout):
                    await take(client, "a")
                await take(client, "a", lock_type="shared")
                assert len(service.holders("a")) == 1

    play(main)


def test_tasks_take_turns_at_a_uuid_and_at_its_text() -> None:
    async def main(service: Service) -> None:
        name: Any = UUID(int=42)
        async with LockClient(service.urls) as client, client.lock(name):
            with pytest.raises(LockHeld):
                await take(client, str(name), wait_ms=0)

    play(main)


def test_a_client_that_opens_while_it_still_closes_keeps_its_lock_from_the_late_release() -> None:
    async def main(service: Service) -> None:
        net, client = service.loop.net, LockClient(service.urls)

        async def request() -> None:
            async with client:
                await take(client, "a", 0.5)

        first = asyncio.create_task(request())
        await asyncio.sleep(0.4)
        net.delay_ms = (600, 600)  # Delay the release.
        await asyncio.sleep(0.2)
        first.cancel()
        net.delay_ms = (0.05, 1)
        await asyncio.sleep(0.01)
        async with client, client.lock("a", ttl_ms=None):
            await asyncio.sleep(2)
            assert len(service.holders("a")) == 1

    play(main)


def test_a_waiting_task_that_is_cancelled_gives_its_turn_to_the_next() -> None:
    async def main(service: Service) -> None:
        async with LockClient(service.urls) as client:
            first = asyncio.create_task(take(client, "a", 1.0))
            await asyncio.sleep(0.1)
            second = asyncio.create_task(take(client, "a"))
            third = asyncio.create_task(take(client, "a"))
            with pytest.raises(LockHeld):
                await take(client, "a", wait_ms=0)
            with pytest.raises(LockTimeout):
                await take(client, "a", wait_ms=100)
            second.cancel()
            assert await third == await first + 1

    play(main)


def test_a_release_that_is_late_frees_nobody_else() -> None:
    async def main(service: Service) -> None:
        loop = service.loop
        async with LockClient(service.urls) as client, LockClient(service.urls) as other:
            first = asyncio.create_task(take(client, "a", 0.5))
            await asyncio.sleep(0.4)
            assert service.leader is not None
            loop.net.delay_ms = (300, 900)  # Delay the release.
            await asyncio.sleep(0.3)
            first.cancel()
            await asyncio.sleep(0.01)
            loop.net.delay_ms = (0.05, 1)
            async with client.lock("a", ttl_ms=None) as held:
                with pytest.raises(LockTimeout):
                    await take(other, "a", wait_ms=5_000)
                assert service.holders("a") == [client.client_id]
                assert not held.lost
        releases = [command for command in service.asked if isinstance(command, Release)]
        assert len(releases) >= 2
        assert all(release.fencing_token for release in releases)

    play(main)


def test_a_cancelled_wait_leaves_nothing_behind() -> None:
    async def main(service: Service) -> None:
        async with LockClient(service.urls) as ann, LockClient(service.urls) as bob:
            async with ann.lock("a"):
                for after_s in (0.0005, 0.001, 0.002, 0.003, 0.005, 0.5, 3.0):
                    with pytest.raises(TimeoutError):
                        async with asyncio.timeout(after_s):
                            await take(bob, "a", ttl_ms=None)
                    assert service.waiters("a") == []
            assert await take(ann, "a", wait_ms=0)

    play(main)


def test_an_acquire_that_arrives_after_it_was_given_up_takes_no_effect(monkeypatch) -> None:
    late = []
    read = COMMANDS["/acquire"]

    def held_up(body: bytes):
        late.append(read(body))
        raise web.HTTPGatewayTimeout

    monkeypatch.setitem(COMMANDS, "/acquire", held_up)

    async def main(service: Service) -> None:
        async with LockClient(service.urls) as client:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.5):
                    await take(client, "a", ttl_ms=None)
            service.apply(service.machine.now_ms, [late[0]])
            assert service.holders("a") == []

    play(main)


def test_what_is_left_of_a_grant_that_was_never_heard_of_is_given_back() -> None:
    async def main(service: Service) -> None:
        net = service.loop.net
        async with LockClient(service.urls) as client:
            await take(client, "a")
            net.delay_ms = (100, 100)
            both = asyncio.create_task(take_both(client))
            await asyncio.sleep(0.15)
            assert service.holders("a") == [client.client_id]
            service.force_release("a")
            net.reset()  # Drop the response while it is in flight.
            net.delay_ms = (0.05, 1)
            with pytest.raises(LeaseLost):
                await both
            assert service.holders("b") == []

    async def take_both(client: LockClient) -> None:
        async with client.locks(["a", "b"], ttl_ms=None):
            pass

    play(main)


def test_tasks_that_only_wait_are_in_no_deadlock_and_those_that_hold_are() -> None:
    async def main(service: Service) -> None:
        async with LockClient(service.urls) as ann, LockClient(service.urls) as bob:
            async with ann.lock("a"), asyncio.timeout(20):
                inside = asyncio.create_task(take(bob, "b", 3.0))
                await asyncio.sleep(0.1)
                waits = asyncio.create_task(take(bob, "a"))
                await asyncio.sleep(0.1)
                # To the cluster, ann and bob wait for each other. It is not a real deadlock,
                # because the task of bob that holds "b" is not waiting.
                apart = asyncio.create_task(take(ann, "b"), context=Context())
                assert await apart > await inside
                async with LockClient(service.urls) as cyd, cyd.lock("c"):
                    also = asyncio.create_task(take(cyd, "a"))
                    await asyncio.sleep(0.1)
                    with pytest.raises(DeadlockDetected):
                        await take(ann, "c")
                    also.cancel()
            await waits

    play(main)


# Leases


def test_a_holder_is_told_of_its_loss_whatever_it_acquired_since() -> None:
    async def main(service: Service) -> None:
        async with LockClient(service.urls) as client:
            for ttl_ms, told_within_s in ((1_500, 1.0), (None, 11.0)):
                before_s = service.loop.time()
                with pytest.raises(LeaseLost):
                    await hold(service, client, ttl_ms)
                assert service.loop.time() - before_s < told_within_s

    async def hold(service: Service, client: LockClient, ttl_ms: int | None) -> None:
        async with client.lock("a", ttl_ms=ttl_ms):
            service.force_release("a")
            await take(client, "b")
            await asyncio.sleep(60)

    play(main)


@pytest.mark.parametrize("ttl_ms", [10_000, None])
def test_a_holder_that_leaves_before_the_next_keepalive_is_told_by_its_release(
    ttl_ms: int | None,
) -> None:
    async def main(service: Service) -> None:
        async with LockClient(service.urls) as client:
            with pytest.raises(LeaseLost):
                async with client.lock("a", ttl_ms=ttl_ms):
                    service.force_release("a")

    play(main)


def test_a_lease_that_ends_while_its_release_travels_was_not_lost() -> None:
    async def main(service: Service) -> None:
        async with LockClient(service.urls) as client:
            async with client.lock("a", ttl_ms=300) as held:
                service.loop.net.delay_ms = (450, 450)
            assert not held.lost

    play(main)


def test_a_lease_outlives_a_body_that_blocks_the_loop() -> None:
    async def main(service: Service) -> None:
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

    play(main)


def test_a_short_lease_is_kept_though_a_long_one_was_there_first() -> None:
    async def main(service: Service) -> None:
        async with LockClient(service.urls) as client, client.lock("a", ttl_ms=60_000):
            await asyncio.sleep(1)
            async with client.lock("b", ttl_ms=600) as held:
                await asyncio.sleep(5)
                assert not held.lost

    play(main)


def test_a_holder_that_hears_nothing_knows_when_its_time_is_over() -> None:
    async def main(service: Service) -> None:
        async with LockClient(service.urls) as client:
            await take(client, "a")
            service.loop.net.delay_ms = (100, 150)  # The lease must count from the request.
            before_s = service.loop.time()
            with pytest.raises(LeaseLost):
                await hold(service, client)
            assert 1.9 < service.loop.time() - before_s < 2.01
            for node in service.nodes.values():
                service.loop.net.unsilence(node.address)

    async def hold(service: Service, client: LockClient) -> None:
        async with client.lock("a", ttl_ms=2_000) as held:
            for node in service.nodes.values():
                service.loop.net.silent.add(node.address)
            await held.wait_lost()

    play(main)


def test_who_is_inside_when_the_client_is_closed_is_told() -> None:
    async def main(service: Service) -> None:
        client = LockClient(service.urls)
        async with client:
            inside = asyncio.create_task(take(client, "a", 60, ttl_ms=None))
            waits = asyncio.create_task(take(client, "a"))
            await asyncio.sleep(1)
        with pytest.raises(LeaseLost):
            await inside
        with pytest.raises(RuntimeError, match="closed"):
            await waits
        with pytest.raises(RuntimeError, match="async with"):
            await take(client, "a")
        assert service.holders("a") == []
        async with client:
            await take(client, "a", wait_ms=0)

    play(main)


# Reaching the cluster


def test_a_client_keeps_to_urls_that_work_when_advertised_addresses_do_not() -> None:
    async def main(service: Service) -> None:
        silent = service.loop.net.silent
        silent.update((f"172.17.0.{number}", 8000) for number in (1, 2, 3))
        for urls in (service.urls, service.urls[::-1]):
            async with LockClient(urls) as client:
                before_s = service.loop.time()
                await take(client, "a")
                assert service.loop.time() - before_s < 3
                before_s = service.loop.time()
                async with client.lock("a", ttl_ms=900) as held:
                    await asyncio.sleep(20)
                    assert not held.lost
                assert service.loop.time() - before_s < 20.1

    play(main, lambda number: f"172.17.0.{number}:8000")


def test_a_loopback_address_that_another_machine_names_is_not_followed_to_this_one() -> None:
    async def main(service: Service) -> None:
        async def grant(_: web.BaseRequest) -> web.Response:
            """Act as an unrelated cluster on the client's machine."""
            token = {"lock_name": "a", "fencing_token": 1, "expires_in_ms": 10_000}
            return web.json_response({"status": "acquired", **token})

        runner = web.ServerRunner(web.Server(grant), handle_signals=False)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 8000).start()
        async with LockClient(service.urls) as client, client.lock("a"):
            assert service.holders("a") == [client.client_id]

    play(main, lambda _: "127.0.0.1:8000")


def test_a_wait_behind_a_balancer_keeps_its_place_and_its_own_time() -> None:
    """The balancer sends each connection to a different node and closes idle ones."""

    async def main(service: Service) -> None:
        Balancer(service, patience_s=2)
        loop = service.loop
        async with (
            LockClient(service.urls) as ann,
            LockClient([Balancer.URL]) as bob,
            LockClient(service.urls) as cyd,
        ):
            async with ann.lock("a"):
                before_s = loop.time()
                with pytest.raises(LockTimeout):
                    await take(bob, "a", wait_ms=3_000)
                assert 2.9 < loop.time() - before_s < 3.5
                second = asyncio.create_task(take(bob, "a", wait_ms=60_000))
                await asyncio.sleep(1)
                third = asyncio.create_task(take(cyd, "a", wait_ms=60_000))
                await asyncio.sleep(20)
                assert service.waiters("a") == [bob.client_id, cyd.client_id]
            assert await second < await third

    play(main, lambda number: f"172.17.0.{number}:8000")


def test_a_wait_outlives_a_leader_that_hangs_and_keeps_its_place() -> None:
    async def main(service: Service) -> None:
        async with LockClient(service.urls) as ann, LockClient(service.urls) as bob:
            async with ann.lock("a", ttl_ms=20_000):
                waits = asyncio.create_task(take(bob, "a", wait_ms=60_000))
                await asyncio.sleep(3)
                assert service.leader is not None
                service.leader.process.pause()
                await asyncio.sleep(8)
                assert service.waiters("a") == [bob.client_id]
            assert await waits

    play(main)


def test_nodes_that_ask_for_a_token_are_shown_it() -> None:
    async def main(service: Service) -> None:
        service.token = "Bearer secret"
        async with LockClient(service.urls, token="secret") as client:
            await take(client, "a")
        async with LockClient(service.urls) as nobody:
            with pytest.raises(Refused, match="401"):
                await take(nobody, "a")

    play(main)


def test_a_cluster_that_cannot_be_reached_is_unavailable_and_says_why() -> None:
    async def main(service: Service) -> None:
        async with LockClient(["http://10.9.9.9:8000"], persist_s=2) as client:
            before_s = service.loop.time()
            with pytest.raises(
                Unavailable, match=r"no node responded to /acquire .*10\.9\.9\.9"
            ) as none:
                await take(client, "a", wait_ms=0)
            assert none.value.definite  # The request was never sent.
            assert service.loop.time() - before_s < 2.1

    play(main)
