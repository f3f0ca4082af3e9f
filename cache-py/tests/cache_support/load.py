"""A client workload that records a history, and the faults to inject while it runs."""

import asyncio
import json
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from cache_support.processes import LEASE_MS, Recorder, until
from testkit.checkers import linearizable
from testkit.cluster import Cluster, HttpClient, Reply
from testkit.cluster.http import Outcome

KEYS = 10  # Enough keys for every node to store some of them.
CLIENTS = 6
MAX_UNKNOWN = 5  # Limit on unknown outcomes per key. Each one doubles the checker's work.
LONG_TIMEOUT_S, SHORT_TIMEOUT_S = 8.0, 0.3  # Two out of three clients use the short timeout.
FAULT_DURATION_S = LEASE_MS / 1000 + 0.2  # Long enough for a lease to expire.
START_TIMEOUT_S = 120.0  # Generous, because the machine may be busy.


async def post(
    http: HttpClient, path: str, body: object, idempotency_key: str | None, timeout_s: float
) -> Outcome:
    """Send a POST request, with an Idempotency-Key header if `idempotency_key` is given."""
    return await http.request(
        "POST",
        path,
        body=json.dumps(body).encode(),
        timeout_s=timeout_s,
        headers={"Idempotency-Key": idempotency_key} if idempotency_key else None,
    )


