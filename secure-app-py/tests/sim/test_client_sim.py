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
    Entry,
    Forbidden,
    NotFound,
    Refused,
    SecureClient,
    Unavailable,
)
from secure_store.client.trust import Trust
from store_support import fake_pair
from testkit.checkers import linearizable
from testkit.history import History, Operation
from testkit.sim import seeds
from testkit.sim.streams import StreamLoop, run_streaming

pytestmark = [pytest.mark.sim, pytest.mark.full]
TRUST = Trust(pin=["00" * 32])
KEYS = ("w", "x", "y", "z")
CLIENTS = 3
SECONDS = 8.0


class Simulation:
    """One seeded run of several clients with random faults."""

    def __init__(self, loop: StreamLoop, rng: Random, coverage: Counter[str]) -> None:
        self.loop, self.rng, self.coverage = loop, rng, coverage
        self.pair = fake_pair.FakePair(loop, rng, coverage)
        self.history = History(clock=lambda: int(loop.time() * 1_000_000))
        self.processes = [loop.process(f"client{n}") for n in range(CLIENTS)]

    async def run(self) -> None:
        await asyncio.sleep(0.1)
        self.pair.fault_rate = 0.06
        workers = [
            process.spawn(self.run_client(process.name, persist_s))
            for process, persist_s in zip(self.processes, (0.1, 1, 12), strict=True)
        ]
        fault_task = asyncio.ensure_future(self.inject_faults())
        await asyncio.wait((fault_task,), timeout=SECONDS)
        assert not fault_task.done(), fault_task.exception()
        fault_task.cancel()
        self.heal()
        await asyncio.gather(*workers)
        self.pair.fault_rate = 0.0
        readers = [p.spawn(self.read_all(p.name)) for p in self.processes]
        await asyncio.gather(*readers)
        result = linearizable.check(self.history, linearizable.VersionedRegister())
        assert result.valid, result

    # Clients

    async def run_client(self, name: str, persist_s: float) -> None:
        async with SecureClient(fake_pair.URLS, "t", trust=TRUST, persist_s=persist_s) as store:
            for number in range(1_000_000):
                if self.loop.time() >= SECONDS:
                    return
                key = self.rng.choice(KEYS)
                kind = self.rng.choice(("read", "write", "write", "cas", "delete"))
                await self.record(name, kind, key, f"{name}-{number}", store)
                await asyncio.sleep(self.rng.choice((0.0, 0.01, 0.3)))

    async def record(self, name: str, kind: str, key: str, value: str, store: SecureClient) -> None:
        """Run one operation, sometimes with a short timeout, and record its outcome."""
        argument: Any = None if kind in ("read", "delete") else value
        if kind == "cas":
            argument = {"expected_version": await self.current_version(store, key), "value": value}
        operation = self.history.invoke(name, kind, key, argument)
        timeout_s = self.rng.choice((None, None, None, None, None, 0.002, 0.03, 1.0))
        try:
            async with asyncio.timeout(timeout_s):
                await self.perform(store, operation)
        except TimeoutError:  # The caller canceled the operation.
            self.coverage["cancelled"] += 1
            self.history.unknown(operation)
        except (Unavailable, Refused) as error:
            self.coverage[f"{type(error).__name__} {error.definite}"] += 1
            if error.definite or kind == "read":
                self.history.fail(operation, info=str(error))
            else:
                self.history.unknown(operation, info=str(error))

    async def current_version(self, store: SecureClient, key: str) -> int:
        """Return the key's version, or 0 if the key is missing or the store is unavailable."""
        try:
            return (await store.get(key)).version
        except (NotFound, Unavailable):
            return 0

    async def perform(self, store: SecureClient, operation: Operation) -> None:
        """Send the operation to the store, and record a definite result in the history."""
        history, key = self.history, operation.key
        match operation.kind:
            case "read":
                try:
                    stored = await store.get(key)
                    history.ok(operation, {"value": stored.value, "version": stored.version})
                except NotFound:
                    history.ok(operation, None)
            case "write":
                history.ok(operation, (await store.set(key, operation.argument)).version)
            case "cas":
                try:
                    result = await store.set(key, **operation.argument)
                    history.ok(operation, result.version)
                except Conflict as error:
                    if not error.definite:
                        raise
                    history.ok(operation, False)
            case "delete":
                await store.delete(key)
                history.ok(operation)

    async def read_all(self, name: str) -> None:
        """Read every key after all faults have healed. Every read must succeed."""
        async with SecureClient(fake_pair.URLS[::-1], "t", trust=TRUST) as store:
            for key in KEYS:
                await self.perform(store, self.history.invoke(name, "read", key))

    # Faults

    async def inject_faults(self) -> None:
        pair, net, rng = self.pair, self.loop.net, self.rng
        faults: dict[str, Callable[[], object]] = {
            "promoted": pair.promote,
            "connections cut": net.reset,
            "node killed": lambda: pair.restart(rng.randrange(2)),
            "node paused": lambda: self.pause_temporarily(rng.choice(pair.nodes)),
            "loop blocked": lambda: self.pause_temporarily(rng.choice(self.processes)),
            "silence": lambda: net.blackholed.add((rng.choice(fake_pair.HOSTS), fake_pair.PORT)),
            "refusing": lambda: net.refusing.add((rng.choice(fake_pair.HOSTS), fake_pair.PORT)),
            "healed": self.heal,
            "breaking": lambda: setattr(net, "reset_probability", 0.1),
        }
        while True:
            await asyncio.sleep(rng.uniform(0.05, 0.8))
            event_name = rng.choice(list(faults))
            self.coverage[event_name] += 1
            faults[event_name]()

    def pause_temporarily(self, process: Any) -> None:
        process.pause()
        self.loop.call_later(self.rng.choice((0.3, 1, 7)), process.resume)

    def heal(self) -> None:
        """End all network faults and pauses. Random faults in request handling continue."""
        net = self.loop.net
        net.reset_probability, self.pair.fault_rate = 0.0, 0.06
        net.refusing.clear()
        for address in sorted(net.blackholed):
            net.end_blackhole(address)
        for process in (*self.pair.nodes, *self.processes):
            process.resume()


