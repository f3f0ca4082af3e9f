"""Lessons on the lock state machine."""

from lock_manager.core.locks.commands import (
    RULES_VERSION,
    Acquire,
    Batch,
    Command,
    LockRequest,
    Release,
)
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import Acquired, Deadlock, Outcomes
from testkit.lessons.narration import explain, show, show_table, step

WAIT_MS = 60_000


class _Replica:
    """One node's state machine, and its position in the log."""

    def __init__(self) -> None:
        self.machine = LockMachine()
        self.applied_index = 0

    def apply(self, at_ms: int, *commands: Command) -> Outcomes:
        self.applied_index += 1
        return self.machine.apply(
            self.applied_index, Batch(at_ms, list(commands), 0, RULES_VERSION)
        )

    def holders(self, name: str) -> list[str]:
        lock = self.machine.table.locks.get(name)
        return [hold.client_id for hold in lock.iter_holds()] if lock else []

    def waiters(self, name: str) -> list[str]:
        lock = self.machine.table.locks.get(name)
        return [entry.waiter.client_id for entry in lock.queue_entries()] if lock else []

    def describe(self, name: str) -> tuple[str, str]:
        return ", ".join(self.holders(name)) or "-", ", ".join(self.waiters(name)) or "-"

    def wait_for_edges(self) -> list[str]:
        return [
            f"{waiter} --waits for '{name}', held by--> {holder}"
            for name in self.machine.table.locks
            for waiter in self.waiters(name)
            for holder in self.holders(name)
        ]


def _acquire(client_id: str, name: str, ttl_ms: int = 0) -> Acquire:
    return Acquire(client_id, (LockRequest(name),), WAIT_MS, ttl_ms)


def replicate_state_machine() -> None:
    """Apply one log on three nodes, one of which lags, and show that they reach the same state."""
    explain(
        "Raft gives every node the same log. Each entry has commands and the leader's time. "
        "In this lesson, node3 is slow and receives the entries only at the end."
    )
    log: list[tuple[int, str, list[Command]]] = [
        (0, "ann acquires 'printer' with a lease of 5 s.", [_acquire("ann", "printer", 5000)]),
        (1000, "bob requests 'printer' and has to wait.", [_acquire("bob", "printer", 5000)]),
        (2000, "cyd requests 'printer' and waits behind bob.", [_acquire("cyd", "printer", 5000)]),
        (
            5001,
            "ann has crashed. The leader appends an empty entry, which only advances the time. "
            "Applying it expires ann's lease and grants the lock to the first waiter.",
            [],
        ),
        (6000, "bob releases 'printer'.", [Release("bob", "printer")]),
    ]
    replicas = {name: _Replica() for name in ("node1", "node2", "node3")}

    def show_replicas() -> None:
        show_table(
            ("node", "entries applied", "time in the log", "holder", "waiters"),
            [
                (
                    name,
                    each.applied_index,
                    f"{each.machine.now_ms / 1000:.1f} s",
                    *each.describe("printer"),
                )
                for name, each in replicas.items()
            ],
        )

    for index, (at_ms, caption, commands) in enumerate(log, 1):
        step(f"Entry {index}, at {at_ms / 1000:.1f} s: {caption}")
        for name in ("node1", "node2"):
            replicas[name].apply(at_ms, *commands)
        show_replicas()
    step(
        "Much later, node3 applies all five entries at once. Its own clock plays no part, so it "
        "expires the same lease at the same entry and reaches the same state."
    )
    for at_ms, _, commands in log:
        replicas["node3"].apply(at_ms, *commands)
    show_replicas()


def form_deadlock() -> None:
    """Let three clients wait for each other, and show the wait-for graph after each request."""
    replica = _Replica()
    names = ("disk", "printer", "scanner")

    def show_state() -> None:
        show_table(
            ("lock", "holder", "waiters"), [(name, *replica.describe(name)) for name in names]
        )
        show(
            "Wait-for graph:", *(f"  {edge}" for edge in replica.wait_for_edges() or ["(no edges)"])
        )

    explain("Three clients each take one lock. No client waits yet.")
    replica.apply(0, *map(_acquire, ("ann", "bob", "cyd"), names, strict=False))
    show_state()
    for client_id, name in (("ann", "printer"), ("bob", "scanner")):
        step(f"{client_id} also requests '{name}' and has to wait. That adds an edge to the graph.")
        replica.apply(0, _acquire(client_id, name))
        show_state()
    step(
        "cyd requests 'disk', which ann holds. Before cyd may wait, the state machine follows the "
        "edges that start at ann. They lead back to cyd, so none of the three could ever continue."
    )
    (reply,) = replica.apply(0, _acquire("cyd", "disk")).replies
    assert isinstance(reply, Deadlock), reply
    show(f"Response to cyd: 409, deadlock: {' -> '.join((*reply.cycle, reply.cycle[0]))}")
    step("The request that would have closed the cycle was rejected. cyd releases 'scanner'.")
    for resolution in replica.apply(0, Release("cyd", "scanner")).resolutions:
        assert isinstance(resolution.reply, Acquired), resolution
        show(f"Response to {resolution.reply.client_id}: 200, acquired")
    show_state()
