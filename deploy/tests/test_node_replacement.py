"""A client that was given one URL keeps working while every node is replaced."""

import asyncio
import sys
from contextlib import aclosing, closing
from functools import partial
from pathlib import Path

import pytest

from lock_manager import LockClient
from lock_manager import blocking as blocking_locks
from mesi_cache import CacheClient
from message_queue import QueueClient
from queue_support.ring_cluster import (
    INITIAL_NODES,
    bootstrapped,
    configure_to_join,
    wait_for_members,
)
from secure_store import SecureClient, Trust
from testkit.cluster import Cluster, NodeView, Reply, waiting

pytestmark = [pytest.mark.full, pytest.mark.cluster, pytest.mark.timeout(300)]

ROOT = Path(__file__).parents[2]
NODES = 3  # Each node replaces the previous one, so the last never ran beside the first.
ADMIN_TOKEN = "token-admin-123"


until = partial(waiting.until, timeout_s=60)


def create_cluster(main, flags, root, **options):
    def command(view: NodeView) -> list[str]:
        return [sys.executable, str(ROOT / main), f"--id=node{view.index}", *flags(view)]

    cluster = Cluster(command, NODES, root=root, cwd=root, env={"CLUSTER_SECRET": ""}, **options)
    cluster.prepare()
    cluster.start(0)
    return closing(cluster)


async def get(cluster, index, path):
    async with cluster.client(index) as client:
        reply = await client.get(path)
    return reply.json if isinstance(reply, Reply) and reply.status == 200 else {}


async def post_until_accepted(cluster, index, path, body):
    async def is_accepted():
        async with cluster.client(index) as client:
            reply = await client.post(path, body, timeout_s=30)
        return isinstance(reply, Reply) and reply.status in (200, 202)

    await until(is_accepted)


def knows(nodes, url):
    return any(node.url == url for node in nodes)


def lock_flags(view):
    count = view.index + 1
    return [
        f"--raft_addr={view.bind('raft')}",
        f"--http_addr={view.bind('http')}",
        f"--peers={','.join(view.real_addresses('raft')[:count])}",
        f"--peer_http_addrs={','.join(view.real_addresses('http')[:count])}",
        f"--data_dir={view.data_dir}",
        *(["--join"] if view.index else []),
    ]


async def replace_lock_node(cluster, old, clients):
    new, view = old + 1, cluster.views[old + 1]
    addresses = {"raft_addr": view.bind("raft"), "http_addr": view.bind("http")}
    addition = {"action": "add", "id": f"node{new}", **addresses}
    await post_until_accepted(cluster, old, "/admin/members", addition)
    cluster.start(new)

    async def is_complete():
        peers = (await get(cluster, old, "/status")).get("peers", ())
        is_known = all(knows(client._settings.nodes, cluster.url(new)) for client in clients)
        return is_known and [peer["voter"] for peer in peers] == [True, True]

    await until(is_complete)
    removal = {"action": "remove", "id": f"node{old}"}
    await post_until_accepted(cluster, old, "/admin/members", removal)
    await cluster.nodes[old].terminate()


@pytest.mark.usefixtures("long_timeouts")
async def test_lock_holder_candidate_and_observer(tmp_path):
    main = "distributed-lock-py/src/main.py"
    with create_cluster(main, lock_flags, tmp_path, channels=("http", "raft")) as cluster:
        await cluster.ready(0)
        url = cluster.url(0)
        async with LockClient(url) as candidate, LockClient(url) as observer:
            with closing(blocking_locks.LockClient(url)) as holder:
                lock = holder.campaign("election", "first", ttl=20)
                lock.acquire()
                leaders = observer.observe("election")
                assert (await anext(leaders)).value == "first"
                change = asyncio.ensure_future(anext(leaders))
                campaign = asyncio.create_task(candidate.campaign("election", "second").acquire())
                for old in range(NODES - 1):
                    await replace_lock_node(cluster, old, (holder, candidate, observer))
                # The blocking client's own thread has not sent a request since the first node.
                assert holder.leader("election").value == "first"
                assert not change.done()
                await until(lambda: not knows(observer._settings.nodes, cluster.url(1)))
                lock.release()
            await campaign
            # This is the candidate's first read, which uses other connections than its locks.
            assert (await candidate.leader("election")).value == "second"
            assert (await change or await anext(leaders)).value == "second"
            change = asyncio.ensure_future(anext(leaders, "ended"))
            await observer.close()
            assert await change == "ended"


