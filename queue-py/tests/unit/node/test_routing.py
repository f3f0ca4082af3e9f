"""Tests of ordering, retries and cancellation in the router while leadership changes."""

import asyncio
import os
import random
from collections.abc import Coroutine
from typing import Any

import pytest

from message_queue.core.operations import (
    IN_ORDER,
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
    Revoke,
)
from message_queue.metrics import Metrics
from message_queue.node.routing.forwarding import ForwardHandler
from message_queue.node.routing.peer_table import PeerTable
from message_queue.node.routing.routing import Router

LOCAL, REMOTE = 0, 1  # Node positions.


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prevent operations from timing out on a slow machine."""
    monkeypatch.setattr("message_queue.node.routing.routing.LEADER_WAIT_S", 60.0)
    monkeypatch.setattr("message_queue.node.routing.routing.RESPONSE_TIMEOUT_S", 60.0)


class FakeLeader:
    """A leader that stores messages while it has its lease, and leaves long polls to the test."""

    def __init__(self, stored: list[int]) -> None:
        self.has_lease = False
        self.stored = stored
        self.polls: list[tuple[Consume, ResponseCallback]] = []
        self.canceled: list[Operation] = []

    def begin(self, _: int, op: Operation, done: ResponseCallback) -> Cancel | None:
        """Start an operation. Without the lease, respond with None so that the router retries."""
        if not self.has_lease:
            done(None)
        elif isinstance(op, Consume):
            self.polls.append((op, done))
            return lambda: self.canceled.append(op)
        elif isinstance(op, Revoke):
            done(Response(200))
        else:
            assert isinstance(op, Produce)
            self.stored.append(int(op.messages[0].body))
            done(Response(201))
        return None


class FakeCluster:
    """A local and a remote node. Messages between them wait until the test delivers them."""

    def __init__(self) -> None:
        self.stored: list[int] = []
        self.local, self.remote = FakeLeader(self.stored), FakeLeader(self.stored)
        self.owner: int | None = None
        """The owner according to the local node."""
        self.rejection: str | None = None
        """Why the local node rejects requests, or None if it accepts them."""
        self.in_transit: list[tuple[int, NodeMessage]] = []
        self.statuses: dict[int, int] = {}
        """The response status of each produce, by message number."""
        self.position, self.incarnation, self.metrics = LOCAL, 1, Metrics.zero()
        self.peers = PeerTable({}, {REMOTE: "there:1"})
        self.begin = self.local.begin
        self.router = Router(self)
        self.handler = ForwardHandler(self.send, self.remote.begin, self.router.relay)
        self.tasks: list[asyncio.Task[None]] = []
        self.produced = 0

    def leader(self, _: int) -> int | None:
        return self.owner

    def find_relay(self, _: int) -> int | None:
        return None

    def is_cut_off(self) -> bool:
        return False

    def rejection_reason(self) -> str | None:
        return self.rejection

    def unreachable_members(self) -> list[str]:
        return []

    def send(self, to: int, message: NodeMessage) -> bool:
        self.in_transit.append((to, message))
        return True

    def deliver(self, count: int) -> None:
        """Deliver up to `count` of the messages in transit."""
        for _ in range(min(count, len(self.in_transit))):
            _, message = self.in_transit.pop(0)
            if isinstance(message, Forward):
                self.handler.serve(LOCAL, message)
            elif isinstance(message, ForwardResponse):
                self.router.forwards.on_response(REMOTE, message.number, message.response)
            else:
                self.handler.cancel(LOCAL, message.number)

    async def wait_for_change(self, _: float) -> None:
        await asyncio.sleep(0)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self.tasks.append(asyncio.create_task(coroutine))

    def produce(self) -> None:
        """Produce the next numbered message."""
        self.produced += 1
        number = self.produced
        op = Produce("q", (NewMessage(b"%d" % number),))

        def on_response(response: Response) -> None:
            assert number not in self.statuses, "received two responses"
            self.statuses[number] = response.status

        self.router.begin(op, on_response)


@pytest.mark.parametrize("seed", range(int(os.environ.get("SIM_SEEDS", "12"))))
async def test_pipelined_produces_keep_order_across_leader_changes(
    seed: int,
) -> None:
    rng = random.Random(seed)
    cluster = FakeCluster()
    for _ in range(300):
        for _ in range(rng.choice((0, 1, 3))):
            cluster.produce()
        if rng.random() < 0.3:
            cluster.deliver(rng.randint(0, 5))
        if rng.random() < 0.1:
            cluster.remote.has_lease = not cluster.remote.has_lease
        if rng.random() < 0.1:
            cluster.local.has_lease = not cluster.local.has_lease
        if rng.random() < 0.1:
            cluster.owner = rng.choice((LOCAL, REMOTE, REMOTE, None))
        if rng.random() < 0.3:
            await asyncio.sleep(0)
    cluster.remote.has_lease, cluster.local.has_lease, cluster.owner = True, True, REMOTE
    for _ in range(2000):
        cluster.deliver(9)
        await asyncio.sleep(0)
        if len(cluster.statuses) == cluster.produced:
            break
    assert set(cluster.statuses.values()) == {201}
    assert len(cluster.statuses) == cluster.produced
    assert cluster.stored == list(range(1, cluster.produced + 1))
    assert not cluster.router.retries


async def test_relayed_produce_does_not_overtake_one_sent_to_the_previous_leader() -> None:
    cluster, sender = FakeCluster(), 2
    responses: list[Response | None] = []
    cluster.local.has_lease = True
    for number, owner in enumerate((REMOTE, LOCAL)):
        cluster.owner = owner
        produce = Produce("q", (NewMessage(b"%d" % number),))
        cluster.router.relay(sender, produce, IN_ORDER, responses.append)
    await run_iterations(cluster)
    assert (responses, cluster.stored) == ([None, None], [])
    cluster.router.relay(sender, produce, IN_ORDER, responses.append)
    assert cluster.stored == [1]


async def test_waiting_operations_are_rejected_when_node_stops() -> None:
    cluster = FakeCluster()
    cluster.produce()
    cluster.rejection = "Node is stopping"
    async with asyncio.timeout(20):
        while not cluster.statuses:  # noqa: ASYNC110 - a condition without an event
            await asyncio.sleep(0)
    assert cluster.statuses == {1: 503}
    await asyncio.gather(*cluster.tasks)
    assert not cluster.router.retries


async def test_retry_queue_is_limited_by_bytes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each body is one byte, so five produces can wait for a leader and the rest are rejected."""
    monkeypatch.setattr("message_queue.node.routing.routing.MAX_WAITING_BYTES", 5)
    cluster = FakeCluster()
    for _ in range(8):
        cluster.produce()
    assert cluster.statuses == {6: 503, 7: 503, 8: 503}
    cluster.owner, cluster.local.has_lease = LOCAL, True
    async with asyncio.timeout(20):
        while len(cluster.statuses) < 8:  # noqa: ASYNC110 - a condition without an event
            await asyncio.sleep(0)
    assert cluster.stored == [1, 2, 3, 4, 5]
    cluster.owner = None
    cluster.local.has_lease = False
    cluster.produce()
    assert 9 not in cluster.statuses, "the retry queue has space again"
    cluster.rejection = "Node is stopping"
    await asyncio.gather(*cluster.tasks)


