"""Clients for the chaos test.

Each client performs a random mix of operations, and waits for the outcome of one operation before
it starts the next. The clients also assert properties that a history checker cannot see.
"""

import asyncio
import random
import time
from contextlib import suppress
from typing import Any

from lock_manager.client import LeaseLost, LockClient, LockHeld, LockTimeout, Unavailable
from lock_manager.client.leases import lease_time
from lock_support.cluster import LockCluster, RecordingClient
from testkit.cluster import NoReply, Reply
from testkit.history import History

# These locks have no lease, so only acquire and release change them. That allows a full
# linearizability check.
UNLEASED_LOCKS = ("x0", "x1")
SEMAPHORE = "s"
LEASED_LOCKS = ("l0", "l1")
TTL_MS = 1_500
SEMAPHORE_LIMIT = 3
JOB_LOCK = "job"  # This lock has a value and a minimum hold time, and is watched.
MIN_HOLD_MS = 100


class ChaosClient(RecordingClient):
    """A client that retries each request with the same ID until its outcome is known."""

    retry_timeout_s = 120.0
    response_timeout_s = 3.0

    def __init__(
        self, cluster: LockCluster, name: str, history: History, seed: int, *, forward: bool = False
    ) -> None:
        super().__init__(cluster, name, history, {"X-Forward": "true"} if forward else None)
        self.rng = random.Random(f"{seed}/{name}")
        self.counts: dict[str, int] = {}

    def count(self, label: str) -> None:
        self.counts[label] = self.counts.get(label, 0) + 1

    async def work(self, stop: asyncio.Event) -> None:
        """Perform random actions until `stop` is set."""
        actions = (
            self.use_plain_lock,
            self.use_plain_lock,
            self.use_two_locks,
            self.use_semaphore,
            self.use_lease,
            self.use_upgrade,
            self.run_short_job,
        )
        while not stop.is_set():
            await self.rng.choice(actions)()
            await asyncio.sleep(self.rng.uniform(0, 0.03))
        self.close()

    # Actions

    async def use_plain_lock(self) -> None:
        name = self.rng.choice(UNLEASED_LOCKS)
        lock_type = self.rng.choice(("exclusive", "exclusive", "shared"))
        token = await self.try_acquire([{"lock_name": name, "lock_type": lock_type}])
        if token is None:
            return
        # The lock has no lease, so only this client can release it.
        assert await self.is_valid(name, token)
        await asyncio.sleep(self.rng.uniform(0, 0.02))
        await self.release_and_check(name)
        assert not await self.is_valid(name, token)

    async def use_two_locks(self) -> None:
        """Acquire two locks, either atomically or one at a time, which often causes a deadlock."""
        requests = [{"lock_name": name, "lock_type": "exclusive"} for name in UNLEASED_LOCKS]
        if self.rng.random() < 0.5:
            if await self.try_acquire(requests) is not None:
                for name in UNLEASED_LOCKS:
                    await self.release_and_check(name)
            return
        acquired = []
        for request in self.rng.sample(requests, 2):
            if await self.try_acquire([request]) is None:
                break
            acquired.append(request["lock_name"])
        for name in acquired:
            await self.release_and_check(name)

    async def use_semaphore(self) -> None:
        request = {"lock_name": SEMAPHORE, "lock_type": "semaphore", "limit": SEMAPHORE_LIMIT}
        request["permits"] = self.rng.choice((1, 2))
        if await self.try_acquire([request]) is not None:
            await asyncio.sleep(self.rng.uniform(0, 0.02))
            await self.release_and_check(SEMAPHORE)

    async def use_upgrade(self) -> None:
        name = self.rng.choice(UNLEASED_LOCKS)
        shared_token = await self.try_acquire([{"lock_name": name, "lock_type": "shared"}])
        if shared_token is None:
            return
        exclusive_token = await self.try_acquire(
            [{"lock_name": name, "lock_type": "exclusive"}], wait_ms=300
        )
        if exclusive_token is not None:
            assert exclusive_token > shared_token
            self.count("upgrades")
        await self.release_and_check(name)

    async def run_short_job(self) -> None:
        request = {"lock_name": JOB_LOCK, "lock_type": "exclusive"}
        if await self.try_acquire([request | {"value": self.name, "min_hold_ms": MIN_HOLD_MS}]):
            self.count("jobs")
            await asyncio.sleep(self.rng.uniform(0, 0.02))
            await self.release_and_check(JOB_LOCK)

    async def use_lease(self) -> None:
        name = self.rng.choice(LEASED_LOCKS)
        lease_start_s = time.monotonic()
        token = await self.try_acquire(
            [{"lock_name": name, "lock_type": "exclusive"}], ttl_ms=TTL_MS
        )
        if token is None:
            return
        if self.rng.random() < 0.5:
            sent_s = time.monotonic()
            operation = self.history.invoke(self.name, "keepalive", "", {"ttl_ms": TTL_MS})
            reply = await self._send_with_retries(
                "/keepalive", {"ttl_ms": TTL_MS}, with_request_id=False
            )
            if reply is not None and reply.status == 200:
                self.history.ok(operation)
                self.count("renewals")
                lease_start_s = sent_s
            else:
                self.history.unknown(operation)
        valid = await self.is_valid(name, token)
        # The lease must last at least as long as the client's own clock indicates.
        assert valid or time.monotonic() - lease_start_s > TTL_MS / 1000 - 0.005
        if self.rng.random() < 0.8:
            await self.release_and_check(name)
        else:
            self.count("left to expire")

    # Requests

    async def try_acquire(
        self,
        requests: list[dict[str, Any]],
        *,
        wait_ms: int | None = None,
        ttl_ms: int | None = None,
    ) -> int | None:
        """Acquire locks atomically. Return the fencing token, or `None` if not granted.

        If `wait_ms` is `None`, a random wait time is used.
        """
        wait_ms = self.rng.choice((0, 200, 1_000)) if wait_ms is None else wait_ms
        body: dict[str, Any] = {"wait_ms": wait_ms}
        body |= requests[0] if len(requests) == 1 else {"locks": requests}
        if ttl_ms is not None:
            body["ttl_ms"] = ttl_ms
        operations = []
        for request in requests:
            argument = {
                "type": request["lock_type"],
                "together": f"{self.name}/{self._request_count}",
            }
            argument |= {
                key: request[key]
                for key in ("permits", "limit", "value", "min_hold_ms")
                if key in request
            }
            if ttl_ms is not None:
                argument["ttl_ms"] = ttl_ms
            name = request["lock_name"]
            operations.append(self.history.invoke(self.name, "acquire", name, argument))
        reply = await self._send_with_retries("/acquire", body)
        assert reply is not None, "no definite response, although the cluster has recovered"
        result = reply.json
        if reply.status == 200:
            self.count(" and ".join(request["lock_type"] for request in requests))
            for operation in operations:
                self.history.ok(operation, result["fencing_token"])
            return int(result["fencing_token"])
        assert reply.status == 409, reply
        self.count(result["status"])
        for operation in operations:
            if result["status"] == "lost":  # The grant was revoked before its response arrived.
                self.history.unknown(operation)
                self.history.invoke(self.name, "release", operation.key)
            else:
                self.history.fail(operation, result)
        return None

    async def release_and_check(self, name: str) -> None:
        """Release a lock, and assert that it was still held unless it has a lease."""
        operation = self.history.invoke(self.name, "release", name)
        reply = await self._send_with_retries("/release", {"lock_name": name})
        assert reply is not None
        assert reply.status in (200, 409), reply
        self.history.ok(operation, reply.status == 200)
        assert reply.status == 200 or name in LEASED_LOCKS, "a lock without a lease was lost"

    async def is_valid(self, name: str, token: int) -> bool:
        reply = await self.read(f"/validate?lock_name={name}&fencing_token={token}")
        return bool(reply.json["valid"])

    async def read(self, path: str) -> Reply:
        """Send a linearizable GET request, and retry it until it succeeds."""
        deadline = time.monotonic() + self.retry_timeout_s
        while True:
            outcome = await self._clients[self._node_index].get(
                path, timeout_s=self.response_timeout_s
            )
            if isinstance(outcome, Reply) and outcome.status == 200:
                return outcome
            assert time.monotonic() < deadline, outcome
            await self._switch_node(outcome)

    async def read_repeatedly(self, stop: asyncio.Event) -> None:
        """Read the holders of random locks until `stop` is set."""
        while not stop.is_set():
            name = self.rng.choice(UNLEASED_LOCKS)
            operation = self.history.invoke(self.name, "read", name)
            holders = (await self.read(f"/locks/{name}")).json["holders"]
            self.history.ok(
                operation, {holder["client_id"]: holder["fencing_token"] for holder in holders}
            )
            self.count("reads")
            await asyncio.sleep(self.rng.uniform(0, 0.03))
        self.close()

    async def watch_repeatedly(self, stop: asyncio.Event) -> None:
        """Follow the holders of `JOB_LOCK` until `stop` is set."""
        version = ""
        while not stop.is_set():
            operation = self.history.invoke(self.name, "watch", JOB_LOCK)
            view = (
                await self.read(f"/watch?lock_name={JOB_LOCK}&version={version}&wait_ms=500")
            ).json
            version = view["version"]
            holders = [
                (item["client_id"], item["fencing_token"], item["value"])
                for item in view["holders"]
            ]
            self.history.ok(operation, holders)
            self.count("watches")
        self.close()

    async def _send_with_retries(
        self, path: str, body: dict[str, Any], *, with_request_id: bool = True
    ) -> Reply | None:
        """Send a request until it gets a definite response, or return `None` at the deadline."""
        self._request_count += 1
        body = {**body, "client_id": self.name}
        if with_request_id:
            body["request_id"] = f"r{self._request_count}"
        deadline = time.monotonic() + self.retry_timeout_s
        while time.monotonic() < deadline:
            outcome = await self._clients[self._node_index].post(
                path, body, timeout_s=self.response_timeout_s
            )
            if isinstance(outcome, Reply) and outcome.status not in (307, 503):
                return outcome
            self.count("retries")
            await self._switch_node(outcome)
        return None

    async def _switch_node(self, outcome: Reply | NoReply) -> None:
        """Follow a redirect, or move to the next node after any other failure."""
        if isinstance(outcome, Reply) and outcome.status == 307:
            self._node_index = self._index_of(outcome.headers["location"])
        else:
            self._node_index = (self._node_index + 1) % self.cluster.size
            await asyncio.sleep(0.02)