async def test_queue_producer_and_consumer(tmp_path):
    async with (
        bootstrapped(tmp_path, 2 * INITIAL_NODES) as cluster,
        QueueClient(cluster.url(0), timeout=60) as producer,
        QueueClient(cluster.url(0), timeout=60) as consumer,
        aclosing(consumer.consume("jobs")) as messages,
    ):
        for step in range(INITIAL_NODES + 1):
            if step:
                old, new = step - 1, step - 1 + INITIAL_NODES
                configure_to_join(cluster, new, [step])
                cluster.start(new)
                await wait_for_members(cluster, step, 0, set(range(old, new + 1)))
                leave = {"addr": cluster.views[old].bind()}
                await post_until_accepted(cluster, step, "/admin/leave", leave)
                await wait_for_members(cluster, step, 0, set(range(step, new + 1)))
                await cluster.nodes[old].terminate()
            await producer.subscribe("news", "jobs")  # This request uses HTTP.
            await producer.produce("jobs", step)
            async with await anext(messages) as message:
                assert message.body == step


async def test_cache_client(tmp_path):
    def flags(view):
        join = [f"--join=http://{view.real(view.index - 1)}"] if view.index else []
        return [f"--addr={view.bind()}", f"--data_dir={view.data_dir}", *join]

    async def has_members(index, count):
        assert await cache.get("city") == "Balikpapan"
        body = await get(cluster, index, "/members")
        is_known = knows(cache._cluster.group.nodes, cluster.url(index))
        return is_known and body and body["change"] is None and len(body["members"]) == count

    with create_cluster("cache-py/main.py", flags, tmp_path) as cluster:
        await cluster.ready(0)
        async with CacheClient(cluster.url(0), timeout=60) as cache:
            await cache.set("city", "Balikpapan")
            for index in range(1, NODES):
                cluster.start(index)
                await until(lambda index=index: has_members(index, 2))
                leave = {"addr": cluster.views[index - 1].bind()}
                await post_until_accepted(cluster, index, "/admin/leave", leave)
                await until(lambda index=index: has_members(index, 1))
                await cluster.nodes[index - 1].terminate()
            assert await cache.get("city") == "Balikpapan"


async def test_store_client_and_watch(tmp_path):
    def flags(view):
        common = [f"--addr={view.bind()}", "--replication=available"]
        if view.index:
            return [*common, f"--primary=https://{view.real(view.index - 1)}"]
        return [*common, f"--replica=https://{view.real(1)}"]

    async def is_in_step(index):
        return (await get(cluster, index, "/replication")).get("in_step")

    async def wait_for_last_change():
        while (await anext(changes)).key != "last":
            pass

    options = {"scheme": "https", "headers": {"Authorization": f"Bearer {ADMIN_TOKEN}"}}
    with create_cluster("secure-app-py/main.py", flags, tmp_path, **options) as cluster:
        cluster.start(1)
        await cluster.ready(0)
        arguments = {"tls": Trust(cert=tmp_path / "server.crt"), "timeout": 60}
        async with (
            SecureClient(cluster.url(0), ADMIN_TOKEN, **arguments) as store,
            SecureClient(cluster.url(0), ADMIN_TOKEN, **arguments) as watcher,
            aclosing(watcher.watch("")) as changes,
        ):
            await store.set("first", True)
            watch = asyncio.create_task(wait_for_last_change())
            for new in range(1, NODES):
                if new > 1:  # The primary needs the new address of its replica.
                    node = cluster.nodes[new - 1]
                    await node.terminate()
                    node.argv = [*node.argv[:-1], f"--replica={cluster.url(new)}"]
                    cluster.start(new - 1)
                    cluster.start(new)
                await until(lambda new=new: is_in_step(new))
                await until(lambda new=new: knows(watcher._session._group.nodes, cluster.url(new)))
                await store.set("node", new - 1)
                await until(lambda new=new: is_in_step(new))
                cluster.kill(new - 1)
                await post_until_accepted(cluster, new, "/admin/promote", {"force": True})

            async def has_arrived():
                await store.set("last", True)
                return watch.done()

            await until(has_arrived)
            await watch
            assert store.primary == cluster.url(NODES - 1)
