"""The safety checks that run in production. Each takes constant time.

A violation means that the code or the hardware is faulty, so the process stops before it acts on
the broken state. The more expensive checks are in `tests/store_support/invariants.py`.

The engine checks each step before it carries out the effects. A violation halts the node with exit
code 1 and without a handover. The rules are:

* The epoch, the durable position and the decided position never fall.
* No record is visible before it is durable, or acknowledged before it is decided.
* On the witness, the pair (epoch, revision) never falls, and an epoch keeps its primary.

`storage/writer/writer.py` also checks that records are appended and applied without a gap.
"""

from secure_store.core.replication.effects import Effects, InstallSnapshot
from secure_store.core.replication.pair import PairState
from secure_store.core.replication.witness import WitnessRecord
from secure_store.vendor.nodekit.invariants import InvariantViolation


class SafetyMonitor:
    """The checker of each step of the replication state machine, given its initial state."""

    def __init__(self, state: PairState) -> None:
        # The values after the previous step.
        self._epoch = state.desired.epoch
        self._visible_seq = state.visible_seq
        self._durable_seq = state.durable_seq
        # The number of the latest operation that installs a snapshot, or 0 if there was none.
        self._install_number = 0

    def check(self, state: PairState, effects: Effects) -> None:
        """Check the result of one step, before the node carries out its effects.

        Raises:
            InvariantViolation: The step has broken a safety rule.
        """
        epoch, visible_seq, durable_seq = state.desired.epoch, state.visible_seq, state.durable_seq
        if epoch < self._epoch:
            raise InvariantViolation(f"the epoch fell from {self._epoch} to {epoch}")
        self._epoch = epoch
        for op in effects.persist:
            if isinstance(op, InstallSnapshot):
                self._install_number = op.number
        if state.in_flight and state.in_flight[0].number <= self._install_number:
            # The snapshot may be shorter than the log that it replaces. Until it is durable, the
            # positions describe parts of both, and the peer's messages determine them.
            self._visible_seq = self._durable_seq = 0
            return
        if visible_seq < self._visible_seq:
            raise InvariantViolation(
                f"the decided position fell from {self._visible_seq} to {visible_seq}"
            )
        if durable_seq < self._durable_seq:
            raise InvariantViolation(
                f"the durable position fell from {self._durable_seq} to {durable_seq}"
            )
        if not visible_seq <= durable_seq <= state.last.seq:
            raise InvariantViolation(
                f"the positions are out of order: record {visible_seq} is visible, record "
                f"{durable_seq} is durable, and the log ends at record {state.last.seq}"
            )
        if effects.done and effects.done[-1].seq > visible_seq:
            raise InvariantViolation(
                f"record {effects.done[-1].seq} is acknowledged, but only record {visible_seq} "
                "is decided"
            )
        self._visible_seq, self._durable_seq = visible_seq, durable_seq


def check_witness_record(previous: WitnessRecord, record: WitnessRecord) -> None:
    """Check a change of the witness's record before it is stored.

    Raises:
        InvariantViolation: The change would take back an earlier promise.
    """
    old, new = (previous.epoch, previous.revision), (record.epoch, record.revision)
    if new < old:
        raise InvariantViolation(f"the witness's epoch and revision fell from {old} to {new}")
    if record.epoch == previous.epoch and record.primary_id != previous.primary_id:
        raise InvariantViolation(
            f"the primary of epoch {record.epoch} changed from {previous.primary_id!r} to "
            f"{record.primary_id!r}"
        )
