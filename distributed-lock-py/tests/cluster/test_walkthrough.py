"""An end-to-end test of the README's walkthrough and the main endpoints on a healthy cluster."""

import asyncio

import pytest

from lock_support.cluster import LockCluster, make_cluster
from testkit.cluster import Reply, until

pytestmark = pytest.mark.cluster


@pytest.fixture
async def cluster(tmp_path):
    async with make_cluster(tmp_path) as cluster:
        yield cluster


async def test_walkthrough_and_main_endpoints(cluster: LockCluster) -> None:
    leader = await cluster.leader()
    await _check_walkthrough(cluster, leader)
    await _check_follower_redirects(cluster, leader)
    await _check_waiting_and_handoff(cluster, leader)
    await _check_disconnect_cancels_wait(cluster, leader)
    await _check_leases(cluster, leader)
    await _check_reads(cluster, leader)
    await _check_invalid_requests(cluster, leader)
    await _check_admin_operations(cluster, leader)


async def _check_walkthrough(cluster: LockCluster, leader: int) -> None:
    output = cluster.nodes[leader].output()
    assert "WON election" in output
    assert "starting heartbeats" in output
    body = {"lock_name": "kunci-raft", "lock_type": "exclusive", "client_id": "klien-A"}
    reply = await cluster.request(leader, "/acquire", body)
    assert reply.status == 200
    assert reply.json == {
        "status": "acquired",
        "lock_name": "kunci-raft",
        "lock_type": "exclusive",
        "client_id": "klien-A",
        "fencing_token": reply.json["fencing_token"],
        "expires_in_ms": None,
    }
    del body["lock_type"]
    reply = await cluster.request(leader, "/release", body)
    assert (reply.status, reply.json["status"]) == (200, "released")
    reply = await cluster.request(leader, "/release", body)
    assert (reply.status, reply.json["error"]) == (409, "Lock not held")


async def _check_follower_redirects(cluster: LockCluster, leader: int) -> None:
    follower = (leader + 1) % 3
    url, leader_id = cluster.url(leader), f"node{leader + 1}"
    body = {"lock_name": "a", "client_id": "c"}
    for reply, path in (
        (await cluster.request(follower, "/acquire", body), "/acquire"),
        (await cluster.request(follower, "/locks/a%2Fb?consistency=linearizable"), "/locks/a%2Fb"),
    ):
        assert reply.status == 307
        assert reply.headers["location"].startswith(url + path)
        assert reply.json == {"error": "Not the leader", "leader_id": leader_id, "leader": url}

    async def has_applied_the_release() -> bool:
        return (await cluster.request(follower, "/locks?consistency=stale")).json == {"locks": []}

    await until(has_applied_the_release)  # A follower's own state lags behind the leader's.
    status = (await cluster.request(follower, "/status")).json
    assert (status["state"], status["leader_id"], status["leader"]) == ("FOLLOWER", leader_id, url)


async def _check_waiting_and_handoff(cluster: LockCluster, leader: int) -> None:
    first_grant = await cluster.request(leader, "/acquire", {"lock_name": "w", "client_id": "c0"})
    waiting = []
    for i in range(1, 4):
        body = {"lock_name": "w", "client_id": f"c{i}"}
        waiting.append(asyncio.create_task(cluster.request(leader, "/acquire", body)))
        await until(lambda i=i: _has_waiters(cluster, leader, "w", i))
    lock_view = (await cluster.request(leader, "/locks/w")).json
    assert [waiter["client_id"] for waiter in lock_view["waiters"]] == ["c1", "c2", "c3"]
    assert [waiter["position"] for waiter in lock_view["waiters"]] == [1, 2, 3]
    edges = (await cluster.request(leader, "/wait-graph")).json["edges"]
    assert {"waiter": "c1", "blocker": "c0", "lock_name": "w"} in edges
    tokens = [first_grant.json["fencing_token"]]
    for i in range(3):
        assert not waiting[i].done()
        await cluster.request(leader, "/release", {"lock_name": "w", "client_id": f"c{i}"})
        tokens.append((await waiting[i]).json["fencing_token"])
    assert tokens == sorted(set(tokens))
    timed_out = await cluster.request(
        leader, "/acquire", {"lock_name": "w", "client_id": "c9", "wait_ms": 150}
    )
    assert (timed_out.status, timed_out.json["error"], timed_out.json["status"]) == (
        409,
        "Timed out waiting for lock",
        "timeout",
    )
    busy_reply = await cluster.request(
        leader, "/acquire", {"lock_name": "w", "client_id": "c9", "wait_ms": 0}
    )
    assert (busy_reply.status, busy_reply.json["error"], busy_reply.json["status"]) == (
        409,
        "Lock is held",
        "held",
    )
    assert busy_reply.json["holders"] == [
        {
            "client_id": "c3",
            "lock_type": "exclusive",
            "fencing_token": tokens[-1],
            "expires_in_ms": None,
        }
    ]
    await cluster.request(leader, "/acquire", {"lock_name": "v", "client_id": "c9"})
    blocked = asyncio.create_task(
        cluster.request(leader, "/acquire", {"lock_name": "v", "client_id": "c3"})
    )
    await until(lambda: _has_waiters(cluster, leader, "v", 1))
    deadlock = await cluster.request(leader, "/acquire", {"lock_name": "w", "client_id": "c9"})
    assert deadlock.status == 409
    assert deadlock.json == {
        "error": "Deadlock detected",
        "status": "deadlock",
        "cycle": ["c9", "c3"],
    }
    for client in ("c9", "c3"):
        await cluster.request(leader, "/release_all", {"client_id": client})
    assert (await blocked).status == 200
    await cluster.request(leader, "/release_all", {"client_id": "c3"})


