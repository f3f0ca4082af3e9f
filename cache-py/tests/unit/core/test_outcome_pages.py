"""The transfer of recorded outcomes in pages, to a new backup and to a new home."""

import msgspec
import pytest

from cache_support.replicated_cluster import Event, ReplicatedCluster
from mesi_cache.core import outcome_pages
from mesi_cache.core.machine import Machine
from mesi_cache.core.members import Members
from mesi_cache.core.messages import OutcomesRequest, OutcomesResponse, RecordRequest
from mesi_cache.core.records import Incr, Outcome
from mesi_cache.core.replication_messages import CopyOutcomes
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Step

PAGE_BYTES = 300
MEMBERS = Members(2, (("a", "a"), ("b", "b")), ("a",))  # b is joining a.
ROWS = [(f"name{n}", "print", 1 << 50, Outcome("done", n, b"7" * n)) for n in range(60)]
APPLIED = [("a", 1, n, Outcome("done", n)) for n in range(1, 40)]


@pytest.fixture(autouse=True)
def _use_small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outcome_pages, "PAGE_BYTES", PAGE_BYTES)


def old_home(epoch: int, order: int = 1) -> Machine:
    settings = Settings("a", 4, 1_000)
    return Machine(settings, MEMBERS, epoch, applied=APPLIED, idempotency_rows=ROWS[::order])


def respond(home: Machine, request: OutcomesRequest) -> OutcomesResponse:
    step = Step(0, 0)
    home.receive(step, "b", 1, request)
    ((_, response),) = step.send
    assert isinstance(response, OutcomesResponse)
    return response


@pytest.mark.parametrize("restart_after", [None, 4])
def test_handover_tolerates_duplicates_and_a_restart(restart_after: int | None) -> None:
    home, new_home = old_home(1), Machine(Settings("b", 4, 1_000), MEMBERS, 1)
    step, responses = Step(0, 0), []
    new_home.tick(step)
    while not new_home.membership.has_outcomes_from("a"):
        if len(responses) == restart_after:
            home = old_home(2, order=-1)
        (request,) = [item for _, item in step.send if isinstance(item, OutcomesRequest)]
        responses.append(respond(home, request))
        step = Step(0, 0)
        for response in responses:
            new_home.receive(step, "a", home.epoch, response)
    assert max(len(msgspec.msgpack.encode(item)) for item in responses) < 2 * PAGE_BYTES
    assert {*new_home.directory.idempotency.rows()} == {*ROWS}
    assert {*new_home.directory.applied.rows()} >= {*APPLIED}


def test_key_is_fetched_once_the_outcomes_have_arrived() -> None:
    home, new_home = old_home(1), Machine(Settings("b", 4, 1_000), MEMBERS, 1)
    step = Step(0, 0)
    new_home.membership.fetch(step, "k")
    new_home.tick(step)
    while not new_home.membership.has_outcomes_from("a"):
        ((_, request),) = step.send
        step = Step(2_000, 0)  # The old home had to wait for a lease.
        new_home.receive(step, "a", home.epoch, respond(home, request))
    assert ("a", RecordRequest(MEMBERS.version, "k")) in step.send


def test_retries_are_deduplicated_after_every_member_has_lost_its_disk() -> None:
    sizes = []

    class MeasuredCluster(ReplicatedCluster):
        def handle(self, event: Event) -> None:
            if isinstance(event.message, CopyOutcomes):
                sizes.append(len(msgspec.msgpack.encode(event.message)))
            super().handle(event)

    cluster = MeasuredCluster("a", "b", "c")
    keys = [f"k{number}" for number in range(40)]
    responses = [cluster.call("a", key, Incr(1), once=key) for key in keys]
    for name in cluster.names:
        cluster.lose_disk(name)
        cluster.start(name)
        cluster.run_until(cluster.is_in_sync)
    assert [cluster.call("b", key, Incr(1), once=key) for key in keys] == responses
    assert PAGE_BYTES <= max(sizes) < 2 * PAGE_BYTES
