"""Tests that a write which has ended has no later effect, or reports that it may still run.

A relay holds the first copy of each write until a later write has succeeded.
"""

import asyncio
import itertools
import sys
from contextlib import closing
from functools import partial

import pytest
import pytest_asyncio
from click.testing import CliRunner

import message_queue
from message_queue import OutcomeUnknown, blocking
from message_queue.cli import queues
from message_queue.cli.main import main
from message_queue.vendor.nodekit.client import admin_client
from message_queue.vendor.nodekit.exceptions import MAY_STILL_RUN
from queue_support.http_calls import get, produce, put
from queue_support.nodes import queue_cluster
from testkit.cluster import HoldingRelay, until
from testkit.cluster.client_calls import cancel_when, interrupt_when, public_methods, resolve
from testkit.cluster.waiting import TIMEOUT_SCALE

pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]

SHORT_TIMEOUT_S = 1.5 * TIMEOUT_SCALE  # This leaves time for a second copy, if one were sent.
# The arguments of each method. NAME stands for a queue, and for a topic to which it is subscribed.
NAME = object()
DEDUPLICATED = {
    "produce": (NAME, 1),
    "produce_many": (NAME, [1, 2]),
    "publish": (NAME, 1),
    "publish_many": (NAME, [1, 2]),
}
SENT_ONCE = {
    "create_topic": (NAME,),
    "delete_topic": (NAME,),
    "subscribe": (NAME, "another"),
    "unsubscribe": (NAME, NAME),
}
# The keyword arguments of the methods that change a queue, which are sent once too.
QUEUE_CHANGES = {
    "create_queue": {"max_length": 7},
    "configure": {"max_length": 7},
    "purge": {},
    "delete_queue": {},
    "redrive": {},
}
READS = ("queues", "queue", "peek", "topics", "subscriptions")
SETTLEMENTS = ("ack", "nack", "give_back")
# `consume` only leases messages to its connection, and `close` returns them like `give_back`.
WITHOUT_OWN_WRITES = {*READS, "consume", "stop_consuming", "close", "inner", "reset_state"}
_numbers = itertools.count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with queue_cluster(tmp_path_factory.mktemp("late"), size=1) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def http(cluster):
    async with cluster.client(0) as http:
        yield http


@pytest_asyncio.fixture(loop_scope="module")
async def name(http):
    name = f"late-{next(_numbers)}"
    await put(http, f"/topics/{name}/subscriptions/{name}", {})
    return name


@pytest.fixture
def relay(cluster):
    with closing(HoldingRelay(cluster.views[0].bind())) as relay:
        yield relay


@pytest.fixture
def urls(relay):
    """Two URLs that both lead through the relay, so that a client can fail over."""
    return [relay.address, relay.address.replace("127.0.0.1", "localhost")]


@pytest.fixture(params=[message_queue, blocking], ids=["asyncio", "blocking"])
def module(request):
    return request.param


@pytest_asyncio.fixture(loop_scope="module")
async def connect(module, urls):
    clients = []

    def connect(**options):
        clients.append(module.QueueClient(urls, **options))
        return clients[-1]

    yield connect
    for client in clients:
        await resolve(client.close())


@pytest.fixture
def cancel(module, relay):
    """Return a function that cancels a call when the relay holds its request."""
    if module is blocking and sys.platform == "win32":
        pytest.skip("needs POSIX signals")
    return partial(interrupt_when if module is blocking else cancel_when, lambda: relay.held_count)


def is_data_frame(data):
    return data[0] in (0x81, 0x82)  # The rest of a client's WebSocket frame is masked.


def is_http_write(data):
    return any(method in data for method in (b"PUT", b"DELETE", b"POST"))


async def call(target, method, arguments=(), name=None, **options):
    arguments = [name if each is NAME else each for each in arguments]
    return await resolve(getattr(target, method)(*arguments, **options))


async def read_state(http, name):
    """Return the queue's counts and the topic's subscribers, once earlier writes are stored."""

    async def is_delivered():
        await put(http, f"/queues/{name}", {})
        subscriptions = (await get(http, f"/topics/{name}")).json.get("subscriptions", ())
        return not any(each["pending"] for each in subscriptions)

    await until(is_delivered)
    stats, topic = (await get(http, f"/queues/{name}")).json, await get(http, f"/topics/{name}")
    subscribers = [each["queue"] for each in topic.json.get("subscriptions", ())]
    counts = {key: stats[key] for key in ("ready", "in_flight", "delayed", "arrived", "settings")}
    return counts | {"topic": topic.status, "subscribers": subscribers}


