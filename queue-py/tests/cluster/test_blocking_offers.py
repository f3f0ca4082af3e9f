"""Tests of the messages that the blocking client starts without waiting for its event loop."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from itertools import islice
from unittest import mock

import pytest
import pytest_asyncio

from message_queue import blocking
from message_queue.client import offers
from message_queue.client.delivery import Delivery
from message_queue.client.message import delivery_of
from message_queue.client.subscription import Subscription
from queue_support.nodes import queue_cluster
from testkit.cluster import Cluster, until

pytestmark = [pytest.mark.cluster, pytest.mark.asyncio(loop_scope="module"), pytest.mark.full]

COUNT = 10


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with queue_cluster(tmp_path_factory.mktemp("offers"), size=1) as cluster:
        yield cluster


@pytest.fixture
def q(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[blocking.QueueClient]:
    """Return a client for which every job is short, with `COUNT` messages in the queue `jobs`."""
    monkeypatch.setattr(offers, "MAX_JOB_MS", math.inf)
    with closing(blocking.QueueClient(cluster.urls)) as q:
        q.purge("jobs")
        q.produce_many("jobs", range(COUNT))
        yield q


def offered_after(message: blocking.Message) -> list[Delivery]:
    current = delivery_of(message.inner()).subscription.offers
    return [] if current is None else list(current.deliveries)


async def wait_until_ready(cluster: Cluster, count: int) -> None:
    """Wait until `count` messages are back in the queue, and check that none has failed."""
    with blocking.QueueClient(cluster.urls) as observer:
        await until(lambda: observer.queue("jobs").ready == count, "the messages are returned")
        with closing(observer.consume("jobs")) as messages:
            for message in islice(messages, count):
                with message:
                    assert message.attempt == 1


@pytest.mark.parametrize(("max_job_ms", "expected"), [(math.inf, 1), (-1, COUNT)])
async def test_caller_waits_for_the_event_loop_only_after_a_long_job(
    q: blocking.QueueClient, monkeypatch: pytest.MonkeyPatch, max_job_ms: float, expected: int
) -> None:
    monkeypatch.setattr(offers, "MAX_JOB_MS", max_job_ms)
    bodies = []
    with (
        mock.patch.object(
            Subscription, "next", autospec=True, side_effect=Subscription.next
        ) as wait,
        closing(q.consume("jobs", overlap_acks=True)) as messages,
    ):
        for message in islice(messages, COUNT):
            with message:
                bodies.append(message.body)
    assert (bodies, wait.call_count) == (list(range(COUNT)), expected)
    assert (q.queue("jobs").ready, q.queue("jobs").in_flight) == (0, 0)


@pytest.mark.parametrize("end", [blocking.QueueClient.stop_consuming, blocking.QueueClient.close])
async def test_no_offer_starts_after_a_stop(
    cluster: Cluster, q: blocking.QueueClient, end: Callable[[blocking.QueueClient], None]
) -> None:
    bodies = []
    for message in q.consume("jobs", overlap_acks=True):
        with message:
            assert len(offered_after(message)) == COUNT - 1
            bodies.append(message.body)
            end(q)
    assert bodies == [0]
    await wait_until_ready(cluster, COUNT - 1)


async def test_stop_returns_the_offers_while_a_job_runs(
    cluster: Cluster, q: blocking.QueueClient
) -> None:
    with closing(q.consume("jobs")) as messages, next(messages) as message:
        q.stop_consuming()
        await wait_until_ready(cluster, COUNT - 1)
        assert not message.lost


async def test_offer_that_was_lost_meanwhile_does_not_start(q: blocking.QueueClient) -> None:
    with closing(q.consume("jobs")) as messages:
        with next(messages) as message:
            offered_after(message)[0].lost = True
        with next(messages) as message:
            assert message.body == 2


async def test_offer_is_returned_if_the_caller_is_interrupted_while_taking_it(
    cluster: Cluster, q: blocking.QueueClient
) -> None:
    messages = q.consume("jobs")
    with next(messages):
        pass
    # The caller reads the clock before it takes an offer, and again afterward.
    with (
        mock.patch.object(offers, "monotonic_ms", side_effect=[0, KeyboardInterrupt]),
        pytest.raises(KeyboardInterrupt),
    ):
        next(messages)
    await wait_until_ready(cluster, COUNT - 1)


async def test_offers_do_not_count_as_running_jobs(q: blocking.QueueClient) -> None:
    """Otherwise, a suspect message of another queue would wait for them."""
    with closing(q.consume("jobs")) as messages:
        with next(messages) as message:
            session = delivery_of(message.inner()).session
        idle = asyncio.run_coroutine_threadsafe(session.wait_until_idle(math.inf), session.loop)
        await asyncio.wrap_future(idle)
        with next(messages) as message:
            assert message.body == 1
