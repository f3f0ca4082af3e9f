"""A lightweight simulation for litmus tests.

A litmus test is a small concurrent program together with an outcome that must never occur. Each of
its threads writes keys and reads them into named *registers*.

A meaningful result needs tens of thousands of runs, so this simulation has no crashes and injects
only network faults. `InstrumentedRun` also records what happened in a run, so that tests can verify
that the seeds produce different orders, evictions, lost messages and expired leases.
"""

import heapq
import zlib
from collections import Counter
from functools import lru_cache
from random import Random
from typing import Any

from cache_support.step_executor import NodeDisk, StepExecutor
from mesi_cache.core.machine import Machine
from mesi_cache.core.members import initial_members
from mesi_cache.core.messages import Message
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import Operation, Record, Write
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Found, Response, Step, Unavailable

type LitmusTest = dict[str, Any]
MAX_RUN_MS = 60_000.0
# The seed selects one profile: (cache capacity, lease in ms, maximum delay of a slow message in ms,
# probability of a slow message, probability of a loss).
_PROFILES = (
    (8, 2_000, 3.0, 0.1, 0.0),  # Calm network.
    (8, 2_000, 20.0, 0.3, 0.0),  # Heavy reordering.
    (1, 2_000, 3.0, 0.1, 0.0),  # Frequent evictions.
    (2, 2_000, 20.0, 0.2, 0.01),  # Lost and duplicated messages.
    (8, 50, 50.0, 0.2, 0.0),  # Leases expire while grants are in flight.
    (8, 50, 3.0, 0.1, 0.0),  # A one-way partition that outlasts a lease.
)
_PARTITION_MS = 80.0
_FILLER_KEY = " crowd"  # Read only to cause evictions.
_MAX_NODES = 8
# The number of distinct key suffixes. It is coprime to the number of profiles, so that every
# combination of suffix and profile occurs.
_SUFFIX_COUNT = 97


@lru_cache
def _placement(nodes: int) -> Placement:
    return Placement([f"n{number}" for number in range(nodes)])


class InconclusiveError(Exception):
    """A client received a 503, so the run proves nothing."""


class _LitmusNode(StepExecutor):
    """A node of a `LitmusRun`."""

    def __init__(self, run: LitmusRun, machine: Machine, disk: NodeDisk) -> None:
        super().__init__(machine, disk)
        self._run = run

    def new_step(self) -> Step:
        return Step(self._run.now_ms, 0.0)

    def send(self, target: str, message: Message) -> None:
        self._run.send(self.name, target, message)

    def respond(self, token: int, response: Response) -> None:
        self._run.respond(self.name, token, response)


