"""Tests of the clients' methods that administer queues, on real nodes."""

import itertools
import pickle
from datetime import timedelta

import msgspec
import pytest
import pytest_asyncio

import message_queue
from message_queue import (
    IncompleteList,
    IncompleteRedrive,
    QueueClient,
    Redriven,
    Refused,
    Unavailable,
    blocking,
)
from message_queue.client import administration
from queue_support.http_calls import produce
from queue_support.nodes import owner_of, queue_cluster
from testkit.cluster import until
from testkit.cluster.client_calls import resolve

pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]

_numbers = itertools.count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with queue_cluster(tmp_path_factory.mktemp("administration"), size=1) as cluster:
        yield cluster


@pytest_asyncio.fixture(
    params=[message_queue, blocking], ids=["asyncio", "blocking"], loop_scope="module"
)
async def any_client(request, cluster):
    client = request.param.QueueClient(cluster.urls)
    yield client
    await resolve(client.close())


@pytest_asyncio.fixture(loop_scope="module")
async def client(cluster):
    async with QueueClient(cluster.urls) as client:
        yield client


@pytest.fixture
def name():
    return f"queue-{next(_numbers)}"


async def add_dead_letters(client, queue, count):
    await client.create_queue(queue, max_deliveries=1)
    await client.produce_many(queue, range(count))
    messages = client.consume(queue)
    for _ in range(count):
        await (await anext(messages)).nack(reason="broken")
    await messages.aclose()

    async def have_moved():
        info = await client.queue(queue)
        return (info.messages, info.dead) == (0, count)

    await until(have_moved)


@pytest.mark.parametrize("queue", ["plain", "a/messages?x=1#é %2F", "..", " "])
async def test_queue_is_created_configured_inspected_and_removed(any_client, queue):
    q = any_client
    with pytest.raises(Refused, match="No such queue"):
        await resolve(q.configure(queue, max_length=1))
    await resolve(q.create_queue(queue, visibility=1.5, max_length=7, dead_letter=None))
    settings = await resolve(q.configure(queue, retention=timedelta(hours=1), max_length=None))
    assert (settings.visibility_s, settings.retention_s) == (1.5, 3600)
    assert (settings.max_length, settings.max_deliveries, settings.dead_letter) == (None, 5, None)
    ids = await resolve(q.produce_many(queue, [{"n": 1}, "two", 3], headers={"k": "v"}))
    await resolve(q.produce(queue, "later", delay=600, group_id="g"))
    info = await resolve(q.queue(queue))
    assert (info.name, info.ready, info.delayed, info.messages) == (queue, 3, 1, 4)
    assert info.settings == settings == await resolve(q.configure(queue))
    assert queue in [each.name for each in await resolve(q.queues())]
    peeked = await resolve(q.peek(queue, max=2))
    assert [(each.id, each.body) for each in peeked] == [(ids[0], {"n": 1}), (ids[1], "two")]
    assert (peeked.omitted, peeked[0].headers) == (1, {"k": "v"})
    assert "two" not in repr(peeked)
    assert [each.group_id for each in await resolve(q.peek(queue, state="delayed"))] == ["g"]
    assert await resolve(q.purge(queue, id=ids[1])) == 1
    assert await resolve(q.purge(queue)) == 3
    await resolve(q.produce(queue, 1))
    assert [await resolve(q.delete_queue(queue)) for _ in "ab"] == [1, 0]
    with pytest.raises(Refused, match="No such queue"):
        await resolve(q.queue(queue))


async def test_topics_show_filters_and_pending_copies(any_client, name):
    await resolve(any_client.create_queue(name, max_length=1))
    await resolve(any_client.subscribe(name, name, filter={"kind": ["a"]}))
    await resolve(any_client.publish_many(name, [1, 2, 3], headers={"kind": "a"}))

    async def is_listed():
        topics = await resolve(any_client.topics())
        rows = [(topic.name, topic.subscriptions, topic.pending) for topic in topics]
        return (name, {name: {"kind": ["a"]}}, {name: 2}) in rows

    await until(is_listed)


