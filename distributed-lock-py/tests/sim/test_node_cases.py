"""Scenarios with real nodes and their default timeouts, with exact bounds on virtual time."""

import asyncio
import errno
from contextlib import ExitStack
from typing import Any
from unittest import mock

import aiohttp
import pytest

from lock_manager.core.raft import AppendReply, RaftCore
from lock_manager.node import node as node_module
from lock_manager.vendor.nodekit.invariants import InvariantViolation
from lock_support.disk_faults import Ledger, followers, simulated, time_until
from lock_support.simulated_cluster import HTTP_PORT
from lock_support.simulated_service import SimulatedService
from lock_support.single_core import make_core
from testkit.sim.machines import Machine

pytestmark = pytest.mark.sim

ELECTION_TIMEOUT_S = 0.3
LONG_MS = 600_000


def lock(client_id: str, **fields: Any) -> dict[str, Any]:
    return {"lock_name": "a", "client_id": client_id, **fields}


def start_request(
    service: SimulatedService, machine: Machine, path: str, body: Any = None, **options: Any
) -> asyncio.Task[tuple[int, Any]]:
    request = service.cluster.request(machine, path, body, timeout_s=600, **options)
    return asyncio.create_task(request)


def isolate(service: SimulatedService, machine: Machine) -> None:
    for other in service.machines:
        service.loop.net.blackhole_between(machine.name, other.name)


# Failover


@pytest.mark.parametrize(
    ("fault", "limit_s"),
    [("terminate", 0.05), ("kill", 0.1), ("pause", 2 * ELECTION_TIMEOUT_S + 0.05)],
)
@simulated()
async def test_leader_is_replaced_in_time(service, fault, limit_s):
    old_leader = service.leader
    getattr(old_leader.process if fault == "pause" else old_leader, fault)()
    assert await time_until(service, lambda: service.leader not in (None, old_leader)) < limit_s


@simulated()
async def test_resumed_leader_serves_no_stale_read(service):
    old_leader, (other, _) = service.leader, followers(service)
    await service.cluster.call("/acquire", lock("ann"))
    old_leader.process.pause()
    read = start_request(service, old_leader, "/locks/a")
    await asyncio.sleep(1)
    status, _ = await service.cluster.request(other, "/release", lock("ann"), forward=True)
    assert status == 200
    isolate(service, old_leader)
    old_leader.process.resume()
    assert (await read)[0] == 503


@simulated()
async def test_isolated_leader_fails_all_requests_within_two_election_timeouts(service):
    cluster, old_leader = service.cluster, service.leader
    await cluster.call("/acquire", lock("ann", value="x", min_hold_ms=LONG_MS))
    version = (await cluster.call("/watch?lock_name=a"))["version"]
    watch = f"/watch?lock_name=a&version={version}&wait_ms={LONG_MS}"
    requests = [
        start_request(service, old_leader, watch),
        start_request(service, old_leader, "/acquire", lock("bob", wait_ms=LONG_MS)),
    ]
    await asyncio.sleep(0.1)
    isolate(service, old_leader)
    requests.append(start_request(service, old_leader, "/acquire", lock("cyd", lock_name="b")))
    requests.append(start_request(service, old_leader, "/locks/a"))
    async with asyncio.timeout(2 * ELECTION_TIMEOUT_S + 0.05):
        assert [status for status, _ in await asyncio.gather(*requests)] == [503] * 4
    assert (await cluster.request(old_leader, "/locks/a"))[1]["error"] == "No leader"

    # The next leader knows the same version, and a release within the minimum hold time ends it.
    assert (await cluster.call("/watch?lock_name=a"))["version"] == version
    change = start_request(service, service.leader, watch)
    await asyncio.sleep(0.1)
    await cluster.call("/release", lock("ann"))
    async with asyncio.timeout(0.01):
        assert (await change)[1]["holders"] == []
    busy = await cluster.call("/acquire", lock("ann", wait_ms=0), also="Lock is held")
    assert [holder["released"] for holder in busy["holders"]] == [True]
    assert {edge["blocker"] for edge in (await cluster.call("/wait-graph"))["edges"]} == {"ann"}

    service.loop.net.heal()
    await asyncio.sleep(1)
    _, view = await cluster.request(old_leader, "/locks/b?consistency=stale")
    assert view["holders"] == []


@simulated()
async def test_forwarded_waiter_gets_503_while_leader_is_silent(service):
    await service.cluster.call("/acquire", lock("ann"))
    request = lock("bob", wait_ms=LONG_MS)
    waiter = start_request(service, followers(service)[0], "/acquire", request, forward=True)
    await asyncio.sleep(10)
    assert service.waiters("a") == ["bob"]
    service.leader.process.pause()
    async with asyncio.timeout(3):
        status, result = await waiter
    assert (status, result["definite"]) == (503, False)


# Leases and waiters


@pytest.mark.parametrize("clock_step_s", [0, 3_600, -3_600])
@simulated()
async def test_lease_ends_on_time(service, clock_step_s):
    await service.cluster.call("/acquire", lock("ann", ttl_ms=2_000))
    service.leader.clock_error_s = clock_step_s
    assert 1.99 < await time_until(service, lambda: not service.holders("a")) < 2.02


@simulated()
async def test_power_failure_extends_a_lease_by_at_most_a_second(service):
    await service.cluster.call("/acquire", lock("ann", ttl_ms=60_000))
    await asyncio.sleep(4.9)
    for machine in service.machines:
        machine.kill(loses_power=True)
    await asyncio.sleep(20)
    for machine in service.machines:
        machine.start()
    (holder,) = (await service.cluster.call("/locks/a"))["holders"]
    assert 55_000 <= holder["expires_in_ms"] <= 56_100