async def use_lock_client(
    cluster: LockCluster, name: str, history: History, stop: asyncio.Event, counts: dict[str, int]
) -> None:
    """Acquire a lock repeatedly through `LockClient`, and record each `async with` block as a hold.

    The recorded lease ends when the library considers it ended, so a slow event loop in the test
    cannot cause a false violation.
    """
    async with LockClient(cluster.urls, client_id=name) as client:
        while not stop.is_set():
            operation = history.invoke(name, "acquire", "k")
            try:
                async with client.lock("k", ttl_ms=TTL_MS, wait_ms=2_000) as held:
                    history.ok(operation, held.fencing_token)
                    try:
                        await asyncio.sleep(random.uniform(0, 0.1))
                    finally:
                        remaining_s = held._lease.expires_s - lease_time() + time.monotonic()
                        remaining_ms = remaining_s * 1e3 - operation.invoked_us / 1e3
                        operation.argument = {"ttl_ms": max(0.0, remaining_ms)}
                        # The client library does not expose the result of the release.
                        history.invoke(name, "release", "k")
                counts["blocks"] = counts.get("blocks", 0) + 1
            except LeaseLost:
                counts["LeaseLost"] = counts.get("LeaseLost", 0) + 1
            except LockHeld, LockTimeout:
                history.fail(operation)
            except Unavailable:
                counts["Unavailable"] = counts.get("Unavailable", 0) + 1
            with suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), 0.02)
