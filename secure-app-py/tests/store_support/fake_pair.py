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
NOWHERE = ["https://10.9.9.9:8000", "https://0.0.0.0:8000", "https://10.0.0.2:1", "no URL", None, 7]


class Decided:
    """The decided state of the pair, and the index of its primary. Implements `plan.HeadView`."""

    def __init__(self) -> None:
        self.primary = 0
        self.states: dict[str, kv.KeyState | None] = {}
        self.values: dict[tuple[str, int], bytes] = {}
        self.answers: dict[bytes, CacheResponse] = {}
        self.head_tokens = TokenSet()

    def head_state(self, key: str) -> kv.KeyState | None:
        return self.states.get(key)

    def head_cached_response(self, scope_hash: bytes) -> CacheResponse | None:
        return self.answers.get(scope_hash)

    def write(self, write: plan.Write, now_ms: int) -> plan.WritePlan:
        planned = plan.plan(write, self, now_ms)
        for change in planned.changes:
            if isinstance(change, CacheResponse):
                self.answers[change.scope_hash] = change
            else:
                assert isinstance(change, kv.KeyChange)
                self.states[change.key] = kv.apply(self.states.get(change.key), change)
            if isinstance(change, PutValue):
                self.values[change.key, change.version] = change.value
        return planned

    def read(self, key: str, now_ms: int) -> tuple[int, bytes] | None:
        state = self.states.get(key)
        version = state.current(now_ms) if state is not None else 0
        return (version, self.values[key, version]) if version else None


class PlayedPair:
    """Two fake nodes. `fault_rate` is the probability of a fault at each step of a request."""

    def __init__(self, loop: StreamLoop, rng: Random, met: Counter[str]) -> None:
        self.rough = 0.0
        self.decided = Decided()
        self.nodes: list[Process] = []
        self._behind = Decided()
        self._loop = loop
        self._rng = rng
        self._met = met
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        for index in range(len(HOSTS)):
            self.nodes.append(self._start(index))

    def _start(self, index: int) -> Process:
        node = self._loop.process(f"node{index}")
        node.spawn(self._serve(index))
        return node

    async def _serve(self, index: int) -> None:
        async def answer(request: web.BaseRequest) -> web.StreamResponse:
            try:
                return await self._answer(index, request)
            except ConnectionError:  # The client has disconnected.
                return web.Response()

        runner = web.ServerRunner(web.Server(answer))
        await runner.setup()
        await web.TCPSite(runner, HOSTS[index], PORT, ssl_context=self._tls).start()

    def restart(self, index: int) -> None:
        """Kill a node and start it again."""
        self.nodes[index].kill()
        self.nodes[index] = self._start(index)

    def promote(self) -> None:
        self._behind = self.decided
        self.decided.primary = 1 - self.decided.primary

    # Request handling

    async def _answer(self, index: int, request: web.BaseRequest) -> web.StreamResponse:
        raw = await request.read()
        if self._rng.random() < self.rough and (odd := self._in_between()) is not None:
            return odd
        await asyncio.sleep(self._rng.choice((0.0, 0.001, 0.02)))
        if self.decided.primary != index:
            return self._elsewhere(index, request)
        if request.method == "GET":
            return self._found(self.decided, request)
        if self._rng.random() < self.rough:
            self._met["definite rejection"] += 1
            return _json(503, {"error": "Replica is not reached", "definite": True})
        if self._rng.random() < self.rough / 4:
            await asyncio.sleep(self._rng.uniform(4, 9))  # Commit after the client has timed out.
            self._met["late"] += 1
            if self.decided.primary != index:
                return self._elsewhere(index, request)
        try:
            written = self.decided.write(_write(request, raw), self._now_ms())
        except plan.OperationFailedError as e:
            if isinstance(e.cause, kv.VersionConflictError):
                return _json(409, {"error": "Version mismatch", "current_version": e.cause.current})
            return _json(404, {"error": "Key not found"})
        self._met["repeated"] += written.replayed
        if self._rng.random() < self.rough:
            self._met["committed with unknown outcome"] += 1
            return _json(503, {"error": "Replica did not confirm in time", "definite": False})
        return _json(200, {"status": "ok"}, written.version)

    def _in_between(self) -> web.StreamResponse | None:
        """Return a response such as a failing load balancer would send."""
        status = self._rng.choice((200, 301, 302, 404, 502, 503, 504))
        self._met[f"balancer {status}"] += 1
        headers = {"Location": "https://10.9.9.9/"} if status in (301, 302) else {}
        return web.Response(status=status, text="<h1>Sorry</h1>", headers=headers)

    def _elsewhere(self, index: int, request: web.BaseRequest) -> web.StreamResponse:
        if request.method == "GET" and request.headers.get("X-Read-From") != "primary":
            return self._found(self._behind, request)
        told: Any = URLS[1 - index]
        if self._rng.random() < self.rough * 2:
            told = self._rng.choice(NOWHERE)
            self._met["bad redirect"] += 1
        return _json(421, {"error": "Not the primary", "primary": told})

    def _found(self, decided: Decided, request: web.BaseRequest) -> web.StreamResponse:
        found = decided.read(request.query["key"], self._now_ms())
        if found is None:
            return _json(404, {"error": "Key not found"})
        version, text = found
        return _json(200, {"key": request.query["key"], "value": msgspec.Raw(text)}, version)

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1000) + 1


def _write(request: web.BaseRequest, raw: bytes) -> plan.Write:
    body = msgspec.json.decode(raw)
    expected = body.get("expected_version")
    op: plan.Op = plan.DeleteOp(body["key"], expected)
    if request.path == "/set":
        op = plan.SetOp(body["key"], msgspec.json.encode(body["value"]), expected)
    scope = request.headers["Idempotency-Key"].encode()
    again = plan.Idempotency(scope, hashlib.sha256(raw).digest(), 1 << 62)
    return plan.Write((op,), lambda _: b"", again)


def _json(status: int, body: dict[str, Any], version: int = 0) -> web.Response:
    headers = {"ETag": f'"{version}"'} if version else {}
    return web.Response(
        status=status,
        body=msgspec.json.encode(body),
        headers=headers,
        content_type="application/json",
    )