@simulated()
async def test_waiter_that_does_not_retry_leaves_ten_seconds_after_a_failover(service):
    await service.cluster.call("/acquire", lock("ann"))
    waiter = start_request(service, service.leader, "/acquire", lock("bob", wait_ms=LONG_MS))
    await asyncio.sleep(0.2)
    service.leader.kill()
    assert (await waiter)[0] == 0
    assert 10 < await time_until(service, lambda: not service.waiters("a")) < 10.1


# An unknown header makes aiohttp serve the request, instead of the fast path.
@pytest.mark.full
@pytest.mark.parametrize("headers", [{}, {"X-Other": "1"}], ids=["fast path", "aiohttp"])
@pytest.mark.parametrize("error", ["ETIMEDOUT", "EHOSTUNREACH", "ECONNRESET"])
@simulated()
async def test_sent_grant_lasts_for_its_lease_whatever_ends_its_connection(service, error, headers):
    net = service.loop.net
    await service.cluster.call("/acquire", lock("ann"))
    async with aiohttp.ClientSession(service.cluster.url(service.leader)) as session:
        request = lock("bob", wait_ms=LONG_MS, ttl_ms=60_000)
        waiter = asyncio.ensure_future(session.post("/acquire", json=request, headers=headers))
        await asyncio.sleep(0.1)
        (connection,) = (each for each in net.connections if each.address[1] == HTTP_PORT)
        await service.cluster.call("/release", lock("ann"))
        assert (await (await waiter).json())["status"] == "acquired"
        await asyncio.sleep(4)
        connection.server.mark_lost(OSError(getattr(errno, error), error))
        assert 55.98 < await time_until(service, lambda: not service.holders("a")) < 56.02


@simulated()
async def test_watch_reports_each_change_at_once(service):
    cluster = service.cluster
    free = view = await cluster.call("/watch?lock_name=a")
    assert await cluster.call(f"/watch?lock_name=a&version={free['version']}&wait_ms=20") == free
    for path, body, delay_s, values in (
        ("/acquire", lock("ann", value="x"), 0, ["x"]),
        ("/acquire", lock("ann", value="y"), 0, ["y"]),
        ("/release", lock("ann"), 0, []),
        ("/acquire", lock("ann", value="z"), 0, ["z"]),
        ("/acquire", lock("ann", value="z", ttl_ms=200), 0.2, []),
    ):
        watch = f"/watch?lock_name=a&version={view['version']}&wait_ms={LONG_MS}"
        change = start_request(service, service.leader, watch)
        await asyncio.sleep(0.1)
        await cluster.call(path, body)
        async with asyncio.timeout(delay_s + 0.01):
            _, view = await change
        assert [holder["value"] for holder in view["holders"]] == values
    assert view == free
    for field, value in (("value", "é" * 600), ("value", ""), ("min_hold_ms", 0)):
        status, result = await cluster.request(
            service.leader, "/acquire", lock("ann", **{field: value})
        )
        assert (status, result["field"]) == (400, field)


# Invariants


def lower_term(core: RaftCore) -> None:
    core.state.term -= 1


def change_vote(core: RaftCore) -> None:
    core.state.voted_for = None


def lower_commit_index(core: RaftCore) -> None:
    core.state.commit_index = core.state.delivered_index = 0


def commit_missing_entry(core: RaftCore) -> None:
    core.state.commit_index += 100


def replace_committed_entry(core: RaftCore) -> None:
    entries = core.state.log.slice(core.commit_index, core.last_index)
    core.state.log.truncate_from(core.commit_index)
    core.state.log.append(entries)


def apply_entry_again(core: RaftCore) -> None:
    core.state.delivered_index -= 1


@pytest.mark.parametrize(
    ("corrupt", "rule"),
    [
        (lower_term, "the term fell"),
        (change_vote, "the vote in term"),
        (lower_commit_index, "the commit index moved"),
        (commit_missing_entry, "the commit index moved"),
        (replace_committed_entry, "was replaced"),
        (apply_entry_again, "about to be applied"),
    ],
)
@simulated()
async def test_broken_invariant_stops_only_that_node(service, caplog, corrupt, rule):
    cluster, machine = service.cluster, service.leader
    cluster.expected_error = rule
    await cluster.call("/acquire", lock("ann"))
    await asyncio.sleep(0.2)
    node = cluster.nodes[machine]
    corrupt(node._core)
    node._core.has_effects = True
    machine.process.context.copy().run(node._flush)
    await asyncio.sleep(5)
    assert [each.exit_codes for each in service.machines if each.exit_codes] == [[1]]
    assert "halting: Invariant violated" in caplog.text
    machine.start()
    await cluster.call("/release", lock("ann"))


def test_acknowledgment_before_the_sync_is_a_violation():
    core = make_core(2)
    core.state.send(AppendReply(sender=2, to=1, term=1, success=True, match_index=1))
    with pytest.raises(InvariantViolation, match="durable only up to entry 0"):
        core.drain()


@pytest.mark.parametrize("all_have_a_backlog", [False, True])
@simulated()
async def test_node_campaigns_only_once_it_has_applied_its_backlog(service, all_have_a_backlog):
    ledger, leader = Ledger(service), service.leader
    first, second = followers(service)  # The first one would campaign first.
    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(node_module, "MAX_CANDIDATE_BACKLOG", 3))
        for machine in (first, second) if all_have_a_backlog else (first,):
            stack.enter_context(mock.patch.object(service.cluster.nodes[machine], "_catch_up"))
        await ledger.acquire(5)
        await asyncio.sleep(0.1)
        leader.kill()
        await asyncio.sleep(0.2)
        assert service.leader is (None if all_have_a_backlog else second)
    await ledger.check()
