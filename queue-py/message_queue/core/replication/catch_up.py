"""State transfer: a replica copies the bodies that a seal names and it lacks, then installs it."""

from __future__ import annotations

from itertools import islice

from message_queue.core.messages import (
    Copies,
    CopyRecord,
    Pull,
    RecoveryReply,
    RecoveryRequest,
    ReplicaStatus,
    Seal,
    SealRecord,
    Spans,
    leader_of,
)
from message_queue.core.replication.state import PartitionState
from message_queue.core.replication.step import Quorum, Step
from message_queue.core.sequence_sets import Intervals, SequenceSet

PULL_SPANS = 2_048


class Fetch:
    """Copies puts from peers that hold them, a page at a time, for a seal that needs them.

    Stop and wait: one pull is in flight; each page is bounded by the source, and the next asks for
    what is still missing. What was fetched is persisted before the seal, so the log's order makes
    it durable in time.

    Invariant: ``remaining`` only shrinks; a source is asked only for what it may have.
    """

    def __init__(self, step: Step, state: PartitionState, epoch: int, wanted: SequenceSet) -> None:
        self.epoch = epoch
        self.remaining = wanted
        self._step = step
        self._state = state
        self._sources: dict[int, SequenceSet] = {}
        self._source: int | None = None
        self._asked_ms = 0

    def add_source(self, peer: int, held: SequenceSet) -> None:
        self._sources[peer] = held

    @property
    def done(self) -> bool:
        return not self.remaining

    def lost(self) -> SequenceSet:
        """What no source has."""
        left = self.remaining.copy()
        for held in self._sources.values():
            left = left.minus(held)
        return left

    def ask(self) -> None:
        """Pulls the next page, from a source that has something of it."""
        for peer, held in self._sources.items():
            wanted = self.remaining.common(held)
            if wanted:
                self._source = peer
                self._asked_ms = self._step.now_ms
                spans = tuple(islice(wanted.runs(), PULL_SPANS))
                self._step.send(peer, Pull(self._state.partition, self.epoch, spans))
                return
        self._source = None

    def tick(self) -> None:
        """An unanswered pull goes to the next source, or again to the only one."""
        if self.done or self._step.now_ms - self._asked_ms < 2 * self._step.config.timeout_ms:
            return
        if self._source is not None and len(self._sources) > 1:
            self._sources[self._source] = self._sources.pop(self._source)
        self.ask()

    def take(self, sender: int, message: Copies) -> None:
        """A page came."""
        held = self._sources.get(sender)
        if held is None or message.for_epoch != self.epoch:
            return
        new = tuple(copy for copy in message.copies if self.remaining.discard(copy.epoch, copy.seq))
        if new:
            record = CopyRecord(self._state.partition, self.epoch, new)
            self._step.persist(record, self._state)
        for span in message.missing:
            held.remove_range(*span)
        if not self.done and (new or message.missing):
            self.ask()


class CatchUp:
    """Takes over a leader's seal: fetches the bodies that are not here, then installs it.

    A replica that lost its disk (or part of it) has forgotten its votes too. Before it counts
    again, enough of the *other* replicas must say that they know of no higher epoch: had the lost
    disk helped to elect a later leader, one of those would know. (If it agreed to this very epoch
    in this life, it needs no witnesses: its vote is on its new disk.) This is the recovery of
    Viewstamped Replication (§4.3), for a node that need not have lost everything.

    Invariant: the record is written only when every held put of the summary is in this log.
    """

    def __init__(self, step: Step, state: PartitionState, seal: Seal, *, agreed: bool) -> None:
        self._step = step
        self._state = state
        self._seal = seal
        self._agreed = agreed
        self._witnesses: set[int] = set()
        self._nonce = step.word() % 2**53
        self._asked_ms = step.now_ms
        self._fetch = self._missing()
        self._ask_witnesses()

    @property
    def epoch(self) -> int:
        return self._seal.epoch

    def renew(self, seal: Seal) -> None:
        """A later summary of the same epoch: what was copied stays copied."""
        self._seal = seal
        self._fetch = self._missing()

    def _missing(self) -> Fetch:
        state, seal = self._state, self._seal
        held = SequenceSet.of(seal.summary.held)
        wanted = held.minus(state.bodies())
        if seal.epoch == state.sealed:
            # What this node has seen acked under the same seal after the summary was taken.
            for span in wanted.spans():
                for known in state.records.context.within(span):
                    wanted.remove_range(*known)
        fetch = Fetch(self._step, state, seal.epoch, wanted)
        fetch.add_source(leader_of(seal.epoch), held)
        if wanted:
            fetch.ask()
        return fetch

    def _ask_witnesses(self) -> None:
        if self._trusted:
            return
        for peer in self._deciders().others(self._step.me):
            if peer not in self._witnesses:
                self._step.send(peer, RecoveryRequest(self._state.partition, self._nonce))

    def _deciders(self) -> Quorum:
        """The replicas that the seal names. An election by others than these needs a majority of
        them first, so the same witnesses know of it."""
        return self._step.placement.named(self._state.partition, self._seal.summary.replicas)

    @property
    def _trusted(self) -> bool:
        if self._agreed or self._state.status is ReplicaStatus.VOTER:
            return True
        deciders = self._deciders()
        known = sum(node in self._witnesses for node in deciders.others(self._step.me))
        return known >= deciders.witnesses

    def overruled(self, peer: int, message: RecoveryReply) -> bool:
        """A witness speaks. True: a higher epoch exists, this seal is not the last word."""
        if message.nonce != self._nonce:
            return False
        if message.current_epoch > self._seal.epoch:
            return True
        self._witnesses.add(peer)
        return False

    def on_copies(self, sender: int, copies: Copies) -> None:
        """What the leader has no more was acked meanwhile: its next seal says so."""
        self._fetch.take(sender, copies)

    def tick(self) -> None:
        step = self._step
        self._fetch.tick()
        if step.now_ms - self._asked_ms >= step.config.timeout_ms:
            self._asked_ms = step.now_ms
            self._ask_witnesses()

    def finish(self) -> bool:
        """Installs the seal if everything is here; true if it did."""
        step, state, seal = self._step, self._state, self._seal
        if not self._fetch.done or not self._trusted:
            return False
        if seal.epoch < state.current_epoch:
            return False  # overtaken while the bodies came
        if state.status is not ReplicaStatus.VOTER:
            step.note("copied", state.partition, seal.epoch)
        void = self._void()
        if void:
            step.note("void_dropped", state.partition, seal.epoch, f"{void}")
        step.persist(SealRecord(state.partition, seal.epoch, seal.ring, seal.summary), state)
        return True

    def _void(self) -> Spans:
        """Puts of closed epochs that this node holds and the sealed union does not know: their
        producers were refused or left in doubt, and may have retried since."""
        if self._seal.epoch == self._state.sealed:
            return ()
        known = Intervals(self._seal.summary.context)
        mine = self._state.held.minus(SequenceSet.of(self._seal.summary.held))
        return tuple(span for span in mine.runs() if known.within(span) != (span,))
