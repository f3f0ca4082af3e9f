"""Litmus runs on a simulated cluster with backups, in which one node fails during the run."""

from collections.abc import Iterator
from random import Random
from typing import Any

from cache_support.litmus_simulation import InconclusiveError, LitmusTest
from cache_support.near_cluster import NearCluster
from cache_support.replicated_cluster import LEASE_MS, Call, Event
from mesi_cache.core.records import Write
from mesi_cache.core.step import Found, Unavailable

NODES = ("n0", "n1", "n2")
# Each fault is a pair of the actions that begin and end it.
FAULTS = (("crash", "start"), ("pause", "resume"), ("isolate", "reconnect"))
FAULT_DURATIONS_MS = (5.0, 1.05 * LEASE_MS, 1.5 * LEASE_MS)


class FailoverRun(NearCluster):
    """One run of one litmus test. The seed determines the delays, the fault and its time.

    A client whose node fails repeats its call on the next node, with the same idempotency key. In
    half of the runs, each thread reads through a near cache of its own, and one of these fails too.
    """

    def __init__(self, test: LitmusTest, seed: int) -> None:
        self._rng, self._test, self._seed = Random(seed), test, seed
        self._threads: dict[str, Iterator[Call]] = {}
        self._waiting: dict[str, Call] = {}
        self._outcome: dict[str, int] = {}
        super().__init__(*NODES)

    def delay_ms(self, event: Event) -> float:
        return self._rng.random() * (10.0 if self._rng.random() < 0.1 else 1.0)

    def run(self) -> dict[str, int]:
        """Run the test. Return the registers and the final values of the keys."""
        rng, threads = self._rng, self._test["threads"]
        keys = sorted({operation[1] for thread in threads for operation in thread})
        for key in keys:
            self.call(rng.choice(NODES), self._stored_key(key), Write(b"0"))
            for name in rng.sample(NODES, 2):  # Leave copies that could become stale.
                self.call(name, self._stored_key(key))
        if threads and self._seed % 4 >= 2:
            self._add_near_caches(len(threads), [self._stored_key(key) for key in keys])
        (begin, end), victim = rng.choice(FAULTS), rng.choice(NODES)
        fault_ms, duration_ms = rng.random() * 8.0, rng.choice(FAULT_DURATIONS_MS)
        self.later(fault_ms, begin, victim)
        self.later(fault_ms + duration_ms, end, victim)
        for index, thread in enumerate(threads):
            self._threads[str(index)] = self._run_thread(index, thread)
            start_ms = rng.choice((0.0, 0.0, min(duration_ms, LEASE_MS), duration_ms))
            self.later(start_ms + rng.random() * 8.0, "continue_thread", str(index))
        self.run_until(self._have_threads_ended)
        self._threads["final"] = self._run_thread(0, [["r", key, key] for key in keys])
        self.continue_thread("final")
        self.run_until(self._have_threads_ended)
        return self._outcome

    def _add_near_caches(self, count: int, keys: list[str]) -> None:
        for index in range(count):
            self.add_client(f"client{index}")
            for key in keys:
                self.borrow(f"client{index}", key)
        self.run_for(100)
        assert self.near_hits or not keys, "no client has received a copy"
        (begin, end), victim = self._rng.choice(FAULTS), self._rng.choice([*self.borrowers])
        self.later(self._rng.random() * 4.0, begin, victim)
        self.later(self._rng.choice(FAULT_DURATIONS_MS), end, victim)

    def _stored_key(self, key: str) -> str:
        return f"{key}.{self._seed}"  # The suffix gives the key another home in each run.

    def _have_threads_ended(self) -> bool:
        for thread, call in list(self._waiting.items()):
            if call.response is not None:
                del self._waiting[thread]
                self.later(self._rng.random(), "continue_thread", thread)
        return not self._threads

    def continue_thread(self, thread: str) -> None:
        call = next(self._threads[thread], None)
        if call is None:
            del self._threads[thread]
        else:
            self._waiting[thread] = call

    def _run_thread(self, index: int, operations: list[list[Any]]) -> Iterator[Call]:
        """Yield each call of a thread, and continue once it has completed."""
        for position, (kind, key, argument) in enumerate(operations):
            write = Write(b"%d" % argument) if kind == "w" else None
            # Only a write without an idempotency key can be made by the line's owner.
            once = f"{index}.{position}" if self._seed % 2 else ""
            client = f"client{index}"
            has_near_cache = write is None and client in self.borrowers
            for attempt in range(2 * len(NODES)):
                name = NODES[(index + attempt) % len(NODES)]
                if name not in self.nodes or name in self.paused:
                    continue
                hit = self.read_near(client, self._stored_key(key)) if has_near_cache else None
                call = hit or self.submit(name, self._stored_key(key), write, once)
                yield call
                if not isinstance(call.response, Unavailable):
                    break
                if not (call.response.definite or once or write is None):
                    raise InconclusiveError(call.response.reason)
            else:
                raise InconclusiveError("no node served the call")
            if write is None:
                assert isinstance(call.response, Found), f"{key} has disappeared"
                self._outcome[argument] = int(call.response.value)
