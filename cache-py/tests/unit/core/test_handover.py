"""Step-by-step tests of the handover of keys during a membership change.

A key's *home* is the node that stores it. A handover moves keys from their old home to their new
one. A node's *epoch* increases when it adopts a member list that moves keys.
"""

from cache_support.manual_network import LEASE_MS, ManualNetwork
from mesi_cache.core.members import Members, initial_members
from mesi_cache.core.membership.change import Membership
from mesi_cache.core.messages import (
    GetM,
    Grant,
    HandoverComplete,
    Message,
    OutcomesRequest,
    OutcomesResponse,
    PageRequest,
    Recalled,
)
from mesi_cache.core.outcome_pages import FIRST_CURSOR
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import Incr, LogEntry, Outcome
from mesi_cache.core.step import Step


def _with_new_member(net: ManualNetwork, newcomer: str) -> Members:
    return net.machines["a"].membership.members.with_member(newcomer, newcomer)


def _receive(net: ManualNetwork, name: str, source: str, message: Message) -> Step:
    step = net.step()
    net.machines[name].receive(step, source, net.machines[source].epoch, message)
    return step


def _adopt(net: ManualNetwork, name: str, members: Members) -> None:
    step, machine = net.step(), net.machines[name]
    machine.adopt(step, members, machine.epoch + 1)


def test_handover_waits_for_new_list_and_lease_expiry() -> None:
    net = ManualNetwork("a", "b")
    key = net.key_with_home("a")
    net.submit("b", key, Incr(1))
    net.deliver_all()
    members = _with_new_member(net, "c")

    def hands_over() -> bool:
        """Return whether node `a` responds to handover requests from node `b`."""
        outcomes = _receive(net, "a", "b", OutcomesRequest(members.version, FIRST_CURSOR)).send
        page = _receive(net, "a", "b", PageRequest(members.version, "")).hand_over
        assert bool(outcomes) == bool(page)
        return bool(outcomes)

    assert not hands_over()  # The home has not adopted the list, so it could still accept writes.
    _adopt(net, "a", members)
    assert not hands_over()  # b's copy is still leased.
    net.now_ms += LEASE_MS - 1
    assert not hands_over()
    net.now_ms += 1
    assert hands_over()


def test_recall_ends_lease_wait_only_for_current_epoch() -> None:
    net = ManualNetwork("a", "b")
    net.submit("b", net.key_with_home("a"), Incr(1))
    net.deliver_all()
    members = _with_new_member(net, "c")
    _adopt(net, "a", members)
    home = net.machines["a"]
    for source, epoch in (("b", home.epoch - 1), ("c", home.epoch)):
        home.receive(net.step(), source, 1, Recalled(epoch))
    assert net.now_ms < home.directory.grants_from_ms  # b confirmed an earlier epoch.
    home.receive(net.step(), "b", 1, Recalled(home.epoch))
    assert net.now_ms >= home.directory.grants_from_ms


def test_new_home_deduplicates_operation_of_old_home() -> None:
    net = ManualNetwork("a", "b")
    machine = net.machines["b"]
    members = Members(2, (("a", "a"), ("b", "b")), ("a",))  # b is joining a.
    _adopt(net, "b", members)
    net.now_ms += LEASE_MS
    step = net.step()
    machine.tick(step)
    assert ("a", OutcomesRequest(2, FIRST_CURSOR)) in step.send
    key = next(k for k in (f"k{i}" for i in range(99)) if Placement(["a", "b"]).home(k) == "b")
    outcome = Outcome("done", 4, b"7")
    operation_id, floor = 5, 4
    response = OutcomesResponse(
        members.version,
        applied=(("a", floor, operation_id, outcome),),
        idempotency_rows=(),
        after=FIRST_CURSOR,
        next_cursor=None,
    )
    # The new home logs the old home's outcome without a record, so that it survives a restart.
    assert _receive(net, "b", "a", response).log == [
        LogEntry("", None, source="a", operation_id=operation_id, floor=floor, outcome=outcome)
    ]
    retry = GetM(key, 1, machine.epoch, operation_id=operation_id, floor=floor, operation=Incr(1))
    step = _receive(net, "b", "a", retry)
    (grant,) = [message for _, message in step.send if isinstance(message, Grant)]
    assert (grant.outcome, step.log, step.load) == (outcome, [], [])


def test_remaining_members_complete_change_after_coordinator_leaves() -> None:
    initial_list = initial_members(("a", "b", "c"))
    new_list = initial_list.without_members(initial_list.coordinator, lost=False)
    staying = {
        name: Membership(name, new_list, 40, received_from=[initial_list.coordinator])
        for name in new_list.names
    }
    steps = {name: Step(0, 0) for name in staying}
    for name, member in staying.items():
        step = Step(0, 0)
        member.tick(step, 1_000)
        for target, message in step.send:
            if target in staying and isinstance(message, HandoverComplete):
                staying[target].on_handover_complete(steps[target], name, message)
    assert [step.adopt for step in steps.values()] == [new_list.completed()] * 2