class Load:
    """Concurrent clients. Each switches to the next node after a few requests or a failure."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.recorder = Recorder()
        self.retry_count = 0
        self._cluster = cluster
        self._seed = seed
        # Fresh keys, because the checker assumes that they start absent.
        self._keys = [f"{seed}-h{number}" for number in range(KEYS)]
        self._retired: list[str] = []  # Keys that are no longer written.
        self._stop = False
        self._write_count = 0
        self._versions: dict[str, int] = {}  # The last version seen, for compare-and-set.
        # Idempotent writes to replay: (path, body, idempotency key, (status, response body)).
        self._completed: list[tuple[str, dict[str, Any], str, tuple[int, Any]]] = []

    async def client(self, index: int) -> None:
        """Run one client until `stop` is called."""
        rng = random.Random(f"{self._seed} {index}")
        client_id, node = f"c{index}", index % self._cluster.size
        while not self._stop:
            async with self._cluster.client(node) as http:
                for _ in range(12):
                    reply = await self._random_request(
                        http, client_id, rng, SHORT_TIMEOUT_S if index % 3 else LONG_TIMEOUT_S
                    )
                    if self._stop or reply is None:
                        break
                    await asyncio.sleep(0.002)
            await asyncio.sleep(0.02)
            node = (node + 1) % self._cluster.size

    def _choose_key(self, rng: random.Random) -> str:
        """Choose a key to write. Retire keys with too many unknown outcomes to be checked."""
        index = rng.randrange(KEYS)
        if self.recorder.unknown[self._keys[index]] >= MAX_UNKNOWN:
            self._retired.append(self._keys[index])
            self._keys[index] = f"{self._seed}-h{KEYS + len(self._retired)}"
        return self._keys[index]

    async def _random_request(
        self, http: HttpClient, client_id: str, rng: random.Random, timeout_s: float
    ) -> Reply | None:
        """Send one random request. Return the reply, or None if there was none."""
        recorder, key = self.recorder, self._choose_key(rng)
        match rng.choices(
            ("read", "write", "incr", "cas", "delete", "replay"), (60, 20, 10, 6, 2, 3)
        ):
            case ["read"]:
                key = rng.choice(self._keys + self._retired)
                reply = await recorder.read(http, client_id, key, timeout_s)
                if reply is not None and reply.status in (200, 404):
                    self._versions[key] = reply.json.get("version", 0)
                return reply
            case ["write"]:
                return await recorder.write(http, client_id, key, timeout_s)
            case ["replay"]:
                return await self._replay_write(http, rng, timeout_s)
            case ["cas"]:
                body = {"key": key, "expected_version": self._versions.get(key, 0)}
                body["value"] = recorder.fresh_value()
                return await self._write_with_retries("/cas", body, http, client_id, rng, timeout_s)
            case ["delete"]:
                return await self._write_with_retries(
                    "/delete", {"key": key}, http, client_id, rng, timeout_s
                )
            case _:
                return await self._write_with_retries(
                    "/incr", {"key": key, "by": 1000}, http, client_id, rng, timeout_s
                )

    async def _write_with_retries(
        self,
        path: str,
        body: dict[str, Any],
        http: HttpClient,
        client_id: str,
        rng: random.Random,
        timeout_s: float,
    ) -> Reply | None:
        """Send a write.

        Half of all writes have an idempotency key and are retried on random nodes.
        """
        call = self.recorder.begin(client_id, path, body)
        self._write_count += 1
        idempotency_key = f"{self._seed}-{self._write_count}" if rng.random() < 0.5 else None
        reply = await post(http, path, body, idempotency_key, timeout_s)
        # A failed write is known to have had no effect only if that holds for every attempt.
        definite = reply.definite
        for _ in range(3):
            succeeded = isinstance(reply, Reply) and reply.status < 500
            if idempotency_key is None or succeeded or self._stop:
                break
            self.retry_count += 1
            async with self._cluster.client(rng.randrange(self._cluster.size)) as retry_client:
                reply = await post(retry_client, path, body, idempotency_key, timeout_s)
            definite = definite and reply.definite
        self.recorder.end(call, reply, definite=definite)
        if not isinstance(reply, Reply):
            return None
        if idempotency_key is not None and reply.status < 500:
            self._completed.append((path, body, idempotency_key, (reply.status, reply.json)))
        return reply

    async def _replay_write(
        self, http: HttpClient, rng: random.Random, timeout_s: float
    ) -> Reply | None:
        """Repeat an earlier idempotent write, and assert that the response is the same."""
        if not self._completed:
            return None
        path, body, idempotency_key, first_response = rng.choice(self._completed)
        reply = await post(http, path, body, idempotency_key, timeout_s)
        if not isinstance(reply, Reply):
            return None
        if reply.status < 500:
            assert (reply.status, reply.json) == first_response, (path, body, idempotency_key)
        return reply

    async def wait_for_requests(self, count: int) -> None:
        """Wait until `count` more requests have started."""
        goal = len(self.recorder.history) + count

        async def reached() -> bool:
            return len(self.recorder.history) >= goal

        await until(reached, "the workload makes progress", timeout_s=START_TIMEOUT_S)

    def stop(self) -> None:
        self._stop = True


@asynccontextmanager
async def running_load(
    cluster: Cluster, seed: int, *, on_undecided: Callable[[str], None] | None = None
) -> AsyncIterator[Load]:
    """Run the workload inside the context, and then check that its history is linearizable.

    A history with too many unknown outcomes cannot be checked. By default, such a history is an
    error. If `on_undecided` is given, it is called with a description instead.
    """
    load = Load(cluster, seed)
    async with asyncio.TaskGroup() as group:
        for number in range(CLIENTS):
            group.create_task(load.client(number))
        yield load
        load.stop()
    history = load.recorder.history
    verdict = linearizable.check(history, linearizable.VersionedRegister())
    if verdict.valid is None and on_undecided is not None:
        on_undecided(str(verdict))
    else:
        verdict.require()


# --- Faults, each of which lasts while its context is open ---

type Fault = AbstractAsyncContextManager[None]


@asynccontextmanager
async def paused(cluster: Cluster, node: int) -> AsyncIterator[None]:
    """Pause a node with SIGSTOP."""
    cluster.pause(node)
    try:
        yield
    finally:
        cluster.resume(node)


@asynccontextmanager
async def isolated(cluster: Cluster, node: int) -> AsyncIterator[None]:
    """Silently hold all peer traffic of a node and deliver it later. Clients are unaffected."""
    for peer in range(cluster.size):
        if peer != node:
            cluster.blackhole(node, peer)
    try:
        yield
    finally:
        cluster.heal()


@asynccontextmanager
async def cut_one_way(cluster: Cluster, node: int) -> AsyncIterator[None]:
    """Reset and refuse connections from `node` to the next node."""
    cluster.cut(node, (node + 1) % cluster.size, one_way=True)
    try:
        yield
    finally:
        cluster.heal()


@asynccontextmanager
async def silent_one_way(cluster: Cluster, node: int) -> AsyncIterator[None]:
    """Silently hold the traffic from `node` to the next node, but not in the other direction."""
    cluster.blackhole(node, (node + 1) % cluster.size, one_way=True)
    try:
        yield
    finally:
        cluster.heal()


@asynccontextmanager
async def killed(cluster: Cluster, node: int) -> AsyncIterator[None]:
    """Kill a node with SIGKILL, and restart it afterward."""
    cluster.kill(node)
    try:
        yield
    finally:
        await cluster.start_all(START_TIMEOUT_S)


@asynccontextmanager
async def restarted(cluster: Cluster, node: int) -> AsyncIterator[None]:
    """Stop a node gracefully with SIGTERM, and restart it afterward."""
    await cluster.nodes[node].terminate(START_TIMEOUT_S)
    try:
        yield
    finally:
        await cluster.start_all(START_TIMEOUT_S)


async def kill_and_restart_all(cluster: Cluster) -> None:
    """Kill all nodes at the same moment, and restart them."""
    cluster.power_cut()
    await cluster.start_all(START_TIMEOUT_S)


FAULTS = (paused, isolated, cut_one_way, silent_one_way, killed, restarted)
