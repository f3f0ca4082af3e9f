"""Tests of the waits in `members add` and `members remove`, in virtual time."""

import asyncio
from collections.abc import Coroutine, Sequence
from random import Random
from typing import Any

import pytest

from nodekit.cli.members import changes
from nodekit.cli.members.adapter import Adapter, Member, Membership, MemberState
from nodekit.client.admin_client import OutcomeUnknownError, RejectedError, UnavailableError
from nodekit.config.addresses import parse_address
from testkit.sim.virtual_loop import run_virtually

A, B = (Member(name, f"{name}:1", MemberState.MEMBER, True, {}) for name in "ab")
ONLY_A, BOTH = Membership([A], "http"), Membership([A, B], "http")
JOINING = Membership([A, B._replace(state=MemberState.JOINING)], "http")
LEAVING = Membership([A, B._replace(state=MemberState.LEAVING)], "http", "moving")


class ScriptedCluster(Adapter):
    """A cluster that goes through memberships and stays at the last. None stands for an outage."""

    def __init__(self, *memberships: Membership | None, rejections: Sequence[int] = ()) -> None:
        super().__init__(["http://a:1"], None)
        self.memberships, self.rejections = list(memberships), list(rejections)
        self.removals = 0

    async def read_membership(self) -> Membership:
        membership = self.memberships.pop(0) if self.memberships[1:] else self.memberships[0]
        if membership is None:
            raise UnavailableError("down")
        return membership

    async def remove(self, members: Sequence[Member], *, is_lost: bool) -> Sequence[Member]:
        if self.rejections:
            raise RejectedError(self.rejections.pop(0), {})
        self.removals += 1
        return members

    def is_transient(self, error: RejectedError) -> bool:
        return error.status == 409


def run(change: Coroutine[Any, Any, list[Member]]) -> list[str]:
    return [
        member.name for member in run_virtually(lambda _: asyncio.wait_for(change, 100), Random(1))
    ]


def remove(
    cluster: Adapter, node: changes.Node = "b", *, is_lost: bool = False, missing_ok: bool = False
) -> list[str]:
    return run(changes.remove(cluster, [node], print, is_lost=is_lost, missing_ok=missing_ok))


def test_add_waits_for_a_full_member_and_can_be_repeated() -> None:
    cluster, statuses = ScriptedCluster(ONLY_A, None, JOINING, BOTH), list[str]()
    for _ in range(2):
        assert run(changes.add(cluster, "b", statuses.append)) == ["b"]
        assert len(statuses) == 3


def test_removal_waits_for_another_change_and_is_accepted_once() -> None:
    cluster = ScriptedCluster(BOTH, BOTH, BOTH, LEAVING, ONLY_A, rejections=[409])
    assert (remove(cluster, parse_address("http://B:1/")), cluster.removals) == (["b"], 1)


class UnansweringCluster(ScriptedCluster):
    """A cluster that does not respond to a removal."""

    async def remove(self, members: Sequence[Member], *, is_lost: bool) -> Sequence[Member]:
        self.removals += 1
        raise OutcomeUnknownError("timed out", definite=False)


def test_unanswered_removal_succeeds_once_it_has_taken_effect() -> None:
    cluster = UnansweringCluster(BOTH, BOTH, None, LEAVING, ONLY_A)
    assert (remove(cluster), cluster.removals) == (["b"], 1)


@pytest.mark.parametrize("later", [BOTH, None])
def test_unanswered_removal_is_reported_and_not_sent_again(later: Membership | None) -> None:
    cluster = UnansweringCluster(BOTH, later)
    with pytest.raises(OutcomeUnknownError):
        remove(cluster)
    assert cluster.removals == 1


def test_repeated_removal_changes_nothing() -> None:
    cluster = ScriptedCluster(LEAVING, ONLY_A)
    assert remove(cluster) == ["b"]
    assert remove(cluster, missing_ok=True) == []
    with pytest.raises(changes.ChangeError, match="Not a member"):
        remove(cluster)
    assert cluster.removals == 0


def test_permanent_problems_end_the_wait() -> None:
    with pytest.raises(changes.ChangeError, match="403"):
        remove(ScriptedCluster(BOTH, rejections=[403]))
    with pytest.raises(changes.ChangeError, match="still connected"):
        remove(ScriptedCluster(BOTH), is_lost=True)
    with pytest.raises(changes.ChangeError, match="wrong scheme"):
        remove(ScriptedCluster(BOTH), parse_address("https://b:1"))
    with pytest.raises(UnavailableError):
        remove(ScriptedCluster(BOTH, None))