async def _has_waiters(cluster: LockCluster, leader: int, lock: str, count: int) -> bool:
    return len((await cluster.request(leader, f"/locks/{lock}")).json["waiters"]) == count


async def _check_disconnect_cancels_wait(cluster: LockCluster, leader: int) -> None:
    await cluster.request(leader, "/acquire", {"lock_name": "x", "client_id": "ann"})
    async with cluster.client(leader) as connection:
        body = {"lock_name": "x", "client_id": "bob", "wait_ms": 60_000}
        waiting = asyncio.create_task(connection.post("/acquire", body, timeout_s=60))
        await until(lambda: _has_waiters(cluster, leader, "x", 1))
    await until(lambda: _has_waiters(cluster, leader, "x", 0))
    waiting.cancel()
    assert (await cluster.request(leader, "/release_all", {"client_id": "ann"})).json["count"] == 1


async def _check_leases(cluster: LockCluster, leader: int) -> None:
    body = {"lock_name": "l", "client_id": "ann", "ttl_ms": 600_000, "request_id": "r1"}
    token = (await cluster.request(leader, "/acquire", body)).json["fencing_token"]
    renewed = await cluster.request(leader, "/keepalive", {"client_id": "ann"})
    assert renewed.json == {"status": "renewed", "locks": 1}
    validate_path = f"/validate?lock_name=l&fencing_token={token}"
    assert (await cluster.request(leader, validate_path)).json == {"valid": True}
    # Shorten the lease, so that it expires while the next request waits.
    await cluster.request(leader, "/keepalive", {"client_id": "ann", "ttl_ms": 200})
    next_request = {"lock_name": "l", "client_id": "bob"}
    assert (await cluster.request(leader, "/acquire", next_request)).json["fencing_token"] > token
    assert (await cluster.request(leader, validate_path)).json == {"valid": False}
    lost = await cluster.request(leader, "/keepalive", {"client_id": "ann"})
    assert (lost.status, lost.json["error"], lost.json["lost"]) == (409, "Lease lost", ["l"])
    retry = await cluster.request(leader, "/acquire", body)
    assert (retry.status, retry.json["error"], retry.json["status"]) == (409, "Lease lost", "lost")
    body["lock_name"] = "m"
    assert (await cluster.request(leader, "/acquire", body)).status == 422


async def _check_reads(cluster: LockCluster, leader: int) -> None:
    multi_lock_body = {
        "client_id": "eve",
        "locks": [{"lock_name": "s1"}, {"lock_name": "s2", "lock_type": "shared"}],
    }
    grant = (await cluster.request(leader, "/acquire", multi_lock_body)).json
    assert [lock["lock_name"] for lock in grant["locks"]] == ["s1", "s2"]
    permits = {"lock_name": "p", "client_id": "eve", "lock_type": "semaphore", "permits": 2}
    reply = await cluster.request(leader, "/acquire", {**permits, "limit": 3})
    assert (reply.json["permits"], reply.json["limit"]) == (2, 3)
    assert (await cluster.request(leader, "/acquire", {**permits, "limit": 4})).status == 409
    names = {row["lock_name"] for row in (await cluster.request(leader, "/locks")).json["locks"]}
    assert {"s1", "s2", "p", "l"} <= names
    assert (await cluster.request(leader, "/locks/unknown")).json == {
        "lock_name": "unknown",
        "holders": [],
        "waiters": [],
    }


async def _check_invalid_requests(cluster: LockCluster, leader: int) -> None:
    valid_body = {"lock_name": "a", "client_id": "c"}
    for change, field in (
        ({"lock_type": "exclusve"}, "lock_type"),
        ({"lock_type": "semaphore"}, "limit"),
        ({"lock_type": "semaphore", "permits": 3, "limit": 2}, "permits"),
        ({"permits": 1}, "permits"),
        ({"wait_ms": -1}, "wait_ms"),
        ({"ttl_ms": 0}, "ttl_ms"),
        ({"lock_name": ""}, "lock_name"),
        ({"lock_name": "ü" * 200}, "lock_name"),
        ({"locks": [{"lock_name": "b"}]}, "locks"),
        ({"request_id": ""}, "request_id"),
        ({"unknown": 1}, "unknown"),
    ):
        reply = await cluster.request(leader, "/acquire", {**valid_body, **change})
        assert (reply.status, reply.json.get("field")) == (400, field), reply.text
    duplicate_lock_body = {"client_id": "c", "locks": [{"lock_name": "b"}, {"lock_name": "b"}]}
    assert (await cluster.request(leader, "/acquire", duplicate_lock_body)).json["field"] == "locks"
    assert (await cluster.request(leader, "/locks/a?consistency=no")).json["field"] == "consistency"
    assert (await cluster.request(leader, "/validate?lock_name=a")).json["field"] == "fencing_token"


async def _check_admin_operations(cluster: LockCluster, leader: int) -> None:
    released = await cluster.request(
        leader, "/admin/force_release", {"lock_name": "p", "reason": "holder is gone"}
    )
    assert released.json == {"status": "released", "count": 1}
    assert "holder is gone" in cluster.nodes[leader].output()
    target = (leader + 1) % 3
    transferred = await cluster.request(leader, "/admin/transfer", {"target": f"node{target + 1}"})
    assert transferred.json == {"status": "transferred", "leader_id": f"node{target + 1}"}
    assert await cluster.leader() == target
    exit_code = await cluster.nodes[target].terminate()
    assert exit_code == 0
    others = tuple(i for i in range(3) if i != target)
    assert await cluster.leader(others) in others
    reply = await cluster.request(await cluster.leader(others), "/locks/l")
    assert isinstance(reply, Reply)
    assert [holder["client_id"] for holder in reply.json["holders"]] == ["bob"]