def test_client_history_is_linearizable_under_faults() -> None:
    coverage: Counter[str] = Counter()
    for seed in seeds(20):
        rng = Random(seed)

        async def main(loop: StreamLoop, rng: Random = rng) -> None:
            await Simulation(loop, rng, coverage).run()

        try:
            run_streaming(main, rng)
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
    for event_name in (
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
        assert coverage[event_name], (event_name, coverage)


# Individual faults


def run_scenario(scenario: Callable[[Any, StreamLoop], Coroutine[Any, Any, None]]) -> None:
    """Run `play(pair, loop)` with both nodes up and no random faults."""

    async def main(loop: StreamLoop) -> None:
        pair = fake_pair.FakePair(loop, Random(1), Counter())
        await asyncio.sleep(0.1)
        await scenario(pair, loop)

    run_streaming(main, Random(1))


def make_client(**settings: Any) -> SecureClient:
    return SecureClient(fake_pair.URLS, "t", trust=TRUST, **settings)


def test_blocked_event_loop_does_not_cause_timeout() -> None:
    async def scenario(pair: Any, loop: StreamLoop) -> None:
        user = loop.process("user")

        async def write_values() -> None:
            async with make_client(persist_s=5) as store:
                for number in range(20):
                    assert (await store.set("k", number)).version == number + 1

        user_task = user.spawn(write_values())
        for _ in range(10):
            await asyncio.sleep(0.003)
            user.pause()
            loop.call_later(60, user.resume)
            await asyncio.sleep(60)
        await user_task

    run_scenario(scenario)


def test_dead_redirect_does_not_hide_primary() -> None:
    async def scenario(pair: Any, loop: StreamLoop) -> None:
        pair.promote()
        pair._handle_on_replica = lambda *_: fake_pair.json_response(
            421, {"error": "Not the primary", "primary": "https://10.9.9.9:8000"}
        )
        async with make_client(persist_s=5) as store:
            assert (await store.set("k", 1)).version == 1
            before_s = loop.time()
            assert (await store.get("k")).value == 1
            assert loop.time() - before_s < 0.1, "the client must remember the primary"

    run_scenario(scenario)


def test_unresponsive_primary_delays_only_one_request() -> None:
    async def scenario(pair: Any, loop: StreamLoop) -> None:
        async with make_client() as store:
            await store.set("k", 1)
            pair.promote()
            loop.net.blackholed.add((fake_pair.HOSTS[0], fake_pair.PORT))
            loop.net.reset()
            before_s = loop.time()
            assert (await store.get("k")).value == 1
            assert loop.time() - before_s < 1
            before_s = loop.time()
            for _ in range(10):
                await store.get("k")
            assert loop.time() - before_s < 0.5

    run_scenario(scenario)


def lose_primary(pair: Any, loop: StreamLoop) -> None:
    """Make the primary vanish. The replica has all data, but cannot forward any request."""

    def respond(index: int, request: web.BaseRequest) -> web.StreamResponse:
        if request.headers.get("X-Read-From") == "any":
            return pair._read(pair.store, request)
        if "X-Forward" in request.headers:
            return fake_pair.json_response(503, {"error": "Primary is not reached"})
        return fake_pair.json_response(421, {"primary": fake_pair.URLS[0]})

    pair._handle_on_replica = respond
    loop.net.blackholed.add((fake_pair.HOSTS[0], fake_pair.PORT))


def test_reads_continue_from_replica_within_three_seconds() -> None:
    async def scenario(pair: Any, loop: StreamLoop) -> None:
        async with make_client() as store, make_client(read_from="primary") as strict:
            await store.set("k", 1)
            lose_primary(pair, loop)
            for limit_s in (3, 0.5, 0.5):
                before_s = loop.time()
                assert await store.get("k") == Entry(1, 1, stale=True)
                assert loop.time() - before_s < limit_s
            with pytest.raises(Unavailable):
                await strict.get("k")
            loop.net.end_blackhole((fake_pair.HOSTS[0], fake_pair.PORT))
            async with asyncio.timeout(3):
                while (await store.get("k")).stale:  # noqa: ASYNC110 - polls on the virtual clock
                    await asyncio.sleep(0.1)

    run_scenario(scenario)


@pytest.mark.parametrize("has_caught_up", [False, True])
def test_reads_avoid_replica_that_lacks_what_client_has_seen(has_caught_up: bool) -> None:
    async def scenario(pair: Any, loop: StreamLoop) -> None:
        handle = pair._handle

        async def respond_degraded(index: int, request: web.BaseRequest) -> web.StreamResponse:
            response = await handle(index, request)
            response.headers["X-Replication"] = "degraded"
            return response

        async with make_client() as store:
            pair._handle = respond_degraded
            await store.set("k", 1)
            pair._handle = handle
            await asyncio.sleep(0.1)
            if has_caught_up:
                await store.get("k")
            lose_primary(pair, loop)
            if has_caught_up:
                assert (await store.get("k")).stale
            else:
                with pytest.raises(Unavailable, match="Primary is not reached"):
                    await store.get("k")

    run_scenario(scenario)


def test_watch_outlasts_timeout_while_pair_has_no_primary() -> None:
    async def scenario(pair: Any, loop: StreamLoop) -> None:
        lose_primary(pair, loop)
        async with make_client(timeout=5) as store:
            change = asyncio.ensure_future(anext(store.watch()))
            await asyncio.wait((change,), timeout=60)
            assert not change.done()
            loop.net.blackholed.add((fake_pair.HOSTS[1], fake_pair.PORT))
            with pytest.raises(Unavailable):
                await change

    run_scenario(scenario)


def test_closed_client_fails_immediately() -> None:
    async def scenario(pair: Any, loop: StreamLoop) -> None:
        store = make_client()
        async with store:
            await store.set("k", 1)
            loop.net.blackholed.add((fake_pair.HOSTS[0], fake_pair.PORT))
            pending_write = asyncio.ensure_future(store.set("k", 2))
            await asyncio.sleep(0.5)
        before_s = loop.time()
        with pytest.raises(Unavailable) as closed:
            await pending_write
        assert not closed.value.definite, "the request had already been sent"
        for call in (store.get("k"), store.set("k", 3), store.ask(fake_pair.URLS[0], "GET", "/")):
            with pytest.raises(Unavailable, match="closed") as closed:
                await call
            assert closed.value.definite
        assert loop.time() - before_s < 1

    run_scenario(scenario)


def test_client_without_a_block_can_be_closed_and_reopened() -> None:
    async def scenario(pair: Any, loop: StreamLoop) -> None:
        store = make_client()
        await store.set("k", 1)
        await store.close()
        with pytest.raises(Unavailable, match="closed"):
            await store.get("k")
        async with store:
            assert (await store.get("k")).value == 1

    run_scenario(scenario)


@pytest.mark.parametrize("argument", ["timeout", "persist_s"])
def test_zero_timeout_tries_each_node_once(argument: str) -> None:
    async def scenario(pair: Any, loop: StreamLoop) -> None:
        async with make_client(**{argument: 0}) as store:
            await store.set("k", 1)
            assert (await store.get("k")).value == 1
            loop.net.blackholed.update((host, fake_pair.PORT) for host in fake_pair.HOSTS)
            before_s = loop.time()
            with pytest.raises(Unavailable):
                await store.get("k")
            assert loop.time() - before_s < 3

    run_scenario(scenario)


def test_single_dictionary_in_place_of_a_list_is_named() -> None:
    async def scenario(pair: Any, loop: StreamLoop) -> None:
        store: Any = make_client()
        with pytest.raises(TypeError, match="ops"):
            await store.txn({"op": "delete", "key": "k"})
        with pytest.raises(TypeError, match="rules"):
            await store.put_policy("role", {"pattern": "*", "verbs": ["read"]})

    run_scenario(scenario)


def test_rejection_after_unanswered_attempt_is_not_definite() -> None:
    """An error is definite only if no attempt can have applied the write."""

    async def scenario(pair: Any, loop: StreamLoop) -> None:
        responses = [
            fake_pair.json_response(502, {"error": "Bad gateway"}),
            fake_pair.json_response(403, {"error": "Insufficient permissions"}),
            fake_pair.json_response(403, {"error": "Insufficient permissions"}),
        ]

        async def respond(*_: Any) -> Any:
            return responses.pop(0)

        pair._handle = respond
        async with make_client() as store:
            for definite in (False, True):
                with pytest.raises(Forbidden) as rejected:
                    await store.set("k", 1)
                assert rejected.value.definite is definite

    run_scenario(scenario)


def test_watch_that_breaks_before_first_event_misses_nothing() -> None:
    async def scenario(pair: Any, loop: StreamLoop) -> None:
        last_event_ids: list[str] = []
        event = b'id: 6-cd\nevent: set\ndata: {"key":"k","version":2,"value":3}\n\n'
        streams = [b": connected\n\nid: 5-ab\n\n", b": connected\n\n", event]

        async def respond(index: int, request: web.BaseRequest) -> web.StreamResponse:
            last_event_ids.append(request.headers.get("Last-Event-ID", ""))
            response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
            response.force_close()
            await response.prepare(request)
            await response.write(streams.pop(0))
            return response

        pair._handle = respond
        async with make_client() as store:
            async for change in store.watch("k"):
                assert (change.kind, change.value) == ("set", 3)
                break
        assert last_event_ids == ["", "5-ab", "5-ab"]

    run_scenario(scenario)


def test_watch_backs_off_when_streams_end_immediately() -> None:
    async def scenario(pair: Any, loop: StreamLoop) -> None:
        request_count = 0

        async def respond(index: int, request: web.BaseRequest) -> web.StreamResponse:
            nonlocal request_count
            request_count += 1
            return web.Response(headers={"Content-Type": "text/event-stream"})

        pair._handle = respond
        async with make_client() as store:

            async def watch() -> None:
                async for _ in store.watch():
                    pass

            with pytest.raises(TimeoutError):
                await asyncio.wait_for(watch(), 60)
        assert 60 < request_count < 600

    run_scenario(scenario)
