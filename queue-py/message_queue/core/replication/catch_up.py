"""State transfer: how a follower copies a partition and installs a leader's seal.

The leader repeats its seal until the follower replies. The follower keeps the first seal, so its
work only shrinks. The records that it misses meanwhile follow in another, shorter round.
"""

from msgspec.structs import replace

from message_queue.core.messages import (
    Copies,
    DiskState,
    RecoveryReply,
    RecoveryRequest,
    ReplicaStatus,
    Seal,
    SealRecord,
    leader_of,
)
from message_queue.core.replication.election import Fetch
from message_queue.core.replication.state import PartitionState, RecordSet
from message_queue.core.replication.step import Quorum, Step
from message_queue.core.sequence_sets import Intervals, SequenceSet, Spans


def is_duplicate_seal(state: PartitionState, message: Seal) -> bool:
    """Return whether a seal is already installed and covers no record that this node lacks."""
    if message.epoch != state.sealed or state.status is not ReplicaStatus.VOTER:
        return False
    context = state.records.context
    return all(context.within(span) == (span,) for span in message.summary.context)


class CatchUp:
    """The installation of a leader's seal, which first fetches the missing bodies.

    A replica that lost all or part of its disk has also forgotten its votes. Before it counts
    again, enough other replicas must confirm, as confirmers, that they know no higher epoch. If the
    lost vote helped to elect a later leader, at least one of them would know. No confirmers are
    needed if the current incarnation voted in this epoch, because that vote is on the new disk.

    This is the recovery protocol of Viewstamped Replication (§4.3), extended to a node that may
    have lost only some of its data.

    The seal is written only after every held put in its summary is in the local log.

    Of N replicas, N - majority + 1 must confirm. With three replicas, those are both others.
    """

    def __init__(
        self, step: Step, state: PartitionState, seal: Seal, *, voted_in_epoch: bool
    ) -> None:
        self._step = step
        self._state = state
        self._seal = seal
        """The first seal received for this epoch, without the puts that were acked since."""
        self._voted_in_epoch = voted_in_epoch
        """Whether this incarnation voted in the seal's epoch, so that it needs no confirmers."""
        self._confirmers: set[int] = set()
        """The peers that have replied to `_nonce` with an epoch no higher than the seal's."""
        self._nonce = step.random_bits() % 2**53
        """A random number in each request, by which replies to earlier attempts are ignored.
        """
        self._last_request_ms = step.now_ms
        self._fetch = self._start_fetch()
        """The transfer of the puts that `_seal` holds and this node lacks."""
        self._request_confirmations()

    @property
    def epoch(self) -> int:
        """The epoch of the seal that is being installed."""
        return self._seal.epoch

    @property
    def source(self) -> int | None:
        """The leader from which bodies are being fetched, or None if no body is missing."""
        return None if self._fetch.done else leader_of(self._seal.epoch)

    def on_later_seal(self, seal: Seal) -> None:
        """Stop needing the puts that another seal of the same epoch shows as acked.

        Its new puts are ignored. On a busy queue, some puts of every seal are acked before they can
        be fetched, so a follower that always switched to the latest seal would never finish.
        """
        held = SequenceSet.from_chunks(self._seal.summary.held)
        for acked in RecordSet.from_summary(seal.summary).find_acked(held):
            held.remove_range(*acked)
            self._fetch.remaining.remove_range(*acked)
        self._seal = replace(self._seal, summary=replace(self._seal.summary, held=held.chunks()))

    def _start_fetch(self) -> Fetch:
        state, seal = self._state, self._seal
        held = SequenceSet.from_chunks(seal.summary.held)
        fetch = Fetch(self._step, state, seal.epoch, held.difference(state.bodies()))
        fetch.add_source(leader_of(seal.epoch), held)
        self._skip_appended(fetch)
        if self._step.disk is not DiskState.EXHAUSTED:
            fetch.request_page()
        return fetch

    def _skip_appended(self, fetch: Fetch) -> None:
        """Do not fetch the puts that appends of the seal's epoch have stored or acked.

        Appends can bring this node up to date, after which the leader sends no further seal.
        """
        if self._seal.epoch == self._state.sealed:
            for covered in self._state.records.context.spans():
                fetch.remaining.remove_range(*covered)

    def _request_confirmations(self) -> None:
        if self._is_confirmed:
            return
        for peer in self._confirmer_quorum().others(self._step.me):
            if peer not in self._confirmers:
                self._step.send(peer, RecoveryRequest(self._state.partition, self._nonce))

    def _confirmer_quorum(self) -> Quorum:
        """Return the replicas that the seal names, from which the confirmers are drawn.

        These confirmers suffice even if the partition has moved since, because the election that
        moved it needed a majority of these replicas.
        """
        return self._step.placement.sealed_quorum(
            self._state.partition, self._seal.summary.replicas
        )

    @property
    def _is_confirmed(self) -> bool:
        """Whether this replica needs no confirmers, or enough of them have confirmed the epoch."""
        if self._voted_in_epoch or self._state.status is ReplicaStatus.VOTER:
            return True
        quorum = self._confirmer_quorum()
        confirmations = sum(node in self._confirmers for node in quorum.others(self._step.me))
        return confirmations >= quorum.required_confirmers

    def on_confirmation(self, peer: int, message: RecoveryReply) -> bool:
        """Count a confirmer's reply. Return True if it shows that the seal's epoch is outdated."""
        if message.nonce != self._nonce:
            return False
        if message.current_epoch > self._seal.epoch:
            return True
        self._confirmers.add(peer)
        return False

    def on_copies(self, sender: int, copies: Copies) -> None:
        """Store fetched bodies.

        A body that the leader no longer has was acked in the meantime, and its next seal will show
        that.
        """
        self._fetch.on_copies(sender, copies)

    def tick(self) -> None:
        """Resend requests for bodies and confirmers that have timed out."""
        step = self._step
        self._skip_appended(self._fetch)
        if step.disk is not DiskState.EXHAUSTED and step.now_ms > step.copying_until_ms:
            self._fetch.tick()
        if step.now_ms - self._last_request_ms >= step.config.timeout_ms:
            self._last_request_ms = step.now_ms
            self._request_confirmations()

    def try_finish(self) -> bool:
        """Install the seal if all bodies and confirmers are present. Return True on success."""
        step, state, seal = self._step, self._state, self._seal
        if not self._fetch.done or not self._is_confirmed:
            return False
        if seal.epoch < state.current_epoch:
            return False  # A later epoch started during the fetch.
        if state.status is not ReplicaStatus.VOTER:
            step.emit("copied", state.partition, seal.epoch)
        void = self._find_void_puts()
        if void:
            detail = f"{void} were never confirmed, unless another node's disk was rolled back"
            step.emit("void_dropped", state.partition, seal.epoch, detail)
        step.persist(SealRecord(state.partition, seal.epoch, seal.ring, seal.summary), state)
        return True

    def _find_void_puts(self) -> Spans:
        """Return the local puts of closed epochs that the seal does not cover.

        Their producers received an error or an unknown outcome, and may have retried since.
        """
        if self._seal.epoch == self._state.sealed:
            return ()
        seal_context = Intervals(self._seal.summary.context)
        local_only = self._state.held.difference(SequenceSet.from_chunks(self._seal.summary.held))
        return tuple(span for span in local_only.runs() if seal_context.within(span) != (span,))