async def receive(client, http, name):
    await produce(http, name, "job")
    messages = client.consume(name, prefetch=1, visibility=600)
    if isinstance(client, blocking.QueueClient):
        with closing(messages):
            message = next(messages)
    else:
        message = await anext(messages)
        await messages.aclose()
    await resolve(client.produce("barrier", 0))  # The subscription's last frames have been sent.
    return message


async def test_every_public_method_is_classified(module):
    classified = {
        *DEDUPLICATED,
        *SENT_ONCE,
        *QUEUE_CHANGES,
        *SETTLEMENTS,
        "extend",
        *WITHOUT_OWN_WRITES,
    }
    assert public_methods(module.QueueClient, module.Message) <= classified


@pytest.mark.parametrize("method", DEDUPLICATED)
async def test_late_copy_of_a_message_is_not_stored(connect, relay, http, name, method):
    client = connect()
    relay.hold(is_data_frame)
    await call(client, method, DEDUPLICATED[method], name)
    await resolve(client.produce(name, "later"))
    before = await read_state(http, name)
    assert (relay.held_count, before["ready"]) == (1, 3 if method.endswith("many") else 2)
    relay.release()
    assert await read_state(http, name) == before


@pytest.mark.parametrize("suffix", ["/messages", ""], ids=["purge", "delete"])
@pytest.mark.parametrize("method", DEDUPLICATED)
async def test_late_copy_of_a_message_does_not_undo_a_purge(
    connect, relay, http, name, method, suffix
):
    relay.hold(is_data_frame)
    await call(connect(), method, DEDUPLICATED[method], name)
    await read_state(http, name)
    assert (await http.request("DELETE", f"/queues/{name}{suffix}")).status == 200
    relay.release()
    assert (await read_state(http, name))["ready"] == 0


@pytest.mark.parametrize("method", DEDUPLICATED)
async def test_canceled_message_is_stored_once_if_repeated_with_its_key(
    connect, cancel, relay, http, name, method, module
):
    send = partial(call, connect(), method, DEDUPLICATED[method], name, idempotency_key="key")
    relay.hold(is_data_frame)
    error = await cancel(send())
    assert module is blocking or MAY_STILL_RUN in error.__notes__
    await send()
    before = await read_state(http, name)
    relay.release()
    assert await read_state(http, name) == before
    assert before["ready"] == (2 if method.endswith("many") else 1)


@pytest.mark.parametrize("method", DEDUPLICATED)
async def test_message_without_a_key_is_sent_once(connect, relay, http, name, method):
    relay.hold(is_data_frame)
    with pytest.raises(OutcomeUnknown, match="may still run"):
        await call(connect(timeout=SHORT_TIMEOUT_S), method, DEDUPLICATED[method], name, once=False)
    assert (await read_state(http, name))["ready"] == 0


async def test_rejection_is_not_definite_while_a_copy_is_unanswered(connect, relay, name):
    relay.hold(is_data_frame)
    with pytest.raises(OutcomeUnknown, match=r"404.*may still run"):
        await resolve(connect().publish(f"{name}-not-yet-created", 1))


@pytest.mark.parametrize("is_canceled", [False, True], ids=["timed_out", "canceled"])
@pytest.mark.parametrize("method", SENT_ONCE)
async def test_topic_change_is_sent_once_and_reports_that_it_may_still_run(
    connect, cancel, relay, http, name, method, is_canceled, caplog
):
    if method == "create_topic":
        await http.request("DELETE", f"/topics/{name}")
    before = await read_state(http, name)
    relay.hold(is_http_write)
    if is_canceled:
        await cancel(call(connect(), method, SENT_ONCE[method], name))
        await until(lambda: MAY_STILL_RUN in caplog.text)
    else:
        with pytest.raises(OutcomeUnknown, match="may still run"):
            await call(connect(timeout=SHORT_TIMEOUT_S), method, SENT_ONCE[method], name)
    assert await read_state(http, name) == before
    relay.release()
    assert await read_state(http, name) != before