@pytest.mark.parametrize("method", ["purge", "redrive"])
async def test_invalid_id_never_selects_all_messages(client, name, method):
    await add_dead_letters(client, name, 2)
    for invalid_id in ("", ".", "..", " ", "?", None, 0, False, [], b""):
        with pytest.raises(ValueError if isinstance(invalid_id, str) else TypeError):
            await getattr(client, method)(f"{name}.dead", id=invalid_id)
    assert (await client.queue(name)).dead == 2


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"visibility_ms": 1000}, TypeError),
        ({"visibility": None}, TypeError),
        ({"retention": "60"}, TypeError),
        ({"retention": -1}, ValueError),
        ({"retention": 0}, Refused),
        ({"max_length": float("inf")}, ValueError),
        ({"max_deliveries": True}, Refused),
        ({"dead_letter": ""}, Refused),
    ],
)
async def test_invalid_setting_changes_nothing(client, name, settings, error):
    before = await client.create_queue(name, max_length=3)
    for method in (client.create_queue, client.configure):
        with pytest.raises(error):
            await method(name, **{"max_length": 9, **settings})
    assert await client.configure(name) == before


async def test_peek_keeps_a_body_that_python_cannot_decode(cluster, client, name):
    text = f"[1e{'9' * 30},\n 19.90]"
    async with cluster.client(0) as http:
        await produce(http, name, msgspec.Raw(text))
        await produce(http, name, 2)
    large, small = pickle.loads(pickle.dumps(await client.peek(name)))  # noqa: S301
    assert (large.text, small.body) == (text, 2)
    with pytest.raises(ValueError, match="too large"):
        _ = large.body


async def test_dead_letters_are_redriven_by_id_by_number_and_all(client, any_client, name):
    await add_dead_letters(client, name, 4)
    letters = await resolve(any_client.peek(f"{name}.dead"))
    assert {(each.source, each.nack_reason) for each in letters} == {(name, "broken")}
    with pytest.raises(TypeError):
        await resolve(any_client.redrive(name, id=letters[3].id, max=2))
    with pytest.raises(Refused):
        await resolve(any_client.redrive(name, max=0))
    for options, moved, remaining in ({"id": letters[3].id}, 1, 3), ({"max": 1}, 1, 2), ({}, 2, 0):
        result = await resolve(any_client.redrive(name, **options))
        assert result == Redriven(moved, remaining, f"{name}.dead", "redriven")
    assert [each.body for each in await client.peek(name)] == [3, 0, 1, 2]


async def test_stalled_redrive_states_what_is_left(client, name, monkeypatch):
    await add_dead_letters(client, name, 5)
    await client.configure(name, max_length=2)
    monkeypatch.setattr(administration, "REDRIVE_STALL_S", 0.5)
    with pytest.raises(IncompleteRedrive, match=r"\.dead: 3\. The redrive continues") as failure:
        await client.redrive(name)
    result = pickle.loads(pickle.dumps(failure.value)).result  # noqa: S301
    assert result == Redriven(2, 3, f"{name}.dead", "redriving")


async def test_outage_during_a_redrive_is_not_reported_as_having_no_effect(tmp_path, name):
    async with queue_cluster(tmp_path, size=1) as cluster, QueueClient(cluster.urls) as client:
        await add_dead_letters(client, name, 2)
        await client.configure(name, max_length=1)

        def kill_node(moved, expected):
            cluster.kill(0)
            client.timeout_s = 0

        client._report_progress = kill_node
        with pytest.raises(IncompleteRedrive, match="has started") as failure:
            await client.redrive(name)
    assert isinstance(failure.value.__cause__, Unavailable)


async def test_calls_fail_over_and_an_incomplete_list_raises(tmp_path, name):
    async with queue_cluster(tmp_path) as cluster, QueueClient(cluster.urls) as client:
        await client.produce(name, 1)
        owner = await owner_of(cluster, name)
        cluster.kill(owner)
        assert [(info.name, info.ready) for info in await client.queues()] == [(name, 1)]
        assert await client.purge(name) == 1
        cluster.kill((owner + 1) % 3)
        client.timeout_s = 2

        async def is_incomplete():
            try:
                await client.queues()
            except Unavailable as error:
                return isinstance(error, IncompleteList)
            return False

        await until(is_incomplete)
