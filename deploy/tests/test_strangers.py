"""Tests that clients, commands and forwarding nodes reject another program's confirmations."""

import asyncio
import inspect
import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, aclosing, asynccontextmanager
from importlib import import_module
from uuid import uuid4

import aiohttp
import pytest

from lock_manager import LockClient
from nodekit.client.confirmations import ABSENCE_ERRORS, is_false_confirmation
from nodekit.client.messages import Request, Response, Safety
from scripts.tests.releases import main_file_of, send, service_cluster
from scripts.tests.strangers import ANSWERS, OK, Answer, run_stranger
from secure_store import Unavailable as StoreUnavailable
from testkit.cluster import until, unverified_tls_context
from testkit.fixtures.services import LAYOUTS, TOKEN

pytestmark = [pytest.mark.full, pytest.mark.cluster]

JSON = "application/json"
RULES = [{"pattern": "a/*", "verbs": ["read"]}]
each_style = pytest.mark.parametrize("is_blocking", [False, True], ids=["asyncio", "blocking"])
each_service = pytest.mark.parametrize("service", LAYOUTS)
each_answer = pytest.mark.parametrize("answer", ANSWERS.values(), ids=ANSWERS)


def new_name():
    return f"n{uuid4().hex}"


async def result_of(call):
    """Return the result of a call of an asyncio client or a blocking client."""
    return await call if inspect.isawaitable(call) else call


# Each scenario makes its calls through `call`, and checks that they have taken effect.


async def use_locks(call, name):
    async def acquire_and_release(client):
        lock = client.lock(name, ttl=3600)
        assert await result_of(lock.acquire())
        assert len(await result_of(client.holders(name))) == 1
        await result_of(lock.release())

    await call(acquire_and_release)
    assert await call(lambda client: client.holders(name)) == []
    assert await call(lambda client: client.lock(name).locked()) is False


async def use_topics(call, name):
    await call(lambda client: client.create_topic(name))
    await call(lambda client: client.subscribe(name, name))
    assert await call(lambda client: client.subscriptions(name)) == {name: None}
    await call(lambda client: client.unsubscribe(name, name))
    assert await call(lambda client: client.subscriptions(name)) == {}
    await call(lambda client: client.delete_topic(name))


async def use_cache(call, name):
    await call(lambda client: client.set(name, 1))
    assert await call(lambda client: client.incr(name, idempotency_key=name)) == 2
    assert await call(lambda client: client.touch(name, 3600))
    assert await call(lambda client: client.get(name)) == 2
    assert await call(lambda client: client.delete(name))
    assert await call(lambda client: client.add(name, 3))
    assert not await call(lambda client: client.add(name, 4))
    await call(lambda client: client.set_many({f"{name}/a": 1, f"{name}/b": 2}))
    assert await call(lambda client: client.delete_many([f"{name}/a"])) == 1
    assert await call(lambda client: client.get_many([name, f"{name}/a"])) == {name: 3}


async def use_store(call, name):
    async def log_in(client):
        await result_of(client.login(secret.role_id, secret.secret_id))
        assert await result_of(client.renew_self())
        await result_of(client.revoke_self())

    async def create_credentials(client):
        await result_of(client.put_policy(name, RULES))
        # The next three calls cannot be repeated, so they rely on this client having found a node.
        await result_of(client.put_approle(name, name, token_ttl=3600))
        token = await result_of(client.create_token(name, ttl=3600))
        return token, await result_of(client.create_secret_id(name))

    await call(lambda client: client.set(name, 1))
    await call(lambda client: client.delete(name))
    await call(lambda client: client.undelete(name))
    await call(lambda client: client.txn([{"op": "set", "key": name, "value": 2}]))
    assert (await call(lambda client: client.get(name))).value == 2
    assert await call(lambda client: client.history(name))
    await call(lambda client: client.destroy(name))
    await call(lambda client: client.put_policy(name, RULES))
    token, secret = await call(create_credentials)
    await call(lambda client: client.revoke_token(token.accessor))
    await call(log_in)
    await call(lambda client: client.delete_approle(name))
    await call(lambda client: client.delete_policy(name))


SCENARIOS = {"lock": use_locks, "queue": use_topics, "cache": use_cache, "secure": use_store}
# Writes that may be sent again.
WRITES = {
    "lock": lambda client: client.lock("a").acquire(timeout=0),
    "queue": lambda client: client.create_topic("a"),
    "cache": lambda client: client.delete("a", idempotency_key="a"),
    "secure": lambda client: client.set("a", 1),
}


@asynccontextmanager
async def connect(service, is_blocking, urls, directory):
    layout = LAYOUTS[service]
    module = import_module(f"{layout.package}.{'blocking' if is_blocking else 'client'}")
    client = layout.client(module, urls, directory)
    if is_blocking:
        with client:
            yield client
    else:
        async with client:
            yield client


def caller(service, is_blocking, urls, directory):
    """Return a function that runs an operation on a new client, which starts at the first URL."""

    async def call(operation):
        async with connect(service, is_blocking, urls, directory) as client:
            return await result_of(operation(client))

    return call


