"""The kinds of state that each release can store, and checks that none of it is lost.

Each class has three steps, which the upgrade tests call in this order:

1. `write` runs while all nodes of the release are up.
2. `write_more` runs while the last node may be down, so it sends its requests to the first node.
3. `check` runs once on the current code. It also verifies that the cluster accepts writes.

A write that `send` may repeat is idempotent, so that a failover cannot change the expected state.
"""

from functools import partial
from typing import Any

from scripts.tests.released_data import wait_for_replica
from scripts.tests.releases import send, versions_since
from testkit.cluster import Cluster, until

HOUR_MS = 3_600_000
VALUES = [
    "Balikpapan",
    "订单",
    {"nested": [1, 2.5, None]},
    2**63 - 1,
]  # 0.1.0 is limited to 64 bits.


class LockState:
    """Exclusive and shared holds, a semaphore, a lease, a value and the next fencing token."""

    def __init__(self, version: str) -> None:
        self.has_values = version in versions_since("0.3.0")
        self.tokens: dict[tuple[str, str], int] = {}  # By lock name and client ID, for each hold.
        self.last_token = 0

    async def acquire(self, cluster: Cluster, name: str, client: str, **options: object) -> None:
        request = {"lock_name": name, "client_id": client, **options}
        token = (await send(cluster, 0, "/acquire", request))["fencing_token"]
        assert token > self.last_token
        self.tokens[name, client] = self.last_token = token

    async def release(self, cluster: Cluster, name: str, client: str) -> None:
        request = {"lock_name": name, "client_id": client, "request_id": f"release {name}"}
        await send(cluster, 0, "/release", request)
        del self.tokens[name, client]

    async def write(self, cluster: Cluster) -> None:
        await self.acquire(cluster, "exclusive", "a")
        await self.acquire(cluster, "released later", "a")
        await self.acquire(cluster, "lease", "a", ttl_ms=HOUR_MS)
        for client in "ab":
            await self.acquire(cluster, "shared", client, lock_type="shared")
            await self.acquire(cluster, "pool", client, lock_type="semaphore", permits=2, limit=5)
        if self.has_values:
            await self.acquire(cluster, "leader", "a", value="10.0.0.5:80")

    async def write_more(self, cluster: Cluster) -> None:
        await self.release(cluster, "released later", "a")
        await self.acquire(cluster, "late", "b")
        # No hold keeps the highest token, so only the stored counter can.
        await self.acquire(cluster, "released", "b")
        await self.release(cluster, "released", "b")

    async def check(self, cluster: Cluster) -> None:
        async def read_holds(index: int, consistency: str) -> dict[tuple[str, str], Any]:
            locks = (await send(cluster, index, f"/locks?consistency={consistency}"))["locks"]
            return {
                (lock["lock_name"], holder["client_id"]): holder
                for lock in locks
                for holder in lock["holders"]
            }

        async def has_all_holds(index: int) -> bool:
            holds = await read_holds(index, "stale")
            return {key: hold["fencing_token"] for key, hold in holds.items()} == self.tokens

        holds = await read_holds(0, "linearizable")
        assert {key: hold["fencing_token"] for key, hold in holds.items()} == self.tokens
        assert 0 < holds["lease", "a"]["expires_in_ms"] <= HOUR_MS
        assert holds["exclusive", "a"]["expires_in_ms"] is None
        if self.has_values:
            assert holds["leader", "a"]["value"] == "10.0.0.5:80"
        permits = {"lock_name": "pool", "lock_type": "semaphore", "permits": 2, "limit": 5}
        for request in ({"lock_name": "exclusive"}, {"lock_name": "shared"}, permits):
            request |= {"client_id": "c", "wait_ms": 0}
            assert (await send(cluster, 0, "/acquire", request, status=409))["status"] == "held"
        await self.acquire(cluster, "shared", "c", lock_type="shared")
        for index in range(cluster.size):
            await until(partial(has_all_holds, index), f"the holds on node {index}")


async def receive(cluster: Cluster, queue: str, options: str = "") -> Any:
    """Wait for the next message of a queue, and return it."""
    path = f"/consume?queue={queue}&wait_ms=1000{options}"
    return await until(partial(send, cluster, 0, path), f"a message in {queue}")


async def settle(cluster: Cluster, path: str, message: Any, **fields: object) -> None:
    """Ack or nack a delivery with its receipt."""
    lease = {"message_id": message["id"], "receipt": message["receipt"]}
    await send(cluster, 0, path, lease | fields)