class LitmusRun:
    """One run of one litmus test. The seed determines all events and their order."""

    def __init__(self, test: LitmusTest, seed: int) -> None:
        self.rng = Random(seed)
        capacity, lease_ms, self._slow_ms, self._slow_probability, self._loss_probability = (
            _PROFILES[seed % len(_PROFILES)]
        )
        self._threads: list[list[list[Any]]] = test["threads"]
        self._forbidden: dict[str, int] = test["forbidden"]
        # Usually each thread has its own node. In some runs, four or more threads share three
        # nodes.
        share_nodes = len(self._threads) > 3 and self.rng.random() < 0.3
        placement = _placement(3 if share_nodes else min(_MAX_NODES, max(3, len(self._threads))))
        names = placement.members
        # The suffix varies with the seed, so that different runs store a key on different nodes.
        self._suffix = f".{seed % _SUFFIX_COUNT}"
        self.keys = {op[1] for thread in self._threads for op in thread}
        self.now_ms = 1_000.0
        self._events: list[tuple[float, int, Any, tuple[Any, ...]]] = []
        self._event_count = 0
        records = {key + self._suffix: Record(b"0", 1) for key in (*self.keys, _FILLER_KEY)}
        # One disk is enough, because no node restarts and only a key's home stores it.
        disk = NodeDisk(initial_members(tuple(names)), 1, records=records)
        self.nodes: dict[str, _LitmusNode] = {}
        for name in names:
            settings = Settings(name, capacity, lease_ms, resend_ms=150, call_timeout_ms=50_000)
            machine = Machine(settings, initial_members(tuple(names)), 1)
            machine.epochs.update(dict.fromkeys(names, 1))
            self.nodes[name] = _LitmusNode(self, machine, disk)
        self._forces_evictions = capacity < 8
        # Periodic ticks are cheaper than exact timers and have the same effect.
        self._tick_ms = lease_ms / 2.5 if lease_ms < 1_000 else 40.0
        for name in names:
            self._schedule(self.rng.random() * self._tick_ms, self._tick, name)
        # Calls in flight: (node, token) -> (results, register, continuation). See `_read`.
        self._waiting: dict[tuple[str, int], Any] = {}
        self._running_threads = 0
        self._partition_from_ms = self._partition_until_ms = self.now_ms
        # The (source, target) whose messages are dropped. Empty names mean no partition.
        self._partition: tuple[str, ...] = ("", "")
        if seed % len(_PROFILES) == len(_PROFILES) - 1:
            self._partition = tuple(self.rng.sample(names, 2))
        self.registers: dict[str, int] = {}

    def run(self) -> dict[str, int]:
        """Run the test. Return the registers and the final values of the keys in `forbidden`."""
        rng, names = self.rng, list(self.nodes)
        # Warm up some caches, because violations are caused by stale copies.
        for key in sorted(self.keys):
            for name in names:
                if rng.random() < 0.3:
                    self._read(name, key, None, None)
        if rng.random() < 0.7:
            self._run_until(lambda: not self._waiting)
        self._partition_from_ms, self._partition_until_ms = self.now_ms, self.now_ms + _PARTITION_MS
        # During a partition a write takes a whole lease, so spread the threads to overlap it.
        spread_ms = _PARTITION_MS if self._partition[0] else 3.0
        first_node = rng.randrange(len(names))
        for index, thread in enumerate(self._threads):
            self._running_threads += 1
            name = names[(first_node + index) % len(names)]
            self._schedule(rng.random() * spread_ms, self._next_operation, name, iter(thread))
        if self._forces_evictions:
            for name in names:
                self._schedule(rng.random() * 6.0, self._read, name, _FILLER_KEY, None, None)
        self._run_until(lambda: not self._running_threads)
        final: dict[str, int] = {}
        final_keys = [key for key in self._forbidden if key in self.keys]
        for key in final_keys:
            self._read(rng.choice(names), key, final, key)
        self._run_until(lambda: len(final) == len(final_keys))
        return {**self.registers, **final}

    # --- Clients ---

    def _next_operation(self, name: str, thread: Any) -> None:
        """Start the thread's next operation, which schedules the following one when it ends."""
        operation = next(thread, None)
        if operation is None:
            self._running_threads -= 1
            return
        kind, key, argument = operation
        continuation = (self._next_operation, name, thread)
        if kind == "w":
            self._submit(name, key, Write(b"%d" % argument), (None, None, continuation))
        else:
            self._read(name, key, self.registers, argument, continuation)

    def _read(
        self, name: str, key: str, results: Any, register: Any, continuation: Any = None
    ) -> None:
        """Read `key` on node `name` into `results[register]`, and then schedule `continuation`.

        If `results` is None, the value is discarded. `continuation` is None or a tuple of a
        function and its arguments.
        """
        line = self.nodes[name].machine.cache.lookup(key + self._suffix, self.now_ms)
        if line is not None:
            if results is not None:
                results[register] = int(line.record.value or b"0")
            if continuation is not None:
                self._schedule(self.rng.random(), *continuation)
            return
        self._submit(name, key, None, (results, register, continuation))

    def _submit(self, name: str, key: str, operation: Operation | None, call: Any) -> None:
        node, step = self.nodes[name], Step(self.now_ms, 0.0)
        self._waiting[name, node.machine.cache.submit(step, key + self._suffix, operation)] = call
        node.execute(step)

    def respond(self, name: str, token: int, response: Response) -> None:
        """Complete a call of node `name`."""
        results, register, continuation = self._waiting.pop((name, token))
        if isinstance(response, Unavailable):
            raise InconclusiveError(response.reason)
        if results is not None and isinstance(response, Found):
            results[register] = int(response.value)
        if continuation is not None:
            self._schedule(self.rng.random(), *continuation)

    # --- Event loop and network ---

    def _schedule(self, delay_ms: float, action: Any, *args: Any) -> None:
        self._event_count += 1
        heapq.heappush(self._events, (self.now_ms + delay_ms, self._event_count, action, args))

    def _run_until(self, is_done: Any) -> None:
        events, pop = self._events, heapq.heappop
        while not is_done():
            self.now_ms, _, action, args = pop(events)
            action(*args)
            if self.now_ms > MAX_RUN_MS:
                raise AssertionError("the run made no progress")

    def _deliver(self, name: str, source: str, message: Message) -> None:
        self.nodes[name].receive(source, 1, message)

    def _tick(self, name: str) -> None:
        node, step = self.nodes[name], Step(self.now_ms, 0.0)
        node.machine.tick(step)
        if step.send or step.responses:
            node.execute(step)
        self._schedule(self._tick_ms, self._tick, name)

    def send(self, source: str, target: str, message: Message) -> None:
        """Drop, delay or duplicate a message, as the run's profile specifies."""
        rng = self.rng
        draw = rng.random()
        if draw < self._loss_probability or (
            (source, target) == self._partition
            and self._partition_from_ms <= self.now_ms < self._partition_until_ms
        ):
            return
        max_delay_ms = self._slow_ms if draw > 1 - self._slow_probability else 1.0
        self._schedule(rng.random() * max_delay_ms, self._deliver, target, source, message)
        if self._loss_probability and draw > 1 - self._loss_probability:
            self._schedule(rng.random() * 50.0, self._deliver, target, source, message)


class InstrumentedRun(LitmusRun):
    """A run that counts events, and computes a checksum of their order in `order`."""

    def __init__(self, test: LitmusTest, seed: int) -> None:
        self.order = 0
        self.coverage: Counter[str] = Counter()
        self._last_sent: dict[tuple[Any, ...], float] = {}
        super().__init__(test, seed)

    def run(self) -> dict[str, int]:
        outcome = super().run()
        for node in self.nodes.values():
            for name in node.machine.counts.__slots__:
                self.coverage[name] += getattr(node.machine.counts, name)
        return outcome

    def _schedule(self, delay_ms: float, action: Any, *args: Any) -> None:
        super()._schedule(delay_ms, action, *args)
        if action == self._deliver:
            link, at_ms = args[:2], self.now_ms + delay_ms
            self.coverage["messages"] += 1
            self.coverage["reordered"] += at_ms < self._last_sent.get(link, 0.0)
            self._last_sent[link] = max(at_ms, self._last_sent.get(link, 0.0))

    def _next_operation(self, name: str, thread: Any) -> None:
        self._add_to_checksum("next", name)
        super()._next_operation(name, thread)

    def _deliver(self, name: str, source: str, message: Message) -> None:
        self._add_to_checksum(source, name, type(message).__name__)
        super()._deliver(name, source, message)

    def _add_to_checksum(self, *parts: str) -> None:
        self.order = zlib.crc32(" ".join(parts).encode(), self.order)
