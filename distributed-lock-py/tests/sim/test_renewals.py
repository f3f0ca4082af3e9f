"""Tests of lease renewals on a slow or failing cluster, with exact bounds on virtual time."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import count
from random import Random
from typing import Any
from unittest import mock

import pytest

from lock_manager.api.handlers import CommandResponder
from lock_manager.client import LockClient, renewal, session
from lock_manager.client.leases import Lease
from lock_manager.client.protocol import LockProtocol
from lock_manager.vendor.nodekit.client import credentials
from lock_manager.vendor.nodekit.client.runtime.background import start_thread_or_greenlet
from lock_support.simulated_service import Balancer, simulate_service

pytestmark = [pytest.mark.sim, pytest.mark.full]


@asynccontextmanager
async def holding(
    urls: Sequence[str], *ttls_s: float, **options: Any
) -> AsyncIterator[list[Lease]]:
    """Hold one lock for each duration. A loss does not interrupt the block."""
    async with LockClient(urls, **options) as client:
        for number, ttl_s in enumerate(ttls_s):
            assert await client.lock(f"lock{number}", ttl=ttl_s).acquire()
        yield [claim.lease for claim in client._get_session().unsettled]


def delay_responses(patch: pytest.MonkeyPatch, delay_s: Callable[[], float]) -> None:
    """Make the leader respond to each command after `delay_s()`, but to probes immediately."""
    respond = CommandResponder.set_result
    patch.setattr(
        CommandResponder,
        "set_result",
        lambda *args: asyncio.get_running_loop().call_later(delay_s(), respond, *args),
    )


@pytest.mark.parametrize("ttls_s", [(10,), (30,), (1, 10, 30)])
@pytest.mark.parametrize("delays_s", [(2, 2), (5, 5), (2, 5)])
def test_slow_cluster_keeps_long_leases(tmp_path, monkeypatch, ttls_s, delays_s):
    async def main(service):
        rng = Random(2)
        async with holding(service.urls, *ttls_s) as leases:
            with monkeypatch.context() as patch:
                delay_responses(patch, lambda: rng.uniform(*delays_s))
                await asyncio.sleep(45)
            assert [lease.lost for lease in leases] == [ttl_s == 1 for ttl_s in ttls_s]

    simulate_service(tmp_path, Random(1), main)


def test_lease_that_is_granted_during_a_late_round_is_renewed(tmp_path, monkeypatch):
    async def hold(client, number):
        await asyncio.sleep(number)
        async with client.lock(f"lock{number}", ttl=10, wait=0):
            await asyncio.sleep(20)

    async def main(service):
        delay_responses(monkeypatch, lambda: 4.5)
        async with LockClient(service.urls) as client:
            await asyncio.gather(*(hold(client, number) for number in range(4)))

    simulate_service(tmp_path, Random(1), main)


@pytest.mark.parametrize(
    ("ttls_s", "limit_s"), [((1,), 0.35), ((4,), 0.42), ((10,), 0.42), ((1, 30), 0.35)]
)
@pytest.mark.parametrize("fault", ["freeze", "partition"])
def test_failed_leader_delays_a_renewal_only_until_it_is_late(tmp_path, fault, ttls_s, limit_s):
    async def main(service):
        async with holding(service.urls, *ttls_s) as leases:
            await asyncio.sleep(ttls_s[0] / 3 + 0.02)
            due_s, expiries_s = leases[0].renew_at_s, [lease.expires_s for lease in leases]
            await asyncio.sleep(due_s - 0.3 - service.loop.time())
            if fault == "freeze":
                service.leader.process.pause()
            else:
                for name in ("program's thread", *(each.process.name for each in service.machines)):
                    service.loop.net.blackhole_between(name, service.leader.process.name)
            await asyncio.sleep(0.3 + limit_s)
            assert all(each.expires_s > old for each, old in zip(leases, expiries_s, strict=True))

    simulate_service(tmp_path, Random(1), main)


@pytest.mark.parametrize("outage_s", [4, 8, 12, 16])
def test_long_outage_behind_a_balancer_does_not_slow_the_retries(tmp_path, outage_s):
    async def main(service):
        Balancer(service, timeout_s=60)
        async with holding([Balancer.URL], 30) as (lease,):
            expires_s, leader = lease.expires_s, service.leader
            for machine in service.machines:
                machine.process.pause()
            await asyncio.sleep(10 + outage_s)
            service.loop.net.blackholed.add(service.addresses(leader)[0])
            for machine in service.machines:
                if machine is not leader:
                    machine.process.resume()
            await asyncio.sleep(2)
            assert lease.expires_s > expires_s

    simulate_service(tmp_path, Random(1), main)


def test_only_a_late_keepalive_is_repeated(tmp_path, monkeypatch):
    renew, sent = LockProtocol.renew, []

    async def renew_one_slowly(protocol, leases, *, timeout_s):
        sent.extend(leases[0].tokens)
        if sent[-1] == "lock0":
            await asyncio.sleep(2)
        await renew(protocol, leases, timeout_s=timeout_s)

    async def main(service):
        async with holding(service.urls, 30, 30, 30):
            await asyncio.sleep(19)
        assert sent == ["lock0", "lock1", "lock2", "lock0"]

    monkeypatch.setattr(renewal, "MAX_KEEPALIVE_TOKENS", 1)
    monkeypatch.setattr(LockProtocol, "renew", renew_one_slowly)
    simulate_service(tmp_path, Random(1), main)


def test_older_response_does_not_shorten_a_lease():
    lease = Lease("ann", {"lock_name": "a", "fencing_token": 1}, 10_000, lambda: 12.0)
    lease.extend(5.0, 10.0)
    lease.extend(1.0, 10.0)
    assert (lease.lost, lease.expires_s) == (False, 15.0)


@pytest.mark.parametrize(("owner", "name"), [(LockProtocol, "renew"), (renewal, "groupby")])
def test_unexpected_exception_is_logged_and_retried_after_a_pause(
    tmp_path, monkeypatch, caplog, owner, name
):
    function, calls = getattr(owner, name), count()

    def fail_three_times(*args, **kwargs):
        if next(calls) < 3:
            raise RuntimeError("planted")
        return function(*args, **kwargs)

    async def main(service):
        service.cluster.expected_error = "planted"
        async with holding(service.urls, 10) as (lease,):
            await asyncio.sleep(3.5)
            assert len(errors()) == 1
            await asyncio.sleep(20)
            assert (lease.lost, len(errors())) == (False, 3)

    def errors():
        return [record for record in caplog.records if record.exc_info]

    monkeypatch.setattr(owner, name, fail_three_times)
    simulate_service(tmp_path, Random(1), main)


def test_failing_callback_and_failing_log_do_not_end_the_renewals(tmp_path, monkeypatch):
    def fail(*_, **__):
        raise RuntimeError("planted")

    async def main(service):
        reported = []
        monkeypatch.setattr(service.loop, "call_exception_handler", reported.append)
        async with holding(service.urls, 1, 10) as leases:
            for machine in service.machines:
                machine.process.pause()
            await asyncio.sleep(3)
            for machine in service.machines:
                machine.process.resume()
            await asyncio.sleep(20)
            assert [lease.lost for lease in leases] == [True, False]
            monkeypatch.undo()
        assert {str(report["exception"]) for report in reported} == {"planted"}

    monkeypatch.setattr(session.Session, "_on_lost", fail)
    monkeypatch.setattr(renewal.log, "warning", fail)
    monkeypatch.setattr(renewal.log, "error", fail)
    simulate_service(tmp_path, Random(1), main)


def test_hung_token_function_delays_no_renewal(tmp_path, monkeypatch):
    calls, released = count(), threading.Event()

    def read_token():
        if next(calls):
            assert released.wait(60)
        return "app"

    async def main(service):
        with mock.patch.object(credentials, "start_thread_or_greenlet", start_thread_or_greenlet):
            async with holding(service.urls, 1, token=read_token) as (lease,):
                await asyncio.sleep(30)
                assert not lease.lost
                assert next(calls) <= 4  # The calls start after 0, 1, 6 and 16 s.

    monkeypatch.setattr(credentials, "TOKEN_WAIT_S", 0)  # Virtual time stands still in that wait.
    try:
        simulate_service(tmp_path, Random(1), main, tokens={"app": "write"})
    finally:
        released.set()
