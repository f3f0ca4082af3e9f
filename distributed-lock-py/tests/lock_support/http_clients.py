"""Simulated clients that use the HTTP API directly, as described in docs/http.md.

They use what the shipped client avoids: they disconnect while they wait, let leases expire and
acquire locks in an order that deadlocks. They also withdraw repeated acquires. Each request is
repeated until its outcome is known.
"""

import asyncio
from collections.abc import Callable
from itertools import count
from random import Random
from typing import Any

from lock_support.simulated_cluster import WAIT_LIMIT_S, SimulatedCluster
from testkit.history import History
from testkit.sim.coverage import Coverage

LOCKS = ("d", "e", "f")
LEASES_MS = (None, 400, 1_200)
"""The lease of each client, or None for no lease."""


class HttpClients:
    """The clients of one run. They end once `is_ending` returns true."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        rng: Random,
        history: History,
        coverage: Coverage,
        is_ending: Callable[[], bool],
    ) -> None:
        self.cluster = cluster
        self.rng = rng
        self.history = history
        self.coverage = coverage
        self.is_ending = is_ending
        self._request_ids = count()

    async def run(self) -> None:
        await asyncio.gather(*map(self._use_locks, range(len(LEASES_MS))), self._watch(LOCKS[0]))

    async def _use_locks(self, number: int) -> None:
        """Repeatedly acquire some locks, perhaps renew them, and usually release them."""
        rng, client_id, ttl_ms = self.rng, f"http{number}", LEASES_MS[number]
        while not self.is_ending():
            tokens: dict[str, int] = {}
            for name in rng.sample(LOCKS, rng.choice((1, 2, 2, 3))):
                # Conversions would make the history ambiguous, so the type depends on the lock.
                lock_type = "exclusive" if (number + LOCKS.index(name)) % 3 else "shared"
                if (token := await self._acquire(client_id, name, lock_type, ttl_ms)) is None:
                    break
                tokens[name] = token
                if not ttl_ms:
                    await self._repeat_and_withdraw(client_id, name, lock_type)
                await asyncio.sleep(rng.uniform(0, 0.2))
            if ttl_ms and tokens and rng.random() < 0.4:
                await self._renew(client_id, ttl_ms)
                await asyncio.sleep(rng.uniform(0, 1.2 * ttl_ms / 1000))
            for name, token in tokens.items():
                release = self.history.invoke(client_id, "release", name)
                body = {"lock_name": name, "client_id": client_id, "fencing_token": token}
                result = await self._send("/release", body | self._new_request_id())
                self.history.ok(release)
                if "error" in result:
                    assert ttl_ms, f"a hold without a lease has ended by itself: {result}"
                    self.coverage.hit("released too late")
            await asyncio.sleep(rng.uniform(0, 0.2))

    async def _acquire(
        self, client_id: str, name: str, lock_type: str, ttl_ms: int | None
    ) -> int | None:
        options = {"ttl_ms": ttl_ms, "min_hold_ms": self.rng.choice((None, None, None, 100, 300))}
        options = {key: value for key, value in options.items() if value}
        argument = {**options, "value": f"address of {client_id}"}
        acquire = self.history.invoke(client_id, "acquire", name, {"type": lock_type, **argument})
        body = {"lock_name": name, "client_id": client_id, "lock_type": lock_type, **argument}
        body["wait_ms"] = self.rng.choice((0, 100, 2_000, 2_000, 2_000))
        result = await self._send("/acquire", body | self._new_request_id())
        self.coverage.hit(result["status"])
        if result["status"] != "acquired":
            self.history.fail(acquire)
            return None
        self.history.ok(acquire, result["fencing_token"])
        return result["fencing_token"]

    async def _repeat_and_withdraw(self, client_id: str, name: str, lock_type: str) -> None:
        """Acquire a held lock again, and withdraw that request, perhaps before it arrives.

        The history omits both requests, because they must not change the hold.
        """
        request = {"client_id": client_id, **self._new_request_id()}
        await asyncio.gather(
            self._send("/acquire", {"lock_name": name, "lock_type": lock_type, **request}),
            self._send("/withdraw", request),
        )

    async def _renew(self, client_id: str, ttl_ms: int) -> None:
        keepalive = self.history.invoke(client_id, "keepalive", "", {"ttl_ms": ttl_ms})
        result = await self._send("/keepalive", {"client_id": client_id, "ttl_ms": ttl_ms})
        self.coverage.hit(result["status"])
        if result["status"] == "renewed":
            self.history.ok(keepalive)
        else:
            self.history.unknown(keepalive)  # Some of the leases may have been renewed.

    async def _watch(self, name: str) -> None:
        query = f"lock_name={name}&wait_ms=1000"
        version = ""
        while not self.is_ending():
            watch = self.history.invoke("watcher", "watch", name)
            result = await self._send(f"/watch?{query}{version}")
            holders = [
                (holder["client_id"], holder["fencing_token"], holder["value"])
                for holder in result["holders"]
            ]
            self.history.ok(watch, holders)
            version = f"&version={result['version']}"

    def _new_request_id(self) -> dict[str, str]:
        return {"request_id": str(next(self._request_ids))}

    async def _send(self, path: str, body: object = None) -> Any:
        """Send a request to random nodes, and return the first final response."""
        rng, cluster = self.rng, self.cluster
        async with asyncio.timeout(WAIT_LIMIT_S):
            while True:
                timeout_s = rng.choice((0.15, 0.7, 4))
                timeout_s *= 1 + 4 * cluster.loop.time_scale.step_s(len(cluster.machines))
                machine = rng.choice(cluster.machines)
                status, result = await cluster.request(
                    machine, path, body, timeout_s=timeout_s, forward=True
                )
                if status in (200, 409):
                    return result
                assert status in (0, 503), f"{path} {body} received {status} {result}"
                self.coverage.hit("retries")
                await asyncio.sleep(rng.uniform(0.005, 0.06))
