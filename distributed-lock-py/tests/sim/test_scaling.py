"""Ten times the data may cost a routine event at most twelve times the work."""

import asyncio
from random import Random

import pytest

from lock_manager.core.locks.commands import Acquire, LockRequest, LockType
from lock_support.disk_faults import followers, time_until, until_all_vote
from lock_support.simulated_service import simulate_service
from testkit.sim.work import DATA_FACTOR, check_scaling, count_work

pytestmark = [pytest.mark.sim, pytest.mark.full]

LOCKS = 1500
LOCKS_PER_MISSED_WRITE = 10


async def acquire(service, prefix, count, *, batch_size):
    for start in range(0, count, batch_size):
        expected = len(service.state.table.locks) + batch_size
        for number in range(start, start + batch_size):
            locks = (LockRequest(f"{prefix}-{number}", LockType.EXCLUSIVE),)
            service.submit(Acquire(f"client-{number}", locks, ttl_ms=3_600_000 + number))
        await time_until(service, lambda n=expected: len(service.state.table.locks) == n)


async def until_all_have(service, count):
    """Wait until every running node has applied all acquires, and the cluster accepts another."""

    def has_all(machine):
        node = service.cluster.nodes.get(machine)
        is_current = service.cluster.processes.get(machine) is machine.process
        return is_current and len(node.service.state_and_time()[0].table.locks) >= count

    await time_until(service, lambda: all(has_all(m) for m in service.machines if m.process))
    await service.cluster.call("/acquire", {"lock_name": "last", "client_id": "last"})


async def restart(service, locks):
    follower, missed = followers(service)[0], locks // LOCKS_PER_MISSED_WRITE
    follower.kill()
    await acquire(service, "missed", missed, batch_size=1)
    with count_work() as work:
        follower.start()
        await until_all_have(service, locks + missed)
    return work


async def failover(service, locks):
    with count_work() as work:
        service.leader.kill()
        await until_all_have(service, locks)
    return work


async def new_disk(service, locks):
    follower = followers(service)[0]
    follower.erase()
    with count_work() as work:
        follower.start()
        await until_all_have(service, locks)
        await until_all_vote(service)
    return work


async def new_member(service, locks):
    cluster = service.cluster
    cluster.peer_counts = {machine.name: 3 for machine in service.machines}
    machine = cluster.add_machine()
    cluster.one_port_flags[machine.name] = [f"--join={cluster.url(service.leader)}"]
    with count_work() as work:
        machine.start()
        await until_all_have(service, locks)
        await until_all_vote(service)
    return work


@pytest.mark.parametrize(
    ("event", "snapshot_entries"),
    # With the lower interval, the node receives a snapshot instead of the whole log.
    [(restart, 20_000), (failover, 20), (new_disk, 20), (new_member, 20_000)],
)
def test_work_grows_at_most_linearly(tmp_path, event, snapshot_entries):
    def measure(locks):
        async def script(service):
            await acquire(service, "held", locks, batch_size=locks // 30)
            await asyncio.sleep(1)  # The followers apply the entries, and snapshots are saved.
            return await event(service, locks)

        (root := tmp_path / str(locks)).mkdir()
        flags = (f"--snapshot_entries={snapshot_entries}",)
        return simulate_service(root, Random(1), script, flags=flags)

    check_scaling(measure(LOCKS), measure(DATA_FACTOR * LOCKS))
