"""Tests of ordering, retries and cancellation in the router while leadership changes."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Coroutine
from typing import Any

import pytest

from message_queue.core.operations import (
    Cancel,
    Consume,
    Forward,
    ForwardResponse,
    NewMessage,
    NodeMessage,
    Operation,
    Produce,
    Purge,
    Response,
    ResponseCallback,
)
from message_queue.metrics import Metrics
from message_queue.node.routing import ForwardHandler, Router

HERE, THERE = 0, 1


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prevent operations from timing out on a slow machine."""
    monkeypatch.setattr("message_queue.node.routing.LEADER_WAIT_S", 60.0)
    monkeypatch.setattr("message_queue.node.routing.RESPONSE_TIMEOUT_S", 60.0)


class Leader:
    """A leader that stores messages while it has its lease, and leaves long polls to the test."""

    def __init__(self, stored: list[int]) -> None:
        self.leased = False
        self.stored = stored
        self.polls: list[tuple[Consume, ResponseCallback]] = []
        self.cancelled: list[Operation] = []

    def begin(self, _: int, op: Operation, done: ResponseCallback) -> Cancel | None:
        if not self.leased:
            done(None)
        elif isinstance(op, Consume):
            self.polls.append((op, done))
            return lambda: self.cancelled.append(op)
        else:
            assert isinstance(op, Produce)
            self.stored.append(int(op.messages[0].body))
            done(Response(201))
        return None


class Cluster:
    """A local and a remote node. Messages between them wait until the test delivers them."""

    def __init__(self) -> None:
        self.stored: list[int] = []
        self.here, self.there = Leader(self.stored), Leader(self.stored)
        self.route: int | None = None
        """The owner according to the local node."""
        self.refused: str | None = None
        self.wire: list[tuple[int, NodeMessage]] = []
        self.answers: dict[int, int] = {}
        self.position, self.addresses, self.metrics = HERE, {THERE: "there:1"}, Metrics()
        self.begin = self.here.begin
        self.router = Router(self)
        self.serving = ForwardHandler(self.send, self.there.begin)
        self.tasks: list[asyncio.Task[None]] = []
        self._asked = 0

    def leader(self, _: int) -> int | None:
        return self.route

    def rejection_reason(self) -> str | None:
        return self.refused

    def unreachable_members(self) -> list[str]:
        return []

    def send(self, to: int, message: NodeMessage) -> bool:
        self.wire.append((to, message))
        return True

    def deliver(self, count: int) -> None:
        """Deliver up to `count` of the messages in transit."""
        for _ in range(min(count, len(self.wire))):
            _, message = self.wire.pop(0)
            if isinstance(message, Forward):
                self.serving.serve(HERE, message)
            elif isinstance(message, ForwardResponse):
                self.router.forwards.on_response(THERE, message.number, message.response)
            else:
                self.serving.cancel(HERE, message.number)

    async def wait_for_change(self, _: float) -> None:
        await asyncio.sleep(0)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self.tasks.append(asyncio.create_task(work))

    def ask(self) -> None:
        """Produce the next numbered message."""
        self._asked += 1
        number = self._asked
        op = Produce("q", (NewMessage(b"%d" % number),))

        def answered(answer: Response) -> None:
            assert number not in self.answers, "received two responses"
            self.answers[number] = answer.status

        self.router.begin(op, answered)


@pytest.mark.parametrize("seed", range(int(os.environ.get("SIM_SEEDS", "12"))))
async def test_what_one_stream_asks_for_is_stored_in_its_order_whatever_owners_do(
    seed: int,
) -> None:
    draw = random.Random(seed)
    cluster = Cluster()
    for _ in range(300):
        for _ in range(draw.choice((0, 1, 3))):
            cluster.ask()
        if draw.random() < 0.3:
            cluster.deliver(draw.randint(0, 5))
        if draw.random() < 0.1:
            cluster.there.leased = not cluster.there.leased
        if draw.random() < 0.1:
            cluster.here.leased = not cluster.here.leased
        if draw.random() < 0.1:
            cluster.route = draw.choice((HERE, THERE, THERE, None))
        if draw.random() < 0.3:
            await asyncio.sleep(0)
    cluster.there.leased, cluster.here.leased, cluster.route = True, True, THERE
    for _ in range(2000):
        cluster.deliver(9)
        await asyncio.sleep(0)
        if len(cluster.answers) == cluster._asked:
            break
    assert set(cluster.answers.values()) == {201}
    assert len(cluster.answers) == cluster._asked
    assert cluster.stored == list(range(1, cluster._asked + 1))
    assert not cluster.router.retries