def stranger_for(service, answer, root):
    return run_stranger(answer, store_dir=root / service if service == "secure" else None)


@each_service
@each_style
@each_answer
async def test_client_goes_on_to_the_next_node(clusters, root, service, is_blocking, answer):
    with stranger_for(service, answer, root) as stranger:
        urls = [stranger.url, *clusters[service].urls]
        await SCENARIOS[service](caller(service, is_blocking, urls, root / service), new_name())
        assert stranger.paths


@each_service
@each_style
async def test_client_works_through_a_proxy_that_removes_all_headers(
    clusters, root, service, is_blocking
):
    with stranger_for(service, None, root) as proxy:
        proxy.upstream = clusters[service].urls[-1]
        call = caller(service, is_blocking, [proxy.url], root / service)
        await SCENARIOS[service](call, new_name())
        if service == "cache":
            assert await call(lambda client: client.clear(new_name())) == 0


@each_service
@each_style
@each_answer
async def test_client_reports_the_wrong_service(clusters, root, service, is_blocking, answer):
    with stranger_for(service, answer, root) as stranger:
        call = caller(service, is_blocking, [stranger.url], root / service)
        with pytest.raises(import_module(LAYOUTS[service].package).WrongService):
            await call(WRITES[service])
        if service == "lock" and is_blocking and answer.status < 300:
            # The lock may have been granted, so a thread withdraws until a node responds.
            stranger.paths.clear()
            stranger.upstream, stranger.answer = clusters[service].url, None
            await until(lambda: "/withdraw" in stranger.paths, "the withdrawal")


@each_style
async def test_write_that_must_not_be_repeated_has_an_unknown_outcome(clusters, root, is_blocking):
    with stranger_for("secure", OK, root) as stranger:
        urls = [stranger.url, *clusters["secure"].urls]
        async with connect("secure", is_blocking, urls, root / "secure") as client:
            with pytest.raises(StoreUnavailable) as error:
                await result_of(client.create_child_token())
            assert not error.value.definite
            assert await result_of(client.create_child_token())  # This call avoids the stranger.


@each_style
@pytest.mark.parametrize(
    ("service", "write"),
    [
        ("cache", lambda client: client.set("a", 1)),
        ("cache", lambda client: client.clear("a")),
        ("secure", lambda client: client.create_token("a")),
    ],
)
async def test_any_write_reports_a_wrong_only_url(clusters, root, service, write, is_blocking):
    with stranger_for(service, OK, root) as stranger:
        call = caller(service, is_blocking, [stranger.url], root / service)
        with pytest.raises(import_module(LAYOUTS[service].package).WrongService):
            await call(write)


@each_style
@pytest.mark.parametrize("status", [404, 405, 409])
async def test_error_of_a_stranger_confirms_no_release(clusters, root, is_blocking, status):
    name, cluster = new_name(), clusters["lock"]
    with run_stranger(None) as first, run_stranger(None) as second:
        first.upstream = second.upstream = cluster.url
        async with connect("lock", is_blocking, [first.url, second.url], root) as client:
            lock = client.lock(name, ttl=3600)
            assert await result_of(lock.acquire())
            first.answer = Answer(status, b'{"error": "No"}')
            await result_of(lock.release())
            assert await result_of(client.holders(name)) == []


def minimal_bodies(document, schema):
    """Yield a body with only the required fields for each variant and status of a schema."""
    if "$ref" in schema:
        schema = document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    if variants := schema.get("anyOf") or schema.get("oneOf"):
        for variant in variants:
            yield from minimal_bodies(document, variant)
        return
    body = dict.fromkeys(schema.get("required", ()))
    statuses = schema["properties"]["status"].get("enum") if "status" in body else None
    yield from [body | {"status": status} for status in statuses] if statuses else [body]


@each_service
async def test_every_documented_success_is_recognized(clusters, service):
    url, headers = f"{clusters[service].url}/openapi.json", {"Authorization": f"Bearer {TOKEN}"}
    async with aiohttp.ClientSession(headers=headers) as session:
        document = await (await session.get(url, ssl=unverified_tls_context())).json()
    successes = [
        (Request(method.upper(), path, Safety.ONCE), json.dumps(body).encode())
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
        for status, response in operation["responses"].items()
        if status.startswith("2") and (content := response.get("content", {}).get(JSON))
        for body in minimal_bodies(document, content["schema"])
    ]
    assert successes
    assert [
        (request.method, request.target, body)
        for request, body in successes
        if is_false_confirmation(LAYOUTS[service].package, request, Response(200, {}, body))
    ] == []


def test_every_error_for_an_absent_item_is_recognized():
    errors = {
        error
        for service, layout in LAYOUTS.items()
        for path in (main_file_of(service).parent / layout.package).rglob("*.py")
        if not {"vendor", "vault", "sqs"} & {*path.parts}
        for error in re.findall(r'404,\s+(?:{"error": )?"([^"]+)"', path.read_text("utf-8"))
    }
    assert errors - {"Not found"} == ABSENCE_ERRORS