@pytest.mark.parametrize("method", QUEUE_CHANGES)
async def test_queue_change_is_sent_once_and_reports_that_it_may_still_run(
    connect, relay, http, name, method
):
    await put(http, f"/queues/{name}", {"max_deliveries": 1})
    await produce(http, name, "dead")
    await get(http, f"/consume?queue={name}&visibility_ms=0")
    await get(http, f"/consume?queue={name}.dead&visibility_ms=0&wait_ms=20000")
    await produce(http, name, "job")
    before = await read_state(http, name)
    relay.hold(is_http_write)
    with pytest.raises(OutcomeUnknown, match="may still run"):
        await call(connect(timeout=SHORT_TIMEOUT_S), method, [name], **QUEUE_CHANGES[method])
    assert await read_state(http, name) == before
    relay.release()

    async def has_run():
        return await read_state(http, name) != before

    await until(has_run)


@pytest.mark.parametrize("method", SENT_ONCE)
async def test_topic_change_avoids_a_frozen_node(connect, relay, http, name, method):
    relay.hold()
    await call(connect(), method, SENT_ONCE[method], name)
    await http.request("DELETE", f"/topics/{name}")
    if method in ("delete_topic", "unsubscribe"):
        await put(http, f"/topics/{name}/subscriptions/{name}", {})
    before = await read_state(http, name)
    relay.release()
    assert await read_state(http, name) == before


@pytest.mark.parametrize("is_canceled", [False, True], ids=["retried", "canceled"])
@pytest.mark.parametrize("method", SETTLEMENTS)
async def test_late_settlement_does_not_affect_a_later_delivery(
    connect, cancel, relay, http, name, method, is_canceled
):
    message = await receive(connect(), http, name)
    relay.hold(is_data_frame)
    await (cancel(call(message, method)) if is_canceled else call(message, method))
    if method == "ack":
        await produce(http, name, "later")
    await until(lambda: is_leased_again(http, name))
    before = await read_state(http, name)
    assert relay.held_count == 1
    relay.release()
    assert await read_state(http, name) == before


async def is_leased_again(http, name):
    """Lease the next message, and return whether it is the only one in flight."""
    await get(http, f"/consume?queue={name}&visibility_ms=600000")
    leases = (await get(http, f"/queues/{name}/peek?state=in_flight")).json["messages"]
    return [lease.get("consumer") for lease in leases] == ["127.0.0.1"]


async def test_extension_is_sent_once(connect, relay, http, name):
    message = await receive(connect(timeout=SHORT_TIMEOUT_S), http, name)
    relay.hold(is_data_frame)
    with pytest.raises(OutcomeUnknown, match="may still run"):
        await call(message, "extend", visibility=300)
    await call(message, "ack")


async def test_canceled_extension_does_not_affect_a_later_delivery(
    connect, cancel, relay, http, name
):
    message = await receive(connect(), http, name)
    relay.hold(is_data_frame)
    await cancel(call(message, "extend", visibility=60))
    await call(message, "give_back")
    await until(lambda: is_leased_again(http, name))
    before = await read_state(http, name)
    relay.release()
    assert await read_state(http, name) == before


@pytest.mark.parametrize(
    "command",
    [
        "create {} --retention=1",
        "configure {} --retention=1",
        "purge {} --yes",
        "delete {} --yes",
        "redrive {}",
        "create-topic {}-new",
        "delete-topic {} --yes",
        "subscribe {} another",
        "unsubscribe {0} {0}",
        "join 127.0.0.1:1",
        "leave 127.0.0.1:1",
        "restore --merge {file}",
    ],
)
async def test_command_sends_one_copy_and_reports_that_it_may_still_run(
    relay, urls, http, name, command, monkeypatch, tmp_path
):
    async def run(*arguments):
        invoke = partial(CliRunner().invoke, main, env={"MESSAGE_QUEUE_URL": ",".join(urls)})
        return await asyncio.to_thread(invoke, arguments)

    await produce(http, name, "job")
    file = tmp_path / "backup"
    if "{file}" in command:
        assert (await run("backup", str(file))).exit_code == 0
    monkeypatch.setitem(admin_client.request.__kwdefaults__, "timeout_s", SHORT_TIMEOUT_S)
    monkeypatch.setattr(admin_client, "REQUEST_TIMEOUT_S", SHORT_TIMEOUT_S)
    monkeypatch.setattr(queues, "PURGE_WAIT_S", 0.0)
    before = await read_state(http, name)
    relay.hold(is_http_write)
    result = await run(*(word.format(name, file=file) for word in command.split()))
    assert (result.exit_code, MAY_STILL_RUN in result.stderr) == (69, True), result.output
    assert await read_state(http, name) == before