class QueueState:
    """Ready, delayed, leased, acknowledged and dead messages, queue settings and a topic."""

    LATE_QUEUES = tuple(f"late{number}" for number in range(12))  # Each node owns some of them.

    def __init__(self, version: str) -> None:
        self.has_topics = version in versions_since("0.3.0")
        self.unacknowledged_id = ""

    async def produce(self, cluster: Cluster, queue: str, body: object, **options: object) -> None:
        request = {"queue": queue, "body": body, "dedupe_id": ascii(body), **options}
        await send(cluster, 0, "/produce", request)

    async def publish(self, cluster: Cluster, body: str) -> None:
        for kind in ("refund", "order"):
            message = {"body": body, "headers": {"kind": kind}, "dedupe_id": f"{kind} {body}"}
            await send(cluster, 0, "/publish", {"topic": "events", **message})

    async def write(self, cluster: Cluster) -> None:
        for body in ("acknowledged", "acknowledged later", *VALUES):
            await self.produce(cluster, "jobs", body, headers={"a": "b"}, ttl_ms=HOUR_MS)
        await settle(cluster, "/ack", await receive(cluster, "jobs"))
        self.unacknowledged_id = (await receive(cluster, "jobs"))["id"]
        await self.produce(cluster, "jobs", "expired", ttl_ms=1)
        await self.produce(cluster, "jobs", "delayed", delay_ms=HOUR_MS)

        await send(cluster, 0, "/queues/failing", {"max_deliveries": 1}, method="PUT")
        await self.produce(cluster, "failing", "dead")
        await settle(cluster, "/nack", await receive(cluster, "failing"))
        await until(partial(self.has_dead_letter, cluster), "the dead letter")
        if self.has_topics:
            subscription = {"filter": {"kind": "refund"}}
            await send(cluster, 0, "/topics/events/subscriptions/q", subscription, method="PUT")
            await self.publish(cluster, "old")

    async def has_dead_letter(self, cluster: Cluster) -> bool:
        queues = (await send(cluster, 0, "/queues"))["queues"]
        return any(queue["queue"] == "failing.dead" and queue["ready"] for queue in queues)

    async def write_more(self, cluster: Cluster) -> None:
        # A message without a group needs no receipt, and its lease may have ended by now.
        await send(cluster, 0, "/ack", {"message_id": self.unacknowledged_id})
        await self.produce(cluster, "jobs", "urgent", priority=9, headers={"a": "b"})
        for queue in self.LATE_QUEUES:
            await self.produce(cluster, queue, queue)
        await self.produce(cluster, "leases", "leased")
        await receive(cluster, "leases", "&visibility_ms=2000")

    async def check(self, cluster: Cluster) -> None:
        async def has_preferred_owners() -> bool:
            partitions = (await send(cluster, 0, "/ring"))["partitions"]
            return all(partition["owner"] == partition["replicas"][0] for partition in partitions)

        # A node that has lagged then serves its own queues, which shows that it has caught up.
        await until(has_preferred_owners, "each partition to return to its preferred owner")
        for queue in self.LATE_QUEUES:
            assert (await receive(cluster, queue))["body"] == queue
        messages = (await receive(cluster, "jobs", "&max=100"))["messages"]
        assert [(message["body"], message["headers"]) for message in messages] == [
            (body, {"a": "b"}) for body in ("urgent", *VALUES)
        ]
        assert (await send(cluster, 0, "/queues/jobs"))["delayed"] == 1
        assert (await receive(cluster, "leases"))["body"] == "leased"
        assert (await send(cluster, 0, "/queues/failing"))["settings"]["max_deliveries"] == 1
        dead_letter = await receive(cluster, "failing.dead")
        assert (dead_letter["body"], dead_letter["source"]) == ("dead", "failing")
        await settle(cluster, "/ack", dead_letter)
        await self.produce(cluster, "jobs", "new")
        assert (await receive(cluster, "jobs"))["body"] == "new"
        if self.has_topics:
            await self.publish(cluster, "new")
            for body in ("old", "new"):
                copy = await receive(cluster, "q")
                assert (copy["body"], copy["headers"]) == (body, {"kind": "refund"})