async def test_memoize_stores_its_result_in_the_cache(clusters, root):
    name, urls, calls = new_name(), clusters["cache"].urls, []

    async def compute():
        calls.append(1)
        return 7

    with run_stranger(OK) as stranger:
        for first_urls in ([stranger.url], []):
            async with connect("cache", False, first_urls + urls, root) as client:
                assert await client.memoize(prefix=name)(compute)() == 7
    assert calls == [1]


@each_answer
async def test_queue_client_opens_its_stream_at_a_node(clusters, root, answer):
    name, urls = new_name(), clusters["queue"].urls
    with run_stranger(answer) as stranger:
        async with connect("queue", False, [stranger.url, *urls], root) as client:
            await client.produce(name, 1)
            async for message in client.consume(name):
                await message.ack()
                break
    assert message.body == 1


async def test_store_watch_goes_on_to_the_next_node(clusters, root):
    name, directory = new_name(), root / "secure"
    with stranger_for("secure", OK, root) as stranger:
        urls = [stranger.url, *clusters["secure"].urls]
        async with (
            connect("secure", False, urls, directory) as client,
            aclosing(client.watch(name)) as changes,
        ):
            change = asyncio.ensure_future(anext(changes))
            await client.set(name, 1)
            assert (await asyncio.wait_for(change, 30)).key == name


@pytest.mark.parametrize(
    ("service", "command"),
    [
        ("lock", "release a --force"),
        ("queue", "subscribe a b"),
        ("cache", "delete a"),
        ("secure", "set a 1"),
    ],
)
def test_command_reports_no_success(environment, root, import_path, service, command):
    package = LAYOUTS[service].package
    with stranger_for(service, OK, root) as stranger:
        variables = {"PYTHONPATH": import_path, f"{package.upper()}_URL": stranger.url}
        result = subprocess.run(
            [sys.executable, "-m", package, *command.split()],
            env=os.environ | environment | variables,
            capture_output=True,
            text=True,
            timeout=60,
        )
    assert result.returncode
    assert f"is not that of a {package.replace('_', '-')} node" in result.stderr


@each_style
@pytest.mark.parametrize(
    "answer",
    [
        OK,
        Answer(409, b'{"error": "Conflict"}'),
        Answer(404, b'{"error": "Not found"}'),
    ],
    ids=["ok", "conflict", "not-found"],
)
async def test_holder_renews_at_a_node(clusters, root, is_blocking, answer):
    name, cluster = new_name(), clusters["lock"]

    with run_stranger(None) as first, run_stranger(None) as second:
        first.upstream = second.upstream = cluster.url
        async with connect("lock", is_blocking, [first.url, second.url], root) as client:
            lock = client.lock(name, ttl=6)
            assert await result_of(lock.acquire())
            first.answer = answer
            await until(lambda: "/keepalive" in second.paths, "a renewal at the second URL")
            assert not lock.held.lost
            await result_of(lock.release())


async def test_holder_keeps_its_lock_when_a_stranger_replaces_the_leader(tmp_path):
    env = {"LOCK_MANAGER_ELECTION_TIMEOUT_MS": "1000"}
    async with (
        service_cluster("lock", main_file_of("lock"), tmp_path, env) as cluster,
        LockClient(cluster.urls) as holder,
        LockClient(cluster.urls) as rival,
        holder.lock("job", ttl=8) as held,
    ):
        states = [(await send(cluster, index, "/status"))["state"] for index in range(3)]
        leader = states.index("LEADER")
        cluster.kill(leader)
        with run_stranger(OK, port=int(cluster.url(leader).rpartition(":")[2])):
            assert not await rival.lock("job").acquire(timeout=14)  # This outlasts the lease.
            assert not held.lost


async def test_follower_relays_only_the_responses_of_a_node(tmp_path):
    with ExitStack() as stack:
        fronts = [stack.enter_context(run_stranger(None)) for _ in range(3)]

        def advertise_front(view):
            fronts[view.index].upstream = f"http://{view.bind()}"
            return [
                f"--advertise_http_addr={fronts[view.index].address}",
                f"--peer_http_addrs={','.join(front.address for front in fronts)}",
            ]

        main_file = main_file_of("lock")
        async with service_cluster("lock", main_file, tmp_path, flags=advertise_front) as cluster:
            states = [(await send(cluster, index, "/status"))["state"] for index in range(3)]
            acquire = {"lock_name": "a", "client_id": "a", "wait_ms": 0}
            forced_release = {"lock_name": "a", "reason": "test"}
            requests = [
                ("/acquire", acquire, {"X-Forward": "true"}),
                ("/admin/force_release?forward=true", forced_release, {}),
            ]
            other_service = Answer(404, b'{"error": "Not found"}', (("Server", "mesi-cache"),))
            for answer in (None, *ANSWERS.values(), other_service):
                fronts[states.index("LEADER")].answer = answer
                for path, body, headers in requests:
                    async with cluster.client(states.index("FOLLOWER"), headers) as client:
                        reply = await client.request("POST", path, body=json.dumps(body).encode())
                    if answer is None:  # A proxy in front of the leader is no obstacle.
                        assert reply.status == 200, reply
                    else:
                        assert (reply.status, reply.json["definite"]) == (503, False), answer
