"""The decisions that depend on the state of the members' disks (guarantees 13 and 14)."""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from mesi_cache.core.members import initial_members
from mesi_cache.core.replication.disk_health import DiskFault, DiskPolicy, EvictionPolicy
from mesi_cache.core.replication.leases import MemberLeases
from mesi_cache.core.replication.planner import plan_view
from mesi_cache.core.replication_messages import CopyStage, DiskStatus, Heartbeat, Withdrawal
from mesi_cache.core.step import Step
from mesi_cache.core.view import View

NAMES = ("a", "b", "c")
SETTLED = View(2, 0, NAMES, 2, (), dict.fromkeys(NAMES, 1))
RUNNING = Heartbeat(1, 2, 0, 1, 0.0, 2, CopyStage.COPYING, (), (), False, False, "", True)
HEALTHY, HUNG = DiskStatus(5, False, 100, 1000), DiskStatus(2000, False, 100, 1000)
FULL = DiskStatus(5, True, 100, 0)


class Polls:
    """A policy that is updated every 200 ms."""

    def __init__(self) -> None:
        self.policy, self._now_ms = DiskPolicy(), 0

    def run(self, own: DiskStatus, peers: Sequence[DiskStatus], count: int) -> DiskFault | None:
        for _ in range(count):
            self._now_ms += 200
            self.policy.update(self._now_ms, own, peers, 2)
        return self.policy.fault


@pytest.mark.parametrize(
    ("own", "peers", "fault"),
    [
        (HUNG, [HEALTHY, HEALTHY], DiskFault.SLOW),
        (HUNG, [HEALTHY], None),
        (HUNG, [HEALTHY, replace(HEALTHY, sync_ms=600)], None),
        (HUNG, [HEALTHY, replace(HEALTHY, sync_ms=0)], None),  # That peer has no recent probe.
        (FULL, [HEALTHY, HEALTHY], DiskFault.FULL),
        (FULL, [HEALTHY, replace(HEALTHY, spare_mb=40)], None),
    ],
)
def test_member_withdraws_only_if_its_peers_are_better(
    own: DiskStatus, peers: list[DiskStatus], fault: DiskFault | None
) -> None:
    assert Polls().run(own, peers, 2) is fault


def test_return_delay_doubles_if_the_fault_recurs() -> None:
    polls, peers = Polls(), [HEALTHY, HEALTHY]
    for delay_polls in (25, 50):
        assert polls.run(HUNG, peers, 2)
        assert polls.run(HEALTHY, peers, delay_polls)
        assert not polls.run(HEALTHY, peers, 1)


def test_member_does_not_return_to_a_disk_that_its_keys_would_fill() -> None:
    polls, peers = Polls(), [replace(HEALTHY, used_mb=150)] * 2
    assert polls.run(FULL, peers, 2)
    assert polls.run(DiskStatus(5, False, 0, 100), peers, 100)
    assert not polls.run(DiskStatus(5, False, 0, 120), peers, 26)


@pytest.mark.parametrize(("own", "grace_ms"), [(HEALTHY, 300_000), (FULL, 2_000)])
def test_eviction_waits_for_a_missing_peer(own: DiskStatus, grace_ms: int) -> None:
    policy = EvictionPolicy()
    policy.update(0, own, [HEALTHY, FULL], is_replaceable=True)
    assert policy.may_evict
    policy.update(0, own, [HEALTHY, HEALTHY], is_replaceable=True)
    policy.update(grace_ms - 1, own, [HEALTHY], is_replaceable=False)
    assert not policy.may_evict
    policy.update(grace_ms, own, [HEALTHY], is_replaceable=False)
    assert policy.may_evict


def test_less_complete_logs_rank_lower() -> None:
    names = (*NAMES, "d", "e")
    restarted = replace(RUNNING, incarnation=2, silent=("c",))
    statuses = {
        "a": restarted,
        "b": replace(restarted, lost_log_bytes=10),
        "d": replace(restarted, may_lack_writes=True, lost_log_bytes=5),
        "e": replace(restarted, may_lack_writes=True),
    }
    view = plan_view(
        initial_members(names), View(2, 0, names, 2, (), dict.fromkeys(names, 1)), statuses
    )
    assert view is not None
    assert view.failed == ("e", "d", "c", "b", "a")


def test_no_handover_while_a_majority_is_stopping() -> None:
    leaving = replace(RUNNING, is_leaving=True)
    statuses = {"a": leaving, "b": leaving, "c": RUNNING}
    assert plan_view(initial_members(NAMES), SETTLED, statuses) is None


def test_no_lease_is_granted_for_a_term_that_a_restart_would_forget() -> None:
    leases, step = MemberLeases(["b", "c"], 0, 2000), Step(0, 0)
    leases.on_heartbeat("b", RUNNING)
    leases.grant(step, is_term_durable=False)
    assert not step.send
    leases.grant(step)
    assert step.send


@pytest.mark.parametrize(
    ("withdrawals", "failed"),
    [
        ((Withdrawal.NONE, Withdrawal.NONE), ()),  # The cluster is shutting down.
        ((Withdrawal.DISK, Withdrawal.DISK), ("a",)),
        ((Withdrawal.DISK, Withdrawal.DAMAGE), ("b",)),
        ((Withdrawal.DAMAGE, Withdrawal.DAMAGE), ()),
    ],
)
def test_two_leaving_members_take_turns_unless_both_stop_or_are_damaged(
    withdrawals: tuple[Withdrawal, Withdrawal], failed: tuple[str, ...]
) -> None:
    a, b = (replace(RUNNING, is_leaving=True, withdrawal=each) for each in withdrawals)
    view = plan_view(initial_members(NAMES), SETTLED, {"a": a, "b": b, "c": RUNNING})
    assert (view or SETTLED).failed == failed
