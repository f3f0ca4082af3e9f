"""Tests of the HTTP API on a real cluster, for the cases that the walkthrough does not cover."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from lock_support.cluster import LockCluster, make_cluster
from testkit.cluster import Reply, until

pytestmark = pytest.mark.cluster


class LockApi:
    """A concise interface for sending requests to one node, normally the leader."""

    def __init__(self, cluster: LockCluster, leader: int) -> None:
        self.cluster = cluster
        self.leader = leader

    async def post(self, path: str, **body: Any) -> Reply:
        return await self.cluster.request(self.leader, path, body)

    async def get(self, path: str) -> Any:
        reply = await self.cluster.request(self.leader, path)
        assert reply.status == 200, reply
        return reply.json

    async def acquire(self, client: str, *locks: str, **options: Any) -> Reply:
        """Acquire locks: `a` is exclusive, `a:s` shared, and `a:2/3` two of three permits."""
        requests = [self._parse_lock(lock) for lock in locks]
        body = requests[0] if len(requests) == 1 else {"locks": requests}
        return await self.post("/acquire", client_id=client, **body, **options)

    @staticmethod
    def _parse_lock(text: str) -> dict[str, Any]:
        name, _, kind = text.partition(":")
        if kind == "s":
            return {"lock_name": name, "lock_type": "shared"}
        if not kind:
            return {"lock_name": name}
        permits, _, limit = kind.partition("/")
        semaphore = {"permits": int(permits), "limit": int(limit)}
        return {"lock_name": name, "lock_type": "semaphore", **semaphore}

    async def acquire_token(self, client: str, *locks: str, **options: Any) -> int:
        """Acquire locks, assert that they are granted, and return the fencing token."""
        reply = await self.acquire(client, *locks, **options)
        assert reply.status == 200, reply
        return int(reply.json["fencing_token"])

    async def expect_error(self, status: int, error: str, reply: Reply) -> Any:
        """Assert that `reply` is the given error, and return its body."""
        assert (reply.status, reply.json["error"]) == (status, error), reply
        return reply.json

    async def start_waiting(self, client: str, *locks: str, **options: Any) -> asyncio.Task[Reply]:
        """Start an acquire, and return its task once it is queued for all its locks."""
        task = asyncio.create_task(self.acquire(client, *locks, **options))
        await until(lambda: self._is_queued(client, locks))
        return task

    async def _is_queued(self, client: str, locks: tuple[str, ...]) -> bool:
        names = [lock.partition(":")[0] for lock in locks]
        lock_views = [await self.get(f"/locks/{name}") for name in names]
        return all(
            client in [waiter["client_id"] for waiter in lock_view["waiters"]]
            for lock_view in lock_views
        )

    async def release_all(self, *clients: str) -> None:
        for client in clients:
            assert (await self.post("/release_all", client_id=client)).status == 200


@asynccontextmanager
async def running_cluster(tmp_path: Any, *options: str) -> AsyncIterator[LockApi]:
    async with make_cluster(tmp_path, extra_flags=options) as cluster:
        yield LockApi(cluster, await cluster.leader())


async def test_lock_api(tmp_path) -> None:
    async with running_cluster(tmp_path) as api:
        await _check_deadlocks(api)
        await _check_conversions(api)
        await _check_retries(api)
        await _check_fencing(api)
        await _check_keepalive(api)
        await _check_followers(api)
        await _check_invalid_requests(api)
        await _check_admin_operations(api)


async def _check_deadlocks(api: LockApi) -> None:
    # A deadlock through a semaphore that has one free permit when two are requested.
    await api.acquire_token("ann", "s:2/3")
    await api.acquire_token("bob", "x")
    ann_acquire = await api.start_waiting("ann", "x")
    error = await api.expect_error(409, "Deadlock detected", await api.acquire("bob", "s:2/3"))
    assert (error["status"], error["cycle"]) == ("deadlock", ["bob", "ann"])
    # A request for one permit fits, so there is no deadlock.
    await api.acquire_token("bob", "s:1/3")
    await api.release_all("bob")
    assert (await ann_acquire).status == 200
    await api.release_all("ann", "bob")
    # A deadlock through multi-lock requests and a third client.
    await api.acquire_token("ann", "a")
    await api.acquire_token("bob", "b")
    await api.acquire_token("cyd", "c")
    ann_multi_acquire = await api.start_waiting("ann", "b", "d")
    bob_acquire = await api.start_waiting("bob", "c")
    error = await api.expect_error(409, "Deadlock detected", await api.acquire("cyd", "a", "d"))
    assert error["cycle"] in (["cyd", "ann", "bob"], ["cyd", "bob", "ann"])
    edges = (await api.get("/wait-graph"))["edges"]
    assert {"waiter": "ann", "blocker": "bob", "lock_name": "b"} in edges
    assert {"waiter": "bob", "blocker": "cyd", "lock_name": "c"} in edges
    await api.release_all("cyd")
    assert (await bob_acquire).status == 200
    await api.release_all("bob")
    granted = (await ann_multi_acquire).json
    assert [lock["lock_name"] for lock in granted["locks"]] == ["b", "d"]
    assert (await api.get("/wait-graph")) == {"edges": []}
    await api.release_all("ann", "bob")


async def _check_conversions(api: LockApi) -> None:
    shared_token = await api.acquire_token("ann", "a:s")
    assert await api.acquire_token("ann", "a:s") == shared_token
    assert await api.acquire_token("bob", "a:s") > shared_token
    eve_acquire = await api.start_waiting("eve", "a")
    upgrade = await api.start_waiting("ann", "a")  # An upgrade is queued ahead of eve.
    positions = [waiter["client_id"] for waiter in (await api.get("/locks/a"))["waiters"]]
    assert positions == ["ann", "eve"]
    bob_upgrade = await api.acquire("bob", "a")
    assert (await api.expect_error(409, "Deadlock detected", bob_upgrade))["cycle"] == [
        "bob",
        "ann",
    ]
    await api.release_all("bob")
    upgraded = (await upgrade).json
    assert upgraded["lock_type"] == "exclusive"
    assert upgraded["fencing_token"] > shared_token
    assert not eve_acquire.done()
    downgraded = (await api.acquire("ann", "a:s")).json
    assert (downgraded["lock_type"], downgraded["fencing_token"]) == (
        "shared",
        upgraded["fencing_token"],
    )
    # Even after a downgrade, a new shared request does not overtake eve.
    assert (await api.acquire("bob", "a:s", wait_ms=0)).json["status"] == "held"
    await api.release_all("ann")
    assert (await eve_acquire).status == 200
    mismatch = await api.acquire("bob", "a:1/2")
    await api.expect_error(409, "Lock is in use as another kind", mismatch)
    await api.release_all("eve")


async def _check_retries(api: LockApi) -> None:
    original_reply = await api.acquire("ann", "r", request_id="1")
    assert (await api.acquire("ann", "r", request_id="1")).json == original_reply.json
    await api.expect_error(
        422, "Request id reused with another body", await api.acquire("ann", "q", request_id="1")
    )
    reused_id_reply = await api.post("/release", lock_name="r", client_id="ann", request_id="1")
    await api.expect_error(422, "Request id reused with another body", reused_id_reply)
    # Request IDs are scoped to a client.
    failed = await api.acquire("bob", "r", request_id="1", wait_ms=0)
    assert failed.json["status"] == "held"
    release = {"lock_name": "r", "client_id": "ann", "request_id": "2"}
    released = await api.post("/release", **release)
    assert released.json == {"status": "released", "lock_name": "r", "client_id": "ann"}
    retry = await api.acquire("bob", "r", request_id="1", wait_ms=0)
    assert retry.json["status"] == "held", "the retry of a failed acquire must fail too"
    await api.acquire_token("bob", "r")
    assert (await api.post("/release", **release)).json == released.json
    assert [holder["client_id"] for holder in (await api.get("/locks/r"))["holders"]] == ["bob"]
    lost = await api.expect_error(409, "Lease lost", await api.acquire("ann", "r", request_id="1"))
    assert (lost["status"], lost["lost"]) == ("lost", ["r"])
    # Two identical requests from one client share a queue entry, and both get the grant.
    tasks = [await api.start_waiting("ann", "r", request_id=f"w{i}") for i in range(2)]
    assert len((await api.get("/locks/r"))["waiters"]) == 1
    await api.expect_error(
        409, "Already waiting for lock in another way", await api.acquire("ann", "r:s")
    )
    await api.release_all("bob")
    tokens = [(await task).json["fencing_token"] for task in tasks]
    assert tokens[0] == tokens[1]
    await api.release_all("ann")


async def _check_fencing(api: LockApi) -> None:
    old_token = await api.acquire_token("ann", "f")
    await api.post("/release", lock_name="f", client_id="ann")
    new_token = await api.acquire_token("ann", "f")
    stale_release = await api.post(
        "/release", lock_name="f", client_id="ann", fencing_token=old_token
    )
    await api.expect_error(409, "Lock not held", stale_release)
    for token, valid in ((old_token, False), (new_token, True), (new_token + 1_000, False)):
        path = f"/validate?lock_name=f&fencing_token={token}"
        assert (await api.get(path)) == {"valid": valid}
    current_release = await api.post(
        "/release", lock_name="f", client_id="ann", fencing_token=new_token
    )
    assert current_release.status == 200


async def _check_keepalive(api: LockApi) -> None:
    assert (await api.post("/keepalive", client_id="nobody")).json == {
        "status": "renewed",
        "locks": 0,
    }
    await api.acquire_token("ann", "k1", ttl_ms=60_000)
    await api.acquire_token("ann", "k2")
    renewal = await api.post("/keepalive", client_id="ann", ttl_ms=120_000)
    assert renewal.json == {
        "status": "renewed",
        "locks": 1,
    }  # k2 has no lease and does not get one.
    (lease,) = (await api.get("/locks/k1"))["holders"]
    assert 100_000 < lease["expires_in_ms"] <= 120_000
    (unleased_hold,) = (await api.get("/locks/k2"))["holders"]
    assert unleased_hold["expires_in_ms"] is None
    released = await api.post(
        "/admin/force_release", lock_name="k1", reason="test", client_id="ann"
    )
    assert released.json == {"status": "released", "count": 1}
    lost = await api.expect_error(409, "Lease lost", await api.post("/keepalive", client_id="ann"))
    assert lost["lost"] == ["k1"]
    k3_token = await api.acquire_token("ann", "k3")  # An acquire clears the record of lost locks.
    assert (await api.post("/keepalive", client_id="ann")).status == 200
    tokens = {"k1": 1, "k3": k3_token}  # A keepalive that lists tokens still reports the loss.
    reply = await api.post("/keepalive", client_id="ann", fencing_tokens=tokens)
    lost = await api.expect_error(409, "Lease lost", reply)
    assert lost["lost"] == ["k1"]
    assert (await api.post("/release_all", client_id="ann")).json == {
        "status": "released",
        "count": 2,
    }


async def _check_followers(api: LockApi) -> None:
    follower = LockApi(api.cluster, (api.leader + 1) % 3)
    leader = api.cluster.url(api.leader)
    for path in ("/locks", "/locks/a", "/wait-graph", "/validate?lock_name=a&fencing_token=1"):
        reply = await api.cluster.request(follower.leader, path)
        assert reply.status == 307, path
        assert reply.headers["location"] == leader + path
        assert reply.json["leader"] == leader
    for path in ("/locks", "/locks/a", "/wait-graph"):
        await follower.get(path + "?consistency=stale")
    for path, body in (
        ("/release", {"lock_name": "a", "client_id": "c"}),
        ("/release_all", {"client_id": "c"}),
        ("/keepalive", {"client_id": "c"}),
        ("/admin/force_release", {"lock_name": "a", "reason": "test"}),
        ("/admin/transfer", {}),
        ("/admin/members", {"action": "remove", "id": "node9"}),
    ):
        reply = await follower.post(path, **body)
        assert (reply.status, reply.json["error"]) == (307, "Not the leader"), path
        assert reply.headers["location"] == leader + path


async def _check_invalid_requests(api: LockApi) -> None:
    valid_body = {"lock_name": "a", "client_id": "c"}
    members = {"action": "add", "id": "node9", "raft_addr": "127.0.0.1:1"}
    for path, body, field in (
        ("/release", {"lock_name": "a"}, "client_id"),
        ("/release", {**valid_body, "fencing_token": 0}, "fencing_token"),
        ("/release", {**valid_body, "fencing_token": "7"}, "fencing_token"),
        ("/release", {**valid_body, "token": 7}, "token"),
        ("/release_all", {}, "client_id"),
        ("/release_all", {"client_id": 5}, "client_id"),
        ("/keepalive", {"client_id": "c", "ttl_ms": -1}, "ttl_ms"),
        ("/keepalive", {"client_id": "c", "ttl_ms": 1.5}, "ttl_ms"),
        ("/keepalive", {"client_id": "c", "fencing_tokens": {}}, "fencing_tokens"),
        ("/keepalive", {"client_id": "c", "fencing_tokens": {"a\0": 1}}, "fencing_tokens"),
        ("/acquire", {**valid_body, "wait_ms": True}, "wait_ms"),
        ("/acquire", {**valid_body, "lock_type": "Exclusive"}, "lock_type"),
        ("/acquire", {"client_id": "c", "locks": []}, "locks"),
        ("/acquire", {"client_id": "c", "locks": [{"lock_type": "shared"}]}, "locks[0].lock_name"),
        ("/acquire", {"client_id": "c"}, "lock_name"),
        ("/acquire", {**valid_body, "client_id": "a\0b"}, "client_id"),
        ("/admin/force_release", {"lock_name": "a"}, "reason"),
        ("/admin/transfer", {"target": 3}, "target"),
        ("/admin/members", {"action": "replace", "id": "node1"}, "action"),
        ("/admin/members", members, "http_addr"),
    ):
        reply = await api.post(path, **body)
        assert (reply.status, reply.json.get("field")) == (400, field), (path, body, reply.text)
    for path, field in (
        ("/locks?most=0", "most"),
        ("/locks?consistency=linearizable&most=x", "most"),
        ("/wait-graph?consistency=", "consistency"),
        ("/validate?lock_name=a&fencing_token=x", "fencing_token"),
        ("/validate?fencing_token=1", "lock_name"),
        ("/locks/a?limit=3", "limit"),
    ):
        reply = await api.cluster.request(api.leader, path)
        assert (reply.status, reply.json.get("field")) == (400, field), (path, reply.text)


async def _check_admin_operations(api: LockApi) -> None:
    for client in ("ann", "bob"):
        await api.acquire_token(client, "o:s")
    waiting = await api.start_waiting("cyd", "o")
    all_released = await api.post("/admin/force_release", lock_name="o", reason="both are gone")
    assert all_released.json == {"status": "released", "count": 2}
    assert (await waiting).status == 200
    no_match = await api.post("/admin/force_release", lock_name="o", reason="x", client_id="ann")
    assert no_match.json == {"status": "released", "count": 0}
    await api.expect_error(
        409, "Not a member", await api.post("/admin/members", action="remove", id="node9")
    )
    addresses = {"raft_addr": "127.0.0.1:1", "http_addr": "127.0.0.1:2"}
    await api.expect_error(
        409,
        "Already a member",
        await api.post("/admin/members", action="add", id="node1", **addresses),
    )
    for target in (f"node{api.leader + 1}", "node9"):
        reply = await api.post("/admin/transfer", target=target)
        await api.expect_error(409, "No such voter to hand leadership to", reply)


async def test_event_stream_and_lock_delay(tmp_path) -> None:
    async with running_cluster(tmp_path, "--lock_delay_ms=2000") as api:
        events: list[tuple[str, dict[str, Any]]] = []
        listener = asyncio.create_task(_collect_events(api.cluster.url(api.leader), events))
        try:
            await until(lambda: _stream_is_open(api, events))
            await api.acquire_token("ann", "e", ttl_ms=600_000)
            queued = await api.start_waiting("bob", "e")
            await api.post("/keepalive", client_id="ann", ttl_ms=1)  # Let the lease expire now.
            await until(lambda: any(kind == "expired" for kind, _ in events))
            # The lock delay keeps an expired lock unavailable for a while, so neither the waiter
            # nor a new request gets it.
            delayed_reply = await api.acquire("cyd", "e", wait_ms=0)
            assert (delayed_reply.json["status"], delayed_reply.json["holders"]) == ("held", [])
            assert (await queued).status == 200
            await api.acquire_token("ann", "g")
            blocked = await api.start_waiting("bob", "g")
            await api.expect_error(409, "Deadlock detected", await api.acquire("ann", "e"))
            await api.post("/release", lock_name="g", client_id="ann")
            assert (await blocked).status == 200
            await until(lambda: [kind for kind, _ in events[-2:]] == ["released", "granted"])
        finally:
            listener.cancel()
        kinds = [kind for kind, data in events if kind != "granted" or data["lock_name"] in "eg"]
        assert kinds[1:] == [
            "granted",
            "waiting",
            "expired",
            "granted",
            "granted",
            "waiting",
            "deadlock",
            "released",
            "granted",
        ]
        expired = next(fields for kind, fields in events if kind == "expired")
        assert (expired["client_id"], expired["reason"]) == ("ann", "lease")
        deadlock = next(fields for kind, fields in events if kind == "deadlock")
        assert deadlock["cycle"] == ["ann", "bob"]


async def _stream_is_open(api: LockApi, events: list[Any]) -> bool:
    """Trigger an event, and return whether the stream has delivered any yet."""
    await api.release_all("nobody")
    return bool(events)


async def _collect_events(url: str, events: list[tuple[str, dict[str, Any]]]) -> None:
    """Append each server-sent event to `events` as `(kind, fields)`.

    `_stream_is_open` may trigger several `released_many` events, so that kind is kept only as the
    first event.
    """
    host, _, port = url.removeprefix("http://").partition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        writer.write(f"GET /events HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n".encode())
        kind = ""
        while line := (await reader.readline()).decode():
            if line.startswith("event: "):
                kind = line.removeprefix("event: ").strip()
            elif line.startswith("data: ") and (kind != "released_many" or not events):
                events.append((kind, json.loads(line.removeprefix("data: "))))
    finally:
        writer.close()
