"""The boundary at which a violated invariant of the replication core stops the node.

Steps of the core run inside request handlers, peer connections, timers and the log's callbacks.
Each of these would handle an exception differently, for example with a 500 response. The node
therefore catches `InvariantViolation` around the step itself.

Each check takes constant time and reads only the node's own state, so no client or peer can trigger
one. `tests/queue_support/replication_invariants.py` has the costlier checks. The rules are:

* `Step.persist`: A partition's epoch and seal never fall, and the seal never exceeds the epoch.
* `Leadership._append`: A leader appends only in its current, sealed epoch.
* `Leadership._commit`: A record is committed only if it has been appended.
* `Replicator.on_durable`: A batch is reported as durable only if it has been written.
* `Store.persist`, which halts the log itself: Batches reach the log in order.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Concatenate

from message_queue.core.messages import Member
from message_queue.core.operations import ChangeRing
from message_queue.core.replication import (
    Draft,
    Effects,
    PartitionState,
    ReplicationConfig,
    Replicator,
)
from message_queue.core.replication.membership import ChangeOutcome
from message_queue.core.replication.replicator import NO_ANNOUNCEMENTS
from message_queue.vendor.nodekit.invariants import InvariantViolation


def _guard[**P](
    step: Callable[Concatenate[Replicator, P], Effects],
) -> Callable[Concatenate[HaltingReplicator, P], Effects]:
    def guarded(core: HaltingReplicator, /, *args: P.args, **kwargs: P.kwargs) -> Effects:
        if not core.is_halted:
            try:
                return step(core, *args, **kwargs)
            except InvariantViolation as violation:
                core.halt(violation)
        return Effects()

    return guarded


class HaltingReplicator(Replicator):
    """A `Replicator` that discards the effects of a step that violates an invariant.

    It then calls `on_halt` with the reason, leads no partition, and ignores all later steps.
    """

    def __init__(
        self,
        config: ReplicationConfig,
        states: dict[int, PartitionState],
        restored_ms: int,
        now_ms: int,
        on_halt: Callable[[str], None],
    ) -> None:
        super().__init__(config, states, restored_ms, now_ms)
        self.is_halted = False
        self._on_halt = on_halt

    def halt(self, violation: InvariantViolation) -> None:
        """Stop serving and voting, without sending or storing anything."""
        self.is_halted = True
        for replica in self.replicas.values():
            replica.leadership = replica.election = None
        self._on_halt(str(violation))

    tick = _guard(Replicator.tick)
    receive_all = _guard(Replicator.receive_all)
    on_peer_connected = _guard(Replicator.on_peer_connected)
    on_peer_disconnected = _guard(Replicator.on_peer_disconnected)
    on_durable = _guard(Replicator.on_durable)
    on_bodies_read = _guard(Replicator.on_bodies_read)
    on_damage = _guard(Replicator.on_damage)
    withdraw_all = _guard(Replicator.withdraw_all)
    on_disk_changed = _guard(Replicator.on_disk_changed)
    on_paused = _guard(Replicator.on_paused)
    transfer_all = _guard(Replicator.transfer_all)

    def propose_all(
        self, batches: Sequence[tuple[int, tuple[Draft, ...]]], now_ms: int
    ) -> tuple[list[int], Effects]:
        """Replicate batches like `Replicator.propose_all`. After a violation, reject them all."""
        if not self.is_halted:
            try:
                return super().propose_all(batches, now_ms)
            except InvariantViolation as violation:
                self.halt(violation)
        return [0] * len(batches), Effects()

    def change_ring(
        self, request: ChangeRing, now_ms: int, announced: Mapping[int, Member] = NO_ANNOUNCEMENTS
    ) -> ChangeOutcome:
        """Propose a change like `Replicator.change_ring`. After a violation, reject it."""
        try:
            return super().change_ring(request, now_ms, announced)
        except InvariantViolation as violation:
            self.halt(violation)
            return None