async def test_who_waits_too_long_is_refused_and_so_is_everybody_when_the_node_stops() -> None:
    cluster = Cluster()
    cluster.ask()
    cluster.refused = "Node is stopping"
    async with asyncio.timeout(20):
        while not cluster.answers:  # noqa: ASYNC110 - a condition without an event
            await asyncio.sleep(0)
    assert cluster.answers == {1: 503}
    await asyncio.gather(*cluster.tasks)
    assert not cluster.router.retries


async def test_what_waits_for_an_owner_has_room_for_so_many_bytes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("message_queue.node.routing.MAX_WAITING_BYTES", 5)
    cluster = Cluster()
    for _ in range(8):
        cluster.ask()
    assert cluster.answers == {6: 503, 7: 503, 8: 503}
    cluster.route, cluster.here.leased = HERE, True
    async with asyncio.timeout(20):
        while len(cluster.answers) < 8:  # noqa: ASYNC110 - a condition without an event
            await asyncio.sleep(0)
    assert cluster.stored == [1, 2, 3, 4, 5]
    cluster.route = None
    cluster.here.leased = False
    cluster.ask()
    assert 9 not in cluster.answers, "the retry queue has space again"
    cluster.refused = "Node is stopping"
    await asyncio.gather(*cluster.tasks)


async def turns(cluster: Cluster) -> None:
    for _ in range(5):
        await asyncio.sleep(0)
        cluster.deliver(9)


@pytest.mark.parametrize("route", [HERE, THERE])
async def test_time_spent_in_waiting_for_a_leader_is_missing_for_the_answer(
    route: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("message_queue.node.routing.RESPONSE_TIMEOUT_S", 0.0)
    cluster = Cluster()
    late: list[ResponseCallback] = []
    cluster.begin = lambda _partition, _op, done: late.append(done)
    cluster.ask()
    cluster.route, cluster.there.leased = route, True
    async with asyncio.timeout(20):
        while not cluster.answers:  # noqa: ASYNC110 - a condition without an event
            await asyncio.sleep(0)
    assert len(late) + len(cluster.wire) == 1
    for done in late:
        done(Response(201))
    await turns(cluster)
    assert cluster.answers == {1: 503}, "a late response is dropped"


async def test_a_purge_is_waited_for_as_long_as_its_leader_is_heard_of(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("message_queue.node.routing.RESPONSE_TIMEOUT_S", 0.0)
    cluster = Cluster()
    routes = [THERE, THERE, THERE, None]
    cluster.leader = lambda _partition: routes.pop(0)
    answer = await asyncio.wait_for(cluster.router.execute(Purge("q")), 20)
    assert (answer.status, routes) == (503, [])


@pytest.mark.parametrize("route", [HERE, THERE])
@pytest.mark.parametrize("answered", [False, True])
async def test_a_consumer_that_goes_away_is_cancelled_at_its_leader(
    route: int, answered: bool
) -> None:
    cluster = Cluster()
    leader = cluster.here if route == HERE else cluster.there
    cluster.route, leader.leased = route, True
    polling = asyncio.create_task(cluster.router.consume(Consume("q", wait_ms=20_000)))
    await turns(cluster)
    [(op, done)] = leader.polls
    if answered:  # The response arrives in the same event loop iteration as the cancellation.
        done(Response(200))
        cluster.deliver(1)
    polling.cancel()
    await turns(cluster)
    assert leader.cancelled == [op]


async def test_a_long_poll_follows_its_leader_and_holds_no_produce_up() -> None:
    cluster = Cluster()
    cluster.route, cluster.here.leased, cluster.there.leased = THERE, True, True
    polling = asyncio.create_task(cluster.router.execute(Consume("q", wait_ms=20_000)))
    await turns(cluster)
    cluster.route = HERE
    cluster.ask()
    assert cluster.answers == {1: 201}
    cluster.router.forwards.peer_lost(THERE)
    await turns(cluster)
    [(_, done)] = cluster.here.polls
    done(Response(200))
    assert await polling == Response(200)


async def test_a_consumer_that_went_away_before_there_was_a_leader_is_not_served() -> None:
    cluster = Cluster()
    polling = asyncio.create_task(cluster.router.consume(Consume("q")))
    await turns(cluster)
    polling.cancel()
    await turns(cluster)
    cluster.route, cluster.here.leased = HERE, True
    await turns(cluster)
    assert not cluster.here.polls
    assert not cluster.router.retries