async def run_iterations(cluster: FakeCluster) -> None:
    """Run a few event loop iterations, and deliver the messages in transit after each."""
    for _ in range(5):
        await asyncio.sleep(0)
        cluster.deliver(9)


@pytest.mark.parametrize("owner", [LOCAL, REMOTE])
async def test_wait_for_leader_counts_toward_response_timeout(
    owner: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("message_queue.node.routing.routing.RESPONSE_TIMEOUT_S", 0.0)
    cluster = FakeCluster()
    callbacks: list[ResponseCallback] = []
    cluster.begin = lambda _partition, _op, respond: callbacks.append(respond)
    cluster.produce()
    cluster.owner, cluster.remote.has_lease = owner, True
    async with asyncio.timeout(20):
        while not cluster.statuses:  # noqa: ASYNC110 - a condition without an event
            await asyncio.sleep(0)
    assert len(callbacks) + len(cluster.in_transit) == 1
    for respond in callbacks:
        respond(Response(201))
    await run_iterations(cluster)
    assert cluster.statuses == {1: 503}, "a late response is dropped"


async def test_purge_does_not_time_out_while_leader_is_unchanged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("message_queue.node.routing.routing.RESPONSE_TIMEOUT_S", 0.0)
    cluster = FakeCluster()
    owners = [REMOTE, REMOTE, None, REMOTE, LOCAL]  # None is a route that has lapsed.
    cluster.leader = lambda _partition: owners.pop(0)
    response = await asyncio.wait_for(cluster.router.execute(Purge("q")), 20)
    assert (response.status, owners) == (503, [])


@pytest.mark.parametrize("owner", [LOCAL, REMOTE])
@pytest.mark.parametrize("responded", [False, True])
async def test_canceled_consume_is_canceled_at_leader(owner: int, responded: bool) -> None:
    cluster = FakeCluster()
    leader = cluster.local if owner == LOCAL else cluster.remote
    cluster.owner, leader.has_lease = owner, True
    poll_task = asyncio.create_task(cluster.router.consume(Consume("q", wait_ms=20_000)))
    await run_iterations(cluster)
    [(op, respond)] = leader.polls
    if responded:  # The response arrives in the same event loop iteration as the cancellation.
        respond(Response(200))
        cluster.deliver(1)
    poll_task.cancel()
    await run_iterations(cluster)
    assert leader.canceled == [op]


async def test_long_poll_follows_leader_and_does_not_block_produce() -> None:
    cluster = FakeCluster()
    cluster.owner, cluster.local.has_lease, cluster.remote.has_lease = REMOTE, True, True
    poll_task = asyncio.create_task(cluster.router.execute(Consume("q", wait_ms=20_000)))
    await run_iterations(cluster)
    cluster.owner = LOCAL
    cluster.produce()
    assert cluster.statuses == {1: 201}
    cluster.router.forwards.peer_lost(REMOTE)
    await run_iterations(cluster)
    [(_, respond)] = cluster.local.polls
    respond(Response(200))
    assert await poll_task == Response(200)


async def test_consume_canceled_before_election_is_not_served() -> None:
    cluster = FakeCluster()
    poll_task = asyncio.create_task(cluster.router.consume(Consume("q")))
    await run_iterations(cluster)
    poll_task.cancel()
    await run_iterations(cluster)
    cluster.owner, cluster.local.has_lease = LOCAL, True
    await run_iterations(cluster)
    assert not cluster.local.polls
    assert not cluster.router.retries
