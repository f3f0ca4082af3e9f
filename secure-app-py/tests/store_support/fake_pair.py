"""A fake pair of nodes for simulation tests of the client.

It uses the store's real planning logic and injects failures around it. Both nodes share one state,
so any linearizability violation is the client's fault.
"""

from __future__ import annotations

import asyncio
import hashlib
import ssl
from collections import Counter
from random import Random
from typing import Any

import msgspec
from aiohttp import web

from secure_store.core import kv, plan
from secure_store.core.changes import CacheResponse, PutValue
from secure_store.core.tokens import TokenSet
from testkit.sim.streams import StreamLoop
from testkit.sim.virtual_loop import Process

HOSTS = ("10.0.0.1", "10.0.0.2")
PORT = 8000
URLS = [f"https://{host}:{PORT}" for host in HOSTS]
BAD_REDIRECTS = [
    "https://10.9.9.9:8000",
    "https://0.0.0.0:8000",
    "https://10.0.0.2:1",
    "no URL",
    None,
    7,
]


class FakeStore:
    """The committed state of the pair, and the index of its primary. Implements `plan.HeadView`."""

    def __init__(self) -> None:
        self.primary = 0
        self.states: dict[str, kv.KeyState | None] = {}
        self.values: dict[tuple[str, int], bytes] = {}
        self.responses: dict[bytes, CacheResponse] = {}
        self.head_tokens = TokenSet()

    def head_state(self, key: str) -> kv.KeyState | None:
        return self.states.get(key)

    def head_cached_response(self, scope_hash: bytes) -> CacheResponse | None:
        return self.responses.get(scope_hash)

    def write(self, write: plan.Write, now_ms: int) -> plan.WritePlan:
        """Plan a write, apply its changes immediately, and return the plan."""
        planned = plan.plan(write, self, now_ms)
        for change in planned.changes:
            if isinstance(change, CacheResponse):
                self.responses[change.scope_hash] = change
            else:
                assert isinstance(change, kv.KeyChange)
                self.states[change.key] = kv.apply(self.states.get(change.key), change)
            if isinstance(change, PutValue):
                self.values[change.key, change.version] = change.value
        return planned

    def read(self, key: str, now_ms: int) -> tuple[int, bytes] | None:
        """Return the key's current version number and JSON value, or None if it has no value."""
        state = self.states.get(key)
        version = state.current(now_ms) if state is not None else 0
        return (version, self.values[key, version]) if version else None


class FakePair:
    """Two fake nodes. `fault_rate` is the probability of a fault at each step of a request."""

    def __init__(self, loop: StreamLoop, rng: Random, coverage: Counter[str]) -> None:
        self.fault_rate = 0.0
        self.store = FakeStore()
        self.nodes: list[Process] = []
        self._replica_store = FakeStore()
        self._loop = loop
        self._rng = rng
        self._coverage = coverage
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        for index in range(len(HOSTS)):
            self.nodes.append(self._start(index))

    def _start(self, index: int) -> Process:
        node = self._loop.process(f"node{index}")
        node.spawn(self._serve(index))
        return node

    async def _serve(self, index: int) -> None:
        async def handle(request: web.BaseRequest) -> web.StreamResponse:
            try:
                return await self._handle(index, request)
            except ConnectionError:  # The client has disconnected.
                return web.Response()

        runner = web.ServerRunner(web.Server(handle))
        await runner.setup()
        await web.TCPSite(runner, HOSTS[index], PORT, ssl_context=self._tls).start()

    def restart(self, index: int) -> None:
        """Kill a node and start it again."""
        self.nodes[index].kill()
        self.nodes[index] = self._start(index)

    def promote(self) -> None:
        """Swap the roles of the primary and the replica."""
        self._replica_store = self.store
        self.store.primary = 1 - self.store.primary

    # Request handling

    async def _handle(self, index: int, request: web.BaseRequest) -> web.StreamResponse:
        raw = await request.read()
        if request.path == "/healthz":
            return json_response(200, {"status": "alive"})
        if (
            self._rng.random() < self.fault_rate
            and (proxy_response := self._load_balancer_response()) is not None
        ):
            return proxy_response
        await asyncio.sleep(self._rng.choice((0.0, 0.001, 0.02)))
        if self.store.primary != index:
            return self._handle_on_replica(index, request)
        if request.method == "GET":
            return self._read(self.store, request)
        if self._rng.random() < self.fault_rate:
            self._coverage["definite rejection"] += 1
            return json_response(503, {"error": "Replica is not reached", "definite": True})
        if self._rng.random() < self.fault_rate / 4:
            await asyncio.sleep(self._rng.uniform(4, 9))  # Commit after the client has timed out.
            self._coverage["late"] += 1
            if self.store.primary != index:
                return self._handle_on_replica(index, request)
        try:
            written = self.store.write(_parse_write(request, raw), self._now_ms())
        except plan.OperationFailedError as e:
            if isinstance(e.cause, kv.VersionConflictError):
                return json_response(
                    409, {"error": "Version mismatch", "current_version": e.cause.current}
                )
            return json_response(404, {"error": "Key not found"})
        self._coverage["repeated"] += written.replayed
        if self._rng.random() < self.fault_rate:
            self._coverage["committed with unknown outcome"] += 1
            return json_response(
                503, {"error": "Replica did not confirm in time", "definite": False}
            )
        return json_response(200, {"status": "ok"}, written.version)

    def _load_balancer_response(self) -> web.StreamResponse | None:
        """Return a response such as a failing load balancer would send."""
        status = self._rng.choice((200, 301, 302, 404, 502, 503, 504))
        self._coverage[f"balancer {status}"] += 1
        headers = {"Location": "https://10.9.9.9/"} if status in (301, 302) else {}
        return web.Response(status=status, text="<h1>Sorry</h1>", headers=headers)

    def _handle_on_replica(self, index: int, request: web.BaseRequest) -> web.StreamResponse:
        if request.method == "GET" and request.headers.get("X-Read-From") != "primary":
            return self._read(self._replica_store, request)
        primary_url: Any = URLS[1 - index]
        if self._rng.random() < self.fault_rate * 2:
            primary_url = self._rng.choice(BAD_REDIRECTS)
            self._coverage["bad redirect"] += 1
        return json_response(421, {"error": "Not the primary", "primary": primary_url})

    def _read(self, store: FakeStore, request: web.BaseRequest) -> web.StreamResponse:
        current = store.read(request.query["key"], self._now_ms())
        if current is None:
            return json_response(404, {"error": "Key not found"})
        version, text = current
        return json_response(
            200, {"key": request.query["key"], "value": msgspec.Raw(text)}, version
        )

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1000) + 1


def _parse_write(request: web.BaseRequest, raw: bytes) -> plan.Write:
    body = msgspec.json.decode(raw)
    expected = body.get("expected_version")
    op: plan.Op = plan.DeleteOp(body["key"], expected)
    if request.path == "/set":
        op = plan.SetOp(body["key"], msgspec.json.encode(body["value"]), expected)
    scope = request.headers["Idempotency-Key"].encode()
    idempotency = plan.Idempotency(scope, hashlib.sha256(raw).digest(), 1 << 62)
    return plan.Write((op,), lambda _: b"", idempotency)


def json_response(status: int, body: dict[str, Any], version: int = 0) -> web.Response:
    """Build a JSON response. A nonzero `version` is sent as the ETag."""
    headers = {"Server": "secure-store"} | ({"ETag": f'"{version}"'} if version else {})
    return web.Response(
        status=status,
        body=msgspec.json.encode(body),
        headers=headers,
        content_type="application/json",
    )
