"""Tests of clients whose packets are dropped in both directions (guarantees 1 and 9)."""

import asyncio
import json
from contextlib import AsyncExitStack, closing
from http.client import HTTPConnection

import pytest

from lock_manager import LockClient
from lock_manager.core.locks.table import GRACE_MS
from lock_manager.vendor.nodekit.formats.multiplexing import PREFACE, ClientFrame, encode_frame
from lock_support.cluster import make_cluster
from testkit.cluster import CLIENTS, namespaces_unavailable, until

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.skipif(namespaces_unavailable() is not None, reason=str(namespaces_unavailable())),
]

LONG_MS = 600_000


class Observer:
    """A client on the node's own machine, which the outage does not affect."""

    def __init__(self, cluster):
        self._address = cluster.views[0].bind()
        self._namespace = cluster.nodes[0].namespace

    async def call(self, path, **body):
        return await asyncio.to_thread(self._send, path, body)

    def _send(self, path, body):
        with self._namespace.entered(), closing(HTTPConnection(self._address, timeout=20)) as http:
            http.request("POST" if body else "GET", path, json.dumps(body) if body else None)
            response = http.getresponse()
            assert response.status == 200, response.read()
            return json.load(response)

    async def wait_for(self, name, role, count):
        async def has_count():
            return len((await self.call(f"/locks/{name}"))[role]) == count

        await until(has_count, f"{count} {role} of {name}", timeout_s=40, poll_s=0.1)


async def start_waiting(cluster, *names):
    """Request the locks on one multiplexed connection, and return its writer."""
    host, port = cluster.views[0].bind().split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(PREFACE)
    await reader.readexactly(len(PREFACE))
    head = f"POST /acquire HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\n\r\n"
    for number, name in enumerate(names):
        body = json.dumps({"lock_name": name, "client_id": "bob", "wait_ms": LONG_MS})
        writer.write(encode_frame(ClientFrame([(number, head.encode(), body.encode())], [])))
    return writer


async def test_holder_that_has_waited_keeps_its_lock_through_an_outage(tmp_path):
    leases_ms = {"leased": LONG_MS, "unleased": None}
    async with (
        make_cluster(tmp_path, size=1, namespaces=True) as cluster,
        AsyncExitStack() as stack,
    ):
        observer, handles = Observer(cluster), {}
        for name, ttl_ms in leases_ms.items():
            await observer.call("/acquire", lock_name=name, client_id="ann")
            client = await stack.enter_async_context(LockClient(cluster.url(0)))
            grant = asyncio.create_task(client.lock(name, ttl_ms=ttl_ms).acquire_handle())
            await observer.wait_for(name, "waiters", 1)
            await observer.call("/release", lock_name=name, client_id="ann")
            handles[name] = await grant
        await observer.call("/acquire", lock_name="witness", client_id="ann")
        stack.enter_context(closing(await start_waiting(cluster, "witness")))
        await observer.wait_for("witness", "waiters", 1)

        cluster.blackhole(CLIENTS, 0)
        stack.callback(cluster.heal)
        # The witness has the newest connection, so the holders' connections time out before it.
        await observer.wait_for("witness", "waiters", 0)
        await observer.call("/acquire", lock_name="timer", client_id="ann", ttl_ms=GRACE_MS + 1_000)
        await observer.wait_for("timer", "holders", 0)
        for name, held in handles.items():
            holders = (await observer.call(f"/locks/{name}"))["holders"]
            assert [holder["fencing_token"] for holder in holders] == [held.fencing_token]
            assert not held.lost


async def test_dead_waiter_is_removed_while_another_grant_is_in_flight_to_its_host(tmp_path):
    async with make_cluster(tmp_path, size=1, namespaces=True) as cluster:
        observer = Observer(cluster)
        for name in "ab":
            await observer.call("/acquire", lock_name=name, client_id="ann")
        with closing(await start_waiting(cluster, "a", "b")):
            await observer.wait_for("b", "waiters", 1)
            cluster.blackhole(CLIENTS, 0)
            await observer.call("/release", lock_name="a", client_id="ann")
            await observer.wait_for("b", "waiters", 0)
