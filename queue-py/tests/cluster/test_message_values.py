"""Tests that both clients keep a message's values, and reject ambiguous calls, on a real node."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, closing
from decimal import Decimal
from typing import Any

import msgspec
import pytest
import pytest_asyncio

from message_queue import QueueClient, blocking
from queue_support.nodes import DEADLINE_S, queue_cluster
from testkit.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with queue_cluster(tmp_path_factory.mktemp("values"), size=1) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module", params=["asyncio", "blocking"])
async def client(request: pytest.FixtureRequest, cluster: Cluster) -> AsyncIterator[Any]:
    if request.param == "asyncio":
        async with QueueClient(cluster.urls) as client:
            yield client
    else:
        with blocking.QueueClient(cluster.urls) as blocking_client:
            yield blocking_client


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """Return a name for a queue or topic that no other test uses."""
    return str(request.node.name)


async def call(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a method of either client."""
    result = method(*args, **kwargs)
    return await result if asyncio.iscoroutine(result) else result


async def receive(client: Any, queue: str) -> Any:
    """Return the next message from either client."""
    if isinstance(client, blocking.QueueClient):
        with closing(client.consume(queue, prefetch=1)) as messages:
            return next(messages)
    async with asyncio.timeout(DEADLINE_S), aclosing(client.consume(queue, prefetch=1)) as messages:
        return await anext(messages)


@pytest.mark.parametrize("method", ["produce", "produce_many", "publish", "publish_many"])
async def test_value_that_would_change_is_rejected(client: Any, name: str, method: str) -> None:
    async def send(body: object, headers: dict[str, object]) -> None:
        bodies = [body] if method.endswith("many") else body
        await call(getattr(client, method), name, bodies, headers=headers)

    await call(client.subscribe, name, name)
    amount = Decimal("19.90")
    for body, headers, path in [
        (amount, {}, "body"),
        ({"amount": amount}, {}, r"body\.amount"),
        ({"span": (1, 2)}, {}, r"body\.span"),
        (1, {"amount": amount}, r"headers\.amount"),
    ]:
        with pytest.raises(TypeError, match=f"{path}: .*convert it"):
            await send(body, headers)
    values = {"float": 1.0, "large": 10**30, "text": "19.90", "flag": True, "none": None}
    await send(values, values)
    message = await receive(client, name)
    assert repr(message.body) == repr(message.headers) == repr(values)
    await call(message.ack)


async def test_edit_of_a_message_lasts_for_one_delivery(client: Any, name: str) -> None:
    await call(client.produce, name, msgspec.Raw(b'{"tries": 0}'), headers={"tries": 0})
    for settle in ("nack", "ack"):
        message = await receive(client, name)
        message.body["tries"] += 1
        message.headers["tries"] += 1
        assert message.body == message.headers == {"tries": 1}
        assert message.text == '{"tries": 0}'
        await call(getattr(message, settle))


async def test_duration_without_a_unit_is_rejected(client: Any, name: str) -> None:
    await call(client.produce, name, 1)
    message = await receive(client, name)
    for method, keyword in [(message.nack, "delay"), (message.extend, "visibility")]:
        with pytest.raises(TypeError, match=f"{keyword}= in seconds"):
            await call(method, 30)
    assert (message.settled, message.lost) == (False, False)
    await call(message.ack)


async def test_blocking_client_reads_bodies_in_the_calling_thread(cluster: Cluster) -> None:
    state = threading.local()
    state.tenant = "caller"
    with blocking.QueueClient(cluster.urls) as client:
        client.subscribe("tenants", "tenants")
        for send in (client.produce_many, client.publish_many):
            send("tenants", bodies=(getattr(state, "tenant", "default") for _ in range(1)))
            with await receive(client, "tenants") as message:
                assert message.body == "caller"
