"""Simulation tests of `SecureClient` on a virtual event loop.

Callers are canceled, event loops are blocked, nodes and connections fail, and redirects point to
dead addresses. The results that the client reports must still be linearizable.

Set SIM_SEEDS=2000 for a longer run. A failure prints its seed.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest
from aiohttp import web

from secure_store.client import (
    Conflict,
    Forbidden,
    NotFound,
    Refused,
    SecureClient,
    Unavailable,
    secure_client,
)
from secure_store.client.trust import Trust
from store_support import fake_pair
from testkit.checkers import linearizable
from testkit.history import History, Operation
from testkit.sim import seeds
from testkit.sim.streams import StreamLoop, run_streaming

pytestmark = pytest.mark.sim
TRUST = Trust(pin=["00" * 32])
KEYS = ("w", "x", "y", "z")
CLIENTS = 3
SECONDS = 8.0


class Run:
    """One seeded run of several clients with random faults."""

    def __init__(self, loop: StreamLoop, rng: Random, met: Counter[str]) -> None:
        self.loop, self.rng, self.met = loop, rng, met
        self.pair = fake_pair.PlayedPair(loop, rng, met)
        self.history = History(clock=lambda: int(loop.time() * 1_000_000))
        self.processes = [loop.process(f"client{n}") for n in range(CLIENTS)]

    async def play(self) -> None:
        await asyncio.sleep(0.1)
        self.pair.rough = 0.06
        working = [
            process.spawn(self.work(process.name, persist_s))
            for process, persist_s in zip(self.processes, (0.1, 1, 12), strict=True)
        ]
        trouble = asyncio.ensure_future(self.trouble())
        await asyncio.wait((trouble,), timeout=SECONDS)
        assert not trouble.done(), trouble.exception()
        trouble.cancel()
        self.heal()
        await asyncio.gather(*working)
        reading = [p.spawn(self.read_all(p.name)) for p in self.processes]
        await asyncio.gather(*reading)
        verdict = linearizable.check(self.history, linearizable.VersionedRegister())
        assert verdict.valid, verdict

    # Clients

    async def work(self, name: str, persist_s: float) -> None:
        async with SecureClient(fake_pair.URLS, "t", trust=TRUST, persist_s=persist_s) as store:
            for number in range(1_000_000):
                if self.loop.time() >= SECONDS:
                    return
                key = self.rng.choice(KEYS)
                kind = self.rng.choice(("read", "write", "write", "cas", "delete"))
                await self.record(name, kind, key, f"{name}-{number}", store)
                await asyncio.sleep(self.rng.choice((0.0, 0.01, 0.3)))

    async def record(self, name: str, kind: str, key: str, value: str, store: SecureClient) -> None:
        argument: Any = None if kind in ("read", "delete") else value
        if kind == "cas":
            argument = {"expected_version": await self.version(store, key), "value": value}
        operation = self.history.invoke(name, kind, key, argument)
        patience_s = self.rng.choice((None, None, None, None, None, 0.002, 0.03, 1.0))
        try:
            async with asyncio.timeout(patience_s):
                await self.do(store, operation)
        except TimeoutError:  # The caller canceled the operation.
            self.met["cancelled"] += 1
            self.history.unknown(operation)
        except (Unavailable, Refused) as e:
            self.met[f"{type(e).__name__} {e.definite}"] += 1
            if e.definite or kind == "read":
                self.history.fail(operation, info=str(e))
            else:
                self.history.unknown(operation, info=str(e))

    async def version(self, store: SecureClient, key: str) -> int:
        try:
            return (await store.get(key)).version
        except (NotFound, Unavailable):
            return 0

    async def do(self, store: SecureClient, operation: Operation) -> None:
        history, key = self.history, operation.key
        match operation.kind:
            case "read":
                try:
                    found = await store.get(key)
                    history.ok(operation, {"value": found.value, "version": found.version})
                except NotFound:
                    history.ok(operation, None)
            case "write":
                history.ok(operation, (await store.set(key, operation.argument)).version)
            case "cas":
                try:
                    done = await store.set(key, **operation.argument)
                    history.ok(operation, done.version)
                except Conflict as e:
                    if not e.definite:
                        raise
                    history.ok(operation, False)
            case "delete":
                await store.delete(key)
                history.ok(operation)

    async def read_all(self, name: str) -> None:
        """Read every key after all faults have healed. Every read must succeed."""
        async with SecureClient(fake_pair.URLS[::-1], "t", trust=TRUST) as store:
            for key in KEYS:
                await self.do(store, self.history.invoke(name, "read", key))

    # Faults

    async def trouble(self) -> None:
        pair, net, rng = self.pair, self.loop.net, self.rng
        things: dict[str, Callable[[], object]] = {
            "promoted": pair.promote,
            "connections cut": net.reset,
            "node killed": lambda: pair.restart(rng.randrange(2)),
            "node paused": lambda: self.for_a_while(rng.choice(pair.nodes)),
            "loop blocked": lambda: self.for_a_while(rng.choice(self.processes)),
            "silence": lambda: net.silent.add((rng.choice(fake_pair.HOSTS), fake_pair.PORT)),
            "refusing": lambda: net.refusing.add((rng.choice(fake_pair.HOSTS), fake_pair.PORT)),
            "healed": self.heal,
            "breaking": lambda: setattr(net, "break_chance", 0.1),
        }
        while True:
            await asyncio.sleep(rng.uniform(0.05, 0.8))
            what = rng.choice(list(things))
            self.met[what] += 1
            things[what]()

    def for_a_while(self, process: Any) -> None:
        process.pause()
        self.loop.call_later(self.rng.choice((0.3, 1, 7)), process.resume)

    def heal(self) -> None:
        net = self.loop.net
        net.break_chance, self.pair.rough = 0.0, 0.06
        net.refusing.clear()
        for address in sorted(net.silent):
            net.unsilence(address)
        for process in (*self.pair.nodes, *self.processes):
            process.resume()


def test_what_a_client_says_has_an_order_whatever_happens_on_the_way() -> None:
    met: Counter[str] = Counter()
    for seed in seeds(20):
        rng = Random(seed)

        async def main(loop: StreamLoop, rng: Random = rng) -> None:
            await Run(loop, rng, met).play()

        try:
            run_streaming(main, rng)
        except Exception as e:
            raise AssertionError(f"seed {seed}: {e}") from e
    for what in (
        "repeated",
        "late",
        "committed with unknown outcome",
        "bad redirect",
        "cancelled",
        "balancer 302",
        "Unavailable False",
        "loop blocked",
        "promoted",
    ):
        assert met[what], (what, met)


# Individual faults


def simulated(play: Callable[[Any, StreamLoop], Coroutine[Any, Any, None]]) -> None:
    """Run `play(pair, loop)` with both nodes up and no random faults."""

    async def main(loop: StreamLoop) -> None:
        pair = fake_pair.PlayedPair(loop, Random(1), Counter())
        await asyncio.sleep(0.1)
        await play(pair, loop)

    run_streaming(main, Random(1))


def opened(**settings: Any) -> SecureClient:
    return SecureClient(fake_pair.URLS, "t", trust=TRUST, **settings)


def test_a_loop_that_was_blocked_for_a_minute_is_not_taken_for_silent_nodes() -> None:
    async def play(pair: Any, loop: StreamLoop) -> None:
        user = loop.process("user")

        async def use() -> None:
            async with opened(persist_s=5) as store:
                for number in range(20):
                    assert (await store.set("k", number)).version == number + 1

        using = user.spawn(use())
        for _ in range(10):
            await asyncio.sleep(0.003)
            user.pause()
            loop.call_later(60, user.resume)
            await asyncio.sleep(60)
        await using

    simulated(play)


def test_an_address_that_leads_nowhere_does_not_hide_the_primary() -> None:
    async def play(pair: Any, loop: StreamLoop) -> None:
        pair.promote()
        pair._elsewhere = lambda *_: fake_pair._json(
            421, {"error": "Not the primary", "primary": "https://10.9.9.9:8000"}
        )
        async with opened(persist_s=5) as store:
            assert (await store.set("k", 1)).version == 1
            before_s = loop.time()
            assert (await store.get("k")).value == 1
            assert loop.time() - before_s < 0.1, "the client must remember the primary"

    simulated(play)


def test_a_silent_primary_is_waited_for_once_and_not_by_every_request() -> None:
    async def play(pair: Any, loop: StreamLoop) -> None:
        async with opened(persist_s=1) as store:
            await store.set("k", 1)
            pair.promote()
            loop.net.silent.add((fake_pair.HOSTS[0], fake_pair.PORT))
            loop.net.reset()
            with pytest.raises(Unavailable):
                await store.get("k")
            before_s = loop.time()
            for _ in range(10):
                await store.get("k")
            assert loop.time() - before_s < 1

    simulated(play)


def test_a_client_that_is_closed_or_another_process_s_says_so_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def play(pair: Any, loop: StreamLoop) -> None:
        store = opened()
        with pytest.raises(RuntimeError, match="async with"):
            await store.get("k")
        async with store:
            await store.set("k", 1)
            with monkeypatch.context() as forked:
                forked.setattr(secure_client.os, "getpid", lambda: -1)
                with pytest.raises(RuntimeError, match="another process"):
                    await store.get("k")
            loop.net.silent.add((fake_pair.HOSTS[0], fake_pair.PORT))
            waiting = asyncio.ensure_future(store.set("k", 2))
            await asyncio.sleep(0.5)
        before_s = loop.time()
        with pytest.raises(Unavailable) as closed:
            await waiting
        assert not closed.value.definite, "the request had already been sent"
        for call in (store.get("k"), store.set("k", 3), store.ask(fake_pair.URLS[0], "GET", "/")):
            with pytest.raises(Unavailable, match="closed") as closed:
                await call
            assert closed.value.definite
        assert loop.time() - before_s < 1

    simulated(play)


def test_a_refusal_after_an_unanswered_try_leaves_the_outcome_open() -> None:
    async def play(pair: Any, loop: StreamLoop) -> None:
        answers = [
            fake_pair._json(502, {"error": "Bad gateway"}),
            fake_pair._json(403, {"error": "Insufficient permissions"}),
            fake_pair._json(403, {"error": "Insufficient permissions"}),
        ]

        async def answer(*_: Any) -> Any:
            return answers.pop(0)

        pair._answer = answer
        async with opened() as store:
            for definite in (False, True):
                with pytest.raises(Forbidden) as refused:
                    await store.set("k", 1)
                assert refused.value.definite is definite

    simulated(play)


def test_a_watch_that_breaks_before_its_first_event_misses_none() -> None:
    async def play(pair: Any, loop: StreamLoop) -> None:
        came_with: list[str] = []
        event = b'id: 6-cd\nevent: set\ndata: {"key":"k","version":2,"value":3}\n\n'
        streams = [b": connected\n\nid: 5-ab\n\n", b": connected\n\n", event]

        async def answer(index: int, request: web.BaseRequest) -> web.StreamResponse:
            came_with.append(request.headers.get("Last-Event-ID", ""))
            response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
            response.force_close()
            await response.prepare(request)
            await response.write(streams.pop(0))
            return response

        pair._answer = answer
        async with opened() as store:
            async for change in store.watch("k"):
                assert (change.kind, change.value) == ("set", 3)
                break
        assert came_with == ["", "5-ab", "5-ab"]

    simulated(play)


def test_streams_that_end_at_once_are_not_asked_for_without_a_pause() -> None:
    async def play(pair: Any, loop: StreamLoop) -> None:
        asked = 0

        async def answer(index: int, request: web.BaseRequest) -> web.StreamResponse:
            nonlocal asked
            asked += 1
            return web.Response(headers={"Content-Type": "text/event-stream"})

        pair._answer = answer
        async with opened() as store:

            async def watch() -> None:
                async for _ in store.watch():
                    pass

            with pytest.raises(TimeoutError):
                await asyncio.wait_for(watch(), 60)
        assert 60 < asked < 600

    simulated(play)