class CacheState:
    """Values with their versions, TTLs, a deleted key, and a counter with an idempotency key."""

    KEYS = tuple(f"key{number}" for number in range(12))  # Each node is the home of some of them.

    def __init__(self, version: str) -> None:
        self.entries: dict[str, tuple[object, int]] = {}  # The value and version of each key.

    async def set(self, cluster: Cluster, key: str, value: object, **options: object) -> None:
        response = await send(cluster, 0, "/write", {"key": key, "value": value, **options})
        self.entries[key] = value, response["version"]

    async def increment(self, cluster: Cluster, idempotency_key: str) -> int:
        headers = {"Idempotency-Key": idempotency_key}
        return (await send(cluster, 0, "/incr", {"key": "counter"}, headers=headers))["value"]

    async def write(self, cluster: Cluster) -> None:
        for key in self.KEYS:
            await self.set(cluster, key, "overwritten")
        await self.set(cluster, "with-ttl", 1, ttl_ms=HOUR_MS)
        await send(cluster, 1, "/write", {"key": "expired", "value": 1, "ttl_ms": 1})
        await send(cluster, 1, "/write", {"key": "deleted", "value": 1})
        assert await self.increment(cluster, "first") == 1

    async def write_more(self, cluster: Cluster) -> None:
        for number, key in enumerate(self.KEYS):
            await self.set(cluster, key, VALUES[number % len(VALUES)])
        await send(cluster, 0, "/delete", {"key": "deleted"})

    async def check(self, cluster: Cluster) -> None:
        for index in range(cluster.size):
            for key, entry in self.entries.items():
                response = await send(cluster, index, f"/read?key={key}")
                assert (response["value"], response["version"]) == entry
            for key in ("expired", "deleted"):
                await send(cluster, index, f"/read?key={key}", status=404)
        assert 0 < (await send(cluster, 0, "/read?key=with-ttl"))["ttl_ms"] <= HOUR_MS
        assert await self.increment(cluster, "second") == 2
        assert await self.increment(cluster, "first") == 1
        for key in self.KEYS:
            _, version = self.entries[key]
            await self.set(cluster, key, "new")
            assert self.entries[key][1] > version


class StoreState:
    """Versions, deleted and destroyed secrets, TTLs, a policy, and valid and revoked tokens."""

    RULES = ({"pattern": "app/*", "verbs": ["read"]},)

    def __init__(self, version: str) -> None:
        self.tokens: dict[str, Any] = {}  # The response that created each token, by name.

    async def change(self, cluster: Cluster, path: str, **request: object) -> None:
        headers = {"Idempotency-Key": (path + ascii(request)).replace(" ", "")}
        await send(cluster, 0, path, request, headers=headers)

    async def write(self, cluster: Cluster) -> None:
        await wait_for_replica(cluster)
        for value in VALUES[:-1]:
            await self.change(cluster, "/set", key="app/secret", value=value)
        for key in ("deleted", "destroyed", "private"):
            await self.change(cluster, "/set", key=key, value=key)
        await self.change(cluster, "/set", key="expired", value=1, ttl_ms=1)
        await self.change(cluster, "/set", key="with-ttl", value=1, ttl_ms=HOUR_MS)
        await send(cluster, 0, "/policies/reader", {"rules": self.RULES}, method="PUT")
        for name in ("valid", "revoked"):
            request = {"roles": ["reader"], "name": name, "ttl_ms": HOUR_MS}
            self.tokens[name] = await send(cluster, 0, "/tokens", request)

    async def write_more(self, cluster: Cluster) -> None:
        await self.change(cluster, "/set", key="app/secret", value=VALUES[-1])
        await self.change(cluster, "/delete", key="deleted")
        await self.change(cluster, "/destroy", key="destroyed", version=1)
        accessor = self.tokens["revoked"]["accessor"]
        await send(cluster, 0, "/tokens", {"accessor": accessor}, method="DELETE")

    async def check(self, cluster: Cluster) -> None:
        valid, revoked = (
            {"Authorization": f"Bearer {self.tokens[name]['token']}"}
            for name in ("valid", "revoked")
        )
        await wait_for_replica(cluster)
        for index in range(cluster.size):
            for version, value in enumerate(VALUES, 1):
                path = f"/get?key=app/secret&version={version}"
                assert (await send(cluster, index, path, headers=valid))["value"] == value
            await send(cluster, index, "/get?key=private", headers=valid, status=403)
            await send(cluster, index, "/get?key=app/secret", headers=revoked, status=401)
            for key in ("deleted", "destroyed", "expired"):
                await send(cluster, index, f"/get?key={key}", status=404)
            assert (await send(cluster, index, "/get?key=with-ttl"))["value"] == 1
            (entry,) = (await send(cluster, index, "/history?key=with-ttl"))["versions"]
            assert entry["expires_ms"] - entry["created_ms"] == HOUR_MS
        await self.change(cluster, "/undelete", key="deleted")
        assert (await send(cluster, 0, "/get?key=deleted"))["value"] == "deleted"
        await self.change(cluster, "/set", key="app/secret", value=1, expected_version=len(VALUES))


STATES = {"lock": LockState, "queue": QueueState, "cache": CacheState, "secure": StoreState}
