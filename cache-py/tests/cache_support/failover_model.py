"""A bounded model checker for failover, on the real core.

Heartbeats make the state space far too large for the exhaustive search of `model_checker.py`. This
search instead starts from the one schedule in which nothing goes wrong except the case's own fault.
It explores every schedule that *deviates* from it at most a given number of times, as in
delay-bounded scheduling (Emmi, Qadeer and Rakamaric, POPL 2011). Before any message or job other
than a heartbeat or a lease grant, the search tries each of the `DEVIATIONS`.

Every node reads and increments one key at the start and after each of its view changes.
`ReplicatedCluster` checks after every event that no read is stale and that every holder has every
acknowledged write. At the end, all keys must have a backup again, and each increment must have been
applied at most once.
"""

import pickle
from dataclasses import dataclass

from cache_support.near_cluster import ROUTINE_LANE, NearCluster
from cache_support.replicated_cluster import LEASE_MS, MAX_WAIT_MS, Call, Event
from mesi_cache.core.records import Incr
from mesi_cache.core.replication_messages import Heartbeat, LeaseGrant
from mesi_cache.core.step import Found, Unavailable, WriteResult

LONG_MS = 1.25 * LEASE_MS
DEVIATIONS = ("overtaken", "late", "dropped", "restart", "crash", "pause", "isolate")
# The key's home is "a", and its backup is "b". Each case lists (delay, action, node).
CASES: dict[str, tuple[tuple[float, str, str], ...]] = {
    "failover_none": (),
    "failover_home_restarts": ((1, "crash", "a"), (2, "start", "a")),
    "failover_home_returns": ((1, "crash", "a"), (LONG_MS, "start", "a")),
    "failover_home_is_cut_off": ((1, "isolate", "a"), (LONG_MS, "reconnect", "a")),
    "failover_backup_returns": ((1, "crash", "b"), (LONG_MS, "start", "b")),
    "failover_handover": ((1, "leave", "a"), (50, "crash", "a"), (51, "start", "a")),
}
# In these cases, the client "x" also borrows the key, at the start and after each view change.
CASES |= {name.replace("failover", "near"): faults for name, faults in CASES.items()}
CASES["near_handover_with_frozen_client"] = (
    (0.9, "pause", "x"),
    (1, "leave", "a"),
    *((LONG_MS, *action) for action in (("resume", "x"), ("crash", "a"), ("start", "a"))),
)


class _World(NearCluster):
    """A cluster with the workload of the model, and the deviations that led to its state."""

    def __init__(self, case: str) -> None:
        super().__init__("a", "b", "c")
        self.key = self.key_stored_by("a", "b")
        self.calls: list[Call] = []
        self.trace: list[str] = []
        self._view_numbers: dict[str, int] = {}
        self.run_for(1)
        if case.startswith("near"):
            self.add_client("x")
            self.calls.append(self.submit("c", self.key, Incr(1)))
            self.run_until(lambda: self.calls[0].response)
            self.borrow("x", self.key)
            self.run_until(lambda: self.near_hits)
        self.deadline_ms = self.now_ms + MAX_WAIT_MS
        for delay_ms, action, name in CASES[case]:
            self.later(delay_ms, action, name)

    def start_calls(self) -> None:
        for name in [name for name in self.nodes if name not in self.paused]:
            if self._view_numbers.get(name) != self.view(name).number:
                self._view_numbers[name] = self.view(name).number
                self.calls += [self.submit(name, self.key, op) for op in (None, Incr(1), None)]
                for client in self.borrowers:
                    self.borrow(client, self.key)

    def is_finished(self) -> bool:
        return (
            all(_is_routine(event) for event in self.events)
            and all(call.response is not None for call in self.calls)
            and self.is_in_sync()
        )

    def deviate(self, deviation: str, event: Event) -> None:
        """Apply `deviation` instead of handling `event` normally."""
        self.trace.append(f"{deviation}: {event}")
        match deviation:
            case "overtaken" | "late":
                self.schedule(event, LONG_MS if deviation == "late" else 0.5)
                return
            case "dropped":
                return
            case "restart" | "crash":
                self.crash(event.target)
                self.later(LONG_MS if deviation == "crash" else 0.5, "start", event.target)
            case "pause":
                self.pause(event.target)
                self.later(LONG_MS, "resume", event.target)
            case "isolate":
                self.isolate(event.source)
                self.later(LONG_MS, "reconnect", event.source)
        self.handle(event)

    def check_increments(self) -> None:
        responses = [call.response for call in self.calls if call.operation is not None]
        results = [item.outcome.value for item in responses if isinstance(item, WriteResult)]
        unknown = sum(isinstance(item, Unavailable) and not item.definite for item in responses)
        assert len({*results}) == len(results), f"two increments had the same result: {results}"
        final = self.call("c", self.key)
        assert not isinstance(final, Unavailable), f"the key is not served at the end: {final}"
        total = int(final.value) if isinstance(final, Found) else 0
        assert len(results) <= total <= len(results) + unknown, (
            f"{len(results)} acknowledged and {unknown} unknown increments add up to {total}"
        )


def _is_routine(event: Event) -> bool:
    is_client_lease = event.lane == ROUTINE_LANE or event.action == "keep_alive"
    return is_client_lease or isinstance(event.message, Heartbeat | LeaseGrant)


@dataclass
class BoundedResult:
    """Statistics of one search."""

    deviations: int
    schedules: int = 0
    choice_points: int = 0

    def __str__(self) -> str:
        return f"{self.schedules} schedules with up to {self.deviations} deviations"


def explore_failover(case: str, *, deviations: int = 1, stride: int = 1) -> BoundedResult:
    """Explore the schedules of `case`. With a `stride` of n, try only every nth deviation.

    Raises:
        AssertionError: A check failed. The message lists the deviations that led to the failure.
    """
    result = BoundedResult(deviations)
    _run(_World(case), deviations, stride, result, None)
    return result


def _run(
    world: _World,
    budget: int,
    stride: int,
    result: BoundedResult,
    first_move: tuple[str, Event] | None,
) -> None:
    """Run `world` to its end, and then explore the branches that the budget allows."""
    branches: list[tuple[bytes, str, Event]] = []
    try:
        if first_move is not None:
            world.deviate(*first_move)
        world.start_calls()
        while not world.is_finished():
            assert world.now_ms < world.deadline_ms, "the cluster does not recover"
            event = world.next_event()
            if event is None:
                continue
            if budget and not event.action and not _is_routine(event):
                branches += _branch(world, event, stride, result)
            world.handle(event)
            world.start_calls()
        world.check_increments()
    except AssertionError as error:
        raise AssertionError("\n".join([str(error), *world.trace])) from error
    result.schedules += 1
    for packed, deviation, event in branches:
        _run(pickle.loads(packed), budget - 1, stride, result, (deviation, event))  # noqa: S301 - trusted data


def _branch(
    world: _World, event: Event, stride: int, result: BoundedResult
) -> list[tuple[bytes, str, Event]]:
    selected = []
    for deviation in DEVIATIONS:
        result.choice_points += 1
        is_possible = deviation != "dropped" or event.message is not None  # Jobs are never lost.
        if is_possible and result.choice_points % stride == 0:
            selected.append(deviation)
    packed = pickle.dumps(world, pickle.HIGHEST_PROTOCOL) if selected else b""
    return [(packed, deviation, event) for deviation in selected]
