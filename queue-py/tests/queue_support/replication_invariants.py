"""Invariants of the replication core, which simulations check after each step.

The `check_*` functions inspect the current state of one node or of all nodes. `CommitHistory`
records everything that was ever committed, including records that the nodes have since discarded,
and checks each new leader against that history.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate

from message_queue.core.messages import Ack, LogEntry, Put, Puts, ReplicaStatus, sizes_of
from message_queue.core.replication import PartitionState, Replicator
from message_queue.core.sequence_sets import Intervals, SequenceSet


def check_state(state: PartitionState) -> None:
    """Assert that a partition's stored state is internally consistent."""
    where = f"partition {state.partition}"
    assert state.sealed <= state.current_epoch, f"{where}: sealed epoch exceeds current epoch"
    for span in state.held.spans():
        assert state.records.context.within(span) == (span,), (
            f"{where}: a held put is not in the context"
        )
    for setting in state.records.settings.values():
        assert state.records.context.has(setting.epoch, setting.seq), (
            f"{where}: a setting is not in the context"
        )
    if state.status is ReplicaStatus.VOTER:
        assert state.sealed > 0, f"{where}: voter without a seal"


def check_node(node: Replicator) -> None:
    """Assert that a node's roles and sequence numbers agree with its stored state."""
    for partition, replica in node.replicas.items():
        where = f"node {node.config.node}, partition {partition}"
        leadership, state = replica.leadership, replica.state
        assert leadership is None or replica.election is None, f"{where}: leader and candidate"
        if leadership is not None:
            epoch, last = leadership.epoch, leadership.last
            assert leadership.committed <= last, f"{where}: committed what was never appended"
            assert leadership.own_match <= last, f"{where}: synced records that were never appended"
            assert state.sealed == epoch, f"{where}: leads an epoch that it has not sealed"
            assert state.current_epoch == epoch, f"{where}: leads an outdated epoch"


def check_leaders(nodes: Iterable[tuple[Replicator, int]]) -> None:
    """Assert that at most one node may serve each partition.

    Each item of `nodes` pairs a node with the current time on that node's own clock.
    """
    serving: dict[int, int] = {}
    for node, now_ms in nodes:
        for partition in node.replicas:
            if node.may_serve(partition, now_ms):
                serving_node = serving.setdefault(partition, node.config.node)
                assert serving_node == node.config.node, (
                    f"partition {partition} is served by nodes {serving_node} "
                    f"and {node.config.node}"
                )


class CommitHistory:
    """An outside observer's record of everything that the cluster proposed and committed."""

    def __init__(self) -> None:
        self._entries: dict[tuple[int, int, int], LogEntry] = {}
        self._puts: dict[int, SequenceSet] = {}
        self._acked: dict[int, Intervals] = {}
        self._proposed_acks: dict[int, Intervals] = {}
        self._committed: dict[int, Intervals] = {}

    def record_proposal(self, partition: int, epoch: int, entries: Iterable[LogEntry]) -> None:
        """Record entries that a leader appended, and assert that no LSN is assigned twice."""
        for entry in expand_runs(entries):
            key = (partition, epoch, entry.seq)
            assert key not in self._entries, f"LSN {key} was assigned twice"
            self._entries[key] = entry
            if isinstance(entry, Ack):
                proposed_acks = self._proposed_acks.setdefault(partition, Intervals())
                for span in entry.targets:
                    proposed_acks.add(*span)

    def record_commit(
        self,
        partition: int,
        epoch: int,
        first: int,
        upto: int,
        durable_states: Mapping[int, Sequence[PartitionState]],
        groups: Sequence[Sequence[int]],
    ) -> None:
        """Record that a leader committed `first` to `upto`, and assert that this is justified.

        `durable_states` maps each node to the state of its disk at its last completed sync. It also
        includes the states from before any simulated corruption, because those counted toward a
        majority at the time. Each replica set in `groups` must have the records on a majority.
        """
        span = (epoch, first, upto)
        durable_nodes = {
            node
            for node, states in durable_states.items()
            if any(state.records.context.within(span) == (span,) for state in states)
        }
        for group in groups:
            assert sum(node in durable_nodes for node in group) > len(group) // 2, (
                f"partition {partition}: {span} is committed, "
                f"but durable only on {durable_nodes} of {group}"
            )
        self._committed.setdefault(partition, Intervals()).add(*span)
        for seq in range(first, upto + 1):
            match self._entries[partition, epoch, seq]:
                case Put():
                    self._puts.setdefault(partition, SequenceSet()).add(epoch, seq)
                case Ack(_, targets):
                    for target in targets:
                        self._acked.setdefault(partition, Intervals()).add(*target)
                case _:
                    pass

    def check_new_leader(self, partition: int, state: PartitionState) -> None:
        """Assert that a new leader has every committed record and holds no acked message."""
        for span in self._committed.get(partition, Intervals()).spans():
            assert state.records.context.within(span) == (span,), (
                f"partition {partition}: the new leader lacks the committed records {span}"
            )
        acked = self._acked.get(partition, Intervals())
        for span in state.held.spans():
            reappeared = acked.within(span)
            assert not reappeared, (
                f"partition {partition}: {reappeared} reappeared after being acked"
            )
        proposed_acks = self._proposed_acks.get(partition, Intervals())
        for span in self._puts.get(partition, SequenceSet()).difference(state.held).spans():
            acked_spans = proposed_acks.within(span)
            acked_count = sum(last - first + 1 for _, first, last in acked_spans)
            assert acked_count == span[2] - span[1] + 1, (
                f"partition {partition}: {span} is lost without an ack"
            )

    def check_held(self, partition: int, state: PartitionState) -> None:
        """Assert that a serving leader holds no message that was acked."""
        acked = self._acked.get(partition, Intervals())
        for span in state.held.spans():
            reappeared = acked.within(span)
            assert not reappeared, (
                f"partition {partition}: {reappeared} is held again after its ack"
            )


def expand_runs(entries: Iterable[LogEntry]) -> Iterator[LogEntry]:
    """Yield the entries, with each run expanded into individual puts."""
    for entry in entries:
        if type(entry) is Puts:
            for offset, body in enumerate(bodies_of(entry)):
                yield Put(entry.seq + offset, entry.meta, body)
        else:
            yield entry


def bodies_of(puts: Puts) -> list[bytes]:
    """Split a run into its bodies."""
    sizes, bodies = sizes_of(puts), puts.bodies
    return [bodies[end - size : end] for end, size in zip(accumulate(sizes), sizes, strict=True)]
