"""Tests that a write which has ended has no later effect, or reports that it may still run.

A relay holds the first copy of each write until a later write has succeeded.
"""

import asyncio
import sys
from contextlib import AsyncExitStack, closing
from functools import partial

import pytest
import pytest_asyncio
from click.testing import CliRunner

import lock_manager
from lock_manager import blocking
from lock_manager.cli.main import main
from lock_manager.vendor.nodekit.client import admin_client
from lock_manager.vendor.nodekit.exceptions import MAY_STILL_RUN
from lock_support.cluster import make_cluster
from testkit.cluster import HoldingRelay, until
from testkit.cluster.client_calls import cancel_when, interrupt_when, public_methods, resolve
from testkit.cluster.waiting import TIMEOUT_SCALE

pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]

SHORT_TIMEOUT_S = 1.5 * TIMEOUT_SCALE  # This leaves time for a second copy, if one were sent.
FACTORIES = {
    "lock": lambda client, name: client.lock(name),
    "locks": lambda client, name: client.locks([name, f"{name}/2"]),
    "campaign": lambda client, name: client.campaign(name, "value"),
}
WITHOUT_WRITES = {"holders", "leader", "observe", "locked", "wait_lost", "inner", "reset_state"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with make_cluster(tmp_path_factory.mktemp("late"), size=1) as cluster:
        yield cluster


@pytest.fixture
def relay(cluster):
    with closing(HoldingRelay(cluster.views[0].bind("http"))) as relay:
        yield relay


@pytest.fixture(params=[lock_manager, blocking], ids=["asyncio", "blocking"])
def module(request):
    return request.param


@pytest_asyncio.fixture(loop_scope="module")
async def client(module, relay):
    client = module.LockClient(relay.address)
    async with AsyncExitStack() as stack:
        await enter(stack, client)
        yield client
        await resolve(client.close())


@pytest.fixture(params=["retried", "canceled"])
def finish(request, module, relay):
    """Return a function that completes a call, or cancels it when the relay holds its request."""
    if request.param == "retried":
        return resolve
    if module is blocking and sys.platform == "win32":
        pytest.skip("needs POSIX signals")
    return partial(interrupt_when if module is blocking else cancel_when, lambda: relay.held_count)


async def enter(stack, manager):
    if type(manager).__module__.rpartition(".")[2].startswith("blocking"):
        return stack.enter_context(manager)
    return await stack.enter_async_context(manager)


async def read_holders(cluster, name):
    """Return the fencing tokens of a lock's holders, once earlier writes are applied."""
    await cluster.request(0, "/release_all", {"client_id": "barrier"})
    holders = (await cluster.request(0, f"/watch?lock_name={name}")).json["holders"]
    return [holder["fencing_token"] for holder in holders]


@pytest.fixture
def name(request):
    return "".join(filter(str.isalnum, request.node.name))


async def use_acquire(lock, while_held):
    assert await resolve(lock.acquire())
    while_held()
    await resolve(lock.release())


async def use_acquire_handle(lock, while_held):
    handle = await resolve(lock.acquire_handle())
    while_held()
    await resolve(handle.release())


async def use_block(lock, while_held):
    async with AsyncExitStack() as stack:
        await enter(stack, lock)
        while_held()


async def use_decorator(lock, while_held):
    async def coroutine_function():
        while_held()

    await resolve(lock(while_held if isinstance(lock, blocking.Lock) else coroutine_function)())


USES = [
    ("lock", use_acquire),
    ("lock", use_acquire_handle),
    ("lock", use_decorator),
    *((factory, use_block) for factory in FACTORIES),
]


async def test_every_public_method_is_classified(module):
    classified = {*FACTORIES, "acquire", "acquire_handle", "release", "close", *WITHOUT_WRITES}
    assert public_methods(module.LockClient, module.Lock, module.LockHandle) <= classified


@pytest.mark.parametrize(("factory", "use"), USES)
async def test_late_acquire_takes_no_lock(cluster, client, relay, finish, name, factory, use):
    relay.hold(lambda data: b"/acquire" in data)
    await finish(use(FACTORIES[factory](client, name), lambda: None))
    await use_block(client.lock(name), lambda: None)
    await until(lambda: is_free(cluster, name))
    assert relay.held_count == 1
    relay.release()
    assert await read_holders(cluster, name) == []


async def is_free(cluster, name):
    return not await read_holders(cluster, name)


@pytest.mark.parametrize(("factory", "use"), USES)
async def test_late_release_keeps_a_later_hold(cluster, client, relay, finish, name, factory, use):
    hold_release = partial(relay.hold, lambda data: b"/release" in data)
    await finish(use(FACTORIES[factory](client, name), hold_release))
    handle = await resolve(client.lock(name).acquire_handle())
    assert relay.held_count == 1
    relay.release()
    assert await read_holders(cluster, name) == [handle.fencing_token]


async def test_late_release_of_close_keeps_a_later_hold(cluster, client, relay, module, name):
    await resolve(client.lock(name).acquire())
    relay.hold(lambda data: b"/release" in data)
    await resolve(client.close())
    body = {"lock_name": name, "client_id": client.client_id, "wait_ms": 0}
    token = (await cluster.request(0, "/acquire", body)).json["fencing_token"]
    assert relay.held_count == 1
    relay.release()
    assert await read_holders(cluster, name) == [token]


async def test_acquire_that_has_timed_out_takes_no_lock(cluster, client, relay, name):
    rival = {"lock_name": name, "client_id": "rival"}
    await cluster.request(0, "/acquire", rival)
    relay.hold(lambda data: b"/acquire" in data)
    assert not await resolve(client.lock(name).acquire(timeout=0.1))
    await cluster.request(0, "/release", rival)
    assert relay.held_count == 1
    relay.release()
    assert await read_holders(cluster, name) == []


@pytest.mark.parametrize(
    "command",
    [
        "release {} --client_id=holder",
        "release {} --force",
        "restore {file}",
        "raise-tokens",
        "transfer",
        "members add node9 --raft_addr=127.0.0.1:1 --http_addr=127.0.0.1:2",
    ],
)
async def test_command_sends_one_copy_and_reports_that_it_may_still_run(
    cluster, relay, name, command, monkeypatch, tmp_path
):
    async def run(*arguments):
        invoke = partial(CliRunner().invoke, main, env={"LOCK_MANAGER_URL": relay.address})
        return await asyncio.to_thread(invoke, arguments)

    await cluster.request(0, "/acquire", {"lock_name": name, "client_id": "holder"})
    file = tmp_path / "backup"
    assert (await run("backup", str(file))).exit_code == 0
    monkeypatch.setitem(admin_client.request.__kwdefaults__, "timeout_s", SHORT_TIMEOUT_S)
    relay.hold(lambda data: b"POST" in data)
    result = await run(*(word.format(name, file=file) for word in command.split()))
    assert (result.exit_code, MAY_STILL_RUN in result.stderr) == (69, True), result.output
    assert len(await read_holders(cluster, name)) == 1
